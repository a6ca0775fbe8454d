//! Runs MicroAttention for debtors' queries, one step at a time, on a stream separate from the engine's.

use std::borrow::Cow;
use std::sync::Arc;

use distkv_compute::device::{HeldStep, LayerAttention, Result};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;

use super::sm_reserve::SmReserve;
use crate::Drain;
use crate::attention::options::AttentionOptions;
use crate::attention::paged::{Attention, AttentionIo};
use crate::driver::kernels::Kernels;
use crate::driver::{Context, Stream};
use crate::step::{Capacity, StepInfo, StepMemory};

/// An estimate of the GPU memory that a creditor needs for the attention of a lane with its own stream.
pub const RESPONDER_BYTES: usize = 64 << 20;
/// Initial capacity in rows and sequences.
const INITIAL_ROWS: usize = 64;
/// Upper limit on the initial capacity in sequences.
const MAX_INITIAL_SEQS: usize = 1024;
/// Initial capacity in KV pages.
const INITIAL_PAGES: usize = 1 << 14;

/// A creditor's stream, with its step metadata and attention state.
pub struct Responder {
    // Must be the first field: fields drop in order, and this one waits for the GPU before memory is freed.
    _drain: Drain,
    attention: Attention,
    step: StepMemory,
    info: StepInfo,
    /// The id of the step whose metadata is on the GPU.
    step_id: Option<u64>,
    /// Capacity of the buffers, as (rows, sequences).
    capacity: (usize, usize),
    sm_reserve: Option<Arc<SmReserve>>,
    kernels: Arc<Kernels>,
    /// Has the highest priority, so that its thread blocks get the first SMs that become free.
    pub stream: Arc<Stream>,
    context: Arc<Context>,
}

impl Responder {
    /// Preallocates for steps of `rows` rows. The buffers grow on demand, but the old ones can be freed only while no
    /// stream waits for a peer.
    pub fn new(context: &Arc<Context>, kernels: &Arc<Kernels>, options: AttentionOptions, rows: usize) -> Result<Self> {
        Self::on(Arc::new(Stream::new(context, true)?), kernels, options, rows)
    }

    /// Like [`new`](Self::new), on an existing stream.
    pub fn on(stream: Arc<Stream>, kernels: &Kernels, options: AttentionOptions, rows: usize) -> Result<Self> {
        let context = &stream.context().clone();
        let capacity = (
            rows.max(INITIAL_ROWS).next_power_of_two(),
            rows.clamp(INITIAL_ROWS, MAX_INITIAL_SEQS).next_power_of_two(),
        );
        let step = step_memory(context, capacity)?;
        let kernels = &Arc::new(kernels.with_element(options.element));
        Ok(Self {
            _drain: Drain(stream.clone()),
            attention: Attention::new(context, kernels, options, capacity.0, capacity.1)?,
            step,
            info: StepInfo::default(),
            step_id: None,
            capacity,
            sm_reserve: None,
            kernels: kernels.clone(),
            stream,
            context: context.clone(),
        })
    }

    /// Sizes decode attention for the SMs that the engine on this GPU leaves free.
    pub fn with_reserve(self, sm_reserve: Option<Arc<SmReserve>>) -> Self {
        Self { sm_reserve, ..self }
    }

    pub fn kernels(&self) -> &Kernels {
        &self.kernels
    }

    /// Rows of the current step.
    pub fn rows(&self) -> usize {
        self.info.rows
    }

    /// Uploads the metadata common to all layers of `step`, unless it is already on the GPU.
    pub fn upload_step(&mut self, pool: &KvPool, step: &HeldStep<'_>) -> Result<()> {
        if self.step_id == Some(step.id) {
            return Ok(());
        }
        self.step_id = None;
        let rows = step.seqs.iter().map(|seq| seq.rows as usize).sum::<usize>();
        let needed = (rows.max(self.capacity.0), step.seqs.len().max(self.capacity.1));
        if needed != self.capacity {
            self.capacity = (needed.0.next_power_of_two(), needed.1.next_power_of_two());
            self.attention.reserve(&self.stream, self.capacity.0, self.capacity.1)?;
            self.step = step_memory(&self.context, self.capacity)?;
        }
        self.step.reserve(step.runs.len(), 1, &self.stream)?;
        let blocks = pool.blocks();
        let tokens = pool.shape().block_tokens;
        // The kernels need KV pages in position order, but the debtor lists rBlocks in the order of their loans.
        let runs = sorted_runs(step);
        self.info = self.step.upload_queries(&self.stream, step.seqs, &runs, blocks, tokens)?;
        self.attention.begin();
        if self.attention.is_prepared(pool) {
            self.attention.share_prefixes(&self.step.attended(0)?);
        }
        if let Some(reserve) = &self.sm_reserve {
            self.attention.size_decode_for(reserve.decode_sms(runs.len() * pool.shape().layer_bytes())?);
        }
        self.step_id = Some(step.id);
        Ok(())
    }

    /// Selects the kernels for a layer of the current step, and uploads its plan. The first call for a head shape
    /// synchronizes the stream.
    pub fn prepare(&mut self, layer: &LayerAttention, pool: &KvPool) -> Result<()> {
        self.attention.prepare(&self.kernels, &self.stream, &layer.heads, pool)?;
        self.attention.plan(&self.stream, &self.step.attended(0)?, layer.window).map(drop)
    }

    /// Enqueues one layer's attention for the current step.
    pub fn attend(&mut self, layer: &LayerAttention, pool: &KvPool, io: AttentionIo) -> Result<()> {
        self.prepare(layer, pool)?;
        self.attention.run(&self.stream, &self.step.attended(0)?, layer.window, layer.kv, io)
    }
}

/// The step's KV ranges, sorted by position within each sequence.
fn sorted_runs<'a>(step: &HeldStep<'a>) -> Cow<'a, [KvRun]> {
    let mut runs = Cow::Borrowed(step.runs);
    for seq in step.seqs {
        let range = seq.run as usize..(seq.run + seq.runs) as usize;
        if !runs[range.clone()].is_sorted_by_key(|run| run.position) {
            runs.to_mut()[range].sort_by_key(|run| run.position);
        }
    }
    runs
}

fn step_memory(context: &Arc<Context>, (rows, seqs): (usize, usize)) -> Result<StepMemory> {
    StepMemory::new(
        context,
        Capacity { rows, seqs, logits: 0, groups: 1, pages: INITIAL_PAGES, saved_rows: None },
        INITIAL_ROWS,
    )
}
