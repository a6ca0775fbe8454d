//! Arbitrary adapter files, and the encoding in which nodes send adapters, give an adapter or an error. An adapter
//! survives its encoding.
#![no_main]

use std::sync::LazyLock;

use distkv_compute::device::adapters::AdapterLimits;
use distkv_compute::device::tensor::DType;
use distkv_model::adapter::AdapterReader;
use distkv_model::{load, synth};
use libfuzzer_sys::fuzz_target;

/// It has attention, recurrent layers and experts.
static READER: LazyLock<AdapterReader> = LazyLock::new(|| {
    let golden: serde_json::Value =
        serde_json::from_str(include_str!("../../../tests/golden/models/qwen3.5-moe.json")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    synth::synth_to(dir.path(), &golden["config"], 1, DType::F32).unwrap();
    AdapterReader::new(&load::open(dir.path()).unwrap(), AdapterLimits { slots: 1, rank: 8, expert_rank: 2 })
});

fuzz_target!(|bytes: &[u8]| {
    let adapter = match bytes {
        // The first NUL byte separates PEFT's two files.
        [b'{', ..] => {
            let mut files = bytes.splitn(2, |byte| *byte == 0);
            READER.parse(files.next(), files.next().unwrap_or_default()).ok()
        }
        [b'G', ..] => READER.parse(None, bytes).ok(),
        _ => READER.targets().decode(bytes).ok(),
    };
    if let Some(adapter) = adapter {
        assert_eq!(READER.targets().decode(&adapter.encode()).unwrap(), adapter);
    }
});
