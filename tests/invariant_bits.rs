//! `--batch-invariant` gives the bits of release 0.2.0, whose disk caches and nodes it shares KV with.
//!
//! If a change must alter these values, it must also raise `INVARIANT_RELEASE` in `crates/engine/src/node/identity.rs`.

use std::process::Command;

use serde_json::json;

use crate::ingress::cluster::{Node, name};
use crate::parallel::golden;

/// The model, its options, and a hash of its logprobs at commit aad1109, with portable code and with AVX2.
const CASES: [(&str, &str, [&str; 2]); 6] = [
    ("qwen3", "", ["29d1bbd454c4", "03a1d782c0e4"]),
    ("qwen3", "-tp 4", ["18553230d549", "0feb0882e790"]),
    ("gpt-oss", "--kv-dtype fp8", ["9a6b355fa0b4", "82e9ef521e1f"]),
    ("qwen3-next", "--math exact", ["22c9f043b0eb", "164dad1b8d7c"]),
    ("deepseek-v3", "-tp 4", ["d567867b89e7", "a0c1eaba4e4f"]),
    ("deepseek-v3.2", "-tp 2", ["d8183e4f9327", "69e01a5b954b"]),
];

#[test]
fn the_logprobs_have_their_released_bits() {
    // To see the values of another build.
    let program = std::env::var("DISTKV_BIN").unwrap_or_else(|_| env!("CARGO_BIN_EXE_distkv").into());
    let isas = &["portable", "avx2"][..if cfg!(target_arch = "x86_64") { 2 } else { 1 }];
    let digests = CASES.map(|(model, options, _)| {
        let (model, dir) = golden(model);
        let digest = |isa: &&str| {
            let mut command = Command::new(&program);
            command.env("DISTKV_CPU_ISA", isa);
            let own = ["--model", dir.path().to_str().unwrap(), "--kv-tokens", "1024", "--batch-invariant"];
            let node = Node::serve_with(
                command,
                &name(),
                None,
                &Vec::from_iter(own.into_iter().chain(options.split_whitespace())),
            );
            let request =
                json!({"prompt": model.prompt, "max_tokens": 24, "temperature": 0, "ignore_eos": true, "logprobs": 0});
            let logprobs = node.post(&request).1["choices"][0]["logprobs"]["token_logprobs"].take();
            let logprobs: [f32; 24] = serde_json::from_value(logprobs).unwrap();
            blake3::hash(&logprobs.map(f32::to_le_bytes).concat()).to_hex()[..12].to_owned()
        };
        Vec::from_iter(isas.iter().map(digest))
    });
    assert_eq!(digests, CASES.map(|(.., digests)| digests[..isas.len()].to_vec()));
}
