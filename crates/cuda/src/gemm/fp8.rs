//! Linear layers whose weights stay FP8 in GPU memory. For few rows, our GEMV kernels dequantize them in registers: the
//! GEMV chain (`gemm/chain.rs`) on Hopper, otherwise the kernel here. For many rows, the activations are quantized to
//! FP8 with dynamic scales and cuBLASLt runs an FP8 GEMM; if that is unsupported or disabled, the whole matrix is
//! dequantized first. Quantized activations and dequantized weights share one scratch buffer.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{DeviceError, Result, fp8};

use super::cublaslt::{CublasLt, Gemm, Operands, OutputMode, Scales};
use super::fp8_trial::{Fp8Path, Trial};
use super::job::{Epilogue, LinearOp};
use super::load::Loader;
use crate::api;
use crate::buffer::{Fp8Scales, Layout, Matrix, Vector};
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::{GpuMemory, Pinned};
use crate::driver::{Context, Stream};
use crate::element::Element;

/// Output features per brick, the GEMV kernel's unit of work.
const BRICK: usize = 16;
/// Input features per block scale. Rows are padded to a multiple of it (`cuda/gemm/fp8.cuh`).
const BLOCK: usize = 128;
/// Elements per vectorized access.
const RUN: usize = 16;

/// Rows, threads and bytes of shared memory per pipeline stage of the GEMV kernel `linear_fp8`.
const GEMV: (usize, u32, u32) = (8, 256, 16 << 10);
/// Maximum bricks (16 output features each) per thread block, for each instantiation of the GEMV kernel.
const GEMV_BRICKS: [usize; 2] = [4, 14];
/// Maximum GEMV passes per layer. Each reads one byte per weight, whereas dequantizing followed by a GEMM moves five.
const MAX_PASSES: usize = 4;
/// Up to this many outputs, cuBLASLt runs an unscaled GEMM and our kernel applies the scales. Its scaled GEMM has only
/// 128 × 128 tiles, too few to fill all SMs.
const MAX_UNSCALED_OUTPUTS: usize = 1 << 20;

/// The kernels for FP8 weights, and their scratch buffers.
pub struct Fp8Linear {
    context: Arc<Context>,
    element: Element,
    /// Indexed by [`GEMV_BRICKS`], then by per-row or block scales.
    gemv: [[Kernel; 2]; 2],
    dequantize: Kernel,
    quantize_activations: Kernel,
    scale: Kernel,
    /// The unscaled GEMM output, which `scale` reads.
    sums: Option<GpuMemory>,
    /// Enables FP8 GEMM in cuBLASLt, for weights with per-feature scales and with block scales.
    fp8_activations: [bool; 2],
    max_rows: usize,
    scratch: Option<GpuMemory>,
    /// The GEMV chain supports every FP8 matrix loaded so far.
    chained: bool,
    /// Indexed by [`Fp8Path`].
    trials: [Trial; 3],
    /// Set to 1 when a NaN weight is loaded.
    nan_flag: GpuMemory,
}

impl Fp8Linear {
    /// `fp8_activations` enables FP8 GEMM in cuBLASLt, for weights with per-feature scales and with block scales.
    pub fn new(
        context: &Arc<Context>,
        kernels: &Kernels,
        stream: &Stream,
        element: Element,
        max_rows: usize,
        fp8_activations: [bool; 2],
    ) -> Result<Self> {
        // Mirrors `STAGES` in `cuda/gemm/gemv_fp8.cu`.
        let shared = GEMV.2 * if kernels.code().is_hopper() { 7 } else { 5 };
        let gemv = |bricks: usize, blocks: &str| kernels.typed(&format!("linear_fp8{blocks}_b{bricks}"), shared);
        let [a, b] = GEMV_BRICKS;
        let nan_flag = GpuMemory::new(context, 4, "weights")?;
        nan_flag.fill(stream, 0)?;
        Ok(Self {
            context: context.clone(),
            element,
            gemv: [[gemv(a, "")?, gemv(a, "_blocks")?], [gemv(b, "")?, gemv(b, "_blocks")?]],
            dequantize: kernels.typed("widen_fp8", 0)?,
            quantize_activations: kernels.typed("narrow_rows", 0)?,
            scale: kernels.typed("scale_sums", 0)?,
            sums: None,
            fp8_activations,
            max_rows,
            scratch: None,
            chained: true,
            trials: Default::default(),
            nan_flag,
        })
    }

    /// True if any FP8 matrix was loaded.
    pub fn used(&self) -> bool {
        self.scratch.is_some()
    }

    pub fn is_chained(&self) -> bool {
        self.chained
    }

    pub fn set_trial(&mut self, path: Fp8Path, trial: Trial) {
        self.trials[path as usize] = trial;
    }

    /// Falls back to a slower path from now on, because `path` failed or gave a wrong result.
    pub fn disable_path(&mut self, path: Fp8Path, error: &DeviceError) {
        tracing::warn!(?path, %error, "a fast FP8 GEMM path failed; falling back to a slower one");
        self.set_trial(path, Trial::Failed);
    }

    pub fn trial(&self, path: Fp8Path) -> Trial {
        self.trials[path as usize]
    }

    pub fn has_passed(&self, path: Fp8Path) -> bool {
        self.trial(path) == Trial::Passed
    }

    /// The cuBLASLt FP8 path for `rows` rows of this layer, if there is one.
    pub fn cublaslt_path(&self, rows: usize, weight: &Matrix) -> Option<Fp8Path> {
        // cuBLASLt needs dimensions that are multiples of 4; with block scales, that includes the rows.
        let scales = weight.fp8().filter(|_| weight.outs().is_multiple_of(BRICK) && rows.is_multiple_of(4))?;
        let [codes, blocks] = self.fp8_activations;
        match scales.cols {
            1 => codes.then_some(Fp8Path::Codes),
            // cuBLASLt supports only 128 × 128 blocks.
            _ => (blocks && 1 << scales.shift == BLOCK).then_some(Fp8Path::Blocks),
        }
    }

    /// Starts loading a matrix that is stacked from FP8 tensors only.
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
            let problem = format!("CUDA: FP8 weights have {ins} input features, which is not a multiple of {RUN}");
            return Err(DeviceError::Unsupported(problem));
        }
        parts.iter().try_for_each(fp8::check_scales)?;
        let pitch = ins.next_multiple_of(BLOCK);
        let activation_bytes = self
            .fp8_activations
            .contains(&true)
            .then(|| self.codes_bytes(pitch) + self.max_rows * pitch.div_ceil(BLOCK) * 4);
        self.reserve(activation_bytes.unwrap_or(0).max(outs * ins * self.element.size()))?;
        if self.sums.is_none() {
            self.sums = Some(GpuMemory::new(&self.context, MAX_UNSCALED_OUTPUTS * 4, "activations")?);
        }
        self.chained &= ins == pitch && outs.is_multiple_of(4);
        let memory = Arc::new(GpuMemory::new(&self.context, outs.next_multiple_of(BRICK) * pitch, "weights")?);
        // Zero the padding at the end of each row and after the last output feature.
        memory.fill(stream, 0)?;
        let kernel = kernels.plain("pack_fp8", 0)?;
        let mut at = 0;
        for part in parts {
            loader.load_fp8(stream, kernel, part, &memory, at, self.nan_flag.address())?;
            at += part.rows * part.cols;
        }
        let scales = self.load_scales(stream, parts, ins, outs)?;
        Ok(Matrix::new(memory, outs, ins, Layout::Fp8(scales)))
    }

    /// Uploads the stacked tensors' scales in cuBLASLt's layout: one per output feature, or one per [`BLOCK`] input and
    /// [`BLOCK`] output features. A scale spans fewer output features if the tensors' boundaries require it.
    fn load_scales(&self, stream: &Stream, parts: &[RawTensor<'_>], ins: usize, outs: usize) -> Result<Fp8Scales> {
        let mut all = Vec::new();
        let mut start = 0usize;
        let mut shift = BLOCK.trailing_zeros();
        let mut blockwise = false;
        for part in parts {
            let Some(scales) = part.scales else { unreachable!("`check_scales` requires scales") };
            let (rows, cols) = scales.block;
            blockwise |= cols < ins;
            if cols < ins && cols != BLOCK {
                let problem = format!("CUDA: FP8 scales cover {cols} input features; must be {BLOCK} or a whole row");
                return Err(DeviceError::Unsupported(problem));
            }
            shift = shift.min(start.trailing_zeros());
            if rows < part.rows {
                shift = shift.min(rows.trailing_zeros());
            }
            all.push((start, scales));
            start += part.rows;
        }
        let cols = if blockwise { ins.div_ceil(BLOCK).next_multiple_of(4) } else { 1 };
        let shift = if blockwise { shift } else { 0 };
        let mut values: Vec<f32> = Vec::new();
        for feature in (0..outs).step_by(1 << shift) {
            let found = all.iter().rev().find(|(start, _)| *start <= feature);
            let Some((start, scales)) = found else { unreachable!("the first part starts at 0") };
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

    /// Size in bytes of `max_rows` rows of FP8 activations.
    fn codes_bytes(&self, pitch: usize) -> usize {
        (self.max_rows * pitch).next_multiple_of(256)
    }

    /// Grows the scratch buffer to at least `bytes`.
    fn reserve(&mut self, bytes: usize) -> Result<()> {
        if self.scratch.as_ref().is_none_or(|s| s.len() < bytes) {
            // Freeing waits for the kernels that use the old buffer.
            self.scratch = None;
            self.scratch = Some(GpuMemory::new(&self.context, bytes, "FP8 GEMM scratch")?);
        }
        Ok(())
    }

    /// Fails if any loaded FP8 weight is NaN.
    pub fn check(&self, stream: &Stream) -> Result<()> {
        if !self.used() {
            return Ok(());
        }
        let mut found = Pinned::new(&self.context, 4)?;
        self.nan_flag.download(stream, 0, &mut found, 0..4)?;
        // The weights that replace these start afresh.
        self.nan_flag.fill(stream, 0)?;
        stream.synchronize()?;
        match found.bytes()[..4] {
            [0, 0, 0, 0] => Ok(()),
            _ => Err(DeviceError::Unsupported("FP8 weights contain NaN".into())),
        }
    }

    /// The GEMV kernel for a matrix, and its bricks (groups of 16 output features) per thread block.
    fn kernel(&self, weight: &Matrix, end: Epilogue) -> Option<(Kernel, usize)> {
        let bricks = self.bricks(weight, end);
        let i = GEMV_BRICKS.iter().position(|most| bricks <= *most)?;
        Some((self.gemv[i][usize::from(weight.fp8()?.cols > 1)], bricks))
    }

    /// True if [`run`](Self::run) can run this layer.
    pub fn supports(&self, LinearOp { rows, weight, x, epilogue: end, .. }: LinearOp<'_>) -> bool {
        let outs = if end == Epilogue::Swiglu { 2 * BRICK } else { 1 };
        rows <= MAX_PASSES * GEMV.0
            && x.cols().is_multiple_of(8)
            && weight.outs().is_multiple_of(outs)
            && self.kernel(weight, end).is_some()
    }

    /// Bricks (16 output features each) per thread block of `linear_fp8`, so that the grid fills whole waves of SMs.
    fn bricks(&self, weight: &Matrix, end: Epilogue) -> usize {
        let together = if end == Epilogue::Swiglu { 2 } else { 1 };
        let all = weight.outs().div_ceil(BRICK * together);
        let blocks = self.context.properties().multiprocessors as usize;
        let most = GEMV_BRICKS[1] / together;
        let waves = all.div_ceil(blocks * most);
        all.div_ceil(blocks * waves.max(1)).max(1) * together
    }

    /// GEMV, with one launch per eight rows.
    pub fn run(&self, stream: &Stream, op: LinearOp<'_>) -> Result<()> {
        let LinearOp { counts, x, rows, weight, bias, out, epilogue: end } = op;
        let Some(scales) = weight.fp8() else { unreachable!("`supports` checked that the weights are FP8") };
        assert!(x.deferred_norm.is_none(), "only the GEMV chain can finish a deferred norm");
        let width = op.output_width();
        assert!(out.cols() == width, "output buffer has the wrong width");
        let out_size = if out.is_f32() { 4 } else { self.element.size() };
        let Some((kernel, bricks)) = self.kernel(weight, end) else { unreachable!("`supports` found a kernel") };
        for first in (0..rows).step_by(GEMV.0) {
            let arguments = api::GemvFp8 {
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
                epilogue: end as u32,
                bricks: bricks as u32,
            };
            let grid = Grid::new(weight.outs().div_ceil(BRICK).div_ceil(bricks), GEMV.1);
            // SAFETY: the matrix was packed for this shape; the caller checked that x and out hold `rows` rows, of
            // which the kernel touches only those in use.
            unsafe { kernel.launch_pdl(stream, grid, &arguments)? };
        }
        Ok(())
    }

    /// Quantizes the activations of `gemm` to FP8 and returns the equivalent FP8 GEMM, or `None` if no validated FP8
    /// path applies.
    pub fn quantize_activations(
        &self,
        stream: &Stream,
        counts: u64,
        weight: &Matrix,
        gemm: &Gemm,
    ) -> Result<Option<Gemm>> {
        let (Some(scales), Some(scratch)) = (weight.fp8(), &self.scratch) else { return Ok(None) };
        let path = self
            .cublaslt_path(gemm.rows, weight)
            .filter(|path| self.has_passed(*path) && gemm.x_stride.is_multiple_of(8));
        let Some(path) = path else { return Ok(None) };
        let blocks = path == Fp8Path::Blocks;
        let rows = gemm.rows;
        let pitch = weight.ins().next_multiple_of(BLOCK);
        assert!(rows <= self.max_rows, "FP8 GEMM: too many rows");
        let x = Scales { w: scales.memory.address(), x: scratch.address() + self.codes_bytes(pitch) as u64 };
        let arguments = api::QuantizeRowsFp8 {
            x: gemm.x,
            codes: scratch.address(),
            scales: x.x,
            rows: counts,
            x_stride: gemm.x_stride as u32,
            in_features: weight.ins() as u32,
            all_rows: if blocks { rows as u32 } else { 0 },
            reserved: 0,
        };
        // SAFETY: x holds these rows; scratch for them and their scales was reserved when the matrix was loaded.
        unsafe { self.quantize_activations.launch_pdl(stream, Grid::new(rows, 256), &arguments)? };
        let factors = if blocks { Operands::Blocks } else { Operands::Codes };
        let w = weight.address();
        let codes = scratch.address();
        Ok(Some(Gemm { ins: pitch, w, x: codes, x_stride: pitch, factors, scales: x, ..*gemm }))
    }

    /// Runs the FP8 GEMM returned by [`quantize_activations`](Self::quantize_activations).
    pub fn run_cublaslt(&self, stream: &Stream, blas: &mut CublasLt, counts: u64, gemm: &Gemm) -> Result<()> {
        let Gemm { rows, outs, out, out_stride, into, factors, scales, .. } = *gemm;
        let is_small =
            factors == Operands::Codes && rows * outs <= MAX_UNSCALED_OUTPUTS && out_stride.is_multiple_of(4);
        let Some(sums) = self.sums.as_ref().filter(|_| is_small) else { return blas.run(stream, gemm) };
        let sums = sums.address();
        blas.run(
            stream,
            &Gemm { out: sums, out_stride: outs, into: OutputMode::Single, factors: Operands::Bare, ..*gemm },
        )?;
        let arguments = api::ScaleSums {
            sums,
            row_scales: scales.x,
            feature_scales: scales.w,
            out,
            rows: counts,
            out_features: outs as u32,
            out_stride: out_stride as u32,
            single: (into != OutputMode::Working).into(),
            adds: (into == OutputMode::AddSingle).into(),
        };
        // SAFETY: the unscaled GEMM output fits its buffer, as checked; all other addresses come from `gemm`.
        unsafe { self.scale.launch_pdl(stream, Grid::new((rows * outs).div_ceil(4 * 256), 256), &arguments) }
    }

    /// The address of a matrix in the compute dtype. An FP8 matrix is first dequantized into the scratch buffer.
    pub fn dequantize(&self, stream: &Stream, weight: &Matrix) -> Result<u64> {
        let Some(scales) = weight.fp8() else { return Ok(weight.address()) };
        let Some(scratch) = &self.scratch else { unreachable!("allocated when the matrix was loaded") };
        self.dequantize_into(stream, weight, scales, scratch, 0)?;
        Ok(scratch.address())
    }

    /// Dequantizes a matrix into `out`, starting at element `at`.
    fn dequantize_into(
        &self,
        stream: &Stream,
        weight: &Matrix,
        scales: &Fp8Scales,
        out: &GpuMemory,
        at: usize,
    ) -> Result<()> {
        let size = self.element.size();
        assert!((at + weight.outs() * weight.ins()) * size <= out.len(), "dequantized matrix exceeds its buffer");
        let arguments = api::DequantizeFp8 {
            weights: weight.address(),
            scales: scales.memory.address(),
            out: out.address() + (at * size) as u64,
            in_features: weight.ins() as u32,
            out_features: weight.outs() as u32,
            scale_shift: scales.shift,
            scale_cols: scales.cols,
        };
        let grid = Grid::new((weight.outs() * weight.ins()).div_ceil(256 * RUN).min(8192), 256);
        // SAFETY: the matrix has this shape and fits in `out`, as checked.
        unsafe { self.dequantize.launch_pdl(stream, grid, &arguments) }
    }

    /// Dequantizes one FP8 tensor of a stacked, mixed-dtype matrix into `out` at element `at`.
    pub fn load_dequantized(
        &mut self,
        loader: &mut Loader,
        stream: &Stream,
        kernels: &Kernels,
        part: &RawTensor<'_>,
        out: &GpuMemory,
        at: usize,
    ) -> Result<()> {
        let matrix = self.load(loader, stream, kernels, std::slice::from_ref(part))?;
        if let Some(scales) = matrix.fp8() {
            self.dequantize_into(stream, &matrix, scales, out, at)?;
        }
        // Wait for the kernel, because the temporary FP8 `matrix` is freed on return.
        stream.synchronize()
    }
}

/// True for FP8 that the kernels support. FP8 with finer-grained scales (MXFP8) is dequantized on the host instead.
pub fn is_fp8(part: &RawTensor<'_>) -> bool {
    part.dtype == DType::F8E4m3 && part.scales.is_none_or(|scales| scales.block.1 >= BLOCK.min(part.cols))
}
