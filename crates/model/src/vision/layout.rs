//! How a model's images become tokens. That needs none of the tower's weights.

use distkv_kv::name::ImageSpan;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::LanguageModel;
use super::families::{self, Description};
use super::processor::{Processor, Sizing};
use super::{Geometry, ImageFile, ImageOptions, MAX_PIXELS, PromptImage};
use crate::config::Bidirectional;
use crate::fingerprint::Feed;
use distkv_error::model::{ModelError, Result};

/// Some GGUF files of Gemma 3 lack the placeholder, which has no embedding. This token then stands in.
const PADDING: &str = "<pad>";

/// Its serialized form lacks the [fingerprint](Self::fingerprint).
#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "Exported", try_from = "Exported")]
pub struct ImageLayout {
    pub(super) family: &'static Description,
    pub(super) processor: Processor,
    /// The token that stands for one embedding of an image, and its text.
    pub(super) placeholder: (u32, &'static str),
    fingerprint: [u8; 32],
    pub(super) has_rope_axes: bool,
    is_bidirectional: bool,
}

impl ImageLayout {
    pub(super) fn new(
        family: &'static Description,
        processor: Processor,
        model: LanguageModel<'_>,
    ) -> std::result::Result<Self, MissingTokens> {
        let text = model.config;
        let id = |token| model.tokenizer?.token_id(token).filter(|id| (*id as usize) < text.vocab);
        let placeholder = [family.tokens[0], PADDING].into_iter().find_map(|token| Some((id(token)?, token)));
        Ok(Self {
            family,
            processor,
            placeholder: placeholder.filter(|_| id(family.tokens[1]).is_some()).ok_or(MissingTokens(family.tokens))?,
            fingerprint: [0; 32],
            has_rope_axes: !text.extras.rope_axes.is_empty(),
            is_bidirectional: text.extras.bidirectional != Bidirectional::Never,
        })
    }

    /// Hash of all that determines an image's KV, besides the image and the language model's fingerprint. Without it,
    /// the [located](Self::locate) images have the right tokens, but not the names of their cached blocks.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.fingerprint
    }

    pub fn with_fingerprint(self, fingerprint: [u8; 32]) -> Self {
        Self { fingerprint, ..self }
    }

    /// The token that the language model gets in an image's rows, if it is not the placeholder.
    pub fn row_token(&self) -> Option<u32> {
        self.family.row_token
    }

    /// Makes the background of `options` that of requests which set none.
    pub fn with_background(mut self, options: ImageOptions) -> Self {
        self.processor.background = options.background.unwrap_or(self.processor.background);
        self
    }

    /// An image's tokens must be computed in one step.
    pub fn is_bidirectional(&self) -> bool {
        self.is_bidirectional
    }

    /// The maximum number of tokens per frame, which is a whole image or one tile.
    pub fn max_frame_tokens(&self) -> usize {
        self.processor.max_frame_tokens()
    }

    pub fn geometry(&self, file: &ImageFile) -> Result<Geometry> {
        let geometry = file.options.apply(&self.processor)?.geometry(file.size())?;
        let tokens = geometry.grid.area();
        let limit = self.max_frame_tokens();
        if tokens > limit {
            let remedy = "raise the size with --mm-processor-kwargs";
            return Err(ModelError::Image(format!(
                "it would have {tokens} tokens, and the server takes {limit}; {remedy}"
            )));
        }
        Ok(geometry)
    }

    /// The options of a request with these `mm_processor_kwargs`.
    pub fn options(&self, kwargs: &Map<String, Value>) -> Result<ImageOptions> {
        ImageOptions::default().with_processor_kwargs(kwargs, &self.processor)
    }

    /// Assigns the placeholders in `prompt` to `files`, in order.
    pub fn locate(&self, prompt: &[u32], files: &[ImageFile]) -> Result<Vec<PromptImage>> {
        let mut positions = (0..).zip(prompt).filter(|(_, token)| **token == self.placeholder.0).map(|(at, _)| at);
        let mismatch =
            || ModelError::Image(format!("the prompt's {} tokens do not match its images", self.placeholder.1));
        let mut images = Vec::new();
        let mut shift = 0;
        for file in files {
            let geometry = self.geometry(file)?;
            let placeholders: Vec<u32> = positions.by_ref().take(geometry.tokens()).collect();
            let last = *placeholders.get(geometry.tokens() - 1).ok_or_else(mismatch)?;
            let tokens = placeholders[0] as usize..last as usize + 1;
            if (self.has_rope_axes || self.is_bidirectional()) && tokens.len() > placeholders.len() {
                return Err(mismatch());
            }
            let mut hasher = blake3::Hasher::new_derive_key("distkv image v1");
            geometry.feed(hasher.update(&self.fingerprint).update(file.digest()));
            file.options.apply(&self.processor)?.feed_changes(&self.processor, &mut hasher);
            shift += if self.has_rope_axes { (geometry.tokens() - geometry.grid.longest()) as u32 } else { 0 };
            let span = ImageSpan { tokens, content: *hasher.finalize().as_bytes(), shift };
            images.push(PromptImage { file: file.clone(), span, geometry, placeholders });
        }
        if positions.next().is_some() && !files.is_empty() { Err(mismatch()) } else { Ok(images) }
    }

    /// If true, the [positions](distkv_kv::step::StepImages::positions) of all rows must be listed before [`add_rows`](super::Vision::add_rows).
    pub fn has_rope_axes(&self) -> bool {
        self.has_rope_axes
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the model's tokenizer lacks the tokens {0:?} of this tower")]
pub(super) struct MissingTokens([&'static str; 3]);

#[derive(Serialize, Deserialize)]
struct Exported {
    projector_type: String,
    processor: Processor,
    placeholder: u32,
    is_padding: bool,
    has_rope_axes: bool,
    is_bidirectional: bool,
}

impl From<ImageLayout> for Exported {
    fn from(ImageLayout { family, processor, placeholder, has_rope_axes, is_bidirectional, .. }: ImageLayout) -> Self {
        let projector_type = family.projector_type.into();
        let is_padding = placeholder.1 != family.tokens[0];
        Self { projector_type, processor, placeholder: placeholder.0, is_padding, has_rope_axes, is_bidirectional }
    }
}

impl TryFrom<Exported> for ImageLayout {
    type Error = ModelError;

    fn try_from(exported: Exported) -> Result<Self> {
        let Exported { projector_type, processor, placeholder, is_padding, has_rope_axes, is_bidirectional } = exported;
        let sizes = match processor.sizing {
            Sizing::Tiles { longest, tile, .. } => [longest, tile],
            Sizing::Area { min, max } => [min.max(1), max],
            Sizing::Square(size) | Sizing::Tokens(size) | Sizing::Within(size) => [size; 2],
        };
        let is_in_range = sizes.iter().chain([&processor.cell]).all(|size| (1..=MAX_PIXELS).contains(size));
        let family = families::ALL.iter().find(|family| family.projector_type == projector_type);
        let Some(family) = family.filter(|_| is_in_range && processor.max_frame_tokens() > 0) else {
            return Err(ModelError::Image("the tower is unknown, or its sizes are out of range".into()));
        };
        let placeholder = (placeholder, if is_padding { PADDING } else { family.tokens[0] });
        Ok(Self { family, processor, placeholder, fingerprint: [0; 32], has_rope_axes, is_bidirectional })
    }
}
