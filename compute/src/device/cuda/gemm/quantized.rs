//! Weights that stay quantized in GPU memory: every format is repacked as 4-bit or 8-bit codes with scales and offsets
//! (`cuda/gemm/quantized.cuh`). Small batches use the GEMV chain or the GEMV kernel here. For large batches the whole
//! matrix is dequantized into a shared scratch buffer, for a regular GEMM.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::job::{End, Job};
use super::repack::{pack_expert, pack_matrix};
use crate::device::cpu::affine::{self, Form, RUN};
use crate::device::cuda::api;
use crate::device::cuda::buffer::{Buffer, Layout, Matrix, Vector};
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::{GpuMemory, Pinned, Place};
use crate::device::cuda::driver::{Context, Stream};
use crate::device::cuda::element::Element;
use crate::device::cuda::step::Addresses;
use crate::device::tensor::{DType, RawTensor};
use crate::device::{DeviceError, Result};

/// Output features and threads per thread block of the GEMV kernel.
const FEW: (usize, u32) = (32, 256);
/// Maximum rows for the GEMV kernel; with more, dequantizing the whole matrix is faster.
const MOST_ROWS: usize = 16;
/// Size of the pinned staging buffer for loading weights.
const ROOM: usize = 32 << 20;

/// The dequantization parameters of a matrix.
pub struct Codes {
    /// Scales and offsets.
    pub scales: GpuMemory,
    /// Factor on the stored scales and offsets.
    pub unit: f32,
    pub form: Form,
}

/// Describes a quantization format to the kernels for compute dtype `element`.
pub fn coding(element: Element, form: Form) -> api::Coding {
    let table = form.table.unwrap_or_default();
    let numbers = [0, 1].map(|byte| table.map(|number| element.narrow(number.into()).to_le_bytes()[byte]));
    api::Coding {
        form: match (form.bits, form.table) {
            (_, Some(_)) => api::PACKED_TABLE,
            (4, None) => api::PACKED_NIBBLES,
            _ => api::PACKED_BYTES,
        },
        halves: (form.shared == RUN).into(),
        floats: affine::form(DType::Mxfp4).is_some_and(|e2m1| e2m1.table == form.table).into(),
        reserved: 0,
        table: bytemuck::cast(table),
        numbers: bytemuck::cast(numbers),
    }
}

/// The kernels for quantized weights, and the scratch buffer for one dequantized matrix.
pub struct Packed {
    context: Arc<Context>,
    element: Element,
    few: Kernel,
    widen: Kernel,
    embed: Kernel,
    scratch: Option<GpuMemory>,
    /// The GEMV chain supports every quantized matrix loaded so far.
    chained: bool,
    /// Present while weights are being loaded.
    staging: Option<Pinned>,
}

impl Packed {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, element: Element) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            element,
            few: kernels.typed("packed_few", 0)?,
            widen: kernels.typed("widen_packed", 0)?,
            embed: kernels.plain("embed_packed", 0)?,
            scratch: None,
            chained: true,
            staging: None,
        })
    }

    pub fn is_chained(&self) -> bool {
        self.chained
    }

    /// True if all `parts` are quantized, so that the matrix can stay quantized.
    pub fn takes_in(parts: &[RawTensor<'_>]) -> bool {
        !parts.is_empty() && parts.iter().all(|part| affine::form(part.dtype).is_some())
    }

    /// Frees the staging buffer.
    pub fn loaded(&mut self) {
        self.staging = None;
    }

    /// Loads a matrix, and grows the scratch buffer so that it can be dequantized.
    pub fn load(&mut self, stream: &Stream, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        let bytes = parts.iter().map(|part| part.rows * part.cols).sum::<usize>() * self.element.size();
        if self.scratch.as_ref().is_none_or(|scratch| scratch.len() < bytes) {
            self.context.synchronize()?;
            self.scratch = None;
            self.scratch = Some(GpuMemory::new(&self.context, bytes, "a dequantized matrix")?);
        }
        let outs = check(parts)?;
        let Some(host) = pack_matrix(parts) else { return Err(no_number(&parts[0])) };
        let (codes, scales) =
            (self.bring(Place::Gpu, stream, &host.codes)?, self.bring(Place::Gpu, stream, &host.scales)?);
        self.chained &= parts[0].cols.is_multiple_of(64) && outs.is_multiple_of(4);
        let layout = Layout::Packed(Codes { scales, unit: host.unit, form: host.form });
        Ok(Matrix::new(Arc::new(codes), outs, parts[0].cols, layout))
    }

    /// Loads an expert's matrix, which is never dequantized as a whole.
    pub fn load_expert(&mut self, place: Place, stream: &Stream, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        let outs = check(parts)?;
        let Some((words, form)) = pack_expert(parts, self.element) else { return Err(no_number(&parts[0])) };
        Ok(Matrix::new(Arc::new(self.bring(place, stream, &words)?), outs, parts[0].cols, Layout::Strips(form)))
    }

    /// Copies repacked weights to a new allocation.
    fn bring(&mut self, place: Place, stream: &Stream, words: &[u32]) -> Result<GpuMemory> {
        let staging = match &mut self.staging {
            Some(staging) => staging,
            none => none.insert(Pinned::new(&self.context, ROOM)?),
        };
        let bytes: &[u8] = bytemuck::cast_slice(words);
        let memory = GpuMemory::at(place, &self.context, bytes.len(), "weights")?;
        for (i, piece) in bytes.chunks(ROOM).enumerate() {
            staging.bytes_mut()[..piece.len()].copy_from_slice(piece);
            memory.upload(stream, i * ROOM, staging, 0..piece.len())?;
            stream.synchronize()?;
        }
        Ok(memory)
    }

    /// True if [`run`](Self::run) can run this layer.
    pub fn takes(&self, Job { rows, weight, x, end, .. }: Job<'_>) -> bool {
        weight.packed().is_some() && rows <= MOST_ROWS && x.cols().is_multiple_of(4) && end != End::Swiglu
    }

    /// GEMV with any epilogue but SwiGLU.
    pub fn run(&self, stream: &Stream, job: Job<'_>) -> Result<()> {
        let Job { counts, x, weight, bias, out, end, .. } = job;
        let Some(codes) = weight.packed() else { unreachable!("`supports` checked that the weights are quantized") };
        assert!(x.unscaled.is_none() && !x.is_single(), "input must be fully normalized and in the compute dtype");
        let end = match end {
            End::Plain => api::PACKED_WORKING,
            End::Add => api::PACKED_ADDED,
            End::Logits => api::PACKED_SINGLE,
            End::Swiglu => unreachable!("`supports` excludes SwiGLU"),
        };
        let arguments = api::PackedLinear {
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
            end,
        };
        // SAFETY: the matrix was repacked for this shape; x and out hold `rows` rows.
        unsafe { self.few.overlap(stream, Grid::new(weight.outs().div_ceil(FEW.0), FEW.1), &arguments) }
    }

    /// Dequantizes a matrix into the scratch buffer and returns its address, valid until the next call. Returns `None`
    /// if the matrix is not quantized.
    pub fn wide(&self, stream: &Stream, weight: &Matrix) -> Result<Option<u64>> {
        let Some(codes) = weight.packed() else { return Ok(None) };
        let Some(scratch) = &self.scratch else { unreachable!("allocated when the matrix was loaded") };
        let size = self.element.size();
        assert!(weight.outs() * weight.ins() * size <= scratch.len(), "dequantization scratch is too small");
        let arguments = api::WidenPacked {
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
        unsafe { self.widen.overlap(stream, Grid::new(blocks, 256), &arguments)? };
        Ok(Some(scratch.address()))
    }

    /// `out[r] = table[tokens[r]]`. Returns false if the table is not quantized.
    pub fn embed(
        &self,
        stream: &Stream,
        at: &Addresses,
        chosen: u64,
        rows: usize,
        table: &Matrix,
        out: &Buffer,
    ) -> Result<bool> {
        let Some(codes) = table.packed() else { return Ok(false) };
        assert!(
            out.is_single() && out.cols() == table.ins() && rows <= out.rows(),
            "embedding: shape or dtype mismatch"
        );
        let arguments = api::EmbedPacked {
            codes: table.address(),
            scales: codes.scales.address(),
            tokens: at.tokens,
            chosen,
            out: out.address(),
            rows: at.step,
            unit: codes.unit,
            in_features: table.ins() as u32,
            out_features: table.outs() as u32,
            coding: coding(self.element, codes.form),
            reserved: 0,
        };
        let grid = Grid::new((rows * out.cols()).div_ceil(8 * 256), 256);
        // SAFETY: sizes were checked; a token outside the table yields NaN.
        unsafe { self.embed.overlap(stream, grid, &arguments)? };
        Ok(true)
    }
}

/// Checks each part's byte length against its shape, and returns the total output features.
fn check(parts: &[RawTensor<'_>]) -> Result<usize> {
    for RawTensor { dtype, rows, cols, bytes, .. } in parts {
        if dtype.bytes(*cols).map(|row| row * rows) != Some(bytes.len()) {
            let problem = format!("{dtype} tensor of shape [{rows}, {cols}] cannot have {} bytes", bytes.len());
            return Err(DeviceError::Unsupported(problem));
        }
    }
    Ok(parts.iter().map(|part| part.rows).sum())
}

fn no_number(part: &RawTensor<'_>) -> DeviceError {
    DeviceError::Unsupported(format!("{} weights contain a scale that is NaN or out of range", part.dtype))
}
