//! A GPU as one of several ranks of an instance.
//!
//! The kernels that communicate wait for other GPUs. They run on the stream of the steps, so they never compete with a
//! persistent kernel for SMs, and no memory is freed while they may be waiting.

use std::ffi::c_void;
use std::sync::Arc;

use distkv_compute::device::{DeviceError, Result};

use super::driver::graphs::GraphPeers;
use super::driver::memory::{GpuMemory, Pinned};
use super::driver::{Context, Stream};
use super::{Buffer, CudaDevice, CudaOptions};

/// The connections to an instance's other GPUs.
pub trait RankLinks: Send + Sync {
    /// Why the results of steps are no longer valid.
    fn failure(&self) -> Option<String>;

    /// Ends the kernels that wait for other GPUs. Does not block.
    fn close(&self);
}

/// Rows of `cols` elements in an f32 buffer of any shape, from element `start` on.
#[derive(Clone, Copy)]
pub struct Part<'a> {
    pub buffer: &'a Buffer,
    pub start: usize,
    pub cols: usize,
}

impl<'a> Part<'a> {
    pub fn whole(buffer: &'a Buffer) -> Self {
        Self { buffer, start: 0, cols: buffer.cols() }
    }

    /// # Panics
    ///
    /// Unless the buffer holds `rows` rows of this part.
    pub fn address(&self, rows: usize) -> u64 {
        let Self { buffer, start, cols } = *self;
        assert!(buffer.is_f32() && start + rows * cols <= buffer.rows() * buffer.cols(), "a part exceeds its buffer");
        buffer.address() + (start * size_of::<f32>()) as u64
    }
}

impl CudaDevice {
    pub fn options(&self) -> &CudaOptions {
        &self.options
    }

    /// From now on, steps and downloads fail once `links` have. The device closes them when it is dropped.
    pub fn set_rank_links(&mut self, links: Arc<dyn RankLinks>) {
        self.rank_links = Some(links);
    }

    /// The next step is captured or replayed only together with `peers`.
    pub fn share_next_step(&mut self, peers: Arc<dyn GraphPeers>) {
        self.graphs.peers = Some(peers);
    }

    /// Calls `enqueue` with the `CUstream` of the steps, to add work that may wait for another GPU. Does nothing if the
    /// current step has failed.
    pub fn communicate(&mut self, enqueue: impl FnOnce(*mut c_void)) {
        self.try_launch(|d| {
            d.context.bind()?;
            d.stream.enqueue_blocking(|| enqueue(d.stream.raw().cast()));
            Ok(())
        });
    }

    /// Copies `x` to the columns of `out` from `first` on, and leaves the others.
    pub fn place_slice(&mut self, x: Part<'_>, rows: usize, first: usize, out: Part<'_>) {
        self.try_launch(|d| d.rows.place_slice(&d.stream, d.counts(), rows, x, first, out));
    }

    /// The address and the number of the u32 tokens that were sampled last, which the next step may embed.
    pub fn sampled_tokens(&self) -> (u64, usize) {
        (self.sampled.address(), self.sampled.len() / size_of::<u32>())
    }

    pub(super) fn check_rank_links(&self) -> Result<()> {
        let failure = self.rank_links.as_ref().and_then(|links| links.failure());
        failure.map_or(Ok(()), |failure| Err(DeviceError::Lost(failure)))
    }
}

/// A stream and a buffer on a GPU without kernels, to check the links between GPUs on their own.
pub struct BareGpu {
    pub stream: Stream,
    memory: GpuMemory,
    host: Pinned,
}

impl BareGpu {
    pub fn open(ordinal: usize, bytes: usize) -> Result<Self> {
        let context = Context::open(ordinal)?;
        let memory = GpuMemory::new(&context, bytes, "a check of NCCL")?;
        let host = Pinned::new(&context, bytes)?;
        Ok(Self { stream: Stream::new(&context, false)?, memory, host })
    }

    /// Copies `bytes` to the start of the buffer, and waits for the copy.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.host.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
        self.memory.upload(&self.stream, 0, &self.host, 0..bytes.len())?;
        self.stream.synchronize()
    }

    /// Waits for the stream, and returns the first `len` bytes of the buffer.
    pub fn read(&mut self, len: usize) -> Result<&[u8]> {
        self.memory.download(&self.stream, 0, &mut self.host, 0..len)?;
        self.stream.synchronize()?;
        Ok(&self.host.bytes()[..len])
    }

    /// Like [`CudaDevice::communicate`]. `enqueue` also gets the address of the buffer.
    pub fn communicate<T>(&self, enqueue: impl FnOnce(*mut c_void, u64) -> T) -> T {
        self.stream.enqueue_blocking(|| enqueue(self.stream.raw().cast(), self.memory.address()))
    }
}
