//! Granite 3 and 4: Llama with multipliers. Granite 4 H has Mamba-2 layers and no RoPE. Both may have experts.

use distkv_compute::device::DeltaShape;

use super::mamba::{FUSED_INPUTS, MambaFields};
use super::*;
use crate::config::Mixture;

const MULTIPLIERS: &[&str] = &["embedding_multiplier", "residual_multiplier", "attention_multiplier", "logits_scaling"];

const KEYS: &[GgufKey] = &[
    ("embedding_multiplier", "embedding_scale"),
    ("residual_multiplier", "residual_scale"),
    ("attention_multiplier", "attention.scale"),
    ("logits_scaling", "logit_scale"),
    ("shared_intermediate_size", "expert_shared_feed_forward_length"),
    ("mamba_d_conv", "ssm.conv_kernel"),
    ("mamba_d_state", "ssm.state_size"),
    ("mamba_n_groups", "ssm.group_count"),
    ("mamba_n_heads", "ssm.time_step_rank"),
    ("", "ssm.inner_size"),
];

pub(super) const GRANITE: Description = Description {
    family: Family::Granite,
    names: &[("granite", "GraniteForCausalLM")],
    fields: &[MULTIPLIERS],
    gguf_names: &["granite"],
    gguf_keys: &[KEYS],
    gguf_interleaves_rope: true,
    describe: |reader| {
        reader.reject_windows()?;
        granite(reader)
    },
    ..BASE
};

const ROUTER: (P, &str) = (P::Router, "block_sparse_moe.router.layer.weight");
const EXPERTS: ExpertTensors =
    ExpertTensors::Stacked("block_sparse_moe", ["input_linear.weight", "output_linear.weight"]);

pub(super) const GRANITE_MOE: Description = Description {
    family: Family::GraniteMoe,
    names: &[("granitemoe", "GraniteMoeForCausalLM")],
    fields: &[MULTIPLIERS, &["num_local_experts", "num_experts_per_tok"]],
    defaults: &[("num_local_experts", 8.0), ("num_experts_per_tok", 2.0)],
    naming: Naming { renamed: &[ROUTER], experts: EXPERTS, ..Naming::LLAMA },
    gguf_names: &["granitemoe"],
    describe: |reader| {
        let mut config = (GRANITE.describe)(reader)?;
        config.model.mixture = Some(reader.experts("num_local_experts", "num_experts_per_tok", "intermediate_size")?);
        Ok(config)
    },
    ..GRANITE
};

pub(super) const GRANITE4: Description = Description {
    family: Family::Granite4,
    names: &[("granitemoehybrid", "GraniteMoeHybridForCausalLM")],
    fields: &[MULTIPLIERS, HYBRID_FIELDS],
    defaults: &[
        ("intermediate_size", 11008.0),
        ("num_local_experts", 8.0),
        ("num_experts_per_tok", 2.0),
        ("mamba_n_heads", 128.0),
        ("mamba_n_groups", 1.0),
        ("mamba_d_state", 256.0),
        ("mamba_d_conv", 4.0),
        ("mamba_expand", 2.0),
        ("mamba_conv_bias", 1.0),
    ],
    naming: Naming {
        renamed: &[(P::Down, "shared_mlp.output_linear.weight"), ROUTER],
        fused: &[("shared_mlp.input_linear.weight", &[P::Gate, P::Up]), FUSED_INPUTS],
        shared_expert: "mlp",
        experts: EXPERTS,
        modules: &[("linear_attn", "mamba")],
        ..Naming::LLAMA
    },
    gguf_names: &["granite", "granitemoe", "granitehybrid"],
    gguf_matches: |reader| reader.is_set("shared_intermediate_size"),
    gguf_fields,
    describe: granite4,
    ..GRANITE
};

fn granite(reader: &Reader<'_>) -> Result<ParsedConfig> {
    let mut config = reader.llama()?;
    let factor = |name| reader.positive(name, 1.0);
    let embedding = factor("embedding_multiplier")?;
    let residual = factor("residual_multiplier")?;
    config.model.extras.logit_scale = (1.0 / factor("logits_scaling")?) as f32;
    // Granite multiplies every sublayer's output by `residual`. Keeping the residual stream divided by `residual` is
    // equivalent: the embedding is divided by it, and RMSNorm, which is otherwise scale-invariant, needs its epsilon
    // divided by `residual²`.
    config.model.extras.embedding_scale = (embedding / residual) as f32;
    config.model.norm_eps = (reader.positive("rms_norm_eps", 1e-6)? / (residual * residual)) as f32;
    let default_scale = if reader.is_gguf() { config.model.attention.scale.into() } else { 1.0 };
    config.model.attention.scale = reader.positive("attention_multiplier", default_scale)? as f32;
    Ok(config)
}

const HYBRID_FIELDS: &[&str] = &[
    "normalization_function",
    "position_embedding_type",
    "time_step_limit",
    "shared_intermediate_size",
    "num_local_experts",
    "num_experts_per_tok",
    "mamba_chunk_size",
    "mamba_conv_bias",
    "mamba_d_conv",
    "mamba_d_head",
    "mamba_d_state",
    "mamba_expand",
    "mamba_n_groups",
    "mamba_n_heads",
    "mamba_proj_bias",
];

const MAMBA: MambaFields = MambaFields {
    heads: "mamba_n_heads",
    groups: "mamba_n_groups",
    state: "mamba_d_state",
    taps: "mamba_d_conv",
    conv_bias: "mamba_conv_bias",
};

/// The field with a flag for each layer of a GGUF file, which is true for Mamba-2.
const RECURRENT: &str = "recurrent_layers";

fn gguf_fields(reader: &Reader<'_>) -> Result<Value> {
    if reader.fields.string("model_type")? != Some("granitehybrid") {
        return Ok(json!({RECURRENT: vec![false; reader.layers()?], "position_embedding_type": "rope"}));
    }
    let (kv_heads, attends) = reader.gguf_by_block("attention.head_count_kv")?;
    // The converter uses this key to say whether there is RoPE.
    let has_rope = reader.fields.bool("rope.scaling.finetuned")?.unwrap_or(true);
    Ok(json!({
        RECURRENT: attends.iter().map(|attends| !attends).collect::<Vec<_>>(),
        "num_key_value_heads": kv_heads,
        "position_embedding_type": if has_rope { "rope" } else { "nope" },
    }))
}

fn granite4(reader: &Reader<'_>) -> Result<ParsedConfig> {
    reader.require("normalization_function", "rmsnorm")?;
    reader.require("sliding_window", Value::Null)?;
    let is_mamba = |kind: &Value| match kind.as_str()? {
        "mamba" | "linear_attention" => Some(true),
        kind => ["attention", "full_attention"].contains(&kind).then_some(false),
    };
    // Without `layer_types`, transformers makes every layer a Mamba layer.
    let recurrent = reader.layer_flags(if reader.is_gguf() { RECURRENT } else { "layer_types" }, is_mamba)?;
    let Some(recurrent) = recurrent.filter(|recurrent| recurrent.contains(&false)) else {
        return Err(reader.fields.error("layer_types", "a model without attention layers is not supported"));
    };
    let mut config = granite(reader)?;
    let model = &mut config.model;
    model.ffn = reader.fields.count("shared_intermediate_size", MAX_DIM)?.unwrap_or(1024);
    if reader.count_or_zero("num_local_experts", MAX_DIM)? > 0 {
        let mixture = reader.experts("num_local_experts", "num_experts_per_tok", "intermediate_size")?;
        model.mixture = Some(Mixture { shared: model.ffn, ..mixture });
    }
    let rope = reader.fields.string("position_embedding_type")? == Some("rope");
    model.mixers.fill(Mixer::Attention(AttentionKind { rope, ..AttentionKind::PLAIN }));
    if recurrent.contains(&true) {
        // With more groups, transformers and the model's own kernels normalize the output differently.
        reader.require("mamba_n_groups", 1)?;
        // The residual stream is kept divided by the multiplier, but this layer's own norm does not read it.
        model.extras.recurrent_norm_eps = Some(reader.positive("rms_norm_eps", 1e-6)? as f32);
        let hidden = model.hidden;
        reader.add_mamba_layers(&mut config, &recurrent, &MAMBA, |heads| mamba_head_dim(reader, hidden, heads))?;
    }
    Ok(config)
}

fn mamba_head_dim(reader: &Reader<'_>, hidden: usize, heads: usize) -> Result<usize> {
    let width = reader.count("mamba_expand", MAX_HEAD_DIM)? * hidden;
    if !width.is_multiple_of(heads) || width / heads > DeltaShape::MAX_DIM {
        let problem = format!("{width} channels do not form {heads} heads of up to {}", DeltaShape::MAX_DIM);
        return Err(reader.fields.error("mamba_n_heads", problem));
    }
    if reader.fields.raw("mamba_d_head").is_some_and(|size| size != "auto") {
        reader.require("mamba_d_head", width / heads)?;
    }
    Ok(width / heads)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hf::parse;

    fn dense() -> Value {
        json!({
            "architectures": ["GraniteMoeHybridForCausalLM"], "model_type": "granitemoehybrid", "hidden_size": 64,
            "intermediate_size": 32, "shared_intermediate_size": 96, "num_hidden_layers": 2, "num_attention_heads": 4,
            "vocab_size": 320, "max_position_embeddings": 256, "layer_types": ["attention", "full_attention"],
            "num_local_experts": 0, "num_experts_per_tok": 0, "position_embedding_type": "rope", "mamba_d_conv": 4
        })
    }

    #[test]
    fn the_mlp_has_the_shared_size() {
        let model = parse(&dense(), None).unwrap().model;
        assert_eq!((model.ffn, model.mixture), (96, None));
    }

    #[test]
    fn unsupported_variants_are_refused_by_field() {
        for (field, value) in [
            ("layer_types", json!(["mamba", "mamba"])),
            ("layer_types", Value::Null),
            ("mamba_n_groups", json!(2)),
            ("mamba_n_heads", json!(3)),
            ("mamba_d_head", json!(8)),
            ("normalization_function", json!("layernorm")),
        ] {
            let mut config = dense();
            config["layer_types"] = json!(["mamba", "attention"]);
            config["mamba_n_heads"] = json!(8);
            parse(&config, None).unwrap();
            config[field] = value;
            let error = parse(&config, None).unwrap_err().to_string();
            assert!(error.contains(field), "{error}");
        }
    }
}
