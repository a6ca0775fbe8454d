//! A sequence's rBlocks in the sliding-window [groups](distkv_kv::groups). They are always local.
//!
//! A cached prefix is usable only if the window before its end is cached too. Blocks that leave the window therefore
//! stay in the prefix cache, but most of them as the first to be evicted. *Checkpoints* are cached and written back
//! like any other block. They are the windows before the places where another prompt is likely to diverge:
//!
//! - the end of the prompt and the end of the sequence, for the next turn of a conversation;
//! - each place where this sequence is known to diverge from another, such as the end of a system prompt;
//! - regular intervals, which bound the recomputation for any other place.

use std::collections::VecDeque;
use std::ops::Range;

use distkv_kv::cache::PrefixCache;
use distkv_kv::groups::Windows;
use distkv_kv::name::BlockName;
use distkv_kv::rblock::KvRun;
use distkv_kv::step::{AttnSeq, GroupInput, RowSlot};
use distkv_kv::table::BlockRef;

use super::checkpoint::{CHECKPOINT_RATIO, PROMPT_SUFFIX_TOKENS, in_groups};
use super::turn_blocks::TurnBlocks;

/// The window that a turn in a ring has left behind, because the turn's own window does not reach it.
#[derive(Debug)]
struct Skipped {
    first: usize,
    named: usize,
    blocks: VecDeque<BlockRef>,
}

#[derive(Debug)]
pub struct WindowTable {
    windows: Windows,
    block_tokens: usize,
    /// Index in the sequence of the first block that is held.
    first: usize,
    /// For each index from `first`, the block of each group.
    blocks: VecDeque<BlockRef>,
    /// Blocks below this index are complete and, except on a helper, have been offered to the prefix cache.
    named: usize,
    skipped: Option<Skipped>,
    /// Prefix lengths, in blocks, that have a checkpoint besides the regular ones.
    checkpoints: Vec<usize>,
}

impl WindowTable {
    pub(super) fn new(windows: Windows, block_tokens: usize, prompt_tokens: usize) -> Self {
        let prompt_end =
            prompt_tokens.saturating_sub(PROMPT_SUFFIX_TOKENS) / block_tokens..=prompt_tokens / block_tokens;
        let checkpoints = prompt_end.filter(|_| windows.groups > 0).collect();
        Self { windows, block_tokens, first: 0, blocks: VecDeque::new(), named: 0, skipped: None, checkpoints }
    }

    /// 0 if the model has no sliding-window groups.
    pub fn groups(&self) -> usize {
        self.windows.groups
    }

    /// The blocks of all groups.
    pub fn blocks(&self) -> impl Iterator<Item = BlockRef> + '_ {
        self.skipped.iter().flat_map(|skipped| &skipped.blocks).chain(&self.blocks).copied()
    }

    pub(super) fn held(&self) -> usize {
        self.blocks.len() + self.skipped.as_ref().map_or(0, |skipped| skipped.blocks.len())
    }

    /// The blocks of all groups that a sequence of `length` blocks is guaranteed. A prefill chunk takes more for a
    /// step, if there are any.
    pub(super) fn need(&self, length: usize) -> usize {
        self.groups() * length.min(self.windows.decode_blocks(self.block_tokens))
    }

    /// The blocks of all groups that must be allocated before block `index` can be written.
    pub(super) fn missing(&self, index: usize) -> usize {
        if index < self.end() { 0 } else { self.groups() }
    }

    /// The indices of the blocks that the token after a prefix of `length` blocks attends to.
    pub(super) fn window_before(&self, length: usize) -> Range<usize> {
        length.saturating_sub(self.windows.span(self.block_tokens))..length
    }

    /// The names in all groups of the blocks with these names in group 0.
    fn names<'a>(&self, full: &'a [BlockName]) -> impl Iterator<Item = BlockName> + use<'a> {
        in_groups(full, self.groups())
    }

    /// The distance between regular checkpoints, in blocks.
    pub(super) fn interval(&self) -> usize {
        CHECKPOINT_RATIO * self.groups() * self.windows.span(self.block_tokens)
    }

    pub(super) fn add_checkpoint(&mut self, length: usize) {
        if self.groups() > 0 && !self.checkpoints.contains(&length) {
            self.checkpoints.push(length);
        }
    }

    /// Starts after the cached prefix `names`. Returns false, and holds nothing, unless the pool has its whole window.
    pub(super) fn pin(&mut self, names: &[BlockName], cache: &mut PrefixCache) -> bool {
        assert!(self.blocks.is_empty(), "the sequence has started already");
        let window = self.window_before(names.len());
        if !self.names(&names[window.clone()]).all(|name| cache.get(&name.hash).is_some()) {
            return false;
        }
        let pin = |name: BlockName| cache.pin(&name.hash).expect("the block was just found");
        self.blocks = self.names(&names[window.clone()]).map(pin).collect();
        self.first = window.start;
        self.named = window.end;
        true
    }

    /// Allocates the blocks of `tokens` in order. Returns the position up to which that succeeded.
    pub(super) fn allocate(&mut self, tokens: Range<usize>, cache: &mut PrefixCache) -> usize {
        while self.groups() > 0 && self.end() * self.block_tokens < tokens.end {
            let held = self.blocks.len();
            self.blocks.extend((0..self.groups()).map_while(|_| cache.allocate()));
            if self.blocks.len() < held + self.groups() {
                self.blocks.drain(held..).for_each(|block| cache.release(block));
                return (self.end() * self.block_tokens).max(tokens.start);
            }
        }
        tokens.end
    }

    /// Adds the rows of `seq` to the step's input for each group.
    ///
    /// A GPU's order of sums depends on a key's place in the list of runs. With `whole_context` that list starts at
    /// position 0 whatever has been released, with a stand-in for each block that the window masks.
    pub(super) fn add_rows(&self, seq: AttnSeq, whole_context: bool, inputs: &mut Vec<GroupInput>) {
        let size = self.block_tokens;
        let start = seq.position as usize;
        let end = (seq.position + seq.rows) as usize;
        let first = self.window_before(start / size).start;
        inputs.resize_with(self.groups(), GroupInput::default);
        for (group, input) in inputs.iter_mut().enumerate() {
            let block = |index: usize| self.blocks[(index.max(first) - self.first) * self.groups() + group].index;
            let slot = |at: usize| RowSlot { position: at as u32, block: block(at / size), offset: (at % size) as u32 };
            input.slots.extend((start..end).map(slot));
            let run = input.runs.len() as u32;
            input.runs.extend((if whole_context { 0 } else { first }..end.div_ceil(size)).map(|index| KvRun {
                block: block(index),
                position: (index * size) as u32,
                tokens: (end - index * size).min(size) as u32,
            }));
            input.seqs.push(AttnSeq { run, runs: input.runs.len() as u32 - run, ..seq });
        }
    }

    /// The device has finished the blocks that `names` covers: names them, and releases those behind the window.
    pub(super) fn commit(&mut self, names: &[BlockName], cache: &mut PrefixCache) {
        let named = self.blocks.iter().skip((self.named - self.first) * self.groups());
        for (name, &block) in self.names(&names[self.named..]).zip(named) {
            cache.insert_transient(name, block);
        }
        self.pass(names.len(), cache);
    }

    /// The first `length` blocks are complete: releases those behind the window.
    pub(super) fn pass(&mut self, length: usize, cache: &mut PrefixCache) {
        self.named = length;
        self.release_skipped(cache);
        let behind = self.window_before(length).start.saturating_sub(self.first + 1);
        let blocks: Vec<_> = self.blocks.drain(..behind * self.groups()).collect();
        self.retire(self.first, blocks, cache);
        self.first += behind;
    }

    fn release_skipped(&mut self, cache: &mut PrefixCache) {
        if let Some(Skipped { first, blocks, .. }) = self.skipped.take() {
            self.retire(first, blocks, cache);
        }
    }

    /// Releases `blocks`, which start at the index `first`.
    fn retire(&self, first: usize, blocks: impl IntoIterator<Item = BlockRef>, cache: &mut PrefixCache) {
        for (at, block) in blocks.into_iter().enumerate() {
            if self.is_in_checkpoint(first + at / self.groups()) {
                cache.persist(block);
                cache.release(block);
            } else {
                cache.release_duplicate(block);
            }
        }
    }

    pub(super) fn wanted(&self) -> &[usize] {
        &self.checkpoints
    }

    /// See [`LocalTable::skip_to`](super::local::LocalTable::skip_to).
    pub(super) fn skip_to(&mut self, length: usize) {
        let start = self.window_before(length).start;
        if self.groups() > 0 && start > self.named {
            assert!(self.skipped.is_none(), "the previous turn is committed or cancelled");
            self.skipped =
                Some(Skipped { first: self.first, named: self.named, blocks: std::mem::take(&mut self.blocks) });
            self.first = start;
            self.named = start;
        }
    }

    pub(super) fn cancel_turn(&mut self, cache: &mut PrefixCache) {
        if let Some(Skipped { first, named, blocks }) = self.skipped.take() {
            self.first = first;
            self.named = named;
            std::mem::replace(&mut self.blocks, blocks).into_iter().for_each(|block| cache.release(block));
        }
    }

    pub(super) fn turn(&self, chunk: Range<usize>) -> Vec<TurnBlocks> {
        let of_group = |group: usize| TurnBlocks {
            first: self.first,
            blocks: self.blocks.iter().skip(group).step_by(self.groups()).copied().collect(),
            receive: self.named..chunk.start,
        };
        (0..self.groups()).map(of_group).collect()
    }

    /// Called for each index of an ending sequence, from last to first: releases that index's blocks, or marks its
    /// checkpoint as used. Eviction then shortens the cached context from its end, in all groups alike.
    pub(super) fn release(&mut self, index: usize, name: Option<&BlockName>, cache: &mut PrefixCache) {
        self.release_skipped(cache);
        if (self.first..self.end()).contains(&index) {
            for block in self.blocks.drain((index - self.first) * self.groups()..) {
                cache.persist(block);
                cache.release(block);
            }
        } else if let Some(name) = name.filter(|_| index < self.first && self.is_in_checkpoint(index)) {
            self.names(std::slice::from_ref(name)).for_each(|name| _ = cache.touch(&name.hash));
        }
        if index == 0 {
            self.first = 0;
            self.named = 0;
        }
    }

    /// The index after the last block that is held.
    pub(super) fn end(&self) -> usize {
        self.first + self.blocks.len().checked_div(self.groups()).unwrap_or(0)
    }

    fn is_in_checkpoint(&self, index: usize) -> bool {
        let regular = (index + 1).next_multiple_of(self.interval());
        self.checkpoints.iter().chain([&regular]).any(|&length| self.window_before(length).contains(&index))
    }
}
