//! Tile selection for the Hopper GEMM (`cuda/gemm/gemm_sm90.cu`).
//!
//! A cost model selects the tiles rather than autotuning, so that every run has the same summation order.

use std::collections::VecDeque;

/// The kernel instantiations: (output features per tile, K slices per stage). Only the first supports ragged shapes.
pub const WIDTHS: [(usize, usize); 10] =
    [(32, 4), (48, 2), (64, 2), (96, 2), (128, 1), (160, 1), (192, 1), (224, 2), (224, 1), (256, 1)];
/// Maximum outputs per tile.
pub const LARGEST_TILE: usize = 128 * 256;
/// Shared memory per thread block: all that an SM has.
pub const SHARED: usize = 232_448;
/// Input features per K slice, and their size in bytes.
const SLICE: usize = 64;
const LINE: usize = 2 * SLICE;
/// Maximum pipeline stages.
pub const STAGES: usize = 32;
/// Activation rows that are multiplied with all the weights before the next rows, so that they stay in L2.
pub const BAND: usize = 2048;
/// More than the number of distinct GEMM shapes in any step.
const CACHE_SIZE: usize = 32;

/// The shape of a GEMM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shape {
    pub rows: usize,
    pub ins: usize,
    pub features: usize,
    /// The output cannot be stored in vectors of 8 elements.
    pub ragged: bool,
    /// Split-K is allowed.
    pub may_split: bool,
}

/// How a GEMM is divided among thread blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tiling {
    shape: Shape,
    /// Index into [`WIDTHS`].
    pub width: usize,
    /// Rows per tile.
    pub rows: usize,
    /// The split-K factor.
    pub splits: usize,
    /// Thread blocks form clusters of two that share weights through TMA multicast.
    pub paired: bool,
}

/// Recently selected tilings. Selection takes longer than a launch, and every layer of a step has the same shapes.
pub struct TilingCache {
    blocks: usize,
    newest_first: VecDeque<Tiling>,
}

impl TilingCache {
    /// `blocks` is the number of thread blocks that can be resident at once.
    pub fn new(blocks: usize) -> Self {
        Self { blocks, newest_first: VecDeque::with_capacity(CACHE_SIZE) }
    }

    /// The best tiling for `shape`.
    pub fn get(&mut self, shape: Shape) -> Tiling {
        if let Some(known) = self.newest_first.iter().find(|tiling| tiling.shape == shape) {
            return *known;
        }
        self.newest_first.truncate(CACHE_SIZE - 1);
        self.newest_first.push_front(Tiling::best(shape, self.blocks));
        self.newest_first[0]
    }
}

impl Tiling {
    /// The tiling with the lowest estimated time on `blocks` thread blocks.
    fn best(shape: Shape, blocks: usize) -> Self {
        let widths = 0..if shape.ragged { 1 } else { WIDTHS.len() };
        let splits: &[usize] = if shape.may_split { &[1, 2, 4] } else { &[1] };
        // Spread the rows evenly over as few tiles as possible, of one warpgroup (64 rows) or two.
        let heights = [(128, false), (128, true), (64, false), (64, true)].map(|(most, paired)| {
            let tiles = shape.rows.div_ceil(most).next_multiple_of(1 + usize::from(paired));
            (shape.rows.div_ceil(tiles).next_multiple_of(8), paired)
        });
        let candidates = widths.flat_map(|width| splits.iter().map(move |&splits| (width, splits)));
        candidates
            .flat_map(|(width, splits)| heights.map(|(rows, paired)| Self { shape, width, rows, splits, paired }))
            .filter(|tiling| tiling.is_possible(blocks))
            .min_by_key(|tiling| (1e3 * tiling.microseconds(blocks)) as u64)
            .expect("the narrowest 64-row tiling is always valid")
    }

    /// Both thread blocks of a cluster need rows; each K split needs a pipeline stage and scratch space for its sums.
    fn is_possible(&self, blocks: usize) -> bool {
        let stages = self.shape.ins.div_ceil(SLICE * self.depth());
        (!self.paired || self.shape.rows > 64)
            && self.stages() >= 3
            && (self.splits == 1 || (self.splits <= stages && self.tiles() <= blocks))
    }

    /// Estimated time: a soft maximum of four bottlenecks, plus the epilogues. The rates are fitted on an H200.
    fn microseconds(&self, blocks: usize) -> f64 {
        let [features, rows, stages] = [self.features(), self.rows, self.stages()].map(|count| count as f64);
        let tiles = self.tiles() as f64;
        let passes = self.tiles().div_ceil(blocks) as f64;
        let slices = self.shape.ins.div_ceil(SLICE * self.splits) as f64;
        let tensor_cores = passes * slices * self.rows.div_ceil(64) as f64 * (features + 5.4) / 850.0;
        // All pipeline stages but one are in flight, with a latency of one microsecond.
        let ring = passes * slices / self.depth() as f64 / (stages - 1.0);
        let cache = tiles * slices * (features / self.cluster() as f64 + 0.74 * rows) / 79_000.0;
        // Short contiguous reads are slower, and so is leaving SMs idle.
        let slower = (1.0 + 0.062 / self.depth() as f64) * (passes * blocks as f64 / tiles).sqrt().sqrt().sqrt();
        let memory = (self.shape.features * self.shape.ins) as f64 / 2.3e6 * slower;
        let limits: f64 = [tensor_cores, ring, cache, memory].iter().map(|time| time.powi(4)).sum();
        limits.sqrt().sqrt() + passes * rows * features / if self.shape.may_split { 6500.0 } else { 13_000.0 }
    }

    /// Output features per tile.
    pub fn features(&self) -> usize {
        WIDTHS[self.width].0
    }

    fn depth(&self) -> usize {
        WIDTHS[self.width].1
    }

    /// Thread blocks per cluster.
    pub fn cluster(&self) -> usize {
        1 + usize::from(self.paired)
    }

    /// Rows per cluster.
    fn height(&self) -> usize {
        self.rows * self.cluster()
    }

    /// Number of output tiles, times the split-K factor.
    fn tiles(&self) -> usize {
        self.shape.rows.div_ceil(self.height())
            * self.shape.features.div_ceil(self.features())
            * self.splits
            * self.cluster()
    }

    /// The smallest grid that needs no more waves than `blocks` thread blocks would.
    pub fn grid(&self, blocks: usize) -> usize {
        self.tiles().div_ceil(self.tiles().div_ceil(blocks)).next_multiple_of(self.cluster())
    }

    /// Number of thread block clusters along the rows that cover one L2-resident [`BAND`] of activations.
    pub fn band(&self) -> usize {
        let bands = (self.shape.rows + BAND / 2) / BAND;
        self.shape.rows.div_ceil(self.height() * bands.max(1))
    }

    /// Shared memory in bytes: per stage, and outside the pipeline.
    fn bytes(&self) -> (usize, usize) {
        let lines = self.rows + self.features();
        (self.depth() * lines * LINE, 1024 + self.rows.next_multiple_of(64).saturating_sub(lines) * LINE)
    }

    /// Number of pipeline stages.
    pub fn stages(&self) -> usize {
        let (stage, extra) = self.bytes();
        ((SHARED - extra) / stage).min(STAGES)
    }

    /// Bytes of shared memory per thread block.
    pub fn shared(&self) -> usize {
        let (stage, extra) = self.bytes();
        self.stages() * stage + extra
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The expected (features, rows, splits) are the fastest as measured on an H200.
    #[test]
    fn cost_model_picks_the_measured_best_for_llama_3_8b() {
        let tile = |rows, (ins, features)| {
            let best = Tiling::best(Shape { rows, ins, features, ragged: false, may_split: features == 4096 }, 132);
            (best.features(), best.rows, best.splits)
        };
        let layer = [(4096, 6144), (4096, 4096), (4096, 28672), (14336, 4096)];
        assert_eq!(layer.map(|shape| tile(32, shape)), [(48, 32, 1), (64, 32, 2), (224, 32, 1), (64, 32, 2)]);
        assert_eq!(
            layer.map(|product| tile(256, product)),
            [(192, 64, 1), (128, 128, 2), (224, 128, 1), (128, 128, 2)]
        );
        assert_eq!(tile(4096, layer[2]), (256, 128, 1));
    }

    proptest! {
        #[test]
        fn cache_does_not_change_the_selected_tiling(
            shapes in prop::collection::vec((1..12usize, any::<bool>(), any::<bool>()), 100),
        ) {
            let mut tilings = TilingCache::new(132);
            for (rows, ragged, may_split) in shapes {
                let shape = Shape { rows: 24 * rows, ins: 4096, features: 4096, ragged, may_split };
                prop_assert_eq!(tilings.get(shape), Tiling::best(shape, 132));
                prop_assert!(tilings.newest_first.len() <= CACHE_SIZE);
            }
        }

        #[test]
        fn every_shape_has_a_valid_tiling(
            (rows, ins, features) in (prop_oneof![1..600usize, 1..40_000usize], 1..4000usize, 1..40_000usize),
            (ragged, may_split) in any::<(bool, bool)>(),
            clusters in 1..=66usize,
        ) {
            let blocks = 2 * clusters;
            let tiling = Tiling::best(Shape { rows, ins: 8 * ins, features, ragged, may_split }, blocks);
            prop_assert!(tiling.shared() <= SHARED && tiling.stages() >= 2 && tiling.band() > 0);
            prop_assert!(tiling.grid(blocks) <= blocks && tiling.grid(blocks).is_multiple_of(tiling.cluster()));
            prop_assert!(!ragged || tiling.features() == 32);
            prop_assert!(tiling.splits == 1 || (may_split && tiling.splits * rows * features <= blocks * LARGEST_TILE));
        }
    }
}
