//! A sequence's [index blocks](distkv_kv::index), for sparse attention. They are always local.
//!
//! Every query scores all earlier index keys, so the checkpoint of a cached prefix consists of all its index blocks. Each
//! has the name, in its group, of the last block that it covers. A prefix is therefore reused in whole spans.
//!
//! The index keys outlive a creditor. Gaps in the latents are recomputed against them, and store no index keys.

use std::ops::Range;

use distkv_kv::cache::PrefixCache;
use distkv_kv::name::BlockName;
use distkv_kv::step::{AttnSeq, GroupInput};
use distkv_kv::table::BlockRef;

use super::turn_blocks::TurnBlocks;

/// Lengths and indices count blocks of group 0.
#[derive(Debug)]
pub struct IndexTable {
    span: usize,
    /// The group in the blocks' names.
    group: usize,
    block_tokens: usize,
    blocks: Vec<BlockRef>,
    /// The leading index blocks that are full and, except on a helper, named. They must not be written again.
    named: usize,
}

impl IndexTable {
    pub(super) fn new(span: usize, group: usize, block_tokens: usize) -> Self {
        Self { span, group, block_tokens, blocks: Vec::new(), named: 0 }
    }

    pub(super) fn span(&self) -> usize {
        self.span
    }

    pub(super) fn blocks(&self) -> &[BlockRef] {
        &self.blocks
    }

    /// The index blocks of a sequence of `length` blocks.
    pub(super) fn need(&self, length: usize) -> usize {
        length.div_ceil(self.span)
    }

    /// 1 if block `index` is the first of a span without an index block.
    pub(super) fn missing(&self, index: usize) -> usize {
        usize::from(index.is_multiple_of(self.span) && index >= self.end())
    }

    /// The names of the full index blocks of the prefix `names`.
    pub(super) fn names<'a>(&self, names: &'a [BlockName]) -> impl Iterator<Item = BlockName> + use<'a> {
        let group = self.group;
        names.chunks_exact(self.span).map(move |span| span[span.len() - 1].in_group(group))
    }

    pub(super) fn is_cached(&self, names: &[BlockName], cache: &PrefixCache) -> bool {
        self.names(names).all(|name| cache.get(&name.hash).is_some())
    }

    /// Starts after the cached prefix `names`. Returns false, and holds nothing, unless the pool has all its index blocks.
    pub(super) fn pin(&mut self, names: &[BlockName], cache: &mut PrefixCache) -> bool {
        assert!(self.blocks.is_empty(), "the sequence has started already");
        if !self.is_cached(names, cache) {
            return false;
        }
        self.blocks = self.names(names).map(|name| cache.pin(&name.hash).expect("the block was just found")).collect();
        self.named = self.blocks.len();
        true
    }

    /// Allocates the blocks of `tokens` in order. Returns the position up to which that succeeded.
    pub(super) fn allocate(&mut self, tokens: Range<usize>, cache: &mut PrefixCache) -> usize {
        let missing = self.need(tokens.end.div_ceil(self.block_tokens)).saturating_sub(self.blocks.len());
        self.blocks.extend((0..missing).map_while(|_| cache.allocate()));
        (self.end() * self.block_tokens).clamp(tokens.start, tokens.end)
    }

    pub(super) fn add_rows(&self, seq: AttnSeq, fills_gap: bool, input: &mut GroupInput) {
        let tokens = (self.span * self.block_tokens) as u32;
        let stored = if fills_gap { u32::MAX } else { self.named as u32 * tokens };
        input.add_index(seq, self.blocks.iter().map(|block| block.index), tokens, stored);
    }

    /// The device has finished the blocks that `names` covers: names the index blocks that are full.
    pub(super) fn commit(&mut self, names: &[BlockName], cache: &mut PrefixCache) {
        for name in self.names(names.get(self.named * self.span..).unwrap_or_default()) {
            cache.insert(name, self.blocks[self.named]);
            self.named += 1;
        }
    }

    /// An index block that is not full is received again in each turn.
    pub(super) fn turn(&self, chunk: Range<usize>) -> Vec<TurnBlocks> {
        vec![TurnBlocks { first: 0, blocks: self.blocks.clone(), receive: self.named..self.need(chunk.start) }]
    }

    pub(super) fn pass(&mut self, length: usize, _: &mut PrefixCache) {
        self.named = length / self.span;
    }

    /// Called for each index of an ending sequence, from last to first: releases the index block that starts there.
    /// Eviction then shortens the cached context from its end, and takes a span's index block after its latents.
    pub(super) fn release(&mut self, index: usize, cache: &mut PrefixCache) {
        let kept = self.need(index).min(self.blocks.len());
        self.blocks.drain(kept..).for_each(|block| cache.release(block));
        self.named = self.named.min(kept);
    }

    /// The index after the last block that is covered.
    pub(super) fn end(&self) -> usize {
        self.blocks.len() * self.span
    }
}
