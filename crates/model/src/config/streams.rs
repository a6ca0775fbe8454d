//! The configuration of several residual streams, and of the n-gram embeddings that are added to them.

use std::ops::Range;

use distkv_compute::device::NgramHash;
use serde::{Deserialize, Serialize};

/// Several residual streams; see [`StreamKernels`](distkv_compute::device::StreamKernels).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Streams {
    pub count: usize,
    pub mixing: Mixing,
}

/// How blocks read and write the streams.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Mixing {
    /// Each element of the streams has a gate, which comes from a bottleneck of this size. The LM head reads them as a
    /// block does, and a prediction head continues them.
    Gated { rank: usize },
    /// See [`Balancing`](distkv_compute::device::Balancing). The LM head and a prediction head read their mean. With
    /// `weighs_last`, the LM head reads them as a block does instead, and a prediction head continues them.
    Balanced { iterations: usize, eps: f32, weighs_last: bool },
}

impl Streams {
    /// The size of the bottleneck, if the streams are [gated](Mixing::Gated).
    pub fn rank(&self) -> Option<usize> {
        if let Mixing::Gated { rank } = self.mixing { Some(rank) } else { None }
    }
}

/// Hashed n-gram embeddings; see [`NgramKernels`](distkv_compute::device::NgramKernels).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ngrams {
    pub hash: NgramHash,
    /// Elements per row of the table.
    pub dim: usize,
    /// The table's rows, including padding.
    pub rows: usize,
    /// The table is stored in tensors of this many rows. The last may have fewer.
    pub shard_rows: usize,
    /// Length of the convolution.
    pub taps: usize,
}

impl Ngrams {
    pub fn shards(&self) -> usize {
        self.rows.div_ceil(self.shard_rows)
    }

    /// The rows of these `shards`.
    pub fn rows_of(&self, shards: Range<usize>) -> Range<usize> {
        (shards.start * self.shard_rows).min(self.rows)..(shards.end * self.shard_rows).min(self.rows)
    }

    /// The elements of all heads.
    pub fn width(&self) -> usize {
        self.hash.head_rows.len() * self.dim
    }
}
