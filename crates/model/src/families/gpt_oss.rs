//! gpt-oss: alternating sliding windows, attention sinks, and experts with biases.

use distkv_compute::device::experts::Gating;

use super::*;

pub(super) const GPT_OSS: Description = Description {
    family: Family::GptOss,
    names: &[("gpt_oss", "GptOssForCausalLM")],
    fields: &[&["num_local_experts", "num_experts_per_tok", "experts_per_token", "swiglu_limit"]],
    defaults: &[
        ("num_key_value_heads", 8.0),
        ("head_dim", 64.0),
        ("rms_norm_eps", 1e-5),
        ("rope_theta", 150_000.0),
        ("attention_bias", 1.0),
        ("sliding_window", 128.0),
        ("num_local_experts", 128.0),
        ("num_experts_per_tok", 4.0),
    ],
    bos: None,
    eos: &[],
    naming: Naming {
        renamed: &[(P::Router, "mlp.router.weight")],
        experts: ExpertTensors::Interleaved,
        ..Naming::LLAMA
    },
    gguf_names: &["gpt-oss"],
    gguf_keys: &[WINDOW_KEY],
    // YaRN's ramp is not rounded to whole dimensions.
    gguf_fields: |_| Ok(json!({"truncate": false})),
    gguf_naming: GgufNaming::POST_ATTENTION_NORM,
    describe: |reader| {
        reader.require("swiglu_limit", 7)?;
        let mut config = reader.llama()?;
        let mut mixture = reader.experts("num_local_experts", "num_experts_per_tok", "intermediate_size")?;
        mixture.gating = Gating::Clamped;
        config.model.mixture = Some(mixture);
        config.model.windows = reader.periodic_windows(2)?;
        config.params.expert_bias = true;
        config.params.sinks = true;
        Ok(config)
    },
    ..BASE
};
