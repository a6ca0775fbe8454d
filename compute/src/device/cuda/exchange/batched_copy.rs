//! Many small copies at once. The driver makes one of 64 KiB in 1.3 µs and is asked for it in as
//! long again, which for a prompt's KV was half as much time as the prompt took.

#![allow(unsafe_code)]

use crate::device::Result;
use crate::device::cuda::api;
use crate::device::cuda::driver::Stream;
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::copy_within;

/// Copies of one launch: what fits beside each other among a kernel's arguments.
const AT_ONCE: usize = api::COPIES as usize;
/// Threads of a block.
const THREADS: u32 = 256;
/// Bytes that a block copies.
const SHARE: usize = 32 << 10;

/// Copies parts between addresses that the GPU reaches.
#[derive(Clone, Copy)]
pub struct Copies {
    kernel: Kernel,
}

impl Copies {
    /// With these kernels.
    pub fn new(kernels: &Kernels) -> Result<Self> {
        Ok(Self { kernel: kernels.plain("copy_parts", 0)? })
    }

    /// Copies `len` bytes for each of `parts`, to the first address from the second, behind what
    /// the stream was given. All are of memory that lives until the caller has waited for it.
    pub fn run(self, stream: &Stream, parts: impl IntoIterator<Item = (u64, u64)>, len: usize) -> Result<()> {
        let mut parts = parts.into_iter().peekable();
        while parts.peek().is_some() {
            let mut some = api::CopyParts { to: [0; AT_ONCE], from: [0; AT_ONCE], bytes: len as u64 };
            let mut count = 0;
            for (to, from) in parts.by_ref().take(AT_ONCE) {
                if [to, from, len as u64].iter().any(|at| !at.is_multiple_of(16)) {
                    copy_within(stream, to, from, len)?;
                    continue;
                }
                (some.to[count], some.from[count]) = (to, from);
                count += 1;
            }
            if count == 0 {
                continue;
            }
            let grid = Grid { blocks: (len.div_ceil(SHARE) as u32, count as u32, 1), ..Grid::new(1, THREADS) };
            // SAFETY: the caller's promise; the grid has a row of blocks for each part that is set.
            unsafe { self.kernel.launch(stream, grid, &some)? };
        }
        Ok(())
    }
}
