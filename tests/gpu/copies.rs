//! Background copies of rBlocks between the KV pool and host memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use distkv::attention::LocalOnly;
use distkv::device::cuda::{CudaDevice, CudaOptions, Element};
use distkv::kv::copy::{BlockCopier, Direction, HostBlocks};
use distkv::kv::pool::KvPool;
use distkv::kv::rblock::{BlockIndex, KvDtype, KvShape};
use distkv::model::transformer::Transformer;
use distkv::self_test::step::{BLOCK_TOKENS, Step};
use distkv_fabric::Memory;
use rand::seq::SliceRandom;
use rand::{RngCore, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::cluster::prompt;
use crate::kernels::{gpu, ordinal};
use crate::models::{Format, Model};
use crate::{Settings, text};

type Pairs = Vec<(BlockIndex, BlockIndex)>;

pub fn copies(settings: &Settings) -> Result<String, String> {
    let device = gpu(settings, Element::Bf16)?;
    round_trips(&device)?;
    let rates = rates(&device, if settings.is_short() { 8 } else { 2048 })?;
    drop(device);
    let models =
        if settings.is_short() { Model::selected(settings) } else { vec![Model::fused(), Model::named("gemma4-e")] };
    for model in &models {
        for format in [Format::BF16, Format::FP8_KV] {
            let context = |error| format!("{}, {format}: {error}", model.name);
            Rig::new(settings, model, format).and_then(|mut rig| rig.overlap()).map_err(context)?;
        }
    }
    Rig::new(settings, &models[0], Format::BF16)?.copy_during_decode(if settings.is_short() { 4 } else { 2000 })?;
    Ok(rates)
}

fn copy(copier: &mut dyn BlockCopier, direction: Direction, host: &HostBlocks, pairs: &Pairs) -> Result<(), String> {
    let copy = copier.start(direction, host, pairs)?;
    copier.wait(copy)?;
    if copier.is_finished(copy)? { Ok(()) } else { Err("a copy is unfinished after waiting for it".into()) }
}

/// Zeroed host memory for `blocks` rBlocks, laid out as a pool.
fn host_pool(shape: KvShape, blocks: u32) -> Result<HostBlocks, String> {
    Ok(HostBlocks::of_pool(&KvPool::new(shape, blocks).map_err(text)?))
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
fn round_trips(device: &CudaDevice) -> Result<(), String> {
    // 70 MiB, which are pinned in two pieces; their boundary lies inside a block.
    let shape = KvShape { layers: 3, kv_heads: 3, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
    let (blocks, len) = (1000, shape.layer_bytes());
    let pool = device.pool(shape, blocks as usize).map_err(text)?;
    let (mut random, mut copier) = (ChaCha8Rng::seed_from_u64(1), pool.copier()?);
    let stride = shape.block_bytes() + 4096;
    let staging = HostBlocks::contiguous(Memory::new(stride * blocks as usize).map_err(text)?, &shape, stride);
    for (layout, host) in [("a pool", host_pool(shape, blocks)?), ("a staging buffer", staging)] {
        for pinned in [false, true] {
            let differs = |what| Err(format!("{what} differs after a copy with {layout} (pinned: {pinned})"));
            let (mut pinner, mut other) = (pool.copier()?, pool.copier()?);
            if pinned {
                pinner.register(&host.memory).and_then(|()| other.register(&host.memory))?;
            }
            drop(other);
            let mut in_host = random_bytes(&mut random, host.memory.len());
            let mut in_pool = random_bytes(&mut random, shape.block_bytes() * blocks as usize);
            host.memory.write(0, &in_host).and_then(|()| pool.write(0, &in_pool)).map_err(text)?;
            let inward = fragmented(&mut random, blocks);
            let outward: Pairs = inward.iter().map(|&(block, other)| (other, block)).collect();
            // The second copy reads what the first one writes.
            let first = copier.start(Direction::IntoPool, &host, &inward)?;
            copy(&mut *copier, Direction::OutOfPool, &host, &outward)?;
            if !copier.is_finished(first)? {
                return Err("copies finished out of order".into());
            }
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
            if found != in_pool {
                return differs("the pool");
            }
            if bytes_of(&host.memory) != in_host {
                return differs("host memory");
            }
        }
    }
    let small = host_pool(shape, 2)?;
    if copier.start(Direction::OutOfPool, &small, &[(0, 2)]).is_ok() {
        return Err("a block outside host memory was accepted".into());
    }
    copy(&mut *copier, Direction::IntoPool, &small, &Vec::new())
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
    let (pool, bytes) = (device.pool(shape, blocks as usize).map_err(text)?, shape.block_bytes() * blocks as usize);
    let source = Memory::new(bytes / 4).map_err(text)?;
    pool.reach(&source).map_err(text)?;
    // SAFETY: the memory is mapped with this length, and nothing writes to it.
    let source = unsafe { std::slice::from_raw_parts(source.as_ptr(), source.len()) };
    let bare = rate(source.len(), || pool.write(0, source).map_err(text))?;

    let (host, mut copier, started) = (host_pool(shape, blocks)?, pool.copier()?, Instant::now());
    copier.register(&host.memory)?;
    let pinning = bytes as f64 / started.elapsed().as_secs_f64() / 1e9;
    let mut summary = format!("GB/s: pinning {pinning:.1}, one bare pinned copy in {bare:.1}");
    for run in [blocks, 4, 1] {
        let mut order: Vec<_> = (0..blocks / run).collect();
        order.shuffle(&mut ChaCha8Rng::seed_from_u64(2));
        let pairs: Pairs = (0..blocks).map(|i| (i, order[(i / run) as usize] * run + i % run)).collect();
        let inward = rate(bytes, || copy(&mut *copier, Direction::IntoPool, &host, &pairs))?;
        let outward = rate(bytes, || copy(&mut *copier, Direction::OutOfPool, &host, &pairs))?;
        summary += &format!("; runs of {run} blocks in {inward:.1} ({:.2} of bare), out {outward:.1}", inward / bare);
    }
    Ok(summary)
}

/// Blocks that are copied before a layer's context, so that each layer arrives in batches of its own.
const FILLER_BLOCKS: u32 = 600;
const CONTEXT_BLOCKS: u32 = 2;
const CONTEXT_TOKENS: usize = CONTEXT_BLOCKS as usize * BLOCK_TOKENS;
const APPENDED_TOKENS: usize = 20;

/// A model whose one sequence has its context both in the pool, after the filler blocks, and in host memory.
struct Rig {
    // Must be the first field, so that the GPU is idle when the others are dropped.
    device: CudaDevice,
    model: Transformer<CudaDevice>,
    pool: Arc<KvPool>,
    copier: Box<dyn BlockCopier>,
    host: HostBlocks,
    pairs: Pairs,
}

impl Rig {
    fn new(settings: &Settings, model: &Model, format: Format) -> Result<Self, String> {
        let checkpoint = model.write(format)?;
        let (config, weights) = (&checkpoint.files.config, &*checkpoint.files.weights);
        let options = CudaOptions {
            experimental_kernels: true,
            ..CudaOptions::new(ordinal(settings)?, Element::Bf16, CONTEXT_TOKENS, 1)
        };
        let mut device = CudaDevice::new(options).map_err(text)?;
        let model = Transformer::load(&mut device, config, weights, CONTEXT_TOKENS, 1, |_| {}).map_err(text)?;
        device.finish_loading().map_err(text)?;
        let (shape, blocks) = (config.kv_shape(BLOCK_TOKENS, format.kv), FILLER_BLOCKS + CONTEXT_BLOCKS);
        // Only layer group 0 is copied.
        let per_group = blocks as usize + APPENDED_TOKENS.div_ceil(BLOCK_TOKENS);
        let pool = Arc::new(device.pool(shape, model.groups().local(&shape).pool_blocks(per_group, 1)).map_err(text)?);
        pool.write(0, &vec![0; shape.block_bytes() * pool.blocks() as usize]).map_err(text)?;
        let (mut copier, host) = (pool.copier()?, host_pool(shape, blocks)?);
        copier.register(&host.memory)?;
        let pairs = (0..blocks).zip((0..blocks).rev()).collect();
        let mut rig = Self { device, model, pool, copier, host, pairs };
        rig.logits(0, CONTEXT_TOKENS)?;
        copy(&mut *rig.copier, Direction::OutOfPool, &rig.host, &rig.pairs)?;
        Ok(rig)
    }

    /// Runs a step over `rows` tokens from position `start`, and returns the bits of its logits.
    fn logits(&mut self, start: usize, rows: usize) -> Result<Vec<u32>, String> {
        let mut step = Step::new(&[prompt(1, start + rows)], &[(0, start..start + rows)], false);
        step.slots.iter_mut().for_each(|slot| slot.block += FILLER_BLOCKS);
        step.runs.iter_mut().for_each(|run| run.block += FILLER_BLOCKS);
        let step = step.with_local_groups(self.model.config(), &self.pool);
        self.model.forward(&mut self.device, &self.pool, &step.input(), &mut LocalOnly).map_err(text)?;
        let mut logits = vec![0.0; self.model.config().vocab];
        self.model.logits(&mut self.device, 1, &mut logits).map_err(text)?;
        Ok(logits.into_iter().map(f32::to_bits).collect())
    }

    fn erase_context(&self) -> Result<(), String> {
        let zeros = vec![0; CONTEXT_BLOCKS as usize * self.pool.shape().layer_bytes()];
        let mut layers = 0..self.pool.shape().layers as usize;
        layers.try_for_each(|layer| self.pool.write(self.pool.offset(layer, FILLER_BLOCKS), &zeros)).map_err(text)
    }

    /// A step that overlaps with the copy of its context has the logits of a step whose context was there all along.
    fn overlap(&mut self) -> Result<(), String> {
        let prefill = self.logits(CONTEXT_TOKENS, APPENDED_TOKENS)?;
        // The first decode step of a size runs without a CUDA graph.
        let decode = self.logits(CONTEXT_TOKENS, 1)?;
        let steps = [("a prefill", APPENDED_TOKENS, &prefill), ("a captured", 1, &decode), ("a replayed", 1, &decode)];
        for (kind, rows, expected) in steps {
            self.erase_context()?;
            let copy = self.copier.start(Direction::IntoPool, &self.host, &self.pairs)?;
            if !self.copier.overlap_with_next_step(copy)? {
                return Err("the device cannot overlap a copy with a step".into());
            }
            if self.logits(CONTEXT_TOKENS, rows)? != *expected {
                return Err(format!("{kind} step that overlaps with a copy has other logits"));
            }
            if !self.copier.is_finished(copy)? {
                return Err(format!("{kind} step ended before the copy that it overlaps with"));
            }
        }
        self.erase_context()?;
        if self.logits(CONTEXT_TOKENS, 1)? == decode {
            return Err("the logits do not depend on the context".into());
        }
        Ok(())
    }

    /// Another thread creates copiers, pins memory and copies, while this one captures and replays CUDA graphs.
    fn copy_during_decode(&mut self, steps: usize) -> Result<(), String> {
        let (pool, pairs, expected) = (self.pool.clone(), self.pairs.clone(), bytes_of(&self.host.memory));
        let stop = AtomicBool::new(false);
        let copy_until_stopped = || loop {
            let (mut copier, host) = (pool.copier()?, host_pool(*pool.shape(), pairs.len() as u32)?);
            copier.register(&host.memory)?;
            copy(&mut *copier, Direction::OutOfPool, &host, &pairs)?;
            if bytes_of(&host.memory) != expected {
                return Err("a copy during decode has wrong bytes".to_owned());
            }
            if stop.load(Ordering::Relaxed) {
                return Ok(());
            }
        };
        let decode = self.logits(CONTEXT_TOKENS, 1)?;
        std::thread::scope(|scope| {
            let copying = scope.spawn(copy_until_stopped);
            let decoded = (0..steps).try_for_each(|_| match self.logits(CONTEXT_TOKENS, 1)? == decode {
                true => Ok(()),
                false => Err("a decode step has other logits during a copy".to_owned()),
            });
            stop.store(true, Ordering::Relaxed);
            decoded.and(copying.join().expect("the copying thread does not panic"))
        })
    }
}
