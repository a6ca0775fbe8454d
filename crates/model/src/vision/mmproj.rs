//! Reads a vision tower from an `mmproj` file: the GGUF file that accompanies a language model.

use std::path::Path;

use serde_json::{Map, Value, json};

use super::families::ALL;
use super::load::{Described, Reader};
use super::tensors::Tensors;
use crate::config::ModelConfig;
use crate::fields::{ConfigFields, GgufKey};
use crate::gguf::{self, Gguf, to_json};
use crate::mapping::Mapping;
use distkv_error::model::{ModelError, Result};

const PREFIX: &str = "clip.vision.";

/// Other keys have the names of their fields.
const KEYS: &[GgufKey] = &[
    ("hidden_size", "embedding_length"),
    ("intermediate_size", "feed_forward_length"),
    ("num_hidden_layers", "block_count"),
    ("depth", "block_count"),
    ("num_attention_heads", "attention.head_count"),
    ("num_heads", "attention.head_count"),
    ("layer_norm_eps", "attention.layer_norm_epsilon"),
    ("rms_norm_eps", "attention.layer_norm_epsilon"),
    ("scale_factor", "projector.scale_factor"),
    ("pooling_kernel_size", "projector.scale_factor"),
    ("min_pixels", "image_min_pixels"),
    ("max_pixels", "image_max_pixels"),
];

pub(super) fn open(path: &Path, text: &ModelConfig, overrides: Map<String, Value>) -> Result<Described> {
    let mapping = Mapping::open(path)?;
    let gguf = gguf::parse(mapping.name(), mapping.bytes())?;
    let kind = ["clip.vision.projector_type", "clip.projector_type"].iter().find_map(|key| gguf.get(key)?.as_str());
    let kind = kind.ok_or_else(|| ModelError::path(path, "this is not an mmproj file with a vision tower"))?;
    let Some(family) = ALL.iter().find(|family| family.projector_type == kind) else {
        let mut supported: Vec<_> = ALL.iter().map(|family| family.projector_type).collect();
        supported.dedup();
        let problem = format!("\"{kind}\" is not supported; supported: {}", supported.join(", "));
        return Err(ModelError::field(gguf.file, "clip.projector_type", problem));
    };
    let keys = gguf.fields.iter().filter(|(name, _)| name.starts_with(PREFIX));
    let mut values = keys.map(|(name, value)| (name.to_string(), to_json(*value))).chain(derived(&gguf)).collect();
    super::options::override_settings(&mut values, overrides);
    let fields = ConfigFields::gguf(gguf.file, PREFIX, &values, KEYS);
    if let Some(size) = fields.raw("projection_dim").filter(|size| **size != text.hidden) {
        let problem = format!("the tower is for a model of hidden size {size}, and this one has {}", text.hidden);
        return Err(fields.error("projection_dim", problem));
    }
    let reader =
        Reader { root: fields.clone(), vision: fields.clone(), processor: fields, family, text, is_gguf: true };
    let (tower, processor) = (family.describe)(&reader)?;
    let located = Tensors::locate_in_gguf(&gguf, family, &tower)?;
    Ok((family, tower, processor, Tensors::new(vec![mapping], located)))
}

/// The fields that follow from the tensors, or from keys of another form.
fn derived(gguf: &Gguf<'_>) -> Map<String, Value> {
    let has = |name: &str| gguf.tensor(name).is_some();
    let deepstack = gguf.get("clip.vision.is_deepstack_layers").and_then(|flags| flags.as_array());
    let flags = deepstack.iter().flat_map(|flags| flags.iter()).enumerate();
    let positions = gguf.tensor("v.position_embd.weight").and_then(|table| table.dims.get(1));
    let Value::Object(fields) = json!({
        "deepstack_visual_indexes": flags.filter(|(_, flag)| flag.as_bool() == Some(true)).map(|it| it.0).collect::<Vec<_>>(),
        "hidden_act": (gguf.get("clip.use_silu").and_then(|flag| flag.as_bool()) == Some(true)).then_some("silu"),
        "position_embedding_size": positions,
        "use_clipped_linears": has("v.blk.0.attn_q.input_min"),
        "standardize": has("v.std_bias"),
        "multimodal_projector_bias": has("mm.1.bias"),
    }) else {
        unreachable!("derived fields are an object")
    };
    fields
}
