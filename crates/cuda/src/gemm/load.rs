//! The weight upload pipeline: raw bytes pass through pinned memory to the GPU, where a kernel converts them to the
//! compute dtype or repacks them.

#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use cudarc::driver::result;
use distkv_compute::device::cpu::quant::dequantize_row;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{DeviceError, Result};
use rayon::prelude::*;

use super::repack::STRIP;
use crate::api;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::{GpuMemory, Pinned};
use crate::driver::{Context, Event, Stream, failed};

/// Size of the pinned staging buffer, and of its counterpart on the GPU.
const STAGING_BYTES: usize = 128 << 20;
/// Maximum bytes per piece, the slice of a tensor that is uploaded at once. A few pieces are being copied or converted
/// while the rest of the staging buffer is being filled.
const PIECE: usize = 16 << 20;
/// Elements that a thread block of the conversion kernel handles at a time.
const TILE: usize = 2048;
/// Pieces start at multiples of this, which aligns the kernels' loads.
const ALIGN: usize = 256;
/// Bytes that one thread copies to the staging buffer at a time.
const COPY_BYTES: usize = 1 << 20;

/// A conversion kernel's arguments, without the address of the uploaded piece.
enum Arguments {
    Convert(api::Convert),
    Fp8(api::PackFp8),
    Quantized(api::RepackQuantized),
}

/// Uploads weights in order. [`load`](Self::load) copies a tensor to the staging buffer, and enqueues the rest.
pub struct Loader {
    /// Used as a ring. Positions in it count on from one round to the next.
    staging: Pinned,
    device: GpuMemory,
    /// The position after the last piece.
    end: usize,
    /// For each piece on the stream: its position, and an event that completes when the GPU is done with its space.
    busy: VecDeque<(usize, Event)>,
    spare: Vec<Event>,
    began: Instant,
    bytes: usize,
    /// The first lossy conversion, as (from, to), for the log.
    lossy: Option<(DType, &'static str)>,
}

impl Loader {
    pub fn new(context: &Arc<Context>) -> Result<Self> {
        Ok(Self {
            staging: Pinned::new(context, STAGING_BYTES)?,
            device: GpuMemory::new(context, STAGING_BYTES, "loading weights")?,
            end: 0,
            busy: VecDeque::new(),
            spare: Vec::new(),
            began: Instant::now(),
            bytes: 0,
            lossy: None,
        })
    }

    /// Starts loading `tensor` into `out` at element `at`, converted to `to` (`f32`, `f16` or `bf16`, of `size` bytes).
    pub fn load(
        &mut self,
        stream: &Stream,
        kernels: &Kernels,
        tensor: &RawTensor<'_>,
        to: &str,
        size: usize,
        out: &Arc<GpuMemory>,
        at: usize,
    ) -> Result<()> {
        let elements = tensor.rows * tensor.cols;
        let dtype = tensor.dtype;
        if dtype.bytes(tensor.cols).map(|row| row * tensor.rows) != Some(tensor.bytes.len()) || dtype == DType::Int4 {
            return Err(DeviceError::Unsupported(format!(
                "cannot load a {dtype} tensor of shape [{}, {}] from {} bytes",
                tensor.rows,
                tensor.cols,
                tensor.bytes.len()
            )));
        }
        assert!((at + elements) * size <= out.len(), "tensor exceeds its matrix");
        self.lossy = self.lossy.or(lossy_conversion(dtype, to));
        let from = kernel_dtype_name(dtype)
            .ok_or_else(|| DeviceError::Unsupported(format!("CUDA: cannot load weights of type {dtype}")))?;
        let kernel = kernels.plain(&format!("convert_{from}_{to}"), 0)?;
        self.send(stream, kernel, tensor, |first, elements| {
            let out = out.address() + ((at + first) * size) as u64;
            Arguments::Convert(api::Convert { bytes: 0, out, offset: 0, elements: elements as u64 })
        })
    }

    /// Like [`load`](Self::load), but packs FP8 weights with the kernel `pack_fp8`. `at` counts the elements of the
    /// tensors stacked before this one. A NaN weight sets the u32 at `flag`.
    pub fn load_fp8(
        &mut self,
        stream: &Stream,
        kernel: Kernel,
        tensor: &RawTensor<'_>,
        out: &Arc<GpuMemory>,
        at: usize,
        flag: u64,
    ) -> Result<()> {
        let elements = tensor.rows * tensor.cols;
        if elements != tensor.bytes.len() || tensor.dtype != DType::F8E4m3 {
            let problem = format!(
                "FP8 tensor of shape [{}, {}] cannot have {} bytes",
                tensor.rows,
                tensor.cols,
                tensor.bytes.len()
            );
            return Err(DeviceError::Unsupported(problem));
        }
        assert!(at + elements <= out.len(), "tensor exceeds its matrix");
        self.send(stream, kernel, tensor, |first, elements| {
            Arguments::Fp8(api::PackFp8 {
                codes: 0,
                weights: out.address(),
                flag,
                first: (at + first) as u64,
                elements: elements as u64,
                in_features: tensor.cols as u32,
                reserved: 0,
            })
        })
    }

    /// Like [`load`](Self::load), but repacks quantized weights with the kernel `repack_quantized`. `whole` holds its
    /// arguments for the whole tensor.
    ///
    /// # Safety
    ///
    /// `whole` must describe `tensor`, and its addresses must be valid for kernels that are enqueued now.
    pub unsafe fn load_quantized(
        &mut self,
        stream: &Stream,
        kernel: Kernel,
        tensor: &RawTensor<'_>,
        whole: api::RepackQuantized,
    ) -> Result<()> {
        self.send(stream, kernel, tensor, |first, elements| {
            let first = whole.first + (first / STRIP) as u64;
            let strips = (elements / STRIP) as u32;
            Arguments::Quantized(api::RepackQuantized { first, strips, ..whole })
        })
    }

    /// Uploads a tensor in pieces, and runs `kernel` on each with `arguments(first element, element count)`.
    fn send(
        &mut self,
        stream: &Stream,
        kernel: Kernel,
        tensor: &RawTensor<'_>,
        arguments: impl Fn(usize, usize) -> Arguments,
    ) -> Result<()> {
        let elements = tensor.rows * tensor.cols;
        let dtype = tensor.dtype;
        // Pieces are whole conversion tiles, so that every piece of the tensor is as well aligned as the first.
        let step = PIECE / dtype.block_bytes() * dtype.block_len() / TILE * TILE;
        for first in (0..elements).step_by(step) {
            let count = step.min(elements - first);
            let bytes = |elements: usize| elements / dtype.block_len() * dtype.block_bytes();
            self.launch(
                stream,
                kernel,
                &tensor.bytes[bytes(first)..bytes(first + count)],
                count,
                arguments(first, count),
            )?;
        }
        Ok(())
    }

    /// Waits until all weights are on the GPU, and logs the throughput.
    pub fn finish(self, stream: &Stream) -> Result<()> {
        stream.synchronize()?;
        let gb = self.bytes as f64 / 1e9;
        let seconds = self.began.elapsed().as_secs_f64();
        tracing::info!("weights: {gb:.3} GB in {seconds:.3} s, {:.2} GB/s", gb / seconds);
        if let Some((from, to)) = self.lossy {
            tracing::info!("converted {from} weights to {to} to match the KV cache; --kv-dtype {from} avoids this");
        }
        Ok(())
    }

    /// Returns the position of `len` contiguous bytes of the staging buffer, once the GPU is done with them.
    fn reserve(&mut self, len: usize) -> Result<usize> {
        let mut position = self.end.next_multiple_of(ALIGN);
        if position % STAGING_BYTES + len > STAGING_BYTES {
            position = position.next_multiple_of(STAGING_BYTES);
        }
        self.end = position + len;
        while let Some((_, event)) = self.busy.front().filter(|(oldest, _)| oldest + STAGING_BYTES < self.end) {
            event.synchronize()?;
            self.spare.extend(self.busy.pop_front().map(|(_, event)| event));
        }
        Ok(position)
    }

    /// Enqueues the copy and conversion of a piece of `elements` elements.
    fn launch(
        &mut self,
        stream: &Stream,
        kernel: Kernel,
        piece: &[u8],
        elements: usize,
        arguments: Arguments,
    ) -> Result<()> {
        let position = self.reserve(piece.len())?;
        let at = position % STAGING_BYTES;
        let staged = &mut self.staging.bytes_mut()[at..][..piece.len()];
        let from = self.device.address() + at as u64;
        let parts = staged.par_chunks_mut(COPY_BYTES).zip(piece.par_chunks(COPY_BYTES));
        parts.for_each(|(to, from)| to.copy_from_slice(from));
        self.bytes += piece.len();
        // SAFETY: both ranges are in bounds, and belong to this piece until its event has completed (`reserve`, `drop`).
        unsafe { result::memcpy_htod_async(from, staged, stream.raw()) }
            .map_err(|e| failed("copying weights to the GPU", e))?;
        let grid = |per_block: usize| Grid::new(elements.div_ceil(per_block).min(1 << 20), 256);
        // SAFETY: the copy holds `elements` elements, and the outputs have room for them, as `load` and `load_fp8`
        // check and the caller of `load_quantized` guarantees.
        unsafe {
            match arguments {
                Arguments::Convert(rest) => kernel.launch(stream, grid(TILE), &api::Convert { bytes: from, ..rest }),
                Arguments::Fp8(rest) => kernel.launch(stream, grid(TILE), &api::PackFp8 { codes: from, ..rest }),
                Arguments::Quantized(rest) => {
                    kernel.launch(stream, grid(256 * STRIP), &api::RepackQuantized { bytes: from, ..rest })
                }
            }?;
        }
        let event = match self.spare.pop() {
            Some(event) => event,
            None => Event::new(stream.context(), false)?,
        };
        event.record(stream)?;
        self.busy.push_back((position, event));
        Ok(())
    }
}

impl Drop for Loader {
    fn drop(&mut self) {
        // The GPU reads the staging buffer until these complete. Errors surface when the stream is synchronized.
        self.busy.iter().for_each(|(_, event)| drop(event.synchronize()));
    }
}

/// Detects conversions between the 16-bit types: f16 to bf16 loses precision, bf16 to f16 loses values above 65504 and
/// very small ones.
fn lossy_conversion(from: DType, to: &str) -> Option<(DType, &'static str)> {
    match (from, to) {
        (DType::F16, "bf16") => Some((from, "bf16")),
        (DType::Bf16, "f16") => Some((from, "f16")),
        _ => None,
    }
}

/// Dequantizes to f32 on the CPU if no conversion kernel supports the tensor's dtype or scales.
pub(crate) fn dequantize_on_host(part: &RawTensor<'_>) -> Option<Vec<u8>> {
    let row_bytes = part.dtype.bytes(part.cols).filter(|row| row * part.rows == part.bytes.len())?;
    if kernel_dtype_name(part.dtype).is_some() && part.scales.is_none() {
        return None;
    }
    let mut all = vec![0u8; part.rows * part.cols * size_of::<f32>()];
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get());
    let rows = part.rows.div_ceil(threads);
    let chunks = all.chunks_mut(rows * part.cols * size_of::<f32>()).zip(part.bytes.chunks(rows * row_bytes));
    std::thread::scope(|scope| {
        for (chunk, (out, bytes)) in chunks.enumerate() {
            scope.spawn(move || {
                let mut row = vec![0.0; part.cols];
                let own = out.chunks_exact_mut(row.len() * size_of::<f32>()).zip(bytes.chunks(row_bytes));
                for (i, (out, bytes)) in own.enumerate() {
                    dequantize_row(part.dtype, bytes, &mut row);
                    if let Some(scales) = &part.scales {
                        let scale = scales.row(chunk * rows + i, part.cols);
                        let runs = row.chunks_mut(scales.block.1).zip(scale);
                        runs.for_each(|(run, scale)| run.iter_mut().for_each(|x| *x *= scale));
                    }
                    out.copy_from_slice(bytemuck::cast_slice(&row));
                }
            });
        }
    });
    Some(all)
}

/// The dtype's name in `convert_<from>_<to>`, if such a kernel exists.
fn kernel_dtype_name(dtype: DType) -> Option<&'static str> {
    Some(match dtype {
        DType::F32 => "f32",
        DType::F16 => "f16",
        DType::Bf16 => "bf16",
        DType::F8E4m3 => "f8_e4m3",
        DType::Q8_0 => "q8_0",
        DType::Q4_0 => "q4_0",
        DType::Q4_1 => "q4_1",
        DType::Q4K => "q4_k",
        DType::Q6K => "q6_k",
        _ => return None,
    })
}
