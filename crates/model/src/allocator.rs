//! Where buffers come from: a device, or a tally with which a memory plan runs the same code.

use distkv_compute::device::{Result, Storage};

/// See [`Storage`].
pub trait Allocator {
    type Buffer;

    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer>;

    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer>;
}

impl<D: Storage> Allocator for D {
    type Buffer = D::Buffer;

    fn buffer(&mut self, rows: usize, cols: usize) -> Result<D::Buffer> {
        Storage::buffer(self, rows, cols)
    }

    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<D::Buffer> {
        Storage::buffer_f32(self, rows, cols)
    }
}

/// The bytes that a device takes for a buffer of these rows and columns, which may be f32.
pub type BufferBytes = fn(usize, usize, bool) -> usize;

pub(crate) struct Tally {
    buffer_bytes: BufferBytes,
    total: usize,
}

impl Tally {
    /// The bytes of the buffers that `allocate` asks for.
    pub fn count<T>(buffer_bytes: BufferBytes, allocate: impl FnOnce(&mut Self) -> Result<T>) -> usize {
        let mut tally = Self { buffer_bytes, total: 0 };
        allocate(&mut tally).expect("counting does not fail");
        tally.total
    }
}

impl Allocator for Tally {
    type Buffer = ();

    fn buffer(&mut self, rows: usize, cols: usize) -> Result<()> {
        self.total += (self.buffer_bytes)(rows, cols, false);
        Ok(())
    }

    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<()> {
        self.total += (self.buffer_bytes)(rows, cols, true);
        Ok(())
    }
}
