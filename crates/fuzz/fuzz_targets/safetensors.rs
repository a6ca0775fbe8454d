//! Opening arbitrary bytes as a safetensors file returns weights or an error, and never panics.

#![no_main]

use std::sync::LazyLock;

use distkv_model::families::ParsedConfig;
use distkv_model::hf;
use libfuzzer_sys::fuzz_target;

/// A model small enough for the fuzzer to generate its tensors.
static CONFIG: LazyLock<ParsedConfig> = LazyLock::new(|| {
    let config = serde_json::json!({
        "model_type": "llama", "hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1,
        "num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 4, "vocab_size": 4,
        "max_position_embeddings": 16, "tie_word_embeddings": true
    });
    hf::parse(&config, None).expect("a valid configuration")
});

fuzz_target!(|bytes: &[u8]| {
    let _ = distkv_model::safetensors::check_file("fuzz", bytes, &CONFIG.model, CONFIG.params);
});
