//! Linear layers with FP8 weights, which stay FP8 in the GPU's memory. Kernels of our own
//! widen them in registers for few rows: on Hopper those of the chain (`gemm/chain.rs`), else
//! one that is here. Many rows become FP8 too, with scales found at once, and the matrix
//! library multiplies both; where it cannot, or is not to, a matrix is widened as a whole. What
//! is made for the library lies in room that all matrices share.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::cublaslt::{Blas, Factors, Into, Product, Scales};
use super::fp8_trial::{Trial, Way};
use super::job::{End, Job};
use super::load::Loader;
use crate::device::cuda::api;
use crate::device::cuda::buffer::{Fp8Scales, Layout, Matrix, Vector};
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::{GpuMemory, Pinned};
use crate::device::cuda::driver::{Context, Stream};
use crate::device::cuda::element::Element;
use crate::device::tensor::{DType, RawTensor};
use crate::device::{DeviceError, Result, fp8};

/// Features of a brick.
const BRICK: usize = 16;
/// Elements of `in` that share a scale where a row has several, and to which `in` is
/// filled up (`cuda/gemm/fp8.cuh`).
const BLOCK: usize = 128;
/// Elements that the kernels take at once.
const RUN: usize = 16;

/// Rows of `linear_fp8`, its threads and bytes of shared memory.
const FEW: (usize, u32, u32) = (8, 256, 114_688);
/// Most bricks of a block of it, for each of its kernels.
const FEW_BRICKS: [usize; 2] = [4, 14];
/// Times that it may run for the rows of one product: each time it reads a byte a weight, and
/// widening a matrix and multiplying then moves five.
const TIMES: usize = 4;
/// Up to so many sums of a product are scaled by a kernel of ours. With scales the matrix library has tiles of
/// 128 × 128 alone, too few of them for all multiprocessors.
const FEW_SUMS: usize = 1 << 20;

/// The kernels, and the room for what the matrix library is given.
pub struct Fp8 {
    context: Arc<Context>,
    element: Element,
    /// By most bricks; with one scale a row and with several. None where the GPU has
    /// too little shared memory.
    few: [[Option<Kernel>; 2]; 2],
    widen: Kernel,
    narrow: Kernel,
    scale: Kernel,
    /// What that scales.
    sums: Option<GpuMemory>,
    /// Rows are made FP8 for the matrix library: for weights with a scale a feature, and with
    /// several.
    narrows: [bool; 2],
    /// Rows of a product, most.
    max_rows: usize,
    scratch: Option<GpuMemory>,
    /// The chain takes every matrix that was loaded.
    chained: bool,
    /// Of each [`Way`].
    trials: [Trial; 3],
    /// Set to 1 by a code that is no number.
    flag: GpuMemory,
}

impl Fp8 {
    /// Finds the kernels, for products of `max_rows` rows at most. `narrows` says for which
    /// [`Factors`] the matrix library is to be given FP8: those with a scale a row, and blocks.
    pub fn new(
        context: &Arc<Context>,
        kernels: &Kernels,
        stream: &Stream,
        element: Element,
        max_rows: usize,
        narrows: [bool; 2],
    ) -> Result<Self> {
        let few = |bricks: usize, blocks: &str| {
            let fits = FEW.2 <= context.properties().shared_memory;
            fits.then(|| kernels.typed(&format!("linear_fp8{blocks}_b{bricks}"), FEW.2)).transpose()
        };
        let [a, b] = FEW_BRICKS;
        let flag = GpuMemory::new(context, 4, "weights")?;
        flag.fill(stream, 0)?;
        Ok(Self {
            context: context.clone(),
            element,
            few: [[few(a, "")?, few(a, "_blocks")?], [few(b, "")?, few(b, "_blocks")?]],
            widen: kernels.typed("widen_fp8", 0)?,
            narrow: kernels.typed("narrow_rows", 0)?,
            scale: kernels.typed("scale_sums", 0)?,
            sums: None,
            narrows,
            max_rows,
            scratch: None,
            chained: true,
            trials: Default::default(),
            flag,
        })
    }

    /// Whether any matrix is FP8.
    pub fn used(&self) -> bool {
        self.scratch.is_some()
    }

    /// Whether the chain's kernel takes all matrices that are FP8.
    pub fn is_chained(&self) -> bool {
        self.chained
    }

    /// What came of trying a way to multiply.
    pub fn tried(&mut self, way: Way, trial: Trial) {
        self.trials[way as usize] = trial;
    }

    /// A way failed or was off: from now on the slower one is taken.
    pub fn refused(&mut self, way: Way, error: &DeviceError) {
        tracing::warn!(?way, %error, "FP8 weights are multiplied in a slower way");
        self.tried(way, Trial::Failed);
    }

    /// What came of trying it.
    pub fn trial(&self, way: Way) -> Trial {
        self.trials[way as usize]
    }

    /// Whether it may be relied on.
    pub fn has_held(&self, way: Way) -> bool {
        self.trial(way) == Trial::Held
    }

    /// How so many rows are made FP8 for a matrix, if they are.
    pub fn narrows(&self, rows: usize, weight: &Matrix) -> Option<Way> {
        // The library wants fours, of rows with block scales too.
        let scales = weight.fp8().filter(|_| weight.outs().is_multiple_of(BRICK) && rows.is_multiple_of(4))?;
        let [codes, blocks] = self.narrows;
        match scales.cols {
            1 => codes.then_some(Way::Codes),
            // Of several the library knows these.
            _ => (blocks && 1 << scales.shift == BLOCK).then_some(Way::Blocks),
        }
    }

    /// Begins to load a matrix whose parts are all FP8.
    pub fn load(
        &mut self,
        loader: &mut Loader,
        stream: &Stream,
        kernels: &Kernels,
        parts: &[RawTensor<'_>],
    ) -> Result<Matrix> {
        let ins = parts.first().map_or(0, |p| p.cols);
        let outs = parts.iter().map(|p| p.rows).sum::<usize>();
        if !ins.is_multiple_of(RUN) || ins == 0 {
            let problem = format!("CUDA: FP8 weights of {ins} input features; a multiple of {RUN}");
            return Err(DeviceError::Unsupported(problem));
        }
        parts.iter().try_for_each(fp8::check_scales)?;
        let pitch = ins.next_multiple_of(BLOCK);
        let narrowed =
            self.narrows.contains(&true).then(|| self.codes_bytes(pitch) + self.max_rows * pitch.div_ceil(BLOCK) * 4);
        self.reserve(narrowed.unwrap_or(0).max(outs * ins * self.element.size()))?;
        if self.sums.is_none() {
            self.sums = Some(GpuMemory::new(&self.context, FEW_SUMS * 4, "activations")?);
        }
        self.chained &= ins == pitch && outs.is_multiple_of(4);
        let memory = Arc::new(GpuMemory::new(&self.context, outs.next_multiple_of(BRICK) * pitch, "weights")?);
        // What fills rows up, and the last brick.
        memory.fill(stream, 0)?;
        let kernel = kernels.plain("pack_fp8", 0)?;
        let mut at = 0;
        for part in parts {
            loader.load_fp8(stream, kernel, part, &memory, at, self.flag.address())?;
            at += part.rows * part.cols;
        }
        let scales = self.load_scales(stream, parts, ins, outs)?;
        Ok(Matrix::new(memory, outs, ins, Layout::Fp8(scales)))
    }

    /// The parts' scales, one after another: one for each feature, or for each [`BLOCK`] of `in` and as
    /// many features, if all parts' can share them, else fewer. The matrix library wants them so.
    fn load_scales(&self, stream: &Stream, parts: &[RawTensor<'_>], ins: usize, outs: usize) -> Result<Fp8Scales> {
        let mut all = Vec::new();
        let (mut start, mut shift, mut several) = (0usize, BLOCK.trailing_zeros(), false);
        for part in parts {
            let Some(scales) = part.scales else { unreachable!("checked before") };
            let (rows, cols) = scales.block;
            several |= cols < ins;
            if cols < ins && cols != BLOCK {
                let problem = format!("CUDA: FP8 scales of {cols} input features; {BLOCK}, or all");
                return Err(DeviceError::Unsupported(problem));
            }
            shift = shift.min(start.trailing_zeros());
            if rows < part.rows {
                shift = shift.min(rows.trailing_zeros());
            }
            all.push((start, scales));
            start += part.rows;
        }
        let cols = if several { ins.div_ceil(BLOCK).next_multiple_of(4) } else { 1 };
        let shift = if several { shift } else { 0 };
        let mut values: Vec<f32> = Vec::new();
        for feature in (0..outs).step_by(1 << shift) {
            let found = all.iter().rev().find(|(start, _)| *start <= feature);
            let Some((start, scales)) = found else { unreachable!("the first starts at 0") };
            let row = scales.row(feature - start, ins);
            values.extend((0..cols).map(|block| row[block.min(row.len() - 1)]));
        }
        let bytes: &[u8] = bytemuck::cast_slice(&values);
        let mut staging = Pinned::new(&self.context, bytes.len())?;
        staging.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
        let memory = GpuMemory::new(&self.context, bytes.len(), "weights")?;
        memory.upload(stream, 0, &staging, 0..bytes.len())?;
        stream.synchronize()?;
        Ok(Fp8Scales { memory, shift, cols: cols as u32 })
    }

    /// Bytes of the most rows as codes.
    fn codes_bytes(&self, pitch: usize) -> usize {
        (self.max_rows * pitch).next_multiple_of(256)
    }

    /// So much room for what the matrix library is given.
    fn reserve(&mut self, bytes: usize) -> Result<()> {
        if self.scratch.as_ref().is_none_or(|s| s.len() < bytes) {
            self.context.synchronize()?;
            self.scratch = None;
            self.scratch = Some(GpuMemory::new(&self.context, bytes, "FP8 products")?);
        }
        Ok(())
    }

    /// Whether all codes that were loaded are numbers.
    pub fn check(&self, stream: &Stream) -> Result<()> {
        if !self.used() {
            return Ok(());
        }
        let mut found = Pinned::new(&self.context, 4)?;
        self.flag.download(stream, 0, &mut found, 0..4)?;
        stream.synchronize()?;
        match found.bytes()[..4] {
            [0, 0, 0, 0] => Ok(()),
            _ => Err(DeviceError::Unsupported("an FP8 weight that is not a number".into())),
        }
    }

    /// The kernel for a matrix, and the bricks of its blocks.
    fn kernel(&self, weight: &Matrix, end: End) -> Option<(Kernel, usize)> {
        let bricks = self.bricks(weight, end);
        let i = FEW_BRICKS.iter().position(|most| bricks <= *most)?;
        self.few[i][usize::from(weight.fp8()?.cols > 1)].map(|kernel| (kernel, bricks))
    }

    /// Whether [`run`](Self::run) does a product.
    pub fn takes(&self, Job { rows, weight, x, end, .. }: Job<'_>) -> bool {
        let outs = if end == End::Swiglu { 2 * BRICK } else { 1 };
        rows <= TIMES * FEW.0
            && x.cols().is_multiple_of(8)
            && weight.outs().is_multiple_of(outs)
            && self.kernel(weight, end).is_some()
    }

    /// Bricks of a block of `linear_fp8`: as many as give each multiprocessor one
    /// block, or two, or more.
    fn bricks(&self, weight: &Matrix, end: End) -> usize {
        let together = if end == End::Swiglu { 2 } else { 1 };
        let all = weight.outs().div_ceil(BRICK * together);
        let blocks = self.context.properties().multiprocessors as usize;
        let most = FEW_BRICKS[1] / together;
        let waves = all.div_ceil(blocks * most);
        all.div_ceil(blocks * waves.max(1)).max(1) * together
    }

    /// `out (+)= x · Wᵀ (+ bias)` of `rows` rows, as `end` says.
    pub fn run(&self, stream: &Stream, job: Job<'_>) -> Result<()> {
        let Job { counts, x, rows, weight, bias, out, end } = job;
        let Some(scales) = weight.fp8() else { unreachable!("as `takes` said") };
        assert!(x.unscaled.is_none(), "only the chain's kernel scales its input");
        let width = job.results();
        assert!(out.cols() == width, "a product of its size");
        let out_size = if out.is_single() { 4 } else { self.element.size() };
        let Some((kernel, bricks)) = self.kernel(weight, end) else { unreachable!("as `takes` said") };
        for first in (0..rows).step_by(FEW.0) {
            let arguments = api::LinearFp8 {
                weights: weight.address(),
                scales: scales.memory.address(),
                x: x.address() + (first * x.cols() * self.element.size()) as u64,
                bias: bias.map_or(0, Vector::address),
                out: out.address() + (first * width * out_size) as u64,
                rows: counts,
                first: first as u32,
                x_stride: x.cols() as u32,
                in_features: weight.ins() as u32,
                out_features: weight.outs() as u32,
                scale_shift: scales.shift,
                scale_cols: scales.cols,
                end: end as u32,
                bricks: bricks as u32,
            };
            let grid = Grid::new(weight.outs().div_ceil(BRICK).div_ceil(bricks), FEW.1);
            // SAFETY: the matrix is of these features, packed; x and out have `rows`
            // rows (the caller has checked), of which the kernel takes those in use.
            unsafe { kernel.overlap(stream, grid, &arguments)? };
        }
        Ok(())
    }

    /// Makes rows FP8 for the matrix library to multiply with `weight`, as `product` of the working
    /// precision says: what it is then. `None` where that is not done.
    pub fn narrow(&self, stream: &Stream, counts: u64, weight: &Matrix, product: &Product) -> Result<Option<Product>> {
        let (Some(scales), Some(scratch)) = (weight.fp8(), &self.scratch) else { return Ok(None) };
        let way =
            self.narrows(product.rows, weight).filter(|way| self.has_held(*way) && product.x_stride.is_multiple_of(8));
        let Some(way) = way else { return Ok(None) };
        let blocks = way == Way::Blocks;
        let (rows, pitch) = (product.rows, weight.ins().next_multiple_of(BLOCK));
        assert!(rows <= self.max_rows, "rows of a product");
        let x = Scales { w: scales.memory.address(), x: scratch.address() + self.codes_bytes(pitch) as u64 };
        let arguments = api::NarrowRows {
            x: product.x,
            codes: scratch.address(),
            scales: x.x,
            rows: counts,
            x_stride: product.x_stride as u32,
            in_features: weight.ins() as u32,
            all_rows: if blocks { rows as u32 } else { 0 },
            reserved: 0,
        };
        // SAFETY: x has these rows; room for them and their scales was made with the matrix.
        unsafe { self.narrow.overlap(stream, Grid::new(rows, 256), &arguments)? };
        let factors = if blocks { Factors::Blocks } else { Factors::Codes };
        let (w, codes) = (weight.address(), scratch.address());
        Ok(Some(Product { ins: pitch, w, x: codes, x_stride: pitch, factors, scales: x, ..*product }))
    }

    /// Has the matrix library compute what [`narrow`](Self::narrow) gave.
    pub fn multiply(&self, stream: &Stream, blas: &mut Blas, counts: u64, product: &Product) -> Result<()> {
        let Product { rows, outs, out, out_stride, into, factors, scales, .. } = *product;
        let is_few = factors == Factors::Codes && rows * outs <= FEW_SUMS && out_stride.is_multiple_of(4);
        let Some(sums) = self.sums.as_ref().filter(|_| is_few) else { return blas.run(stream, product) };
        let sums = sums.address();
        blas.run(
            stream,
            &Product { out: sums, out_stride: outs, into: Into::Single, factors: Factors::Bare, ..*product },
        )?;
        let arguments = api::ScaleSums {
            sums,
            of_rows: scales.x,
            of_outs: scales.w,
            out,
            rows: counts,
            out_features: outs as u32,
            out_stride: out_stride as u32,
            single: (into != Into::Working).into(),
            adds: (into == Into::AddSingle).into(),
        };
        // SAFETY: there is room for the sums, as checked; all else is the product's.
        unsafe { self.scale.overlap(stream, Grid::new((rows * outs).div_ceil(4 * 256), 256), &arguments) }
    }

    /// The address of a matrix in the working precision: its own, or that of the room
    /// into which it is widened.
    pub fn wide(&self, stream: &Stream, weight: &Matrix) -> Result<u64> {
        let Some(scales) = weight.fp8() else { return Ok(weight.address()) };
        let Some(scratch) = &self.scratch else { unreachable!("made when the matrix was loaded") };
        self.widen_into(stream, weight, scales, scratch, 0)?;
        Ok(scratch.address())
    }

    /// Writes a matrix in the working precision to element `at` of `out`.
    fn widen_into(
        &self,
        stream: &Stream,
        weight: &Matrix,
        scales: &Fp8Scales,
        out: &GpuMemory,
        at: usize,
    ) -> Result<()> {
        let size = self.element.size();
        assert!((at + weight.outs() * weight.ins()) * size <= out.len(), "room for a widened matrix");
        let arguments = api::WidenFp8 {
            weights: weight.address(),
            scales: scales.memory.address(),
            out: out.address() + (at * size) as u64,
            in_features: weight.ins() as u32,
            out_features: weight.outs() as u32,
            scale_shift: scales.shift,
            scale_cols: scales.cols,
        };
        let grid = Grid::new((weight.outs() * weight.ins()).div_ceil(256 * RUN).min(8192), 256);
        // SAFETY: the matrix is of these features, and `out` has room for it.
        unsafe { self.widen.overlap(stream, grid, &arguments) }
    }

    /// Loads the FP8 part of a matrix that has others too, in the working precision,
    /// to element `at` of `out`.
    pub fn load_widened(
        &mut self,
        loader: &mut Loader,
        stream: &Stream,
        kernels: &Kernels,
        part: &RawTensor<'_>,
        out: &GpuMemory,
        at: usize,
    ) -> Result<()> {
        let matrix = self.load(loader, stream, kernels, std::slice::from_ref(part))?;
        loader.settle(stream)?;
        if let Some(scales) = matrix.fp8() {
            self.widen_into(stream, &matrix, scales, out, at)?;
        }
        // The matrix goes when this returns.
        stream.synchronize()
    }
}

/// Whether a part is FP8 as the kernels take it: with scales for fewer elements of a row
/// (MXFP8) it is widened before it comes here.
pub fn is_fp8(part: &RawTensor<'_>) -> bool {
    part.dtype == DType::F8E4m3 && part.scales.is_none_or(|scales| scales.block.1 >= BLOCK.min(part.cols))
}
