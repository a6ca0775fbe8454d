//! A sequence's recurrent state: a fixed number of local rBlocks, which each step updates in place.
//!
//! A cached prefix is usable only with the state at its end, a *checkpoint*. Taking one copies nothing: the blocks that
//! a step has written stay as they are, and the next step reads them and writes to new ones.
//!
//! A checkpoint is as large as the KV of a thousand tokens or more, so checkpoints lie on a grid, and are taken only:
//!
//! - before the end of the prompt and, moving along, in the generated tokens, for the next turn of a conversation;
//! - where this sequence is known to diverge from another, such as the end of a system prompt;
//! - at regular intervals, which bound the recomputation for any other place.

use std::collections::VecDeque;
use std::ops::Range;

use distkv_kv::cache::PrefixCache;
use distkv_kv::name::BlockName;
use distkv_kv::step::{AttnSeq, GroupInput};
use distkv_kv::table::BlockRef;

use super::checkpoint::{CHECKPOINT_RATIO, PROMPT_SUFFIX_TOKENS, in_groups};
use super::turn_blocks::TurnBlocks;

/// A checkpoint is about this many times as large as the KV between two points of the grid.
const GRID_RATIO: usize = 8;

/// A checkpoint that the next step reads, or that a step in flight writes or reads.
#[derive(Debug)]
struct Held {
    /// The length of its prefix, in tokens.
    tokens: usize,
    blocks: Vec<BlockRef>,
    is_named: bool,
}

/// Lengths are in blocks.
#[derive(Debug)]
pub struct StateTable {
    /// Blocks of one state.
    size: usize,
    /// Checkpoints lie at multiples of this.
    grid: usize,
    block_tokens: usize,
    prompt_tokens: usize,
    /// The blocks that the next step writes; empty before the first.
    current: Vec<BlockRef>,
    /// Replaces `current` if the step in progress ends at a checkpoint.
    successor: Vec<BlockRef>,
    held: VecDeque<Held>,
    /// The end of the last completed step, in tokens.
    completed: usize,
    /// Prefix lengths that have a checkpoint besides the regular ones.
    wanted: Vec<usize>,
    /// The length of the checkpoint in the generated tokens, which the next one supersedes.
    moving: Option<usize>,
    /// The last names of the prefixes of its latest permanent checkpoint and of the moving one. The next turn of the
    /// conversation starts from one of them.
    latest: [Option<BlockName>; 2],
}

impl StateTable {
    /// Checkpoints lie only at multiples of `alignment`.
    pub(super) fn new(size: usize, alignment: usize, block_tokens: usize, prompt_tokens: usize) -> Self {
        let grid = (size / GRID_RATIO).next_power_of_two().next_multiple_of(alignment);
        let mut table = Self {
            size,
            grid,
            block_tokens,
            prompt_tokens,
            current: Default::default(),
            successor: Default::default(),
            held: Default::default(),
            completed: 0,
            wanted: Default::default(),
            moving: None,
            latest: [None; 2],
        };
        table.add_checkpoint(prompt_tokens.saturating_sub(PROMPT_SUFFIX_TOKENS) / block_tokens);
        table
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn blocks(&self) -> impl Iterator<Item = BlockRef> + '_ {
        self.current.iter().chain(&self.successor).chain(self.held.iter().flat_map(|held| &held.blocks)).copied()
    }

    pub(super) fn held(&self) -> usize {
        self.current.len() + self.successor.len() + self.held.len() * self.size
    }

    /// The blocks that a sequence is guaranteed. Its first step may read a checkpoint; later ones are optional.
    pub(super) fn need(&self, length: usize) -> usize {
        if self.current.is_empty() && length > self.grid() { 2 * self.size } else { self.size }
    }

    /// The blocks that must be allocated before the next step.
    pub(super) fn missing(&self) -> usize {
        self.size - self.current.len()
    }

    pub(super) fn grid(&self) -> usize {
        self.grid
    }

    /// The distance between regular checkpoints.
    pub(super) fn interval(&self) -> usize {
        (CHECKPOINT_RATIO * self.size).next_power_of_two().next_multiple_of(self.grid)
    }

    /// The last point of the grid up to `length`.
    pub(super) fn round_down(&self, length: usize) -> usize {
        length / self.grid() * self.grid()
    }

    pub(super) fn add_checkpoint(&mut self, length: usize) {
        let length = self.round_down(length);
        if length > 0 && !self.wanted.contains(&length) {
            self.wanted.push(length);
        }
    }

    /// Starts after the cached prefix `names`. Returns false, and holds nothing, unless the pool has its checkpoint.
    pub(super) fn pin(&mut self, names: &[BlockName], cache: &mut PrefixCache) -> bool {
        assert!(self.held() == 0, "the sequence has started already");
        let Some(last) = names.last() else { return true };
        let checkpoint = || in_groups(std::slice::from_ref(last), self.size);
        if !checkpoint().all(|name| cache.get(&name.hash).is_some()) {
            return false;
        }
        let blocks = checkpoint().map(|name| cache.pin(&name.hash).expect("the block was just found")).collect();
        self.completed = names.len() * self.block_tokens;
        self.latest = [Some(*last), None];
        self.held.push_back(Held { tokens: self.completed, blocks, is_named: true });
        true
    }

    /// The end of the next step, if it could compute `tokens`: the first checkpoint among them, or their end.
    pub(super) fn step_end(&self, tokens: Range<usize>) -> usize {
        let done = tokens.start / self.block_tokens;
        let wanted = self.wanted.iter().copied().filter(|&length| length > done);
        tokens.end.min(wanted.fold((done + 1).next_multiple_of(self.interval()), usize::min) * self.block_tokens)
    }

    /// Allocates the state before the first step. Returns false if the pool is full.
    pub(super) fn allocate(&mut self, cache: &mut PrefixCache) -> bool {
        fill(&mut self.current, self.size, cache)
    }

    /// Prepares a checkpoint if one belongs at `end`, where the step that is being scheduled ends. It takes blocks from
    /// `budget`, which counts those that are not reserved for any sequence.
    pub(super) fn plan_checkpoint(&mut self, end: usize, budget: &mut usize, cache: &mut PrefixCache) {
        let length = end / self.block_tokens;
        let is_due = end.is_multiple_of(self.grid() * self.block_tokens)
            && (end >= self.prompt_tokens || self.is_permanent(length));
        if !is_due {
            self.successor.drain(..).for_each(|block| cache.release(block));
        } else if self.successor.is_empty() && *budget >= self.size && fill(&mut self.successor, self.size, cache) {
            *budget -= self.size;
        }
    }

    /// Makes the step that is being scheduled [repeatable](Self::can_repeat_step), if necessary with blocks from `budget`.
    /// Returns false if there are too few.
    pub(super) fn keep_before_step(&mut self, budget: &mut usize, cache: &mut PrefixCache) -> bool {
        if self.can_repeat_step() {
            return true;
        }
        // The budget counts the sequence's own checkpoints, which must outlast an optional state.
        let latest = self.latest.iter().flatten().filter(|_| cache.spare() < self.size).copied().collect::<Vec<_>>();
        let own = in_groups(&latest, self.size).filter(|name| cache.touch(&name.hash)).count();
        let mut fresh = Vec::new();
        if *budget < self.size + own || !fill(&mut fresh, self.size, cache) {
            return false;
        }
        *budget -= self.size;
        // It is off the grid, and gets no name.
        let blocks = std::mem::replace(&mut self.current, fresh);
        self.held.push_back(Held { tokens: self.completed, blocks, is_named: true });
        true
    }

    pub(super) fn add_rows(&self, seq: AttnSeq, input: &mut GroupInput) {
        // A turn that starts later continues from the state that it receives.
        let checkpoint = self.checkpoint().filter(|held| held.tokens == seq.position as usize);
        let checkpoint = checkpoint.into_iter().flat_map(|held| &held.blocks);
        input.add_state(seq, self.current.iter().map(|block| block.index), checkpoint.map(|block| block.index));
    }

    /// True if the step in progress leaves the state before it intact, so that it can be repeated.
    pub(super) fn can_repeat_step(&self) -> bool {
        self.completed == 0 || self.checkpoint().is_some()
    }

    /// The step that ends at `end` was given to the device.
    pub(super) fn complete(&mut self, end: usize) {
        self.completed = end;
        if !self.successor.is_empty() {
            let blocks = std::mem::replace(&mut self.current, std::mem::take(&mut self.successor));
            self.held.push_back(Held { tokens: end, blocks, is_named: false });
        }
    }

    /// The device has finished the step that ends at `end`, up to which `names` covers the complete blocks: names the
    /// checkpoint that the step has written, and releases the one that it has read.
    pub(super) fn commit(&mut self, end: usize, names: &[BlockName], cache: &mut PrefixCache) {
        // With a prediction head, a checkpoint's name may have lacked the next token until this step.
        self.name_oldest(0..end, names, cache);
        self.release_before(end, cache);
        self.name_oldest(end..end + 1, names, cache);
    }

    /// Names the oldest checkpoint, if its length is among these `tokens` and `names` reaches it.
    fn name_oldest(&mut self, tokens: Range<usize>, names: &[BlockName], cache: &mut PrefixCache) {
        let is_due = |held: &&Held| tokens.contains(&held.tokens) && held.tokens <= names.len() * self.block_tokens;
        let Some(held) = self.held.front().filter(|held| !held.is_named).filter(is_due) else { return };
        let length = held.tokens / self.block_tokens;
        let is_permanent = self.is_permanent(length);
        for (name, &block) in in_groups(&names[length - 1..length], self.size).zip(&held.blocks) {
            if cache.insert_transient(name, block) && is_permanent {
                cache.persist(block);
            }
        }
        let name = Some(names[length - 1]);
        self.latest = if is_permanent { [name, None] } else { [self.latest[0], name] };
        if let Some(superseded) = std::mem::replace(&mut self.moving, (!is_permanent).then_some(length)) {
            for name in in_groups(&names[superseded - 1..superseded], self.size) {
                if let Some(block) = cache.pin(&name.hash) {
                    cache.release_duplicate(block);
                }
            }
        }
        self.held[0].is_named = true;
    }

    pub(super) fn wanted(&self) -> &[usize] {
        &self.wanted
    }

    pub(super) fn turn(&self, _: Range<usize>) -> Vec<TurnBlocks> {
        vec![TurnBlocks { first: 0, blocks: self.current.clone(), receive: 0..self.size }]
    }

    pub(super) fn pass(&mut self, length: usize, cache: &mut PrefixCache) {
        self.release_before(length * self.block_tokens, cache);
    }

    fn release_before(&mut self, tokens: usize, cache: &mut PrefixCache) {
        while self.held.front().is_some_and(|held| held.tokens < tokens) {
            self.held.pop_front().into_iter().flat_map(|held| held.blocks).for_each(|block| cache.release(block));
        }
    }

    /// Called for each index of an ending sequence, from last to first: releases its blocks, and marks the checkpoint at
    /// `index` as used. Eviction then shortens the cached context from its end.
    pub(super) fn release(&mut self, index: usize, name: Option<&BlockName>, cache: &mut PrefixCache) {
        self.blocks().for_each(|block| cache.release(block));
        self.current.clear();
        self.successor.clear();
        self.held.clear();
        self.completed = 0;
        let is_last = self.moving.take_if(|length| *length == index + 1).is_some();
        let Some(name) = name.filter(|_| is_last || self.is_permanent(index + 1)) else { return };
        for name in in_groups(std::slice::from_ref(name), self.size) {
            cache.touch(&name.hash);
            if let Some(block) = cache.get(&name.hash).filter(|_| is_last) {
                cache.persist(block);
            }
        }
    }

    /// The checkpoint that the next step starts from.
    fn checkpoint(&self) -> Option<&Held> {
        self.held.back().filter(|held| held.tokens == self.completed)
    }

    fn is_permanent(&self, length: usize) -> bool {
        length.is_multiple_of(self.interval()) || self.wanted.contains(&length)
    }
}

/// Allocates until there are `size` blocks. If that fails, releases all and returns false.
fn fill(blocks: &mut Vec<BlockRef>, size: usize, cache: &mut PrefixCache) -> bool {
    blocks.extend((blocks.len()..size).map_while(|_| cache.allocate()));
    if blocks.len() < size {
        blocks.drain(..).for_each(|block| cache.release(block));
    }
    !blocks.is_empty()
}
