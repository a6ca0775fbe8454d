//! The leader's side of a step: it starts the step on all ranks, and later collects the results.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use distkv_cluster::lane::debtor::{BlockMove, RemotePart};
use distkv_compute::device::{Device, StepInput, StepKind};
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_model::adapter::Adapter;
use distkv_model::hook::LayerHook;
use distkv_model::share::{Layout, Partition};
use distkv_model::transformer::Transformer;

use super::group::LEADER;
use super::lanes::RankLanes;
use super::links::Queue;
use super::order::{Order, OutputOrder};
use super::page_tables::PageTables;
use super::placements::Placements;
use super::rank::Rank;
use super::reload::Task;
use super::sampling::decode_tokens;
use super::watch::{Ending, Watch};
use crate::attention::debtor::Debtor;
use crate::outputs::{OutputCounts, StepOutputs, Wanted};

pub struct Leader<D: Device> {
    pub rank: Rank<D>,
    /// The local groups of the steps, which suit all stages.
    pub local_groups: LocalGroups,
    /// The instance lends and borrows KV memory.
    pub is_pooled: bool,
    /// A step that takes longer ends the instance.
    pub step_timeout: Option<Duration>,
    /// The ranks of the last stage, each with its columns of the logits.
    columns: Vec<(usize, Range<usize>)>,
    /// The creditors to which the followers have opened lanes.
    pub(super) open_lanes: BTreeSet<InstanceId>,
    /// The numbers of the orders whose reports have not been read.
    pub(super) reports: Range<usize>,
    /// For each step in flight, the number of orders up to it.
    steps: VecDeque<usize>,
    /// The remote parts of the next step, and the blocks that it writes to creditors.
    pub(super) next_step: (Vec<RemotePart>, Vec<BlockMove>),
    page_tables: PageTables,
    pub(super) placements: Placements,
    /// The batches of placements that each follower's creditors have acknowledged.
    pub(super) acknowledged: Vec<u64>,
    /// The leader's own part, if it is in the last stage.
    outputs: StepOutputs,
    values: Vec<f32>,
}

impl<D: Device> Leader<D> {
    pub fn new(rank: Rank<D>, partition: &Partition, local_groups: LocalGroups, is_pooled: bool) -> Self {
        let layout = rank.group.layout;
        let last_stage = layout.ranks() - layout.tensor..layout.ranks();
        Self {
            rank,
            local_groups,
            is_pooled,
            step_timeout: None,
            columns: last_stage.map(|index| (index, partition.share(index).vocab)).collect(),
            open_lanes: BTreeSet::new(),
            reports: 0..0,
            steps: VecDeque::new(),
            next_step: Default::default(),
            page_tables: PageTables::new(layout.pipeline, partition.share(LEADER).model().has_head()),
            placements: Placements::default(),
            acknowledged: vec![0; layout.ranks() - 1],
            outputs: StepOutputs::default(),
            values: Vec::new(),
        }
    }

    pub fn layout(&self) -> Layout {
        self.rank.group.layout
    }

    /// The most steps that may be in flight, besides one that runs ahead.
    pub fn stages(&self) -> usize {
        self.layout().pipeline
    }

    pub fn watch(&self) -> &Watch {
        self.rank.group.watch()
    }

    /// `own` has the leader's own lanes.
    pub fn lanes<'a>(&'a mut self, own: &'a mut Debtor) -> RankLanes<'a, D> {
        RankLanes { leader: self, own }
    }

    pub(super) fn broadcast(&self, order: &[u8]) {
        let group = &self.rank.group;
        group.followers().for_each(|to| group.links.send(to, Queue::Data, order.to_vec()));
    }

    /// The followers load `adapter` before their next step.
    pub fn load_adapter(&self, slot: usize, adapter: &Adapter) {
        self.broadcast(&Order::Adapter(slot, adapter.encode()).encode());
    }

    /// The followers execute `task`, as the leader must next. No step may be in flight.
    pub fn reload(&self, task: &Task) {
        self.broadcast(&Order::Reload(task.clone()).encode());
    }

    /// The followers will report on the order that was sent last.
    pub(super) fn await_report(&mut self) {
        self.reports.end += 1;
    }

    /// Returns when the first stage has computed `step`, which must have begun on the [`lanes`](Self::lanes).
    pub fn start(
        &mut self,
        device: &mut D,
        model: &mut Transformer<D>,
        pool: &KvPool,
        hook: &mut (impl LayerHook<D> + AsMut<Debtor>),
        step: &StepInput<'_>,
    ) -> Result<(), Ending> {
        let (parts, streaming) = std::mem::take(&mut self.next_step);
        let packed = super::step::pack(step, &mut self.page_tables);
        let is_remote = !parts.is_empty();
        let order = Order::Step { step: packed, parts, streaming }.encode();
        tracing::trace!(rows = step.tokens.len(), bytes = order.len(), "sending a step");
        self.broadcast(&order);
        self.await_report();
        // The reports on a step of the head are read with those on the model's next step.
        self.steps.extend((step.head.kind == StepKind::Model).then_some(self.reports.end));
        self.rank.forward(device, model, pool, step, hook, is_remote)
    }

    /// Call this after each [`start`](Self::start) of the model's step.
    pub fn ask(&mut self, own: (&mut D, &mut Transformer<D>, &KvPool), wanted: &Wanted<'_>) -> Result<(), Ending> {
        let sampler = self.columns[0].0;
        for &(to, _) in self.columns.iter().filter(|(index, _)| *index != LEADER) {
            // The other ranks of the stage only compute passes, and have columns of the logits.
            let part = if to == sampler { wanted } else { &Wanted { hidden: &[], samples: None, ..*wanted } };
            if to == sampler || !wanted.later_rows.is_empty() || !wanted.logits.is_empty() {
                self.rank.group.links.send(to, Queue::Data, Order::Outputs(OutputOrder::new(part)).encode());
            }
        }
        if sampler == LEADER { self.rank.start_outputs(own, wanted, &mut self.outputs) } else { Ok(()) }
    }

    fn tell_last_stage(&self, order: &Order) {
        let followers = self.columns.iter().filter(|(index, _)| *index != LEADER);
        followers.for_each(|(to, _)| self.rank.group.links.send(*to, Queue::Data, order.encode()));
    }

    /// See [`HeadKernels::choose_drafts`](distkv_compute::device::HeadKernels::choose_drafts).
    pub fn choose_drafts(&mut self, device: &mut D, model: &mut Transformer<D>, depth: usize) -> Result<(), Ending> {
        let group = &self.rank.group;
        let sampler = self.columns[0].0;
        if sampler == LEADER {
            return model.choose_drafts(device, depth).map_err(|error| group.watch().fail(error));
        }
        group.links.send(sampler, Queue::Data, Order::ChooseDrafts(depth).encode());
        Ok(())
    }

    /// See [`HeadKernels::read_drafts`](distkv_compute::device::HeadKernels::read_drafts).
    pub fn read_drafts(&mut self, device: &mut D, rows: &[usize]) -> Result<Vec<u32>, Ending> {
        let group = &self.rank.group;
        let sampler = self.columns[0].0;
        if sampler == LEADER {
            return device.read_drafts(rows).map_err(|error| group.watch().fail(error));
        }
        group.links.send(sampler, Queue::Data, Order::Drafts(rows.to_vec()).encode());
        let tokens = distkv_codec::decode::<Vec<u32>>(&group.links.receive(sampler, Queue::Drafts)?);
        let tokens = tokens.map_err(|error| group.malformed(sampler, error))?;
        let is_whole = tokens.len() == rows.iter().sum::<usize>();
        is_whole.then_some(tokens).ok_or_else(|| group.malformed(sampler, "drafts are missing"))
    }

    /// Waits for the `rows` rows of logits of the latest step, which has drafted.
    pub fn read_draft_logits(
        &mut self,
        device: &mut D,
        model: &mut Transformer<D>,
        rows: usize,
        logits: &mut [f32],
    ) -> Result<(), Ending> {
        self.tell_last_stage(&Order::DraftLogits);
        if self.columns[0].0 == LEADER {
            self.outputs.logits.resize(rows * model.logit_columns(), 0.0);
            model
                .logits(device, rows, &mut self.outputs.logits)
                .map_err(|error| self.rank.group.watch().fail(error))?;
        }
        self.gather_logits(model.config().vocab, Queue::Drafts, rows, logits)
    }

    /// Waits for all ranks' exchanges in the oldest step in flight, whose results must be read next. Afterwards `debtor`
    /// has lost the creditors that any rank lost in the step.
    pub fn finish(&mut self, debtor: &mut Debtor) -> Result<(), Ending> {
        let orders = self.steps.pop_front().expect("a step is in flight");
        // With one stage the reports were read when the step's layers ended, and the next step may have begun.
        if self.stages() == 1 { self.watch().check() } else { self.lanes(debtor).collect_reports(orders) }
    }

    /// Waits for what was [asked](Self::ask) of the oldest step in flight.
    pub fn read_outputs(
        &mut self,
        device: &mut D,
        model: &Transformer<D>,
        counts: OutputCounts,
        outputs: &mut StepOutputs,
    ) -> Result<(), Ending> {
        let sampler = self.columns[0].0;
        let vocab = model.config().vocab;
        if counts.logits > 0 {
            outputs.logits.resize(outputs.logits.len().max(counts.logits * vocab), 0.0);
            self.gather_logits(vocab, Queue::Data, counts.logits, &mut outputs.logits)?;
        }
        let group = &self.rank.group;
        if sampler == LEADER {
            self.outputs.finish(device).map_err(|error| group.watch().fail(error))?;
            std::mem::swap(&mut self.outputs.hidden, &mut outputs.hidden);
            std::mem::swap(&mut self.outputs.tokens, &mut outputs.tokens);
            return Ok(());
        }
        if counts.hidden > 0 {
            group.receive_values(sampler, Queue::Data, counts.hidden * model.config().hidden, &mut outputs.hidden)?;
        }
        let tokens = decode_tokens(&group.links.receive(sampler, Queue::Data)?, counts.samples.unwrap_or(0), vocab);
        outputs.tokens = tokens.map_err(|error| group.malformed(sampler, error))?;
        Ok(())
    }

    /// Joins the columns of `rows` rows that the ranks of the last stage have downloaded.
    fn gather_logits(&mut self, vocab: usize, queue: Queue, rows: usize, logits: &mut [f32]) -> Result<(), Ending> {
        let Self { rank: Rank { group, .. }, columns, outputs, values, .. } = self;
        for (index, columns) in &*columns {
            if *index != LEADER {
                group.receive_values(*index, queue, rows * columns.len(), values)?;
            }
            let parts = if *index == LEADER { &outputs.logits } else { &*values }.chunks_exact(columns.len());
            for (row, part) in logits.chunks_exact_mut(vocab).zip(parts).take(rows) {
                row[columns.clone()].copy_from_slice(part);
            }
        }
        Ok(())
    }
}
