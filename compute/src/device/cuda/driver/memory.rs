//! Memory of the GPU, and of the host where the GPU reaches it.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use cudarc::driver::{result, sys};
use distkv_fabric::Dmabuf;
use distkv_fabric::GpuQueue;
use distkv_fabric::GpuRange;
use distkv_fabric::Memory;

use super::errors::{no_pinned_room, no_room};
use super::kernels::Kernels;
use crate::device::cuda::driver::{Context, Stream, failed};
use crate::device::cuda::exchange::batched_copy::Copies;
use crate::device::{DeviceError, Result};
use crate::kv::pool::DeviceMemory;

const OUT_OF_MEMORY: sys::cudaError_enum = sys::cudaError_enum::CUDA_ERROR_OUT_OF_MEMORY;

/// Bytes of the GPU's memory, or of the host's as if they were. Not cleared.
pub struct GpuMemory {
    context: Arc<Context>,
    address: u64,
    len: usize,
    place: Place,
}

/// Where the GPU has weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// In its own memory.
    Gpu,
    /// In page-locked memory of the host, which it reads over the bus.
    Host,
}

impl GpuMemory {
    /// Allocates `len` bytes, `what` for people.
    pub fn new(context: &Arc<Context>, len: usize, what: &str) -> Result<Self> {
        context.bind()?;
        // SAFETY: asks for memory, nothing more.
        let allocate = || unsafe { result::malloc_sync(len.max(1)) };
        let allocated = allocate().or_else(|_| {
            context.quiet().free_due();
            allocate()
        });
        let address = allocated.map_err(|e| match e.0 {
            OUT_OF_MEMORY => no_room(len, what, result::mem_get_info().ok()),
            _ => failed(&format!("allocating {:.1} MiB for {what}", len as f64 / (1 << 20) as f64), e),
        })?;
        Ok(Self { context: context.clone(), address, len, place: Place::Gpu })
    }

    /// The same at either place.
    pub fn at(place: Place, context: &Arc<Context>, len: usize, what: &str) -> Result<Self> {
        if place == Place::Gpu {
            return Self::new(context, len, what);
        }
        let address = lock_host(context, len)? as u64;
        Ok(Self { context: context.clone(), address, len, place })
    }

    /// Where it begins, on the device.
    pub fn address(&self) -> u64 {
        self.address
    }

    /// Whether it is the host's.
    pub fn is_on_host(&self) -> bool {
        self.place == Place::Host
    }

    /// Bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Fills it with one byte, behind what the stream was given.
    pub fn fill(&self, stream: &Stream, byte: u8) -> Result<()> {
        self.fill_range(stream, 0..self.len, byte)
    }

    /// The same for some of them.
    pub fn fill_range(&self, stream: &Stream, range: std::ops::Range<usize>, byte: u8) -> Result<()> {
        assert!(range.end <= self.len, "a range beyond its memory");
        // SAFETY: the range is of this allocation, as checked.
        unsafe { result::memset_d8_async(self.address + range.start as u64, byte, range.len(), stream.raw()) }
            .map_err(|e| failed("filling memory", e))
    }

    /// Copies `from` to `at`, behind what the stream was given. `from` stays as it
    /// is until the stream has come by: it is pinned memory.
    pub fn upload(&self, stream: &Stream, at: usize, from: &Pinned, range: std::ops::Range<usize>) -> Result<()> {
        assert!(at + range.len() <= self.len, "a copy beyond its target");
        // SAFETY: both ranges were checked; pinned memory lives as long as its
        // device, which waits for the stream before it goes.
        unsafe { result::memcpy_htod_async(self.address + at as u64, &from.bytes()[range], stream.raw()) }
            .map_err(|e| failed("a copy to the GPU", e))
    }

    /// Copies from `at` to `to`, behind what the stream was given; the bytes are
    /// there when the stream has come by.
    pub fn download(&self, stream: &Stream, at: usize, to: &mut Pinned, range: std::ops::Range<usize>) -> Result<()> {
        assert!(at + range.len() <= self.len, "a copy beyond its source");
        // SAFETY: as in `upload`.
        unsafe { result::memcpy_dtoh_async(&mut to.bytes_mut()[range], self.address + at as u64, stream.raw()) }
            .map_err(|e| failed("a copy from the GPU", e))
    }

    /// `len` bytes from `at` on as a dmabuf, for another device's driver to map: the
    /// file is that range and no more. Begin and end lie on the host's pages, as
    /// the driver demands; an error says what of that does not hold, that this
    /// driver exports nothing, or why it refused.
    pub fn export(&self, at: usize, len: usize) -> Result<OwnedFd> {
        exportable(self.address, self.len, at, len, rustix::param::page_size())?;
        if !self.context.properties().dma_buf {
            return Err(DeviceError::Unsupported(
                "CUDA: this driver exports no memory of this GPU as a dmabuf \
                 (CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED is 0); the open kernel modules and Linux 5.12 do"
                    .into(),
            ));
        }
        self.context.bind()?;
        let mut fd: c_int = -1;
        let kind = sys::CUmemRangeHandleType_enum::CU_MEM_RANGE_HANDLE_TYPE_DMA_BUF_FD;
        // SAFETY: the range was checked; for this kind of handle an int is written.
        unsafe { sys::cuMemGetHandleForAddressRange((&raw mut fd).cast(), self.address + at as u64, len, kind, 0) }
            .result()
            .map_err(|e| failed(&format!("exporting {len} bytes of the GPU's memory as a dmabuf"), e))?;
        if fd < 0 {
            return Err(DeviceError::System("exporting the GPU's memory: the driver gave no file".into()));
        }
        // SAFETY: a file that the driver opened for us just now.
        Ok(unsafe { OwnedFd::from_raw_fd(fd) })
    }

    /// Copies that the driver would let go on behind the caller's back, and that a
    /// NIC's accesses could overtake, wait from now on.
    fn wait_for_copies(&self) -> Result<()> {
        self.context.bind()?;
        let on: u32 = 1;
        let attribute = sys::CUpointer_attribute::CU_POINTER_ATTRIBUTE_SYNC_MEMOPS;
        // SAFETY: for this attribute an unsigned int is read; the address is of an
        // allocation that lives.
        unsafe { sys::cuPointerSetAttribute((&raw const on).cast(), attribute, self.address) }
            .result()
            .map_err(|e| failed("having copies of the GPU's memory wait", e))
    }
}

/// May `len` bytes from `at` on of `size` bytes at `address` be exported, with
/// host pages of `page` bytes?
fn exportable(address: u64, size: usize, at: usize, len: usize, page: usize) -> Result<()> {
    let refuse =
        |because: String| Err(DeviceError::Unsupported(format!("CUDA: no dmabuf of the GPU's memory: {because}")));
    let begin = address + at as u64;
    if len == 0 || at.checked_add(len).is_none_or(|end| end > size) {
        return refuse(format!("{len} bytes from {at} on are not within its {size} bytes"));
    }
    if !begin.is_multiple_of(page as u64) || !len.is_multiple_of(page) {
        return refuse(format!(
            "{len} bytes at address {begin:#x} do not begin and end on a page of the host, {page} bytes"
        ));
    }
    Ok(())
}

impl Drop for GpuMemory {
    fn drop(&mut self) {
        let (context, address, place) = (self.context.clone(), self.address, self.place);
        self.context.quiet().free(move || {
            if context.bind().is_ok() {
                // SAFETY: allocated in `new` or `at`, and whoever dropped it had waited for
                // what used it.
                let _ = unsafe {
                    match place {
                        Place::Gpu => result::free_sync(address),
                        Place::Host => result::free_host(address as *mut c_void),
                    }
                };
            }
        });
    }
}

/// The GPU's large pages: what takes whole ones begins at one, while less shares one
/// with others (seen on an H200) and would begin anywhere in a page of the host.
const WHOLE: usize = 2 << 20;

/// Whole pages of the GPU's, so that all of it can be exported.
pub struct WholePages {
    memory: GpuMemory,
    len: usize,
}

impl WholePages {
    /// Allocates `len` bytes, `what` for people.
    pub fn new(context: &Arc<Context>, len: usize, what: &str) -> Result<Self> {
        Ok(Self { memory: GpuMemory::new(context, len.max(1).next_multiple_of(WHOLE), what)?, len })
    }

    /// A part of it as a dmabuf: see [`GpuMemory::export`].
    pub fn export_part(&self, at: usize, len: usize) -> Result<OwnedFd> {
        self.memory.export(at, len)
    }
}

// SAFETY: the allocation lives as long as this; it is reached by copies of streams and by
// kernels only, never lent as bytes.
unsafe impl GpuRange for WholePages {
    fn device_address(&self) -> u64 {
        self.memory.address
    }

    fn bytes(&self) -> usize {
        self.len
    }

    fn prepare(&self) -> std::result::Result<(), String> {
        self.memory.wait_for_copies().map_err(|e| e.to_string())
    }

    fn export(&self) -> std::result::Result<Dmabuf, String> {
        let len = self.memory.len;
        let file = self.memory.export(0, len).map_err(|e| e.to_string())?;
        Ok(Dmabuf { file, offset: 0, len })
    }

    fn queue(&self) -> std::result::Result<Box<dyn GpuQueue>, String> {
        let make = || {
            let (context, stream) = (&self.memory.context, Stream::new(&self.memory.context, true)?);
            context.quiet().take_guests();
            Ok::<_, DeviceError>(Queue { stream, spare: Arc::new(Self::new(context, 1, "a queue")?) })
        };
        make().map(|queue| Box::new(queue) as Box<dyn GpuQueue>).map_err(|e| e.to_string())
    }
}

/// A stream for a library that copies by kernels of its own.
struct Queue {
    stream: Stream,
    spare: Arc<WholePages>,
}

// SAFETY: the stream lives as long as this.
unsafe impl GpuQueue for Queue {
    fn handle(&self) -> *mut c_void {
        self.stream.raw().cast()
    }

    fn bind(&self) -> std::result::Result<(), String> {
        self.stream.context().bind().map_err(|e| e.to_string())
    }

    fn is_done(&self) -> std::result::Result<bool, String> {
        self.stream.is_done().map_err(|e| e.to_string())
    }

    fn spare(&self) -> Arc<dyn GpuRange> {
        self.spare.clone()
    }
}

/// KV of a pool. Copies to and from it are behind everything given to the
/// device's stream, and are done when they return.
pub struct KvMemory {
    pages: Arc<WholePages>,
    /// Of the host, where KV is often copied to.
    reached: Mutex<Vec<Reached>>,
    copies: Copies,
    stream: Arc<Stream>,
}

impl KvMemory {
    /// Allocates `len` bytes.
    pub fn new(stream: &Arc<Stream>, kernels: &Kernels, len: usize) -> Result<Self> {
        let pages = Arc::new(WholePages::new(stream.context(), len, "the KV pool")?);
        Ok(Self { pages, reached: Mutex::default(), copies: Copies::new(kernels)?, stream: stream.clone() })
    }

    /// Where `len` bytes from `offset` on are.
    fn place(&self, offset: usize, len: usize) -> u64 {
        assert!(offset.checked_add(len).is_some_and(|end| end <= self.pages.len), "a copy beyond the pool");
        self.pages.memory.address + offset as u64
    }

    /// Copies between parts of the pool and addresses that the GPU reaches; `way` makes of the
    /// two where to and where from.
    fn copy_near(
        &self,
        parts: &[(usize, u64)],
        len: usize,
        way: fn(u64, u64) -> (u64, u64),
    ) -> std::result::Result<(), String> {
        let copy = || {
            self.stream.context().bind()?;
            self.copies.run(&self.stream, parts.iter().map(|&(at, there)| way(self.place(at, len), there)), len)?;
            self.stream.synchronize()
        };
        copy().map_err(|e: DeviceError| e.to_string())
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

    fn settle(&self) -> std::result::Result<(), String> {
        let settled = self.stream.context().bind().and_then(|()| self.stream.synchronize());
        settled.map_err(|e| e.to_string())
    }

    fn read(&self, offset: usize, to: &mut [u8]) -> std::result::Result<(), String> {
        let from = self.place(offset, to.len());
        let mut copy = || {
            self.stream.context().bind()?;
            // SAFETY: the range was checked; `to` is there until the stream has
            // come by, since that is waited for.
            unsafe { result::memcpy_dtoh_async(to, from, self.stream.raw()) }
                .map_err(|e| failed("reading KV from the GPU", e))?;
            self.stream.synchronize()
        };
        copy().map_err(|e: DeviceError| e.to_string())
    }

    fn read_parts(&self, parts: &[(usize, usize)], len: usize, to: &Memory) -> std::result::Result<(), String> {
        let reached = self.reached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(reached) = reached.iter().find(|reached| std::ptr::eq(&**reached.memory(), to)) {
            assert!(parts.iter().all(|(_, at)| at + len <= to.len()), "a copy beyond its target");
            return self
                .copy_out(&parts.iter().map(|&(from, at)| (from, reached.address(at))).collect::<Vec<_>>(), len);
        }
        let copy = || {
            self.stream.context().bind()?;
            for &(from, at) in parts {
                copy_out(&self.stream, self.place(from, len), to, at, len)?;
            }
            self.stream.synchronize()
        };
        copy().map_err(|e: DeviceError| e.to_string())
    }

    fn copy_out(&self, parts: &[(usize, u64)], len: usize) -> std::result::Result<(), String> {
        self.copy_near(parts, len, |here, there| (there, here))
    }

    fn copy_in(&self, parts: &[(usize, u64)], len: usize) -> std::result::Result<(), String> {
        self.copy_near(parts, len, |here, there| (here, there))
    }

    fn reach(&self, memory: &Arc<Memory>) -> std::result::Result<(), String> {
        let reached = Reached::new(self.stream.context(), memory).map_err(|e| e.to_string())?;
        self.reached.lock().unwrap_or_else(PoisonError::into_inner).push(reached);
        Ok(())
    }

    fn write(&self, offset: usize, from: &[u8]) -> std::result::Result<(), String> {
        let to = self.place(offset, from.len());
        let copy = || {
            self.stream.context().bind()?;
            // SAFETY: as in `read`.
            unsafe { result::memcpy_htod_async(to, from, self.stream.raw()) }
                .map_err(|e| failed("writing KV to the GPU", e))?;
            self.stream.synchronize()
        };
        copy().map_err(|e: DeviceError| e.to_string())
    }
}

/// Allocates page-locked memory of the host, at the same address for the GPU.
fn lock_host(context: &Arc<Context>, len: usize) -> Result<*mut c_void> {
    context.bind()?;
    let flags = sys::CU_MEMHOSTALLOC_PORTABLE | sys::CU_MEMHOSTALLOC_DEVICEMAP;
    // SAFETY: asks for memory, nothing more.
    unsafe { result::malloc_host(len.max(1), flags) }.map_err(|e| match e.0 {
        OUT_OF_MEMORY => no_pinned_room(len),
        _ => failed(&format!("page-locking {:.1} MiB of host memory", len as f64 / (1 << 20) as f64), e),
    })
}

/// Memory of the host that the GPU reaches: page-locked, the same address on
/// both.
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
    /// Allocates `len` bytes, all 0. Cached, so that the host reads it fast.
    pub fn new(context: &Arc<Context>, len: usize) -> Result<Self> {
        let (pointer, len) = (lock_host(context, len)?, len.max(1));
        // SAFETY: allocated just now, with this length.
        unsafe { std::ptr::write_bytes(pointer.cast::<u8>(), 0, len) };
        Ok(Self { context: context.clone(), pointer, len })
    }

    /// Where it begins, for the GPU as for the host.
    pub fn address(&self) -> u64 {
        self.pointer as u64
    }

    /// Its bytes. The caller has waited for what writes them.
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: allocated with this length, and initialised.
        unsafe { std::slice::from_raw_parts(self.pointer.cast(), self.len) }
    }

    /// Its bytes. The caller has waited for copies that use them.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and borrowed alone.
        unsafe { std::slice::from_raw_parts_mut(self.pointer.cast(), self.len) }
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let (context, address) = (self.context.clone(), self.pointer as usize);
        self.context.quiet().free(move || {
            if context.bind().is_ok() {
                // SAFETY: allocated in `new`, and whoever dropped it had waited for
                // what used it.
                let _ = unsafe { result::free_host(address as *mut c_void) };
            }
        });
    }
}

/// Copies `len` bytes from `at` of shared memory to the GPU's address `to`, behind what
/// the stream was given.
pub fn copy_in(stream: &Stream, to: u64, from: &Memory, at: usize, len: usize) -> Result<()> {
    assert!(at.checked_add(len).is_some_and(|end| end <= from.len()), "a copy beyond its source");
    // SAFETY: in range; whoever writes there meanwhile tears bytes, as any bit pattern
    // allows. The memory lives until the caller has waited for the stream.
    unsafe {
        let bytes = std::slice::from_raw_parts(from.as_ptr().add(at), len);
        result::memcpy_htod_async(to, bytes, stream.raw()).map_err(|e| failed("writing KV to the GPU", e))
    }
}

/// Copies `len` bytes from one address that the GPU reaches to another, behind what the stream
/// was given; both are of memory that lives until the caller has waited for it.
pub fn copy_within(stream: &Stream, to: u64, from: u64, len: usize) -> Result<()> {
    // SAFETY: as promised; the driver knows whose memory is where.
    unsafe { result::memcpy_dtod_async(to, from, len, stream.raw()) }
        .map_err(|e| failed("copying KV from GPU to GPU", e))
}

/// From the GPU to shared memory.
pub fn copy_out(stream: &Stream, from: u64, to: &Memory, at: usize, len: usize) -> Result<()> {
    assert!(at.checked_add(len).is_some_and(|end| end <= to.len()), "a copy beyond its target");
    // SAFETY: as in `copy_in`; nobody reads there before the caller has waited.
    unsafe {
        let bytes = std::slice::from_raw_parts_mut(to.as_ptr().add(at), len);
        result::memcpy_dtoh_async(bytes, from, stream.raw()).map_err(|e| failed("reading KV from the GPU", e))
    }
}

/// Shared memory of the host with its pages locked, so that the GPU reaches it: at the
/// address at which the host does.
pub struct Reached {
    context: Arc<Context>,
    memory: Arc<Memory>,
}

impl Reached {
    /// Locks its pages.
    pub fn new(context: &Arc<Context>, memory: &Arc<Memory>) -> Result<Self> {
        context.bind()?;
        let begun = Instant::now();
        let flags = sys::CU_MEMHOSTREGISTER_PORTABLE | sys::CU_MEMHOSTREGISTER_DEVICEMAP;
        let (begin, len) = (memory.as_ptr().cast::<c_void>(), memory.len());
        // SAFETY: the mapping lives as long as `memory`, which is held until it is
        // unregistered.
        unsafe { sys::cuMemHostRegister_v2(begin, len, flags) }.result().map_err(|e| match e.0 {
            OUT_OF_MEMORY => no_pinned_room(len),
            _ => failed(&format!("page-locking {:.1} MiB of shared memory", len as f64 / (1 << 20) as f64), e),
        })?;
        tracing::debug!(bytes = len, took = ?begun.elapsed(), "pages of the host were locked for a GPU");
        let reached = Self { context: context.clone(), memory: memory.clone() };
        let mut address = 0;
        // SAFETY: the memory was registered just now; one address is written.
        unsafe { sys::cuMemHostGetDevicePointer_v2(&mut address, begin, 0) }
            .result()
            .map_err(|e| failed("asking where the GPU finds shared memory", e))?;
        match address == begin as u64 {
            true => Ok(reached),
            false => Err(DeviceError::Unsupported(
                "CUDA: this GPU finds the host's memory at other addresses than the host".into(),
            )),
        }
    }

    /// Where a byte of it lies, for the GPU as for the host.
    pub fn address(&self, at: usize) -> u64 {
        assert!(at < self.memory.len(), "a byte beyond its memory");
        self.memory.as_ptr() as u64 + at as u64
    }

    /// What it is.
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }
}

impl Drop for Reached {
    fn drop(&mut self) {
        let (context, memory) = (self.context.clone(), self.memory.clone());
        self.context.quiet().free(move || {
            if context.bind().is_ok() {
                // SAFETY: registered in `new`, and whoever dropped it had waited for what
                // used it.
                let _ = unsafe { sys::cuMemHostUnregister(memory.as_ptr().cast()) };
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_pages_within_an_allocation_are_exported() {
        let (at, size) = (0x7f12_3440_0000, 4 << 20);
        assert!(exportable(at, size, 0, size, 4096).is_ok());
        assert!(exportable(at, size, 64 << 10, 64 << 10, 64 << 10).is_ok());
        let refused = [
            (at, 0, 0, 4096, "not within its"),
            (at, size, 4096, 4096, "not within its"),
            (at, usize::MAX, 4096, 4096, "not within its"),
            (at, 4096, 512, 4096, "begin and end on a page of the host, 4096 bytes"),
            (at, 4000, 0, 4096, "4000 bytes at address 0x7f1234400000 do not"),
            (at + 512, 4096, 0, 4096, "address 0x7f1234400200"),
            (at, 4096, 4096, 64 << 10, "begin and end on a page of the host, 65536 bytes"),
        ];
        for (address, len, offset, page, told) in refused {
            let error = exportable(address, size, offset, len, page).expect_err("refused").to_string();
            assert!(error.contains(told), "{error}");
        }
    }
}
