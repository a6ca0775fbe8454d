//! Gemma 4: Gemma 3 with head shapes per layer type, KV sharing, per-layer input embeddings and optional experts.

use distkv_compute::device::AttentionShape;
use distkv_compute::device::experts::Gating;

use super::gemma3::{GEMMA3, gemma};
use super::*;
use crate::config::{Bidirectional, Extras, Mixture, TokenInputs};
use crate::fields::ConfigFields;
use distkv_support::json::show;

pub(super) const GEMMA4: Description = Description {
    family: Family::Gemma4,
    names: &[("gemma4_text", "Gemma4ForCausalLM"), ("gemma4_unified_text", "Gemma4UnifiedForCausalLM")],
    fields: &[FIELDS],
    defaults: &[
        ("vocab_size", 262_144.0),
        ("max_position_embeddings", 131_072.0),
        ("num_key_value_heads", 4.0),
        ("head_dim", 256.0),
        ("rope_theta", 1e6),
        ("tie_word_embeddings", 1.0),
    ],
    naming: Naming { shared_expert: "mlp", experts: ExpertTensors::stacked("experts"), ..GEMMA3.naming },
    gguf_names: &["gemma4"],
    gguf_keys: &[WINDOW_KEY, KEYS],
    gguf_fields,
    describe,
    ..GEMMA3
};

const FIELDS: &[&str] = &[
    "rope_local_base_freq",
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

const KEYS: &[GgufKey] = &[
    ("head_dim", "attention.key_length_swa"),
    ("global_head_dim", "attention.key_length"),
    ("num_kv_shared_layers", "attention.shared_kv_layers"),
    ("hidden_size_per_layer_input", "embedding_length_per_layer_input"),
    ("vocab_size_per_layer_input", "embedding_length_per_layer_input"),
    ("num_experts", "expert_count"),
    ("top_k_experts", "expert_used_count"),
    ("", "final_logit_softcapping"),
    ("", "attention.value_length_swa"),
    ("", "rope.dimension_count_swa"),
];

/// A RoPE frequency divisor above this value marks a pair of dimensions that is not rotated.
const UNROTATED: f32 = 1e20;

/// Returns true if the full-attention layers use their K projection, before its norm, as V.
fn values_are_keys(fields: &ConfigFields<'_>) -> Result<bool> {
    Ok(fields.bool("attention_k_eq_v")?.unwrap_or(false))
}

fn describe(reader: &Reader<'_>) -> Result<ParsedConfig> {
    let fields = reader.fields;
    let windows = windows(reader)?;
    let heads = AttentionShape { scale: 1.0, ..reader.heads()? };
    let extras = extras(fields, heads, &windows, reader.count("vocab_size", MAX_DIM)?)?;
    let mut rotary = reader.rotary(extras.full_heads.unwrap_or(heads).head_dim)?;
    if reader.rope_fields()?.is_none() {
        rotary.scaling = RopeScaling::Proportional { factor: 1.0, fraction: 0.25 };
    }
    // GGUF encodes proportional RoPE as divisors that are 1 or huge.
    if let RopeScaling::Factors(factors) = &rotary.scaling
        && factors.iter().all(|f| *f == 1.0 || *f > UNROTATED)
    {
        let rotated = factors.iter().filter(|f| **f == 1.0).count();
        rotary.scaling = RopeScaling::Proportional { factor: 1.0, fraction: rotated as f64 / factors.len() as f64 };
    }
    let mut config = reader.decoder(heads, rotary)?;
    config.model.extras = Extras { short_rope: config.model.extras.short_rope, ..extras };
    config.model.windows = windows;
    config.params.scaled_layers = true;
    if reader.flag("enable_moe_block")? {
        let experts = reader.experts("num_experts", "top_k_experts", "moe_intermediate_size")?;
        config.model.mixture =
            Some(Mixture { gating: Gating::Gelu, shared: config.model.ffn, parallel: true, ..experts });
    }
    gemma(reader, config)
}

fn windows(reader: &Reader<'_>) -> Result<Vec<Option<u32>>> {
    if reader.is_gguf() {
        reader.fields.required("sliding_window", reader.window()?)?;
        return reader.periodic_windows(6);
    }
    let is_unified = reader.fields.string("model_type")? == Some("gemma4_unified_text");
    let window = reader.window()?.unwrap_or(if is_unified { 1024 } else { 512 });
    let layers = reader.layers()?;
    let types = reader.layer_types("sliding_attention")?;
    // The last layer always uses full attention, regardless of `layer_types`.
    let is_sliding = |layer: usize| layer + 1 < layers && types.as_ref().map_or(layer % 6 != 5, |types| types[layer]);
    Ok((0..layers).map(|layer| is_sliding(layer).then_some(window)).collect())
}

/// `heads` describes the sliding-window layers; `windows` has one entry per layer.
fn extras(fields: &ConfigFields<'_>, heads: AttentionShape, windows: &[Option<u32>], vocab: usize) -> Result<Extras> {
    let bidirectional = match fields.string("use_bidirectional_attention")? {
        Some("all") => {
            let problem = "\"all\" is not supported: only causal attention is implemented for text";
            return Err(fields.error("use_bidirectional_attention", problem));
        }
        Some("vision") => Bidirectional::SlidingLayers,
        _ => Bidirectional::Never,
    };
    let layers = windows.len();
    let shared_kv = fields.count_or_zero("num_kv_shared_layers", MAX_LAYERS)?.unwrap_or(0);
    let kv_windows = windows.get(..layers.saturating_sub(shared_kv)).unwrap_or_default();
    if shared_kv > 0 && windows.iter().any(|window| !kv_windows.contains(window)) {
        let problem = format!("sharing KV in {shared_kv} of {layers} layers leaves a layer type with no KV source");
        return Err(fields.error("num_kv_shared_layers", problem));
    }
    Ok(Extras {
        normed_values: true,
        values_are_keys: values_are_keys(fields)?,
        full_heads: Some(full_heads(fields, heads, windows)?),
        shared_kv,
        wide_ffn: fields.bool("use_double_wide_mlp")?.unwrap_or(false),
        logit_cap: fields.positive("final_logit_softcapping")?.map(|cap| cap as f32),
        token_inputs: per_layer_inputs(fields, vocab)?,
        bidirectional,
        ..Extras::default()
    })
}

/// Returns the head shape of the full-attention layers. Older files have `global_head_dim` and
/// `num_global_key_value_heads`; newer ones have `per_layer_config`.
fn full_heads(fields: &ConfigFields<'_>, heads: AttentionShape, windows: &[Option<u32>]) -> Result<AttentionShape> {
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
    let sliding_width = heads.kv_width();
    let full_width = full.kv_width();
    let fits = full_width > 0 && (sliding_width.is_multiple_of(full_width) || full_width.is_multiple_of(sliding_width));
    if !fits || !full.heads.is_multiple_of(full.kv_heads) || !full.head_dim.is_multiple_of(2) {
        let problem = format!("KV heads {}x{} and {}x{}", full.kv_heads, full.head_dim, heads.kv_heads, heads.head_dim);
        return Err(fields.error("global_head_dim", format!("full and sliding {problem} are incompatible")));
    }
    Ok(full)
}

fn per_layer_inputs(fields: &ConfigFields<'_>, vocab: usize) -> Result<Option<TokenInputs>> {
    // Only `gemma4_text` has per-layer inputs by default.
    let use_default = fields.string("model_type")? == Some("gemma4_text") && !fields.has("hidden_size_per_layer_input");
    let width =
        if use_default { 256 } else { fields.count_or_zero("hidden_size_per_layer_input", MAX_DIM)?.unwrap_or(0) };
    let table_rows = fields.count("vocab_size_per_layer_input", MAX_DIM)?.unwrap_or(262_144);
    if width > 0 && table_rows < vocab {
        let problem = format!("{table_rows} is less than vocab_size ({vocab}): some tokens lack a per-layer input");
        return Err(fields.error("vocab_size_per_layer_input", problem));
    }
    Ok((width > 0).then_some(TokenInputs { width, vocab: table_rows }))
}

/// GGUF lists MLP sizes and KV heads layer by layer, where `config.json` has one value for each type of layer.
fn gguf_fields(reader: &Reader<'_>) -> Result<Value> {
    let fields = reader.fields;
    let windows = windows(reader)?;
    let layers = windows.len();
    let kv_layers = layers.saturating_sub(reader.count_or_zero("num_kv_shared_layers", MAX_LAYERS)?);
    // A value that is not an array applies to all layers.
    let by_layer = |name: &str| -> Result<Vec<usize>> {
        let Some(Value::Array(array)) = fields.raw(name) else { return Ok(vec![reader.count(name, MAX_DIM)?; layers]) };
        let size = |value: &Value| value.as_u64().map(|n| n as usize).filter(|n| (1..=MAX_DIM).contains(n));
        let sizes = array.iter().map(size).collect::<Option<Vec<_>>>().filter(|sizes| sizes.len() == layers);
        sizes.ok_or_else(|| fields.error(name, format!("expected {layers} integers from 1 to {MAX_DIM}")))
    };
    let differs = |name: &str| fields.error(name, "the value differs between layers of the same type: not supported");

    let widths = by_layer("intermediate_size")?;
    let ffn = widths[0];
    let is_wide = widths[layers - 1] != widths[0];
    if (0..layers).any(|layer| widths[layer] != if is_wide && layer >= kv_layers { 2 * ffn } else { ffn }) {
        return Err(differs("intermediate_size"));
    }
    let kv_heads = by_layer("num_key_value_heads")?;
    let kv_heads = |is_sliding: bool| {
        let mut all = (0..layers).filter(|&layer| windows[layer].is_some() == is_sliding).map(|layer| kv_heads[layer]);
        let first = all.next().unwrap_or(1);
        if all.all(|other| other == first) { Ok(first) } else { Err(differs("num_key_value_heads")) }
    };
    let has_v = |layer| reader.has_tensor(layer, "attn_v.weight") || reader.has_tensor(layer, "attn_qkv.weight");
    let table = reader.gguf.and_then(|gguf| gguf.tensor("per_layer_token_embd.weight"));
    Ok(json!({
        "intermediate_size": ffn,
        "use_double_wide_mlp": is_wide,
        "num_key_value_heads": kv_heads(true)?,
        "num_global_key_value_heads": kv_heads(false)?,
        // These two have no default in GGUF.
        "head_dim": reader.count("head_dim", MAX_HEAD_DIM)?,
        "global_head_dim": reader.count("global_head_dim", MAX_HEAD_DIM)?,
        "attention_k_eq_v": windows[..kv_layers].iter().position(Option::is_none).is_some_and(|layer| !has_v(layer)),
        "vocab_size_per_layer_input": table.and_then(|table| table.dims.get(1)),
        // No key holds this. The published models have it unless they have per-layer inputs.
        "use_bidirectional_attention": table.is_none().then_some("vision"),
        "enable_moe_block": reader.is_set("expert_count"),
    }))
}
