//! Nemotron-H and Nemotron 3: a list of blocks, each of which is a Mamba-2 layer, attention without RoPE, an MLP, or a
//! mixture of experts. A layer here is a mixer with the feed-forward block that follows it, if one does.

use distkv_compute::device::DeltaShape;
use distkv_compute::device::experts::Gating;

use super::mamba::{FUSED_INPUTS, MambaFields};
use super::rope::Rotary;
use super::*;
use crate::config::{FeedForwardKind, Mixture, Ungated};
use distkv_support::json::show;

pub(super) const NEMOTRON_H: Description = Description {
    family: Family::NemotronH,
    names: &[("nemotron_h", "NemotronHForCausalLM")],
    fields: &[moe::DEEPSEEK_FIELDS, FIELDS],
    defaults: &[
        // The list of blocks determines the number of layers.
        ("num_hidden_layers", 1.0),
        ("num_key_value_heads", 8.0),
        ("head_dim", 128.0),
        ("intermediate_size", 21504.0),
        ("ssm_state_size", 128.0),
        ("mamba_num_heads", 128.0),
        ("mamba_head_dim", 64.0),
        ("n_groups", 8.0),
        ("conv_kernel", 4.0),
        ("use_conv_bias", 1.0),
        ("norm_topk_prob", 1.0),
    ],
    activation: ("mlp_hidden_act", &["relu2"]),
    naming: Naming {
        renamed: &[(P::AttentionNorm, "norm.weight"), (P::MlpNorm, "norm.weight")],
        fused: &[FUSED_INPUTS],
        modules: &[("linear_attn", "mixer"), ("self_attn", "mixer"), ("mlp", "mixer")],
        ends: ["embeddings.weight", "norm_f.weight"],
        root: Some("backbone."),
        ..Naming::LLAMA
    },
    head: Some(HeadNaming {
        blocks: Some("mtp.layers"),
        params: &["mtp.layers.0.enorm", "mtp.layers.0.hnorm", "mtp.layers.0.eh_proj", "mtp.layers.1.final_layernorm"],
    }),
    gguf_names: &["nemotron_h", "nemotron_h_moe"],
    gguf_keys: &[KEYS, moe::DEEPSEEK_KEYS],
    gguf_fields,
    gguf_naming: GgufNaming { renamed: &[(P::MlpNorm, "attn_norm.weight")], ..GgufNaming::LLAMA },
    describe,
    ..BASE
};

const FIELDS: &[&str] = &[
    "hybrid_override_pattern",
    "layers_block_type",
    "layer_norm_epsilon",
    "time_step_limit",
    "use_bias",
    "mamba_num_heads",
    "mamba_head_dim",
    "mamba_hidden_act",
    "mamba_proj_bias",
    "use_conv_bias",
    "moe_shared_expert_intermediate_size",
    "moe_latent_size",
    // No effect on inference. The state is f32 whatever `mamba_ssm_cache_dtype` says.
    "mamba_ssm_cache_dtype",
    "use_mamba_kernels",
    "moe_shared_expert_overlap",
    "rescale_prenorm_residual",
];

const KEYS: &[GgufKey] = &[
    ("mamba_num_heads", "ssm.time_step_rank"),
    ("n_groups", "ssm.group_count"),
    ("ssm_state_size", "ssm.state_size"),
    ("conv_kernel", "ssm.conv_kernel"),
    ("layer_norm_epsilon", "attention.layer_norm_rms_epsilon"),
    ("moe_shared_expert_intermediate_size", "expert_shared_feed_forward_length"),
    ("moe_latent_size", "moe_latent_size"),
    ("", "ssm.inner_size"),
    ("", "attention.layer_norm_epsilon"),
];

const MAMBA: MambaFields = MambaFields {
    heads: "mamba_num_heads",
    groups: "n_groups",
    state: "ssm_state_size",
    taps: "conv_kernel",
    conv_bias: "use_conv_bias",
};

const PATTERN: &str = "hybrid_override_pattern";
const BLOCK_TYPES: &str = "layers_block_type";

fn gguf_fields(reader: &Reader<'_>) -> Result<Value> {
    let (kv_heads, attends) = reader.gguf_by_block("attention.head_count_kv")?;
    let (ffn, is_feed_forward) = reader.gguf_by_block("feed_forward_length")?;
    let letter = |block: usize| match (is_feed_forward[block], attends[block]) {
        (true, _) if reader.has_tensor(block, "ffn_gate_inp.weight") => 'E',
        (true, _) => '-',
        (false, true) => '*',
        (false, false) => 'M',
    };
    let pattern: String = (0..attends.len()).map(letter).collect();
    Ok(json!({PATTERN: pattern, "num_key_value_heads": kv_heads, "intermediate_size": ffn}))
}

fn describe(reader: &Reader<'_>) -> Result<ParsedConfig> {
    reader.require("mamba_hidden_act", "silu")?;
    reader.require("attention_bias", false)?;
    reader.require("use_bias", false)?;
    reader.require("sliding_window", Value::Null)?;
    let (recurrent, feed_forwards): (Vec<_>, Vec<_>) = layers(reader)?.into_iter().unzip();
    let heads = reader.heads()?;
    // No layer rotates, whatever the RoPE fields say.
    let unused = Rotary { theta: 10_000.0, dims: heads.head_dim, scaling: RopeScaling::Default };
    let mut config = reader.decoder(heads, unused)?;
    let model = &mut config.model;
    model.layers = recurrent.len();
    model.mixers = vec![Mixer::Attention(AttentionKind { rope: false, ..AttentionKind::PLAIN }); model.layers];
    model.norm_eps = reader.positive("layer_norm_epsilon", 1e-5)? as f32;
    model.mixture = feed_forwards.contains(&FeedForwardKind::Experts).then(|| experts(reader)).transpose()?;
    model.extras.ungated = Some(Ungated::SquaredRelu);
    model.extras.feed_forwards = feed_forwards;
    model.extras.numbers_blocks = true;
    config.params.router_correction = true;
    reader
        .add_mamba_layers(&mut config, &recurrent, &MAMBA, |_| reader.count("mamba_head_dim", DeltaShape::MAX_DIM))?;
    Ok(config)
}

fn experts(reader: &Reader<'_>) -> Result<Mixture> {
    let mut mixture = reader.with_groups(reader.deepseek_experts()?, true)?;
    mixture.routing.scoring = Scoring::Sigmoid;
    mixture.gating = Gating::SquaredRelu;
    mixture.shared = reader.count("moe_shared_expert_intermediate_size", MAX_DIM)?;
    mixture.latent = reader.nullable("moe_latent_size", MAX_DIM)?;
    Ok(mixture)
}

/// For each layer, whether its mixer is recurrent, and what follows it.
fn layers(reader: &Reader<'_>) -> Result<Vec<(bool, FeedForwardKind)>> {
    let name = if reader.fields.raw(BLOCK_TYPES).is_some() { BLOCK_TYPES } else { PATTERN };
    let error = |problem: String| reader.fields.error(name, problem);
    let blocks: Vec<Value> = match reader.fields.required(name, reader.fields.raw(name))? {
        Value::String(pattern) => pattern.chars().map(|letter| letter.to_string().into()).collect(),
        Value::Array(list) => list.clone(),
        other => return Err(error(format!("expected a string or a list, found {}", show(other)))),
    };
    if blocks.len() > MAX_LAYERS {
        return Err(error(format!("{} blocks are too many", blocks.len())));
    }
    let mut layers = Vec::new();
    for (index, block) in blocks.iter().enumerate() {
        let mut follow = |kind| match layers.last_mut() {
            Some((_, last @ FeedForwardKind::Absent)) => {
                *last = kind;
                Ok(())
            }
            _ => Err(error(format!("block {index} is a feed-forward block that follows no mixer: not supported"))),
        };
        match block.as_str().unwrap_or_default() {
            "E" | "moe" => follow(FeedForwardKind::Experts)?,
            "-" | "mlp" => follow(FeedForwardKind::Dense)?,
            "M" | "mamba" | "linear_attention" => layers.push((true, FeedForwardKind::Absent)),
            "*" | "attention" | "full_attention" => layers.push((false, FeedForwardKind::Absent)),
            _ => return Err(error(format!("{} is not supported", show(block)))),
        }
    }
    if layers.iter().all(|(is_recurrent, _)| *is_recurrent) {
        return Err(error("a model without attention layers is not supported".into()));
    }
    Ok(layers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hf::parse;

    fn with(field: &str, value: Value) -> Result<ModelConfig> {
        let mut config = json!({
            "model_type": "nemotron_h", "hidden_size": 64, "num_attention_heads": 8, "vocab_size": 320,
            "max_position_embeddings": 256, "n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32,
            "moe_shared_expert_intermediate_size": 32, PATTERN: "M*"
        });
        config[field] = value;
        parse(&config, None).map(|parsed| parsed.model)
    }

    #[test]
    fn blocks_are_paired_into_layers_in_either_notation() {
        use FeedForwardKind::*;
        let model = with(PATTERN, json!("MEM*-M")).unwrap();
        assert_eq!(model.extras.feed_forwards, [Experts, Absent, Dense, Absent]);
        assert_eq!([0, 1, 2, 3, 4].map(|layer| model.stored_block(layer)), [0, 2, 3, 5, 6]);
        assert_eq!(model.attention_layers().count(), 1);
        let listed = json!(["mamba", "moe", "linear_attention", "attention", "mlp", "mamba"]);
        assert_eq!(with(BLOCK_TYPES, listed).unwrap(), model);
    }

    #[test]
    fn unsupported_variants_are_refused_by_field() {
        for (field, value, why) in [
            (PATTERN, json!("EM*"), "block 0 is a feed-forward block"),
            (PATTERN, json!("*E-"), "block 2 is a feed-forward block"),
            (PATTERN, json!("M-M-"), "without attention layers"),
            (PATTERN, json!("M*G"), "\"G\" is not supported"),
            ("time_step_limit", json!([0.0, 100.0]), "expected no limit"),
            ("n_groups", json!(3), "does not divide"),
            ("mamba_proj_bias", json!(true), "not supported"),
        ] {
            let error = with(field, value).unwrap_err().to_string();
            assert!(error.contains(field) && error.contains(why), "{error}");
        }
        with("time_step_limit", json!([0.0, {"__float__": "Infinity"}])).unwrap();
        with("time_step_limit", json!([0.0, 1e308])).unwrap();
    }
}
