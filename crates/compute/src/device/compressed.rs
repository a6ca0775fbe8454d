//! The kernels of compressed attention (DeepSeek V4).
//!
//! All heads share one key per token, which is also its value. A query attends to the keys of a short window, and to
//! [entries](distkv_kv::entries) that each stand for a group of earlier tokens. RoPE rotates adjacent elements at the end of a
//! head.
//!
//! The window is part of the recurrent state: the key of a position is in the row with that number, modulo the window's
//! length. So are a compressor's sums over incomplete groups.

use distkv_kv::entries::EntryLayer;
use distkv_kv::pool::KvPool;
use serde::{Deserialize, Serialize};

use super::{AttentionShape, Norm, StateLayer, Storage};

/// The most elements of a key, whose size must also be a multiple of 16.
pub const MAX_COMPRESSED_DIM: usize = 512;

/// The sizes of a [`Compressor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressorShape {
    /// Elements per entry.
    pub dim: usize,
    /// Tokens per entry.
    pub ratio: usize,
    /// The groups that an entry covers: its own, or also the one before.
    pub groups: usize,
}

impl CompressorShape {
    /// The rows of an incomplete entry in the state: for each element, the highest gate, the sum of the weights, and the
    /// weighted sum.
    pub const ENTRY_ROWS: usize = 3;

    /// A token's values, and likewise its gates: `dim` for each entry that covers it, the last entry first.
    pub const fn width(&self) -> usize {
        self.groups * self.dim
    }

    /// Entry `n` has the rows from `n % groups · ENTRY_ROWS` on.
    pub const fn state_rows(&self) -> usize {
        self.groups * Self::ENTRY_ROWS
    }
}

/// Turns groups of tokens into entries. Each element of an entry is the mean of its tokens' values, weighted by the softmax
/// of `gate + bias`. The entry is then normalized, and rotated to the position of its own group's first token.
pub struct Compressor<V> {
    pub shape: CompressorShape,
    /// `[ratio, width]`, by a token's place in its group.
    pub bias: V,
    pub norm: V,
    pub eps: f32,
}

/// Some rows of the recurrent state.
#[derive(Clone, Copy, Debug)]
pub struct StateRows {
    pub layer: StateLayer,
    /// Elements per row.
    pub row_len: usize,
}

/// What a layer attends to on the request's own instance.
#[derive(Clone, Copy, Debug)]
pub struct WindowAttention {
    pub heads: AttentionShape,
    /// The window's length in tokens, the query's own included, and its rows of the state.
    pub tokens: usize,
    pub state: StateRows,
    /// A query also attends to all complete entries of this layer.
    pub entries: Option<EntryLayer>,
    /// The output already holds a partial over other keys.
    pub continues: bool,
}

/// The tokens of group 0 that a row attends to.
#[derive(Clone, Copy, Debug)]
pub enum SelectedSlots {
    /// The selection has groups of `ratio` tokens, whose entries are in the slot of token number `member`.
    Entries { ratio: usize, member: usize },
    /// This many of the most recent tokens.
    Recent(usize),
}

/// What [`rotate_ends`](CompressedKernels::rotate_ends) does to a head.
pub enum EndRotation<'a, V> {
    Forward,
    /// An RMSNorm comes first.
    Normalized(Norm<'a, V>),
    /// Undoes the rotation.
    Backward,
}

pub trait CompressedKernels: Storage {
    /// Applies the step's RoPE with index `rope` to the end of each head of `dim` elements.
    fn rotate_ends(&mut self, rope: usize, how: EndRotation<'_, Self::Vector>, dim: usize, x: &mut Self::Buffer);

    /// Adds the step's tokens to the compressor's `state`. `x` is f32, and has a row's values and then its gates. A row of
    /// `entries` gets the entry that it completes, or else zeros.
    fn compress(
        &mut self,
        compressor: &Compressor<Self::Vector>,
        rope: usize,
        state: StateRows,
        pool: &KvPool,
        x: &Self::Buffer,
        entries: &mut Self::Buffer,
    );

    /// Stores the rows of `entries` that complete a group, unless they are [not stored](distkv_kv::step::NOT_STORED).
    fn store_entries(&mut self, layer: &EntryLayer, pool: &KvPool, entries: &Self::Buffer);

    /// Makes `selection` a [selection](super::SparseKernels) of these `slots`.
    fn select_slots(&mut self, slots: SelectedSlots, selection: &mut Self::Buffer);

    /// Sets or continues the partial in `o` and `lse`, and then appends the step's `keys` to the window.
    fn attend_window(
        &mut self,
        attention: &WindowAttention,
        pool: &KvPool,
        q: &Self::Buffer,
        keys: &Self::Buffer,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    );
}
