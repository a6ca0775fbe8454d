//! Granite 3 and 4: Llama with multipliers. Granite 4's architecture also allows Mamba layers and experts.

use super::*;
use crate::fields::{Fields, show};

const MULTIPLIERS: &[&str] = &["embedding_multiplier", "residual_multiplier", "attention_multiplier", "logits_scaling"];

const KEYS: &[GgufKey] = &[
    ("embedding_multiplier", "embedding_scale"),
    ("residual_multiplier", "residual_scale"),
    ("attention_multiplier", "attention.scale"),
    ("logits_scaling", "logit_scale"),
    ("shared_intermediate_size", "expert_shared_feed_forward_length"),
    // No effect without Mamba layers.
    ("", "ssm.conv_kernel"),
    ("", "ssm.state_size"),
    ("", "ssm.group_count"),
    ("", "ssm.inner_size"),
    ("", "ssm.time_step_rank"),
];

pub(super) const GRANITE: Description = Description {
    family: Family::Granite,
    names: &[("granite", "GraniteForCausalLM")],
    fields: &[MULTIPLIERS],
    gguf_names: &["granite"],
    gguf_keys: &[KEYS],
    gguf_interleaves_rope: true,
    describe: granite,
    ..BASE
};

pub(super) const GRANITE4: Description = Description {
    family: Family::Granite4,
    names: &[("granitemoehybrid", "GraniteMoeHybridForCausalLM")],
    fields: &[MULTIPLIERS, HYBRID_FIELDS],
    defaults: &[("intermediate_size", 11008.0)],
    naming: Naming {
        renamed: &[(P::Down, "shared_mlp.output_linear.weight")],
        fused: &[("shared_mlp.input_linear.weight", &[P::Gate, P::Up])],
        ..Naming::LLAMA
    },
    gguf_matches: |reader| reader.is_set("shared_intermediate_size"),
    describe: |reader| {
        if !reader.is_gguf() {
            reject_hybrids(reader.fields)?;
        }
        let mut config = granite(reader)?;
        config.model.ffn = reader.fields.count("shared_intermediate_size", MAX_DIM)?.unwrap_or(1024);
        Ok(config)
    },
    ..GRANITE
};

fn granite(reader: &Reader<'_>) -> Result<ParsedConfig> {
    reader.reject_windows()?;
    let (mut config, factor) = (reader.llama()?, |name| reader.positive(name, 1.0));
    let (embedding, residual) = (factor("embedding_multiplier")?, factor("residual_multiplier")?);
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
    "shared_intermediate_size",
    "num_local_experts",
    // No effect without experts and Mamba layers.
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

/// Rejects the variants that cannot run.
fn reject_hybrids(fields: &Fields<'_>) -> Result<()> {
    let unsupported = |name: &str, what: &str, why: &str| {
        Err(fields.error(name, format!("unsupported: Granite 4 {what}, because {why}")))
    };
    // Without `layer_types`, transformers makes every layer a Mamba layer.
    let is_mamba = |kind: &Value| kind == "mamba" || kind == "linear_attention";
    if fields.raw("layer_types").is_none_or(|types| types.as_array().is_some_and(|types| types.iter().any(is_mamba))) {
        return unsupported(
            "layer_types",
            "with Mamba layers",
            "the only recurrent layer implemented is the gated delta net",
        );
    }
    // An absent field means 8 experts.
    if fields.number("num_local_experts")? != Some(0.0) {
        return unsupported("num_local_experts", "with experts", "only its dense MLP is implemented; expected 0");
    }
    if fields.string("position_embedding_type")? != Some("rope") {
        return unsupported("position_embedding_type", "without RoPE", "only its variant with RoPE is implemented");
    }
    if let Some(norm) = fields.raw("normalization_function").filter(|norm| *norm != "rmsnorm") {
        return unsupported("normalization_function", &format!("with {}", show(norm)), "only RMSNorm is implemented");
    }
    Ok(())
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
    fn hybrid_variants_are_refused_with_the_reason() {
        for (field, value, what) in [
            ("layer_types", json!(["attention", "mamba"]), "with Mamba layers"),
            ("layer_types", json!(["linear_attention", "full_attention"]), "with Mamba layers"),
            ("layer_types", Value::Null, "with Mamba layers"),
            ("num_local_experts", json!(64), "with experts"),
            ("num_local_experts", Value::Null, "with experts"),
            ("position_embedding_type", json!("nope"), "without RoPE"),
            ("normalization_function", json!("layernorm"), "with \"layernorm\""),
        ] {
            let mut config = dense();
            config[field] = value;
            let error = parse(&config, None).unwrap_err().to_string();
            assert!(
                error.contains(field) && error.contains(&format!("unsupported: Granite 4 {what}, because ")),
                "{error}"
            );
        }
    }
}
