//! Memory of the CPU device: page-aligned mappings, the weight arena, and f32 activation buffers and vectors.
#![allow(unsafe_code)]

use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;

use rustix::mm::{MapFlags, ProtFlags};

use crate::device::{DeviceError, Result};

/// Zeroed, page-aligned memory, rounded up to whole pages. Requests huge pages: every step streams all weights, and
/// small pages would cost a TLB miss every 4 KiB.
pub(super) struct Aligned {
    base: NonNull<u8>,
    len: usize,
}

// SAFETY: `Aligned` owns its memory exclusively, like a `Vec`.
unsafe impl Send for Aligned {}
// SAFETY: as above.
unsafe impl Sync for Aligned {}

impl Default for Aligned {
    fn default() -> Self {
        Self { base: NonNull::<Page>::dangling().cast(), len: 0 }
    }
}

/// Page-aligned type that gives the dangling pointer of an empty [`Aligned`] its alignment.
#[repr(align(4096))]
struct Page;

impl Aligned {
    /// Maps at least `bytes` zeroed bytes.
    pub fn zeroed(bytes: usize) -> Result<Self> {
        if bytes == 0 {
            return Ok(Self::default());
        }
        let len = bytes
            .checked_next_multiple_of(rustix::param::page_size())
            .ok_or_else(|| DeviceError::OutOfMemory(format!("cannot allocate {bytes} bytes")))?;
        // SAFETY: a fresh private mapping aliases nothing.
        let base = unsafe {
            rustix::mm::mmap_anonymous(
                std::ptr::null_mut(),
                len,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::PRIVATE | MapFlags::NORESERVE,
            )
        }
        .map_err(|e| DeviceError::OutOfMemory(format!("cannot map {len} bytes: {e}")))?;
        #[cfg(target_os = "linux")]
        // SAFETY: the range was just mapped. The advice is optional, so errors are ignored.
        let _ = unsafe { rustix::mm::madvise(base, len, rustix::mm::Advice::LinuxHugepage) };
        let base =
            NonNull::new(base.cast()).ok_or_else(|| DeviceError::System("mmap returned a null address".into()))?;
        Ok(Self { base, len })
    }

    /// Ensures a capacity of `bytes`. Growing at least doubles the capacity and discards the contents.
    pub fn grow(&mut self, bytes: usize) -> Result<()> {
        if bytes > self.len {
            *self = Self::zeroed(bytes.max(2 * self.len))?;
        }
        Ok(())
    }

    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the range is mapped, zero-initialized and owned by `self`.
        unsafe { std::slice::from_raw_parts(self.base.as_ptr(), self.len) }
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `bytes`, and `&mut self` makes the access exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.base.as_ptr(), self.len) }
    }

    pub fn f32s(&self) -> &[f32] {
        bytemuck::cast_slice(self.bytes())
    }

    pub fn f32s_mut(&mut self) -> &mut [f32] {
        bytemuck::cast_slice_mut(self.bytes_mut())
    }
}

impl Drop for Aligned {
    fn drop(&mut self) {
        if self.len > 0 {
            // SAFETY: the range was mapped with this length, and all borrows have ended.
            let _ = unsafe { rustix::mm::munmap(self.base.as_ptr().cast(), self.len) };
        }
    }
}

/// Bump allocator for weights. Packing matrices together lets those smaller than a huge page, such as many expert
/// matrices, share huge pages.
#[derive(Default)]
pub(super) struct Arena {
    memory: Arc<Aligned>,
    used: usize,
}

impl Arena {
    /// Size of each mapping. Untouched pages use no physical memory.
    const CHUNK_BYTES: usize = 256 << 20;

    /// Allocates `bytes` zeroed bytes, aligned to a cache line.
    pub fn alloc(&mut self, bytes: usize) -> Result<ArenaSlice> {
        if bytes > Self::CHUNK_BYTES / 16 {
            return Ok(ArenaSlice { memory: Arc::new(Aligned::zeroed(bytes)?), at: 0, len: bytes });
        }
        if self.used + bytes > self.memory.len {
            *self = Self { memory: Arc::new(Aligned::zeroed(Self::CHUNK_BYTES)?), used: 0 };
        }
        let at = self.used;
        self.used += bytes.next_multiple_of(64);
        Ok(ArenaSlice { memory: self.memory.clone(), at, len: bytes })
    }
}

/// An allocation from an [`Arena`]. The underlying mapping is freed when its last allocation is dropped.
pub(super) struct ArenaSlice {
    memory: Arc<Aligned>,
    at: usize,
    len: usize,
}

impl ArenaSlice {
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the range is mapped, initialized and disjoint from all other allocations.
        unsafe { std::slice::from_raw_parts(self.memory.base.as_ptr().add(self.at), self.len) }
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `bytes`, and `&mut self` makes the access exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.memory.base.as_ptr().add(self.at), self.len) }
    }
}

/// Activations `[rows, cols]`, row-major.
pub struct Buffer {
    data: Aligned,
    rows: usize,
    cols: usize,
}

impl Buffer {
    pub(super) fn new(rows: usize, cols: usize) -> Result<Self> {
        let bytes = rows
            .checked_mul(cols)
            .and_then(|n| n.checked_mul(4))
            .ok_or_else(|| DeviceError::OutOfMemory(format!("size of a {rows}x{cols} buffer overflows")))?;
        Ok(Self { data: Aligned::zeroed(bytes)?, rows, cols })
    }

    /// Capacity in rows.
    pub fn rows(&self) -> usize {
        self.rows
    }

    pub fn cols(&self) -> usize {
        self.cols
    }

    pub fn as_slice(&self) -> &[f32] {
        &self.data.f32s()[..self.rows * self.cols]
    }

    pub fn as_mut_slice(&mut self) -> &mut [f32] {
        let len = self.rows * self.cols;
        &mut self.data.f32s_mut()[..len]
    }

    pub fn row(&self, row: usize) -> &[f32] {
        &self.as_slice()[row * self.cols..][..self.cols]
    }
}

/// Norm weights or a bias, in f32.
pub struct Vector {
    data: Vec<f32>,
}

impl Vector {
    pub(super) fn new(data: Vec<f32>) -> Self {
        Self { data }
    }

    pub fn as_slice(&self) -> &[f32] {
        &self.data
    }
}

/// A mutable slice whose disjoint ranges are written by the threads of one parallel loop.
pub(super) struct Shared<'a, T> {
    base: *mut T,
    len: usize,
    lifetime: std::marker::PhantomData<&'a mut [T]>,
}

// SAFETY: references are only created by `range`, whose contract requires them to be disjoint.
unsafe impl<T: Send> Sync for Shared<'_, T> {}

impl<'a, T> Shared<'a, T> {
    pub fn new(slice: &'a mut [T]) -> Self {
        Self { base: slice.as_mut_ptr(), len: slice.len(), lifetime: std::marker::PhantomData }
    }

    /// Borrows a range mutably. Panics if it is out of bounds.
    ///
    /// # Safety
    /// Ranges that are in use at the same time must not overlap.
    #[allow(clippy::mut_from_ref)]
    pub unsafe fn range(&self, range: Range<usize>) -> &'a mut [T] {
        assert!(range.start <= range.end && range.end <= self.len);
        // SAFETY: the range is inside the slice borrowed for 'a, and the caller guarantees that it is disjoint.
        unsafe { std::slice::from_raw_parts_mut(self.base.add(range.start), range.len()) }
    }

    /// Base pointer, for kernels that write strided rows.
    pub fn as_ptr(&self) -> *mut T {
        self.base
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arena_slices_are_disjoint_and_outlive_the_arena() {
        let mut arena = Arena::default();
        let largest = Arena::CHUNK_BYTES / 16;
        let sizes = [2, largest + 1, 100].into_iter().chain([largest; 17]).chain([64]);
        let mut slices: Vec<_> = sizes.map(|bytes| arena.alloc(bytes).unwrap()).collect();
        drop(arena);
        assert_eq!(
            slices[0].bytes().as_ptr().wrapping_add(64),
            slices[2].bytes().as_ptr(),
            "small allocations share pages"
        );
        for slice in &mut slices {
            let [first, .., last] = slice.bytes_mut() else { unreachable!() };
            assert_eq!([first, last].map(|byte| std::mem::replace(byte, 1)), [0, 0]);
        }
        slices.sort_by_key(|slice| slice.bytes().as_ptr());
        assert!(slices.windows(2).all(|two| two[0].bytes().as_ptr_range().end <= two[1].bytes().as_ptr()));
    }
}
