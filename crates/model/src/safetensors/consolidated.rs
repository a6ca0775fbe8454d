//! Mistral's own tensor names, which Mistral Large 4 has in its files for transformers too.

use std::path::Path;

use serde_json::Value;

pub(super) const INDEX: &str = "consolidated.safetensors.index.json";
pub(super) const LM_HEAD: &str = "output.weight";
/// The tensor by which such a checkpoint is recognized.
pub(super) const EMBEDDING: &str = "tok_embeddings.weight";

/// The modules outside the layers, with the names that transformers gives them.
const ROOTS: [(&str, &str); 4] = [
    ("tok_embeddings", "model.embed_tokens"),
    ("norm", "model.norm"),
    ("output", "lm_head"),
    ("lerope", "model.rotary_emb"),
];

/// The same for each part of a name within a layer.
const PARTS: [(&str, &str); 19] = [
    ("attention", "self_attn"),
    ("attention_norm", "input_layernorm"),
    ("ffn_norm", "post_attention_layernorm"),
    ("wq", "q_proj"),
    ("wkv_a_with_mqa", "kv_a_proj_with_mqa"),
    ("kv_a_norm", "kv_a_layernorm"),
    ("wkv_b", "kv_b_proj"),
    ("wo", "o_proj"),
    ("ssmax_scaling", "softmax_scaling"),
    ("s", "scale"),
    ("b", "bias"),
    ("feed_forward", "mlp"),
    ("gate", "mlp.gate"),
    ("experts", "mlp.experts"),
    ("shared_experts", "mlp.shared_experts"),
    ("w1", "gate_proj"),
    ("w2", "down_proj"),
    ("w3", "up_proj"),
    ("qscale_weight", "weight_scale_inv"),
];

/// True if the model in `dir` takes its weights from [`INDEX`]. Mistral's older models have such files too, with other names
/// and another order of rows.
pub(super) fn is_used(dir: &Path) -> bool {
    let config = distkv_support::json::read_json(&dir.join("config.json")).ok().flatten();
    config.is_some_and(|config: Value| {
        config["transformers_weights"] == INDEX
            || config["model_type"].as_str().is_some_and(|name| name.starts_with("mistral_large4"))
    })
}

/// The name that transformers gives to a tensor; `None` outside the language model.
pub(super) fn usual_name(name: &str) -> Option<String> {
    let find =
        |names: &[(&str, &'static str)], own: &str| names.iter().find(|(it, _)| *it == own).map(|(_, usual)| *usual);
    let (root, rest) = name.split_once('.')?;
    let root = if root == "layers" { "model.layers" } else { find(&ROOTS, root)? };
    let parts = rest.split('.').map(|part| find(&PARTS, part).unwrap_or(part));
    Some(std::iter::once(root).chain(parts).collect::<Vec<_>>().join("."))
}
