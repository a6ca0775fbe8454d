//! The creditor's end of its lanes, one from each debtor. It checks every plan, query and write against the active loans.
//!
//! # Driving it
//!
//! Pass a debtor's hello to [`check_hello`](Creditor::check_hello), allocate the lane's buffers, and
//! [`open`](Creditor::open) it. `L` is the driver's state for the lane. Then pass the debtor's messages to
//! [`Lane::handle_message`]. For each query, call [`Lane::admit`] before computing attention and [`Lane::confirm`]
//! afterwards, because a loan may end in between. No partial may be sent unless both have succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use distkv_kv::heads::LayerAttention;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, KvRun, KvShape, LoanId};
use distkv_kv::step::{AttnSeq, TokenLists};
use distkv_kv::table::BlockRef;

use super::error::Refusal;
use super::hello::LaneHello;
use super::selection;
use super::wire::{LaneMessage, LoanView, Placement, SelectedRows, SlotHeader, StepPlan, Store};
use crate::control::rmanager::{LentPool, LoanRecord, Write};
use distkv_schedule::planted::{Bug, planted};

/// A short plan can name a large loan many times, so the memory that it expands to needs a limit of its own.
const MAX_PLAN_BLOCKS: usize = 1 << 24;
/// The most keys of sparse attention in one query: 2,048 for each of 32,768 rows.
const MAX_SELECTED_KEYS: usize = 1 << 26;

/// Lets a debtor write only into blocks that are reserved for it and have not been placed.
pub struct LoanGuard {
    pub loans: Arc<LentPool>,
    pub pool: Arc<KvPool>,
}

impl LoanGuard {
    /// True if the debtor that connected with `hello` may write `len` bytes at `offset` of the pool.
    pub fn admits(&self, hello: &[u8], offset: u64, len: u64) -> bool {
        let Ok((debtor, _)) = LaneHello::decode_debtor(hello) else { return false };
        let layer_bytes = self.pool.shape().layer_bytes() as u64;
        let stride = self.pool.layer_stride() as u64;
        let first = offset % stride / layer_bytes;
        let last = (offset % stride + len.max(1) - 1) / layer_bytes;
        // A write must not extend from one layer of the pool into the next.
        let is_in_layer = last < u64::from(self.pool.blocks()) && offset / stride < u64::from(self.pool.shape().layers);
        let is_reserved = |block| self.loans.writer(&self.pool, block as u32) == Some(debtor) || planted(Bug::Lease);
        is_in_layer && (first..=last).all(is_reserved)
    }
}

/// A hello that this creditor can serve.
pub struct ValidHello {
    pub hello: LaneHello,
    pub pool: Arc<KvPool>,
    /// The layer of `pool` that holds the debtor's first layer.
    pub first_layer: u32,
}

/// Why a debtor gets no lane here.
#[derive(Debug, PartialEq, Eq)]
pub enum NoLane {
    /// Another rank holds the debtor's layers, and listens at these addresses.
    Elsewhere(Vec<String>),
    Refused(Refusal),
}

impl From<NoLane> for LaneMessage {
    fn from(no_lane: NoLane) -> Self {
        match no_lane {
            NoLane::Elsewhere(addresses) => Self::Redirect(addresses),
            NoLane::Refused(refusal) => Self::Refuse { reason: Self::reason(&refusal) },
        }
    }
}

/// A validated plan, in the form that attention kernels take.
#[derive(Default)]
pub struct ReadyPlan {
    step: u64,
    /// The number of query rows in each layer.
    pub rows: usize,
    /// Each sequence's rows, and its range of `runs`.
    pub seqs: Vec<AttnSeq>,
    /// The rBlocks to attend to.
    pub runs: Vec<KvRun>,
    /// See [`StepPlan::direct`].
    pub direct: bool,
    /// See [`StepPlan::relayed_graph`].
    pub relayed_graph: bool,
    /// For sparse attention: the selected keys among `runs`.
    selected: Option<TokenLists>,
    /// The parts of loans that `runs` came from.
    views: Vec<LoanView>,
    /// The value of [`LentPool::ended`] before the plan was validated.
    revision: u64,
}

impl ReadyPlan {
    /// The sequences and runs that a query attends to, in [its pool](Query::pool).
    pub fn attended(&self) -> (&[AttnSeq], &[KvRun]) {
        self.selected.as_ref().map_or((&self.seqs, &self.runs), |selected| (&selected.seqs, &selected.runs))
    }
}

/// What the driver has to do after a debtor's message.
#[derive(Debug, PartialEq)]
pub enum Verdict {
    /// The plan or selection is valid, and changes what queries attend to. If the plan is direct, enqueue all its
    /// layers on the GPU.
    Planned,
    /// This many rBlocks were placed. Reply with [`LaneMessage::Placed`].
    Placed(u64),
    /// The debtor's GPU has mapped this creditor's inbox. Map the debtor's in turn.
    Mapped,
    /// Copy these slots of the staging ring into the pool.
    Store(Store),
    /// The plan or selection is invalid. Reply with [`LaneMessage::StepRefused`].
    Refused { step: u64, refusal: Refusal },
    /// Close the lane.
    Close(Refusal),
}

/// An admitted query, with everything that is needed to compute its partial.
pub struct Query<'a, L> {
    pub link: &'a mut L,
    pub pool: &'a Arc<KvPool>,
    pub plan: &'a ReadyPlan,
    pub layer: LayerAttention,
}

/// The lane of one debtor, or of one of its ranks.
pub struct Lane<L> {
    pub link: L,
    hello: LaneHello,
    /// See [`ValidHello::first_layer`].
    first_layer: u32,
    /// The debtor's attention layers, with the indices of their KV in this pool.
    layers: Arc<[LayerAttention]>,
    pool: Arc<KvPool>,
    /// `pool` with the debtor's number of tokens per block.
    view: Arc<KvPool>,
    /// What queries attend to: `view`, or for sparse attention the same by tokens.
    attended: Arc<KvPool>,
    loans: Arc<LentPool>,
    /// The rBlocks of each loan that may be attended to, in the order of their placement.
    placed: BTreeMap<LoanId, Vec<KvRun>>,
    /// The value of [`LentPool::ended`] that `placed` reflects.
    placed_revision: u64,
    /// Set if the debtor writes through a staging ring: the loan and the stored layers of each block that is not placed yet.
    stored: Option<BTreeMap<BlockIndex, (LoanId, BTreeSet<u32>)>>,
    plan: ReadyPlan,
    is_mapped: bool,
}

/// `P` identifies a debtor's connection.
pub struct Creditor<P, L> {
    loans: Arc<LentPool>,
    lanes: BTreeMap<P, Lane<L>>,
}

impl<P: Copy + Ord, L> Creditor<P, L> {
    pub fn new(loans: Arc<LentPool>) -> Self {
        Self { loans, lanes: BTreeMap::new() }
    }

    /// Decodes an untrusted hello, and checks that this rank's pool holds the debtor's layers.
    pub fn check_hello(&self, hello: &[u8]) -> Result<ValidHello, NoLane> {
        let hello = LaneHello::decode(hello).map_err(|error| NoLane::Refused(error.into()))?;
        let pool = self.loans.guest(&hello.instance_shape()).or_else(|| self.loans.current());
        let pool = pool.ok_or(NoLane::Refused(Refusal::NoPool))?;
        let debtor = hello.instance_shape();
        let creditor = self.loans.instance_shape(&pool);
        if debtor != creditor {
            return Err(NoLane::Refused(Refusal::Shape { debtor, creditor }));
        }
        if hello.top_k.is_some() && pool.by_token().is_none() {
            return Err(NoLane::Refused(Refusal::Violation("sparse attention in a pool with too many tokens")));
        }
        let wanted = hello.pool_layers();
        let ranks = self.loans.ranks();
        let holds = |layers: &Range<u32>| layers.start <= wanted.start && wanted.end <= layers.end;
        let own = ranks.map_or(0..creditor.layers, |ranks| ranks.own.clone());
        if holds(&own) {
            return Ok(ValidHello { first_layer: wanted.start - own.start, hello, pool });
        }
        match ranks.into_iter().flat_map(|ranks| &ranks.others).find(|(layers, _)| holds(layers)) {
            Some((_, addresses)) => Err(NoLane::Elsewhere(addresses.clone())),
            None => Err(NoLane::Refused(Refusal::Stages(wanted))),
        }
    }

    pub fn loans(&self) -> &Arc<LentPool> {
        &self.loans
    }

    pub fn guard(&self, pool: &Arc<KvPool>) -> LoanGuard {
        LoanGuard { loans: self.loans.clone(), pool: pool.clone() }
    }

    /// Opens a lane, and returns the earlier lanes of the same debtor and rank. Disconnect those before accepting the
    /// new one: their writes in flight could otherwise reach blocks that were repaid and lent to the debtor again.
    pub fn open(&mut self, peer: P, ValidHello { hello, pool, first_layer }: ValidHello, link: L) -> Vec<(P, L)> {
        let is_same = |lane: &Lane<L>| (lane.hello.debtor, lane.hello.part) == (hello.debtor, hello.part);
        let earlier: Vec<P> = self.lanes.iter().filter(|(_, lane)| is_same(lane)).map(|(&peer, _)| peer).collect();
        let earlier = earlier.into_iter().filter_map(|peer| Some((peer, self.close(peer)?))).collect();
        assert!(first_layer + hello.shape.layers <= pool.shape().layers, "the hello was checked against this pool");
        let in_pool = |layer: LayerAttention| {
            let packed = hello.shape.with_heads(layer.heads.kv_heads, layer.heads.stored_head_dim());
            LayerAttention { kv: layer.kv + first_layer as usize * packed.map_or(1, |(_, n)| n as usize), ..layer }
        };
        let shape = KvShape { layers: pool.shape().layers, ..hello.shape };
        let view = if shape == *pool.shape() { pool.clone() } else { Arc::new(pool.reshaped(shape)) };
        let by_token = |_| Arc::new(view.by_token().expect("the hello was checked against this pool"));
        let attended = hello.top_k.map_or_else(|| view.clone(), by_token);
        let lane = Lane {
            link,
            layers: hello.attention().into_iter().map(in_pool).collect(),
            hello,
            first_layer,
            view,
            attended,
            pool,
            loans: self.loans.clone(),
            placed: BTreeMap::new(),
            placed_revision: 0,
            stored: None,
            plan: ReadyPlan::default(),
            is_mapped: false,
        };
        assert!(self.lanes.insert(peer, lane).is_none(), "a connection has one hello");
        earlier
    }

    pub fn lane(&mut self, peer: P) -> Option<&mut Lane<L>> {
        self.lanes.get_mut(&peer)
    }

    /// Removes a lane, and returns the driver's state for it.
    pub fn close(&mut self, peer: P) -> Option<L> {
        self.lanes.remove(&peer).map(|lane| lane.link)
    }
}

impl<L> Lane<L> {
    /// Handles an untrusted message from the debtor.
    pub fn handle_message(&mut self, bytes: &[u8]) -> Verdict {
        match LaneMessage::decode(bytes) {
            Ok(LaneMessage::Plan(plan)) => {
                let prepared = self.prepare(&plan);
                self.verdict(plan.step, prepared)
            }
            Ok(LaneMessage::Select(rows)) => {
                let selected = self.select(&rows);
                self.verdict(rows.step, selected)
            }
            Ok(LaneMessage::Place(placements)) => self.place(&placements).map_or_else(Verdict::Close, Verdict::Placed),
            // A second mapping would replace memory that the GPUs may be using.
            Ok(LaneMessage::Mapped) if !std::mem::replace(&mut self.is_mapped, true) => Verdict::Mapped,
            Ok(LaneMessage::Store(store)) if self.record_store(&store) => Verdict::Store(store),
            Ok(LaneMessage::Store(_)) => Verdict::Close(Refusal::Violation("a write to blocks that are not reserved")),
            Ok(_) => Verdict::Close(Refusal::Violation("an unexpected message")),
            Err(error) => Verdict::Close(error.into()),
        }
    }

    /// After a refusal no query is admitted until the next plan.
    fn verdict(&mut self, step: u64, result: Result<(), Refusal>) -> Verdict {
        let Err(refusal) = result else { return Verdict::Planned };
        self.plan = ReadyPlan::default();
        Verdict::Refused { step, refusal }
    }

    // ---- queries ----------------------------------------------------------------------

    /// Checks that a query belongs to the current plan.
    pub fn admit(&mut self, header: &SlotHeader) -> Result<Query<'_, L>, Refusal> {
        let layer = self.check_query(header)?;
        Ok(Query { link: &mut self.link, pool: &self.attended, plan: &self.plan, layer })
    }

    /// Checks, after a partial has been computed, that its blocks were not repaid and reused meanwhile. Loans are never
    /// revived, so a loan that is valid now was valid throughout.
    pub fn confirm(&self, header: &SlotHeader) -> Result<(), Refusal> {
        self.check_query(header)?;
        if self.loans.ended() == self.plan.revision || skips_loan_checks() {
            return Ok(());
        }
        // A loan may have shrunk by blocks that this step does not attend to.
        let has_ended = |view: &&LoanView| {
            let record = self.check_loan(view.loan, Some(view.epoch)).ok().flatten();
            record.is_none_or(|record| record.blocks.len() < view.visible as usize)
        };
        self.plan.views.iter().find(has_ended).map_or(Ok(()), |view| Err(Refusal::Ended(view.loan)))
    }

    fn check_query(&self, header: &SlotHeader) -> Result<LayerAttention, Refusal> {
        let is_planned = header.step == self.plan.step && header.rows as usize == self.plan.rows;
        let is_selected = match &self.plan.selected {
            Some(selected) => {
                selected.seqs.len() == self.plan.rows && (!header.gathers || self.pool.on_host().is_some())
            }
            None => !header.gathers,
        };
        let layer = self.layers.get(header.layer as usize).filter(|_| is_planned && is_selected);
        layer.copied().ok_or(Refusal::Violation("a query that does not match its plan"))
    }

    // ---- plans ------------------------------------------------------------------------

    /// Validates a plan and looks up its blocks.
    fn prepare(&mut self, plan: &StepPlan) -> Result<(), Refusal> {
        if plan.step <= self.plan.step {
            return Err(Refusal::Violation("the number of a plan does not increase"));
        }
        let rows: u64 = plan.entries.iter().map(|entry| u64::from(entry.rows)).sum();
        let is_invalid = plan.entries.iter().any(|it| it.rows == 0 || it.position.checked_add(it.rows).is_none());
        if plan.direct && self.hello.top_k.is_some() {
            return Err(Refusal::Violation("a direct step with sparse attention"));
        }
        if is_invalid || rows > u64::from(self.hello.max_rows) {
            return Err(Refusal::Violation("a plan has too many rows, or an entry with invalid positions"));
        }
        // The vectors are reused from step to step.
        let mut ready = std::mem::take(&mut self.plan);
        ready.step = plan.step;
        ready.direct = plan.direct;
        ready.rows = 0;
        ready.revision = self.loans.ended();
        ready.relayed_graph = plan.relayed_graph;
        ready.seqs.clear();
        ready.runs.clear();
        ready.views.clear();
        if self.hello.top_k.is_some() {
            ready.selected.get_or_insert_default().clear();
        }
        self.forget_ended_loans();
        for entry in &plan.entries {
            let first = ready.runs.len();
            for view in &entry.loans {
                ready.runs.extend_from_slice(self.visible_blocks(view)?);
                if ready.runs.len() > MAX_PLAN_BLOCKS {
                    return Err(Refusal::Violation("a plan attends to too many blocks"));
                }
            }
            if ready.selected.is_some() {
                ready.runs[first..].sort_by_key(|run| run.position);
            }
            let row = ready.rows as u32;
            let run = first as u32;
            let runs = (ready.runs.len() - first) as u32;
            ready.seqs.push(AttnSeq { row, rows: entry.rows, position: entry.position, run, runs });
            ready.views.extend(&entry.loans);
            ready.rows += entry.rows as usize;
        }
        debug_assert!(ready.runs.iter().all(|run| run.block < self.pool.blocks()) || skips_loan_checks());
        self.plan = ready;
        Ok(())
    }

    fn select(&mut self, rows: &SelectedRows) -> Result<(), Refusal> {
        let ReadyPlan { step, seqs, runs, selected, .. } = &mut self.plan;
        let Some((tokens, top_k)) = selected.as_mut().zip(self.hello.top_k).filter(|_| *step == rows.step) else {
            return Err(Refusal::Violation("a selection without a plan for sparse attention"));
        };
        selection::resolve(rows, seqs, runs, top_k, self.hello.shape.block_tokens, tokens)?;
        if tokens.runs.len() > MAX_SELECTED_KEYS {
            return Err(Refusal::Violation("a selection has too many keys"));
        }
        Ok(())
    }

    fn visible_blocks(&mut self, &LoanView { loan, epoch, visible }: &LoanView) -> Result<&[KvRun], Refusal> {
        let record = self.check_loan(loan, Some(epoch))?;
        // Pinned blocks are complete from the start, so they are listed when a plan first names their loan.
        if let Some(record) = record.filter(|record| !record.pinned_at.is_empty()) {
            let hello = &self.hello;
            let per_block = self.hello.instance_shape().block_tokens;
            let run = |(block, index): (&BlockRef, &u32)| KvRun {
                block: block.index,
                position: hello.first_position(index * per_block),
                tokens: hello.shape.block_tokens,
            };
            self.placed.entry(loan).or_insert_with(|| record.blocks.iter().zip(&record.pinned_at).map(run).collect());
        }
        let placed = self.placed.get(&loan).map_or(&[][..], Vec::as_slice);
        let visible = if planted(Bug::Epoch) { placed.len().min(visible as usize) } else { visible as usize };
        placed.get(..visible).ok_or(Refusal::NotPlaced { loan, visible, placed: placed.len() })
    }

    fn forget_ended_loans(&mut self) {
        let revision = self.loans.ended();
        if std::mem::replace(&mut self.placed_revision, revision) != revision && !planted(Bug::Lease) {
            let loans = &self.loans;
            self.placed.retain(|loan, runs| loans.loan(*loan).inspect(|it| runs.truncate(it.blocks.len())).is_some());
            if let Some(stored) = &mut self.stored {
                stored.retain(|_, (loan, _)| loans.loan(*loan).is_some());
            }
        }
    }

    /// The record of a loan that is active, belongs to this debtor and pool, and has `epoch` if that is given. It is
    /// `None` only with a planted bug.
    fn check_loan(&self, loan: LoanId, epoch: Option<u32>) -> Result<Option<Arc<LoanRecord>>, Refusal> {
        let is_own =
            |record: &Arc<LoanRecord>| record.debtor == self.hello.debtor && Arc::ptr_eq(&record.pool, &self.pool);
        match (self.loans.loan(loan).filter(is_own), epoch) {
            (record, _) if skips_loan_checks() => Ok(record),
            (None, _) => Err(Refusal::UnknownLoan(loan)),
            (Some(record), Some(claimed)) if record.epoch != claimed => {
                Err(Refusal::Epoch { loan, current: record.epoch, claimed })
            }
            (record, _) => Ok(record),
        }
    }

    // ---- the debtor's KV --------------------------------------------------------------

    /// Call if the debtor can write only through a staging ring. It may then place only blocks of which it has stored every
    /// layer, so it never attends to what the memory held before.
    pub fn require_stores(&mut self) {
        self.stored.get_or_insert_default();
    }

    /// Returns false unless all blocks are reserved for this debtor, and the layer is one of its own.
    fn record_store(&mut self, store: &Store) -> bool {
        let is_own_layer = store.layer.checked_sub(self.first_layer).is_some_and(|it| it < self.hello.shape.layers);
        is_own_layer
            && store.blocks.iter().all(|&block| {
                let record = self.loans.writing_loan(&self.pool, block).filter(|it| it.debtor == self.hello.debtor);
                if let (Some(record), Some(stored)) = (&record, &mut self.stored) {
                    let (loan, layers) = stored.entry(block).or_insert((record.loan, BTreeSet::new()));
                    if std::mem::replace(loan, record.loan) != record.loan {
                        layers.clear();
                    }
                    layers.insert(store.layer);
                }
                record.is_some()
            })
    }

    /// Keeps the blocks of a [`Verdict::Store`] from being reused during its copy. Returns `None` if their loan has ended.
    pub fn start_write(&self, store: &Store) -> Option<Write> {
        self.loans.start_write(self.hello.debtor, &self.pool, &store.blocks)
    }

    /// Makes written blocks visible to attention, and enters them in the prefix cache. Returns how many.
    fn place(&mut self, placements: &[Placement]) -> Result<u64, Refusal> {
        let tokens = self.hello.shape.block_tokens;
        let mut count = 0;
        let mut parts = Vec::new();
        self.forget_ended_loans();
        for &Placement { loan, block, position, name } in placements {
            // The loan may have ended without the debtor's knowledge. Nobody will attend to the block.
            let Ok(record) = self.check_loan(loan, None) else { continue };
            let position = self.hello.first_position(position);
            let runs = self.placed.entry(loan).or_default();
            let is_next = record.is_some_and(|it| it.blocks.get(runs.len()).is_some_and(|next| next.index == block));
            let is_whole = |(stored_under, layers): (LoanId, BTreeSet<u32>)| {
                stored_under == loan && layers.len() == self.hello.shape.layers as usize
            };
            let is_written = self.stored.as_mut().is_none_or(|stored| stored.remove(&block).is_some_and(is_whole));
            if position.checked_add(tokens).is_none() || !(is_next && is_written || skips_loan_checks()) {
                return Err(Refusal::Placement { loan, block });
            }
            runs.push(KvRun { block, position, tokens });
            count += 1;
            if self.hello.part.is_some() {
                // The block is complete only when all ranks of the debtor have placed their layers.
                parts.push((loan, block, name));
                continue;
            }
            match self.pool.table().publish(block, loan) {
                Ok(block) => drop(self.pool.cache().insert(name, block)),
                Err(_) if skips_loan_checks() || self.check_loan(loan, None).is_err() => {}
                Err(_) => return Err(Refusal::Placement { loan, block }),
            }
        }
        if !parts.is_empty() {
            self.loans.place_part(self.hello.pool_layers(), &parts);
        }
        Ok(count)
    }

    // ---- accessors --------------------------------------------------------------------

    /// The debtor's attention layers.
    pub fn layers(&self) -> &Arc<[LayerAttention]> {
        &self.layers
    }

    /// True if the debtor's model has sparse attention.
    pub fn is_sparse(&self) -> bool {
        self.hello.top_k.is_some()
    }

    /// The debtor's KV bytes per token, divided by the owner's.
    pub fn kv_ratio(&self) -> f64 {
        let own = self.loans.current().filter(|_| self.pool.is_guest());
        own.map_or(1.0, |own| self.pool.shape().token_bytes() as f64 / own.shape().token_bytes() as f64)
    }

    /// The plan of the current step.
    pub fn plan(&self) -> &ReadyPlan {
        &self.plan
    }

    /// The pool that holds the debtor's KV, in the shape in which kernels read it.
    pub fn pool_view(&self) -> &Arc<KvPool> {
        &self.view
    }
}

/// True if a planted bug makes the creditor skip its loan checks.
fn skips_loan_checks() -> bool {
    planted(Bug::Lease) || planted(Bug::Epoch)
}
