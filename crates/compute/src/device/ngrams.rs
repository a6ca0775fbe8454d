//! The kernels of hashed n-gram embeddings, which one layer adds to the [residual streams](super::StreamKernels).
//!
//! Each *head* hashes the last two or more tokens to a row of a large table. The rows of all heads, side by side, are
//! projected to a key for each stream and to one value. A stream gets the value, gated by how well the key matches the
//! stream, and a dilated causal convolution of that.
//!
//! The table stays in host memory, from where a GPU reads the few rows that a token needs.

use std::ops::Range;
use std::sync::Arc;

use distkv_fabric::Memory;
use distkv_kv::pool::KvPool;
use serde::{Deserialize, Serialize};

use super::tensor::DType;
use super::{Norm, Result, StateLayer, Storage};

/// Maps n-grams to rows of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NgramHash {
    /// For the newest token, and for each one before it. The hash is the XOR of the products.
    pub multipliers: Vec<u64>,
    /// The rows of each head, which follow each other in the table. An equal number of heads takes the last two tokens, the
    /// last three, and so on.
    pub head_rows: Vec<u32>,
    /// This token also stands for all tokens before it, and for those before the sequence.
    pub boundary: u32,
}

impl NgramHash {
    pub const MAX_TOKENS: usize = 4;
    pub const MAX_HEADS: usize = 64;

    /// The length of the longest n-gram.
    pub fn tokens(&self) -> usize {
        self.multipliers.len()
    }

    pub fn rows(&self) -> usize {
        self.head_rows.iter().map(|&rows| rows as usize).sum()
    }

    /// The row of each head for a `recent` list of tokens, which begins with the newest.
    pub fn select(&self, mut recent: [u32; Self::MAX_TOKENS]) -> impl Iterator<Item = usize> + '_ {
        if let Some(age) = (1..self.tokens()).find(|&age| recent[age] == self.boundary) {
            recent[age..].fill(self.boundary);
        }
        let heads_each = self.head_rows.len() / (self.tokens() - 1);
        let mut end = 0;
        self.head_rows.iter().enumerate().map(move |(head, &rows)| {
            let factors = recent.iter().zip(&self.multipliers).take(2 + head / heads_each);
            let hash = factors.fold(0, |hash, (&token, &multiplier)| hash ^ multiplier.wrapping_mul(token.into()));
            end += rows as usize;
            end - rows as usize + (hash % u64::from(rows)) as usize
        })
    }
}

/// The rows of the table that one rank has.
pub struct NgramTable {
    pub hash: NgramHash,
    pub rows: Range<usize>,
    /// Elements per row.
    pub dim: usize,
    /// F32, F16, BF16 or FP8.
    pub dtype: DType,
    /// Multiplies every element.
    pub scale: f32,
    pub memory: Arc<Memory>,
}

impl NgramTable {
    /// True if the kernels can rely on the sizes.
    pub fn is_consistent(&self) -> bool {
        let tokens = self.hash.tokens();
        let heads = self.hash.head_rows.len();
        (2..=NgramHash::MAX_TOKENS).contains(&tokens)
            && (1..=NgramHash::MAX_HEADS).contains(&heads)
            && heads.is_multiple_of(tokens - 1)
            && !self.hash.head_rows.contains(&0)
            && matches!(self.dtype, DType::F32 | DType::F16 | DType::Bf16 | DType::F8E4m3)
            && self.rows.len() * self.dim * self.dtype.block_bytes() <= self.memory.len()
    }
}

/// The part of a sequence's recurrent state that n-gram embeddings need.
///
/// Its first row has the previous tokens as floats, the newest first. The convolution's previous inputs follow, the oldest
/// first, each in whole rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NgramState {
    pub layer: StateLayer,
    /// Elements per row of the state.
    pub row_len: usize,
    /// The convolution's channels, which are the elements of all streams.
    pub channels: usize,
    pub taps: usize,
    /// The distance between two taps, in tokens.
    pub dilation: usize,
}

impl NgramState {
    pub const MAX_HISTORY: usize = 32;

    /// The convolution's previous inputs.
    pub fn history(&self) -> usize {
        (self.taps - 1) * self.dilation
    }

    /// The rows of one of them.
    pub fn input_rows(&self) -> usize {
        self.channels.div_ceil(self.row_len)
    }

    pub fn rows(&self) -> usize {
        1 + self.history() * self.input_rows()
    }
}

/// The activations of [`NgramKernels::gate_ngrams`].
pub struct NgramBuffers<'a, B> {
    /// One key for each stream.
    pub keys: &'a B,
    pub value: &'a B,
    pub streams: &'a mut B,
    /// The normalized gated values, which are the convolution's input.
    pub gated: &'a mut B,
}

/// An [`NgramTable`] that a device can read, in that device's own type.
pub type LoadedTable = Box<dyn std::any::Any + Send + Sync>;

pub trait NgramKernels: Storage {
    fn load_table(&mut self, table: NgramTable) -> Result<LoadedTable>;

    /// Sets `out`, f32 `[heads, dim]`, to the rows that the step's tokens select, or to zeros where the table lacks them.
    /// Advances the tokens in the sequences' states.
    fn embed_ngrams(&mut self, table: &LoadedTable, state: &NgramState, pool: &KvPool, out: &mut Self::Buffer);

    /// Adds `sigmoid(sign(s) · √|s|) · value` to each stream, where `s` is the product of its key and itself, both
    /// normalized, divided by the square root of their length. `norms` are for the keys, the streams and the gated values,
    /// and have other weights for each stream.
    fn gate_ngrams(&mut self, rows: usize, norms: [Norm<'_, Self::Vector>; 3], buffers: NgramBuffers<'_, Self::Buffer>);

    /// Adds the SiLU of the causal convolution of `gated` to the streams, and advances the inputs in the sequences' states.
    /// `weights` is `[taps, channels]`; the last tap applies to the current token.
    fn convolve_ngrams(
        &mut self,
        weights: &Self::Vector,
        state: &NgramState,
        pool: &KvPool,
        gated: &Self::Buffer,
        streams: &mut Self::Buffer,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_n_gram_reaches_across_the_boundary_token() {
        let hash = NgramHash { multipliers: vec![1, 16, 256], head_rows: vec![1000, 5000], boundary: 9 };
        let rows = |recent| Vec::from_iter(hash.select(recent));
        assert_eq!(rows([1, 2, 3, 0]), [0x21, 1000 + 0x321]);
        assert_eq!(rows([1, 9, 3, 0]), [0x91, 1000 + 0x991]);
        assert_eq!(rows([9, 2, 3, 0]), [0x29, 1000 + 0x329]);
    }
}
