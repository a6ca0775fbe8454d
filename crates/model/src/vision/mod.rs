//! Images in prompts: their files, their tokens, and the vision tower that computes the embeddings of those tokens.
//!
//! An image's tokens and its part in the block names follow from its file's header and hash. So a request is routed and
//! looked up in the cache without decoding any image.

mod config;
mod families;
mod file;
mod layout;
mod load;
mod memory;
mod metadata;
mod miniature;
mod mmproj;
mod options;
mod pixels;
mod processor;
mod prompt;
mod tensors;

/// What a tower needs to know of the model that it belongs to.
#[derive(Clone, Copy)]
pub struct LanguageModel<'a> {
    pub config: &'a crate::config::ModelConfig,
    pub path: &'a std::path::Path,
    pub tokenizer: Option<&'a distkv_text::tokenizer::Tokenizer>,
    /// `config.json`, if it describes a tower.
    pub multimodal_config: Option<&'a serde_json::Value>,
}

#[cfg(test)]
mod tests;
mod tower;
mod weights;

use std::ops::{Deref, Range};

use distkv_kv::name::ImageSpan;
use distkv_kv::step::StepImages;
use serde_json::{Map, Value};

use distkv_error::model::Result;

pub use config::TowerConfig;
pub use file::{DECODING_BYTES, ImageFile, MAX_FILE_BYTES, MAX_PIXELS, decoding_threads};
pub use layout::ImageLayout;
pub use load::{PROCESSOR_FILES, built_in, is_mmproj, open, preferred_mmproj, read_layout, read_size};
pub(crate) use load::{describe, has_tower};
pub use memory::TowerSize;
pub use options::ImageOptions;
pub use pixels::Pixels;
pub use processor::Geometry;
pub use prompt::image_mark;
pub use tower::{Encoder, Tower};

/// A model's vision tower in its files, and how the model takes images.
pub struct Vision {
    pub config: TowerConfig,
    layout: ImageLayout,
    tensors: tensors::Tensors,
}

impl Deref for Vision {
    type Target = ImageLayout;

    fn deref(&self) -> &ImageLayout {
        &self.layout
    }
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
    pub fn size(&self) -> TowerSize {
        TowerSize { config: self.config.clone(), max_tokens: self.max_frame_tokens() }
    }

    /// Makes the background of `options` that of requests which set none.
    pub fn with_background(mut self, options: ImageOptions) -> Self {
        self.layout = self.layout.with_background(options);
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
        self.add_positions(step, (first_row, tokens.clone()), images);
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

    /// Like [`add_rows`](Self::add_rows), for rows that take no embeddings of images.
    pub fn add_positions(&self, step: &mut StepImages, (first_row, tokens): (u32, Range<u32>), images: &[PromptImage]) {
        for (row, position) in (first_row as usize..).zip(tokens).filter(|_| self.has_rope_axes) {
            step.positions[row] = rope_position(images, position);
        }
    }
}

/// The time, height and width of the token at `index`. An image takes as many positions as its longer side has tokens.
fn rope_position(images: &[PromptImage], index: u32) -> [u32; 3] {
    let passed = images.partition_point(|image| image.span.tokens.end <= index as usize);
    let shift = images[..passed].last().map_or(0, |image| image.span.shift);
    match images.get(passed).filter(|image| image.placeholders[0] <= index) {
        None => [index - shift; 3],
        Some(PromptImage { placeholders, geometry, .. }) => {
            let base = placeholders[0] - shift;
            let token = index - placeholders[0];
            let width = geometry.grid.width as u32;
            [base, base + token / width, base + token % width]
        }
    }
}
