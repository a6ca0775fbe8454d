//! Attention of decode rows to the [prefixes that they share](distkv_kv::shared_prefixes).
//!
//! The step's own kernels attend to what is not shared. The prefill kernel then runs on gathered queries, with each prefix
//! cut into enough pieces to occupy all SMs. The launches do not depend on the plan, so a CUDA graph can replay them.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::{AttentionShape, AttnSeq, Result};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun};
use distkv_kv::shared_prefixes::{SharedPrefixes, SharingRule};

use super::paged::{Attention, AttentionIo, decode_rows};
use crate::api;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Stream};
use crate::element::Element;
use crate::step::{Capacity, StepInfo, StepMemory};

const GATHERED_ROWS: usize = 1024;
/// The three launches cost about as much as reading this much KV, so a step must save more in each layer.
pub const MIN_SHARED_BYTES: usize = 64 << 20;
/// The shortest prefix that is shared, and the fewest rows that must share it.
const MIN_TOKENS: usize = 256;
const MIN_ROWS: usize = 4;
/// (Row, head) pairs in a tile of the prefill kernel.
const TILE: usize = 128;
const INITIAL_PAGES: usize = 1 << 12;
const THREADS: usize = 256;

/// What the head shape of the layers that share determines.
struct Prepared {
    shape: AttentionShape,
    /// Queries, outputs and log-sum-exps of the gathered rows.
    buffers: [GpuMemory; 3],
}

pub struct Sharing {
    context: Arc<Context>,
    kernels: [Kernel; 2],
    attention: Attention,
    prepared: Option<Prepared>,
    plan: SharedPrefixes,
    /// The metadata of the two parts. Their rows' tags are the lists of [`api::SharedRows`].
    own_step: StepMemory,
    shared_step: StepMemory,
    /// The most rows and sequences of a step.
    capacity: (usize, usize),
    min_saved_bytes: usize,
    is_planned: bool,
}

impl Sharing {
    /// `min_saved_bytes` is [`MIN_SHARED_BYTES`], except in checks.
    pub fn new(
        context: &Arc<Context>,
        kernels: &Kernels,
        element: Element,
        capacity: (usize, usize),
        min_saved_bytes: usize,
    ) -> Result<Self> {
        let step = |(rows, seqs)| {
            StepMemory::new(
                context,
                Capacity { rows, seqs, logits: 0, groups: 1, pages: INITIAL_PAGES, saved_rows: None },
                0,
            )
        };
        let gathered = (GATHERED_ROWS, GATHERED_ROWS / MIN_ROWS);
        Ok(Self {
            context: context.clone(),
            kernels: [kernels.typed("shared_gather", 0)?, kernels.typed("shared_merge", 0)?],
            attention: Attention::new(context, kernels, element, gathered, false)?,
            prepared: None,
            plan: SharedPrefixes::default(),
            own_step: step(capacity)?,
            shared_step: step(gathered)?,
            capacity,
            min_saved_bytes,
            is_planned: false,
        })
    }

    /// Call this for a layer without a sliding window, once `own` is prepared for it. The first such layer that has a
    /// prefill kernel decides which layers share. That kernel would need FP8 KV to be dequantized first.
    pub fn prepare(
        &mut self,
        kernels: &Kernels,
        stream: &Stream,
        own: &Attention,
        shape: &AttentionShape,
        pool: &KvPool,
    ) -> Result<()> {
        if self.prepared.is_none() && own.is_tiled() && pool.shape().dtype != KvDtype::Fp8 {
            let buffer = |row_bytes: usize| GpuMemory::new(&self.context, GATHERED_ROWS * row_bytes, "attention");
            let buffers = [buffer(2 * shape.q_width())?, buffer(2 * shape.q_width())?, buffer(4 * shape.heads)?];
            self.attention.prepare(kernels, stream, shape, pool)?;
            self.prepared = Some(Prepared { shape: *shape, buffers });
        }
        Ok(())
    }

    pub fn is_planned(&self) -> bool {
        self.is_planned
    }

    /// True if layers of `shape` must call [`run`](Self::run) in this step, unless they have a sliding window.
    pub fn applies_to(&self, shape: &AttentionShape) -> bool {
        self.is_planned && self.prepared.as_ref().is_some_and(|prepared| prepared.shape == *shape)
    }

    pub fn clear(&mut self) {
        self.is_planned = false;
    }

    /// Plans a step that was validated against `pool`. Returns true if the metadata has moved, which invalidates all CUDA
    /// graphs.
    pub fn plan(&mut self, stream: &Stream, seqs: &[AttnSeq], runs: &[KvRun], pool: &KvPool) -> Result<bool> {
        self.clear();
        let rows = seqs.iter().map(|seq| seq.rows as usize).sum();
        let fits = rows <= self.capacity.0 && seqs.len() <= self.capacity.1 && self.attention.is_prepared(pool);
        let Some(Prepared { shape, .. }) = self.prepared.as_ref().filter(|_| fits) else { return Ok(false) };
        if !self.plan.plan(seqs, runs, rule(shape, self.min_saved_bytes), |seq| seq.rows as usize <= decode_rows(shape))
        {
            return Ok(false);
        }
        let (workers, tile_rows) =
            (stream.usable_sms() / shape.kv_heads, (TILE * shape.kv_heads).div_ceil(shape.heads));
        self.plan.split((workers, tile_rows), pool.shape().blocks_for(MIN_TOKENS), GATHERED_ROWS);
        let (mut first, mut next) = (vec![api::NO_COPY; rows], vec![api::NO_COPY; self.plan.rows.len()]);
        for (copy, &row) in self.plan.rows.iter().enumerate().rev() {
            next[copy] = std::mem::replace(&mut first[row as usize], copy as u32);
        }
        let mut moved = false;
        for (step, seqs, tags) in
            [(&mut self.own_step, &self.plan.own, first), (&mut self.shared_step, &self.plan.shared, next)]
        {
            let (seqs, runs) = without_unused_runs(seqs, runs);
            moved |= step.reserve(runs.len(), 1, stream)?;
            step.upload_tagged(stream, &tags, (&seqs, &runs), pool.blocks(), pool.shape().block_tokens)?;
        }
        self.attention.begin();
        self.is_planned = true;
        Ok(moved)
    }

    /// See [`StepMemory::generalize`].
    pub fn generalize(&mut self, rows: usize) {
        self.own_step.generalize(rows);
    }

    /// Like [`Attention::run`] on `own`, which is prepared for the layer.
    pub fn run(
        &mut self,
        stream: &Stream,
        own: &mut Attention,
        rows: usize,
        layer: usize,
        io: AttentionIo,
    ) -> Result<()> {
        let Prepared { shape, buffers } = self.prepared.as_ref().expect("a step is planned");
        let ([q, o, lse], [gather, merge]) = (buffers.each_ref().map(GpuMemory::address), self.kernels);
        let ((own_at, own_info), (at, _)) = (self.own_step.group(0)?, self.shared_step.group(0)?);
        assert!(io.q_stride.is_multiple_of(8), "shared prefixes: queries must be 16-byte aligned");
        let arguments = api::SharedRows {
            q: io.q,
            o: io.o,
            lse: io.lse,
            gathered_q: q,
            gathered_o: o,
            gathered_lse: lse,
            first: own_at.tokens,
            next: at.tokens,
            rows: own_at.step,
            q_stride: io.q_stride as u32,
            heads: shape.heads as u32,
            head_dim: shape.head_dim as u32,
            reserved: 0,
        };
        let launch = |kernel: Kernel, threads: usize| {
            // SAFETY: the caller's buffers hold the step's rows, and the lists name at most `GATHERED_ROWS` rows.
            unsafe { kernel.launch_pdl(stream, Grid::new(threads.div_ceil(THREADS), THREADS as u32), &arguments) }
        };
        own.run(stream, &own_at, &own_info, rows, None, layer, io)?;
        launch(gather, rows * shape.q_width() / 8)?;
        // Selects the prefill kernel for all sequences.
        let info =
            StepInfo { seqs: 1, min_seq_rows: GATHERED_ROWS, max_seq_rows: GATHERED_ROWS, ..StepInfo::default() };
        let gathered = AttentionIo { q, q_stride: shape.q_width(), o, lse };
        self.attention.run(stream, &at, &info, GATHERED_ROWS, None, layer, gathered)?;
        launch(merge, rows * shape.heads * 32)
    }
}

fn rule(shape: &AttentionShape, min_saved_bytes: usize) -> SharingRule {
    // FP8 KV is not shared.
    let token_bytes = 2 * shape.kv_width() * size_of::<u16>();
    let min_saved_tokens = min_saved_bytes.div_ceil(token_bytes);
    SharingRule { min_tokens: MIN_TOKENS, min_rows: MIN_ROWS, min_saved_tokens, max_rows: GATHERED_ROWS }
}

fn without_unused_runs(seqs: &[AttnSeq], runs: &[KvRun]) -> (Vec<AttnSeq>, Vec<KvRun>) {
    let mut used = Vec::new();
    let relocate = |seq: &AttnSeq| {
        used.extend_from_slice(&runs[seq.run as usize..][..seq.runs as usize]);
        AttnSeq { run: used.len() as u32 - seq.runs, ..*seq }
    };
    (seqs.iter().map(relocate).collect(), used)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_with_fewer_kv_heads_must_save_more_tokens() {
        let shape = |kv_heads| AttentionShape { heads: 8, kv_heads, head_dim: 128, scale: 1.0, latent: None };
        assert_eq!([8, 1].map(|heads| rule(&shape(heads), MIN_SHARED_BYTES).min_saved_tokens), [16_384, 131_072]);
    }
}
