//! The weight upload pipeline: raw bytes pass through pinned memory to the GPU, where a kernel converts them to the
//! compute dtype or repacks them.

#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cudarc::driver::result;

use super::repack::STRIP;
use crate::device::cpu::quant::dequantize_row;
use crate::device::cuda::api;
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::{GpuMemory, Pinned};
use crate::device::cuda::driver::{Context, Event, Stream, failed};
use crate::device::disk::{ReadBuffer, ReadOptions, Reader};
use crate::device::tensor::{DType, RawTensor};
use crate::device::{DeviceError, Result};

/// Size of the pinned staging buffer, and of its counterpart on the GPU.
const STAGING_BYTES: usize = 128 << 20;
/// Maximum bytes per piece, the slice of a tensor that is uploaded at once. A few pieces are being copied or converted
/// while the rest of the staging buffer is being filled from disk.
const PIECE: usize = 16 << 20;
/// Elements that a thread block of the conversion kernel handles at a time.
const TILE: usize = 2048;

/// Pinned memory as the disk reader's destination.
struct Staging {
    _memory: Pinned,
    pointer: *mut u8,
    size: usize,
}

// SAFETY: `Staging` owns its pinned memory.
unsafe impl Send for Staging {}

// SAFETY: the pinned memory never moves, is page-aligned, and is owned exclusively.
unsafe impl ReadBuffer for Staging {
    fn pointer(&self) -> *mut u8 {
        self.pointer
    }

    fn size(&self) -> usize {
        self.size
    }
}

/// The kernel launch that converts one uploaded piece of a tensor.
struct Conversion {
    kernel: Kernel,
    arguments: Arguments,
    elements: usize,
    /// What the kernel writes to: kept alive until the launch, even if the matrix is dropped.
    _outputs: (Arc<GpuMemory>, Option<Arc<GpuMemory>>),
}

/// A conversion kernel's arguments, without the address of the uploaded piece.
enum Arguments {
    Convert(api::Convert),
    Fp8(api::PackFp8),
    Quantized(api::RepackQuantized),
}

/// Uploads weights in order. Tensors passed to [`load`](Self::load) are read, copied and converted in the background,
/// and are ready after [`finish`](Self::finish).
pub struct Loader {
    reader: Reader<Staging>,
    device: GpuMemory,
    /// The dtype conversions of the tensor pieces being read from disk, oldest first.
    waiting: VecDeque<Conversion>,
    /// One event per tensor piece on the stream, which completes when the GPU is done with its staging space.
    busy: VecDeque<Event>,
    spare: Vec<Event>,
    began: Instant,
    /// Time spent waiting for reads, and for the GPU.
    waited: (Duration, Duration),
    /// The first lossy conversion, as (from, to), for the log.
    lossy: Option<(DType, &'static str)>,
}

impl Loader {
    pub fn new(context: &Arc<Context>) -> Result<Self> {
        let mut memory = Pinned::new(context, STAGING_BYTES)?;
        let pointer = memory.bytes_mut().as_mut_ptr();
        let staging = Staging { _memory: memory, pointer, size: STAGING_BYTES };
        let reader = Reader::new(staging, ReadOptions::default())
            .map_err(|e| DeviceError::System(format!("cannot start the weight reader threads: {e}")))?;
        Ok(Self {
            reader,
            device: GpuMemory::new(context, STAGING_BYTES, "loading weights")?,
            waiting: VecDeque::new(),
            busy: VecDeque::new(),
            spare: Vec::new(),
            began: Instant::now(),
            waited: Default::default(),
            lossy: None,
        })
    }

    /// Starts loading `tensor` into `out` at element `at`, converted to `to` (`f32`, `f16` or `bf16`, of `size` bytes).
    /// An error may concern an earlier tensor.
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
        self.send(stream, kernel, tensor, (out, None), |first, elements| {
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
        self.send(stream, kernel, tensor, (out, None), |first, elements| {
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
    /// `whole` must describe `tensor`, and its addresses must be valid for the kernel until the loader has finished, or
    /// lie in `outputs`.
    pub unsafe fn load_quantized(
        &mut self,
        stream: &Stream,
        kernel: Kernel,
        tensor: &RawTensor<'_>,
        outputs: (&Arc<GpuMemory>, Option<&Arc<GpuMemory>>),
        whole: api::RepackQuantized,
    ) -> Result<()> {
        self.send(stream, kernel, tensor, outputs, |first, elements| {
            let (first, strips) = (whole.first + (first / STRIP) as u64, (elements / STRIP) as u32);
            Arguments::Quantized(api::RepackQuantized { first, strips, ..whole })
        })
    }

    /// Starts reading a tensor in pieces, and runs `kernel` on each with `arguments(first element, element count)`.
    fn send(
        &mut self,
        stream: &Stream,
        kernel: Kernel,
        tensor: &RawTensor<'_>,
        outputs: (&Arc<GpuMemory>, Option<&Arc<GpuMemory>>),
        arguments: impl Fn(usize, usize) -> Arguments,
    ) -> Result<()> {
        let (elements, dtype) = (tensor.rows * tensor.cols, tensor.dtype);
        // Read whole conversion tiles, so that every piece of the tensor is as well aligned as the first.
        let step = PIECE / dtype.block_bytes() * dtype.block_len() / TILE * TILE;
        for first in (0..elements).step_by(step) {
            let count = step.min(elements - first);
            let bytes = |elements: usize| elements / dtype.block_len() * dtype.block_bytes();
            let range = bytes(first)..bytes(first + count);
            while !self.begin(tensor, range.clone())? {
                self.reclaim_staging(stream)?;
            }
            self.waiting.push_back(Conversion {
                kernel,
                arguments: arguments(first, count),
                elements: count,
                _outputs: (outputs.0.clone(), outputs.1.cloned()),
            });
            while self.launch(stream, false)? {}
        }
        Ok(())
    }

    /// True if some weight uploads have not been enqueued on the stream yet.
    pub fn is_busy(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Waits for all pending reads and enqueues their copies and conversions.
    pub fn flush(&mut self, stream: &Stream) -> Result<()> {
        while self.launch(stream, true)? {}
        Ok(())
    }

    /// Waits until all weights are on the GPU, and logs the throughput.
    pub fn finish(mut self, stream: &Stream) -> Result<()> {
        self.flush(stream)?;
        stream.synchronize()?;
        let seconds = self.began.elapsed().as_secs_f64();
        let (sums, gb) = (self.reader.stats(), |bytes: u64| format!("{:.3} GB", bytes as f64 / 1e9));
        tracing::info!(
            "weights: {} in {seconds:.3} s, {:.2} GB/s: {} by direct I/O, {} from the page cache, {} by buffered \
             reads; waited {:.3} s for reads, {:.3} s for the GPU",
            gb(sums.total()),
            sums.total() as f64 / 1e9 / seconds,
            gb(sums.direct),
            gb(sums.cached),
            gb(sums.buffered),
            self.waited.0.as_secs_f64(),
            self.waited.1.as_secs_f64()
        );
        if let Some((from, to)) = self.lossy {
            tracing::info!("converted {from} weights to {to} to match the KV cache; --kv-dtype {from} avoids this");
        }
        Ok(())
    }

    fn begin(&mut self, tensor: &RawTensor<'_>, range: std::ops::Range<usize>) -> Result<bool> {
        match tensor.stored {
            Some(mut stored) => {
                stored.offset += range.start as u64;
                self.reader.begin(stored, range.len()).map_err(DeviceError::System)
            }
            None => Ok(self.reader.copy(&tensor.bytes[range])),
        }
    }

    /// Enqueues the copy and conversion of the next tensor piece. Returns false if there is none, or if it has not been
    /// read from disk yet and `wait` is false.
    fn launch(&mut self, stream: &Stream, wait: bool) -> Result<bool> {
        let waiting = Instant::now();
        let piece = self.reader.next(wait).map_err(DeviceError::System)?;
        if wait {
            self.waited.0 += waiting.elapsed();
        }
        let Some(piece) = piece else { return Ok(false) };
        let Some(conversion) = self.waiting.pop_front() else { unreachable!("every piece has a conversion") };
        // Align the GPU copy for the kernel's loads; it stays within this tensor piece's range of the staging buffer.
        let (at, bytes) = (piece.start / 256 * 256, self.reader.bytes(&piece));
        let from = self.device.address() + at as u64;
        // SAFETY: both ranges are in bounds, and belong to this piece until its event has completed (`reclaim_staging`,
        // `drop`).
        unsafe { result::memcpy_htod_async(from, bytes, stream.raw()) }
            .map_err(|e| failed("copying weights to the GPU", e))?;
        let Conversion { kernel, elements, .. } = conversion;
        let grid = |per_block: usize| Grid::new(elements.div_ceil(per_block).min(1 << 20), 256);
        // SAFETY: the copy holds `elements` elements, and the outputs have room for them, as `load` and `load_fp8`
        // check and the caller of `load_quantized` guarantees.
        unsafe {
            match conversion.arguments {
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
        self.busy.push_back(event);
        Ok(true)
    }

    /// Waits until the GPU is done with the oldest tensor piece and frees its staging space. If no piece is on the
    /// stream, waits for one to be read from disk and enqueues it instead.
    fn reclaim_staging(&mut self, stream: &Stream) -> Result<()> {
        if self.busy.is_empty() {
            return self.launch(stream, true).map(drop);
        }
        let waiting = Instant::now();
        if let Some(event) = self.busy.pop_front() {
            event.synchronize()?;
            self.reader.release();
            self.spare.push(event);
        }
        self.waited.1 += waiting.elapsed();
        Ok(())
    }
}

impl Drop for Loader {
    fn drop(&mut self) {
        // The GPU reads the staging buffer until these complete. Errors surface when the stream is synchronized.
        self.busy.iter().for_each(|event| drop(event.synchronize()));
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
