//! Parses the fields specific to Gemma 4: head shapes per layer type, KV sharing and per-layer input embeddings.

use serde_json::Value;

use super::{MAX_DIM, MAX_HEAD_DIM, MAX_LAYERS};
use crate::device::AttentionShape;
use crate::model::config::{Extras, TokenInputs};
use crate::model::error::Result;
use crate::model::fields::{Fields, show};

/// Gemma 4's specific fields, parsed here or in sibling modules.
pub const FIELDS: &[&str] = &[
    "hidden_activation",
    "final_logit_softcapping",
    "global_head_dim",
    "num_global_key_value_heads",
    "per_layer_config",
    "attention_k_eq_v",
    "num_kv_shared_layers",
    "use_double_wide_mlp",
    "hidden_size_per_layer_input",
    "vocab_size_per_layer_input",
    "use_bidirectional_attention",
    "enable_moe_block",
    "num_experts",
    "top_k_experts",
    "moe_intermediate_size",
];

/// Returns true if the full-attention layers use their K projection, before its norm, as V.
fn values_are_keys(fields: &Fields<'_>) -> Result<bool> {
    Ok(fields.bool("attention_k_eq_v")?.unwrap_or(false))
}

/// Returns Gemma 4's [`Extras`]. `heads` describes the sliding-window layers; `windows` has one entry per layer.
pub fn extras(
    fields: &Fields<'_>,
    heads: AttentionShape,
    windows: &[Option<u32>],
    (hidden, vocab): (usize, usize),
) -> Result<Extras> {
    if fields.string("use_bidirectional_attention")? == Some("all") {
        let problem = "\"all\" is not supported: only causal attention is implemented";
        return Err(fields.error("use_bidirectional_attention", problem));
    }
    let layers = windows.len();
    let shared_kv = count_or_zero(fields, "num_kv_shared_layers", MAX_LAYERS)?;
    let kv_windows = windows.get(..layers.saturating_sub(shared_kv)).unwrap_or_default();
    if shared_kv > 0 && windows.iter().any(|window| !kv_windows.contains(window)) {
        let problem = format!("sharing KV in {shared_kv} of {layers} layers leaves a layer type with no KV source");
        return Err(fields.error("num_kv_shared_layers", problem));
    }
    Ok(Extras {
        embedding_scale: (hidden as f64).sqrt() as f32,
        gelu: true,
        normed_values: true,
        values_are_keys: values_are_keys(fields)?,
        full_heads: Some(full_heads(fields, heads, windows)?),
        shared_kv,
        wide_ffn: fields.bool("use_double_wide_mlp")?.unwrap_or(false),
        logit_cap: fields.positive("final_logit_softcapping")?.map(|cap| cap as f32),
        token_inputs: per_layer_inputs(fields, vocab)?,
        ..Extras::default()
    })
}

/// Returns the head shape of the full-attention layers. Older files have `global_head_dim` and
/// `num_global_key_value_heads`; newer ones have `per_layer_config`.
fn full_heads(fields: &Fields<'_>, heads: AttentionShape, windows: &[Option<u32>]) -> Result<AttentionShape> {
    let all_differ = fields.string("model_type")?.is_none_or(|kind| kind != "gemma4_text") || values_are_keys(fields)?;
    let kv_heads = fields.count("num_global_key_value_heads", MAX_DIM)?.filter(|_| all_differ);
    let head_dim = fields.count("global_head_dim", MAX_HEAD_DIM)?;
    let mut full =
        AttentionShape { kv_heads: kv_heads.unwrap_or(heads.kv_heads), head_dim: head_dim.unwrap_or(512), ..heads };
    if let Some(by_layer) = fields.object("per_layer_config")? {
        let mut found = None;
        for (layer, window) in windows.iter().enumerate() {
            let keys = [format!("{layer}"), format!("{layer:02}"), format!("{layer:03}")];
            let overrides =
                keys.iter().find(|name| by_layer.has(name)).map(|name| by_layer.object(name)).transpose()?.flatten();
            let layer_heads = match overrides {
                None => heads,
                Some(overrides) => {
                    const KNOWN: [&str; 2] = ["num_key_value_heads", "head_dim"];
                    if let Some((name, value)) = overrides.iter().find(|(name, _)| !KNOWN.contains(name)) {
                        return Err(overrides.error(name, format!("{} is not supported per layer", show(value))));
                    }
                    let kv_heads = overrides.count("num_key_value_heads", MAX_DIM)?.unwrap_or(heads.kv_heads);
                    let head_dim = overrides.count("head_dim", MAX_HEAD_DIM)?.unwrap_or(heads.head_dim);
                    AttentionShape { kv_heads, head_dim, ..heads }
                }
            };
            let expected = if window.is_some() { heads } else { *found.get_or_insert(layer_heads) };
            if layer_heads != expected {
                let problem =
                    format!("layer {layer} differs in head shape from other layers of its type: not supported");
                return Err(fields.error("per_layer_config", problem));
            }
        }
        full = found.unwrap_or(full);
    }
    let (sliding_width, full_width) = (heads.kv_width(), full.kv_width());
    let fits = full_width > 0 && (sliding_width.is_multiple_of(full_width) || full_width.is_multiple_of(sliding_width));
    if !fits || !full.heads.is_multiple_of(full.kv_heads) || !full.head_dim.is_multiple_of(2) {
        let problem = format!("KV heads {}x{} and {}x{}", full.kv_heads, full.head_dim, heads.kv_heads, heads.head_dim);
        return Err(fields.error("global_head_dim", format!("full and sliding {problem} are incompatible")));
    }
    Ok(full)
}

fn per_layer_inputs(fields: &Fields<'_>, vocab: usize) -> Result<Option<TokenInputs>> {
    // Only `gemma4_text` has per-layer inputs by default.
    let use_default = fields.string("model_type")? == Some("gemma4_text") && !fields.has("hidden_size_per_layer_input");
    let width = if use_default { 256 } else { count_or_zero(fields, "hidden_size_per_layer_input", MAX_DIM)? };
    let table_rows = fields.count("vocab_size_per_layer_input", MAX_DIM)?.unwrap_or(262_144);
    if width > 0 && table_rows < vocab {
        let problem = format!("{table_rows} is less than vocab_size ({vocab}): some tokens lack a per-layer input");
        return Err(fields.error("vocab_size_per_layer_input", problem));
    }
    Ok((width > 0).then_some(TokenInputs { width, vocab: table_rows }))
}

/// Reads an integer in `0..=limit`; 0 if the field is absent.
fn count_or_zero(fields: &Fields<'_>, name: &str, limit: usize) -> Result<usize> {
    match fields.raw(name).and_then(Value::as_u64) {
        Some(0) => Ok(0),
        _ => fields.count(name, limit).map(Option::unwrap_or_default),
    }
}
