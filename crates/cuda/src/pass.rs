//! The start and end of a step's forward pass, and the switches between the halves of a split step.

use distkv_compute::device::{LaneRows, Pass, PositionEncoding, Result, StepInput, StepKind};
use distkv_kv::pool::KvPool;

use super::adapters::Adapters;
use super::attention::short::{NormAddresses, ShortStep};
use super::driver::graphs::{GraphKey, GraphState, MAX_GRAPH_ROWS, padded_batch_size, padded_seq_rows};
use super::driver::memory::copy_within;
use super::{Buffer, CudaDevice, Feature, MAX_VERIFIED_ROWS};

impl CudaDevice {
    /// See [`Steps::begin_step`](distkv_compute::device::Steps::begin_step).
    pub(super) fn begin(
        &mut self,
        positions: &PositionEncoding,
        step: &StepInput<'_>,
        pool: &KvPool,
        lanes: &[LaneRows<'_>],
    ) -> Result<Pass> {
        self.kv_loads = self.overlaps.take();
        self.failed = None;
        self.gathered = false;
        self.is_head_step = step.head.kind != StepKind::Model;
        self.is_timed = matches!(step.head.kind, StepKind::Model | StepKind::Outputs);
        self.attention.begin();
        self.row_plans.begin();
        self.context.deferred_free().free_pending();
        // Growing discards all CUDA graphs, so start with room for a step that reads the whole pool.
        let pages = step.groups().map(|group| group.runs.len()).sum::<usize>().max(pool.blocks() as usize);
        let moved = self.step.reserve(pages, 1 + step.local_groups.len(), &self.stream)?;
        let rope_changed = self.ropes.set(&self.stream, positions)?;
        let closed = self.lanes.retire(&self.stream)?;
        self.lanes.begin(&self.stream, None, lanes)?;
        if moved | rope_changed {
            self.graphs.clear();
        } else if closed {
            self.graphs.clear_remote();
        }
        self.info = self.step.upload(&self.stream, step, pool.blocks(), pool.shape().block_tokens)?;
        let adapted = Adapters::begin(self.adapters.as_mut(), step.adapters, self.info.rows)?;
        let has_images = !step.images.rows.is_empty();
        self.images.begin(&self.stream, step.images)?;
        // A creditor expects the queries of all layers from a graph.
        let is_eager = step.eager || has_images || lanes.iter().any(|lane| lane.is_eager || self.is_head_step);
        let shares_prefixes =
            self.attention.is_prepared(pool) && self.attention.share_prefixes(&self.step.attended(0)?);
        self.sm_reserve.iter().for_each(|reserve| reserve.begin_step(&self.stream, pool, self.info.rows));
        if !self.is_head_step {
            self.clock.begin(&self.stream)?;
        }
        self.metadata = self.step.addresses(self.info.rows, self.info.seqs);
        let mut rows = self.info.rows;
        let mut logits = self.info.logits;
        let padded = padded_batch_size(rows);
        let by_token = self.indexer.as_ref().and_then(|_| pool.by_token());
        let fits = self.attention.is_prepared(by_token.as_ref().unwrap_or(pool));
        // Query scaling rules out the short-context kernel, which applies RoPE to queries without storing them.
        let scaled = positions
            .query_scaling
            .is_some_and(|scaling| self.info.max_position + self.info.max_seq_rows > scaling.unscaled());
        let shares = self
            .attention
            .short_split(padded, &self.info)
            .filter(|_| fits && lanes.is_empty() && !is_eager && !scaled && !shares_prefixes && !self.is_head_step)
            .filter(|_| self.indexer.is_none());
        self.short = shares.map(|shares| ShortStep { split: shares, rope: 0, norms: NormAddresses::default() });
        let small_batch = padded <= MAX_GRAPH_ROWS.min(self.options.max_seqs);
        let seq_rows = padded_seq_rows(self.info.max_seq_rows);
        let features = self.options.features;
        let verifies = features.has(Feature::Speculation)
            && logits == rows
            && seq_rows <= MAX_VERIFIED_ROWS
            && !self.options.batch_invariant;
        let decodes = self.info.plain_decode || verifies || self.is_head_step && seq_rows == 1;
        let use_graph = features.has(Feature::Graphs) && !is_eager && fits && decodes && small_batch;
        let is_suitable = use_graph
            && (lanes.is_empty() || features.has(Feature::DirectExchanges) && self.lanes.supports_capture()?);
        if is_suitable {
            // A CUDA graph launches all layers at once.
            self.kv_loads.finish()?;
            self.step.pad_sequences(seq_rows);
            self.attention.plan_for_graph(&self.stream, &self.step)?;
            self.row_plans.plan_for_graph(&self.stream, self.step.attended(0)?.seqs)?;
        }
        let key = is_suitable.then(|| GraphKey {
            rows: padded,
            seq_rows,
            kind: step.head.kind,
            has_next_tokens: !step.head.next_tokens.is_empty(),
            adapted,
            shares_prefixes,
            short_split: shares,
            creditors: lanes.iter().map(|lane| lane.creditor).collect(),
            free_sms: self.stream.free_sms(),
        });
        let state = self.graphs.begin(&self.stream, key)?;
        if let GraphState::Captured(_) = state {
            self.end_forward()?;
            return Ok(Pass::Replayed);
        }
        if state != GraphState::Unsuitable {
            rows = padded;
            logits = padded;
            if seq_rows > 1 {
                self.step.generalize(padded);
            }
        }
        if step.head.kind != StepKind::Outputs {
            self.try_launch(|d| d.ropes.fill(&d.stream, &d.metadata, rows));
        }
        Ok(Pass::Run { rows, logits })
    }

    /// Call after a step's last kernel.
    pub(super) fn end_forward(&mut self) -> Result<()> {
        if self.is_timed { self.clock.end_forward(&self.stream) } else { Ok(()) }
    }

    /// Call once a step is launched or abandoned.
    pub(super) fn release_gpu(&mut self) -> Result<()> {
        let ended = self.sm_reserve.as_ref().map_or(Ok(()), |reserve| reserve.end_step(&self.stream));
        self.step_lock.release(&self.stream).and(ended)
    }

    /// See [`Steps::switch_half`](distkv_compute::device::Steps::switch_half).
    pub(super) fn switch(
        &mut self,
        half: u8,
        step: &StepInput<'_>,
        pool: &KvPool,
        lanes: &[LaneRows<'_>],
    ) -> Result<()> {
        self.images.switch(&self.stream, half.into(), step.images)?;
        self.lanes.begin(&self.stream, Some(half), lanes)?;
        self.replace_metadata(step, pool)?;
        self.ropes.fill(&self.stream, &self.metadata, self.info.rows)
    }

    /// See [`Steps::join_halves`](distkv_compute::device::Steps::join_halves).
    pub(super) fn join(&mut self, step: &StepInput<'_>, pool: &KvPool, second: &Buffer, first: &Buffer) -> Result<()> {
        let rows = self.info.rows;
        let all = step.tokens.len();
        let row_bytes = first.cols() * size_of::<f32>();
        let is_alike = first.is_f32() && second.is_f32() && first.cols() == second.cols();
        assert!(is_alike && rows <= second.rows() && rows <= all && all <= first.rows(), "join_halves: shape mismatch");
        let to = first.address() + ((all - rows) * row_bytes) as u64;
        copy_within(&self.stream, to, second.address(), rows * row_bytes)?;
        self.replace_metadata(step, pool)
    }

    /// The copy is ordered behind the kernels that read the previous metadata.
    fn replace_metadata(&mut self, step: &StepInput<'_>, pool: &KvPool) -> Result<()> {
        assert!(self.graphs.capturing_rows().is_none(), "a split step is not captured as a CUDA graph");
        self.attention.begin();
        self.row_plans.begin();
        let pages = step.groups().map(|group| group.runs.len()).sum();
        if self.step.reserve(pages, 1 + step.local_groups.len(), &self.stream)? {
            self.graphs.clear();
        }
        self.info = self.step.upload(&self.stream, step, pool.blocks(), pool.shape().block_tokens)?;
        self.metadata = self.step.addresses(self.info.rows, self.info.seqs);
        self.short = None;
        Ok(())
    }
}
