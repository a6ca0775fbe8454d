//! Gemma 4's GGUF metadata, some of which is per layer. See [`Extras`].

use super::*;
use crate::config::{Mixture, TokenInputs};
use crate::device::AttentionShape;
use crate::gguf::parse::Value;

pub const GEMMA4: Architecture = Architecture { family: Family::Gemma4, keys: &[KEYS], describe: gemma4, ..LLAMA };

const KEYS: &[&str] = &[
    "attention.shared_kv_layers",
    "attention.key_length_swa",
    "attention.value_length_swa",
    "rope.dimension_count_swa",
    "final_logit_softcapping",
    "embedding_length_per_layer_input",
];

/// A RoPE frequency divisor above this value marks a pair of dimensions that is not rotated.
const UNROTATED: f32 = 1e20;

/// The settings that vary by layer in Gemma 4.
struct Layers {
    /// MLP intermediate size. With `wide_ffn`, the KV-sharing layers have twice this size.
    ffn: usize,
    /// Head shape of the sliding-window layers.
    heads: AttentionShape,
    extras: Extras,
}

fn gemma4(metadata: &Metadata<'_, '_>) -> Result<GgufConfig> {
    let windows = metadata.periodic_windows(6)?;
    let Layers { ffn, heads, extras } = layers(metadata, &windows)?;
    let mut rotary = metadata.rotary(extras.full_heads.unwrap_or(heads).head_dim)?;
    rotary.scaling = detect_proportional_rope(rotary.scaling);
    let mut config = metadata.decoder(heads, rotary, ffn)?;
    let (model, local_rope) = (&mut config.model, Some(metadata.sliding_rope(heads.head_dim, 10_000.0)?));
    (model.windows, model.extras) =
        (windows, Extras { local_rope, short_rope: model.extras.short_rope.take(), ..extras });
    if metadata.is_set("expert_count") {
        model.mixture = Some(Mixture { gating: Gating::Gelu, shared: ffn, parallel: true, ..metadata.experts(ffn)? });
    }
    (config.params.qk_norm, config.params.post_norms) = (true, true);
    Ok(config)
}

/// Reads the per-layer settings. `windows` has one entry per layer.
fn layers(metadata: &Metadata<'_, '_>, windows: &[Option<u32>]) -> Result<Layers> {
    let layers = windows.len();
    if layers == 0 {
        return Err(metadata.error("attention.sliding_window", "the key is missing"));
    }
    let required = |name: &str, limit| metadata.required_count(name, limit);
    // A metadata value that is not an array applies to all layers.
    let by_layer = |name: &str, limit: usize| -> Result<Vec<usize>> {
        let Some(Value::Array(array)) = metadata.raw(name) else { return Ok(vec![required(name, limit)?; layers]) };
        let number = |value: Value<'_>| value.as_u64().and_then(|n| usize::try_from(n).ok());
        let all = array.iter().map(|value| number(value).filter(|n| (1..=limit).contains(n)));
        let all = all.collect::<Option<Vec<usize>>>().filter(|all| all.len() == layers);
        all.ok_or_else(|| metadata.error(name, format!("expected {layers} integers from 1 to {limit}")))
    };
    let differs = |name: &str| metadata.error(name, "the value differs between layers of the same type: not supported");

    let shared_kv = metadata.count_or_zero("attention.shared_kv_layers", MAX_LAYERS)?;
    let kv_windows = windows.get(..layers.saturating_sub(shared_kv)).unwrap_or_default();
    if windows.iter().any(|window| !kv_windows.contains(window)) {
        let problem = format!("sharing KV in {shared_kv} of {layers} layers leaves a layer type with no KV source");
        return Err(metadata.error("attention.shared_kv_layers", problem));
    }
    let widths = by_layer("feed_forward_length", MAX_DIM)?;
    let (first, last) = (widths[0], widths[layers - 1]);
    let wide_ffn = last != first;
    let width = |layer: usize| if wide_ffn && layer >= kv_windows.len() { 2 * first } else { first };
    if (0..layers).any(|layer| widths[layer] != width(layer)) {
        return Err(differs("feed_forward_length"));
    }

    let heads = required("attention.head_count", MAX_DIM)?;
    let kv_heads = by_layer("attention.head_count_kv", MAX_DIM)?;
    let shape = |is_sliding: bool, head_dim: usize| {
        let mut all = (0..layers).filter(|&layer| windows[layer].is_some() == is_sliding).map(|layer| kv_heads[layer]);
        let kv_heads = all.next().unwrap_or(1);
        if all.any(|other| other != kv_heads) || heads % kv_heads != 0 || !head_dim.is_multiple_of(2) {
            return Err(differs("attention.head_count_kv"));
        }
        Ok(AttentionShape { heads, kv_heads, head_dim, scale: 1.0, latent: None })
    };
    let full = shape(false, required("attention.key_length", MAX_HEAD_DIM)?)?;
    let sliding = shape(true, required("attention.key_length_swa", MAX_HEAD_DIM)?)?;
    let (sliding_width, full_width) = (sliding.kv_width(), full.kv_width());
    if !sliding_width.is_multiple_of(full_width) && !full_width.is_multiple_of(sliding_width) {
        let problem =
            format!("KV widths {full_width} (full attention) and {sliding_width} (sliding window) are incompatible");
        return Err(metadata.error("attention.key_length", problem));
    }

    let width = metadata.count_or_zero("embedding_length_per_layer_input", MAX_DIM)?;
    let table_rows =
        metadata.gguf.tensor("per_layer_token_embd.weight").and_then(|table| table.dims.get(1).copied()).unwrap_or(0);
    let lacks_v =
        |layer: usize| !metadata.has_tensor(layer, "attn_v.weight") && !metadata.has_tensor(layer, "attn_qkv.weight");
    let extras = Extras {
        embedding_scale: (required("embedding_length", MAX_DIM)? as f64).sqrt() as f32,
        gelu: true,
        full_heads: Some(full),
        shared_kv,
        wide_ffn,
        normed_values: true,
        values_are_keys: kv_windows.iter().position(Option::is_none).is_some_and(lacks_v),
        logit_cap: metadata.positive("final_logit_softcapping")?.map(|cap| cap as f32),
        token_inputs: (width > 0).then_some(TokenInputs { width, vocab: table_rows }),
        ..Extras::default()
    };
    Ok(Layers { ffn: first, heads: sliding, extras })
}

/// Recognizes proportional RoPE in the full-attention layers, which GGUF encodes as divisors that are 1 or huge.
fn detect_proportional_rope(scaling: RopeScaling) -> RopeScaling {
    match scaling {
        RopeScaling::Factors(factors) if factors.iter().all(|f| *f == 1.0 || *f > UNROTATED) => {
            let rotated = factors.iter().filter(|f| **f == 1.0).count();
            RopeScaling::Proportional { factor: 1.0, fraction: rotated as f64 / factors.len() as f64 }
        }
        other => other,
    }
}
