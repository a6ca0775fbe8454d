//! Hopper's grouped GEMM for MoE layers with many rows, as in prefill, with a fused gated activation: see
//! `cuda/moe/gemm_sm90.cuh`.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::Result;
use distkv_compute::device::experts::Gating;

use super::experts::{Assignments, ExpertWeights, KernelPair};
use crate::api;
use crate::buffer::{Buffer, Matrix};
use crate::driver::kernels::{Grid, Kernels, Swizzle, Tensor, TensorMap};
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Stream};
use crate::element::Element;
use crate::gemm::linear::gating_code;

/// Rows per tile, and output features per half tile.
const TILE: usize = 128;
/// Threads and bytes of shared memory per thread block.
const THREADS: u32 = 384;
const SHARED: u32 = 197_632;

pub struct Sm90GroupedGemm {
    element: Element,
    kernel: KernelPair,
    /// The counter from which thread blocks take their next tile; zero between launches.
    tile_counter: GpuMemory,
}

impl Sm90GroupedGemm {
    /// Returns `None` unless the Hopper kernels are loaded.
    pub fn new(context: &Arc<Context>, kernels: &Kernels, stream: &Stream, element: Element) -> Result<Option<Self>> {
        if !kernels.code().is_hopper() {
            return Ok(None);
        }
        let tile_counter = GpuMemory::new(context, 8, "activations")?;
        tile_counter.fill(stream, 0)?;
        Ok(Some(Self { element, kernel: KernelPair::new(kernels, "experts_many", SHARED)?, tile_counter }))
    }

    /// The TMA tensor map of an unquantized expert's matrix.
    pub fn map(&self, matrix: &Matrix) -> Result<TensorMap> {
        let tensor = Tensor {
            address: matrix.address(),
            dims: &[matrix.ins() as u64, matrix.outs() as u64],
            strides: &[matrix.ins() as u64 * 2],
            box_dims: &[64, TILE as u32],
            swizzle: Swizzle::Bytes128,
            promotion: 128,
        };
        TensorMap::new(self.element, &tensor)
    }

    /// Multiplies each expert's matrix with the rows assigned to it, and applies `gating` if given. `source` is the
    /// address of the gather indices into `x`, or 0 if `x` is already sorted like `out`. Returns false if the kernel
    /// does not support the shape or the weights.
    pub fn run(
        &self,
        stream: &Stream,
        x: &Buffer,
        source: u64,
        assignments: &Assignments,
        weights: &ExpertWeights,
        gating: Option<Gating>,
        out: &Buffer,
    ) -> Result<bool> {
        let outs = if gating.is_some() { 2 * out.cols() } else { out.cols() };
        if !out.cols().is_multiple_of(8) || (weights.form.is_none() && weights.maps.is_none()) {
            return Ok(false);
        }
        let arguments = api::MoeGemmSm90 {
            x: x.address(),
            source,
            maps: weights.maps.as_ref().map_or(0, GpuMemory::address),
            weights: weights.addresses.address(),
            out: out.address(),
            first: assignments.first,
            tile_counters: self.tile_counter.address(),
            in_features: x.cols() as u32,
            out_features: outs as u32,
            chosen: assignments.top_k as u32,
            experts: assignments.experts as u32,
            gated: gating.is_some().into(),
            gating: gating.map_or(0, gating_code),
            feature_bytes: weights.feature_bytes as u32,
            reserved: 0,
            coding: weights.coding,
        };
        let tiles = (assignments.rows * assignments.top_k / TILE + assignments.experts) * outs.div_ceil(2 * TILE);
        let grid = Grid::new(tiles.min(stream.usable_sms()), THREADS);
        // SAFETY: the matrices have these widths, as checked in `reserve`, and no expert has more than all rows.
        unsafe { self.kernel.for_weights(weights).launch_pdl(stream, grid, &arguments)? };
        Ok(true)
    }
}
