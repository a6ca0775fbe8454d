//! Hopper's MoE GEMV for quantized weights and medium batches: see `cuda/moe/tiled_gemv.cu`.

#![allow(unsafe_code)]

use distkv_compute::device::Result;

use super::experts::ExpertWeights;
use super::gemv::MoeOp;
use crate::api;
use crate::buffer::{Buffer, ExpertFormat, Matrix};
use crate::driver::Stream;
use crate::driver::kernels::{Grid, Kernel, Kernels, Swizzle, Tensor, TensorMap};
use crate::element::Element;
use crate::gemm::linear::gating_code;
use crate::gemm::repack::CHUNK;
use crate::{CudaOptions, Feature};

/// Threads per thread block, and thread blocks per SM.
const THREADS: u32 = 320;
const BLOCKS_PER_SM: usize = 2;
/// Bytes of dynamic shared memory that leave room for a second thread block.
const SHARED: usize = 98 << 10;
/// Output features per tile.
const TILE: usize = 128;
/// Bytes of activations per pipeline stage.
const ROWS_BYTES: usize = 8192;

/// The bytes that an output feature has in a pipeline stage: for each of its two chunks, and for separate scales.
fn stage_bytes(form: Option<ExpertFormat>, feature_bytes: usize, ins: usize) -> (usize, usize) {
    match form {
        Some(ExpertFormat::Fp8(_)) => (144, 32),
        Some(ExpertFormat::Codes(form)) if form.is_fp4 => (72, 32),
        _ => (feature_bytes / ins.div_ceil(CHUNK), 0),
    }
}

pub struct TiledGemv {
    element: Element,
    kernel: Kernel,
}

impl TiledGemv {
    /// Returns `None` unless the Hopper kernels are loaded and the feature is on.
    pub fn new(kernels: &Kernels, options: &CudaOptions) -> Result<Option<Self>> {
        if !kernels.code().is_hopper() || !options.features.has(Feature::TiledExperts) || options.batch_invariant {
            return Ok(None);
        }
        let kernel = kernels.typed("experts_tiled_packed", SHARED as u32)?.with_max_carveout()?;
        Ok(Some(Self { element: options.element, kernel }))
    }

    /// The TMA tensor map of a quantized expert's matrix, followed for FP8 and FP4 by the map of its scales.
    pub fn maps(&self, matrix: &Matrix) -> Result<Vec<TensorMap>> {
        let bytes = matrix.feature_bytes();
        let map = |box_bytes: usize| {
            let tensor = Tensor {
                address: matrix.address(),
                // In elements of two bytes.
                dims: &[bytes as u64 / 2, matrix.outs() as u64],
                strides: &[bytes as u64],
                box_dims: &[box_bytes as u32 / 2, TILE as u32 / 2],
                swizzle: Swizzle::None,
                promotion: 128,
            };
            TensorMap::new(self.element, &tensor)
        };
        let (chunk_bytes, scale_bytes) = stage_bytes(matrix.expert_format(), bytes, matrix.ins());
        [2 * chunk_bytes, scale_bytes].into_iter().filter(|bytes| *bytes > 0).map(map).collect()
    }

    /// Writes the output of each (row, expert) assignment to `out`. Returns false if the kernel does not support the
    /// weights or the number of rows. Very few rows have too few tiles to occupy all SMs, and the thread blocks
    /// would spread over reserved SMs.
    pub fn run(&self, stream: &Stream, op: &MoeOp<'_>, out: &Buffer) -> Result<bool> {
        let MoeOp { x, activated, route, held, gating, gate_up, down, .. } = *op;
        let (Some(gate_up_maps), Some(down_maps)) = (&gate_up.map_addresses, &down.map_addresses) else {
            return Ok(false);
        };
        if held.rows <= api::MOE_FUSED_MAX_ROWS as usize || !op.fits_gemv() || stream.free_sms() > 0 {
            return Ok(false);
        }
        let launch = |x: &Buffer, weights: &ExpertWeights, maps: u64, gated: bool, out: &Buffer| {
            let (chunk_bytes, scale_bytes) = stage_bytes(weights.form, weights.feature_bytes, x.cols());
            let stage = ROWS_BYTES + TILE * (2 * chunk_bytes + scale_bytes);
            let stages = (SHARED / stage).min(api::MOE_TILED_MAX_STAGES as usize);
            let arguments = api::MoeTiledGemv {
                x: x.address(),
                squares: if x.deferred_norm.is_some() { x.squares() } else { 0 },
                source: route.source,
                weights: maps,
                out: out.address(),
                first: held.first,
                rows: route.rows,
                in_features: x.cols() as u32,
                results: out.cols() as u32,
                chosen: route.chosen,
                experts: held.experts as u32,
                gated: gated.into(),
                gating: gating_code(gating),
                stages: stages as u32,
                chunk_bytes: chunk_bytes as u32,
                eps: x.deferred_norm.unwrap_or(0.0),
                reserved: 0,
                coding: weights.coding,
            };
            let tiles = op.assignments() * (out.cols() << usize::from(gated)).div_ceil(TILE);
            let grid = Grid::new(tiles.min(BLOCKS_PER_SM * stream.usable_sms()), THREADS);
            // SAFETY: `reserve` checked the matrices' widths and sized the scratch for these assignments, which are
            // within the kernel's limits. `x` holds the step's rows.
            unsafe { self.kernel.with_shared((stages * stage) as u32).launch_pdl(stream, grid, &arguments) }
        };
        launch(x, gate_up, gate_up_maps.address(), true, activated)?;
        launch(activated, down, down_maps.address(), false, out)?;
        Ok(true)
    }
}
