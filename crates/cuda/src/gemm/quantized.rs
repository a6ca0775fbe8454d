//! Weights that stay quantized in GPU memory: every format is repacked as 4-bit or 8-bit values with scales and offsets
//! (`cuda/gemm/quantized.cuh`). Small batches use the GEMV chain or the GEMV kernel here. Large batches use the Hopper
//! GEMM that dequantizes in registers, or else dequantize the whole matrix into a shared scratch buffer first.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::cpu::affine::{self, CodeFormat, RUN};
use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{DeviceError, Result};

use super::job::{Epilogue, LinearOp};
use super::repack::{pack_expert, pack_matrix};
use crate::api;
use crate::buffer::{Buffer, ExpertFormat, Fp8Scaling, Layout, Matrix, Region, Vector};
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::{GpuMemory, Pinned};
use crate::driver::{Context, Stream};
use crate::element::Element;
use crate::step::Addresses;

/// Output features and threads per thread block of the GEMV kernel.
const GEMV_BLOCK: (usize, u32) = (32, 256);
/// Maximum rows for the GEMV kernel; with more, dequantizing the whole matrix is faster.
const MAX_ROWS: usize = 16;
/// Size of the pinned staging buffer for loading weights.
const STAGING_BYTES: usize = 32 << 20;

/// The dequantization parameters of a matrix.
pub struct QuantParams {
    /// Scales and offsets.
    pub scales: GpuMemory,
    /// Multiplier that restores the scales and offsets, which were normalized to fit f16 or a byte.
    pub unit: f32,
    pub form: CodeFormat,
}

/// Describes a quantization format to the kernels for compute dtype `element`.
pub fn coding(element: Element, form: CodeFormat) -> api::QuantFormat {
    let table = form.table.unwrap_or_default();
    let numbers = [0, 1].map(|byte| table.map(|number| element.downcast(number.into()).to_le_bytes()[byte]));
    api::QuantFormat {
        form: match (form.bits, form.table) {
            _ if form.is_fp4 => api::QUANT_E2M1,
            (_, Some(_)) => api::QUANT_LUT4,
            (4, None) => api::QUANT_INT4,
            _ => api::QUANT_INT8,
        },
        halves: (form.shared == RUN).into(),
        reserved: [0; 2],
        table: bytemuck::cast(table),
        numbers: bytemuck::cast(numbers),
    }
}

/// Like [`coding`], for an expert's weights.
pub fn expert_coding(element: Element, format: ExpertFormat) -> api::QuantFormat {
    match format {
        ExpertFormat::Codes(form) => coding(element, form),
        ExpertFormat::Fp8(scaling) => api::QuantFormat {
            form: api::QUANT_E4M3,
            halves: (scaling == Fp8Scaling::Strip).into(),
            ..bytemuck::Zeroable::zeroed()
        },
    }
}

/// The kernels for quantized weights, and the scratch buffer for one dequantized matrix.
pub struct QuantizedLinear {
    context: Arc<Context>,
    element: Element,
    gemv: Kernel,
    dequantize: Kernel,
    embed: Kernel,
    embed_part: Kernel,
    /// No GEMM reads quantized weights, so each matrix must fit `scratch`.
    needs_scratch: bool,
    scratch: Option<GpuMemory>,
    /// The GEMV chain supports every quantized matrix loaded so far.
    chained: bool,
    /// Present while weights are being loaded.
    staging: Option<Pinned>,
}

impl QuantizedLinear {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, element: Element, needs_scratch: bool) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            element,
            gemv: kernels.typed("packed_few", 0)?,
            dequantize: kernels.typed("widen_packed", 0)?,
            embed: kernels.plain("embed_packed", 0)?,
            embed_part: kernels.plain("embed_part_packed", 0)?,
            needs_scratch,
            scratch: None,
            chained: true,
            staging: None,
        })
    }

    pub fn is_chained(&self) -> bool {
        self.chained
    }

    /// True if all `parts` are quantized, so that the matrix can stay quantized.
    pub fn is_quantized(parts: &[RawTensor<'_>]) -> bool {
        !parts.is_empty() && parts.iter().all(|part| affine::code_format(part.dtype).is_some())
    }

    /// Frees the staging buffer.
    pub fn finish_loading(&mut self) {
        self.staging = None;
    }

    /// Prepares the kernels for a matrix that has been loaded, and grows the scratch buffer if it needs one.
    pub fn register(&mut self, matrix: &Matrix) -> Result<()> {
        let bytes = matrix.outs() * matrix.ins() * self.element.size();
        if self.needs_scratch && self.scratch.as_ref().is_none_or(|scratch| scratch.len() < bytes) {
            // Freeing waits for the kernels that use the old buffer.
            self.scratch = None;
            self.scratch = Some(GpuMemory::new(&self.context, bytes, "a dequantized matrix")?);
        }
        self.chained &= matrix.ins().is_multiple_of(64) && matrix.outs().is_multiple_of(4);
        Ok(())
    }

    /// Repacks a matrix on the CPU and uploads it.
    pub fn load(&mut self, stream: &Stream, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        let outs = check(parts)?;
        let Some(host) = pack_matrix(parts) else { return Err(non_finite_error(&parts[0])) };
        let allocate = |words: &[u32]| GpuMemory::new(&self.context, size_of_val(words), "weights");
        let codes = allocate(&host.codes)?;
        let scales = allocate(&host.scales)?;
        self.upload(stream, &host.codes, &codes, 0)?;
        self.upload(stream, &host.scales, &scales, 0)?;
        let layout = Layout::Quantized(QuantParams { scales, unit: host.unit, form: host.form });
        Ok(Matrix::new(Arc::new(codes), outs, parts[0].cols, layout))
    }

    /// Like [`load`](Self::load), for an expert's matrix, which is never dequantized as a whole.
    /// `region` has the size that [`expert_bytes`](super::repack::expert_bytes) gives.
    pub(super) fn load_expert(&mut self, stream: &Stream, parts: &[RawTensor<'_>], region: Region) -> Result<Matrix> {
        let outs = check(parts)?;
        parts.iter().try_for_each(distkv_compute::device::fp8::check)?;
        let Some((words, form)) = pack_expert(parts, self.element) else { return Err(non_finite_error(&parts[0])) };
        assert!(size_of_val(&words[..]) == region.range.len(), "the expert's region has the wrong size");
        self.upload(stream, &words, &region.memory, region.range.start)?;
        Ok(Matrix::new(region, outs, parts[0].cols, Layout::QuantizedExpert(form)))
    }

    /// Copies repacked weights to offset `at` of `memory`.
    fn upload(&mut self, stream: &Stream, words: &[u32], memory: &GpuMemory, at: usize) -> Result<()> {
        let staging = match &mut self.staging {
            Some(staging) => staging,
            none => none.insert(Pinned::new(&self.context, STAGING_BYTES)?),
        };
        let bytes: &[u8] = bytemuck::cast_slice(words);
        for (i, piece) in bytes.chunks(STAGING_BYTES).enumerate() {
            staging.bytes_mut()[..piece.len()].copy_from_slice(piece);
            memory.upload(stream, at + i * STAGING_BYTES, staging, 0..piece.len())?;
            stream.synchronize()?;
        }
        Ok(())
    }

    /// True if [`run`](Self::run) can run this layer.
    pub fn supports(&self, LinearOp { rows, weight, x, epilogue: end, .. }: LinearOp<'_>) -> bool {
        weight.quantized().is_some() && rows <= MAX_ROWS && x.cols().is_multiple_of(4) && end != Epilogue::Swiglu
    }

    /// GEMV with any epilogue but SwiGLU.
    pub fn run(&self, stream: &Stream, op: LinearOp<'_>) -> Result<()> {
        let LinearOp { counts, x, weight, bias, out, epilogue: end, .. } = op;
        let Some(codes) = weight.quantized() else { unreachable!("`supports` checked that the weights are quantized") };
        assert!(x.deferred_norm.is_none() && !x.is_f32(), "input must be fully normalized and in the compute dtype");
        let end = match end {
            Epilogue::Plain => api::QUANT_OUT_STORE,
            Epilogue::Add => api::QUANT_OUT_ADD_F32,
            Epilogue::Logits => api::QUANT_OUT_STORE_F32,
            Epilogue::Swiglu => unreachable!("`supports` excludes SwiGLU"),
        };
        let arguments = api::QuantizedGemv {
            codes: weight.address(),
            scales: codes.scales.address(),
            x: x.address(),
            bias: bias.map_or(0, Vector::address),
            out: out.address(),
            rows: counts,
            unit: codes.unit,
            in_features: weight.ins() as u32,
            out_features: weight.outs() as u32,
            x_stride: x.cols() as u32,
            out_stride: out.cols() as u32,
            coding: coding(self.element, codes.form),
            epilogue: end,
        };
        // SAFETY: the matrix was repacked for this shape; x and out hold `rows` rows.
        unsafe {
            self.gemv.launch_pdl(stream, Grid::new(weight.outs().div_ceil(GEMV_BLOCK.0), GEMV_BLOCK.1), &arguments)
        }
    }

    /// Dequantizes a matrix into the scratch buffer and returns its address, valid until the next call. Returns `None`
    /// if the matrix is not quantized.
    pub fn dequantize(&self, stream: &Stream, weight: &Matrix) -> Result<Option<u64>> {
        let Some(codes) = weight.quantized() else { return Ok(None) };
        let Some(scratch) = &self.scratch else { unreachable!("allocated when the matrix was loaded") };
        let size = self.element.size();
        assert!(weight.outs() * weight.ins() * size <= scratch.len(), "dequantization scratch is too small");
        let arguments = api::DequantizeWeights {
            codes: weight.address(),
            scales: codes.scales.address(),
            out: scratch.address(),
            unit: codes.unit,
            in_features: weight.ins() as u32,
            out_features: weight.outs() as u32,
            coding: coding(self.element, codes.form),
            reserved: 0,
        };
        let blocks = (weight.outs() * weight.ins()).div_ceil(4 * 8 * 256);
        // SAFETY: the matrix was repacked for this shape, and fits the scratch buffer.
        unsafe { self.dequantize.launch_pdl(stream, Grid::new(blocks, 256), &arguments)? };
        Ok(Some(scratch.address()))
    }

    /// `out[r] = table[tokens[r]]`. Returns false if the table is not quantized.
    pub fn embed(
        &self,
        stream: &Stream,
        at: &Addresses,
        sampled: u64,
        rows: usize,
        (table, first): (&Matrix, Option<u32>),
        out: &Buffer,
    ) -> Result<bool> {
        let Some(codes) = table.quantized() else { return Ok(false) };
        assert!(out.is_f32() && out.cols() == table.ins() && rows <= out.rows(), "embedding: shape or dtype mismatch");
        let arguments = api::EmbedQuantized {
            codes: table.address(),
            scales: codes.scales.address(),
            tokens: at.tokens,
            chosen: sampled,
            out: out.address(),
            rows: at.step,
            unit: codes.unit,
            in_features: table.ins() as u32,
            out_features: table.outs() as u32,
            coding: coding(self.element, codes.form),
            first: first.unwrap_or(0),
        };
        let grid = Grid::new((rows * out.cols()).div_ceil(8 * 256), 256);
        let kernel = if first.is_some() { &self.embed_part } else { &self.embed };
        // SAFETY: sizes were checked; a token outside the table is not looked up.
        unsafe { kernel.launch_pdl(stream, grid, &arguments)? };
        Ok(true)
    }
}

/// Checks each tensor's byte length against its shape, and returns the total output features.
pub(super) fn check(parts: &[RawTensor<'_>]) -> Result<usize> {
    for RawTensor { dtype, rows, cols, bytes, .. } in parts {
        if dtype.bytes(*cols).map(|row| row * rows) != Some(bytes.len()) {
            let problem = format!("{dtype} tensor of shape [{rows}, {cols}] cannot have {} bytes", bytes.len());
            return Err(DeviceError::Unsupported(problem));
        }
    }
    Ok(parts.iter().map(|part| part.rows).sum())
}

pub(super) fn non_finite_error(part: &RawTensor<'_>) -> DeviceError {
    DeviceError::Unsupported(format!("{} weights contain a scale that is NaN or out of range", part.dtype))
}
