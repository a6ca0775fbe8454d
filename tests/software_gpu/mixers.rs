//! Hybrid models, latent and sparse attention, OLMo, Apertus, Llama 4, Qwen4, GLM-5.3-Flash and Mistral Large 4.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::self_test::{DECIDED, assert_covers, assert_each_is_blamed, blamed, generate, succeeds};
use super::{AMPERE, HOPPER, check, check_with, libraries};
use crate::common::golden::GoldenModel;

/// Writes a golden model. `sizes` overrides fields of its configuration.
pub(super) fn golden(folder: &Path, name: &str, sizes: Value) -> PathBuf {
    let mut config = GoldenModel::named(name).config;
    config.as_object_mut().unwrap().extend(sizes.as_object().unwrap().clone());
    let file = folder.join("config.json");
    let model = folder.join(name);
    std::fs::write(&file, config.to_string()).unwrap();
    let mut synth = Command::new(env!("CARGO_BIN_EXE_distkv"));
    succeeds(synth.args(["model", "synth", "--config"]).arg(&file).arg("--out").arg(&model));
    model
}

/// With heads that the fused kernel for short contexts supports.
fn olmo(folder: &Path) -> PathBuf {
    let sizes = json!({"hidden_size": 128, "num_attention_heads": 2, "num_key_value_heads": 2, "num_hidden_layers": 1});
    golden(folder, "olmo2", sizes)
}

#[test]
fn latent_attention_matches_the_cpu_with_99_kib_of_shared_memory() {
    let trace =
        check_with(AMPERE, &[("FAKE_CUDA_CAPABILITY", "89"), ("FAKE_CUDA_TRACE", "1")], "latent --models fused");
    assert!(
        trace.contains("latent_accumulate_bf16") && trace.contains("latent_accumulate_f16"),
        "nothing was expanded"
    );
}

#[test]
fn olmo_matches_the_reference() {
    check(AMPERE, "goldens --models olmo2");
}

#[test]
fn a_hybrid_model_matches_the_reference() {
    check(AMPERE, "goldens lent --models qwen3-next");
}

#[test]
fn latent_attention_matches_the_reference() {
    check(AMPERE, "goldens lent --models mistral4");
}

#[test]
fn sparse_attention_matches_the_reference() {
    check(AMPERE, "goldens lent borrowed --models glm5");
}

#[test]
fn mamba_and_ungated_activations_match_the_reference() {
    check(AMPERE, "goldens --models apertus,nemotron3");
}

#[test]
fn chunked_attention_and_a_narrow_lm_head_match_the_reference() {
    check(AMPERE, "goldens --models llama4-scout");
    check(AMPERE, "goldens --models apertus1.5");
}

#[test]
fn streams_n_grams_and_pooled_index_keys_match_the_reference() {
    check(AMPERE, "goldens --models qwen4-exp");
}

#[test]
fn balanced_streams_decay_by_channel_and_gated_index_keys_match_the_reference() {
    check(AMPERE, "goldens --models glm5-next");
}

#[test]
fn shared_and_padded_latents_and_scaled_heads_match_the_reference() {
    check(AMPERE, "goldens --models mistral-large4");
}

#[test]
fn compressed_attention_matches_the_reference() {
    check(AMPERE, "goldens --models deepseek-v4");
}

#[test]
fn kernels_are_self_tested_on_hopper_too() {
    let folder = tempfile::tempdir().unwrap();
    let model = olmo(folder.path());
    let on_hopper = || {
        let mut command = generate(&model, "a");
        command.env("LD_LIBRARY_PATH", libraries(HOPPER)).env("FAKE_CUDA_CAPABILITY", "90");
        command
    };
    let trace = succeeds(on_hopper().env("FAKE_CUDA_TRACE", "1"));
    assert!(trace.split_once(DECIDED).is_some_and(|(tested, _)| tested.contains("decode_short_")), "{trace}");
    assert!(blamed(&mut on_hopper(), "qk_norm").contains(&"qk_norm_bf16".into()));
}

/// Exhaustive variants of the tests above, for `scripts/test --long`.
mod long {
    use super::*;

    #[test]
    fn the_self_test_covers_and_names_the_kernels() {
        let folder = tempfile::tempdir().unwrap();
        let hybrid = ["delta_convolve", "delta_recur", "delta_norm", "sigmoid_gate"];
        let latent = ["latent_append", "multiply_heads", "attention_latent", "latent_scatter"];
        let sparse = ["index_append", "index_select", "selected_pages"];
        let mamba = ["delta_recur", "mamba_norm", "glu"];
        for (name, kernels) in [
            ("qwen3-next", &hybrid[..]),
            ("deepseek-v2-lite", &latent),
            ("glm5", &sparse),
            ("glm5-next", &["streams_balance", "streams_sum", "streams_write_weighted", "delta_recur_by_channel"]),
            ("deepseek-v4", &["rotate_ends", "compress", "window_attend", "select_slots", "route_softplus"]),
            ("mistral-large4", &["scale_heads"]),
            ("nemotron3", &mamba),
            ("llama4-scout", &["weigh_by_best"]),
            (
                "qwen4-exp",
                &["streams_norm", "streams_mix", "ngram_lookup", "ngram_gate", "ngram_convolve", "index_pool"],
            ),
        ] {
            let model = golden(folder.path(), name, json!({}));
            assert_covers(&model, &[]);
            assert_each_is_blamed(&model, &[], kernels);
        }
    }

    /// The GEMM chain computes the narrow gate projections.
    #[test]
    fn models_match_the_reference_on_hopper() {
        check(HOPPER, "goldens invariant --models olmo3,qwen3.5-moe,deepseek-v2-lite,llama4-maverick,qwen4");
        check(HOPPER, "goldens invariant --models glm5-next,mistral-large4,deepseek-v4");
    }

    #[test]
    fn more_models_match_the_reference_with_lent_kv() {
        check(AMPERE, "lent --models llama4-scout,qwen4-exp,glm5-next,mistral-large4,deepseek-v4");
    }

    #[test]
    fn kv_can_reside_anywhere_and_steps_can_be_split() {
        check(AMPERE, "borrowed tier halves --models qwen3.5,deepseek-v2-lite,deepseek-v3.2,granite4-h,qwen4-exp");
        check(AMPERE, "borrowed tier halves --models glm5-next,mistral-large4,deepseek-v4");
    }

    #[test]
    fn requests_continue_after_prefix_hits_and_a_lost_creditor() {
        for model in ["olmo3", "smollm3", "qwen3.5", "deepseek-v3", "glm4-moe-lite", "minimax-m2"].into_iter().chain([
            "apertus",
            "deepseek-v3.2",
            "deepseek-v4",
            "glm5",
            "glm5-next",
            "mistral-large4",
            "granite4-h",
            "llama4-maverick",
            "nemotron-h",
            "nemotron3",
            "qwen4-exp",
        ]) {
            check(AMPERE, &format!("prefix_hits bereft --models {model}"));
        }
    }

    #[test]
    fn f16_and_fp8_kv_match_the_reference() {
        check(AMPERE, "f16 fp8_kv --models olmo2,qwen3.5,mistral4,qwen4-exp,glm5-next,mistral-large4,deepseek-v4");
    }

    /// The heads are as large as the published ones, and do not fill the last thread block.
    #[test]
    fn the_self_test_passes_with_compressed_attention_and_hash_routing() {
        let folder = tempfile::tempdir().unwrap();
        let fields = json!({"num_hidden_layers": 3, "head_dim": 512, "num_attention_heads": 6, "o_groups": 2});
        succeeds(generate(&golden(folder.path(), "deepseek-v4", fields), "a").args(["--kv-dtype", "fp8"]));
    }

    #[test]
    fn the_self_test_passes_with_index_keys_in_fp8() {
        let folder = tempfile::tempdir().unwrap();
        succeeds(generate(&golden(folder.path(), "glm5-next", json!({})), "a").args(["--kv-dtype", "fp8"]));
    }
}
