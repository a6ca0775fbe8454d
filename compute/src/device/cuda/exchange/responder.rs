//! Runs MicroAttention for debtors' queries, one step at a time, on a stream separate from the engine's.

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

/// Initial capacity in rows and sequences.
const FIRST_ROWS: usize = 64;
/// Upper limit on the initial capacity in sequences.
const MOST_SEQS: usize = 1024;
/// Initial capacity in pages.
const FIRST_PAGES: usize = 1 << 14;

/// A creditor's stream, with its step metadata and attention state.
pub struct Answers {
    attention: Attention,
    step: StepMemory,
    at: Addresses,
    taken: Taken,
    /// The id of the step whose metadata is on the GPU.
    known: Option<u64>,
    /// (rows, sequences).
    room: (usize, usize),
    kernels: Arc<Kernels>,
    /// Has the highest priority, so that its thread blocks get the first SMs that become free.
    pub stream: Arc<Stream>,
    context: Arc<Context>,
}

impl Answers {
    /// Preallocates for steps of `rows` rows. The buffers grow on demand, but the old ones can be freed only while no
    /// stream waits for a peer.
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

    pub fn kernels(&self) -> &Kernels {
        &self.kernels
    }

    /// Rows of the current step.
    pub fn rows(&self) -> usize {
        self.taken.rows
    }

    /// Uploads the metadata common to all layers of `step`, unless it is already on the GPU.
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
        // The kernels need pages in position order, but rBlocks arrive in loan order.
        let runs = in_order(step);
        self.taken = self.step.upload_queries(&self.stream, step.seqs, &runs, blocks, tokens)?;
        self.at = self.step.addresses(self.taken.rows, self.taken.seqs);
        self.attention.begin();
        self.known = Some(step.id);
        Ok(())
    }

    /// Selects the kernels for a layer. The first call for a head shape synchronizes the stream.
    pub fn fit(&mut self, layer: &LayerAttention, pool: &KvPool) -> Result<()> {
        self.attention.fit(&self.kernels, &self.stream, &layer.heads, pool).map(drop)
    }

    /// Enqueues one layer's attention for the current step.
    pub fn attend(&mut self, layer: &LayerAttention, pool: &KvPool, ends: Ends) -> Result<()> {
        self.fit(layer, pool)?;
        let rows = self.taken.rows;
        self.attention.run(&self.stream, &self.at, &self.taken, rows, layer.window, layer.kv, ends)
    }
}

/// The step's runs, sorted by position within each sequence.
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
