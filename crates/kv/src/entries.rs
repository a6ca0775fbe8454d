//! Where the entries of compressed attention are stored.
//!
//! An *entry* stands for a group of consecutive tokens. It is as large as a token's latent, so it takes one token *slot* of
//! a pool layer. A block's slots are numbered through all its layers.
//!
//! Entries that an indexer selects from are in group 0, and can be lent. A group of tokens has one slot for each of its
//! tokens, so that many layers share a pool layer. To a creditor, an entry is a selected token like any other.
//!
//! The few entries that every query attends to are [local](LocalEntries). They fill the end of the
//! [index blocks](super::index). Each is in the block of its group's last token.

use super::index::IndexGroup;
use super::rblock::KvShape;

/// The layers whose entries are in the index blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalEntries {
    pub layers: usize,
    /// Tokens per entry.
    pub ratio: usize,
}

impl LocalEntries {
    /// The slots of one layer in an index block that covers `span` rBlocks.
    fn layer_slots(&self, pool: &KvShape, span: usize) -> usize {
        (span * pool.block_tokens as usize).div_ceil(self.ratio)
    }

    /// The bytes of all layers in such a block.
    pub(super) fn bytes(&self, pool: &KvShape, span: usize) -> usize {
        self.layers * self.layer_slots(pool, span) * pool.layer_bytes() / pool.block_tokens as usize
    }

    /// The place of the layer that has this `number` among them.
    ///
    /// # Panics
    ///
    /// If a block has too few slots.
    pub fn layer(&self, pool: &KvShape, number: usize, index: IndexGroup) -> EntryLayer {
        let slots = self.layer_slots(pool, index.span);
        let block_tokens = pool.block_tokens as usize;
        let first_slot = (pool.layers as usize * block_tokens).checked_sub((number + 1) * slots);
        EntryLayer {
            group: index.number,
            ratio: self.ratio,
            covered_tokens: index.span * block_tokens,
            first_slot: first_slot.expect("local entries fit into their block"),
            stride: 1,
        }
    }
}

/// The entries of one layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryLayer {
    /// The blocks' number among the step's [groups](super::step::StepInput::groups).
    pub group: usize,
    /// Tokens per entry.
    pub ratio: usize,
    /// The tokens that one of those blocks covers.
    pub covered_tokens: usize,
    /// The slot of a block's first entry, and the distance to the next one.
    pub first_slot: usize,
    pub stride: usize,
}

impl EntryLayer {
    /// For a layer of group 0 that has the slot of each group's token number `member` in `pool_layer`.
    pub fn pooled(pool: &KvShape, pool_layer: usize, member: usize, ratio: usize) -> Self {
        let covered_tokens = pool.block_tokens as usize;
        assert!(member < ratio && covered_tokens.is_multiple_of(ratio), "a block has whole groups");
        Self { group: 0, ratio, covered_tokens, first_slot: pool_layer * covered_tokens + member, stride: ratio }
    }

    /// True if the token at `position` is the last of its group.
    pub fn completes(&self, position: usize) -> bool {
        (position + 1).is_multiple_of(self.ratio)
    }

    /// The slot of the entry that the token at `position` completes, in that token's block.
    pub fn slot(&self, position: usize) -> usize {
        self.first_slot + position % self.covered_tokens / self.ratio * self.stride
    }

    /// The pool layers that have some of the entries.
    pub fn pool_layers(&self, pool: &KvShape) -> std::ops::Range<usize> {
        let block_tokens = pool.block_tokens as usize;
        self.first_slot / block_tokens..self.slot(self.covered_tokens - 1) / block_tokens + 1
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::index::{IndexKeys, IndexLayer, Pooler};
    use crate::rblock::KvDtype;
    use crate::step::TokenPart;

    /// The pool and the index keys of a model with so many `selecting` layers, and these `entries`.
    fn model(selecting: usize, entries: LocalEntries, block_tokens: u32, dtype: KvDtype) -> (KvShape, IndexKeys) {
        let pool = KvShape { layers: selecting.div_ceil(4) as u32, kv_heads: 1, head_dim: 256, block_tokens, dtype };
        (
            pool,
            IndexKeys { layers: selecting, dim: 128, pooling: 4, pooler: Pooler::Compressor, entries: Some(entries) },
        )
    }

    #[test]
    fn local_entries_shorten_the_span_of_an_index_block() {
        let (pool, keys) = model(21, LocalEntries { layers: 20, ratio: 128 }, 16, KvDtype::Bf16);
        assert_eq!([keys.span(&pool), IndexKeys { entries: None, ..keys }.span(&pool)], [3, 4]);
        assert!(keys.fit(&pool) && !keys.fit(&KvShape { block_tokens: 4, ..pool }));
    }

    #[test]
    fn four_layers_fill_the_slots_of_a_pool_layer() {
        let (pool, _) = model(8, LocalEntries { layers: 0, ratio: 128 }, 16, KvDtype::Bf16);
        let slots = |member| {
            let layer = EntryLayer::pooled(&pool, 1, member, 4);
            (32..48).filter(move |position| layer.completes(*position)).map(move |position| layer.slot(position))
        };
        assert!(BTreeSet::from_iter((0..4).flat_map(slots)).into_iter().eq(16..32));
    }

    proptest! {
        #[test]
        fn local_entries_overlap_neither_each_other_nor_index_keys(
            (selecting, layers, ratio) in (1usize..31, 1usize..32, 5usize..200),
            block_tokens in prop::sample::select(vec![8u32, 16, 64, 256]),
            dtype in prop::sample::select(vec![KvDtype::Fp8, KvDtype::Bf16, KvDtype::F32]),
        ) {
            let entries = LocalEntries { layers: layers.min(selecting + 1), ratio };
            let (pool, keys) = model(selecting, entries, block_tokens, dtype);
            prop_assume!(keys.fit(&pool));
            let index = IndexGroup { number: 2, span: keys.span(&pool) };
            let last = IndexLayer::new(&pool, keys, selecting - 1, index, TokenPart::ALL);
            let (_, page, offset) = last.locate(index.span - 1);
            let (keys_end, mut used) = (page * pool.layer_bytes() + offset + last.tile_bytes, BTreeSet::new());
            for layer in (0..entries.layers).map(|number| entries.layer(&pool, number, index)) {
                for position in (0..3000).filter(|position| layer.completes(*position)) {
                    let slot = layer.slot(position);
                    prop_assert!(slot * pool.layer_bytes() / block_tokens as usize >= keys_end);
                    prop_assert!(layer.pool_layers(&pool).contains(&(slot / block_tokens as usize)));
                    prop_assert!(layer.pool_layers(&pool).end <= pool.layers as usize);
                    prop_assert!(used.insert((position / layer.covered_tokens, slot)));
                }
            }
        }
    }
}
