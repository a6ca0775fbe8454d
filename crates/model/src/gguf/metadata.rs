//! Presents GGUF metadata as the fields of a `config.json`, which the families' descriptions read.

use serde_json::{Map, Value as Json, json};

use crate::families::{Description, MAX_DIM, MAX_LAYERS, Reader};
use crate::fields::{ConfigFields, GgufKey};
use crate::gguf_file::{Gguf, Value};
use distkv_error::model::{ModelError, Result};

/// The keys that a file of any architecture may have, without the architecture's prefix.
const COMMON_KEYS: &[GgufKey] = &[
    ("max_position_embeddings", "context_length"),
    ("hidden_size", "embedding_length"),
    ("intermediate_size", "feed_forward_length"),
    ("num_attention_heads", "attention.head_count"),
    ("num_key_value_heads", "attention.head_count_kv"),
    ("rms_norm_eps", "attention.layer_norm_rms_epsilon"),
    ("head_dim", "attention.key_length"),
    ("rope_theta", "rope.freq_base"),
    ("num_local_experts", "expert_count"),
    ("num_experts_per_tok", "expert_used_count"),
    ("moe_intermediate_size", "expert_feed_forward_length"),
    ("", "block_count"),
    ("", "vocab_size"),
    ("", "attention.value_length"),
    ("", "attention.sliding_window"),
    ("", "attention.sliding_window_pattern"),
    ("", "attention.causal"),
    ("", "rope.dimension_count"),
    ("", "rope.freq_base_swa"),
    ("", "rope.scale_linear"),
    ("", "rope.scaling.type"),
    ("", "rope.scaling.factor"),
    ("", "rope.scaling.attn_factor"),
    ("", "rope.scaling.original_context_length"),
    ("", "rope.scaling.finetuned"),
    ("", "rope.scaling.yarn_beta_fast"),
    ("", "rope.scaling.yarn_beta_slow"),
    ("", "tensor_data_layout"),
    ("", "pooling_type"),
];

/// Keys for which 0 means what null means in `config.json`.
const ZERO_IS_NULL: &[&str] = &["attention.sliding_window", "attention.q_lora_rank", "expert_group_count"];

/// A file's metadata, read as one family.
pub struct Metadata<'a> {
    gguf: &'a Gguf<'a>,
    family: &'static Description,
    prefix: String,
    keys: Vec<GgufKey>,
    values: Map<String, Json>,
}

impl<'a> Metadata<'a> {
    pub fn new(gguf: &'a Gguf<'a>, architecture: &str, family: &'static Description) -> Result<Self> {
        let prefix = format!("{architecture}.");
        let keys = [&family.gguf_keys.concat(), COMMON_KEYS].concat();
        let entry = |(_, key): &GgufKey| {
            let name = format!("{prefix}{key}");
            let value = gguf.get(&name).filter(|value| value.as_u64() != Some(0) || !ZERO_IS_NULL.contains(key))?;
            Some((name, to_json(value)))
        };
        let mut metadata = Self { gguf, family, values: keys.iter().filter_map(entry).collect(), prefix, keys };
        metadata.values.insert("model_type".into(), architecture.into());
        metadata.derive(common_fields)?;
        Ok(metadata)
    }

    pub fn read<T>(&self, read: impl FnOnce(&Reader<'_>) -> T) -> T {
        let fields = ConfigFields::gguf(self.gguf.file, &self.prefix, &self.values, &self.keys);
        read(&Reader { fields: &fields, family: self.family, gguf: Some(self.gguf) })
    }

    /// Adds the fields of the object that `derive` returns. They take precedence over the file's keys.
    pub fn derive(&mut self, derive: fn(&Reader<'_>) -> Result<Json>) -> Result<()> {
        let Json::Object(derived) = self.read(derive)? else { unreachable!("derived fields are an object") };
        self.values.extend(derived);
        Ok(())
    }

    pub fn reject_unknown(&self) -> Result<()> {
        let is_unknown = |key: &str| self.keys.iter().all(|(_, known)| *known != key);
        for (name, value) in &self.gguf.fields {
            let problem = if name.starts_with("prism.hadamard.") {
                "weights with a Hadamard transform folded in are not supported".into()
            } else if name.strip_prefix(&self.prefix).is_some_and(is_unknown) && *value != Value::Bool(false) {
                format!("{} is not supported: this unknown key may change the model's output", show(*value))
            } else {
                continue;
            };
            return Err(ModelError::field(self.gguf.file, *name, problem));
        }
        Ok(())
    }
}

/// The fields that follow from the tensors, or from several keys.
fn common_fields(reader: &Reader<'_>) -> Result<Json> {
    let fields = reader.fields;
    let gguf = reader.gguf.expect("the reader is for a GGUF file");
    // The trailing blocks for multi-token prediction (MTP) are not layers of the model.
    let blocks = reader.count("block_count", MAX_LAYERS)?;
    let mtp_layers = reader.count_or_zero("nextn_predict_layers", MAX_LAYERS)?;
    if mtp_layers >= blocks {
        return Err(fields.error("nextn_predict_layers", format!("{mtp_layers} >= block_count ({blocks})")));
    }
    let error = |problem: String| ModelError::tensor(gguf.file, "token_embd.weight", problem);
    let embedding = gguf.tensor("token_embd.weight").ok_or_else(|| error("the tensor is missing".into()))?;
    let vocab = embedding.dims.get(1).copied().unwrap_or(1);
    if vocab > MAX_DIM {
        return Err(error(format!("{vocab} tokens are too many")));
    }
    if let Some(n) = fields.count("vocab_size", MAX_DIM)?.filter(|n| *n != vocab) {
        return Err(fields.error("vocab_size", format!("the value is {n}, but token_embd.weight has {vocab} rows")));
    }
    // Unlike in `config.json`, this field has no default.
    fields.required("rms_norm_eps", fields.raw("rms_norm_eps"))?;
    let is_tied = gguf.tensor("output.weight").is_none();
    Ok(json!({"num_hidden_layers": blocks - mtp_layers, "vocab_size": vocab, "tie_word_embeddings": is_tied}))
}

/// What only GGUF files have.
impl Reader<'_> {
    /// Returns true if the key is present and not 0.
    pub fn is_set(&self, name: &str) -> bool {
        self.fields.raw(name).is_some_and(|value| value.as_u64() != Some(0))
    }

    pub fn has_tensor(&self, layer: usize, name: &str) -> bool {
        self.gguf.is_some_and(|gguf| gguf.tensor(&format!("blk.{layer}.{name}")).is_some())
    }

    /// Reads a non-negative number; 0 if the key is absent.
    pub fn positive_or_zero(&self, name: &str) -> Result<f64> {
        if self.fields.number(name)? == Some(0.0) { Ok(0.0) } else { self.positive(name, 0.0) }
    }

    /// Reads an array with a boolean for each block, and returns the entries of the model's layers.
    pub fn block_flags(&self, name: &str) -> Result<Option<Vec<bool>>> {
        let Some(value) = self.fields.raw(name) else { return Ok(None) };
        let blocks = self.count("block_count", MAX_LAYERS)?;
        let array = value.as_array().filter(|array| array.len() == blocks);
        let flags = array.and_then(|array| array.iter().map(Json::as_bool).collect::<Option<Vec<bool>>>());
        let error = || {
            self.fields.error(name, format!("expected {blocks} booleans, found {}", distkv_support::json::show(value)))
        };
        Ok(Some(flags.ok_or_else(error)?[..self.layers()?].to_vec()))
    }
}

/// A value that no field can have, such as NaN or a huge array, becomes a string that describes it.
pub(crate) fn to_json(value: Value<'_>) -> Json {
    let scalar = |value: Value<'_>| match value {
        Value::U64(n) => n.into(),
        Value::I64(n) => n.into(),
        Value::F64(x) if x.is_finite() => x.into(),
        Value::F64(x) => x.to_string().into(),
        Value::Bool(flag) => flag.into(),
        Value::Str(text) => text.chars().take(80).collect::<String>().into(),
        Value::Array(array) => Json::from(format!("an array of {}", array.len())),
    };
    match value {
        Value::Array(array) if array.len() <= MAX_LAYERS => array.iter().map(scalar).collect(),
        other => scalar(other),
    }
}

/// Formats a value for an error message.
pub fn show(value: Value<'_>) -> String {
    distkv_support::json::show(&to_json(value))
}
