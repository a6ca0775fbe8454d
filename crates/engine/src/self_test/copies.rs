//! Background copies of rBlocks between the KV pool and host memory: alone, before a step, and during decode.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, bail, ensure};
use distkv_compute::device::Steps;
use distkv_cuda::{CudaDevice, Features};
use distkv_fabric::Memory;
use distkv_kv::copy::{BlockCopier, Direction, HostBlocks};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, KvDtype, KvShape};
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::Rig;
use super::miniature::Size;
use super::run::Run;
use super::step::{BLOCK_TOKENS, Step, sequences};
use crate::qualify::Verdict;

/// Decode steps that run during copies, and as many on a slow GPU.
const DECODE_STEPS: [usize; 2] = [1000, 4];

pub type Pairs = Vec<(BlockIndex, BlockIndex)>;

/// The check of [`Feature::Copies`](distkv_cuda::Feature::Copies).
pub(super) fn check(rig: &Rig, features: Features) -> Result<Verdict> {
    round_trips(&rig.gpu)?;
    let mut context = Context::new(rig, features)?;
    context.overlap()?;
    context.copy_during_decode(DECODE_STEPS[usize::from(rig.is_slow())])?;
    Ok(Verdict::Passed("all bytes arrive, and steps wait for them".into()))
}

/// Copies and waits.
pub fn copy(copier: &mut dyn BlockCopier, direction: Direction, host: &HostBlocks, pairs: &Pairs) -> Result<()> {
    let copy = copier.start(direction, host, pairs)?;
    copier.wait(copy)?;
    ensure!(copier.is_finished(copy)?, "a copy is unfinished after waiting for it");
    Ok(())
}

/// Zeroed host memory for `blocks` rBlocks, laid out as a pool.
pub fn host_pool(shape: KvShape, blocks: u32) -> Result<HostBlocks> {
    Ok(HostBlocks::of_pool(&KvPool::new(shape, blocks)?))
}

/// A copier for `pool` that has pinned `host`.
fn copier_for(pool: &KvPool, host: &HostBlocks) -> Result<Box<dyn BlockCopier>> {
    let mut copier = pool.copier()?;
    copier.register(&host.memory)?;
    Ok(copier)
}

fn bytes_of(memory: &Memory) -> Vec<u8> {
    let mut bytes = vec![0; memory.len()];
    memory.read(0, &mut bytes).expect("the range is the whole memory");
    bytes
}

fn random_bytes(random: &mut ChaCha8Rng, len: usize) -> Vec<u8> {
    // A prime period, so that no two blocks are equal.
    let mut period = vec![0; 1_000_003];
    random.fill_bytes(&mut period);
    let mut bytes = period.repeat(len.div_ceil(period.len()));
    bytes.truncate(len);
    bytes
}

/// Pairs most of `blocks` blocks: in ascending and descending runs, in opposite orders, and at random.
fn fragmented(random: &mut ChaCha8Rng, blocks: u32) -> Pairs {
    let part = blocks / 5;
    let mut scattered: Vec<_> = (0..2 * part).collect();
    scattered.shuffle(random);
    let ascending = (0..part).map(|i| (i, 4 * part + i));
    let descending = (0..part).rev().map(|i| (part + i, 3 * part + i));
    let opposite = (0..part).map(|i| (2 * part + i, 3 * part - 1 - i));
    ascending.chain(descending).chain(opposite).chain((3 * part..).zip(scattered).step_by(2)).collect()
}

/// Copies into the pool and out again, and compares all bytes on both sides, those outside the copy included.
fn round_trips(device: &CudaDevice) -> Result<()> {
    let shape = KvShape { layers: 3, kv_heads: 3, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
    let blocks = 1000;
    let len = shape.layer_bytes();
    let pool = device.pool(shape, blocks as usize)?;
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let stride = shape.block_bytes() + 4096;
    let staging = HostBlocks::contiguous(Memory::new(stride * blocks as usize)?, &shape, stride);
    let tier = host_pool(shape, blocks)?;
    let cases = [("a pageable pool", &tier, false), ("a pool", &tier, true), ("a staging buffer", &staging, true)];
    for (layout, host, is_pinned) in cases {
        // A copier uses the pinning of any other.
        let _pinner = is_pinned.then(|| copier_for(&pool, host)).transpose()?;
        let mut copier = pool.copier()?;
        let mut in_host = random_bytes(&mut random, host.memory.len());
        let mut in_pool = random_bytes(&mut random, shape.block_bytes() * blocks as usize);
        host.memory.write(0, &in_host).and_then(|()| pool.write(0, &in_pool))?;
        let inward = fragmented(&mut random, blocks);
        let outward: Pairs = inward.iter().map(|&(block, other)| (other, block)).collect();
        // The second copy reads what the first one writes.
        let first = copier.start(Direction::IntoPool, host, &inward)?;
        copy(&mut *copier, Direction::OutOfPool, host, &outward)?;
        ensure!(copier.is_finished(first)?, "copies finished out of order");
        for layer in 0..shape.layers as usize {
            for &(block, other) in &inward {
                in_pool[pool.offset(layer, block)..][..len]
                    .copy_from_slice(&in_host[host.offset(layer, other)..][..len]);
            }
            for &(block, other) in &outward {
                in_host[host.offset(layer, other)..][..len]
                    .copy_from_slice(&in_pool[pool.offset(layer, block)..][..len]);
            }
        }
        let mut found = vec![0; in_pool.len()];
        pool.on_accelerator().expect("the pool is on the GPU").read(0, &mut found)?;
        ensure!(found == in_pool, "the pool differs after a copy from {layout}");
        ensure!(bytes_of(&host.memory) == in_host, "host memory differs after a copy to {layout}");
        let is_refused = copier.start(Direction::OutOfPool, host, &[(0, blocks)]).is_err();
        ensure!(is_refused, "a block outside host memory was accepted");
        copy(&mut *copier, Direction::IntoPool, host, &Vec::new())?;
    }
    Ok(())
}

/// Blocks that are copied before a layer's context, so that each layer arrives in batches of its own.
const FILLER_BLOCKS: usize = 600;
const CONTEXT_BLOCKS: usize = 2;
const CONTEXT_TOKENS: usize = CONTEXT_BLOCKS * BLOCK_TOKENS;
const APPENDED_TOKENS: usize = 20;

/// One sequence that has its context both in the pool, after the filler blocks, and in host memory.
struct Context {
    run: Run,
    copier: Box<dyn BlockCopier>,
    host: HostBlocks,
    pairs: Pairs,
}

impl Context {
    fn new(rig: &Rig, features: Features) -> Result<Self> {
        // Only layer group 0 is copied.
        let blocks = FILLER_BLOCKS + CONTEXT_BLOCKS;
        let options = rig.options(features, APPENDED_TOKENS);
        let run = Run::new(rig, Size::Small, options, blocks + APPENDED_TOKENS.div_ceil(BLOCK_TOKENS), 1)?;
        let host = host_pool(*run.pool.shape(), blocks as u32)?;
        let blocks = blocks as u32;
        let mut copier = copier_for(&run.pool, &host)?;
        let pairs = (0..blocks).zip((0..blocks).rev()).collect();
        copy(&mut *copier, Direction::OutOfPool, &host, &pairs)?;
        Ok(Self { run, copier, host, pairs })
    }

    /// Runs a step over `rows` tokens after the context, and returns the bits of its logits.
    fn logits(run: &mut Run, rows: usize) -> Result<Vec<u32>> {
        let tokens = sequences(run.model.config(), 1, CONTEXT_TOKENS + rows);
        let step = Step::new(&tokens, &[(0, CONTEXT_TOKENS..CONTEXT_TOKENS + rows)], false);
        let logits = run.logits(&step.with_blocks(|_, position| FILLER_BLOCKS + position / BLOCK_TOKENS))?;
        run.clear_states()?;
        Ok(logits.concat().into_iter().map(f32::to_bits).collect())
    }

    fn erase(&self) -> Result<()> {
        let pool = &self.run.pool;
        let zeros = vec![0; CONTEXT_BLOCKS * pool.shape().layer_bytes()];
        let mut layers = 0..pool.shape().layers as usize;
        Ok(layers.try_for_each(|layer| pool.write(pool.offset(layer, FILLER_BLOCKS as u32), &zeros))?)
    }

    /// A step that overlaps with the copy of its context has the logits of a step whose context was there all along.
    fn overlap(&mut self) -> Result<()> {
        let prefill = Self::logits(&mut self.run, APPENDED_TOKENS)?;
        // The first decode step of a size runs without a CUDA graph.
        let decode = Self::logits(&mut self.run, 1)?;
        let steps = [("a prefill", APPENDED_TOKENS, &prefill), ("a captured", 1, &decode), ("a replayed", 1, &decode)];
        for (kind, rows, expected) in steps {
            self.erase()?;
            let copy = self.copier.start(Direction::IntoPool, &self.host, &self.pairs)?;
            ensure!(self.copier.overlap_with_next_step(copy)?, "a copy cannot overlap with a step");
            let found = Self::logits(&mut self.run, rows)?;
            ensure!(found == *expected, "{kind} step that overlaps with a copy has other logits");
            let is_finished = self.copier.is_finished(copy)?;
            ensure!(is_finished, "{kind} step ended before the copy that it overlaps with");
        }
        self.erase()?;
        ensure!(Self::logits(&mut self.run, 1)? != decode, "the logits do not depend on the context");
        copy(&mut *self.copier, Direction::IntoPool, &self.host, &self.pairs)
    }

    /// Another thread copies the context to host memory again and again, while this one captures and replays CUDA graphs.
    fn copy_during_decode(&mut self, steps: usize) -> Result<()> {
        let Self { run, copier, host, pairs } = self;
        let expected = bytes_of(&host.memory);
        let stop = AtomicBool::new(false);
        let zeros = vec![0; expected.len()];
        let copy_until_stopped = || loop {
            host.memory.write(0, &zeros)?;
            copy(&mut **copier, Direction::OutOfPool, host, pairs)?;
            if bytes_of(&host.memory) != expected {
                bail!("a copy during decode has wrong bytes");
            }
            if stop.load(Ordering::Relaxed) {
                return Ok(());
            }
        };
        let decode = Self::logits(run, 1)?;
        run.device.forget_graphs()?;
        std::thread::scope(|scope| {
            let copying = scope.spawn(copy_until_stopped);
            let decoded = (0..steps).try_for_each(|_| {
                ensure!(Self::logits(run, 1)? == decode, "a decode step has other logits during a copy");
                Ok(())
            });
            stop.store(true, Ordering::Relaxed);
            decoded.and(copying.join().expect("the copying thread does not panic"))
        })
    }
}
