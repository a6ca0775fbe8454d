//! A miniature on the GPU, with a pool that is full of random KV.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use distkv_cuda::{CudaDevice, CudaOptions};
use distkv_kv::pool::KvPool;
use distkv_model::hook::LocalOnly;
use distkv_model::transformer::Transformer;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::miniature::{Miniature, Size};
use super::probe::encode;
use super::step::{BLOCK_TOKENS, Step};
use super::weights::noise;
use super::{Rig, adapters, load_failed};

/// The pool repeats this many random elements. A prime, so that its rBlocks differ.
const DISTINCT_ELEMENTS: usize = 65_537;
/// The most elements per copy into the pool.
const COPIED_ELEMENTS: usize = 64 * DISTINCT_ELEMENTS;
/// Steps with the same shape until the last of them is a replay of a CUDA graph.
pub const STEPS_TO_REPLAY: usize = 3;

pub struct Run {
    // Must be the first field, so that the GPU is idle when the others are dropped.
    pub device: CudaDevice,
    pub model: Transformer<CudaDevice>,
    pub pool: Arc<KvPool>,
    /// The rBlocks at the end of the pool that hold recurrent state.
    state_blocks: usize,
    has_adapters: bool,
}

impl Run {
    /// The pool has `blocks` rBlocks for the contexts of up to `sequences` sequences.
    pub fn new(rig: &Rig, size: Size, options: CudaOptions, blocks: usize, sequences: usize) -> Result<Self> {
        Self::of(rig, rig.miniature(size), options, blocks, sequences)
    }

    /// Like [`new`](Self::new), for a `miniature` that the rig does not keep.
    pub fn of(rig: &Rig, miniature: &Miniature, options: CudaOptions, blocks: usize, sequences: usize) -> Result<Self> {
        let mut device = rig.gpu.sibling(CudaOptions { host_experts: miniature.host_experts, ..options })?;
        let model =
            Transformer::load(&mut device, &miniature.config, miniature, options.max_rows, options.max_seqs, |_| {});
        let mut model = model.map_err(load_failed)?;
        model.reserve_head(&mut device, sequences)?;
        device.finish_loading()?;
        let shape = miniature.config.kv_shape(BLOCK_TOKENS, rig.subject.kv_dtype);
        let groups = model.groups().local(&shape);
        let pool = Arc::new(device.pool(shape, groups.pool_blocks(blocks, sequences))?);
        let state_blocks = groups.state_blocks().unwrap_or(0) * sequences;
        let run = Self { device, model, pool, state_blocks, has_adapters: false };
        run.fill_pool()?;
        run.clear_states()?;
        Ok(run)
    }

    /// Gives the sequences of all later steps their [adapters](adapters::slot_of).
    pub fn with_adapters(mut self, rig: &Rig, size: Size) -> Result<Self> {
        adapters::load(&rig.subject, (&mut self.device, &mut self.model), &**rig.miniature(size))?;
        Ok(Self { has_adapters: true, ..self })
    }

    fn fill_pool(&self) -> Result<()> {
        let shape = self.pool.shape();
        let size = shape.dtype.size();
        let len = shape.block_bytes() * self.pool.blocks() as usize;
        let values = noise(&mut ChaCha8Rng::seed_from_u64(1), DISTINCT_ELEMENTS.min(len / size), 2.0);
        let distinct: Vec<u8> =
            values.into_iter().flat_map(|value| encode(shape.dtype, value).into_iter().take(size)).collect();
        let piece = distinct.repeat(len.min(COPIED_ELEMENTS * size).div_ceil(distinct.len()));
        Ok((0..len).step_by(piece.len()).try_for_each(|at| self.pool.write(at, &piece[..piece.len().min(len - at)]))?)
    }

    /// Zeroes all recurrent states. Steps change them, so the same step gives the same logits again only after this.
    pub fn clear_states(&self) -> Result<()> {
        let shape = self.pool.shape();
        let first = self.pool.blocks() - self.state_blocks as u32;
        let zeros = vec![0; self.state_blocks * shape.layer_bytes()];
        let mut layers = (0..shape.layers as usize).filter(|_| !zeros.is_empty());
        Ok(layers.try_for_each(|layer| self.pool.write(self.pool.offset(layer, first), &zeros))?)
    }

    /// Runs `step` `times` times, back to back, and returns the time per step.
    pub fn time(&mut self, step: &Step, times: usize) -> Result<Duration> {
        let step = step.clone().with_local_groups(self.model.config(), &self.pool);
        let step = if self.has_adapters { step.with_adapters(adapters::slot_of) } else { step };
        let started = Instant::now();
        for _ in 0..times {
            self.model.forward(&mut self.device, &self.pool, &step.input(), &mut LocalOnly)?;
        }
        self.device.stream().synchronize()?;
        Ok(started.elapsed() / times as u32)
    }

    /// Runs `step` and returns its rows of logits.
    pub fn logits(&mut self, step: &Step) -> Result<Vec<Vec<f32>>> {
        self.time(step, 1)?;
        let rows = step.logit_rows.len();
        let vocab = self.model.config().vocab;
        let mut logits = vec![0.0; rows * vocab];
        self.model.logits(&mut self.device, rows, &mut logits)?;
        Ok(logits.chunks(vocab).map(<[f32]>::to_vec).collect())
    }

    /// The logits of `step` from cleared states. A step that can be a CUDA graph is repeated until it is a replay.
    pub fn settled_logits(&mut self, step: &Step) -> Result<Vec<Vec<f32>>> {
        if step.tokens.len() == step.seqs.len() {
            self.time(step, STEPS_TO_REPLAY - 1)?;
        }
        self.clear_states()?;
        self.logits(step)
    }
}
