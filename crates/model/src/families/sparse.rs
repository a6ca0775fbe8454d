//! DeepSeek-V3.2 and GLM-5: DeepSeek-V3's architecture, with an indexer that selects the keys to attend to.

use distkv_compute::device::{IndexShape, Pooler};

use super::*;
use crate::config::{LatentKind, Sparse};

pub(super) const DEEPSEEK_V32: Description = Description {
    family: Family::DeepseekV32,
    names: &[("deepseek_v32", "DeepseekV32ForCausalLM")],
    fields: &[moe::DEEPSEEK_FIELDS, FIELDS],
    full_attention: &["deepseek_sparse_attention", "indexed_attention"],
    defaults: &[
        ("q_lora_rank", 1536.0),
        ("n_shared_experts", 1.0),
        ("rope_interleave", 1.0),
        ("first_k_dense_replace", 3.0),
        ("n_group", 8.0),
        ("topk_group", 4.0),
        ("norm_topk_prob", 1.0),
        ("routed_scaling_factor", 2.5),
        ("index_n_heads", 64.0),
        ("index_head_dim", 128.0),
        ("index_topk", 2048.0),
    ],
    gguf_names: &["deepseek32"],
    gguf_matches: |_| true,
    gguf_keys: &[KEYS, deepseek::KEYS, moe::DEEPSEEK_KEYS],
    describe: |reader| sparse(reader, false, &vec![true; reader.layers()?]),
    ..deepseek::V3
};

pub(super) const GLM_MOE_DSA: Description = Description {
    family: Family::GlmMoeDsa,
    names: &[("glm_moe_dsa", "GlmMoeDsaForCausalLM")],
    defaults: &[
        ("rms_norm_eps", 1e-5),
        ("q_lora_rank", 2048.0),
        ("n_shared_experts", 1.0),
        ("rope_interleave", 1.0),
        ("first_k_dense_replace", 3.0),
        ("topk_group", 1.0),
        ("norm_topk_prob", 1.0),
        ("routed_scaling_factor", 2.5),
        ("index_n_heads", 32.0),
        ("index_head_dim", 128.0),
        ("index_topk", 2048.0),
        ("index_skip_topk_offset", 2.0),
    ],
    gguf_names: &["glm-dsa"],
    describe: |reader| sparse(reader, true, &indexing_layers(reader)?),
    ..DEEPSEEK_V32
};

pub(super) const FIELDS: &[&str] = &[
    "index_topk_freq",
    "index_topk_pattern",
    "indexer_types",
    "q_lora_rank",
    "qk_nope_head_dim",
    "v_head_dim",
    "kv_lora_rank",
    "qk_rope_head_dim",
    "rope_interleave",
    "indexer_rope_interleave",
    "moe_router_dtype",
    "num_experts",
];

const KEYS: &[GgufKey] = &[
    ("index_n_heads", "attention.indexer.head_count"),
    ("index_head_dim", "attention.indexer.key_length"),
    ("index_topk", "attention.indexer.top_k"),
    ("", "attention.indexer.types"),
    ("", "attention.layer_norm_epsilon"),
];

fn sparse(reader: &Reader<'_>, interleaved: bool, has_indexer: &[bool]) -> Result<ParsedConfig> {
    reader.require("rope_interleave", true)?;
    reader.require("indexer_rope_interleave", interleaved)?;
    // The indexer's queries come from the bottleneck.
    reader.fields.required("q_lora_rank", reader.nullable("q_lora_rank", MAX_DIM)?)?;
    with_indexers(reader, deepseek::with_listed_mlps(reader)?, interleaved, has_indexer)
}

/// Makes all layers of a model with latent attention sparse.
pub(super) fn with_indexers(
    reader: &Reader<'_>,
    mut config: ParsedConfig,
    interleaved: bool,
    has_indexer: &[bool],
) -> Result<ParsedConfig> {
    // Routers compute in f32. Some quantized checkpoints repeat the number of experts.
    reader.require("moe_router_dtype", "float32")?;
    reader.require("num_experts", config.model.mixture.as_ref().map_or(0, |mixture| mixture.experts))?;
    let index = IndexShape {
        heads: reader.count("index_n_heads", IndexShape::MAX_HEADS)?,
        dim: reader.count("index_head_dim", IndexShape::MAX_DIM)?,
        top_k: reader.count("index_topk", IndexShape::MAX_TOP_K)?,
        pooling: 1,
        pooler: Pooler::Mean,
        interleaved,
    };
    let model = &mut config.model;
    // An index key is rotated like a latent's key, and with its scale must fit into the space of a latent.
    let sizes = 2 * model.rope.inv_freq.len()..=model.attention.head_dim.saturating_sub(16);
    if !sizes.contains(&index.dim) || !index.dim.is_multiple_of(16) {
        let problem = format!("{} is not a multiple of 16 from {} to {}", index.dim, sizes.start(), sizes.end());
        return Err(reader.fields.error("index_head_dim", problem));
    }
    for (mixer, has_indexer) in model.mixers.iter_mut().zip(has_indexer) {
        if let Mixer::Latent(LatentKind { sparse, .. }) = mixer {
            *sparse = Some(Sparse { index, is_shared: !has_indexer });
        }
    }
    model.max_positions = model.max_positions.min(IndexShape::MAX_POSITIONS);
    Ok(config)
}

/// An indexer whose keys stand for groups of tokens. The arguments are field names; the `budget` counts tokens.
pub(super) fn pooled_index(reader: &Reader<'_>, [heads, dim, budget, pooling]: [&str; 4]) -> Result<IndexShape> {
    let tokens = reader.count(budget, MAX_DIM)?;
    let group = reader.count(pooling, MAX_DIM)?;
    if ![2, 4, 8].contains(&group) {
        return Err(reader.fields.error(pooling, format!("{group} is not 2, 4 or 8")));
    }
    let heads = reader.count(heads, IndexShape::MAX_HEADS)?;
    let dim = reader.count(dim, IndexShape::MAX_DIM)?;
    let index =
        IndexShape { heads, dim, top_k: tokens / group, pooling: group, pooler: Pooler::Mean, interleaved: false };
    if !tokens.is_multiple_of(group) || index.selected_tokens() > IndexShape::MAX_TOP_K {
        let problem = format!("{tokens} is not a multiple of {group} below {}", IndexShape::MAX_TOP_K);
        return Err(reader.fields.error(budget, problem));
    }
    Ok(index)
}

/// Which layers of GLM-5 have an indexer of their own.
pub(super) fn indexing_layers(reader: &Reader<'_>) -> Result<Vec<bool>> {
    let layers = reader.layers()?;
    let fields = reader.fields;
    let is_full = |kind: &str| match kind {
        "full" | "F" => Some(true),
        "shared" | "S" => Some(false),
        _ => None,
    };
    let (name, flags): (_, Option<Vec<_>>) = if reader.is_gguf() {
        let name = "attention.indexer.types";
        match fields.raw(name) {
            Some(types) => (name, (0..layers).map(|layer| types.get(layer)?.as_bool()).collect()),
            None => (name, Some(gguf_indexers(reader, layers)?)),
        }
    } else if let Some(name) = ["indexer_types", "index_topk_pattern"].into_iter().find(|n| fields.raw(n).is_some()) {
        match fields.raw(name).and_then(Value::as_str) {
            Some(pattern) => (name, pattern.chars().map(|letter| is_full(&letter.to_string())).collect()),
            None => (name, reader.layer_flags(name, |kind| is_full(kind.as_str()?))?),
        }
    } else {
        let period = fields.count_or_zero("index_topk_freq", MAX_LAYERS)?.unwrap_or(1).max(1);
        let offset = reader.count_or_zero("index_skip_topk_offset", MAX_LAYERS)?;
        ("index_topk_freq", Some((1..=layers).map(|count| count.saturating_sub(offset) % period == 0).collect()))
    };
    let problem = format!("expected a full indexer or a shared selection for each of {layers} layers, the first full");
    flags.filter(|flags| flags.len() == layers && flags[0]).ok_or_else(|| fields.error(name, problem))
}

/// For a file that does not list the layers with an indexer.
fn gguf_indexers(reader: &Reader<'_>, layers: usize) -> Result<Vec<bool>> {
    /// The context length of GLM-5.2, the first model with shared selections.
    const SHARING_CONTEXT: usize = 1 << 20;
    let has_tensors: Vec<_> = (0..layers).map(|layer| reader.has_tensor(layer, "indexer.attn_k.weight")).collect();
    if !has_tensors.contains(&false) && reader.count("max_position_embeddings", MAX_DIM)? >= SHARING_CONTEXT {
        let problem = "the key is missing, so the layers that share a selection are unknown; convert the model again";
        return Err(reader.fields.error("attention.indexer.types", problem));
    }
    Ok(has_tensors)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hf::parse;

    /// The layers with an indexer.
    fn indexers(changes: Value) -> Result<Vec<usize>> {
        let golden: Value = serde_json::from_str(include_str!("../../../../tests/golden/models/glm5.json")).unwrap();
        let mut config = golden["config"].clone();
        config["num_hidden_layers"] = json!(8);
        config["indexer_types"] = Value::Null;
        config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let mixers = parse(&config, None)?.model.mixers;
        Ok((0..8).filter(|&layer| mixers[layer].indexer().is_some()).collect())
    }

    #[test]
    fn shared_layers_are_read_in_every_notation() {
        assert_eq!(indexers(json!({})).unwrap().len(), 8);
        assert_eq!(indexers(json!({"index_topk_pattern": "FFSSFSSS"})).unwrap(), [0, 1, 4]);
        assert_eq!(indexers(json!({"index_topk_freq": 4})).unwrap(), [0, 1, 5]);
        assert_eq!(indexers(json!({"index_topk_freq": 4, "index_skip_topk_offset": 3})).unwrap(), [0, 1, 2, 6]);
    }

    #[test]
    fn unsupported_indexers_are_refused_by_field() {
        for (field, value) in [
            ("index_topk_pattern", json!("SFFFFFFF")),
            ("index_topk_pattern", json!("FS")),
            ("indexer_types", json!(vec!["pooled"; 8])),
            ("indexer_rope_interleave", json!(false)),
            ("index_head_dim", json!(80)),
            ("index_topk", json!(0)),
            ("num_experts", json!(3)),
            ("q_lora_rank", Value::Null),
        ] {
            let error = indexers(json!({field: value})).unwrap_err().to_string();
            assert!(error.contains(field), "{error}");
        }
    }
}
