//! Images in prompts: their files, their tokens, and the vision tower that computes the embeddings of those tokens.
//!
//! An image's tokens and its part in the block names follow from its file's header and hash. So a request is routed and
//! looked up in the cache without decoding any image.

mod config;
mod families;
mod file;
mod load;
mod metadata;
mod miniature;
mod mmproj;
mod options;
mod pixels;
mod processor;
mod prompt;
mod tensors;
#[cfg(test)]
mod tests;
mod tower;
mod weights;

use std::ops::Range;

use distkv_kv::name::ImageSpan;
use distkv_kv::step::StepImages;
use serde_json::{Map, Value};

use crate::error::{ModelError, Result};
use crate::fingerprint::Feed;

pub use config::TowerConfig;
pub use file::{ImageFile, MAX_FILE_BYTES, MAX_PIXELS};
pub(crate) use load::describe;
pub use load::{PROCESSOR_FILES, built_in, is_mmproj, open, preferred_mmproj, read_config};
pub use options::ImageOptions;
pub use pixels::Pixels;
pub use processor::Geometry;
pub use prompt::image_mark;
pub use tower::{Encoder, Tower};

/// A model's vision tower in its files, and how the model takes images.
pub struct Vision {
    pub config: TowerConfig,
    family: &'static families::Description,
    processor: processor::Processor,
    tensors: tensors::Tensors,
    /// The token that stands for one embedding of an image, and its text.
    placeholder: (u32, &'static str),
    /// Hash of all that determines an image's KV, besides the image and the language model's fingerprint.
    fingerprint: [u8; 32],
    has_rope_axes: bool,
    is_bidirectional: bool,
}

/// An image in a prompt.
#[derive(Clone, Debug, PartialEq)]
pub struct PromptImage {
    pub file: ImageFile,
    pub span: ImageSpan,
    geometry: Geometry,
    /// The positions of its placeholders in the prompt. Other tokens may separate rows or tiles.
    placeholders: Vec<u32>,
}

impl Vision {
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
        let (tokens, limit) = (geometry.grid.area(), self.max_frame_tokens());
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

    /// Makes the background of `options` that of requests which set none.
    pub fn with_background(mut self, options: ImageOptions) -> Self {
        self.processor.background = options.background.unwrap_or(self.processor.background);
        self
    }

    /// The names among the overrides of [`open`] that change nothing.
    pub fn without_effect(&self, overrides: &Map<String, Value>) -> Vec<String> {
        options::without_effect(overrides, &self.processor)
    }

    /// Decodes and resizes an image.
    pub fn pixels(&self, file: &ImageFile) -> Result<Pixels> {
        let processor::Processor { background, filter, .. } = file.options.apply(&self.processor)?;
        Pixels::new(file.decode(background)?, self.geometry(file)?, filter)
    }

    /// Assigns the placeholders in `prompt` to `files`, in order.
    pub fn locate(&self, prompt: &[u32], files: &[ImageFile]) -> Result<Vec<PromptImage>> {
        let mut positions = (0..).zip(prompt).filter(|(_, token)| **token == self.placeholder.0).map(|(at, _)| at);
        let mismatch =
            || ModelError::Image(format!("the prompt's {} tokens do not match its images", self.placeholder.1));
        let (mut images, mut shift) = (Vec::new(), 0);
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

    /// Adds the rows of a sequence with these `images` to a step. They compute `tokens` and start at
    /// `first_row`. At most one image overlaps `tokens`, and `embeddings` belong to it.
    pub fn add_rows(
        &self,
        step: &mut StepImages,
        (first_row, tokens): (u32, Range<u32>),
        images: &[PromptImage],
        embeddings: &[f32],
    ) {
        let row = |position: u32| first_row + position - tokens.start;
        if self.has_rope_axes {
            for position in tokens.clone() {
                step.positions[row(position) as usize] = rope_position(images, position);
            }
        }
        let reached = images.iter().find(|image| image.span.tokens.end > tokens.start as usize);
        let Some(PromptImage { placeholders, .. }) = reached else { return };
        let [first, end] = [tokens.start, tokens.end].map(|limit| placeholders.partition_point(|&at| at < limit));
        let width = self.config.levels() * self.config.out;
        step.rows.extend(placeholders[first..end].iter().copied().map(row));
        step.embeddings.extend(embeddings.get(first * width..end * width).unwrap_or_default());
        if self.is_bidirectional() && first < end {
            step.spans.push(row(placeholders[first])..row(placeholders[end - 1]) + 1);
        }
    }

    /// If true, the [positions](StepImages::positions) of all rows must be listed before [`add_rows`](Self::add_rows).
    pub fn has_rope_axes(&self) -> bool {
        self.has_rope_axes
    }
}

/// The time, height and width of the token at `index`. An image takes as many positions as its longer side has tokens.
fn rope_position(images: &[PromptImage], index: u32) -> [u32; 3] {
    let passed = images.partition_point(|image| image.span.tokens.end <= index as usize);
    let shift = images[..passed].last().map_or(0, |image| image.span.shift);
    match images.get(passed).filter(|image| image.placeholders[0] <= index) {
        None => [index - shift; 3],
        Some(PromptImage { placeholders, geometry, .. }) => {
            let (base, token, width) = (placeholders[0] - shift, index - placeholders[0], geometry.grid.width as u32);
            [base, base + token / width, base + token % width]
        }
    }
}
