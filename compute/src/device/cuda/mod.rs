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
pub mod driver;
mod element;
mod exchange;
mod gemm;
mod moe;
mod options;
mod rows;
mod sampling;
mod step;

use std::sync::Arc;

pub use buffer::{Buffer, Matrix, Vector};
pub use driver::images;
pub use driver::memory::WholePages;
pub use element::Element;
pub use exchange::holder::CudaHolder;
pub use exchange::host_tier::TierHolder;
pub use gemm::cublaslt::present as matrix_library;
pub use gemm::fp8_trial;
pub use options::CudaOptions;

use attention::paged::{Attention, Ends};
use attention::short::{NormsAt, ShortStep};
use driver::clock::Clock;
use driver::graphs::{Kind, MAX_RECORDED, Recorded};
use driver::kernels::Kernels;
use driver::memory::{GpuMemory, Place};
use driver::step_lock::Turns;
use driver::{Context, Stream};
use exchange::inbox::Inboxes;
use exchange::lanes::Lanes;
use gemm::job::{End, Job};
use gemm::linear::{Linears, Normed};
use gemm::load::Loader;
use moe::experts::Mixtures;
use rows::Rows;
use sampling::sampler::Chooser;
use step::{Addresses, Capacity, StepMemory, Taken};

use super::experts::{Experts, Gating};
use super::inbox::{InboxMaker, PeerInbox};
use super::mailbox::LanePort;
use super::tensor::RawTensor;
use super::{
    AttentionShape, Choice, Chosen, Device, DeviceError, Growth, HeadNorms, LaneRows, Norm, Pass, Result, Rope,
    StepInput, StepTime,
};
use crate::kv::exchange::QueryDtype;
use crate::kv::pool::KvPool;
use crate::kv::rblock::InstanceId;

/// Query rows times GQA group size that fit one tile of the decode kernel. Sequences within this limit use the decode
/// kernel, all others the prefill kernel (`cuda/attention/paged_kv.cuh`).
const DECODE_TILE: usize = 16;
/// Initial capacity of a step's page list.
const FIRST_PAGES: usize = 1 << 16;
/// Offset of the logit row count in the step metadata.
const LOGIT_ROWS: u64 = std::mem::offset_of!(api::Step, logits) as u64;

/// A GPU as a [`Device`].
pub struct CudaDevice {
    // Must be the first field: fields drop in order, and this one waits for the GPU before memory is freed.
    _drain: Drain,
    recorded: Recorded,
    options: CudaOptions,
    kernels: Arc<Kernels>,
    rows: Rows,
    linears: Linears,
    mixtures: Mixtures,
    attention: Attention,
    lanes: Lanes,
    turns: Turns,
    clock: Clock,
    chooser: Option<Chooser>,
    /// u32 `[logits]`: the tokens sampled last, which the next step embeds.
    chosen: GpuMemory,
    loader: Option<Loader>,
    step: StepMemory,
    at: Addresses,
    taken: Taken,
    /// The rest of the step operates on its logit rows only.
    gathered: bool,
    /// Set if all contexts are short: one fused kernel then does RoPE, KV append and attention.
    short: Option<ShortStep>,
    /// Where the experts that are being loaded are placed.
    experts_at: Place,
    /// The interval of query scaling, which is also the first position that it affects.
    grow_every: Option<usize>,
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
        self.lanes.lose_all();
    }
}

impl CudaDevice {
    /// Opens the GPU and loads the kernels.
    pub fn new(options: CudaOptions) -> Result<Self> {
        let context = Context::open(options.ordinal)?;
        options.check(context.properties())?;
        let stream = Arc::new(Stream::new(&context, false)?);
        let kernels = Arc::new(Kernels::load(&context, options.element)?);
        let padded = Linears::padded(options.max_rows);
        let most = Capacity {
            rows: padded,
            seqs: options.max_seqs.max(1),
            logits: options.max_seqs.max(1),
            pages: FIRST_PAGES,
        };
        let step = StepMemory::new(&context, most, MAX_RECORDED)?;
        let at = step.addresses(0, 0);
        Ok(Self {
            _drain: Drain(context.clone()),
            recorded: Recorded::default(),
            rows: Rows::new(&context, &kernels, options.element, padded, options.batch_invariant)?,
            linears: Linears::new(&context, &kernels, &stream, &options)?,
            mixtures: Mixtures::new(&context, &kernels, &stream, &options)?,
            attention: Attention::new(
                &context,
                &kernels,
                options.element,
                (padded, most.seqs),
                options.batch_invariant,
            )?,
            lanes: Lanes::new(&context, &kernels, options.element)?,
            turns: Turns::new(&context, options.ordinal)?,
            clock: Clock::new(&context)?,
            chooser: None,
            chosen: GpuMemory::new(&context, most.logits * size_of::<u32>(), "sampled tokens")?,
            loader: None,
            kernels,
            options,
            step,
            at,
            taken: Taken::default(),
            gathered: false,
            short: None,
            experts_at: Place::Gpu,
            grow_every: None,
            failed: None,
            stream,
            context,
        })
    }

    /// Autotunes cuBLASLt for smaller batch sizes. Call it after the warm-up steps, the largest of which must have run
    /// twice.
    pub fn learn(&mut self) -> Result<()> {
        self.context.bind()?;
        let started = std::time::Instant::now();
        self.linears.learn(&self.stream);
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

    /// The stream that runs the steps.
    pub fn stream(&self) -> &Arc<Stream> {
        &self.stream
    }

    /// Copies rows from the host to the start of `x`, for tests and benchmarks.
    pub fn upload(&mut self, x: &mut Buffer, values: &[f32]) -> Result<()> {
        self.context.bind()?;
        self.settle()?;
        self.linears.flush(&self.stream)?;
        x.unscaled = None;
        self.rows.upload(&self.stream, x, values)
    }

    /// A creditor backend on the same GPU, for the rBlocks that this device's pool lends.
    pub fn holder(&self) -> Result<CudaHolder> {
        CudaHolder::new(&self.context, &self.kernels, self.options.element, self.inbox_maker())
    }

    /// Inboxes leave half of the reserve free for the driver and cuBLASLt.
    fn inbox_maker(&self) -> Arc<Inboxes> {
        Arc::new(Inboxes::new(&self.context, self.reserve() / 2))
    }

    /// Merges the partials already in a lane's inbox, without waiting at the gate. For benchmarks.
    pub fn merge_again(&mut self, shape: &AttentionShape, creditor: InstanceId, o: &mut Buffer, lse: &mut Buffer) {
        let rows = self.taken.rows;
        self.attempt(|d| d.lanes.merge(&d.stream, shape, creditor, 0, rows, o, lse));
    }

    /// Device address of the number of rows in use.
    fn counts(&self) -> u64 {
        self.at.step + if self.gathered { LOGIT_ROWS } else { 0 }
    }

    /// Flushes the queued linear layers and runs `launch`, unless the step has already failed.
    fn attempt<T: Default>(&mut self, launch: impl FnOnce(&mut Self) -> Result<T>) -> T {
        self.queue(|d| {
            d.linears.flush(&d.stream)?;
            launch(d)
        })
    }

    /// Like [`try_launch`](Self::try_launch) without the flush: for linear layers, which may join the queue.
    fn queue<T: Default>(&mut self, launch: impl FnOnce(&mut Self) -> Result<T>) -> T {
        if self.failed.is_some() {
            return T::default();
        }
        launch(self).unwrap_or_else(|error| {
            self.failed = Some(error);
            T::default()
        })
    }

    /// The device address of a layer of the pool.
    fn layer(pool: &KvPool, layer: usize) -> Result<u64> {
        let base = pool.device_address().ok_or_else(|| {
            DeviceError::Unsupported("CUDA: the KV pool is in host memory; it must be on the GPU".into())
        })?;
        Ok(base + pool.offset(layer, 0) as u64)
    }

    /// See [`Device::begin_step`].
    fn begin(&mut self, rope: &Rope, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<Pass> {
        self.settle()?;
        (self.failed, self.gathered) = (None, false);
        self.attention.begin();
        self.context.quiet().free_due();
        let moved = self.step.reserve(step.runs.len(), &self.stream)?;
        let turned = self.rows.fit(&self.stream, rope)?;
        let closed = self.lanes.retire(&self.stream)?;
        self.lanes.begin(&self.stream, lanes)?;
        if moved | turned | closed {
            self.recorded.clear();
        }
        self.taken = self.step.upload(&self.stream, step, pool.blocks(), pool.shape().block_tokens)?;
        self.clock.begin(&self.stream)?;
        self.at = self.step.addresses(self.taken.rows, self.taken.seqs);
        let (mut rows, mut logits) = (self.taken.rows, self.taken.logits);
        let padded = driver::graphs::padded(rows);
        let fits = self.attention.is_fit(pool);
        // Query scaling rules out the fused kernel, which applies RoPE to queries without storing them.
        let grown = self.grow_every.is_some_and(|every| self.taken.deepest + self.taken.most > every);
        let shares = self.attention.shares(padded, &self.taken).filter(|_| fits && lanes.is_empty() && !grown);
        self.short = shares.map(|shares| ShortStep { shares, norms: NormsAt::default() });
        let few = padded <= MAX_RECORDED.min(self.options.max_seqs);
        let recorded = self.options.graphs && fits && self.taken.plain_decode && few;
        if recorded && (lanes.is_empty() || self.lanes.can_be_recorded()?) {
            let creditors = lanes.iter().map(|lane| lane.creditor).collect();
            if self.recorded.begin(&self.stream, Kind { rows: padded, shares, creditors })? {
                self.clock.pass(&self.stream)?;
                return Ok(Pass::Replayed);
            }
            (rows, logits) = (padded, padded);
        }
        self.attempt(|d| d.rows.turn(&d.stream, &d.at, rows));
        Ok(Pass::Run { rows, logits })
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
        self.experts_at = if layer < self.options.host_experts { Place::Host } else { Place::Gpu };
    }

    fn load_expert(&mut self, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        self.expert(parts)
    }

    fn load_vector(&mut self, parts: &[RawTensor<'_>]) -> Result<Vector> {
        self.vector(parts)
    }

    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Buffer> {
        let buffer = Buffer::new(&self.context, self.options.element, Linears::room(rows), cols, false)?;
        buffer.memory().fill(&self.stream, 0xff)?;
        Ok(buffer)
    }

    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<Buffer> {
        let buffer = Buffer::new(&self.context, self.options.element, Linears::room(rows), cols, true)?;
        buffer.memory().fill(&self.stream, 0xff)?;
        Ok(buffer)
    }

    fn begin_step(&mut self, rope: &Rope, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<Pass> {
        self.context.bind()?;
        self.turns.take(&self.stream)?;
        let begun = self.begin(rope, step, pool, lanes);
        if !matches!(begun, Ok(Pass::Run { .. })) {
            self.turns.give(&self.stream)?;
        }
        begun
    }

    fn end_step(&mut self) -> Result<()> {
        self.attempt(|_| Ok(()));
        let ended = self.recorded.end(&self.stream, self.failed.take());
        self.turns.give(&self.stream).and(ended)?;
        self.clock.pass(&self.stream)
    }

    fn embed(&mut self, table: &Matrix, out: &mut Buffer) {
        out.unscaled = None;
        let rows = self.recorded.rows().unwrap_or(self.taken.rows);
        self.attempt(|d| {
            let chosen = d.chosen.address();
            match d.linears.packed().embed(&d.stream, &d.at, chosen, rows, table, out)? {
                true => Ok(()),
                false => d.rows.embed(&d.stream, &d.at, chosen, rows, table, out),
            }
        });
    }

    fn rms_norm(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        out.unscaled = None;
        self.attempt(|d| d.rows.norm(&d.stream, d.counts(), rows, x, norm, out));
    }

    fn linear(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        out.unscaled = None;
        let job = Job { counts: self.counts(), x, rows, weight, bias, out, end: End::stored_in(out) };
        self.queue(|d| d.linears.plain(&d.stream, job));
    }

    fn linear_add(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        let job = Job { counts: self.counts(), x, rows, weight, bias, out, end: End::Add };
        self.queue(|d| d.linears.add(&d.stream, job, None));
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
        out.unscaled = None;
        let job = Job { counts: self.counts(), x, rows, weight, bias, out, end: End::Swiglu };
        self.queue(|d| d.linears.swiglu(&d.stream, job, gate_up));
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
        let job = Job { counts: self.counts(), x, rows, weight, bias, out, end: End::Add };
        let fused = self.queue(|d| d.linears.add(&d.stream, job, Some((norm, normed))));
        normed.unscaled = (fused == Normed::Unscaled).then_some(norm.eps);
        if fused == Normed::No {
            self.rms_norm(out, rows, norm, normed);
        }
    }

    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Vector>>,
        layer: usize,
        pool: &KvPool,
        qkv: &mut Buffer,
    ) {
        let rows = self.recorded.rows().unwrap_or(self.taken.rows);
        self.attempt(|d| {
            if shape.kv_heads > 0 && d.attention.fit(&d.kernels, &d.stream, shape, pool)? {
                d.recorded.clear();
                d.short = None; // the split was computed for another shape or pool
            }
            if norms.is_some_and(|norms| norms.v.is_some()) {
                d.attention.forgo_short();
            }
            if let Some(step) = &mut d.short {
                step.norms = NormsAt::new(shape, norms);
                return Ok(());
            }
            let kv = Self::layer(pool, layer)?;
            d.rows.rope_append(&d.stream, &d.at, rows, shape, norms, kv, pool.shape(), qkv)
        });
    }

    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<u32>,
        layer: usize,
        pool: &KvPool,
        qkv: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        o.unscaled = None;
        let rows = self.recorded.rows().unwrap_or(self.taken.rows);
        self.attempt(|d| {
            if d.attention.fit(&d.kernels, &d.stream, shape, pool)? {
                d.recorded.clear();
            }
            match d.short {
                Some(step) => {
                    let turned = d.rows.turned()?;
                    d.attention.run_short(&d.stream, &d.at, rows, window, layer, step, turned, qkv, o, lse)
                }
                None => {
                    let ends = Ends::of(shape, qkv, o, lse);
                    d.attention.run(&d.stream, &d.at, &d.taken, rows, window, layer, ends)
                }
            }
        });
    }

    const AHEAD: bool = true;

    fn is_recording(&self) -> bool {
        self.recorded.rows().is_some()
    }

    fn is_well(&mut self) -> bool {
        self.failed.is_none() && self.stream.is_done().is_ok()
    }

    fn query_dtype(&self) -> QueryDtype {
        self.options.element.query_dtype()
    }

    fn open_lane(&mut self, creditor: InstanceId, port: LanePort) -> Result<()> {
        self.context.bind()?;
        self.lanes.open(&self.stream, creditor, port)
    }

    fn inboxes(&self) -> Option<Arc<dyn InboxMaker>> {
        Some(self.inbox_maker())
    }

    fn join_lane(&mut self, creditor: InstanceId, theirs: PeerInbox) -> Result<()> {
        self.context.bind()?;
        self.lanes.join(creditor, theirs)
    }

    fn close_lane(&mut self, creditor: InstanceId) {
        self.lanes.close(creditor);
    }

    fn send_queries(&mut self, shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Buffer) {
        let rows = self.recorded.rows().unwrap_or(self.taken.rows);
        let recorded = self.recorded.rows().is_some();
        self.attempt(|d| d.lanes.send(&d.stream, shape, creditor, layer, rows, qkv, recorded));
    }

    fn merge_partials(
        &mut self,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let rows = self.recorded.rows().unwrap_or(self.taken.rows);
        let recorded = self.recorded.rows().is_some();
        self.attempt(|d| match recorded {
            true => d.lanes.receive(&d.stream, shape, creditor, layer, rows, o, lse),
            false => d.lanes.merge(&d.stream, shape, creditor, layer, rows, o, lse),
        });
    }

    fn glu(&mut self, gate_up: &Buffer, rows: usize, gating: Gating, out: &mut Buffer) {
        out.unscaled = None;
        self.attempt(|d| d.linears.activate(&d.stream, d.counts(), gate_up, (rows, 1), None, gating, out));
    }

    fn copy(&mut self, x: &Buffer, rows: usize, out: &mut Buffer) {
        out.unscaled = None;
        self.attempt(|d| d.rows.narrow(&d.stream, d.counts(), rows, x, out));
    }

    fn gate_by(&mut self, gate: &Buffer, rows: usize, up: &Buffer, part: usize, out: &mut Buffer) {
        out.unscaled = None;
        self.attempt(|d| d.rows.gate_by(&d.stream, d.counts(), rows, gate, (up, part), out));
    }

    fn scale(&mut self, x: &mut Buffer, rows: usize, factor: f32) {
        self.attempt(|d| d.rows.scale(&d.stream, d.counts(), rows, x, factor));
    }

    fn cap(&mut self, x: &mut Buffer, rows: usize, limit: f32) {
        self.attempt(|d| d.rows.cap(&d.stream, d.counts(), rows, x, limit));
    }

    fn add_normed(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        self.attempt(|d| d.rows.add_normed(&d.stream, d.counts(), rows, x, norm, out));
    }

    fn experts(&mut self, x: &Buffer, routed: &Buffer, rows: usize, layer: &Experts<Matrix, Vector>, out: &mut Buffer) {
        // The router's GEMV may join the launch of the preceding linear layers.
        self.queue(|d| {
            let counts = d.counts();
            d.mixtures.run(&d.stream, &mut d.linears, counts, (x, routed), rows, layer, out)
        });
    }

    fn reserve_experts(&mut self, rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()> {
        self.context.bind()?;
        self.mixtures.reserve(&self.stream, rows, layer)
    }

    fn sink(&mut self, rows: usize, sinks: &Vector, lse: &Buffer, o: &mut Buffer) {
        self.attempt(|d| d.rows.sink(&d.stream, d.counts(), rows, sinks, lse, o));
    }

    fn turn_by(&mut self, rope: &Rope) {
        self.attempt(|d| d.rows.turn_by(rope));
    }

    fn expect_growth(&mut self, growth: Growth) {
        self.grow_every = Some(growth.every as usize);
    }

    fn grow_queries(&mut self, shape: &AttentionShape, growth: Growth, qkv: &mut Buffer) {
        // `begin` selects the fused kernel only if every row's factor is 1.
        if self.short.is_none() {
            let rows = self.recorded.rows().unwrap_or(self.taken.rows);
            self.attempt(|d| d.rows.grow(&d.stream, &d.at, rows, shape.q_width(), growth, qkv));
        }
    }

    fn reserve_rope(&mut self, rope: &Rope) -> Result<()> {
        self.context.bind()?;
        self.rows.reserve(&self.stream, rope)
    }

    fn gather(&mut self, x: &Buffer, rows: &[u32], out: &mut Buffer) {
        (self.gathered, out.unscaled) = (true, None);
        let rows = self.recorded.rows().unwrap_or(rows.len());
        self.attempt(|d| d.rows.gather(&d.stream, &d.at, d.counts(), rows, x, out));
    }

    fn download(&mut self, x: &Buffer, rows: usize, dst: &mut [f32]) -> Result<()> {
        self.context.bind()?;
        self.linears.flush(&self.stream)?;
        self.rows.download(&self.stream, x, rows, dst)
    }

    const CHOOSES: bool = true;

    fn choose(&mut self, logits: &mut Buffer, choices: &[Choice<'_>]) -> Result<bool> {
        self.context.bind()?;
        let rows = self.taken.logits;
        if !self.chooser.as_ref().is_some_and(|c| c.fits(rows, logits.cols())) {
            let most = self.options.max_seqs.max(rows);
            self.chooser = Some(Chooser::new(&self.context, &self.kernels, most, logits.cols())?);
        }
        let counts = self.at.step + LOGIT_ROWS;
        let Self { chooser: Some(chooser), stream, chosen, clock, .. } = self else { unreachable!("created above") };
        let staged = chooser.stage(rows, choices)?;
        clock.choose(stream)?;
        chooser.run(stream, counts, logits, staged, chosen)?;
        clock.end(stream)?;
        Ok(true)
    }

    fn chosen(&mut self, chosen: &mut Vec<Chosen>) -> Result<()> {
        self.chooser.as_mut().map_or(Ok(()), |chooser| chooser.read(chosen))
    }

    fn needs_rest(&self) -> bool {
        self.context.quiet().is_due()
    }

    fn step_time(&mut self) -> Result<Option<StepTime>> {
        self.clock.last()
    }
}
