//! The device traits of a GPU. Most methods hand their work to the module that launches the kernel.

use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::experts::{Experts, Gating};
use distkv_compute::device::inbox::{InboxAllocator, PeerInbox};
use distkv_compute::device::mailbox::LanePort;
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{
    AttentionShape, HeadNorms, KvLayer, LaneRows, Norm, PartOrder, Pass, PositionEncoding, Result, SampleRequest,
    SampledToken, StepInput, StepTime, Window,
};
use distkv_kv::exchange::QueryDtype;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use distkv_kv::step::TokenPart;

use super::adapters::Adapted;
use super::attention::expansion::Expansion;
use super::attention::kernel_set::has_prefill_kernel;
use super::attention::options::AttentionOptions;
use super::attention::paged::AttentionIo;
use super::attention::short::NormAddresses;
use super::attention::tile_kernels::tile_rows;
use super::gemm::job::{Epilogue, LinearOp};
use super::gemm::linear::{Linears, NormFusion};
use super::{Buffer, CudaDevice, Feature, LOGIT_ROWS, Matrix, Vector};

impl Storage for CudaDevice {
    type Matrix = Matrix;
    type Vector = Vector;
    type Buffer = Buffer;
    type HeadMatrices = Matrix;

    fn describe(&self) -> String {
        let p = self.properties();
        format!(
            "cuda:{} ({}, {} multiprocessors, {:.0} GiB, {})",
            self.options.ordinal,
            p.name,
            p.multiprocessors,
            p.memory as f64 / (1u64 << 30) as f64,
            self.options.element.suffix()
        )
    }

    fn load_matrix(&mut self, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        self.matrix(parts)
    }

    fn load_vector(&mut self, parts: &[RawTensor<'_>]) -> Result<Vector> {
        self.vector(parts)
    }

    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Buffer> {
        let buffer = Buffer::new(&self.context, self.options.element, Linears::row_capacity(rows), cols, false)?;
        buffer.memory().fill(&self.stream, 0xff)?;
        Ok(buffer)
    }

    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<Buffer> {
        let buffer = Buffer::new(&self.context, self.options.element, Linears::row_capacity(rows), cols, true)?;
        buffer.memory().fill(&self.stream, 0xff)?;
        Ok(buffer)
    }

    fn row_bytes(x: &Buffer) -> usize {
        x.cols() * if x.is_f32() { size_of::<f32>() } else { size_of::<u16>() }
    }

    fn finish_loading(&mut self) -> Result<()> {
        CudaDevice::finish_loading(self)
    }

    fn unload(&mut self, drop_weights: impl FnOnce()) -> Result<()> {
        self.forget_graphs()?;
        self.moe.forget_layers();
        drop_weights();
        // The new weights need that memory.
        self.context.deferred_free().finish();
        Ok(())
    }

    fn download_rows(&mut self, x: &Buffer, rows: Range<usize>, dst: &mut [f32]) -> Result<()> {
        self.context.bind()?;
        self.linears.flush(&self.stream)?;
        self.rows.download(&self.stream, x, rows, dst)?;
        self.check_rank_links()
    }

    fn upload(&mut self, src: &[f32], rows: usize, x: &mut Buffer) -> Result<()> {
        let values = &src[..rows * x.cols()];
        CudaDevice::upload(self, x, values)
    }
}

impl Steps for CudaDevice {
    const IS_ASYNC: bool = true;

    fn begin_step(
        &mut self,
        positions: &PositionEncoding,
        step: &StepInput<'_>,
        pool: &KvPool,
        lanes: &[LaneRows<'_>],
    ) -> Result<Pass> {
        self.context.bind()?;
        self.check_rank_links()?;
        self.step_lock.acquire(&self.stream)?;
        let begun = self.begin(positions, step, pool, lanes);
        if matches!(begun, Ok(Pass::Run { .. })) {
            self.try_enqueue(|d| {
                d.expansion.as_mut().map_or(Ok(()), |expansion| expansion.plan(&d.stream, step, pool))
            });
        } else {
            self.release_gpu()?;
        }
        begun
    }

    fn switch_half(&mut self, half: u8, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<()> {
        self.expansion.iter_mut().for_each(Expansion::clear);
        self.try_launch(|d| d.switch(half, step, pool, lanes));
        Ok(())
    }

    fn join_halves(&mut self, step: &StepInput<'_>, pool: &KvPool, second: &Buffer, first: &mut Buffer) -> Result<()> {
        self.try_launch(|d| d.join(step, pool, second, first));
        Ok(())
    }

    fn end_step(&mut self) -> Result<()> {
        self.try_launch(|d| d.kv_loads.finish().and_then(|()| d.check_rank_links()));
        let ended = self.graphs.end(&self.stream, self.failed.take());
        self.release_gpu().and(ended)?;
        self.end_forward()
    }

    fn attention_rows(&self, shape: &AttentionShape, kv: &KvShape) -> usize {
        let rows = tile_rows(shape, self.kernel_code().is_hopper() && kv.dtype != KvDtype::Fp8);
        let rule = AttentionOptions::of(&self.options).rule(has_prefill_kernel(shape, kv.block_tokens));
        // If the keys stay whole, each SM takes a tile of one KV head.
        if rule.may_cut() { rows } else { rows * (self.context.sm_count() / shape.kv_heads).max(1) }
    }

    fn has_busy_neighbor(&self) -> bool {
        self.step_lock.has_busy_neighbor()
    }

    fn is_capturing(&self) -> bool {
        self.graphs.capturing_rows().is_some()
    }

    fn forget_graphs(&mut self) -> Result<()> {
        self.context.bind()?;
        self.stream.synchronize()?;
        self.graphs.clear();
        Ok(())
    }

    fn is_healthy(&mut self) -> bool {
        self.failed.is_none() && self.stream.is_done().is_ok()
    }

    fn needs_drain(&self) -> bool {
        self.context.deferred_free().has_pending()
    }

    fn step_time(&mut self) -> Result<Option<StepTime>> {
        self.clock.last()
    }
}

impl LayerKernels for CudaDevice {
    fn embed(&mut self, table: &Matrix, out: &mut Buffer) {
        self.embed_from(self.metadata, table, None, out);
    }

    fn embed_part(&mut self, table: &Matrix, first: usize, out: &mut Buffer) {
        self.embed_from(self.metadata, table, Some(first as u32), out);
    }

    fn gather(&mut self, x: &Buffer, rows: &[u32], out: &mut Buffer) {
        self.gathered = true;
        out.deferred_norm = None;
        let rows = self.graphs.capturing_rows().unwrap_or(rows.len());
        self.try_launch(|d| d.rows.gather(&d.stream, &d.metadata, d.counts(), rows, x, out));
    }

    fn rms_norm(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.norm(&d.stream, d.counts(), rows, x, norm, out));
    }

    fn add_normed(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        self.try_launch(|d| d.rows.add_normed(&d.stream, d.counts(), rows, x, norm, out));
    }

    /// A block's output may overflow f16. Rounding it would also make ranks differ more from one batch-invariant GPU.
    fn reduces_in_compute_dtype(&self) -> bool {
        self.options.element == super::Element::Bf16 && !self.options.batch_invariant
    }

    fn add_reduced(&mut self, x: &mut Buffer, rows: usize, residual: &mut Buffer, norm: Option<Norm<'_, Vector>>) {
        self.try_launch(|d| d.rows.add_reduced(&d.stream, d.counts(), rows, x, residual, norm));
    }

    fn linear(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        out.deferred_norm = None;
        let job = LinearOp { counts: self.counts(), x, rows, weight, bias, out, epilogue: Epilogue::store_for(out) };
        self.try_enqueue(|d| d.linears.plain(&d.stream, job));
    }

    fn linear_add(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        let job = LinearOp { counts: self.counts(), x, rows, weight, bias, out, epilogue: Epilogue::Add };
        self.try_enqueue(|d| d.linears.add(&d.stream, job, None));
    }

    fn linear_swiglu(
        &mut self,
        x: &Buffer,
        rows: usize,
        weight: &Matrix,
        bias: Option<&Vector>,
        gate_up: &mut Buffer,
        out: &mut Buffer,
    ) {
        out.deferred_norm = None;
        let job = LinearOp { counts: self.counts(), x, rows, weight, bias, out, epilogue: Epilogue::Swiglu };
        self.try_enqueue(|d| d.linears.swiglu(&d.stream, job, gate_up));
    }

    fn linear_add_norm(
        &mut self,
        x: &Buffer,
        rows: usize,
        weight: &Matrix,
        bias: Option<&Vector>,
        out: &mut Buffer,
        norm: Norm<'_, Vector>,
        normed: &mut Buffer,
    ) {
        let job = LinearOp { counts: self.counts(), x, rows, weight, bias, out, epilogue: Epilogue::Add };
        let fused = self.try_enqueue(|d| d.linears.add(&d.stream, job, Some((norm, normed))));
        normed.deferred_norm = (fused == NormFusion::Deferred).then_some(norm.eps);
        if fused == NormFusion::Unfused {
            self.rms_norm(out, rows, norm, normed);
        }
    }

    fn glu(&mut self, gate_up: &Buffer, rows: usize, gating: Gating, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.linears.activate(&d.stream, d.counts(), gate_up, (rows, 1), None, gating, out));
    }

    fn gelu_mul(&mut self, gate: &Buffer, rows: usize, up: &Buffer, part: usize, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.gelu_mul(&d.stream, d.counts(), rows, gate, (up, part), out));
    }

    fn sigmoid_gate(&mut self, gate: &Buffer, rows: usize, x: &mut Buffer) {
        self.try_launch(|d| d.rows.sigmoid_gate(&d.stream, d.counts(), rows, gate, x));
    }

    fn copy(&mut self, x: &Buffer, rows: usize, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.downcast(&d.stream, d.counts(), rows, x, out));
    }

    fn copy_slice(&mut self, x: &Buffer, rows: usize, first: usize, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.copy_slice(&d.stream, d.counts(), rows, x, first, out));
    }

    fn place_columns(&mut self, x: &Buffer, rows: usize, first: usize, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.place_columns(&d.stream, d.counts(), rows, x, first, out));
    }

    fn reorder_parts(&mut self, x: &Buffer, rows: usize, parts: usize, order: PartOrder, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.reorder_parts(&d.stream, d.counts(), rows, x, (parts, order), out));
    }

    fn scale(&mut self, x: &mut Buffer, rows: usize, factor: f32) {
        self.try_launch(|d| d.rows.scale(&d.stream, d.counts(), rows, x, factor));
    }

    fn softcap(&mut self, x: &mut Buffer, rows: usize, limit: f32) {
        self.try_launch(|d| d.rows.softcap(&d.stream, d.counts(), rows, x, limit));
    }
}

impl BlockKernels for CudaDevice {
    distkv_compute::provide_kernels! {
        find_mixture: ExpertKernels,
        find_latent: LatentKernels,
        find_recurrent: DeltaKernels,
        find_sparse: SparseKernels,
        find_compressed: CompressedKernels,
        find_streams: StreamKernels,
        find_ngrams: NgramKernels,
    }
}

impl ExpertKernels for CudaDevice {
    fn load_expert(&mut self, layer: usize, experts: usize, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        self.expert(layer, experts, parts)
    }

    fn reserve_experts(&mut self, rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()> {
        self.context.bind()?;
        self.moe.reserve(&self.stream, rows, layer)
    }

    fn weigh_by_best(&mut self, scores: &Buffer, x: &Buffer, rows: usize, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.weigh_by_best(&d.stream, d.counts(), rows, scores, x, out));
    }

    fn experts(&mut self, x: &Buffer, routed: &Buffer, rows: usize, layer: &Experts<Matrix, Vector>, out: &mut Buffer) {
        // The router's GEMV may join the launch of the preceding linear layers.
        self.try_enqueue(|d| {
            let step = d.step_rows(rows);
            let adapters = d.adapters.as_ref().filter(|adapters| adapters.in_step == Adapted::Experts);
            let tokens = [d.metadata.tokens, d.sampled.address()];
            d.moe.run(&d.stream, (&mut d.linears, adapters), step, (x, routed), tokens, layer, out)
        });
    }

    fn keep_picks(&mut self) -> Result<()> {
        self.moe.keeps_picks = true;
        Ok(())
    }

    fn copy_picks(&mut self, rows: usize, out: &mut Buffer) {
        self.try_launch(|d| d.moe.copy_picks(&d.stream, rows, out));
    }
}

impl MixerKernels for CudaDevice {
    fn qk_mean_squares(&mut self, shape: &AttentionShape, qkv: &Buffer, rows: usize, factor: f32, out: &mut Buffer) {
        self.try_launch(|d| d.qk_norm.mean_squares(&d.stream, d.counts(), rows, shape, qkv, factor, out));
    }

    fn qk_norm(
        &mut self,
        shape: &AttentionShape,
        rows: usize,
        norms: [Norm<'_, Vector>; 2],
        mean_squares: Option<&Buffer>,
        qkv: &mut Buffer,
    ) {
        self.try_launch(|d| d.qk_norm.normalize(&d.stream, d.counts(), rows, shape, norms, mean_squares, qkv));
    }

    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        rope: usize,
        norms: Option<HeadNorms<'_, Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Buffer,
    ) {
        let rows = self.padded_rows();
        self.try_launch(|d| {
            let kv = d.layer(pool, shape, layer)?;
            let (at, info) = d.step.group(layer.group)?;
            assert!(!info.has_rows_elsewhere || d.short.is_none(), "the short-context kernel stores every row");
            if shape.kv_heads > 0 && d.attention.prepare(&d.kernels, &d.stream, shape, pool)? {
                d.graphs.clear();
                d.short = None; // the KV split was computed for another head shape or pool
            }
            if norms.is_some_and(|norms| norms.v.is_some()) {
                d.attention.disable_short();
            }
            if let Some(step) = &mut d.short {
                // `begin` selects that kernel only if every query scaling factor is 1.
                step.rope = rope;
                step.norms = NormAddresses::new(shape, norms);
                return Ok(());
            }
            d.rows.rope_append(
                &d.stream,
                &at,
                rows,
                shape,
                d.ropes.table(rope)?,
                norms,
                kv,
                (pool.shape(), false),
                qkv,
            )?;
            let scale = |scaling| d.rows.scale_queries(&d.stream, &d.metadata, rows, shape.q_width(), scaling, qkv);
            d.ropes.query_scaling(rope).map_or(Ok(()), scale)
        });
    }

    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<Window>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        o.deferred_norm = None;
        let rows = self.padded_rows();
        self.try_launch(|d| {
            d.layer(pool, shape, layer)?;
            let step = d.step.attended(layer.group)?;
            if d.attention.prepare(&d.kernels, &d.stream, shape, pool)? {
                d.graphs.clear();
            }
            match d.short {
                Some(short) => {
                    let rope_table = d.ropes.table(short.rope)?;
                    d.attention.run_short(
                        &d.stream,
                        &step.at,
                        rows,
                        window,
                        layer.index,
                        short,
                        rope_table,
                        qkv,
                        o,
                        lse,
                    )
                }
                None => {
                    let io = AttentionIo::from_buffers(shape, qkv, o, lse);
                    d.attention.run(&d.stream, &step, window, layer.index, io)
                }
            }
        });
    }

    fn apply_sinks(&mut self, rows: usize, sinks: &Vector, lse: &Buffer, o: &mut Buffer) {
        self.try_launch(|d| d.rows.sink(&d.stream, d.counts(), rows, sinks, lse, o));
    }

    fn weigh_partial(&mut self, lse: &Buffer, rows: usize, part: TokenPart, sinks: Option<&Vector>, o: &mut Buffer) {
        // That kernel stores every row. Its use also depends on a rank's own pages, and ranks must capture alike.
        self.attention.disable_short();
        self.try_launch(|d| d.rows.weigh_partial(&d.stream, d.counts(), rows, (lse, sinks), part, o));
    }
}

impl Exchange for CudaDevice {
    fn query_dtype(&self) -> QueryDtype {
        self.options.element.query_dtype()
    }

    fn open_lane(&mut self, creditor: InstanceId, port: LanePort) -> Result<()> {
        self.context.bind()?;
        self.lanes.open(&self.stream, creditor, port)
    }

    fn inbox_allocator(&self) -> Option<Arc<dyn InboxAllocator>> {
        self.options.features.has(Feature::DirectExchanges).then(|| self.new_inbox_allocator() as _)
    }

    fn join_lane(&mut self, creditor: InstanceId, peer_inbox: PeerInbox) -> Result<()> {
        self.context.bind()?;
        self.lanes.join(creditor, peer_inbox)
    }

    fn close_lane(&mut self, creditor: InstanceId) {
        self.lanes.close(creditor);
    }

    fn send_queries(&mut self, shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Buffer) {
        let rows = self.padded_rows();
        let capturing = self.graphs.capturing_rows().is_some();
        self.try_launch(|d| d.lanes.send(&d.stream, shape, creditor, layer, rows, qkv, capturing));
    }

    fn merge_partials(
        &mut self,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let rows = self.padded_rows();
        let capturing = self.graphs.capturing_rows().is_some();
        self.try_launch(|d| match capturing {
            true => d.lanes.receive(&d.stream, shape, creditor, layer, rows, o, lse),
            false => d.lanes.merge(&d.stream, shape, creditor, layer, rows, o, lse),
        });
    }
}

impl Sampling for CudaDevice {
    const SAMPLES_ON_DEVICE: bool = true;

    fn sample(&mut self, logits: &mut Buffer, requests: &[SampleRequest<'_>]) -> Result<bool> {
        self.prepare_sampler(logits)?;
        let rows = self.info.logits;
        let counts = self.metadata.step + LOGIT_ROWS;
        let Self { sampler: Some(sampler), stream, sampled: chosen, clock, .. } = self else {
            unreachable!("it was just prepared")
        };
        let staged = sampler.stage(rows, requests)?;
        clock.begin_sampling(stream)?;
        sampler.run(stream, counts, logits, staged, chosen)?;
        clock.end(stream)?;
        Ok(true)
    }

    fn read_sampled(&mut self, chosen: &mut Vec<SampledToken>) -> Result<()> {
        self.sampler.as_mut().map_or(Ok(()), |sampler| sampler.read(chosen))?;
        self.check_rank_links()
    }
}
