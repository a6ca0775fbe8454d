//! The CUDA device: one GPU.
//!
//! A step's metadata is copied to fixed addresses in GPU memory, where the kernels read the row and sequence counts and
//! the KV page lists. A decode step can therefore be captured as a CUDA graph once per padded batch size; replaying it
//! costs the host one copy and one launch.
//!
//! Activations, weights and KV have one [`Element`] type, the compute dtype; the residual stream, accumulators, lse and
//! logits are f32.

pub mod api;
mod attention;
mod buffer;
mod copier;
pub mod driver;
mod element;
mod exchange;
mod gemm;
mod moe;
mod options;
mod pass;
mod rows;
mod sampling;
mod step;

use std::sync::Arc;

pub use buffer::{Buffer, Matrix, Vector};
pub use driver::images;
pub use driver::memory::ExportableMemory;
pub use element::Element;
pub use exchange::holder::CudaHolder;
pub use exchange::host_tier::TierHolder;
pub use gemm::cublaslt::check_available as matrix_library;
pub use gemm::fp8_trial;
pub use options::{CudaOptions, LendingOptions};

use attention::paged::{Attention, AttentionIo};
use attention::short::{NormAddresses, ShortStep};
use copier::{Loads, Overlaps};
use driver::clock::Clock;
use driver::graphs::{GraphCache, MAX_GRAPH_ROWS};
use driver::kernels::Kernels;
use driver::memory::{GpuMemory, Placement};
use driver::step_lock::StepLock;
use driver::{Context, Stream};
use exchange::inbox::CudaInboxAllocator;
use exchange::lanes::Lanes;
use exchange::sm_reserve::SmReserve;
use gemm::job::{Epilogue, LinearOp};
use gemm::linear::{Linears, NormFusion};
use gemm::load::Loader;
use moe::experts::Moe;
use rows::RowKernels;
use sampling::sampler::GpuSampler;
use step::{Addresses, Capacity, StepInfo, StepMemory};

use super::experts::{Experts, Gating};
use super::inbox::{InboxAllocator, PeerInbox};
use super::mailbox::LanePort;
use super::tensor::RawTensor;
use super::{
    AttentionShape, Device, DeviceError, HeadNorms, KvLayer, LaneRows, Norm, Pass, QueryScaling, Result, Rope,
    SampleRequest, SampledToken, StepInput, StepTime,
};
use crate::kv::exchange::QueryDtype;
use crate::kv::pool::KvPool;
use crate::kv::rblock::InstanceId;

/// Query rows times GQA group size that fit one tile of the decode kernel. Sequences within this limit use the decode
/// kernel, all others the prefill kernel (`cuda/attention/paged_kv.cuh`).
const DECODE_TILE: usize = 16;
/// Initial capacity of a step's page list.
const INITIAL_PAGES: usize = 1 << 16;
/// Offset of the logit row count in the step metadata.
const LOGIT_ROWS: u64 = std::mem::offset_of!(api::Step, logits) as u64;

/// A GPU as a [`Device`].
pub struct CudaDevice {
    // Must be the first field: fields drop in order, and this one waits for the GPU before memory is freed.
    _drain: Drain,
    graphs: GraphCache,
    options: CudaOptions,
    kernels: Arc<Kernels>,
    rows: RowKernels,
    linears: Linears,
    moe: Moe,
    attention: Attention,
    lanes: Lanes,
    step_lock: StepLock,
    sm_reserve: Option<Arc<SmReserve>>,
    /// Copies into the KV pool that the next step overlaps with.
    overlaps: Arc<Overlaps>,
    /// Those of the current step.
    kv_loads: Loads,
    clock: Clock,
    sampler: Option<GpuSampler>,
    /// u32 `[logits]`: the tokens sampled last, which the next step embeds.
    sampled: GpuMemory,
    loader: Option<Loader>,
    step: StepMemory,
    metadata: Addresses,
    info: StepInfo,
    /// Set after `gather`: the rest of the step operates only on the rows that produce logits.
    gathered: bool,
    /// Set if all contexts are short: one fused kernel then does RoPE, KV append and attention.
    short: Option<ShortStep>,
    /// Where the experts that are being loaded are placed.
    expert_placement: Placement,
    /// The interval of query scaling, which is also the first position that it affects.
    query_scaling_interval: Option<usize>,
    /// The step's first error. Later kernel calls are skipped, and `end_step` returns it.
    failed: Option<DeviceError>,
    stream: Arc<Stream>,
    context: Arc<Context>,
}

/// Waits for the GPU on drop.
struct Drain(Arc<Context>);

impl Drop for Drain {
    fn drop(&mut self) {
        // The step that caused an error has already reported it.
        let _ = self.0.synchronize();
    }
}

impl Drop for CudaDevice {
    fn drop(&mut self) {
        // Unblock streams that wait for a creditor, because dropping `_drain` waits for the GPU.
        self.lanes.open_all_gates();
    }
}

impl CudaDevice {
    /// Opens the GPU and loads the kernels.
    pub fn new(options: CudaOptions) -> Result<Self> {
        let context = Context::open(options.ordinal)?;
        let kernels = Arc::new(Kernels::load(&context, options.element)?);
        options.check(context.properties(), kernels.code())?;
        if context.properties().capability == (9, 0) && !kernels.code().is_hopper() {
            tracing::warn!("running slower PTX kernels on a Hopper GPU: unset CUDA_FORCE_PTX_JIT, or build for sm_90a");
        }
        Self::with_kernels(context, kernels, options)
    }

    /// Another device on the same GPU for steps of up to `max_rows` rows, without CUDA graphs. It shares the loaded
    /// kernels, because loading PTX compiles it.
    pub fn sibling(&self, max_rows: usize, host_experts: usize) -> Result<Self> {
        self.context.bind()?;
        let options = CudaOptions { max_rows, max_seqs: max_rows, host_experts, graphs: false, ..self.options };
        Self::with_kernels(self.context.clone(), self.kernels.clone(), options)
    }

    fn with_kernels(context: Arc<Context>, kernels: Arc<Kernels>, options: CudaOptions) -> Result<Self> {
        let stream = Arc::new(Stream::new(&context, false)?);
        let padded = Linears::padded(options.max_rows);
        let capacity = Capacity {
            rows: padded,
            seqs: options.max_seqs.max(1),
            logits: options.max_seqs.max(1),
            groups: 1,
            pages: INITIAL_PAGES,
        };
        let step = StepMemory::new(&context, capacity, MAX_GRAPH_ROWS)?;
        let at = step.addresses(0, 0);
        let reserved_sms = options.lending.reserved_sms;
        Ok(Self {
            _drain: Drain(context.clone()),
            graphs: GraphCache::default(),
            rows: RowKernels::new(&context, &kernels, options.element, padded, options.batch_invariant)?,
            linears: Linears::new(&context, &kernels, &stream, &options)?,
            moe: Moe::new(&context, &kernels, &stream, &options)?,
            attention: Attention::new(
                &context,
                &kernels,
                options.element,
                (padded, capacity.seqs),
                options.batch_invariant,
            )?,
            lanes: Lanes::new(&context, &kernels, options.element)?,
            step_lock: StepLock::new(&context, options.ordinal)?,
            sm_reserve: (reserved_sms > 0).then(|| SmReserve::new(&context, reserved_sms).map(Arc::new)).transpose()?,
            overlaps: Arc::default(),
            kv_loads: Loads::default(),
            clock: Clock::new(&context)?,
            sampler: None,
            sampled: GpuMemory::new(&context, capacity.logits * size_of::<u32>(), "sampled tokens")?,
            loader: None,
            kernels,
            options,
            step,
            metadata: at,
            info: StepInfo::default(),
            gathered: false,
            short: None,
            expert_placement: Placement::Gpu,
            query_scaling_interval: None,
            failed: None,
            stream,
            context,
        })
    }

    /// Autotunes cuBLASLt for smaller batch sizes. Call it after the warm-up steps, the largest of which must have run
    /// twice.
    pub fn autotune(&mut self) -> Result<()> {
        self.context.bind()?;
        let started = std::time::Instant::now();
        self.linears.autotune(&self.stream);
        self.stream.synchronize()?;
        tracing::info!(took = ?started.elapsed(), "autotuned cuBLASLt for all batch sizes");
        Ok(())
    }

    /// True if the last step begun uses the fused attention kernel for short contexts.
    pub fn is_short(&self) -> bool {
        self.short.is_some()
    }

    pub fn properties(&self) -> &driver::Properties {
        self.context.properties()
    }

    pub fn kernel_code(&self) -> driver::KernelCode {
        self.kernels.code()
    }

    /// The stream that runs the steps.
    pub fn stream(&self) -> &Arc<Stream> {
        &self.stream
    }

    /// Copies rows from the host to the start of `x`, for tests and benchmarks.
    pub fn upload(&mut self, x: &mut Buffer, values: &[f32]) -> Result<()> {
        self.context.bind()?;
        self.flush_loads()?;
        self.linears.flush(&self.stream)?;
        x.deferred_norm = None;
        self.rows.upload(&self.stream, x, values)
    }

    /// A creditor backend on the same GPU, for the rBlocks that this device's pool lends.
    pub fn holder(&self) -> Result<CudaHolder> {
        CudaHolder::new(self)
    }

    /// Inboxes leave half of the GPU memory reserve free for the driver and cuBLASLt.
    fn new_inbox_allocator(&self) -> Arc<CudaInboxAllocator> {
        Arc::new(CudaInboxAllocator::new(&self.context, self.memory_reserve() / 2))
    }

    /// Merges the partials already in a lane's inbox, without waiting for the ready flag. For benchmarks.
    pub fn merge_again(&mut self, shape: &AttentionShape, creditor: InstanceId, o: &mut Buffer, lse: &mut Buffer) {
        let rows = self.info.rows;
        self.try_launch(|d| d.lanes.merge(&d.stream, shape, creditor, 0, rows, o, lse));
    }

    /// Device address of the number of rows in use.
    fn counts(&self) -> u64 {
        self.metadata.step + if self.gathered { LOGIT_ROWS } else { 0 }
    }

    /// Flushes the queued linear layers and runs `launch`, unless the step has already failed.
    fn try_launch<T: Default>(&mut self, launch: impl FnOnce(&mut Self) -> Result<T>) -> T {
        self.try_enqueue(|d| {
            d.linears.flush(&d.stream)?;
            launch(d)
        })
    }

    /// Like [`try_launch`](Self::try_launch) without the flush: for linear layers, which may join the queue.
    fn try_enqueue<T: Default>(&mut self, launch: impl FnOnce(&mut Self) -> Result<T>) -> T {
        if self.failed.is_some() {
            return T::default();
        }
        launch(self).unwrap_or_else(|error| {
            self.failed = Some(error);
            T::default()
        })
    }

    /// The device address of a layer's first block. Waits for the loads into that layer.
    fn layer(&self, pool: &KvPool, shape: &AttentionShape, layer: KvLayer) -> Result<u64> {
        let base = pool.device_address().ok_or_else(|| {
            DeviceError::Unsupported("CUDA: the KV pool is in host memory; it must be on the GPU".into())
        })?;
        let (layer, part) = pool.shape().locate(shape, layer.index).ok_or_else(|| rows::head_shape_mismatch(shape))?;
        self.kv_loads.wait_for_layer(layer)?;
        Ok(base + (pool.offset(layer, 0) + part) as u64)
    }
}

impl Device for CudaDevice {
    type Matrix = Matrix;
    type Vector = Vector;
    type Buffer = Buffer;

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

    fn begin_experts(&mut self, layer: usize) {
        self.expert_placement = if layer < self.options.host_experts { Placement::Host } else { Placement::Gpu };
    }

    fn load_expert(&mut self, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        self.expert(parts)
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

    fn begin_step(&mut self, rope: &Rope, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<Pass> {
        self.context.bind()?;
        self.step_lock.acquire(&self.stream)?;
        let begun = self.begin(rope, step, pool, lanes);
        if !matches!(begun, Ok(Pass::Run { .. })) {
            self.release_gpu()?;
        }
        begun
    }

    fn switch_half(
        &mut self,
        half: u8,
        rope: &Rope,
        step: &StepInput<'_>,
        pool: &KvPool,
        lanes: &[LaneRows<'_>],
    ) -> Result<()> {
        self.try_launch(|d| d.switch(half, rope, step, pool, lanes));
        Ok(())
    }

    fn join_halves(&mut self, step: &StepInput<'_>, pool: &KvPool, second: &Buffer, first: &mut Buffer) -> Result<()> {
        self.try_launch(|d| d.join(step, pool, second, first));
        Ok(())
    }

    fn end_step(&mut self) -> Result<()> {
        self.try_launch(|d| d.kv_loads.finish());
        let ended = self.graphs.end(&self.stream, self.failed.take());
        self.release_gpu().and(ended)?;
        self.clock.end_forward(&self.stream)
    }

    fn embed(&mut self, table: &Matrix, out: &mut Buffer) {
        out.deferred_norm = None;
        let rows = self.graphs.capturing_rows().unwrap_or(self.info.rows);
        self.try_launch(|d| {
            let chosen = d.sampled.address();
            match d.linears.quantized().embed(&d.stream, &d.metadata, chosen, rows, table, out)? {
                true => Ok(()),
                false => d.rows.embed(&d.stream, &d.metadata, chosen, rows, table, out),
            }
        });
    }

    fn rms_norm(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.norm(&d.stream, d.counts(), rows, x, norm, out));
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

    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Buffer,
    ) {
        let rows = self.graphs.capturing_rows().unwrap_or(self.info.rows);
        self.try_launch(|d| {
            let (kv, (at, _)) = (d.layer(pool, shape, layer)?, d.step.group(layer.group)?);
            if shape.kv_heads > 0 && d.attention.prepare(&d.kernels, &d.stream, shape, pool)? {
                d.graphs.clear();
                d.short = None; // the KV split was computed for another head shape or pool
            }
            if norms.is_some_and(|norms| norms.v.is_some()) {
                d.attention.disable_short();
            }
            if let Some(step) = &mut d.short {
                step.norms = NormAddresses::new(shape, norms);
                return Ok(());
            }
            d.rows.rope_append(&d.stream, &at, rows, shape, norms, kv, pool.shape(), qkv)
        });
    }

    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<u32>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        o.deferred_norm = None;
        let rows = self.graphs.capturing_rows().unwrap_or(self.info.rows);
        self.try_launch(|d| {
            d.layer(pool, shape, layer)?;
            let ((at, info), layer) = (d.step.group(layer.group)?, layer.index);
            if d.attention.prepare(&d.kernels, &d.stream, shape, pool)? {
                d.graphs.clear();
            }
            match d.short {
                Some(step) => {
                    let rope_table = d.rows.current_rope_table()?;
                    d.attention.run_short(&d.stream, &at, rows, window, layer, step, rope_table, qkv, o, lse)
                }
                None => {
                    let ends = AttentionIo::from_buffers(shape, qkv, o, lse);
                    d.attention.run(&d.stream, &at, &info, rows, window, layer, ends)
                }
            }
        });
    }

    const IS_ASYNC: bool = true;

    fn is_capturing(&self) -> bool {
        self.graphs.capturing_rows().is_some()
    }

    fn is_healthy(&mut self) -> bool {
        self.failed.is_none() && self.stream.is_done().is_ok()
    }

    fn query_dtype(&self) -> QueryDtype {
        self.options.element.query_dtype()
    }

    fn open_lane(&mut self, creditor: InstanceId, port: LanePort) -> Result<()> {
        self.context.bind()?;
        self.lanes.open(&self.stream, creditor, port)
    }

    fn inbox_allocator(&self) -> Option<Arc<dyn InboxAllocator>> {
        Some(self.new_inbox_allocator())
    }

    fn join_lane(&mut self, creditor: InstanceId, peer_inbox: PeerInbox) -> Result<()> {
        self.context.bind()?;
        self.lanes.join(creditor, peer_inbox)
    }

    fn close_lane(&mut self, creditor: InstanceId) {
        self.lanes.close(creditor);
    }

    fn send_queries(&mut self, shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Buffer) {
        let rows = self.graphs.capturing_rows().unwrap_or(self.info.rows);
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
        let rows = self.graphs.capturing_rows().unwrap_or(self.info.rows);
        let capturing = self.graphs.capturing_rows().is_some();
        self.try_launch(|d| match capturing {
            true => d.lanes.receive(&d.stream, shape, creditor, layer, rows, o, lse),
            false => d.lanes.merge(&d.stream, shape, creditor, layer, rows, o, lse),
        });
    }

    fn glu(&mut self, gate_up: &Buffer, rows: usize, gating: Gating, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.linears.activate(&d.stream, d.counts(), gate_up, (rows, 1), None, gating, out));
    }

    fn copy(&mut self, x: &Buffer, rows: usize, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.downcast(&d.stream, d.counts(), rows, x, out));
    }

    fn gelu_mul(&mut self, gate: &Buffer, rows: usize, up: &Buffer, part: usize, out: &mut Buffer) {
        out.deferred_norm = None;
        self.try_launch(|d| d.rows.gelu_mul(&d.stream, d.counts(), rows, gate, (up, part), out));
    }

    fn scale(&mut self, x: &mut Buffer, rows: usize, factor: f32) {
        self.try_launch(|d| d.rows.scale(&d.stream, d.counts(), rows, x, factor));
    }

    fn softcap(&mut self, x: &mut Buffer, rows: usize, limit: f32) {
        self.try_launch(|d| d.rows.softcap(&d.stream, d.counts(), rows, x, limit));
    }

    fn add_normed(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        self.try_launch(|d| d.rows.add_normed(&d.stream, d.counts(), rows, x, norm, out));
    }

    fn experts(&mut self, x: &Buffer, routed: &Buffer, rows: usize, layer: &Experts<Matrix, Vector>, out: &mut Buffer) {
        // The router's GEMV may join the launch of the preceding linear layers.
        self.try_enqueue(|d| {
            let counts = d.counts();
            d.moe.run(&d.stream, &mut d.linears, counts, (x, routed), rows, layer, out)
        });
    }

    fn reserve_experts(&mut self, rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()> {
        self.context.bind()?;
        self.moe.reserve(&self.stream, rows, layer)
    }

    fn apply_sinks(&mut self, rows: usize, sinks: &Vector, lse: &Buffer, o: &mut Buffer) {
        self.try_launch(|d| d.rows.sink(&d.stream, d.counts(), rows, sinks, lse, o));
    }

    fn select_rope(&mut self, rope: &Rope) {
        self.try_launch(|d| d.rows.select_rope(rope));
    }

    fn enable_query_scaling(&mut self, scaling: QueryScaling) {
        self.query_scaling_interval = Some(scaling.interval as usize);
    }

    fn scale_queries(&mut self, shape: &AttentionShape, scaling: QueryScaling, qkv: &mut Buffer) {
        // Short-context steps need no scaling: `begin` selects that kernel only if every query scaling factor is 1.
        if self.short.is_none() {
            let rows = self.graphs.capturing_rows().unwrap_or(self.info.rows);
            self.try_launch(|d| d.rows.scale_queries(&d.stream, &d.metadata, rows, shape.q_width(), scaling, qkv));
        }
    }

    fn reserve_rope(&mut self, rope: &Rope) -> Result<()> {
        self.context.bind()?;
        self.rows.reserve(&self.stream, rope)
    }

    fn gather(&mut self, x: &Buffer, rows: &[u32], out: &mut Buffer) {
        (self.gathered, out.deferred_norm) = (true, None);
        let rows = self.graphs.capturing_rows().unwrap_or(rows.len());
        self.try_launch(|d| d.rows.gather(&d.stream, &d.metadata, d.counts(), rows, x, out));
    }

    fn download(&mut self, x: &Buffer, rows: usize, dst: &mut [f32]) -> Result<()> {
        self.context.bind()?;
        self.linears.flush(&self.stream)?;
        self.rows.download(&self.stream, x, rows, dst)
    }

    const SAMPLES_ON_DEVICE: bool = true;

    fn sample(&mut self, logits: &mut Buffer, requests: &[SampleRequest<'_>]) -> Result<bool> {
        self.context.bind()?;
        let rows = self.info.logits;
        if !self.sampler.as_ref().is_some_and(|c| c.fits(rows, logits.cols())) {
            let max_rows = self.options.max_seqs.max(rows);
            self.sampler = Some(GpuSampler::new(&self.context, &self.kernels, max_rows, logits.cols())?);
        }
        let counts = self.metadata.step + LOGIT_ROWS;
        let Self { sampler: Some(sampler), stream, sampled: chosen, clock, .. } = self else {
            unreachable!("created above")
        };
        let staged = sampler.stage(rows, requests)?;
        clock.begin_sampling(stream)?;
        sampler.run(stream, counts, logits, staged, chosen)?;
        clock.end(stream)?;
        Ok(true)
    }

    fn read_sampled(&mut self, chosen: &mut Vec<SampledToken>) -> Result<()> {
        self.sampler.as_mut().map_or(Ok(()), |sampler| sampler.read(chosen))
    }

    fn needs_drain(&self) -> bool {
        self.context.deferred_free().has_pending()
    }

    fn step_time(&mut self) -> Result<Option<StepTime>> {
        self.clock.last()
    }
}
