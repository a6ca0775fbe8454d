//! MicroAttention of one debtor's queries after another, on a stream of its own beside
//! the engine's.

use std::borrow::Cow;
use std::sync::Arc;

use crate::device::cuda::attention::paged::{Attention, Ends};
use crate::device::cuda::driver::kernels::Kernels;
use crate::device::cuda::driver::{Context, Stream};
use crate::device::cuda::element::Element;
use crate::device::cuda::step::{Addresses, Capacity, StepMemory, Taken};
use crate::device::{HeldStep, LayerAttention, Result};
use crate::kv::pool::KvPool;
use crate::kv::rblock::KvRun;

/// Rows and sequences of a debtor's step that there is room for at first.
const FIRST_ROWS: usize = 64;
/// Sequences that there is room for at first, most.
const MOST_SEQS: usize = 1024;
/// Pages likewise.
const FIRST_PAGES: usize = 1 << 14;

/// The stream, and what attention keeps between its launches.
pub struct Answers {
    attention: Attention,
    step: StepMemory,
    at: Addresses,
    taken: Taken,
    /// The step that `step` holds.
    known: Option<u64>,
    /// Rows and sequences that there is room for.
    room: (usize, usize),
    kernels: Arc<Kernels>,
    /// Of the highest priority: its blocks get the multiprocessors that come free first.
    pub stream: Arc<Stream>,
    context: Arc<Context>,
}

impl Answers {
    /// With room for steps of `rows` rows. Later there is more where it is needed, but the
    /// driver may free what was there before only once no stream waits for anybody.
    pub fn new(context: &Arc<Context>, kernels: &Arc<Kernels>, element: Element, rows: usize) -> Result<Self> {
        let room = (rows.max(FIRST_ROWS).next_power_of_two(), rows.clamp(FIRST_ROWS, MOST_SEQS).next_power_of_two());
        let step = memory(context, room)?;
        Ok(Self {
            attention: Attention::new(context, kernels, element, room, false)?,
            at: step.addresses(0, 0),
            step,
            taken: Taken::default(),
            known: None,
            room,
            kernels: kernels.clone(),
            stream: Arc::new(Stream::new(context, true)?),
            context: context.clone(),
        })
    }

    /// The GPU's kernels.
    pub fn kernels(&self) -> &Kernels {
        &self.kernels
    }

    /// Rows of the step at hand.
    pub fn rows(&self) -> usize {
        self.taken.rows
    }

    /// Gives the GPU what is the same in all layers of a step, unless it has it.
    pub fn take(&mut self, pool: &KvPool, step: &HeldStep<'_>) -> Result<()> {
        if self.known == Some(step.id) {
            return Ok(());
        }
        self.known = None;
        let rows = step.seqs.iter().map(|seq| seq.rows as usize).sum::<usize>();
        let room = (rows.max(self.room.0), step.seqs.len().max(self.room.1));
        if room != self.room {
            self.room = (room.0.next_power_of_two(), room.1.next_power_of_two());
            self.attention.reserve(&self.stream, self.room.0, self.room.1)?;
            self.step = memory(&self.context, self.room)?;
        }
        self.step.reserve(step.runs.len(), &self.stream)?;
        let (blocks, tokens) = (pool.blocks(), pool.shape().block_tokens);
        // The kernels rely on the order of positions; rBlocks come in that of their loans.
        let runs = in_order(step);
        self.taken = self.step.upload_queries(&self.stream, step.seqs, &runs, blocks, tokens)?;
        self.at = self.step.addresses(self.taken.rows, self.taken.seqs);
        self.attention.begin();
        self.known = Some(step.id);
        Ok(())
    }

    /// Makes ready for a layer. The first time that waits for the stream.
    pub fn fit(&mut self, layer: &LayerAttention, pool: &KvPool) -> Result<()> {
        self.attention.fit(&self.kernels, &self.stream, &layer.heads, pool).map(drop)
    }

    /// Attends over one layer of the step's pool, behind what the stream was given.
    pub fn attend(&mut self, layer: &LayerAttention, pool: &KvPool, ends: Ends) -> Result<()> {
        self.fit(layer, pool)?;
        let rows = self.taken.rows;
        self.attention.run(&self.stream, &self.at, &self.taken, rows, layer.window, layer.kv, ends)
    }
}

/// The step's rBlocks, each sequence's by their positions.
fn in_order<'a>(step: &HeldStep<'a>) -> Cow<'a, [KvRun]> {
    let mut runs = Cow::Borrowed(step.runs);
    for seq in step.seqs {
        let its = seq.run as usize..(seq.run + seq.runs) as usize;
        if !runs[its.clone()].is_sorted_by_key(|run| run.position) {
            runs.to_mut()[its].sort_by_key(|run| run.position);
        }
    }
    runs
}

fn memory(context: &Arc<Context>, (rows, seqs): (usize, usize)) -> Result<StepMemory> {
    StepMemory::new(context, Capacity { rows, seqs, logits: 0, pages: FIRST_PAGES }, FIRST_ROWS)
}
