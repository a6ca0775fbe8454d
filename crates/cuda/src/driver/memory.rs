//! GPU memory, pinned host memory, and copies between them.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::ops::Range;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::{Arc, Mutex, Once, PoisonError};

use cudarc::driver::{DriverError, result, sys};
use distkv_compute::device::{DeviceError, Result};
use distkv_fabric::GpuQueue;
use distkv_fabric::GpuRange;
use distkv_fabric::Memory;
use distkv_fabric::nccl::instance::StreamReservation;
use distkv_fabric::{Dmabuf, GpuError};
use distkv_kv::copy::BlockCopier;
use distkv_kv::error::MemoryError;
use distkv_kv::pool::{DeviceMemory, KvPool};

use super::errors::{out_of_gpu_memory, out_of_pinned_memory};
use super::kernels::Kernels;
use super::registered::{self, BackgroundPinning, Registered};
use super::symbols::{self, MemcpyBatch};
use crate::copier::{CopyQueues, GpuCopier, Overlaps};
use crate::driver::{Context, Stream, failed};
use crate::exchange::batched_copy::BatchedCopy;

const OUT_OF_MEMORY: sys::cudaError_enum = sys::cudaError_enum::CUDA_ERROR_OUT_OF_MEMORY;

/// An uninitialized allocation in GPU memory, or in pinned host memory that the GPU addresses directly.
pub struct GpuMemory {
    context: Arc<Context>,
    address: u64,
    len: usize,
    placement: Placement,
}

/// Where an allocation is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    Gpu,
    /// Pinned host memory, which the GPU reads over the bus.
    Host,
}

impl GpuMemory {
    /// Allocates `len` bytes of GPU memory. `what` labels the allocation in error messages.
    pub fn new(context: &Arc<Context>, len: usize, what: &str) -> Result<Self> {
        context.bind()?;
        // SAFETY: only allocates; the memory is not read.
        let allocate = || unsafe { result::malloc_sync(len.max(1)) };
        let allocated = allocate().or_else(|_| {
            context.deferred_free().free_pending();
            allocate()
        });
        let address = allocated.map_err(|e| match e.0 {
            OUT_OF_MEMORY => out_of_gpu_memory(len, what, result::mem_get_info().ok()),
            _ => failed(&format!("allocating {:.1} MiB for {what}", len as f64 / (1 << 20) as f64), e),
        })?;
        Ok(Self { context: context.clone(), address, len, placement: Placement::Gpu })
    }

    /// Like [`new`](Self::new), in GPU or pinned host memory.
    pub fn at(placement: Placement, context: &Arc<Context>, len: usize, what: &str) -> Result<Self> {
        if placement == Placement::Gpu {
            return Self::new(context, len, what);
        }
        let address = alloc_pinned(context, len)? as u64;
        Ok(Self { context: context.clone(), address, len, placement })
    }

    /// The device address.
    pub fn address(&self) -> u64 {
        self.address
    }

    pub fn is_on_host(&self) -> bool {
        self.placement == Placement::Host
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Enqueues a memset of the whole allocation.
    pub fn fill(&self, stream: &Stream, byte: u8) -> Result<()> {
        self.fill_range(stream, 0..self.len, byte)
    }

    /// Enqueues a memset of `range`.
    pub fn fill_range(&self, stream: &Stream, range: Range<usize>, byte: u8) -> Result<()> {
        assert!(range.end <= self.len, "memset range exceeds the allocation");
        // SAFETY: the range is within this allocation, as checked.
        unsafe { result::memset_d8_async(self.address + range.start as u64, byte, range.len(), stream.raw()) }
            .map_err(|e| failed("filling GPU memory", e))
    }

    /// Enqueues a copy of `from[range]` to offset `at`. `from` must not change until the copy has finished.
    pub fn upload(&self, stream: &Stream, at: usize, from: &Pinned, range: Range<usize>) -> Result<()> {
        assert!(at + range.len() <= self.len, "copy exceeds the destination");
        // SAFETY: both ranges were checked. Pinned memory lives as long as its device, which waits for the stream
        // before it is dropped.
        unsafe { result::memcpy_htod_async(self.address + at as u64, &from.bytes()[range], stream.raw()) }
            .map_err(|e| failed("copying to the GPU", e))
    }

    /// Enqueues a copy from offset `at` to `to[range]`. Synchronize with the stream before reading `to`.
    pub fn download(&self, stream: &Stream, at: usize, to: &mut Pinned, range: Range<usize>) -> Result<()> {
        assert!(at + range.len() <= self.len, "copy exceeds the source");
        // SAFETY: as in `upload`.
        unsafe { result::memcpy_dtoh_async(&mut to.bytes_mut()[range], self.address + at as u64, stream.raw()) }
            .map_err(|e| failed("copying from the GPU", e))
    }

    /// Exports exactly `len` bytes at offset `at` as a dma-buf, for another device's driver to map. Fails if the range
    /// is not aligned to host pages, if the driver lacks dma-buf support, or if it rejects the export.
    pub fn export(&self, at: usize, len: usize) -> Result<OwnedFd> {
        exportable(self.address, self.len, at, len, rustix::param::page_size())?;
        if !self.context.properties().dma_buf {
            return Err(DeviceError::Unsupported(
                "CUDA: this driver cannot export GPU memory as a dmabuf \
                 (CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED is 0); that needs the open kernel modules and Linux 5.12"
                    .into(),
            ));
        }
        self.context.bind()?;
        let mut fd: c_int = -1;
        let kind = sys::CUmemRangeHandleType_enum::CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD;
        // SAFETY: the range was checked; for this handle type the driver writes an int.
        unsafe { sys::cuMemGetHandleForAddressRange((&raw mut fd).cast(), self.address + at as u64, len, kind, 0) }
            .result()
            .map_err(|e| failed(&format!("exporting {len} bytes of GPU memory as a dmabuf"), e))?;
        if fd < 0 {
            return Err(DeviceError::System("exporting GPU memory: the driver returned no file descriptor".into()));
        }
        // SAFETY: the driver just opened this descriptor, and we own it.
        Ok(unsafe { OwnedFd::from_raw_fd(fd) })
    }

    /// Makes the driver's synchronous copies on this allocation complete before they return, so that NIC accesses
    /// cannot overtake them.
    fn enable_sync_memops(&self) -> Result<()> {
        self.context.bind()?;
        let on: u32 = 1;
        let attribute = sys::CUpointer_attribute::CU_POINTER_ATTRIBUTE_SYNC_MEMOPS;
        // SAFETY: for this attribute the driver reads an unsigned int; the address is that of a live allocation.
        unsafe { sys::cuPointerSetAttribute((&raw const on).cast(), attribute, self.address) }
            .result()
            .map_err(|e| failed("setting CU_POINTER_ATTRIBUTE_SYNC_MEMOPS", e))
    }
}

/// Checks that `len` bytes at offset `at` are within the allocation (`address`, `size`) and aligned to `page`.
fn exportable(address: u64, size: usize, at: usize, len: usize, page: usize) -> Result<()> {
    let refuse =
        |reason: String| Err(DeviceError::Unsupported(format!("CUDA: cannot export GPU memory as a dmabuf: {reason}")));
    let begin = address + at as u64;
    if len == 0 || at.checked_add(len).is_none_or(|end| end > size) {
        return refuse(format!("{len} bytes at offset {at} are not within the allocation of {size} bytes"));
    }
    if !begin.is_multiple_of(page as u64) || !len.is_multiple_of(page) {
        return refuse(format!(
            "{len} bytes at address {begin:#x} are not aligned to the host page size of {page} bytes"
        ));
    }
    Ok(())
}

impl Drop for GpuMemory {
    fn drop(&mut self) {
        let address = self.address;
        let placement = self.placement;
        self.context.defer_free(move || {
            // SAFETY: allocated in `new` or `at`; the owner waited for all work that used it before dropping it.
            let _ = unsafe {
                match placement {
                    Placement::Gpu => result::free_sync(address),
                    Placement::Host => result::free_host(address as *mut c_void),
                }
            };
        });
    }
}

/// The GPU's large page size. Allocations of whole large pages are aligned to it, whereas smaller ones share a page
/// with others (seen on an H200) and need not be aligned to a host page.
const GPU_PAGE: usize = 2 << 20;

/// What an allocation takes. The driver gives a large one whole pages.
pub fn allocation_bytes(len: usize) -> usize {
    if len > GPU_PAGE / 2 { len.next_multiple_of(GPU_PAGE) } else { len }
}

/// GPU memory rounded up to whole large pages, so that all of it can be exported as a dma-buf.
pub struct ExportableMemory {
    memory: GpuMemory,
    len: usize,
}

impl ExportableMemory {
    /// Allocates `len` bytes. `what` labels the allocation in error messages.
    pub fn new(context: &Arc<Context>, len: usize, what: &str) -> Result<Self> {
        Ok(Self { memory: GpuMemory::new(context, len.max(1).next_multiple_of(GPU_PAGE), what)?, len })
    }

    /// Exports a range as a dma-buf: see [`GpuMemory::export`].
    pub fn export_part(&self, at: usize, len: usize) -> Result<OwnedFd> {
        self.memory.export(at, len)
    }
}

// SAFETY: the allocation lives as long as this value. Only stream copies and kernels access it; it is never borrowed as
// a slice.
unsafe impl GpuRange for ExportableMemory {
    fn device_address(&self) -> u64 {
        self.memory.address
    }

    fn bytes(&self) -> usize {
        self.len
    }

    fn prepare(&self) -> std::result::Result<(), GpuError> {
        self.memory.enable_sync_memops().map_err(|e| GpuError(e.to_string()))
    }

    fn export(&self) -> std::result::Result<Dmabuf, GpuError> {
        let len = self.memory.len;
        let file = self.memory.export(0, len).map_err(|e| e.to_string())?;
        Ok(Dmabuf { file, offset: 0, len })
    }

    fn queue(&self) -> std::result::Result<Box<dyn GpuQueue>, GpuError> {
        let make = || {
            let context = &self.memory.context;
            let stream = Stream::new(&self.memory.context, true)?;
            context.deferred_free().expect_external_kernels();
            Ok::<_, DeviceError>(Queue { stream, spare: Arc::new(Self::new(context, 1, "a transport's stream")?) })
        };
        make().map(|queue| Box::new(queue) as Box<dyn GpuQueue>).map_err(|e| GpuError(e.to_string()))
    }
}

/// A stream for a library that copies with its own kernels (NCCL).
struct Queue {
    stream: Stream,
    spare: Arc<ExportableMemory>,
}

// SAFETY: the stream lives as long as this value.
unsafe impl GpuQueue for Queue {
    fn handle(&self) -> *mut c_void {
        self.stream.raw().cast()
    }

    fn bind(&self) -> std::result::Result<(), GpuError> {
        self.stream.context().bind().map_err(|e| GpuError(e.to_string()))
    }

    fn is_done(&self) -> std::result::Result<bool, GpuError> {
        self.stream.is_done().map_err(|e| GpuError(e.to_string()))
    }

    fn spare(&self) -> Arc<dyn GpuRange> {
        self.spare.clone()
    }

    fn reserve_streams(&self, count: usize) -> std::result::Result<StreamReservation, GpuError> {
        Ok(Arc::new(self.stream.context().reserve_queues(count).map_err(|e| GpuError(e.to_string()))?))
    }
}

/// The GPU memory of a KV pool. Copies to and from it are ordered after all work on the device's stream, and block
/// until they finish.
pub struct KvMemory {
    pages: Arc<ExportableMemory>,
    /// Pinned host regions that are frequent targets of KV copies.
    registered: Mutex<Vec<Registered>>,
    /// Those that are too large to wait for.
    large: Mutex<Vec<BackgroundPinning>>,
    copies: BatchedCopy,
    /// Created with the first copier, and shared by all.
    queues: Mutex<Option<Arc<CopyQueues>>>,
    overlaps: Arc<Overlaps>,
    stream: Arc<Stream>,
}

impl KvMemory {
    /// `overlaps` belongs to the device whose steps run on `stream`.
    pub fn new(stream: &Arc<Stream>, kernels: &Kernels, len: usize, overlaps: Arc<Overlaps>) -> Result<Self> {
        let pages = Arc::new(ExportableMemory::new(stream.context(), len, "the KV pool")?);
        let copies = BatchedCopy::new(kernels)?;
        Ok(Self {
            pages,
            registered: Mutex::default(),
            large: Mutex::default(),
            copies,
            queues: Mutex::default(),
            overlaps,
            stream: stream.clone(),
        })
    }

    /// The device address of `offset`, after checking that `len` bytes there are within the pool.
    fn checked_address(&self, offset: usize, len: usize) -> u64 {
        assert!(offset.checked_add(len).is_some_and(|end| end <= self.pages.len), "copy exceeds the KV pool");
        self.pages.memory.address + offset as u64
    }
}

impl DeviceMemory for KvMemory {
    fn address(&self) -> u64 {
        self.pages.memory.address
    }

    fn len(&self) -> usize {
        self.pages.len
    }

    fn for_nic(&self) -> Option<Arc<dyn GpuRange>> {
        Some(self.pages.clone())
    }

    fn settle(&self) -> std::result::Result<(), MemoryError> {
        self.stream.context().bind()?;
        Ok(self.stream.synchronize()?)
    }

    fn read(&self, offset: usize, to: &mut [u8]) -> std::result::Result<(), MemoryError> {
        let from = self.checked_address(offset, to.len());
        self.stream.context().bind()?;
        // SAFETY: the range was checked, and `to` outlives the copy because the stream is synchronized below.
        unsafe { result::memcpy_dtoh_async(to, from, self.stream.raw()) }
            .map_err(|e| failed("reading KV from the GPU", e))?;
        Ok(self.stream.synchronize()?)
    }

    fn read_parts(&self, parts: &[(usize, usize)], len: usize, to: &Memory) -> std::result::Result<(), MemoryError> {
        let registered = self.registered.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(registered) = registered.iter().find(|registered| std::ptr::eq(&**registered.memory(), to)) {
            assert!(parts.iter().all(|(_, at)| at + len <= to.len()), "copy exceeds the destination");
            return self
                .copy_out(&parts.iter().map(|&(from, at)| (from, registered.address(at))).collect::<Vec<_>>(), len);
        }
        self.stream.context().bind()?;
        for &(from, at) in parts {
            copy_out(&self.stream, self.checked_address(from, len), to, at, len)?;
        }
        Ok(self.stream.synchronize()?)
    }

    fn copy_out(&self, parts: &[(usize, u64)], len: usize) -> std::result::Result<(), MemoryError> {
        self.stream.context().bind()?;
        self.copies.run(&self.stream, parts.iter().map(|&(from, to)| (to, self.checked_address(from, len))), len)?;
        Ok(self.stream.synchronize()?)
    }

    fn pin(&self, memory: &Arc<Memory>) -> std::result::Result<(), MemoryError> {
        if registered::is_large(memory) {
            let pinning = BackgroundPinning::start(self.stream.context(), memory)?;
            self.large.lock().unwrap_or_else(PoisonError::into_inner).push(pinning);
            return Ok(());
        }
        let registered = Registered::exclusively(self.stream.context(), memory)?;
        self.registered.lock().unwrap_or_else(PoisonError::into_inner).push(registered);
        Ok(())
    }

    fn copier(self: Arc<Self>, pool: &KvPool) -> std::result::Result<Box<dyn BlockCopier>, MemoryError> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        let queues = match &*queues {
            Some(queues) => queues,
            None => queues.insert(Arc::new(CopyQueues::new(self.stream.context())?)),
        };
        Ok(Box::new(GpuCopier::new(queues.clone(), self.pages.clone(), pool, self.overlaps.clone())))
    }

    fn write(&self, offset: usize, from: &[u8]) -> std::result::Result<(), MemoryError> {
        let to = self.checked_address(offset, from.len());
        self.stream.context().bind()?;
        // SAFETY: as in `read`.
        unsafe { result::memcpy_htod_async(to, from, self.stream.raw()) }
            .map_err(|e| failed("writing KV to the GPU", e))?;
        Ok(self.stream.synchronize()?)
    }
}

/// Allocates pinned (page-locked) host memory, mapped at the same address on the GPU.
fn alloc_pinned(context: &Arc<Context>, len: usize) -> Result<*mut c_void> {
    context.bind()?;
    let flags = sys::CU_MEMHOSTALLOC_PORTABLE | sys::CU_MEMHOSTALLOC_DEVICEMAP;
    // SAFETY: only allocates; the memory is not read.
    unsafe { result::malloc_host(len.max(1), flags) }.map_err(|e| match e.0 {
        OUT_OF_MEMORY => out_of_pinned_memory(len),
        _ => failed(&format!("pinning {:.1} MiB of host memory", len as f64 / (1 << 20) as f64), e),
    })
}

/// Pinned (page-locked) host memory, mapped at the same address on the GPU.
pub struct Pinned {
    context: Arc<Context>,
    pointer: *mut c_void,
    len: usize,
}

// SAFETY: plain memory with one owner.
unsafe impl Send for Pinned {}
// SAFETY: shared borrows only read.
unsafe impl Sync for Pinned {}

impl Pinned {
    /// Allocates `len` zeroed bytes. The memory is cached rather than write-combined, so host reads are fast.
    pub fn new(context: &Arc<Context>, len: usize) -> Result<Self> {
        let pointer = alloc_pinned(context, len)?;
        let len = len.max(1);
        // SAFETY: allocated just now, with this length.
        unsafe { std::ptr::write_bytes(pointer.cast::<u8>(), 0, len) };
        Ok(Self { context: context.clone(), pointer, len })
    }

    /// The address, valid on both host and GPU.
    pub fn address(&self) -> u64 {
        self.pointer as u64
    }

    /// The caller must have waited for GPU work that writes the memory.
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: allocated with this length, and initialized.
        unsafe { std::slice::from_raw_parts(self.pointer.cast(), self.len) }
    }

    /// The caller must have waited for GPU work that uses the memory.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and `&mut self` is exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.pointer.cast(), self.len) }
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let address = self.pointer as usize;
        self.context.defer_free(move || {
            // SAFETY: allocated in `new`; the owner waited for all work that used it before dropping it.
            let _ = unsafe { result::free_host(address as *mut c_void) };
        });
    }
}

/// Enqueues a copy of `len` bytes from offset `at` of host memory to the device address `to`.
pub fn copy_in(stream: &Stream, to: u64, from: &Memory, at: usize, len: usize) -> Result<()> {
    assert!(at.checked_add(len).is_some_and(|end| end <= from.len()), "copy exceeds the source");
    // SAFETY: in range. A concurrent writer can tear values, but every bit pattern is valid. The caller keeps the
    // memory alive until it has synchronized the stream.
    let copy = |piece: Range<usize>| unsafe {
        let bytes = std::slice::from_raw_parts(from.as_ptr().add(piece.start), piece.len());
        result::memcpy_htod_async(to + (piece.start - at) as u64, bytes, stream.raw())
    };
    registered::pieces(from, at..at + len).try_for_each(copy).map_err(|e| failed("writing KV to the GPU", e))
}

/// Enqueues a copy of `len` bytes between two device addresses. The caller keeps both allocations alive until it has
/// synchronized the stream.
pub fn copy_within(stream: &Stream, to: u64, from: u64, len: usize) -> Result<()> {
    // SAFETY: the caller keeps both ranges alive; the driver infers each address's device.
    unsafe { result::memcpy_dtod_async(to, from, len, stream.raw()) }
        .map_err(|e| failed("copying KV from GPU to GPU", e))
}

/// Enqueues a copy of `len` bytes from the device address `from` to offset `at` of host memory.
pub fn copy_out(stream: &Stream, from: u64, to: &Memory, at: usize, len: usize) -> Result<()> {
    assert!(at.checked_add(len).is_some_and(|end| end <= to.len()), "copy exceeds the destination");
    // SAFETY: as in `copy_in`; the destination is not read before the caller has synchronized the stream.
    let copy = |piece: Range<usize>| unsafe {
        let bytes = std::slice::from_raw_parts_mut(to.as_ptr().add(piece.start), piece.len());
        result::memcpy_dtoh_async(bytes, from + (piece.start - at) as u64, stream.raw())
    };
    registered::pieces(to, at..at + len).try_for_each(copy).map_err(|e| failed("reading KV from the GPU", e))
}

/// A list of independent copies to or from GPU memory. Host memory must be pinned.
#[derive(Default)]
pub struct DmaBatch {
    to: Vec<u64>,
    from: Vec<u64>,
    lens: Vec<usize>,
}

impl DmaBatch {
    pub fn push(&mut self, to: u64, from: u64, len: usize) {
        self.to.push(to);
        self.from.push(from);
        self.lens.push(len);
    }

    /// Enqueues the copies and empties the list. They run on the DMA engines, in any order. The caller keeps the memory
    /// alive until it has synchronized the stream.
    pub fn enqueue(&mut self, stream: &Stream) -> Result<()> {
        if self.lens.is_empty() {
            return Ok(());
        }
        let status = match symbols::versioned().memcpy_batch {
            Some(call) => self.enqueue_at_once(call, stream),
            None => self.enqueue_each(stream),
        };
        self.to.clear();
        self.from.clear();
        self.lens.clear();
        status.map_err(|e| failed("copying KV between host and GPU", e))
    }

    fn enqueue_each(&self, stream: &Stream) -> std::result::Result<(), DriverError> {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            tracing::warn!(
                "copying KV between host and GPU block by block; a driver for CUDA 12.8 or newer batches the copies"
            );
        });
        self.to.iter().zip(&self.from).zip(&self.lens).try_for_each(|((&to, &from), &len)| {
            // SAFETY: the caller of `enqueue` keeps the ranges alive.
            unsafe { sys::cuMemcpyAsync(to, from, len, stream.raw()) }.result()
        })
    }

    fn enqueue_at_once(&mut self, call: MemcpyBatch, stream: &Stream) -> std::result::Result<(), DriverError> {
        let no_hint = sys::CUmemLocation { type_: sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_INVALID, id: 0 };
        let mut attributes = sys::CUmemcpyAttributes {
            srcAccessOrder: sys::CUmemcpySrcAccessOrder::CU_MEMCPY_SRC_ACCESS_ORDER_STREAM,
            srcLocHint: no_hint,
            dstLocHint: no_hint,
            // Without this flag the driver may copy with a kernel.
            flags: sys::CUmemcpyFlags::CU_MEMCPY_FLAG_PREFER_OVERLAP_WITH_COMPUTE as u32,
        };
        let to = self.to.as_mut_ptr();
        let from = self.from.as_mut_ptr();
        let lens = self.lens.as_mut_ptr();
        let count = self.lens.len();
        let mut first = 0;
        let mut failed_at = 0;
        let stream = stream.raw();
        // SAFETY: the three arrays have `count` entries and are read before the call returns; the one set of attributes
        // applies from the first entry on. The caller keeps the ranges alive.
        let status = unsafe {
            match call {
                MemcpyBatch::V2 => {
                    sys::cuMemcpyBatchAsync_v2(to, from, lens, count, &mut attributes, &mut first, 1, stream)
                }
                MemcpyBatch::V1(call) => {
                    call(to, from, lens, count, &mut attributes, &mut first, 1, &mut failed_at, stream)
                }
            }
        };
        status.result()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_pages_within_an_allocation_are_exported() {
        let at = 0x7f12_3440_0000;
        let size = 4 << 20;
        assert!(exportable(at, size, 0, size, 4096).is_ok());
        assert!(exportable(at, size, 64 << 10, 64 << 10, 64 << 10).is_ok());
        let cases = [
            (at, 0, 0, 4096, "not within the allocation"),
            (at, size, 4096, 4096, "not within the allocation"),
            (at, usize::MAX, 4096, 4096, "not within the allocation"),
            (at, 4096, 512, 4096, "not aligned to the host page size of 4096 bytes"),
            (at, 4000, 0, 4096, "4000 bytes at address 0x7f1234400000 are not"),
            (at + 512, 4096, 0, 4096, "address 0x7f1234400200"),
            (at, 4096, 4096, 64 << 10, "not aligned to the host page size of 65536 bytes"),
        ];
        for (address, len, offset, page, expected) in cases {
            let error = exportable(address, size, offset, len, page).expect_err("the range is invalid").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
