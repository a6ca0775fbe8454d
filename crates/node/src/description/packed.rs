//! A description as bytes: its encoding, compressed. It is named by the hash of the encoding.

use std::io::{Read, Write};
use std::sync::Arc;

use distkv_cluster::updates::state::Hash;
use distkv_codec::{DecodeError, ensure};
use distkv_engine::node::host;
use distkv_error::model::ModelError;
use distkv_model::vision::ImageLayout;
use distkv_text::chat::{ChatTemplate, TemplateData};
use distkv_text::parser::Parsers;
use distkv_text::structured_output::GrammarCompiler;
use distkv_text::tokenizer::{Tokenizer, TokenizerData};
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{ModelDescription, ModelSettings};
use crate::text::ModelText;

/// The limit with or without compression. The largest tokenizers have a quarter of it.
pub(crate) const MAX_PACKED_BYTES: usize = 128 << 20;
const MAX_VOCAB: usize = 1 << 24;
/// A model's cache of grammars gets this part of the free memory.
const GRAMMAR_MEMORY_DIVISOR: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum DescriptionError {
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error(transparent)]
    Encoding(#[from] DecodeError),
    #[error(transparent)]
    Compression(#[from] std::io::Error),
}

/// What a description is made of.
#[derive(Clone)]
pub struct DescriptionParts {
    pub tokenizer: Tokenizer,
    pub chat: Option<ChatTemplate>,
    /// Default chat template variables; a request's own take precedence.
    pub variables: Map<String, Value>,
    /// Requests may supply their own chat template.
    pub trusts_templates: bool,
    pub parsers: Parsers,
    pub images: Option<ImageLayout>,
    pub settings: ModelSettings,
}

/// A change needs a new version of the [protocol](crate::peer).
#[derive(Serialize, Deserialize)]
struct Encoded {
    tokenizer: TokenizerData,
    chat: Option<TemplateData>,
    /// As JSON.
    variables: String,
    trusts_templates: bool,
    parsers: Parsers,
    images: Option<ImageLayout>,
    settings: ModelSettings,
}

/// What a node lists of a description, so that others can choose among its nodes without having it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline {
    pub hash: Hash,
    /// See [`Tokenizer::hash_vocabulary`].
    pub vocabulary: Hash,
    /// The hash of what belongs to the weights rather than to a node's options: how a request becomes a prompt, and how
    /// its output ends.
    pub form: Hash,
    pub max_len: usize,
    pub takes_images: bool,
    pub options: OutputOptions,
}

/// The options that change a response although the weights are the same. Batch output files store these hashes, so a
/// release that changes them cannot resume the runs of earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputOptions {
    /// The hash of the chat template and its default variables.
    pub template: u64,
    /// The hash of the default sampling parameters.
    pub sampling: u64,
    pub max_output_tokens: Option<usize>,
}

impl OutputOptions {
    fn of(parts: &DescriptionParts) -> Self {
        let hash = |value: Value| {
            let hash = blake3::derive_key("distkv output options v1", value.to_string().as_bytes());
            u64::from_le_bytes(bytemuck::pod_read_unaligned(&hash[..8]))
        };
        let mut template = json!([parts.chat.as_ref().map(ChatTemplate::source), parts.variables]);
        template.sort_all_objects();
        let it = &parts.settings.defaults;
        let floats = [it.temperature, it.top_p, it.min_p, it.repetition_penalty].map(f32::to_bits);
        Self {
            template: hash(template),
            sampling: hash(json!([floats, it.top_k])),
            max_output_tokens: parts.settings.policy.max_output_tokens,
        }
    }
}

/// Clones share the bytes.
#[derive(Clone, Default)]
pub struct PackedDescription {
    pub outline: Outline,
    pub bytes: Arc<[u8]>,
}

impl DescriptionParts {
    /// Takes about a third as long as reading the tokenizer.
    pub fn pack(&self) -> Result<PackedDescription, DescriptionError> {
        let Self { tokenizer, chat, variables, trusts_templates, parsers, images, settings } = self.clone();
        let vocabulary = tokenizer.hash_vocabulary(settings.input_vocab);
        let max_len = settings.max_len;
        let takes_images = images.is_some();
        let all = Encoded {
            tokenizer: tokenizer.export(),
            chat: chat.as_ref().map(ChatTemplate::export),
            variables: Value::Object(variables).to_string(),
            trusts_templates,
            parsers,
            images,
            settings,
        };
        let ModelSettings { eos, embedding, pooler, .. } = &all.settings;
        let form = distkv_codec::to_vec(&(vocabulary, &all.tokenizer, &all.chat, eos, embedding, pooler));
        let form = blake3::hash(&form).into();
        let encoded = distkv_codec::to_vec(&all);
        let mut compressed = DeflateEncoder::new(Vec::new(), Compression::fast());
        compressed.write_all(&encoded)?;
        let options = OutputOptions::of(self);
        let outline = Outline { hash: blake3::hash(&encoded).into(), vocabulary, form, max_len, takes_images, options };
        Ok(PackedDescription { outline, bytes: compressed.finish()?.into() })
    }

    /// Also returns the size of the encoding. Fails unless that has this `hash`.
    pub(crate) fn unpack(bytes: &[u8], hash: Hash) -> Result<(Self, usize), DescriptionError> {
        let mut encoded = Vec::new();
        DeflateDecoder::new(bytes).take(MAX_PACKED_BYTES as u64).read_to_end(&mut encoded)?;
        ensure(blake3::hash(&encoded) == hash, "the description does not have its hash")?;
        Ok((Self::decode(&encoded)?, encoded.len()))
    }

    /// Reads a description that is not compressed.
    pub fn decode(encoded: &[u8]) -> Result<Self, DescriptionError> {
        let Encoded { tokenizer, chat, variables, trusts_templates, parsers, images, settings } =
            distkv_codec::decode(encoded)?;
        let ModelSettings { vocab, input_vocab, hidden, eos, defaults, policy, .. } = &settings;
        let is_small = |count: usize| count <= 1 << 16;
        let has_tokens = (1..=*input_vocab).contains(vocab) && *input_vocab <= MAX_VOCAB;
        ensure(has_tokens && is_small(eos.len()), "the vocabulary's size is out of range")?;
        ensure(*hidden > 0 && is_small(*hidden), "the length of the model's vectors is out of range")?;
        ensure(defaults.validate().is_ok(), "the default sampling parameters are out of range")?;
        let is_valid = |it: &distkv_model::routing::RoutingShape| is_small(it.layers) && is_small(it.chosen);
        ensure(policy.routing.iter().all(is_valid), "the shape of the routed experts is out of range")?;
        Ok(Self {
            variables: serde_json::from_str(&variables).or(Err(DecodeError::Invalid("the variables are not JSON")))?,
            chat: chat.map(ChatTemplate::import).transpose()?,
            tokenizer: Tokenizer::import(tokenizer)?,
            trusts_templates,
            parsers,
            images,
            settings,
        })
    }

    pub fn build(self) -> ModelDescription {
        let Self { tokenizer, chat, variables, trusts_templates, parsers, images, settings } = self;
        let cache = host::allocatable_memory().unwrap_or(0) / GRAMMAR_MEMORY_DIVISOR;
        let compiler = GrammarCompiler::new(tokenizer.clone(), settings.vocab, settings.eos.clone());
        let compiler = compiler.with_cache(cache).into();
        let text = ModelText { tokenizer, chat, compiler, variables, trusts_templates, parsers, images };
        ModelDescription { text: Arc::new(text), settings: Arc::new(settings) }
    }
}
