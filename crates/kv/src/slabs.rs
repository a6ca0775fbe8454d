//! How the memory of a pool is cut into rBlocks of another shape.
//!
//! A *guest pool* is a second pool over the bytes of its *owner*. Memory changes hands in *slabs*. A slab is a run of the
//! owner's blocks, and so is one contiguous piece in each of the owner's layers. The guest sees those pieces as a grid of
//! cells, and each of its own layers takes a few cells of one column:
//!
//! ```text
//!                     a slab of an owner with 4 layers, for a guest with 6
//! owner's layer 0     | layer 0 | layer 1 | layer 2 |    the first band of blocks
//! owner's layer 1     | layer 0 | layer 1 | layer 2 |    the second band
//! owner's layer 2     | layer 3 | layer 4 | layer 5 |    the first band
//! owner's layer 3     | layer 3 | layer 4 | layer 5 |    the second band
//! ```
//!
//! A block of the guest is therefore still at its layer's start plus its index times the size of a layer, which is all
//! that kernels and copies assume. The price is that most indices of a guest pool are never used.

use std::ops::Range;

use super::pool::KvPool;
use super::rblock::{BlockIndex, KvShape};

/// More columns waste less memory, but multiply the size of the guest's table.
const MAX_COLUMNS: usize = 8;
/// A guest's table has at most one entry for this many bytes of the owner, or [`MIN_ENTRIES`].
const BYTES_PER_ENTRY: usize = 16 << 10;
const MIN_ENTRIES: usize = 1 << 18;
/// The most runs of consecutive blocks in a guest pool, so that any loan has a short description.
const MAX_RUNS: usize = 16 << 10;
/// Smaller slabs are more often free, so they are preferred if they hold this part of what the best ones hold.
const GOOD_ENOUGH: f64 = 0.95;

/// The division of an owner's pool for one guest shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slabs {
    shape: KvShape,
    /// Bytes from one of the owner's layers to the next, and of a slab within a layer.
    stride: usize,
    slab_bytes: usize,
    size: usize,
    count: usize,
    bands: usize,
    columns: usize,
    /// The guest's blocks in one cell.
    width: usize,
}

impl Slabs {
    /// The division that gets the most blocks of `shape` out of `limit` blocks of `owner`; `None` if not one fits.
    pub fn plan(owner: &KvPool, shape: KvShape, limit: u32) -> Option<Self> {
        let layers = owner.shape().layers as usize;
        let most = limit.min(owner.blocks()) as usize;
        let sizes = || std::iter::successors(Some(1), |size| Some(size + 1 + size / 32)).take_while(|it| *it < most);
        let grids = (1..=layers).map(|bands| (bands, (shape.layers as usize).div_ceil(layers / bands)));
        let grids = grids.filter(|&(bands, columns)| bands == 1 || columns <= MAX_COLUMNS);
        let candidates: Vec<_> = grids
            .flat_map(|grid| sizes().chain([most]).filter_map(move |size| Self::new(owner, shape, grid, size)))
            .collect();
        let best = candidates.iter().map(|it| it.blocks_within(limit)).max().filter(|best| *best > 0)?;
        let good =
            candidates.into_iter().filter(|it| f64::from(it.blocks_within(limit)) >= GOOD_ENOUGH * f64::from(best));
        good.min_by_key(|it| (it.size, std::cmp::Reverse(it.blocks_within(limit))))
    }

    fn new(owner: &KvPool, shape: KvShape, (bands, columns): (usize, usize), size: usize) -> Option<Self> {
        let stride = owner.layer_stride();
        let slab_bytes = size * owner.shape().layer_bytes();
        let page = shape.layer_bytes();
        // The starts of layers, bands and slabs are each rounded up to a whole block.
        let layer_roundings = usize::from(shape.layers as usize > columns) + usize::from(bands > 1);
        let roundings =
            usize::from(!stride.is_multiple_of(page)) * layer_roundings + usize::from(!slab_bytes.is_multiple_of(page));
        let width = (slab_bytes / page).checked_sub(roundings)? / columns;
        let entries = (stride * owner.shape().layers as usize / BYTES_PER_ENTRY).clamp(MIN_ENTRIES, 1 << 30);
        let indexed = entries.checked_sub(((bands - 1) * stride).div_ceil(page))? / slab_bytes.div_ceil(page).max(1);
        let count = (owner.blocks() as usize).checked_div(size)?.min(indexed).min(MAX_RUNS / bands);
        (width > 0 && count > 0).then_some(Self { shape, stride, slab_bytes, size, count, bands, columns, width })
    }

    /// The guest pool, all of whose blocks are free. A block may be used only once the owner has given up its slab.
    pub fn pool(&self, owner: &KvPool) -> KvPool {
        let start = |layer: usize| {
            let first = self.first_block(layer / self.columns * self.bands * self.stride);
            (first + layer % self.columns * self.width) * self.shape.layer_bytes()
        };
        let last = self.blocks(self.count() - 1).last().expect("a slab has blocks");
        owner.guest(self.shape, last + 1, (0..self.shape.layers as usize).map(start).collect())
    }

    pub fn count(&self) -> u32 {
        self.count as u32
    }

    /// The number of the owner's blocks in a slab.
    pub fn size(&self) -> u32 {
        self.size as u32
    }

    pub fn blocks_per_slab(&self) -> u32 {
        (self.bands * self.width) as u32
    }

    /// The guest's blocks in as many slabs as fit into `owner_blocks`.
    pub fn blocks_within(&self, owner_blocks: u32) -> u32 {
        (owner_blocks / self.size()).min(self.count()) * self.blocks_per_slab()
    }

    pub fn owner_blocks(&self, slab: u32) -> Range<BlockIndex> {
        slab * self.size()..(slab + 1) * self.size()
    }

    /// The guest's blocks in a slab, ascending.
    pub fn blocks(&self, slab: u32) -> impl Iterator<Item = BlockIndex> + use<> {
        let slabs = *self;
        let first = self.first_block(slab as usize * self.slab_bytes);
        (0..self.bands).flat_map(move |band| {
            let first = slabs.first_block(band * slabs.stride) + first;
            first as BlockIndex..(first + slabs.width) as BlockIndex
        })
    }

    /// The slab of one of the guest's [`blocks`](Self::blocks).
    pub fn slab_of(&self, block: BlockIndex) -> u32 {
        let block = block as usize;
        let page = self.shape.layer_bytes();
        let band = self.first_block(block * page / self.stride * self.stride);
        ((block - band) * page / self.slab_bytes) as u32
    }

    /// The first whole block at or after a byte offset.
    fn first_block(&self, offset: usize) -> usize {
        offset.div_ceil(self.shape.layer_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::error::MemoryError;
    use crate::pool::DeviceMemory;
    use crate::rblock::KvDtype;

    struct Unbacked(usize);

    impl DeviceMemory for Unbacked {
        fn address(&self) -> u64 {
            0
        }
        fn len(&self) -> usize {
            self.0
        }
        fn read(&self, _: usize, _: &mut [u8]) -> Result<(), MemoryError> {
            unreachable!()
        }
        fn write(&self, _: usize, _: &[u8]) -> Result<(), MemoryError> {
            unreachable!()
        }
    }

    fn pool(shape: KvShape, blocks: usize) -> KvPool {
        KvPool::on_device(shape, Arc::new(Unbacked(shape.block_bytes() * blocks)))
    }

    fn shape() -> impl Strategy<Value = KvShape> {
        let dtype = prop::sample::select(vec![KvDtype::Bf16, KvDtype::F32, KvDtype::Fp8]);
        (1..13u32, 1..4u32, 1..10u32, 1..5u32, dtype).prop_map(|(layers, kv_heads, head_dim, block_tokens, dtype)| {
            KvShape { layers, kv_heads, head_dim, block_tokens, dtype }
        })
    }

    proptest! {
        #[test]
        fn a_guests_blocks_are_disjoint_and_within_their_slab(
            (own, other) in (shape(), shape()),
            blocks in 1..120usize,
            lend in 0.0..1.0f64,
        ) {
            let (owner, limit) = (pool(own, blocks), (blocks as f64 * lend).ceil() as u32);
            let Some(slabs) = Slabs::plan(&owner, other, limit) else { return Ok(()) };
            let (guest, mut pieces) = (slabs.pool(&owner), Vec::new());
            prop_assert!(slabs.size() <= limit && slabs.owner_blocks(slabs.count() - 1).end <= owner.blocks());
            for slab in 0..slabs.count() {
                prop_assert_eq!(slabs.blocks(slab).count() as u32, slabs.blocks_per_slab());
                let Range { start, end } = slabs.owner_blocks(slab);
                for block in slabs.blocks(slab) {
                    prop_assert_eq!(slabs.slab_of(block), slab);
                    for at in (0..other.layers as usize).map(|layer| guest.offset(layer, block)) {
                        let (layer, within) = (at / owner.layer_stride(), at % owner.layer_stride());
                        prop_assert!(layer < own.layers as usize && within >= start as usize * own.layer_bytes());
                        prop_assert!(within + other.layer_bytes() <= end as usize * own.layer_bytes());
                        pieces.push(at);
                    }
                }
            }
            pieces.sort_unstable();
            prop_assert!(pieces.windows(2).all(|pair| pair[0] + other.layer_bytes() <= pair[1]));
        }
    }

    #[test]
    fn published_models_get_most_of_each_others_memory_in_small_slabs() {
        let bf16 = |(layers, kv_heads, head_dim)| KvShape {
            layers,
            kv_heads,
            head_dim,
            block_tokens: 16,
            dtype: KvDtype::Bf16,
        };
        // Llama 3 of 1B, 8B and 70B, Qwen3 of 8B and 32B, Qwen2.5-7B, SmolLM2-135M, and DeepSeek-V3's latents.
        let shapes = [
            (16, 8, 64),
            (32, 8, 128),
            (80, 8, 128),
            (36, 8, 128),
            (64, 8, 128),
            (28, 4, 128),
            (30, 3, 64),
            (61, 1, 288),
        ];
        for (own, other) in shapes.into_iter().flat_map(|own| shapes.map(|other| (bf16(own), bf16(other)))) {
            let owner = pool(own, (50 << 30) / own.block_bytes() + 1);
            let limit = owner.blocks() / 2;
            let slabs = Slabs::plan(&owner, other, limit).unwrap();
            let used = slabs.blocks_within(limit) as usize * other.block_bytes();
            let share = used as f64 / (limit as usize * own.block_bytes()) as f64;
            assert!(share >= 0.8 && slabs.size() <= owner.blocks() / 50, "{own:?}: {share} in {slabs:?}");
        }
    }

    #[test]
    fn a_tiny_shape_gets_no_huge_table() {
        let own = KvShape { layers: 32, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
        let tiny = KvShape { layers: 1, kv_heads: 1, head_dim: 1, block_tokens: 1, dtype: KvDtype::Fp8 };
        let owner = pool(own, 1000);
        assert!(Slabs::plan(&owner, tiny, 500).unwrap().pool(&owner).blocks() as usize <= MIN_ENTRIES);
    }
}
