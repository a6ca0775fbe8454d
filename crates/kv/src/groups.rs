//! Layer groups: the sets of layers that share a block table.
//!
//! Group 0 has the full-attention layers, and determines the size of an rBlock. Only its blocks are lent. The
//! sliding-window layers are divided into further groups, each of which fills an rBlock of the same size, so that one
//! allocator serves all. Their blocks stay in the local pool and are released as the window moves on. Chunked
//! attention counts as a sliding window of the chunk's length, which covers the chunk.
//!
//! If all layers are in group 0, they keep the KV of all tokens. So does a model without full-attention layers.
//!
//! The recurrent layers of a hybrid model have one state of fixed size, an array of f32 that is laid over as many local
//! rBlocks as it needs. Each of these blocks is named and cached as a group of its own.
//!
//! The [index keys](super::index) of sparse attention are group 1, or follow the state. They stay in the local pool for
//! the whole context.
//!
//! Every layer of compressed attention has rows of the state. Those in group 0 share pool layers; see
//! [`entries`](super::entries).

pub mod slices;

use std::ops::Range;

use super::heads::{AttentionShape, LayerAttention, Window};
use super::index::{IndexGroup, IndexKeys};
use super::rblock::{KvDtype, KvRun, KvShape};
use super::step::{GroupInput, RowSlot, StepInput};

/// Where a model layer's KV is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvLayer {
    /// The group whose block table applies.
    pub group: usize,
    /// Index among the group's layers; see [`KvShape::locate`].
    pub index: usize,
}

impl KvLayer {
    /// A layer of group 0.
    pub const fn full(index: usize) -> Self {
        Self { group: 0, index }
    }
}

/// A model's sliding-window groups, which are numbered from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Windows {
    pub groups: usize,
    /// The largest window in tokens, the current one included.
    pub tokens: usize,
}

impl Windows {
    /// The number of full blocks, before the current one, that a window can reach into.
    pub fn span(&self, block_tokens: usize) -> usize {
        self.tokens.saturating_sub(1).div_ceil(block_tokens).max(1)
    }

    /// The most blocks that one group of a decoding sequence holds: the span, the current block, the next one for a
    /// step that is scheduled ahead, and an earlier one for a follow-up request that changes the last tokens.
    pub fn decode_blocks(&self, block_tokens: usize) -> usize {
        self.span(block_tokens) + 3
    }

    /// The length in blocks of the longest sequence that fits in `blocks` blocks.
    pub fn longest(&self, blocks: usize, block_tokens: usize) -> usize {
        blocks.saturating_sub(self.groups * self.decode_blocks(block_tokens)).max(blocks / (1 + self.groups))
    }
}

/// The groups from 1 on, whose blocks are never lent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalGroups {
    Windows(Windows),
    /// A recurrent state of this many blocks.
    State(usize),
    /// Index keys, of which one block covers `span` blocks of group 0.
    Index {
        span: usize,
    },
    /// Both, for a hybrid model with sparse attention.
    StateAndIndex {
        blocks: usize,
        span: usize,
    },
}

impl Default for LocalGroups {
    fn default() -> Self {
        Self::Windows(Windows::default())
    }
}

impl From<Windows> for LocalGroups {
    fn from(windows: Windows) -> Self {
        Self::Windows(windows)
    }
}

impl LocalGroups {
    /// `state` is a recurrent state's size in blocks, and `span` the KV blocks that one index block covers. A model with
    /// either has no `windows`.
    pub fn new(windows: Windows, state: Option<usize>, span: Option<usize>) -> Self {
        match (state, span) {
            (None, None) => Self::Windows(windows),
            (Some(blocks), None) => Self::State(blocks),
            (None, Some(span)) => Self::Index { span },
            (Some(blocks), Some(span)) => Self::StateAndIndex { blocks, span },
        }
    }

    /// The blocks of a recurrent state, if there is one.
    pub fn state_blocks(&self) -> Option<usize> {
        match *self {
            Self::State(blocks) | Self::StateAndIndex { blocks, .. } => Some(blocks),
            Self::Windows(_) | Self::Index { .. } => None,
        }
    }

    pub fn index(&self) -> Option<IndexGroup> {
        match *self {
            Self::Index { span } | Self::StateAndIndex { span, .. } => Some(IndexGroup { number: self.inputs(), span }),
            Self::Windows(_) | Self::State(_) => None,
        }
    }

    pub fn count(&self) -> usize {
        match *self {
            Self::Windows(windows) => windows.groups,
            Self::State(blocks) => blocks,
            Self::Index { .. } => 1,
            Self::StateAndIndex { blocks, .. } => blocks + 1,
        }
    }

    /// The length of [`StepInput::local_groups`].
    pub fn inputs(&self) -> usize {
        match self {
            Self::Windows(windows) => windows.groups,
            Self::State(_) | Self::Index { .. } => 1,
            Self::StateAndIndex { .. } => 2,
        }
    }

    /// The blocks that a sequence of `length` blocks needs besides group 0. A state starts from a checkpoint, which is as
    /// large as itself.
    pub fn min_blocks(&self, length: usize, block_tokens: usize) -> usize {
        match *self {
            Self::Windows(windows) => windows.groups * length.min(windows.decode_blocks(block_tokens)),
            Self::State(blocks) => 2 * blocks,
            Self::Index { span } => length.div_ceil(span),
            Self::StateAndIndex { blocks, span } => length.div_ceil(span).saturating_add(2 * blocks),
        }
    }

    /// The length in blocks of the longest sequence that fits in `blocks` blocks.
    pub fn longest(&self, blocks: usize, block_tokens: usize) -> usize {
        match *self {
            Self::Windows(windows) => windows.longest(blocks, block_tokens),
            Self::State(_) => blocks.saturating_sub(self.min_blocks(blocks, block_tokens)),
            Self::Index { span } => blocks - blocks.div_ceil(span + 1),
            Self::StateAndIndex { blocks: state, span } => {
                Self::Index { span }.longest(blocks.saturating_sub(2 * state), block_tokens)
            }
        }
    }

    /// The size of a pool that a scheduler needs for `sequences` sequences with `full` blocks of group 0 in all.
    pub fn scheduled_blocks(&self, full: usize, sequences: usize) -> usize {
        match *self {
            Self::Index { span } => full + full.div_ceil(span),
            Self::StateAndIndex { blocks, span } => full + full.div_ceil(span) + sequences * blocks,
            _ => self.pool_blocks(full, sequences),
        }
    }

    /// The size of a pool that holds `full` blocks of group 0 and, without releasing any, the other blocks of the
    /// `sequences` that they belong to, in [`unscheduled`](Self::unscheduled) steps.
    pub fn pool_blocks(&self, full: usize, sequences: usize) -> usize {
        match *self {
            Self::Windows(windows) => full * (1 + windows.groups),
            Self::State(blocks) => full + sequences * blocks,
            Self::Index { .. } => 2 * full,
            Self::StateAndIndex { blocks, .. } => 2 * (full + sequences * blocks),
        }
    }

    /// The inverse of [`pool_blocks`](Self::pool_blocks).
    pub fn full_blocks(&self, pool: usize, sequences: usize) -> usize {
        match *self {
            Self::Windows(windows) => pool / (1 + windows.groups),
            Self::State(blocks) => pool.saturating_sub(sequences * blocks),
            Self::Index { .. } => pool / 2,
            Self::StateAndIndex { blocks, .. } => (pool / 2).saturating_sub(sequences * blocks),
        }
    }

    /// The inputs of a step that is built without a scheduler, in a pool of `pool` blocks. `sequences` numbers the step's
    /// sequences. Each group of sliding windows or index keys has an equal part of the pool; states are at its end.
    pub fn unscheduled(
        &self,
        step: &StepInput<'_>,
        pool: u32,
        sequences: impl Iterator<Item = u32>,
    ) -> Vec<GroupInput> {
        let state = self.state_blocks().map(|blocks| {
            let mut input = GroupInput::default();
            let count = blocks as u32;
            for (seq, number) in step.seqs.iter().zip(sequences) {
                input.add_state(*seq, pool - (number + 1) * count..pool - number * count, std::iter::empty());
            }
            input
        });
        let index = self.index().map(|IndexGroup { span, .. }| {
            let mut input = GroupInput::default();
            for seq in step.seqs {
                let firsts = step.runs[seq.run as usize..][..seq.runs as usize].iter().step_by(span);
                let tokens = firsts.clone().nth(1).map_or(u32::MAX, |run| run.position);
                input.add_index(*seq, firsts.map(|run| run.block + pool / 2), tokens, 0);
            }
            input
        });
        let Self::Windows(windows) = self else { return state.into_iter().chain(index).collect() };
        let count = windows.groups as u32;
        let group = |shift: u32| GroupInput {
            slots: step.slots.iter().map(|slot| RowSlot { block: slot.block + shift, ..*slot }).collect(),
            seqs: step.seqs.to_vec(),
            runs: step.runs.iter().map(|run| KvRun { block: run.block + shift, ..*run }).collect(),
        };
        (1..=count).map(|index| group(index * (pool / (1 + count)))).collect()
    }
}

/// The assignment of a model's layers to groups.
#[derive(Clone, Debug)]
pub struct LayerGroups {
    /// Recurrent layers have no attention.
    layers: Vec<(Option<LayerAttention>, KvLayer)>,
    widest: AttentionShape,
    /// See [`KvShape::layers`].
    pool_layers: usize,
    windows: Windows,
    /// For each layer, or for none: its rows of a sequence's state.
    state_rows: Vec<usize>,
    /// For each layer, or for none: the token of each group whose slot holds the layer's [entry](super::entries).
    members: Vec<usize>,
    state_row_bytes: usize,
    index: Option<IndexKeys>,
}

/// The blocks that hold a recurrent state of `bytes`. No row crosses the end of a block's layer, so that may stay unused.
pub fn state_blocks(shape: &KvShape, bytes: usize, row_bytes: usize) -> usize {
    (bytes / row_bytes).div_ceil((shape.layer_bytes() / row_bytes * shape.layers as usize).max(1))
}

impl LayerGroups {
    /// In `layers`, [`LayerAttention::kv`] is the layer whose KV is used: the same or an earlier one. All
    /// full-attention layers must have the same heads, and so must all sliding-window layers.
    ///
    /// # Panics
    ///
    /// If there are no layers.
    pub fn new(layers: &[LayerAttention]) -> Self {
        if layers.iter().all(|layer| layer.window.is_some()) {
            return Self::single(layers);
        }
        let widest = widest(layers);
        let packed = |layer: &LayerAttention| widest.kv_width() / layer.heads.kv_width();
        let is_full = |layer: &LayerAttention| layer.window.is_none();
        let owners = || layers.iter().enumerate().filter(|(index, layer)| layer.kv == *index).map(|(_, layer)| layer);
        let full: Vec<_> = owners().filter(|layer| is_full(layer)).collect();
        let pool_layers = full.len().div_ceil(packed(full[0]));

        let mut assigned = Vec::<(LayerAttention, KvLayer)>::new();
        let mut counts = [0; 2];
        for layer in layers {
            let kv = assigned.get(layer.kv).map(|(_, shared)| *shared).unwrap_or_else(|| {
                let count = &mut counts[usize::from(is_full(layer))];
                let ordinal = std::mem::replace(count, *count + 1);
                let per_group = pool_layers * packed(layer);
                KvLayer { group: usize::from(!is_full(layer)) + ordinal / per_group, index: ordinal % per_group }
            });
            assigned.push((LayerAttention { kv: kv.index, ..*layer }, kv));
        }
        let windowed = || assigned.iter().filter(|(_, kv)| kv.group > 0);
        let windows = Windows {
            groups: windowed().map(|(_, kv)| kv.group).max().unwrap_or(0),
            tokens: windowed().filter_map(|(layer, _)| layer.window).map(Window::tokens).max().unwrap_or(0) as usize,
        };
        let layers = assigned.into_iter().map(|(layer, kv)| (Some(layer), kv)).collect();
        Self { windows, ..Self::of_full_layers(layers, widest, pool_layers) }
    }

    /// Without any local group.
    fn of_full_layers(
        layers: Vec<(Option<LayerAttention>, KvLayer)>,
        widest: AttentionShape,
        pool_layers: usize,
    ) -> Self {
        Self {
            layers,
            widest,
            pool_layers,
            windows: Default::default(),
            state_rows: Default::default(),
            members: Default::default(),
            state_row_bytes: Default::default(),
            index: Default::default(),
        }
    }

    /// Puts all layers in group 0, and gives each layer with its own KV a pool layer.
    pub fn single(layers: &[LayerAttention]) -> Self {
        let widest = widest(layers);
        let owners_before =
            |end: usize| layers.iter().take(end).enumerate().filter(|(index, it)| it.kv == *index).count();
        let assign = |layer: &LayerAttention| {
            let kv = owners_before(layer.kv) * (widest.kv_width() / layer.heads.kv_width());
            (Some(LayerAttention { kv, ..*layer }), KvLayer::full(kv))
        };
        let pool_layers = owners_before(layers.len());
        Self::of_full_layers(layers.iter().map(assign).collect(), widest, pool_layers)
    }

    /// For a hybrid model: `None` is a recurrent layer with a state of `state_bytes`, in rows of `state_row_bytes`. The other
    /// layers must have the same heads and their own KV.
    pub fn hybrid(layers: &[Option<LayerAttention>], state_bytes: usize, state_row_bytes: usize) -> Self {
        let mut counts = [0; 2];
        let assign = |layer: &Option<LayerAttention>| {
            let group = usize::from(layer.is_none());
            let index = counts[group];
            counts[group] += 1;
            (layer.map(|layer| LayerAttention { kv: index, ..layer }), KvLayer { group, index })
        };
        let assigned = layers.iter().map(assign).collect();
        let widest = widest(&layers.iter().flatten().copied().collect::<Vec<_>>());
        let rows = |layer: &Option<LayerAttention>| if layer.is_none() { state_bytes / state_row_bytes } else { 0 };
        let state_rows = layers.iter().map(rows).collect();
        Self { state_rows, state_row_bytes, ..Self::of_full_layers(assigned, widest, counts[0]) }
    }

    /// Adds `rows` to the state of a hybrid model's `layer`.
    pub fn extend_state(&mut self, layer: usize, rows: usize) {
        self.state_rows[layer] += rows;
    }

    /// For a hybrid model whose layers of group 0 store one entry for every `ratio(layer)` tokens: lets that many
    /// consecutive ones share a pool layer.
    pub fn with_entries(mut self, ratio: impl Fn(usize) -> usize) -> Self {
        let mut last_ratio = 0;
        let mut next_member = 0;
        self.pool_layers = 0;
        self.members = vec![0; self.layers.len()];
        for (layer, (attention, kv)) in self.layers.iter_mut().enumerate() {
            let Some(attention) = attention else { continue };
            if ratio(layer) != last_ratio || next_member == last_ratio {
                self.pool_layers += 1;
                last_ratio = ratio(layer);
                next_member = 0;
            }
            attention.kv = self.pool_layers - 1;
            kv.index = self.pool_layers - 1;
            self.members[layer] = next_member;
            next_member += 1;
        }
        self
    }

    /// The token of each group whose slot holds the entry of `layer`.
    pub fn member(&self, layer: usize) -> usize {
        self.members.get(layer).copied().unwrap_or(0)
    }

    /// For a model with sparse attention, whose layers have no windows.
    pub fn with_index(self, index: Option<IndexKeys>) -> Self {
        Self { index, ..self }
    }

    pub fn index_keys(&self) -> Option<IndexKeys> {
        self.index
    }

    pub fn shape(&self, block_tokens: usize, dtype: KvDtype) -> KvShape {
        KvShape {
            layers: self.pool_layers as u32,
            kv_heads: self.widest.kv_heads as u32,
            head_dim: self.widest.stored_head_dim() as u32,
            block_tokens: block_tokens as u32,
            dtype,
        }
    }

    pub fn windows(&self) -> Windows {
        self.windows
    }

    /// Size of a sequence's recurrent state in all layers.
    pub fn state_bytes(&self) -> usize {
        self.state_rows.iter().sum::<usize>() * self.state_row_bytes
    }

    /// The rows of a state that belong to `layer`.
    pub fn state_rows(&self, layer: usize) -> Range<usize> {
        let first = self.state_rows.iter().take(layer).sum();
        first..first + self.state_rows.get(layer).copied().unwrap_or(0)
    }

    /// The local groups in a pool of this [`shape`](Self::shape).
    pub fn local(&self, shape: &KvShape) -> LocalGroups {
        let state = (self.state_bytes() > 0).then(|| state_blocks(shape, self.state_bytes(), self.state_row_bytes));
        LocalGroups::new(self.windows, state, self.index.map(|index| index.span(shape)))
    }

    pub fn kv(&self, layer: usize) -> KvLayer {
        self.layers[layer].1
    }

    /// The layers of group 0, which exchange queries with creditors.
    pub fn pooled(&self) -> impl Iterator<Item = LayerAttention> + '_ {
        self.layers.iter().filter(|(_, kv)| kv.group == 0).filter_map(|(layer, _)| *layer)
    }

    /// The position of `layer` in [`pooled`](Self::pooled), if it is there.
    pub fn pooled_index(&self, layer: usize) -> Option<usize> {
        (self.kv(layer).group == 0).then(|| self.layers[..layer].iter().filter(|(_, kv)| kv.group == 0).count())
    }
}

fn widest(layers: &[LayerAttention]) -> AttentionShape {
    layers.iter().map(|layer| layer.heads).max_by_key(AttentionShape::kv_width).expect("a model has layers")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Every `period`-th layer has full attention. The last `shared` layers use the KV of an earlier layer.
    fn model(count: usize, period: usize, shared: usize, [full, window]: [(usize, usize); 2]) -> Vec<LayerAttention> {
        let is_full = |layer: usize| (layer + 1).is_multiple_of(period);
        let layer = |index| {
            let (kv_heads, head_dim) = if is_full(index) { full } else { window };
            let source = (0..=index.min(count - shared - 1)).rfind(|&other| is_full(other) == is_full(index));
            LayerAttention {
                heads: AttentionShape { heads: 32, kv_heads, head_dim, scale: 1.0, latent: None },
                window: (!is_full(index)).then_some(Window::Sliding(1024)),
                kv: source.unwrap(),
            }
        };
        (0..count).map(layer).collect()
    }

    #[test]
    fn a_block_is_as_large_as_the_full_attention_layers() {
        for (name, layers, token_bytes, groups) in [
            ("dense", model(32, 1, 0, [(8, 128); 2]), 32 * 4096, 0),
            ("gpt-oss-120b", model(36, 2, 0, [(8, 64); 2]), 18 * 2048, 1),
            ("Gemma 3 27B", model(62, 6, 0, [(16, 128); 2]), 10 * 8192, 6),
            ("Gemma 4 31B", model(60, 6, 0, [(4, 512), (16, 256)]), 10 * 8192, 10),
            ("Gemma 4 E2B", model(35, 5, 20, [(1, 512), (1, 256)]), 3 * 2048, 2),
            ("only windows", model(32, 99, 0, [(8, 128); 2]), 32 * 4096, 0),
        ] {
            let found = LayerGroups::new(&layers);
            let shape = found.shape(16, KvDtype::Bf16);
            assert_eq!((shape.token_bytes(), found.windows().groups), (token_bytes, groups), "{name}");
        }
    }

    #[test]
    fn a_recurrent_state_takes_whole_blocks_of_the_attention_layers() {
        // Qwen3.5-9B: 8 of 32 layers attend.
        let layers: Vec<_> =
            model(32, 4, 0, [(4, 256); 2]).into_iter().map(|layer| layer.window.is_none().then_some(layer)).collect();
        let groups = LayerGroups::hybrid(&layers, 4 * (32 * 128 * 128 + 3 * 8192), 4 * 128);
        let shape = groups.shape(16, KvDtype::Bf16);
        assert_eq!((shape.token_bytes(), groups.local(&shape)), (8 * 4096, LocalGroups::State(101)));
        assert_eq!([groups.kv(6), groups.kv(7)], [KvLayer { group: 1, index: 5 }, KvLayer::full(1)]);
        assert!(groups.pooled().map(|layer| layer.kv).eq(0..8));
    }

    #[test]
    fn four_layers_with_an_entry_for_four_tokens_share_a_pool_layer() {
        // The second layer has no KV, and the last one has an entry for each token.
        let mut layers: Vec<_> = model(7, 1, 0, [(1, 64); 2]).into_iter().map(Some).collect();
        layers[1] = None;
        let groups = LayerGroups::hybrid(&layers, 0, 256).with_entries(|layer| if layer < 6 { 4 } else { 1 });
        assert!(groups.pooled().map(|layer| layer.kv).eq([0, 0, 0, 0, 1, 2]));
        assert_eq!([0, 2, 3, 4, 5, 6].map(|layer| groups.member(layer)), [0, 1, 2, 3, 0, 0]);
        assert_eq!(groups.shape(16, KvDtype::Bf16).layers, 3);
    }

    proptest! {
        #[test]
        fn layers_overlap_only_if_they_share_kv(
            (count, period, shared) in (8usize..70, 1usize..9, 0usize..9),
            widths in [1usize..4, 1usize..4],
            single: bool,
        ) {
            let layers = model(count + shared, period, shared, widths.map(|log| (1 << log, 64)));
            let groups = if single { LayerGroups::single(&layers) } else { LayerGroups::new(&layers) };
            let (shape, mut used) = (groups.shape(16, KvDtype::Bf16), BTreeSet::new());
            for (index, layer) in layers.iter().enumerate() {
                let kv = groups.kv(index);
                prop_assert_eq!(kv, groups.kv(layer.kv));
                prop_assert!(kv.group <= groups.windows().groups && (kv.group == 0) == (single || layer.window.is_none()));
                let (pool_layer, offset) = shape.locate(&layer.heads, kv.index).expect("inside the block");
                let bytes = 2 * layer.heads.kv_width() * 16 * 2;
                prop_assert!(offset + bytes <= shape.layer_bytes());
                for at in (offset..offset + bytes).step_by(1024).filter(|_| layer.kv == index) {
                    prop_assert!(used.insert((kv.group, pool_layer, at)));
                }
            }
        }
    }
}
