//! Our Hopper GEMM (TMA and wgmma) with fused epilogues and split-K: see `cuda/gemm/gemm_sm90.cu`, and
//! `cuda/gemm/gemm_sm90_quantized.cu` for quantized weights.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use distkv_compute::device::Result;

use super::job::{Epilogue, LinearOp, NextNorm};
use super::quantized::{QuantParams, coding};
use super::quantized_tiling::{HEIGHTS, QuantizedTiling};
use super::tiling::{LARGEST_TILE, SHARED, Shape, TilingCache, WIDTHS};
use crate::api;
use crate::buffer::{GEMV_MAX_ROWS, Vector};
use crate::driver::kernels::{Grid, Kernel, Kernels, Swizzle, Tensor, TensorMap};
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Stream};
use crate::element::Element;
use crate::{CudaOptions, Feature};

/// Threads per thread block.
const THREADS: u32 = 320;
/// Row elements per thread of the split-K reduction `sum_splits`, and the widest row that it supports.
const REDUCE_PER_THREAD: usize = 8;
const MAX_REDUCE_WIDTH: usize = 1024 * REDUCE_PER_THREAD;

/// The kernel's argument struct.
#[repr(C, align(128))]
struct Arguments {
    weights: TensorMap,
    x: TensorMap,
    gemm: api::GemmSm90,
}

/// The argument struct of the kernel for quantized weights.
#[repr(C, align(128))]
struct QuantizedArguments {
    gemm: Arguments,
    quantization: api::GemmQuantization,
}

pub struct Sm90Gemm {
    element: Element,
    /// One kernel per tile width in [`WIDTHS`].
    kernels: Vec<Kernel>,
    /// One kernel per tile height in [`HEIGHTS`]; none without [`Feature::QuantizedGemm`].
    quantized: Vec<Kernel>,
    sum_splits: Kernel,
    /// Clusters of two thread blocks that can be resident at once.
    clusters: u32,
    /// Split-K scratch, one f32 tile per thread block; `None` disables split-K.
    split_sums: Option<GpuMemory>,
    /// By the number of thread blocks that a launch may have.
    tilings: BTreeMap<usize, TilingCache>,
}

impl Sm90Gemm {
    /// Returns `None` unless the Hopper kernels are loaded.
    pub fn new(context: &Arc<Context>, all: &Kernels, options: &CudaOptions) -> Result<Option<Self>> {
        if !all.code().is_hopper() {
            return Ok(None);
        }
        let kernel = |(features, depth)| all.typed(&format!("linear_many_n{features}_d{depth}"), SHARED as u32);
        let kernels = WIDTHS.into_iter().map(kernel).collect::<Result<Vec<_>>>()?;
        let heights = HEIGHTS.into_iter().filter(|_| options.features.has(Feature::QuantizedGemm));
        let quantized = heights.map(|rows| all.typed(&format!("linear_many_packed_r{rows}"), SHARED as u32));
        let clusters = kernels[0].max_active_clusters(THREADS, 2)?.max(1);
        let blocks = 2 * clusters as usize;
        let sums = || GpuMemory::new(context, blocks * LARGEST_TILE * size_of::<f32>(), "linear layers");
        Ok(Some(Self {
            element: options.element,
            kernels,
            quantized: quantized.collect::<Result<_>>()?,
            sum_splits: all.typed("sum_splits", 0)?.with_max_carveout()?,
            clusters,
            split_sums: (!options.batch_invariant).then(sums).transpose()?,
            tilings: BTreeMap::new(),
        }))
    }

    /// TMA needs rows that are a multiple of 16 bytes.
    pub fn supports(op: &LinearOp<'_>) -> bool {
        op.weight.ins().is_multiple_of(8)
    }

    /// True if this kernel beats both cuBLASLt and the GEMV chain, as measured on an H200.
    pub fn is_fastest(op: &LinearOp<'_>) -> bool {
        let LinearOp { x, rows, weight, epilogue: end, .. } = *op;
        let fastest = match rows {
            0..=16 => false,
            17..=GEMV_MAX_ROWS => weight.is_plain(),
            33..=128 | 193..=256 => true,
            // cuBLASLt has tiles that fit these row counts better.
            129..=192 | 257..=320 | 385..=448 if weight.is_plain() && end != Epilogue::Logits => false,
            // cuBLASLt is as fast, but does not fuse SwiGLU, and would autotune the logits GEMM while requests wait.
            _ => matches!(end, Epilogue::Swiglu | Epilogue::Logits),
        };
        fastest && Self::supports(op) && op.output_width().is_multiple_of(8) && x.deferred_norm.is_none()
    }

    /// True if [`run_quantized`](Self::run_quantized) is available.
    pub fn dequantizes(&self) -> bool {
        !self.quantized.is_empty()
    }

    /// Runs `op` with the compute-dtype weights at address `weights`. Returns true if it fused the RMSNorm `next`.
    pub fn run(&mut self, stream: &Stream, op: LinearOp<'_>, weights: u64, next: NextNorm<'_>) -> Result<bool> {
        let shape = self.shape(op);
        let blocks = self.blocks(stream);
        let tiling = self.tilings.entry(blocks).or_insert_with(|| TilingCache::new(blocks)).get(shape);
        let halved = op.epilogue == Epilogue::Swiglu || tiling.paired;
        let arguments = Arguments {
            weights: self.map(weights, (shape.features, shape.ins), tiling.features() >> usize::from(halved))?,
            x: self.map_input(op, tiling.rows)?,
            gemm: api::GemmSm90 {
                tile_rows: tiling.rows as u32,
                paired: tiling.paired.into(),
                stages: tiling.stages() as u32,
                band: tiling.band() as u32,
                wait_for_weights: (!op.weight.is_plain()).into(),
                ..self.layer(op, tiling.splits)
            },
        };
        let grid = Grid { cluster: tiling.cluster() as u32, ..Grid::new(tiling.grid(blocks), THREADS) };
        let kernel = self.kernels[tiling.width].with_shared(tiling.shared() as u32);
        // SAFETY: `op` was checked, the tensor maps end where x and the weights end, and the split-K sums fit.
        unsafe { kernel.launch_pdl_raw(stream, grid, (&raw const arguments).cast())? };
        self.reduce(stream, op, tiling.splits, next)
    }

    /// Like [`run`](Self::run), for the quantized weights of `op`, which `codes` describes.
    pub fn run_quantized(
        &self,
        stream: &Stream,
        op: LinearOp<'_>,
        codes: &QuantParams,
        next: NextNorm<'_>,
    ) -> Result<bool> {
        let shape = self.shape(op);
        let blocks = self.blocks(stream);
        let tiling = QuantizedTiling::best(shape, codes.form, blocks);
        let row_bytes = shape.ins.next_multiple_of(128) as u64 * u64::from(codes.form.bits) / 8;
        let weights = Tensor {
            address: op.weight.address(),
            dims: &[row_bytes / 2, shape.features as u64],
            strides: &[row_bytes],
            box_dims: &[32, 64],
            swizzle: Swizzle::None,
            promotion: 128,
        };
        let arguments = QuantizedArguments {
            gemm: Arguments {
                weights: TensorMap::new(self.element, &weights)?,
                x: self.map_input(op, tiling.rows())?,
                gemm: api::GemmSm90 {
                    tile_rows: tiling.rows() as u32,
                    stages: tiling.stages() as u32,
                    band: tiling.band() as u32,
                    ..self.layer(op, tiling.splits)
                },
            },
            quantization: api::GemmQuantization {
                scales: codes.scales.address(),
                unit: codes.unit,
                reserved: 0,
                coding: coding(self.element, codes.form),
            },
        };
        let kernel = self.quantized[tiling.height].with_shared(tiling.shared() as u32);
        // SAFETY: as in `run`; the scales were repacked for this shape.
        unsafe {
            kernel.launch_pdl_raw(stream, Grid::new(tiling.grid(blocks), THREADS), (&raw const arguments).cast())?
        };
        self.reduce(stream, op, tiling.splits, next)
    }

    /// The number of thread blocks that a launch may have.
    fn blocks(&self, stream: &Stream) -> usize {
        2 * stream.usable_clusters(self.clusters, 2) as usize
    }

    fn shape(&self, op: LinearOp<'_>) -> Shape {
        let width = op.output_width();
        let ragged = !(width | op.out.cols()).is_multiple_of(8);
        let may_split =
            self.split_sums.is_some() && op.epilogue == Epilogue::Add && !ragged && width <= MAX_REDUCE_WIDTH;
        Shape { rows: op.rows, ins: op.weight.ins(), features: op.weight.outs(), ragged, may_split }
    }

    /// The tensor map of a matrix in the compute dtype.
    fn map(&self, address: u64, (rows, cols): (usize, usize), box_rows: usize) -> Result<TensorMap> {
        let dims = &[cols as u64, rows as u64];
        let strides = &[(cols * self.element.size()) as u64];
        let box_dims = &[64, box_rows as u32];
        let swizzle = Swizzle::Bytes128;
        TensorMap::new(self.element, &Tensor { address, dims, strides, box_dims, swizzle, promotion: 128 })
    }

    /// Maps all rows of the buffer: loading unused rows is faster than TMA's out-of-bounds zero fill.
    fn map_input(&self, LinearOp { x, .. }: LinearOp<'_>, tile_rows: usize) -> Result<TensorMap> {
        assert!(x.deferred_norm.is_none(), "only the GEMV kernels can finish a deferred norm");
        self.map(x.address(), (x.rows(), x.cols()), tile_rows)
    }

    /// The kernel arguments that do not depend on the tile shape.
    fn layer(&self, op: LinearOp<'_>, splits: usize) -> api::GemmSm90 {
        let LinearOp { counts, rows, weight, bias, out, epilogue, .. } = op;
        let sums = self.split_sums.as_ref().filter(|_| splits > 1);
        let width = op.output_width();
        assert!(sums.is_none_or(|sums| splits * rows * width * 4 <= sums.len()), "split-K scratch is too small");
        api::GemmSm90 {
            bias: bias.map_or(0, Vector::address),
            out: sums.map_or(out.address(), GpuMemory::address),
            rows: counts,
            most_rows: rows as u32,
            in_features: weight.ins() as u32,
            results: width as u32,
            stride: out.cols() as u32,
            epilogue: if sums.is_some() { Epilogue::Logits } else { epilogue } as u32,
            splits: splits as u32,
            ..bytemuck::Zeroable::zeroed()
        }
    }

    /// Adds the split-K partial sums, if any, to the residual stream. Returns true if it also applied `next`.
    fn reduce(&self, stream: &Stream, op: LinearOp<'_>, splits: usize, next: NextNorm<'_>) -> Result<bool> {
        let Some(sums) = self.split_sums.as_ref().filter(|_| splits > 1) else { return Ok(false) };
        let LinearOp { counts, rows, out, .. } = op;
        let width = op.output_width();
        if let Some((norm, normed)) = next {
            assert!(
                norm.weight.len() == width && normed.cols() == width && rows <= normed.rows(),
                "RMSNorm: shape mismatch"
            );
        }
        let arguments = api::SplitKReduce {
            x: out.address(),
            sums: sums.address(),
            weight: next.map_or(0, |(norm, _)| norm.weight.address()),
            out: next.map_or(0, |(_, normed)| normed.address()),
            rows: counts,
            most_rows: rows as u32,
            cols: width as u32,
            splits: splits as u32,
            eps: next.map_or(0.0, |(norm, _)| norm.eps),
        };
        let grid = Grid::new(rows, width.div_ceil(REDUCE_PER_THREAD).next_multiple_of(32) as u32);
        // SAFETY: all buffers hold `rows` rows of `width` elements, as checked.
        unsafe { self.sum_splits.launch_pdl(stream, grid, &arguments)? };
        Ok(next.is_some())
    }
}
