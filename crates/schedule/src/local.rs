//! A sequence's rBlocks in the [local groups](LocalGroups): its sliding [windows](super::windows), its recurrent
//! [state](super::state), its [index keys](super::index), or the last two.
//!
//! None can be rebuilt from the blocks of group 0. A sequence continues only from a *checkpoint*: a prefix for which the
//! cache also has these blocks.

use std::ops::Range;

use distkv_kv::cache::PrefixCache;
use distkv_kv::groups::LocalGroups;
use distkv_kv::name::BlockName;
use distkv_kv::step::{AttnSeq, GroupInput};
use distkv_kv::table::BlockRef;

use super::checkpoint::{PROMPT_SUFFIX_TOKENS, in_groups};
use super::index::IndexTable;
use super::state::StateTable;
use super::turn_blocks::TurnBlocks;
use super::windows::WindowTable;

/// Lengths are in blocks.
#[derive(Debug)]
pub enum LocalTable {
    Windows(WindowTable),
    State(StateTable),
    Index(IndexTable),
    /// The state has checkpoints only where an index block ends.
    Both(StateTable, IndexTable),
}

/// Calls the method of the same name on each table, and `join`s the results of two.
macro_rules! any_table {
    ($self:ident.$method:ident($($argument:expr),*), $join:expr) => {
        match $self {
            Self::Windows(table) => table.$method($($argument),*),
            Self::State(table) => table.$method($($argument),*),
            Self::Index(table) => table.$method($($argument),*),
            Self::Both(state, table) => ($join)(state.$method($($argument),*), table.$method($($argument),*)),
        }
    };
}

impl LocalTable {
    pub(super) fn new(groups: LocalGroups, block_tokens: usize, prompt_tokens: usize) -> Self {
        match groups {
            LocalGroups::Windows(windows) => Self::Windows(WindowTable::new(windows, block_tokens, prompt_tokens)),
            LocalGroups::State(blocks) => Self::State(StateTable::new(blocks, 1, block_tokens, prompt_tokens)),
            LocalGroups::Index { span } => Self::Index(IndexTable::new(span, 1, block_tokens)),
            LocalGroups::StateAndIndex { blocks, span } => Self::Both(
                StateTable::new(blocks, span, block_tokens, prompt_tokens),
                IndexTable::new(span, blocks + 1, block_tokens),
            ),
        }
    }

    /// 0 if all layers are in group 0.
    pub fn groups(&self) -> usize {
        match self {
            Self::Windows(windows) => windows.groups(),
            Self::State(state) => state.size(),
            Self::Index(_) => 1,
            Self::Both(state, _) => state.size() + 1,
        }
    }

    /// True if blocks of group 0 can be recomputed although later ones exist.
    pub(super) fn allows_gaps(&self) -> bool {
        self.groups() == 0 || matches!(self, Self::Index(_))
    }

    /// True if the model attends only to selected keys.
    pub fn is_sparse(&self) -> bool {
        matches!(self, Self::Index(_) | Self::Both(..))
    }

    pub fn blocks(&self) -> Vec<BlockRef> {
        match self {
            Self::Windows(windows) => windows.blocks().collect(),
            Self::State(state) => state.blocks().collect(),
            Self::Index(table) => table.blocks().to_vec(),
            Self::Both(state, table) => state.blocks().chain(table.blocks().iter().copied()).collect(),
        }
    }

    /// The number of [`blocks`](Self::blocks).
    pub(super) fn held(&self) -> usize {
        match self {
            Self::Windows(windows) => windows.held(),
            Self::State(state) => state.held(),
            Self::Index(table) => table.blocks().len(),
            Self::Both(state, table) => state.held() + table.blocks().len(),
        }
    }

    pub(super) fn state(&mut self) -> Option<&mut StateTable> {
        match self {
            Self::Windows(_) | Self::Index(_) => None,
            Self::State(state) | Self::Both(state, _) => Some(state),
        }
    }

    /// The blocks that a sequence of `length` blocks is guaranteed.
    pub(super) fn need(&self, length: usize) -> usize {
        any_table!(self.need(length), usize::saturating_add)
    }

    /// The blocks that a prefill chunk of `length` blocks takes for one step.
    pub(super) fn chunk_need(&self, length: usize) -> usize {
        match self {
            Self::Windows(windows) => windows.groups() * length,
            Self::State(_) | Self::Index(_) | Self::Both(..) => 0,
        }
    }

    /// The blocks that must be allocated before block `index` can be written, in a step that begins in block `first`.
    pub(super) fn missing(&self, first: usize, index: usize) -> usize {
        match self {
            Self::Windows(windows) => windows.missing(index),
            Self::State(state) if index == first => state.missing(),
            Self::State(_) => 0,
            Self::Index(table) => table.missing(index),
            Self::Both(state, table) => table.missing(index) + if index == first { state.missing() } else { 0 },
        }
    }

    /// The longest prefix, up to `length`, that can have a checkpoint.
    pub(super) fn round_down(&self, length: usize) -> usize {
        match self {
            Self::Windows(_) => length,
            Self::State(state) | Self::Both(state, _) => state.round_down(length),
            Self::Index(table) => length / table.span() * table.span(),
        }
    }

    /// The indices of the blocks that name the checkpoint after a prefix of `length` in group 1.
    pub(super) fn checkpoint(&self, length: usize) -> Range<usize> {
        match self {
            Self::Windows(windows) => windows.window_before(length),
            Self::State(_) | Self::Both(..) => length.saturating_sub(1)..length,
            Self::Index(_) => 0..length,
        }
    }

    /// The names of the blocks of the checkpoint after the prefix `names`.
    pub(super) fn checkpoint_names(&self, names: &[BlockName]) -> Vec<BlockName> {
        match self {
            Self::Index(table) => table.names(names).collect(),
            Self::Both(state, table) => {
                in_groups(&names[self.checkpoint(names.len())], state.size()).chain(table.names(names)).collect()
            }
            _ => in_groups(&names[self.checkpoint(names.len())], self.groups()).collect(),
        }
    }

    /// A prefix shorter than `length` for which a peer is likely to have a checkpoint, or 0 after too many `attempts`.
    pub(super) fn guess(&self, length: usize, attempts: u8, block_tokens: usize) -> usize {
        let regular = |interval: usize| (length - 1) / interval * interval;
        match (self, attempts) {
            (Self::State(state) | Self::Both(state, _), 0) => {
                // `length` was rounded down to the grid, so the earlier prompt may have been longer.
                let suffix = state.round_down(PROMPT_SUFFIX_TOKENS.div_ceil(block_tokens));
                state.round_down(length.saturating_sub(suffix.max(state.grid())))
            }
            (Self::State(state) | Self::Both(state, _), 1) => regular(state.interval()),
            (Self::Windows(windows), 0) => regular(windows.interval()),
            _ => 0,
        }
    }

    /// Another prompt diverges from this one after `length` blocks.
    pub(super) fn add_checkpoint(&mut self, length: usize) {
        match self {
            Self::Windows(windows) => windows.add_checkpoint(length),
            Self::State(state) | Self::Both(state, _) => state.add_checkpoint(length),
            Self::Index(_) => {}
        }
    }

    /// Starts after the cached prefix `names`. Returns false, and holds nothing, unless the pool has its checkpoint.
    pub(super) fn pin(&mut self, names: &[BlockName], cache: &mut PrefixCache) -> bool {
        match self {
            Self::Windows(windows) => windows.pin(names, cache),
            Self::State(state) => state.pin(names, cache),
            Self::Index(table) => table.pin(names, cache),
            Self::Both(state, table) => {
                table.is_cached(names, cache) && state.pin(names, cache) && table.pin(names, cache)
            }
        }
    }

    /// Allocates the blocks for `tokens`. Returns the position up to which that succeeded.
    pub(super) fn allocate(&mut self, tokens: Range<usize>, cache: &mut PrefixCache) -> usize {
        if self.state().is_some_and(|state| tokens.is_empty() || !state.allocate(cache)) {
            return tokens.start;
        }
        match self {
            Self::Windows(windows) => windows.allocate(tokens, cache),
            Self::Index(table) | Self::Both(_, table) => table.allocate(tokens, cache),
            Self::State(_) => tokens.end,
        }
    }

    /// Adds the rows of `seq` to the step's inputs; see [`WindowTable::add_rows`].
    pub(super) fn add_rows(&self, seq: AttnSeq, whole_context: bool, fills_gap: bool, inputs: &mut Vec<GroupInput>) {
        fn input(inputs: &mut Vec<GroupInput>, index: usize) -> &mut GroupInput {
            inputs.resize_with(inputs.len().max(index + 1), GroupInput::default);
            &mut inputs[index]
        }
        match self {
            Self::Windows(windows) => windows.add_rows(seq, whole_context, inputs),
            Self::State(state) => state.add_rows(seq, input(inputs, 0)),
            Self::Index(table) => table.add_rows(seq, fills_gap, input(inputs, 0)),
            Self::Both(state, table) => {
                state.add_rows(seq, input(inputs, 0));
                table.add_rows(seq, fills_gap, input(inputs, 1));
            }
        }
    }

    /// The device has finished the first `tokens` tokens, whose full blocks `names` covers.
    pub(super) fn commit(&mut self, tokens: usize, names: &[BlockName], cache: &mut PrefixCache) {
        match self {
            Self::Windows(windows) => windows.commit(names, cache),
            Self::State(state) => state.commit(tokens, names, cache),
            Self::Index(table) => table.commit(names, cache),
            Self::Both(state, table) => {
                table.commit(names, cache);
                state.commit(tokens, names, cache);
            }
        }
    }

    /// The first checkpoint after `length` that is not a regular one. A ring's runner must end a step there.
    pub(super) fn next_checkpoint(&self, length: usize) -> Option<usize> {
        let wanted = match self {
            Self::Windows(windows) => windows.wanted(),
            Self::State(state) | Self::Both(state, _) => state.wanted(),
            Self::Index(_) => &[],
        };
        wanted.iter().copied().filter(|wanted| *wanted > length).min()
    }

    /// Prepares a turn that starts at `length`, after other members' chunks. What the table holds stays intact, for the
    /// successor and in case the turn fails. Returns false if the pool is full.
    pub(super) fn skip_to(&mut self, length: usize, cache: &mut PrefixCache) -> bool {
        match self {
            Self::Windows(windows) => windows.skip_to(length),
            Self::State(state) | Self::Both(state, _) => return state.keep_before_step(&mut state.size(), cache),
            Self::Index(_) => {}
        }
        true
    }

    /// Undoes [`skip_to`](Self::skip_to), unless the turn has been committed.
    pub(super) fn cancel_turn(&mut self, cache: &mut PrefixCache) {
        if let Self::Windows(windows) = self {
            windows.cancel_turn(cache);
        }
    }

    /// The blocks of each group in a turn that computes `chunk`.
    pub(super) fn turn(&self, chunk: Range<usize>) -> Vec<TurnBlocks> {
        any_table!(self.turn(chunk.clone()), |state, index| [state, index].concat())
    }

    /// Like [`commit`](Self::commit) for a helper, which names nothing. Its turn has ended at `length`.
    pub(super) fn pass(&mut self, length: usize, cache: &mut PrefixCache) {
        any_table!(self.pass(length, cache), |(), ()| ())
    }

    /// Call this for each index of an ending sequence, from the last, or from [`end`](Self::end), to the first.
    pub(super) fn release(&mut self, index: usize, name: Option<&BlockName>, cache: &mut PrefixCache) {
        match self {
            Self::Windows(windows) => windows.release(index, name, cache),
            Self::State(state) => state.release(index, name, cache),
            Self::Index(table) => table.release(index, cache),
            Self::Both(state, table) => {
                state.release(index, name, cache);
                table.release(index, cache);
            }
        }
    }

    /// The indices below this must be [released](Self::release).
    pub(super) fn end(&self) -> usize {
        match self {
            Self::Windows(windows) => windows.end(),
            Self::State(state) => usize::from(state.held() > 0),
            Self::Index(table) => table.end(),
            Self::Both(state, table) => table.end().max(usize::from(state.held() > 0)),
        }
    }
}
