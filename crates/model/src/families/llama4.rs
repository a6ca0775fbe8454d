//! Llama 4: most layers attend within chunks, and the others have no RoPE. A token selects one expert.

use distkv_compute::device::QueryScaling;

use super::*;
use crate::config::{FeedForwardKind, Mixture};
use distkv_support::json::show;

pub(super) const LLAMA4: Description = Description {
    family: Family::Llama4,
    names: &[("llama4_text", "Llama4ForCausalLM")],
    fields: &[
        &["no_rope_layers", "no_rope_layer_interval", "attention_chunk_size", "use_qk_norm"],
        &["attn_temperature_tuning", "floor_scale", "attn_scale"],
        &["num_local_experts", "num_experts_per_tok", "moe_layers", "interleave_moe_layer_step"],
        &["intermediate_size_mlp"],
    ],
    defaults: &[
        ("num_key_value_heads", 8.0),
        ("head_dim", 128.0),
        ("rms_norm_eps", 1e-5),
        ("rope_theta", 5e5),
        ("no_rope_layer_interval", 4.0),
        ("attention_chunk_size", 8192.0),
        ("use_qk_norm", 1.0),
        ("floor_scale", 8192.0),
        ("num_local_experts", 16.0),
        ("num_experts_per_tok", 1.0),
        ("interleave_moe_layer_step", 1.0),
        ("intermediate_size_mlp", 16384.0),
    ],
    naming: Naming {
        renamed: &[(P::Router, "mlp.router.weight")],
        shared_expert: "mlp.shared_expert",
        experts: ExpertTensors::Separate("feed_forward.experts", ["gate_proj", "up_proj", "down_proj"]),
        modules: &[("mlp", "feed_forward")],
        ..Naming::LLAMA
    },
    describe,
    ..BASE
};

fn describe(reader: &Reader<'_>) -> Result<ParsedConfig> {
    let mut config = reader.llama()?;
    let has_rope = layers_with_rope(reader)?;
    let has_norm = reader.flag("use_qk_norm")?;
    let model = &mut config.model;
    // transformers normalizes after RoPE, which is the same as before it only if RoPE keeps a head's length.
    if has_norm && model.rope.magnitude != 1.0 {
        return Err(reader.fields.error("use_qk_norm", "it is not supported with this RoPE scaling"));
    }
    let mixer =
        |&rope| Mixer::Attention(AttentionKind { rope, weightless_norm: rope && has_norm, ..AttentionKind::PLAIN });
    model.mixers = has_rope.iter().map(mixer).collect();
    model.rope.interleaved = true;
    model.extras.query_scaling = query_scaling(reader)?;
    if let Some(chunk) = reader.nullable("attention_chunk_size", MAX_DIM)? {
        let is_chunked = reader.layer_types("chunked_attention")?.unwrap_or(has_rope);
        model.windows = is_chunked.into_iter().map(|is_chunked| is_chunked.then_some(chunk as u32)).collect();
        model.extras.chunks_attention = true;
    }

    reader.require("num_experts_per_tok", 1)?;
    let mixture = reader.experts("num_local_experts", "num_experts_per_tok", "intermediate_size")?;
    model.mixture = Some(Mixture { shared: mixture.ffn, weighs_inputs: true, ..mixture });
    model.ffn = reader.count("intermediate_size_mlp", MAX_DIM)?;
    model.extras.feed_forwards = feed_forwards(reader)?;
    Ok(config)
}

/// Despite the field's name, 1 marks a layer with RoPE. The published configurations may have an empty list.
fn layers_with_rope(reader: &Reader<'_>) -> Result<Vec<bool>> {
    let listed = match reader.fields.raw("no_rope_layers") {
        Some(Value::Array(list)) if list.is_empty() => None,
        _ => reader.layer_flags("no_rope_layers", |entry| entry.as_u64().map(|entry| entry != 0))?,
    };
    Ok(listed.unwrap_or(reader.all_but_every(reader.count("no_rope_layer_interval", MAX_LAYERS)?)?))
}

fn query_scaling(reader: &Reader<'_>) -> Result<Option<QueryScaling>> {
    // Early configurations have a number in place of `true`.
    let is_on = match reader.fields.raw("attn_temperature_tuning").and_then(Value::as_f64) {
        Some(number) => number != 0.0,
        None => reader.fields.bool("attn_temperature_tuning")?.unwrap_or(true),
    };
    let beta = reader.fields.number("attn_scale")?.unwrap_or(0.1) as f32;
    let interval = reader.count("floor_scale", MAX_DIM)? as u32;
    Ok(is_on.then_some(QueryScaling { beta, interval, replaces_rope: true }))
}

fn feed_forwards(reader: &Reader<'_>) -> Result<Vec<FeedForwardKind>> {
    let layers = reader.layers()?;
    let step = reader.count("interleave_moe_layer_step", MAX_LAYERS)?;
    let listed = reader.fields.raw("moe_layers").map(|list| {
        serde_json::from_value::<Vec<usize>>(list.clone())
            .map_err(|_| reader.fields.error("moe_layers", format!("expected a list of layers, found {}", show(list))))
    });
    let listed = listed.transpose()?;
    let has_experts = |layer| listed.as_ref().map_or((layer + 1) % step == 0, |listed| listed.contains(&layer));
    Ok((0..layers)
        .map(|layer| if has_experts(layer) { FeedForwardKind::Experts } else { FeedForwardKind::Dense })
        .collect())
}
