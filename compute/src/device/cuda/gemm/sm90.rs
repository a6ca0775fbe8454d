//! Linear layers of many rows on Hopper, with what follows them: see `cuda/gemm/gemm_sm90.cu`.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::job::{End, Job, Next};
use super::tiling::{LARGEST_TILE, SHARED, Shape, Tilings, WIDTHS};
use crate::device::Result;
use crate::device::cuda::api;
use crate::device::cuda::buffer::{FEW_ROWS, Vector};
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels, Swizzle, Tensor, TensorMap};
use crate::device::cuda::driver::memory::GpuMemory;
use crate::device::cuda::driver::{Context, Stream};
use crate::device::cuda::element::Element;
use crate::device::cuda::options::CudaOptions;

/// Threads of a block.
const THREADS: u32 = 320;
/// Elements of a row that a thread of `sum_splits` has, and all its threads.
const SUMMED: usize = 8;
const MOST_SUMMED: usize = 1024 * SUMMED;

/// What the kernel takes.
#[repr(C, align(128))]
struct Arguments {
    weights: TensorMap,
    x: TensorMap,
    product: api::LinearMany,
}

/// The kernels.
pub struct Dense {
    element: Element,
    /// For each of the [`WIDTHS`].
    kernels: Vec<Kernel>,
    sum_splits: Kernel,
    /// That are resident at once.
    blocks: usize,
    /// A tile of f32 for each of them; `None`: no sums are split.
    sums: Option<GpuMemory>,
    tilings: Tilings,
}

impl Dense {
    /// `None` where the GPU is no Hopper.
    pub fn new(context: &Arc<Context>, all: &Kernels, options: &CudaOptions) -> Result<Option<Self>> {
        if context.properties().capability != (9, 0) {
            return Ok(None);
        }
        let kernel = |(features, depth)| all.typed(&format!("linear_many_n{features}_d{depth}"), SHARED as u32);
        let kernels = WIDTHS.into_iter().map(kernel).collect::<Result<Vec<_>>>()?;
        let blocks = 2 * kernels[0].clusters(THREADS, 2)?.max(1) as usize;
        let sums = || GpuMemory::new(context, blocks * LARGEST_TILE * size_of::<f32>(), "linear layers");
        Ok(Some(Self {
            element: options.element,
            kernels,
            sum_splits: all.typed("sum_splits", 0)?.beside_others()?,
            blocks,
            sums: (!options.batch_invariant).then(sums).transpose()?,
            tilings: Tilings::new(blocks),
        }))
    }

    /// Whether the copy engine can bring its rows.
    pub fn takes(job: &Job<'_>) -> bool {
        job.weight.ins().is_multiple_of(8)
    }

    /// Whether it is done sooner than by the matrix library, or by the kernel for few rows; on an H200.
    pub fn is_fastest(job: &Job<'_>) -> bool {
        let Job { x, rows, weight, end, .. } = *job;
        let fastest = match rows {
            0..=16 => false,
            17..=FEW_ROWS => weight.is_plain(),
            33..=128 | 193..=256 => true,
            // The library has tiles that fit these better.
            129..=192 | 257..=320 | 385..=448 if weight.is_plain() && end != End::Logits => false,
            // It is as fast, but does not do SwiGLU, and would choose its algorithm for logits while answers wait.
            _ => matches!(end, End::Swiglu | End::Logits),
        };
        fastest && Self::takes(job) && job.results().is_multiple_of(8) && x.unscaled.is_none()
    }

    /// Runs a job whose weights lie at `weights` in the working precision; true where that made the norm too.
    pub fn run(&mut self, stream: &Stream, job: Job<'_>, weights: u64, next: Next<'_>) -> Result<bool> {
        let Job { counts, x, rows, weight, bias, out, end } = job;
        assert!(x.unscaled.is_none(), "only the kernel for few rows scales its input");
        let (ins, features, results) = (weight.ins(), weight.outs(), job.results());
        let ragged = !(results | out.cols()).is_multiple_of(8);
        let sums = self.sums.as_ref().filter(|_| end == End::Add && !ragged && results <= MOST_SUMMED);
        let tiling = self.tilings.of(Shape { rows, ins, features, ragged, may_split: sums.is_some() });
        let sums = sums.filter(|_| tiling.splits > 1);
        assert!(sums.is_none_or(|sums| tiling.splits * rows * results * 4 <= sums.len()), "room for split sums");
        let map = |address, lines: usize, piece: usize, halved: bool| {
            let (dims, strides) = (&[ins as u64, lines as u64], &[(ins * self.element.size()) as u64]);
            let (piece, swizzle) = (&[64, piece as u32 >> u32::from(halved)], Swizzle::Bytes128);
            TensorMap::new(self.element, &Tensor { address, dims, strides, piece, swizzle, promotion: 128 })
        };
        let arguments = Arguments {
            weights: map(weights, features, tiling.features(), end == End::Swiglu || tiling.paired)?,
            // Rows that are not in use come sooner than zeros from outside of a map.
            x: map(x.address(), x.rows(), tiling.rows, false)?,
            product: api::LinearMany {
                bias: bias.map_or(0, Vector::address),
                out: sums.map_or(out.address(), GpuMemory::address),
                rows: counts,
                most_rows: rows as u32,
                in_features: ins as u32,
                results: results as u32,
                stride: out.cols() as u32,
                end: if sums.is_some() { End::Logits } else { end } as u32,
                tile_rows: tiling.rows as u32,
                splits: tiling.splits as u32,
                paired: tiling.paired.into(),
                stages: tiling.stages() as u32,
                band: tiling.band() as u32,
                widened: (!weight.is_plain()).into(),
                reserved: 0,
            },
        };
        let grid = Grid { cluster: tiling.cluster() as u32, ..Grid::new(tiling.grid(self.blocks), THREADS) };
        let kernel = self.kernels[tiling.width].with_shared(tiling.shared() as u32);
        // SAFETY: the job was checked, and the maps end where x and the weights do; split sums have room.
        unsafe { kernel.overlap_raw(stream, grid, (&raw const arguments).cast())? };
        let Some(sums) = sums else { return Ok(false) };
        if let Some((norm, normed)) = next {
            assert!(norm.weight.len() == results && normed.cols() == results && rows <= normed.rows(), "a norm");
        }
        let arguments = api::SumSplits {
            x: out.address(),
            sums: sums.address(),
            weight: next.map_or(0, |(norm, _)| norm.weight.address()),
            out: next.map_or(0, |(_, normed)| normed.address()),
            rows: counts,
            most_rows: rows as u32,
            cols: results as u32,
            splits: tiling.splits as u32,
            eps: next.map_or(0.0, |(norm, _)| norm.eps),
        };
        let grid = Grid::new(rows, results.div_ceil(SUMMED).next_multiple_of(32) as u32);
        // SAFETY: all have `rows` rows of `results`, as checked.
        unsafe { self.sum_splits.overlap(stream, grid, &arguments)? };
        Ok(next.is_some())
    }
}
