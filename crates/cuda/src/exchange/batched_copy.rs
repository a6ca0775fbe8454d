//! Many small copies in one kernel launch. With the driver, a 64 KiB copy takes 1.3 µs and as long again to enqueue,
//! which for a prompt's KV adds up to half the prefill time.

#![allow(unsafe_code)]

use distkv_compute::device::Result;

use crate::api;
use crate::driver::Stream;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::copy_within;

/// Copies per launch, limited by the size of a kernel's arguments.
const COPIES_PER_LAUNCH: usize = api::COPIES as usize;
/// Threads per thread block.
const THREADS: u32 = 256;
const BYTES_PER_BLOCK: usize = 32 << 10;

/// Copies equally sized ranges between device addresses.
#[derive(Clone, Copy)]
pub struct BatchedCopy {
    kernel: Kernel,
}

impl BatchedCopy {
    pub fn new(kernels: &Kernels) -> Result<Self> {
        Ok(Self { kernel: kernels.plain("copy_parts", 0)? })
    }

    /// Enqueues a copy of `len` bytes for each (destination, source) in `parts`. The caller keeps the memory alive
    /// until it has synchronized the stream.
    pub fn run(self, stream: &Stream, parts: impl IntoIterator<Item = (u64, u64)>, len: usize) -> Result<()> {
        let mut parts = parts.into_iter().peekable();
        while parts.peek().is_some() {
            let mut batch =
                api::CopyParts { to: [0; COPIES_PER_LAUNCH], from: [0; COPIES_PER_LAUNCH], bytes: len as u64 };
            let mut count = 0;
            for (to, from) in parts.by_ref().take(COPIES_PER_LAUNCH) {
                if [to, from, len as u64].iter().any(|at| !at.is_multiple_of(16)) {
                    copy_within(stream, to, from, len)?;
                    continue;
                }
                batch.to[count] = to;
                batch.from[count] = from;
                count += 1;
            }
            if count == 0 {
                continue;
            }
            let grid =
                Grid { blocks: (len.div_ceil(BYTES_PER_BLOCK) as u32, count as u32, 1), ..Grid::new(1, THREADS) };
            // SAFETY: the caller keeps the memory alive; the grid has one row of thread blocks per filled entry.
            unsafe { self.kernel.launch(stream, grid, &batch)? };
        }
        Ok(())
    }
}
