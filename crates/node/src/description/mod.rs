//! A model's *description*: all that a node needs to turn a request into tokens, and tokens into a response.
//!
//! A node reads the descriptions of its own models from their files, without the weights, and keeps them `packed`. It
//! fetches those of other models from its peers, by their hash. The `library` holds the unpacked ones that are in use.

mod library;
mod packed;

use std::sync::Arc;

use distkv_kv::name::Salt;
use distkv_model::load::{EmbeddingConfig, Pooler};
use distkv_model::sampler::SamplingParams;
use distkv_text::tokenizer::Purpose;
pub use library::Library;
pub(crate) use packed::MAX_PACKED_BYTES;
pub use packed::{DescriptionError, DescriptionParts, Outline, PackedDescription};
use serde::{Deserialize, Serialize};

use crate::policy::RequestPolicy;
use crate::text::TextModel;

#[derive(Clone)]
pub struct ModelDescription {
    pub text: Arc<dyn TextModel>,
    pub settings: Arc<ModelSettings>,
}

/// The limits and defaults of a model's requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ModelSettings {
    /// Maximum context length in tokens, prompt plus completion.
    pub max_len: usize,
    /// The number of tokens that the model can generate.
    pub vocab: usize,
    /// The number of tokens that a prompt may have; at least `vocab`.
    pub input_vocab: usize,
    /// The length of an embedding, or the number of a classifier's labels.
    pub hidden: usize,
    /// Tokens that end a generation.
    pub eos: Vec<u32>,
    pub defaults: SamplingParams,
    /// Set for an embedding model or a classifier.
    pub embedding: Option<EmbeddingConfig>,
    pub pooler: Pooler,
    pub policy: RequestPolicy,
}

impl ModelSettings {
    /// The purpose of tokenizing on routes that only count or list tokens.
    pub fn counting<'a>(&self, salt: Salt, checkpoint: &'a crate::offload::ClientWatch) -> Purpose<'a> {
        Purpose::Count { context: self.max_len, salt, has_gone: &checkpoint.has_gone }
    }
}
