//! The creditor's end of its lanes, as a value: one lane a debtor, whose plans and
//! queries are checked against what is lent ([`LentPool`]) and against the rBlock
//! table.
//!
//! # Driving it
//!
//! [`greet`](Creditor::greet) checks a debtor's hello and [`open`](Creditor::open)
//! makes its lane; `L` is what the driver keeps for it. From then on the [`Lane`]
//! answers, in separate calls, as the attention between them may take its time:
//! [`message`](Lane::message) takes a plan in; [`admit`](Lane::admit) says whether a
//! query is the plan's; [`still_in_force`](Lane::still_in_force) whether its answer
//! may leave. Of an rBlock that goes home [`may_give`](Lane::may_give) is asked
//! before it is copied, and [`gave`](Lane::gave) after. Where anything is refused,
//! no byte of an answer leaves.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use distkv_kv::heads::LayerAttention;

use super::wire::{Fetch, LANDING_SLOTS, LaneHello, LaneMessage, Placement, SlotHeader, StepPlan, Store};
use crate::control::rmanager::{LentPool, LoanRecord};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{BlockIndex, KvRun, KvShape, LoanId};
use crate::kv::step::AttnSeq;
use crate::kv::table::BlockRef;
use crate::planted::{Bug, planted};

/// Lets a debtor write only into blocks that are lent to it and not yet complete.
pub struct LoanGuard {
    /// What is lent,
    pub book: Arc<LentPool>,
    /// of which pool.
    pub pool: Arc<KvPool>,
}

impl LoanGuard {
    /// May the debtor that sent `hello` write `len` bytes of the pool from `offset`
    /// on?
    pub fn admits(&self, hello: &[u8], offset: u64, len: u64) -> bool {
        let Ok(hello) = LaneHello::decode(hello) else { return false };
        let layer_bytes = self.pool.shape().layer_bytes() as u64;
        let in_layer = offset % self.pool.layer_stride() as u64;
        let (first, last) = (in_layer / layer_bytes, (in_layer + len.max(1) - 1) / layer_bytes);
        // A run of blocks must not reach from one layer's pool into the next.
        if last >= u64::from(self.pool.blocks())
            || offset / self.pool.layer_stride() as u64 >= u64::from(self.pool.shape().layers)
        {
            return false;
        }
        (first..=last)
            .all(|block| self.book.writer(&self.pool, block as u32) == Some(hello.debtor) || planted(Bug::Lease))
    }
}

/// A debtor whose lane may be opened.
pub struct Greeted {
    pub hello: LaneHello,
    pub pool: Arc<KvPool>,
    /// The layer of `pool` that holds the debtor's first.
    pub first_layer: u32,
}

/// Why a debtor gets no lane here.
#[derive(Debug, PartialEq, Eq)]
pub enum NoLane {
    /// Another rank holds its layers, and listens at these addresses.
    Elsewhere(Vec<String>),
    Refused(String),
}

impl From<NoLane> for LaneMessage {
    fn from(no_lane: NoLane) -> Self {
        match no_lane {
            NoLane::Elsewhere(addresses) => Self::Redirect(addresses),
            NoLane::Refused(reason) => Self::Refuse { reason },
        }
    }
}

/// A plan with its blocks looked up and checked.
#[derive(Default)]
pub struct ReadyPlan {
    /// The debtor's step.
    step: u64,
    /// Query rows of each layer.
    pub rows: usize,
    /// These by sequence, with the runs that each attends to.
    pub seqs: Vec<AttnSeq>,
    /// rBlocks, in the order of the sequences.
    pub runs: Vec<KvRun>,
    /// The devices exchange queries and partials by themselves.
    pub direct: bool,
    /// Loan, epoch, and which of `runs` lie under it.
    loans: Vec<(LoanId, u32, Range<usize>)>,
    revision: u64,
}

/// What comes of a message.
#[derive(Debug, PartialEq)]
pub enum Verdict {
    /// The step's plan is valid.
    Planned,
    /// This many rBlocks were placed. Reply with [`LaneMessage::Placed`].
    Placed(u64),
    /// The debtor's device reaches ours.
    Reached,
    /// These rBlocks lie in the ring and may be taken into the pool.
    Store(Store),
    /// This rBlock is to go home, if it [may](Lane::may_give).
    Give(Fetch),
    /// The plan does not hold, and nothing of its step is answered.
    Refused {
        /// The step.
        step: u64,
        /// Why, for people.
        reason: String,
    },
    /// Nobody with whom to go on.
    Expel(String),
}

/// A query to be answered.
pub struct Query<'a, L> {
    /// What the driver keeps for the lane.
    pub link: &'a mut L,
    /// Where the keys are.
    pub pool: &'a Arc<KvPool>,
    /// Which of them, and for which rows.
    pub plan: &'a ReadyPlan,
    /// The layer that asks.
    pub layer: LayerAttention,
}

/// A debtor's lane.
pub struct Lane<L> {
    /// What its driver keeps for it.
    pub link: L,
    hello: LaneHello,
    layers: Arc<[LayerAttention]>,
    pool: Arc<KvPool>,
    /// `pool` with the debtor's number of tokens per block, for the kernels.
    view: Arc<KvPool>,
    /// The layer of `pool` that holds the debtor's first.
    first_layer: u32,
    book: Arc<LentPool>,
    placed: BTreeMap<LoanId, Vec<KvRun>>,
    /// The value of [`LentPool::ended`] that `placed` reflects.
    placed_revision: u64,
    plan: ReadyPlan,
    /// The debtor's device reaches ours.
    reached: bool,
}

/// The creditor's end. See the module's page. `P` names a debtor's connection.
pub struct Creditor<P, L> {
    book: Arc<LentPool>,
    lanes: BTreeMap<P, Lane<L>>,
}

impl<P: Copy + Ord, L> Creditor<P, L> {
    /// An end without lanes, over what `book` says is lent.
    pub fn new(book: Arc<LentPool>) -> Self {
        Self { book, lanes: BTreeMap::new() }
    }

    /// A debtor's first words; untrusted. What it said and the pool that its lane
    /// would be over, or why there is none for it.
    pub fn greet(&self, hello: &[u8]) -> Result<Greeted, NoLane> {
        let hello = LaneHello::decode(hello).map_err(|error| NoLane::Refused(error.to_string()))?;
        let refused = |reason: String| Err(NoLane::Refused(reason));
        let (Some(pool), wanted) = (self.book.current(), hello.instance_shape()) else {
            return refused("this lender has not granted a loan yet".into());
        };
        let shape = self.book.instance_shape(&pool);
        if shape != wanted {
            return refused(format!("KV shapes differ: the debtor's {wanted:?}, the creditor's {shape:?}"));
        }
        let (asked, ranks) = (hello.pool_layers(), self.book.ranks());
        let holds = |layers: &Range<u32>| layers.start <= asked.start && asked.end <= layers.end;
        let own = ranks.map_or(0..shape.layers, |ranks| ranks.own.clone());
        if holds(&own) {
            return Ok(Greeted { first_layer: asked.start - own.start, hello, pool });
        }
        match ranks.into_iter().flat_map(|ranks| &ranks.others).find(|(layers, _)| holds(layers)) {
            Some((_, addresses)) => Err(NoLane::Elsewhere(addresses.clone())),
            None => refused(format!(
                "the debtor's layers {asked:?} span several of the creditor's pipeline stages; use the same \
                 --pipeline-parallel-size, or --lend 0 at the creditor"
            )),
        }
    }

    /// The guard of `pool`'s memory.
    pub fn guard(&self, pool: &Arc<KvPool>) -> LoanGuard {
        LoanGuard { book: self.book.clone(), pool: pool.clone() }
    }

    /// Makes the lane of a debtor that was greeted. Each rank of a debtor has one: what an earlier
    /// one of its has under way must not land in blocks that were repaid and lent to
    /// it again, so those returned are to be closed before the debtor hears of the
    /// new one.
    pub fn open(&mut self, peer: P, Greeted { hello, pool, first_layer }: Greeted, link: L) -> Vec<(P, L)> {
        let its = |lane: &Lane<L>| (lane.hello.debtor, lane.hello.part) == (hello.debtor, hello.part);
        let earlier: Vec<P> = self.lanes.iter().filter(|(_, lane)| its(lane)).map(|(&peer, _)| peer).collect();
        let earlier = earlier.into_iter().filter_map(|peer| Some((peer, self.close(peer)?))).collect();
        let book = self.book.clone();
        let in_pool = |layer: LayerAttention| {
            let packed = hello.shape.with_heads(layer.heads.kv_heads, layer.heads.stored_head_dim());
            LayerAttention { kv: layer.kv + first_layer as usize * packed.map_or(1, |(_, n)| n as usize), ..layer }
        };
        let (layers, plan) = (hello.layers().into_iter().map(in_pool).collect(), ReadyPlan::default());
        let shape = KvShape { layers: pool.shape().layers, ..hello.shape };
        let view = if shape == *pool.shape() { pool.clone() } else { Arc::new(pool.reshaped(shape)) };
        let (placed, reached) = (BTreeMap::new(), false);
        self.lanes.insert(
            peer,
            Lane { link, hello, layers, pool, view, first_layer, book, placed, placed_revision: 0, plan, reached },
        );
        earlier
    }

    /// The lane over a connection.
    pub fn lane(&mut self, peer: P) -> Option<&mut Lane<L>> {
        self.lanes.get_mut(&peer)
    }

    /// Ends a lane.
    pub fn close(&mut self, peer: P) -> Option<L> {
        self.lanes.remove(&peer).map(|lane| lane.link)
    }
}

impl<L> Lane<L> {
    /// A message has come from the debtor; untrusted.
    pub fn message(&mut self, payload: &[u8]) -> Verdict {
        match LaneMessage::decode(payload) {
            Ok(LaneMessage::Plan(plan)) => match self.take_plan(&plan) {
                Ok(()) => Verdict::Planned,
                Err(reason) => {
                    self.plan = ReadyPlan::default();
                    Verdict::Refused { step: plan.step, reason }
                }
            },
            Ok(LaneMessage::Place(placements)) => self.place(&placements).map_or_else(Verdict::Expel, Verdict::Placed),
            // The devices may be at work on what they agreed on the first time.
            Ok(LaneMessage::Reached) if self.reached => Verdict::Expel("a device that reaches ours twice".into()),
            Ok(LaneMessage::Reached) => {
                self.reached = true;
                Verdict::Reached
            }
            Ok(LaneMessage::Store(store)) => match self.may_store(&store) {
                true => Verdict::Store(store),
                false => Verdict::Expel("a write into rBlocks that are not its".into()),
            },
            Ok(LaneMessage::Fetch(fetch)) if fetch.slot as usize >= LANDING_SLOTS => {
                Verdict::Expel("a landing slot that does not exist".into())
            }
            Ok(LaneMessage::Fetch(fetch)) => Verdict::Give(fetch),
            Ok(_) => Verdict::Expel("a message that only a creditor sends".into()),
            Err(error) => Verdict::Expel(error.to_string()),
        }
    }

    /// Publishes written blocks and enters them in the prefix cache. Returns how many.
    fn place(&mut self, placements: &[Placement]) -> Result<u64, String> {
        let (tokens, mut count, mut parts) = (self.hello.shape.block_tokens, 0, Vec::new());
        self.forget_ended_loans();
        for &Placement { loan, block, position, name } in placements {
            // The loan may have ended without the debtor's knowledge. Nobody will attend to the block.
            if self.check_loan(loan, None).is_err() {
                continue;
            }
            let position = self.hello.first_position(position);
            let runs = self.placed.entry(loan).or_default();
            let is_next =
                |record: Arc<LoanRecord>| record.blocks.get(runs.len()).is_some_and(|next| next.index == block);
            if position.checked_add(tokens).is_none()
                || !self.book.loan(loan).is_none_or(is_next) && !skips_loan_checks()
            {
                return Err(format!("rBlock {block} at position {position} is not the next of loan {}", loan.0));
            }
            runs.push(KvRun { block, position, tokens });
            count += 1;
            if self.hello.part.is_some() {
                parts.push((loan, block, name));
                continue;
            }
            match self.pool.table().publish(block, loan) {
                Ok(block) => drop(self.pool.cache().insert(name, block)),
                Err(_) if skips_loan_checks() || self.check_loan(loan, None).is_err() => {}
                Err(error) => return Err(format!("cannot place rBlock {block} under loan {}: {error}", loan.0)),
            }
        }
        if !parts.is_empty() {
            self.book.place_part(self.hello.pool_layers(), &parts);
        }
        Ok(count)
    }

    /// Validates a plan and looks up its blocks. After an error, no query of the step may be served.
    fn take_plan(&mut self, plan: &StepPlan) -> Result<(), String> {
        if plan.step <= self.plan.step {
            return Err(format!("step {} after step {}", plan.step, self.plan.step));
        }
        if plan.rows() > self.hello.max_rows as usize {
            return Err(format!("{} query rows on a lane of {}", plan.rows(), self.hello.max_rows));
        }
        if let Some(e) = plan.entries.iter().find(|e| e.rows == 0 || e.position.checked_add(e.rows).is_none()) {
            return Err(format!("{} query rows at position {}", e.rows, e.position));
        }
        let revision = self.book.ended();
        self.forget_ended_loans();
        for view in plan.entries.iter().flat_map(|entry| &entry.loans) {
            self.list_pinned(view.loan);
        }
        // Reused from step to step.
        let mut ready = std::mem::take(&mut self.plan);
        let looked_up = self.look_up(plan, &mut ready);
        ready.revision = revision;
        self.plan = ready;
        looked_up
    }

    fn forget_ended_loans(&mut self) {
        let revision = self.book.ended();
        if std::mem::replace(&mut self.placed_revision, revision) != revision && !planted(Bug::Lease) {
            self.placed.retain(|loan, runs| self.book.loan(*loan).inspect(|l| runs.truncate(l.blocks.len())).is_some());
        }
    }

    /// Lists the blocks of a loan of cached blocks, which are never placed, when a plan first names it.
    fn list_pinned(&mut self, loan: LoanId) {
        if self.placed.contains_key(&loan) || self.check_loan(loan, None).is_err() {
            return;
        }
        let Some(record) = self.book.loan(loan).filter(|record| !record.pinned_at.is_empty()) else { return };
        let (tokens, all) = (self.hello.shape.block_tokens, self.hello.instance_shape().block_tokens);
        let run = |(block, index): (&BlockRef, &u32)| KvRun {
            block: block.index,
            position: self.hello.first_position(index * all),
            tokens,
        };
        self.placed.insert(loan, record.blocks.iter().zip(&record.pinned_at).map(run).collect());
    }

    fn look_up(&self, plan: &StepPlan, ready: &mut ReadyPlan) -> Result<(), String> {
        ready.seqs.clear();
        ready.runs.clear();
        ready.loans.clear();
        let mut row = 0;
        for entry in &plan.entries {
            let first_run = ready.runs.len();
            for view in &entry.loans {
                self.check_loan(view.loan, Some(view.epoch))?;
                let placed = self.placed.get(&view.loan).map_or(&[][..], Vec::as_slice);
                let visible = match planted(Bug::Epoch) {
                    // Its former life would have had the others.
                    true => placed.len().min(view.visible as usize),
                    false => view.visible as usize,
                };
                let visible = placed.get(..visible).ok_or_else(|| {
                    format!("{visible} rBlocks asked of loan {}, {} placed", view.loan.0, placed.len())
                })?;
                let from = ready.runs.len();
                ready.runs.extend_from_slice(visible);
                ready.loans.push((view.loan, view.epoch, from..ready.runs.len()));
            }
            ready.seqs.push(AttnSeq {
                row,
                rows: entry.rows,
                position: entry.position,
                run: first_run as u32,
                runs: (ready.runs.len() - first_run) as u32,
            });
            row += entry.rows;
        }
        ready.rows = row as usize;
        ready.step = plan.step;
        ready.direct = plan.direct;
        Ok(())
    }

    /// A query has come under this header: what it asks, if it is the plan's. If not,
    /// nothing of its step is answered.
    pub fn admit(&mut self, header: &SlotHeader) -> Result<Query<'_, L>, String> {
        let layer = self.check_query(header)?;
        Ok(Query { link: &mut self.link, pool: &self.view, plan: &self.plan, layer })
    }

    /// The layer that a query is of.
    fn check_query(&self, header: &SlotHeader) -> Result<LayerAttention, String> {
        let fits = header.step == self.plan.step && header.rows as usize == self.plan.rows;
        let layer = self.layers.get(header.layer as usize).filter(|_| fits);
        layer.copied().ok_or_else(|| "a query that does not fit its step's plan".into())
    }

    /// The query under `header` was answered from the blocks of its plan: may the
    /// answer leave? A loan that ended meanwhile may have had its blocks granted to
    /// another: what was read is then worthless. Still in force now means it was all
    /// along.
    pub fn still_in_force(&self, header: &SlotHeader) -> Result<(), String> {
        self.check_query(header)?;
        if self.book.ended() == self.plan.revision {
            return Ok(());
        }
        // A loan may have shrunk by blocks that this step does not attend to.
        let kept = |loan, runs: &[KvRun]| self.book.loan(loan).is_some_and(|l| l.blocks.len() >= runs.len());
        let over = |(loan, epoch, runs): &&(LoanId, u32, Range<usize>)| {
            self.check_loan(*loan, Some(*epoch)).is_err()
                || !(kept(*loan, &self.plan.runs[runs.clone()]) || skips_loan_checks())
        };
        match self.plan.loans.iter().find(over) {
            Some((loan, ..)) => Err(format!("loan {} ended during the step", loan.0)),
            None => Ok(()),
        }
    }

    /// Are these rBlocks lent to this debtor, and none of them complete?
    fn may_store(&self, store: &Store) -> bool {
        let its = |block: &BlockIndex| self.book.writer(&self.pool, *block) == Some(self.hello.debtor);
        store.layer < self.pool.shape().layers && store.blocks.iter().all(its)
    }

    /// The layers of the debtor's model.
    pub fn layers(&self) -> &Arc<[LayerAttention]> {
        &self.layers
    }

    /// The plan at hand.
    pub fn plan(&self) -> &ReadyPlan {
        &self.plan
    }

    /// The pool that its keys are in, as kernels read it.
    pub fn view(&self) -> &Arc<KvPool> {
        &self.view
    }

    /// The shape of the debtor's rBlocks, or of its part of them.
    pub fn part_shape(&self) -> &KvShape {
        &self.hello.shape
    }

    /// The layers of the pool that hold them.
    pub fn pool_layers(&self) -> Range<usize> {
        self.first_layer as usize..(self.first_layer + self.hello.shape.layers) as usize
    }

    /// May this rBlock go home? Out of which pool.
    pub fn may_give(&self, fetch: &Fetch) -> Result<Arc<KvPool>, String> {
        self.check_loan(fetch.loan, Some(fetch.epoch))?;
        if !self.lists(fetch) {
            return Err(format!("rBlock {} was not placed under loan {}", fetch.block, fetch.loan.0));
        }
        Ok(self.pool.clone())
    }

    /// It was copied: may the copy leave?
    pub fn gave(&self, fetch: &Fetch) -> Result<(), String> {
        match self.lists(fetch) {
            true => Ok(()),
            false => Err(format!("loan {} ended meanwhile", fetch.loan.0)),
        }
    }

    fn lists(&self, fetch: &Fetch) -> bool {
        self.book.loan(fetch.loan).is_some_and(|loan| loan.blocks.iter().rev().any(|block| block.index == fetch.block))
    }

    /// Holds if a loan is this debtor's, of this pool, in that epoch, and not over.
    fn check_loan(&self, loan: LoanId, epoch: Option<u32>) -> Result<(), String> {
        let its = |terms: &Arc<LoanRecord>| terms.debtor == self.hello.debtor && Arc::ptr_eq(&terms.pool, &self.pool);
        match (self.book.loan(loan).filter(its), epoch) {
            _ if skips_loan_checks() => Ok(()),
            (None, _) => Err(format!("loan {} is not this debtor's, or is over", loan.0)),
            (Some(terms), Some(epoch)) if terms.epoch != epoch => {
                Err(format!("loan {} is in epoch {}, not {epoch}", loan.0, terms.epoch))
            }
            (Some(_), _) => Ok(()),
        }
    }
}

/// True if a planted bug makes the creditor skip its loan checks.
fn skips_loan_checks() -> bool {
    planted(Bug::Lease) || planted(Bug::Epoch)
}
