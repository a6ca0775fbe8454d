//! The images of a sequence's prompt, as far as they restrict its steps.
//!
//! An image's rows need its embeddings, which the driver computes only when a sequence is about to reach them. So an
//! image whose blocks are cached is never encoded.

use std::ops::Range;

use distkv_kv::name::ImageSpan;

#[derive(Clone, Debug, Default)]
pub struct Images {
    /// In the order of the prompt.
    spans: Vec<ImageSpan>,
    /// An image's tokens attend to each other in both directions, so a step that computes one computes all later ones.
    is_bidirectional: bool,
    /// The image whose embeddings the driver holds for this sequence.
    pub(super) ready: Option<usize>,
}

impl Images {
    pub fn new(spans: Vec<ImageSpan>, is_bidirectional: bool) -> Self {
        Self { spans, is_bidirectional, ready: None }
    }

    pub fn spans(&self) -> &[ImageSpan] {
        &self.spans
    }

    pub fn ready(&self) -> Option<usize> {
        self.ready
    }

    /// The indices of the images that have some of `tokens`.
    pub fn within(&self, tokens: Range<usize>) -> Range<usize> {
        let first = self.spans.partition_point(|span| span.tokens.end <= tokens.start);
        let count = self.spans[first..].partition_point(|span| span.tokens.start < tokens.end);
        first..first + if tokens.is_empty() { 0 } else { count }
    }

    /// The position up to which `tokens` can be computed with the embeddings that are ready.
    pub(super) fn computable(&self, tokens: Range<usize>) -> usize {
        let missing = self.within(tokens.clone()).find(|&index| self.ready != Some(index));
        missing.map_or(tokens.end, |index| self.spans[index].tokens.start.max(tokens.start))
    }

    /// The tokens of the bidirectional image that a step would cut if it ended at `end`.
    pub(super) fn cut_by(&self, end: usize) -> Option<Range<usize>> {
        let index = self.within(end..end + 1).next().filter(|_| self.is_bidirectional)?;
        Some(self.spans[index].tokens.clone()).filter(|tokens| tokens.start < end)
    }

    /// The most tokens that must be computed in one step; 0 if a step may end anywhere.
    pub(super) fn longest_step(&self) -> usize {
        self.spans.iter().filter(|_| self.is_bidirectional).map(|span| span.tokens.len()).max().unwrap_or(0)
    }
}
