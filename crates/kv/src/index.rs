//! Where the index keys of sparse attention are stored.
//!
//! Index keys stay with the debtor, in a [local group](super::groups::LocalGroups::Index). They are much smaller than
//! latents, so one *index block* has the keys of several consecutive rBlocks, its *span*, for all layers with an indexer.
//! The keys of one rBlock and layer form a *tile*: `[block_tokens, dim]`, followed in FP8 by one f32 scale per key. Tiles
//! are ordered by layer and then by rBlock, and none crosses the end of a pool layer.
//!
//! With *pooling*, one key stands for a group of consecutive tokens, and is computed when the last of them arrives. A tile
//! then consists of *planes*, which each have the form above with one entry per group: first the keys, then one plane
//! for each token of a group but the last, with that token's own key, and then the RoPE factors of its first token. So any
//! token can be computed again, as speculation requires. With gates, the RoPE factors give way to one more plane for each
//! token but the last, with that token's gates. The keys of a compressor have only the first plane.

use serde::{Deserialize, Serialize};

use super::entries::LocalEntries;
use super::rblock::{KvDtype, KvShape};
use super::step::TokenPart;

/// What turns the tokens of a group into one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pooler {
    /// The mean of their keys.
    Mean,
    /// A mean that their gates weight.
    Gated,
    /// A compressor, which keeps what it needs of incomplete groups in the recurrent state.
    Compressor,
}

/// The index keys of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexKeys {
    /// Layers with an indexer.
    pub layers: usize,
    /// Elements per key.
    pub dim: usize,
    /// Tokens per key.
    pub pooling: usize,
    pub pooler: Pooler,
    /// What the index blocks hold besides the keys.
    pub entries: Option<LocalEntries>,
}

impl IndexKeys {
    /// The planes of a tile.
    pub fn planes(pooling: usize, pooler: Pooler) -> usize {
        match pooler {
            _ if pooling == 1 => 1,
            Pooler::Mean => 1 + pooling,
            Pooler::Gated => 2 * pooling - 1,
            Pooler::Compressor => 1,
        }
    }

    /// The most rBlocks whose keys fit into one block of a pool of this shape.
    pub fn span(&self, pool: &KvShape) -> usize {
        (1..=self.block_tiles(pool) / self.layers).rfind(|&span| self.leave_room(pool, span)).unwrap_or(1)
    }

    /// The tiles that fit into a block without entries. A tile holds one layer's keys for one rBlock.
    pub fn block_tiles(&self, pool: &KvShape) -> usize {
        pool.layers as usize * (pool.layer_bytes() / self.tile_bytes(pool))
    }

    /// False if a pool of this shape has blocks that are too small, or that would cut a group.
    pub fn fit(&self, pool: &KvShape) -> bool {
        (pool.block_tokens as usize).is_multiple_of(self.pooling)
            && self.tile_bytes(pool) <= pool.layer_bytes()
            && self.leave_room(pool, 1)
    }

    /// True if the keys of `span` rBlocks leave room for their [entries](Self::entries).
    fn leave_room(&self, pool: &KvShape, span: usize) -> bool {
        self.entries.is_none_or(|entries| {
            let last = self.layers * span - 1;
            let page_tiles = pool.layer_bytes() / self.tile_bytes(pool);
            let end = last / page_tiles * pool.layer_bytes() + (last % page_tiles + 1) * self.tile_bytes(pool);
            end + entries.bytes(pool, span) <= pool.block_bytes()
        })
    }

    fn plane_bytes(&self, pool: &KvShape) -> usize {
        let scale = if pool.dtype == KvDtype::Fp8 { size_of::<f32>() } else { 0 };
        let keys = (pool.block_tokens as usize).div_ceil(self.pooling);
        (keys * (self.dim * pool.dtype.size() + scale)).next_multiple_of(16)
    }

    fn tile_bytes(&self, pool: &KvShape) -> usize {
        self.plane_bytes(pool) * Self::planes(self.pooling, self.pooler)
    }
}

/// Where a step has the index blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexGroup {
    /// Among the step's [groups](super::step::StepInput::groups).
    pub number: usize,
    pub span: usize,
}

/// The index keys of one layer in one rank's pool. With pooling, its tokens and positions count groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexLayer {
    /// See [`IndexGroup::number`].
    pub group: usize,
    /// The layer's first tile in an index block.
    pub first_tile: usize,
    pub span: usize,
    pub tile_bytes: usize,
    pub plane_bytes: usize,
    /// Tiles in one pool layer of a block.
    pub page_tiles: usize,
    /// Keys per tile.
    pub tokens: usize,
    /// The tokens of each rBlock that this rank has.
    pub part: TokenPart,
}

impl IndexLayer {
    /// For the layer with the indexer number `index`.
    ///
    /// # Panics
    ///
    /// If its tiles do not fit into a block.
    pub fn new(pool: &KvShape, keys: IndexKeys, index: usize, group: IndexGroup, part: TokenPart) -> Self {
        let IndexGroup { number: group, span } = group;
        let tokens = pool.block_tokens as usize / keys.pooling;
        let tile_bytes = keys.tile_bytes(pool);
        let plane_bytes = keys.plane_bytes(pool);
        let page_tiles = pool.layer_bytes() / tile_bytes;
        let fits = keys.fit(pool) && span > 0 && (index + 1) * span <= pool.layers as usize * page_tiles;
        assert!(fits, "index keys fit into their block");
        Self { group, first_tile: index * span, span, tile_bytes, plane_bytes, page_tiles, tokens, part }
    }

    /// The tokens of an rBlock on all ranks.
    pub fn block_tokens(&self) -> usize {
        self.tokens * self.part.count as usize
    }

    /// The number of this rank's keys before `position`. They are numbered in that order.
    pub fn keys_before(&self, position: usize) -> usize {
        let in_block = (position % self.block_tokens()).saturating_sub(self.part.index as usize * self.tokens);
        position / self.block_tokens() * self.tokens + in_block.min(self.tokens)
    }

    pub fn position_of(&self, key: usize) -> usize {
        key / self.tokens * self.block_tokens() + self.part.index as usize * self.tokens + key % self.tokens
    }

    /// True if this rank has the token at `position`.
    pub fn holds(&self, position: usize) -> bool {
        position % self.block_tokens() / self.tokens == self.part.index as usize
    }

    /// For the tile of a sequence's rBlock with this `number`: the number of its index block, the pool layer, and the
    /// byte offset in that layer of the block.
    pub fn locate(&self, number: usize) -> (usize, usize, usize) {
        let tile = self.first_tile + number % self.span;
        (number / self.span, tile / self.page_tiles, tile % self.page_tiles * self.tile_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn latents(layers: u32, block_tokens: u32, dtype: KvDtype) -> KvShape {
        KvShape { layers, kv_heads: 1, head_dim: 288, block_tokens, dtype }
    }

    fn keys(layers: usize, pooling: usize) -> IndexKeys {
        IndexKeys { layers, dim: 128, pooling, pooler: Pooler::Mean, entries: None }
    }

    #[test]
    fn a_pooled_tile_has_a_plane_for_its_keys_and_one_for_each_token_of_a_group() {
        let qwen = KvShape { layers: 12, kv_heads: 2, head_dim: 256, block_tokens: 16, dtype: KvDtype::Bf16 };
        assert_eq!((keys(12, 4).tile_bytes(&qwen), keys(12, 4).span(&qwen)), (5 * 4 * 256, 6));
        assert!(keys(12, 4).fit(&qwen) && !keys(12, 4).fit(&KvShape { block_tokens: 6, ..qwen }));
    }

    #[test]
    fn gates_take_a_plane_for_each_token_of_a_group_but_the_last() {
        let glm = KvShape { head_dim: 256, ..latents(11, 16, KvDtype::Bf16) };
        let gated = keys(11, 4);
        let gated = IndexKeys { pooler: Pooler::Gated, ..gated };
        assert_eq!((gated.tile_bytes(&glm), gated.span(&glm)), (7 * 4 * 256, 2));
    }

    #[test]
    fn an_index_block_spans_several_blocks() {
        let v32 = keys(61, 1);
        let glm = keys(21, 1);
        assert_eq!(v32.tile_bytes(&latents(61, 16, KvDtype::Fp8)), 16 * 132);
        assert_eq!([KvDtype::Fp8, KvDtype::Bf16].map(|dtype| v32.span(&latents(61, 16, dtype))), [4, 4]);
        assert_eq!(glm.span(&latents(78, 16, KvDtype::Fp8)), 14);
    }

    proptest! {
        #[test]
        fn tiles_are_disjoint_and_each_token_has_one_rank(
            (layers, shared, log_ranks) in (1usize..9, 0u32..9, 0u32..5),
            dtype in prop::sample::select(vec![KvDtype::Fp8, KvDtype::Bf16, KvDtype::F32]),
        ) {
            let (count, keys) = (1 << log_ranks, keys(layers, 1));
            let shape = latents(layers as u32 + shared, 16 / count, dtype);
            let group = IndexGroup { number: 1, span: keys.span(&shape) };
            let of = |layer, index| IndexLayer::new(&shape, keys, layer, group, TokenPart { index, count });
            let mut used = BTreeSet::new();
            for layer in (0..layers).map(|layer| of(layer, 0)) {
                for (block, page, offset) in (0..2 * layer.span).map(|number| layer.locate(number)) {
                    prop_assert!(page < shape.layers as usize && offset + layer.tile_bytes <= shape.layer_bytes());
                    prop_assert!(offset % layer.tile_bytes == 0 && used.insert((block, page, offset)));
                }
            }
            for position in 0..50 {
                let holders: Vec<_> = (0..count).map(|rank| of(0, rank)).filter(|it| it.holds(position)).collect();
                prop_assert_eq!(holders.len(), 1);
                prop_assert_eq!(holders[0].position_of(holders[0].keys_before(position)), position);
                prop_assert_eq!((0..count).map(|rank| of(0, rank).keys_before(position)).sum::<usize>(), position);
            }
        }
    }
}
