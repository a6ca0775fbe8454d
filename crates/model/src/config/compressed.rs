//! The configuration of a layer with compressed attention.

use distkv_compute::device::{CompressorShape, IndexShape};
use serde::{Deserialize, Serialize};

/// See [`CompressedKernels`](distkv_compute::device::CompressedKernels). The heads have the shape in
/// [`ModelConfig::attention`](super::ModelConfig::attention).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compressed {
    /// Size of the queries' bottleneck.
    pub query_rank: usize,
    /// The heads form this many groups, whose outputs each pass through a bottleneck of `output_rank` elements.
    pub output_groups: usize,
    pub output_rank: usize,
    /// In tokens, the query's own included.
    pub window: usize,
    pub history: History,
}

/// What a layer keeps of the tokens that have left its window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum History {
    Nothing,
    /// Entries that overlap, among which an indexer of this shape selects. Compressed sparse attention (CSA).
    Selected(IndexShape),
    /// One entry for every `ratio` tokens, all of which it attends to. Heavily compressed attention (HCA).
    All {
        ratio: usize,
    },
    /// Their keys, although it never attends to them. A prediction head has no recurrent state that its drafts could be
    /// taken out of, so its window is in group 0.
    Tokens,
}

impl Compressed {
    pub fn indexer(&self) -> Option<IndexShape> {
        if let History::Selected(index) = self.history { Some(index) } else { None }
    }

    /// The tokens per entry, if the layer has entries in group 0.
    pub fn pooled_ratio(&self) -> Option<usize> {
        if self.history == History::Tokens { Some(1) } else { self.indexer().map(|index| index.pooling) }
    }

    /// The same for entries in the index blocks.
    pub fn local_ratio(&self) -> Option<usize> {
        if let History::All { ratio } = self.history { Some(ratio) } else { None }
    }

    /// The compressor of keys with `dim` elements.
    pub fn compressor(&self, dim: usize) -> Option<CompressorShape> {
        match self.history {
            History::Selected(index) => Some(CompressorShape { dim, ratio: index.pooling, groups: 2 }),
            History::All { ratio } => Some(CompressorShape { dim, ratio, groups: 1 }),
            History::Nothing | History::Tokens => None,
        }
    }

    pub fn index_compressor(&self) -> Option<CompressorShape> {
        self.compressor(self.indexer()?.dim)
    }

    /// The layer's rows of the recurrent state, in their order: for the window, the compressor, and the indexer's compressor.
    pub fn state_rows(&self) -> [usize; 3] {
        let rows = |shape: Option<CompressorShape>| shape.map_or(0, |shape| shape.state_rows());
        let window = if self.history == History::Tokens { 0 } else { self.window };
        [window, rows(self.compressor(0)), rows(self.index_compressor())]
    }
}
