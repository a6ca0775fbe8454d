//! The rates of background copies between the KV pool and host memory.

use std::time::Instant;

use distkv_cuda::{CudaDevice, Element};
use distkv_engine::self_test::copies::{Pairs, copy, host_pool};
use distkv_fabric::Memory;
use distkv_kv::copy::Direction;
use distkv_kv::rblock::{KvDtype, KvShape};
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use crate::kernels::gpu;
use crate::{Settings, text};

pub fn copy_rates(settings: &Settings) -> Result<String, String> {
    rates(&gpu(settings, Element::Bf16)?, if settings.is_short() { 8 } else { 2048 })
}

/// The best GB/s of three runs.
fn rate(bytes: usize, mut run: impl FnMut() -> Result<(), String>) -> Result<f64, String> {
    (0..3).try_fold(0f64, |best, _| {
        let started = Instant::now();
        run()?;
        Ok(best.max(bytes as f64 / started.elapsed().as_secs_f64() / 1e9))
    })
}

/// Times copies of `blocks` rBlocks of Llama-3-8B, by the length of their runs of consecutive blocks.
fn rates(device: &CudaDevice, blocks: u32) -> Result<String, String> {
    let shape = KvShape { layers: 32, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
    let pool = device.pool(shape, blocks as usize).map_err(text)?;
    let bytes = shape.block_bytes() * blocks as usize;
    let source = Memory::new(bytes / 4).map_err(text)?;
    pool.pin(&source).map_err(text)?;
    // SAFETY: the memory is mapped with this length, and nothing writes to it.
    let source = unsafe { std::slice::from_raw_parts(source.as_ptr(), source.len()) };
    let bare = rate(source.len(), || pool.write(0, source).map_err(text))?;

    let host = host_pool(shape, blocks).map_err(text)?;
    let mut copier = pool.copier().map_err(text)?;
    let started = Instant::now();
    copier.register(&host.memory).map_err(text)?;
    let pinning = bytes as f64 / started.elapsed().as_secs_f64() / 1e9;
    let mut summary = format!("GB/s: pinning {pinning:.1}, one bare pinned copy in {bare:.1}");
    for run in [blocks, 4, 1] {
        let mut order: Vec<_> = (0..blocks / run).collect();
        order.shuffle(&mut ChaCha8Rng::seed_from_u64(2));
        let pairs: Pairs = (0..blocks).map(|i| (i, order[(i / run) as usize] * run + i % run)).collect();
        let inward = rate(bytes, || copy(&mut *copier, Direction::IntoPool, &host, &pairs).map_err(text))?;
        let outward = rate(bytes, || copy(&mut *copier, Direction::OutOfPool, &host, &pairs).map_err(text))?;
        summary += &format!("; runs of {run} blocks in {inward:.1} ({:.2} of bare), out {outward:.1}", inward / bare);
    }
    Ok(summary)
}
