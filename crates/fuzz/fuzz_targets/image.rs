//! An image as clients send it, and with its options as nodes forward it, gives pixels or an error for every kind of
//! processor.
#![no_main]

use std::sync::LazyLock;

use distkv_compute::device::tensor::DType;
use distkv_model::vision::{self, ImageFile, Vision};
use distkv_model::{load, synth};
use libfuzzer_sys::fuzz_target;

/// Larger images only slow the search.
const MAX_PIXELS: usize = 1 << 14;
const MAX_TOKENS: usize = 512;

static TOWERS: LazyLock<[Vision; 5]> = LazyLock::new(|| {
    // libFuzzer's hook would abort on a decoder's panic, which `ImageFile` turns into an error. Other panics still abort.
    drop(std::panic::take_hook());
    ["gemma3", "gemma4", "mistral3", "qwen3-vl", "smolvlm"].map(|name| {
        let path = format!("{}/../../tests/golden/vision/{name}.json", env!("CARGO_MANIFEST_DIR"));
        let golden: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        synth::synth_to(dir.path(), &golden["config"], 1, DType::F32).unwrap();
        synth::write_tokenizer(dir.path(), 320).unwrap();
        let settings = golden["processor"].as_object().unwrap().clone();
        vision::open(&load::open(dir.path()).unwrap(), None, settings).unwrap().unwrap()
    })
});

fuzz_target!(|bytes: &[u8]| {
    let tower = &TOWERS[bytes.len() % TOWERS.len()];
    let Some(file) = distkv_codec::decode::<ImageFile>(bytes).ok().or_else(|| ImageFile::new(bytes).ok()) else {
        return;
    };
    let mut message = Vec::new();
    distkv_codec::encode(&file, &mut message);
    assert_eq!(distkv_codec::decode::<ImageFile>(&message).unwrap(), file);
    if tower.geometry(&file).is_ok_and(|it| it.tokens() <= MAX_TOKENS) && file.size().area() <= MAX_PIXELS {
        _ = tower.pixels(&file);
    }
});
