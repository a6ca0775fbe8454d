//! Quantised weights that stay so in the GPU's memory, whatever their type: codes of four
//! or eight bits with scales and offsets (`cuda/packed.cuh`). Few rows go to a kernel of
//! our own; for many a matrix is widened as a whole, into room that all matrices share,
//! for the matrix library.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::api;
use super::buffer::{Buffer, Matrix, Vector};
use super::chain::End;
use super::driver::{Context, Stream};
use super::element::Element;
use super::kernels::{Grid, Kernel, Kernels};
use super::memory::{GpuMemory, Pinned, Place};
use super::pack::{Host, pack, pack_matrix};
use super::step::Addresses;
use crate::device::cpu::affine::{self, Form, RUN};
use crate::device::tensor::RawTensor;
use crate::device::{DeviceError, Result};

/// Features of a block of the kernel for few rows, and its threads.
const FEW: (usize, u32) = (32, 256);
/// Most rows that it is given. With 8 a step of an 8B model takes 11 ms on an H200, with 32 it takes 33; widening all
/// weights takes 9.
const MOST_ROWS: usize = 16;
/// Page-locked memory through which weights come.
const ROOM: usize = 32 << 20;

/// Features whose weights have one type in the file.
pub struct Part {
    first: usize,
    outs: usize,
    codes: GpuMemory,
    scales: GpuMemory,
    unit: f32,
    form: Form,
}

impl Part {
    /// First of the features, and how many they are.
    pub fn features(&self) -> (usize, usize) {
        (self.first, self.outs)
    }

    /// Where the codes begin.
    pub fn codes(&self) -> u64 {
        self.codes.address()
    }

    /// Where scales and offsets do.
    pub fn scales(&self) -> u64 {
        self.scales.address()
    }

    /// What these are in.
    pub fn unit(&self) -> f32 {
        self.unit
    }

    /// How the codes are to be read.
    pub fn form(&self) -> Form {
        self.form
    }

    /// Where the weights of an expert lie, and those features' biases.
    pub fn weights(&self, bias: Option<&Vector>) -> api::PackedWeights {
        api::PackedWeights {
            codes: self.codes.address(),
            scales: self.scales.address(),
            bias: bias.map_or(0, |bias| bias.address() + (self.first * 4) as u64),
            unit: self.unit,
            reserved: 0,
        }
    }
}

/// A form as kernels are told: `form`, `halves` and the table.
pub fn told(form: Form) -> (u32, u32, [u32; 4]) {
    let kind = match (form.bits, form.table) {
        (_, Some(_)) => api::PACKED_TABLE,
        (4, None) => api::PACKED_NIBBLES,
        _ => api::PACKED_BYTES,
    };
    let table = form.table.unwrap_or_default();
    let word = |i: usize| u32::from_le_bytes([table[i], table[i + 1], table[i + 2], table[i + 3]]);
    (kind, u32::from(form.shared == RUN), [0, 4, 8, 12].map(word))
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

    /// Whether the chain's kernels take all that is packed, where there are such.
    pub fn is_chained(&self) -> bool {
        self.chained
    }

    /// Whether nothing is packed.
    pub fn is_unused(&self) -> bool {
        self.scratch.is_none() && self.chained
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
        let part = self.bring(Place::Gpu, stream, (0, outs), host)?;
        self.chained &= parts[0].cols.is_multiple_of(64) && outs.is_multiple_of(4);
        Ok(Matrix::new_packed(vec![part], outs, parts[0].cols))
    }

    /// Loads a matrix that is never widened: an expert's.
    pub fn load_at(&mut self, place: Place, stream: &Stream, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        self.chained = false;
        let outs = check(parts)?;
        let mut first = 0;
        let mut packed = Vec::with_capacity(parts.len());
        for part in parts {
            let Some(host) = pack(part) else { return Err(no_number(part)) };
            packed.push(self.bring(place, stream, (first, part.rows), host)?);
            first += part.rows;
        }
        Ok(Matrix::new_packed(packed, outs, parts[0].cols))
    }

    /// Brings features to where they stay.
    fn bring(&mut self, place: Place, stream: &Stream, (first, outs): (usize, usize), host: Host) -> Result<Part> {
        if self.staging.is_none() {
            self.staging = Some(Pinned::new(&self.context, ROOM)?);
        }
        let Some(staging) = &mut self.staging else { unreachable!("made above") };
        let mut to_gpu = |words: &[u32]| {
            let bytes: &[u8] = bytemuck::cast_slice(words);
            let memory = GpuMemory::at(place, &self.context, bytes.len(), "weights")?;
            for (i, piece) in bytes.chunks(ROOM).enumerate() {
                staging.bytes_mut()[..piece.len()].copy_from_slice(piece);
                memory.upload(stream, i * ROOM, staging, 0..piece.len())?;
                stream.synchronize()?;
            }
            Ok::<_, DeviceError>(memory)
        };
        let (codes, scales) = (to_gpu(&host.codes)?, to_gpu(&host.scales)?);
        Ok(Part { first, outs, codes, scales, unit: host.unit, form: host.form })
    }

    /// Whether [`run`](Self::run) does a product.
    pub fn takes(&self, rows: usize, weight: &Matrix, x: &Buffer) -> bool {
        weight.packed().is_some() && rows <= MOST_ROWS && x.cols().is_multiple_of(4)
    }

    /// `out (+)= x · Wᵀ (+ bias)` of `rows` rows, as `end` says, which is not SwiGLU.
    pub fn run(
        &self,
        stream: &Stream,
        counts: u64,
        x: &Buffer,
        rows: usize,
        weight: &Matrix,
        bias: Option<&Vector>,
        out: &Buffer,
        end: End,
    ) -> Result<()> {
        let Some(parts) = weight.packed() else { unreachable!("as `takes` said") };
        assert!(x.unscaled.is_none() && !x.is_single(), "only the chain's kernel scales its input");
        assert!(x.cols() == weight.ins() && rows <= x.rows() && rows <= out.rows(), "a product's rows");
        assert!(out.cols() >= weight.outs() && bias.is_none_or(|b| b.len() == weight.outs()), "a product of its size");
        assert!(out.is_single() == matches!(end, End::Add | End::Logits), "sums are f32");
        let (end, size) = match end {
            End::Plain => (api::PACKED_WORKING, self.element.size()),
            End::Add => (api::PACKED_ADDED, 4),
            End::Logits => (api::PACKED_SINGLE, 4),
            End::Swiglu => unreachable!("its features become activations elsewhere"),
        };
        for part in parts {
            let (form, halves, table) = told(part.form);
            let arguments = api::PackedLinear {
                codes: part.codes.address(),
                scales: part.scales.address(),
                x: x.address(),
                bias: bias.map_or(0, |bias| bias.address() + (part.first * 4) as u64),
                out: out.address() + (part.first * size) as u64,
                rows: counts,
                unit: part.unit,
                in_features: weight.ins() as u32,
                out_features: part.outs as u32,
                x_stride: x.cols() as u32,
                out_stride: out.cols() as u32,
                form,
                halves,
                table0: table[0],
                table1: table[1],
                table2: table[2],
                table3: table[3],
                end,
            };
            // SAFETY: the part is packed for these features; x and out have `rows` rows.
            unsafe { self.few.overlap(stream, Grid::new(part.outs.div_ceil(FEW.0), FEW.1), &arguments)? };
        }
        Ok(())
    }

    /// Where a packed matrix lies in the working precision from now on, until the next.
    pub fn wide(&self, stream: &Stream, weight: &Matrix) -> Result<Option<u64>> {
        let Some(parts) = weight.packed() else { return Ok(None) };
        let Some(scratch) = &self.scratch else { unreachable!("made when the matrix was loaded") };
        let size = self.element.size();
        assert!(weight.outs() * weight.ins() * size <= scratch.len(), "room for a widened matrix");
        for part in parts {
            let (form, halves, table) = told(part.form);
            let arguments = api::WidenPacked {
                codes: part.codes.address(),
                scales: part.scales.address(),
                out: scratch.address() + (part.first * weight.ins() * size) as u64,
                unit: part.unit,
                in_features: weight.ins() as u32,
                out_features: part.outs as u32,
                form,
                halves,
                table0: table[0],
                table1: table[1],
                table2: table[2],
                table3: table[3],
                reserved: 0,
            };
            let blocks = (part.outs * weight.ins()).div_ceil(4 * 256).min(1 << 14);
            // SAFETY: the part is packed for these features, and has its room.
            unsafe { self.widen.overlap(stream, Grid::new(blocks, 256), &arguments)? };
        }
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
        let Some(parts) = table.packed() else { return Ok(false) };
        let [part] = parts else {
            return Err(DeviceError::Unsupported("CUDA: an embedding of several tensors".into()));
        };
        assert!(out.is_single() && out.cols() == table.ins() && rows <= out.rows(), "an embedding's rows");
        let (form, halves, codes) = told(part.form);
        let arguments = api::EmbedPacked {
            codes: part.codes.address(),
            scales: part.scales.address(),
            tokens: at.tokens,
            chosen,
            out: out.address(),
            rows: at.step,
            unit: part.unit,
            in_features: table.ins() as u32,
            out_features: table.outs() as u32,
            form,
            halves,
            table0: codes[0],
            table1: codes[1],
            table2: codes[2],
            table3: codes[3],
            reserved: 0,
        };
        let grid = Grid::new((rows * out.cols()).div_ceil(4 * 256), 256);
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
