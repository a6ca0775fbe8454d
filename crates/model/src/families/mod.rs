//! The model families, one file per lineage; start with `llama`. To add one, describe it here and give it a golden model in
//! `scripts/goldens.py`.
//!
//! A family is described once, in terms of the fields of Hugging Face's `config.json`. For GGUF it only says which keys
//! hold those fields, and derives the fields that have no key.

mod apertus;
mod deepseek;
mod deepseek_v4;
pub(crate) mod encoders;
mod gemma3;
mod gemma4;
mod glm;
mod glm5_next;
mod gpt_oss;
mod granite;
mod heads;
mod llama;
mod llama4;
mod mamba;
mod minimax;
mod mistral;
mod mistral_large4;
mod moe;
mod nemotron;
mod olmo;
mod phi3;
mod qwen;
mod qwen3_5;
mod qwen4;
mod reader;
mod rope;
mod smollm3;
mod sparse;

use distkv_compute::device::experts::Scoring;
use serde_json::{Value, json};

use crate::config::{AttentionKind, Family, Mixer, ModelConfig};
use crate::fields::GgufKey;
use crate::naming::{ExpertTensors, GgufNaming, HeadNaming, Naming};
use crate::params::OptionalParams;
use crate::rope::RopeScaling;
use crate::weights::LayerParam as P;
use distkv_error::model::Result;
use llama::{BASE, LLAMA};
pub(crate) use mamba::MAMBA_INPUTS;
pub(crate) use qwen3_5::tiles_value_heads;
pub(crate) use reader::Reader;
pub(crate) use rope::hf::{OF_EVERY_TYPE, scaling_fields};
pub(crate) use rope::{MULTIMODAL_ROPE_FIELDS, QUERY_SCALING_FIELDS};

/// Sanity limit on the number of layers.
pub(crate) const MAX_LAYERS: usize = 4096;
/// Sanity limit on any width, vocabulary size or context length, so that a matrix's size in bytes fits in a u64.
pub(crate) const MAX_DIM: usize = 1 << 28;
/// Sanity limit on the head dimension.
pub(crate) const MAX_HEAD_DIM: usize = 8192;

/// A model's configuration as its family describes it.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedConfig {
    pub model: ModelConfig,
    /// Optional parameters that the checkpoint must contain.
    pub params: OptionalParams,
    /// RoPE scaling method, for display only; `model.rope` already includes it.
    pub scaling: RopeScaling,
}

/// A model family, as its differences from [`BASE`].
pub(crate) struct Description {
    pub family: Family,
    /// Builds the list of layers, usually by editing the result of [`Reader::llama`].
    pub describe: fn(&Reader<'_>) -> Result<ParsedConfig>,

    /// Each `model_type` of `config.json`, with its causal LM class (`architectures`).
    pub names: &'static [(&'static str, &'static str)],
    /// The fields of `config.json` that it honors or refuses, besides its `defaults` and the [common](crate::hf::known) ones.
    pub fields: &'static [&'static [&'static str]],
    /// `rope_parameters` has an entry for each layer type.
    pub rope_by_layer_type: bool,
    /// The entries of `layer_types` for a layer that sees the whole context.
    pub full_attention: &'static [&'static str],
    /// What transformers assumes for absent fields; 1 is true. These defaults do not apply to GGUF.
    pub defaults: &'static [(&'static str, f64)],
    /// The default token ids of `config.json`.
    pub bos: Option<u32>,
    pub eos: &'static [u32],
    /// The field that names the activation function, and the accepted names.
    pub activation: (&'static str, &'static [&'static str]),
    /// Tensor names in safetensors files.
    pub naming: Naming,
    /// Set if the family's checkpoints may have a [prediction head](ModelConfig::with_head).
    pub head: Option<HeadNaming>,

    /// The values of `general.architecture` that llama.cpp's converter writes for this family.
    pub gguf_names: &'static [&'static str],
    /// Tells apart families with the same architecture: the last one in [`ALL`] that matches is used.
    pub gguf_matches: fn(&Reader<'_>) -> bool,
    /// The keys that a file may have besides the common ones, and the fields that they hold.
    pub gguf_keys: &'static [&'static [GgufKey]],
    /// Derives the fields that no key holds, as a JSON object.
    pub gguf_fields: fn(&Reader<'_>) -> Result<Value>,
    /// RoPE rotates adjacent elements, because the converter permutes Q and K or the model is trained that way.
    pub gguf_interleaves_rope: bool,
    pub gguf_naming: GgufNaming,
}

impl Description {
    fn default(&self, name: &str) -> Option<f64> {
        self.defaults.iter().find(|(field, _)| *field == name).map(|(_, value)| *value)
    }
}

pub(crate) fn of(family: Family) -> &'static Description {
    let mut all = ALL.iter().chain(encoders::ENCODERS.iter().map(|encoder| &encoder.common));
    all.find(|description| description.family == family).expect("every family has a description")
}

/// For a family with sliding windows. In GGUF files of other families, the key is an error.
const WINDOW_KEY: &[GgufKey] = &[("sliding_window", "attention.sliding_window")];

pub(crate) static ALL: &[Description] = &[
    LLAMA,
    llama4::LLAMA4,
    mistral::MISTRAL,
    mistral::MINISTRAL3,
    mistral::MIXTRAL,
    qwen::QWEN2,
    qwen::QWEN3,
    qwen::QWEN3_MOE,
    qwen::QWEN3_VL,
    qwen::QWEN3_VL_MOE,
    qwen3_5::QWEN3_NEXT,
    qwen4::QWEN4,
    qwen4::QWEN4_MOE,
    qwen3_5::QWEN3_5,
    qwen3_5::QWEN3_5_MOE,
    deepseek::V2,
    deepseek::V3,
    deepseek::GLM4_MOE_LITE,
    deepseek::MISTRAL4,
    sparse::DEEPSEEK_V32,
    deepseek_v4::DEEPSEEK_V4,
    sparse::GLM_MOE_DSA,
    glm5_next::GLM5_NEXT,
    mistral_large4::MISTRAL_LARGE4,
    phi3::PHI3,
    granite::GRANITE,
    granite::GRANITE_MOE,
    granite::GRANITE4,
    gemma3::GEMMA3,
    gemma4::GEMMA4,
    glm::GLM4,
    glm::GLM4_MOE,
    gpt_oss::GPT_OSS,
    minimax::M2,
    olmo::OLMO2,
    olmo::OLMO3,
    smollm3::SMOLLM3,
    apertus::APERTUS,
    nemotron::NEMOTRON_H,
];
