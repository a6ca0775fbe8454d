//! Tile selection for the Hopper GEMM with quantized weights (`cuda/gemm/gemm_sm90_quantized.cu`).
//!
//! The kernel has not run on a real GPU. The costs come from its instruction counts and the tensor cores' rate.

use distkv_compute::device::cpu::affine::CodeFormat;

use super::tiling::{BAND, LARGEST_TILE, SHARED, STAGES, Shape};

/// The kernel instantiations: the most rows per tile.
pub const HEIGHTS: [usize; 3] = [64, 128, 192];
/// Output features per tile, and input features per pipeline stage.
const FEATURES: usize = 128;
const CHUNK: usize = 128;

/// How a GEMM is divided among thread blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuantizedTiling {
    shape: Shape,
    form: CodeFormat,
    /// Index into [`HEIGHTS`].
    pub height: usize,
    /// The split-K factor.
    pub splits: usize,
}

impl QuantizedTiling {
    /// The tiling with the lowest estimated time on `blocks` thread blocks.
    pub fn best(shape: Shape, form: CodeFormat, blocks: usize) -> Self {
        let splits: &[usize] = if shape.may_split { &[1, 2, 3, 4] } else { &[1] };
        let fits = |splits: usize| splits * shape.rows * shape.features <= blocks * LARGEST_TILE;
        let splits = splits.iter().filter(|&&splits| splits == 1 || (splits <= shape.ins / CHUNK && fits(splits)));
        splits
            .flat_map(|&splits| (0..HEIGHTS.len()).map(move |height| Self { shape, form, height, splits }))
            .min_by_key(|tiling| tiling.cycles(blocks))
            .expect("every shape can run without split-K")
    }

    /// Estimated SM cycles.
    fn cycles(&self, blocks: usize) -> usize {
        let is_int4 = self.form.bits == 4 && self.form.table.is_none();
        // Per stage, both warpgroups dequantize and issue 8 wgmmas each. The shorter part overlaps, but not fully.
        let dequantize = if is_int4 { 450 } else { 800 };
        let multiply = 8 * HEIGHTS[self.height];
        let stage = dequantize.max(multiply) + dequantize.min(multiply) / 4;
        // Split-K writes the sums and reads them again.
        let epilogue = self.rows() * if self.splits > 1 { 32 } else { 16 };
        self.tiles().div_ceil(blocks) * (self.shape.ins.div_ceil(CHUNK * self.splits) * stage + epilogue)
    }

    /// Rows per tile, spread evenly over as few tiles as possible.
    pub fn rows(&self) -> usize {
        self.shape.rows.div_ceil(self.shape.rows.div_ceil(HEIGHTS[self.height])).next_multiple_of(8)
    }

    /// Number of output tiles, times the split-K factor.
    fn tiles(&self) -> usize {
        self.shape.rows.div_ceil(self.rows()) * self.shape.features.div_ceil(FEATURES) * self.splits
    }

    /// The smallest grid that needs no more waves than `blocks` thread blocks would.
    pub fn grid(&self, blocks: usize) -> usize {
        self.tiles().div_ceil(self.tiles().div_ceil(blocks))
    }

    /// Number of tiles along the rows that cover one L2-resident [`BAND`] of activations.
    pub fn band(&self) -> usize {
        BAND / self.rows()
    }

    /// Bytes per pipeline stage: activations, codes, and scales with their offsets.
    fn stage_bytes(&self) -> usize {
        let scales = self.form.scale_bytes(FEATURES * CHUNK).next_multiple_of(1024);
        CHUNK * (2 * HEIGHTS[self.height] + FEATURES * self.form.bits as usize / 8) + scales
    }

    /// Number of pipeline stages.
    pub fn stages(&self) -> usize {
        ((SHARED - 1024) / self.stage_bytes()).min(STAGES)
    }

    /// Bytes of shared memory per thread block.
    pub fn shared(&self) -> usize {
        1024 + self.stages() * self.stage_bytes()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const INT4: CodeFormat = CodeFormat { bits: 4, shared: 32, table: None, is_fp4: false };

    #[test]
    fn llama_3_8b_keeps_most_sms_busy_at_256_rows() {
        for (ins, features) in [(4096, 6144), (4096, 4096), (4096, 28672), (14336, 4096)] {
            let shape = Shape { rows: 256, ins, features, ragged: false, may_split: features == 4096 };
            let tiling = QuantizedTiling::best(shape, INT4, 132);
            assert!(tiling.grid(132) >= 96 && tiling.rows() == HEIGHTS[tiling.height], "{tiling:?}");
        }
    }

    proptest! {
        #[test]
        fn every_shape_has_a_valid_tiling(
            (rows, strips, features) in (prop_oneof![1..600usize, 1..40_000usize], 1..1000usize, 1..40_000usize),
            (bits, shared, may_split) in (prop_oneof![Just(4), Just(8)], prop_oneof![Just(16), Just(32)], any::<bool>()),
            blocks in 2..=132usize,
        ) {
            let shape = Shape { rows, ins: 32 * strips, features, ragged: false, may_split };
            let tiling = QuantizedTiling::best(shape, CodeFormat { bits, shared, ..INT4 }, blocks);
            prop_assert!(tiling.shared() <= SHARED && tiling.stages() >= 3 && tiling.band() > 0);
            prop_assert!(tiling.rows() <= HEIGHTS[tiling.height] && (1..=blocks).contains(&tiling.grid(blocks)));
            prop_assert!(tiling.splits <= shape.ins.div_ceil(CHUNK));
            prop_assert!(tiling.splits == 1 || (may_split && tiling.splits * rows * features <= blocks * LARGEST_TILE));
        }
    }
}
