//! Mistral, Ministral 3 and Mixtral. Mistral Small 4 is in [`deepseek`](super::deepseek).

use super::*;

/// Its GGUF files use the `llama` architecture.
pub(super) const MISTRAL: Description = Description {
    family: Family::Mistral,
    names: &[("mistral", "MistralForCausalLM")],
    defaults: &[("num_key_value_heads", 8.0), ("sliding_window", 4096.0)],
    describe: |reader| reader.with_one_window(),
    ..BASE
};

pub(super) const MINISTRAL3: Description = Description {
    family: Family::Ministral3,
    names: &[("ministral3", "Ministral3ForCausalLM")],
    defaults: &[("num_key_value_heads", 8.0), ("head_dim", 128.0), ("rms_norm_eps", 1e-5)],
    gguf_names: &["mistral3"],
    gguf_keys: &[&[("", "attention.temperature_scale"), ("", "rope.scaling.yarn_log_multiplier")]],
    gguf_interleaves_rope: true,
    describe: |reader| {
        let mut config = reader.with_one_window()?;
        // In GGUF, Mistral Small 3 has the same architecture, but no query scaling.
        config.model.extras.query_scaling = reader.query_scaling(0.0)?;
        Ok(config)
    },
    ..BASE
};

pub(super) const MIXTRAL: Description = Description {
    family: Family::Mixtral,
    names: &[("mixtral", "MixtralForCausalLM")],
    fields: &[&["num_local_experts", "num_experts_per_tok"]],
    defaults: &[
        ("num_key_value_heads", 8.0),
        ("rms_norm_eps", 1e-5),
        ("rope_theta", 1e6),
        ("num_local_experts", 8.0),
        ("num_experts_per_tok", 2.0),
    ],
    naming: Naming {
        renamed: &[(P::Router, "block_sparse_moe.gate.weight")],
        experts: ExpertTensors::Separate("block_sparse_moe.experts", ["w1", "w3", "w2"]),
        ..Naming::LLAMA
    },
    gguf_matches: |reader| reader.is_set("expert_count"),
    describe: |reader| {
        let mut config = reader.with_one_window()?;
        config.model.mixture = Some(reader.experts("num_local_experts", "num_experts_per_tok", "intermediate_size")?);
        Ok(config)
    },
    ..LLAMA
};
