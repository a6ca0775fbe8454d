//! Quantised weights that stay so in the GPU's memory, whatever their type: codes of four
//! or eight bits with scales and offsets (`cuda/gemm/quantized.cuh`). Few rows go to the chain, or to a
//! kernel here; for many a matrix is widened as a whole, into room that all matrices share,
//! for the matrix library.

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

/// Features of a block of the kernel for few rows, and its threads.
const FEW: (usize, u32) = (32, 256);
/// Most rows that it is given: with more, widening all weights takes less time.
const MOST_ROWS: usize = 16;
/// Page-locked memory through which weights come.
const ROOM: usize = 32 << 20;

/// What the codes of a matrix stand for.
pub struct Codes {
    /// Scales and offsets.
    pub scales: GpuMemory,
    /// What these are in.
    pub unit: f32,
    /// How the codes are to be read.
    pub form: Form,
}

/// A form as kernels of a working precision are told.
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

/// The kernels, and the room for a widened matrix.
pub struct Packed {
    context: Arc<Context>,
    element: Element,
    few: Kernel,
    widen: Kernel,
    embed: Kernel,
    scratch: Option<GpuMemory>,
    /// All that is packed are matrices that the chain's kernels take.
    chained: bool,
    /// Through which weights come, while some do.
    staging: Option<Pinned>,
}

impl Packed {
    /// Finds the kernels.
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

    /// Whether the chain's kernels take all that is packed.
    pub fn is_chained(&self) -> bool {
        self.chained
    }

    /// Whether a matrix of these parts is packed: all are quantised.
    pub fn takes_in(parts: &[RawTensor<'_>]) -> bool {
        !parts.is_empty() && parts.iter().all(|part| affine::form(part.dtype).is_some())
    }

    /// All weights are there.
    pub fn loaded(&mut self) {
        self.staging = None;
    }

    /// Loads a matrix that may have many rows: it needs room to be widened.
    pub fn load(&mut self, stream: &Stream, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        let bytes = parts.iter().map(|part| part.rows * part.cols).sum::<usize>() * self.element.size();
        if self.scratch.as_ref().is_none_or(|scratch| scratch.len() < bytes) {
            self.context.synchronize()?;
            self.scratch = None;
            self.scratch = Some(GpuMemory::new(&self.context, bytes, "a widened matrix")?);
        }
        let outs = check(parts)?;
        let Some(host) = pack_matrix(parts) else { return Err(no_number(&parts[0])) };
        let (codes, scales) =
            (self.bring(Place::Gpu, stream, &host.codes)?, self.bring(Place::Gpu, stream, &host.scales)?);
        self.chained &= parts[0].cols.is_multiple_of(64) && outs.is_multiple_of(4);
        let layout = Layout::Packed(Codes { scales, unit: host.unit, form: host.form });
        Ok(Matrix::new(Arc::new(codes), outs, parts[0].cols, layout))
    }

    /// Loads an expert's matrix, which is never widened as a whole.
    pub fn load_expert(&mut self, place: Place, stream: &Stream, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        let outs = check(parts)?;
        let Some((words, form)) = pack_expert(parts, self.element) else { return Err(no_number(&parts[0])) };
        Ok(Matrix::new(Arc::new(self.bring(place, stream, &words)?), outs, parts[0].cols, Layout::Strips(form)))
    }

    /// Brings words to where they stay.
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

    /// Whether [`run`](Self::run) does a product.
    pub fn takes(&self, Job { rows, weight, x, end, .. }: Job<'_>) -> bool {
        weight.packed().is_some() && rows <= MOST_ROWS && x.cols().is_multiple_of(4) && end != End::Swiglu
    }

    /// `out (+)= x · Wᵀ (+ bias)` of `rows` rows, as `end` says, which is not SwiGLU.
    pub fn run(&self, stream: &Stream, job: Job<'_>) -> Result<()> {
        let Job { counts, x, weight, bias, out, end, .. } = job;
        let Some(codes) = weight.packed() else { unreachable!("as `takes` said") };
        assert!(x.unscaled.is_none() && !x.is_single(), "only the chain's kernel scales its input");
        let end = match end {
            End::Plain => api::PACKED_WORKING,
            End::Add => api::PACKED_ADDED,
            End::Logits => api::PACKED_SINGLE,
            End::Swiglu => unreachable!("its features become activations elsewhere"),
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
        // SAFETY: the matrix is packed for these features; x and out have `rows` rows.
        unsafe { self.few.overlap(stream, Grid::new(weight.outs().div_ceil(FEW.0), FEW.1), &arguments) }
    }

    /// Where a packed matrix lies in the working precision from now on, until the next.
    pub fn wide(&self, stream: &Stream, weight: &Matrix) -> Result<Option<u64>> {
        let Some(codes) = weight.packed() else { return Ok(None) };
        let Some(scratch) = &self.scratch else { unreachable!("made when the matrix was loaded") };
        let size = self.element.size();
        assert!(weight.outs() * weight.ins() * size <= scratch.len(), "room for a widened matrix");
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
        // SAFETY: the matrix is packed for these features, and has its room.
        unsafe { self.widen.overlap(stream, Grid::new(blocks, 256), &arguments)? };
        Ok(Some(scratch.address()))
    }

    /// `out[r] = table[tokens[r]]` of a packed table; false where it is none.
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
        assert!(out.is_single() && out.cols() == table.ins() && rows <= out.rows(), "an embedding's rows");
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
        // SAFETY: sizes were checked; a token outside the table makes NaN.
        unsafe { self.embed.overlap(stream, grid, &arguments)? };
        Ok(true)
    }
}

/// Features of parts that are as long as they say.
fn check(parts: &[RawTensor<'_>]) -> Result<usize> {
    for RawTensor { dtype, rows, cols, bytes, .. } in parts {
        if dtype.bytes(*cols).map(|row| row * rows) != Some(bytes.len()) {
            let problem = format!("a tensor [{rows}, {cols}] of {dtype} in {} bytes", bytes.len());
            return Err(DeviceError::Unsupported(problem));
        }
    }
    Ok(parts.iter().map(|part| part.rows).sum())
}

fn no_number(part: &RawTensor<'_>) -> DeviceError {
    DeviceError::Unsupported(format!("a weight of {} that is not a number", part.dtype))
}
