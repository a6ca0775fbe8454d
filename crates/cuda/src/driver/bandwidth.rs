//! Measures GPU memory bandwidth, as the baseline for benchmarks in the same run.

#![allow(unsafe_code)]

use distkv_compute::device::Result;

use super::kernels::{Grid, Kernels};
use super::memory::GpuMemory;
use crate::CudaDevice;
use crate::api;
use crate::driver::{Event, Stream};

/// Bytes to read: many times the L2 cache size.
const BYTES: usize = 4 << 30;
const RUNS: usize = 5;

impl CudaDevice {
    /// Measures the read bandwidth of GPU memory in bytes per second.
    pub fn read_bandwidth(&mut self) -> Result<f64> {
        self.context.bind()?;
        read(&self.stream, &self.kernels)
    }
}

/// Best of [`RUNS`] reads of half the free memory, up to [`BYTES`].
fn read(stream: &Stream, kernels: &Kernels) -> Result<f64> {
    let context = stream.context();
    let bytes = (context.free_memory()? / 2).min(BYTES) / 16 * 16;
    let memory = GpuMemory::new(context, bytes, "measuring bandwidth")?;
    let sink = GpuMemory::new(context, 4, "measuring bandwidth")?;
    memory.fill(stream, 0x5a)?;
    let kernel = kernels.plain("read_sweep", 0)?;
    let arguments = api::ReadSweep {
        from: memory.address(),
        sink: sink.address(),
        pieces: (bytes / 16) as u64,
        impossible: 0x0bad_5eed,
        reserved: 0,
    };
    let blocks = 4 * context.properties().multiprocessors as usize;
    let events = [Event::new(context, true)?, Event::new(context, true)?];
    let mut best = f32::INFINITY;
    for _ in 0..RUNS {
        events[0].record(stream)?;
        // SAFETY: `memory` holds `pieces` 16-byte vectors, and `sink` one u32.
        unsafe { kernel.launch(stream, Grid::new(blocks, 512), &arguments)? };
        events[1].record(stream)?;
        events[1].synchronize()?;
        best = best.min(events[1].since(&events[0])?);
    }
    Ok(bytes as f64 / (f64::from(best) / 1e3))
}
