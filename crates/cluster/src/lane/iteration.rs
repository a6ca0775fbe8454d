//! An engine's iteration without its device. Between two steps it applies what the control plane and the lanes report,
//! moves rBlocks, and has the scheduler fill a batch; after the step it records the valid part of it.
//! The [step loop](crate::step_loop) drives it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use distkv_kv::rblock::{InstanceId, LoanId};

use super::debtor::{BlockMove, Debtor, LaneState, RemotePart};
use super::error::LaneError;
use super::exchange::Lane;
use super::moves::Moves;
use super::wire::{LoanView, Placement, PlanEntry};
use crate::control::controller::{Input, Report};
use crate::control::offers::Exchanges;
use crate::control::row::Backlog;
use crate::transfer::Move;
use distkv_schedule::batch::{Batch, BatchItem, BlockWrite};
use distkv_schedule::block_table::HeldLoan;
use distkv_schedule::halves::intersect;
use distkv_schedule::interface::{Action, Event, Outstanding};
use distkv_schedule::planted::{Bug, planted};
use distkv_schedule::scheduler::Scheduler;
use distkv_schedule::sequence::SeqId;

/// Interval between [`Report`]s.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// How long an action waits for creditors to acknowledge earlier placements.
const PLACEMENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The lanes to creditors together with their I/O driver.
pub trait Lanes {
    /// The driver's end of a lane: its connection and its buffers.
    type End;

    fn debtor(&mut self) -> &mut Debtor<Self::End>;
    /// Executes the debtor's pending orders.
    fn execute_actions(&mut self);
    /// Starts a step that attends to `parts`. The `streaming` blocks are written out as the step computes them.
    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, streaming: &[BlockMove]);
    /// Waits until the step's `streaming` blocks have left.
    fn end_step(&mut self, streaming: &[BlockMove]);
    /// Writes complete rBlocks, and waits until they have left.
    fn write(&mut self, moves: &[BlockMove]);
    /// Calls [`Debtor::place`].
    fn place(&mut self, moves: &[BlockMove]);
    /// A count that [`is_acknowledged`](Self::is_acknowledged) accepts once creditors have all placements so far.
    fn placements(&mut self) -> u64 {
        self.debtor().placements()
    }
    fn is_acknowledged(&mut self, placements: u64) -> bool {
        self.debtor().is_acknowledged(placements)
    }
}

/// A creditor whose lane failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub creditor: InstanceId,
    pub reason: LaneError,
    /// No lane to it can be opened, so its memory is of no use to this instance.
    pub out_of_reach: bool,
    /// Requests had borrowed from it. An idle lane also fails when its creditor leaves in good order.
    pub was_in_use: bool,
}

impl Failure {
    /// The controller's input, unless the debtor itself has ended the lane.
    pub fn input(&self) -> Option<Input<'static>> {
        let creditor = self.creditor;
        let reason = self.reason.to_string();
        let is_final = self.out_of_reach;
        (self.reason != LaneError::Aborted).then_some(Input::CreditorFailed { creditor, reason, is_final })
    }
}

/// An action for the control plane that must not overtake placements, which travel on the lanes. A loan that ended
/// first would leave its last blocks unnamed, and a pin would not find them.
struct Ordered {
    action: Action,
    /// The [`Lanes::placements`] count to wait for.
    after: u64,
    deadline: Duration,
}

pub struct Iteration {
    pub scheduler: Scheduler,
    /// The step to compute, or being computed.
    pub batch: Batch,
    /// Grants whose lanes are still being opened.
    opening: Vec<(SeqId, Vec<HeldLoan>)>,
    /// What each creditor has done since the last report.
    exchanges: BTreeMap<InstanceId, Exchanges>,
    migrations: Moves,
    has_fetched: bool,
    actions: Vec<Action>,
    ordered: VecDeque<Ordered>,
    failed: Vec<Failure>,
    next_report: Duration,
    /// Scratch space.
    writes: Vec<BlockWrite>,
    moves: Vec<BlockMove>,
}

impl Iteration {
    pub fn new(scheduler: Scheduler) -> Self {
        Self {
            scheduler,
            batch: Batch::default(),
            opening: Vec::new(),
            exchanges: BTreeMap::new(),
            migrations: Moves::default(),
            has_fetched: false,
            actions: Vec::new(),
            ordered: VecDeque::new(),
            failed: Vec::new(),
            next_report: Duration::ZERO,
            writes: Vec::new(),
            moves: Vec::new(),
        }
    }

    // ---- events from the control plane ------------------------------------------------

    /// The caller must have started to open the lanes to the loans' creditors.
    pub fn granted(&mut self, seq: SeqId, loans: Vec<HeldLoan>) {
        self.opening.push((seq, loans));
    }

    /// True if a sequence, or a grant that waits for its lanes, has a loan from `creditor`.
    pub fn borrows_from(&self, creditor: InstanceId) -> bool {
        let held = self.scheduler.admitted().iter().flat_map(|sequence| sequence.blocks.full.loans());
        self.opening.iter().flat_map(|(_, loans)| loans).chain(held).any(|loan| loan.creditor == creditor)
    }

    pub fn refused(&mut self, seq: SeqId, reason: &str) {
        tracing::debug!(seq, reason, "a loan was refused");
        self.scheduler.handle(Event::Refused(seq, reason));
    }

    pub fn creditor_lost(&mut self, lanes: &mut impl Lanes, creditor: InstanceId) {
        if planted(Bug::Lease) || planted(Bug::Epoch) {
            return;
        }
        lanes.debtor().close(creditor);
        lanes.execute_actions();
        self.drop_grants(creditor, None);
        self.scheduler.handle(Event::Lost(creditor, None));
    }

    pub fn loans_lost(&mut self, loans: impl IntoIterator<Item = (InstanceId, LoanId)>) {
        if planted(Bug::Lease) || planted(Bug::Epoch) {
            return;
        }
        for (creditor, loan) in loans {
            self.drop_grants(creditor, Some(loan));
            self.scheduler.handle(Event::Lost(creditor, Some(loan)));
        }
    }

    // ---- outputs ----------------------------------------------------------------------

    /// The actions that are ready to be executed, in order.
    pub fn actions(&mut self, now: Duration, lanes: &mut impl Lanes) -> Vec<Action> {
        let mut ready = Vec::new();
        for action in self.actions.drain(..).chain(self.scheduler.poll_actions()) {
            let after = match action {
                Action::Load(_) | Action::Ring(_) | Action::Scores { .. } | Action::Fail { .. } => {
                    ready.push(action);
                    continue;
                }
                Action::Claim(_) | Action::RequestReport | Action::Borrow { .. } => 0,
                Action::Pin { .. } | Action::Shrink { .. } | Action::Repay { .. } => lanes.placements(),
            };
            self.ordered.push_back(Ordered { action, after, deadline: now + PLACEMENT_TIMEOUT });
        }
        let due =
            self.ordered.iter().take_while(|next| lanes.is_acknowledged(next.after) || next.deadline <= now).count();
        ready.extend(self.ordered.drain(..due).map(|ordered| ordered.action));
        ready
    }

    /// The migrations to start, each with the id to pass to [`migrated`](Self::migrated).
    pub fn take_migrations(&mut self) -> Vec<(u64, Move)> {
        std::mem::take(&mut self.migrations.new)
    }

    /// A migration's transfer has ended. `found` says for each of its blocks whether it has arrived.
    pub fn migrated(&mut self, id: u64, found: Vec<bool>) {
        self.migrations.handle_finished(id, found, &mut self.scheduler);
    }

    /// For an engine that ends: gives back the grants that are not in use yet, and returns all remaining actions.
    pub fn last_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.opening).iter().for_each(|(_, loans)| self.repay(loans));
        let ordered = self.ordered.drain(..).map(|ordered| ordered.action);
        ordered.chain(self.actions.drain(..)).chain(self.scheduler.poll_actions()).collect()
    }

    /// The report for the control plane, if one is due.
    pub fn report(&mut self, now: Duration) -> Option<Report> {
        if now < self.next_report || self.scheduler.admitted().is_empty() && self.exchanges.is_empty() {
            return None;
        }
        self.next_report = now + REPORT_INTERVAL;
        let exchanges = std::mem::take(&mut self.exchanges).into_iter().collect();
        Some(Report { demand: self.scheduler.demand(), exchanges })
    }

    /// The work that this engine has accepted, without a prefill model.
    pub fn backlog(&self) -> Backlog {
        let Outstanding { prefill_rows, prefill_pairs, keys } = self.scheduler.outstanding();
        let remote_wait_us = (self.scheduler.remote_wait_ns() / 1e3) as u32;
        let max_running = self.scheduler.max_sequences().try_into().ok();
        let background = self.scheduler.background();
        Backlog { prefill_rows, prefill_pairs, keys, max_running, remote_wait_us, prefill: None, background }
    }

    /// Creditors whose lane failed since the last call. The control plane may still consider them alive. Tell it before
    /// the next [`actions`](Self::actions), or those may ask the same creditors again.
    pub fn take_failed(&mut self) -> Vec<Failure> {
        std::mem::take(&mut self.failed)
    }

    /// True if progress depends on something that only polling notices.
    pub fn needs_polling(&self) -> bool {
        !self.opening.is_empty() || !self.ordered.is_empty() || self.scheduler.needs_polling()
    }

    // ---- a step -----------------------------------------------------------------------

    /// Does everything that precedes a step.
    pub fn prepare(&mut self, now: Duration, lanes: &mut impl Lanes) {
        self.apply_losses(lanes);
        self.apply_grants(lanes);
        self.has_fetched = self.migrations.advance(lanes.debtor().config.instance, &mut self.scheduler) > 0;
        self.spill(lanes);
        self.scheduler.poll_batch(now, &mut self.batch);
    }

    /// True if rBlocks have come home just before the current step, or leave during it.
    pub fn has_migrated(&self) -> bool {
        self.has_fetched || !self.batch.writes.is_empty()
    }

    /// Begins one of the batch's [steps of the prediction head](Batch::head_steps). End it with [`Lanes::end_step`]. A
    /// creditor that is lost meanwhile invalidates the batch's own step, as if it were lost there.
    pub fn begin_head_step(&self, index: usize, lanes: &mut impl Lanes) {
        let step = &self.batch.head_steps[index];
        let attending = step.items.iter().filter(|item| !item.logits.is_empty());
        let parts = attending.flat_map(|item| remote_parts(&self.scheduler, item, 0, &(0..step.decoding)));
        lanes.begin_step(parts, &[]);
    }

    pub fn begin_step(&mut self, lanes: &mut impl Lanes) {
        set_moves(&mut self.moves, &self.batch.writes);
        let Self { batch, scheduler, .. } = &*self;
        let parts = batch.half_rows().zip(0..).flat_map(|(rows, half)| {
            batch.items.iter().flat_map(move |item| remote_parts(scheduler, item, half, &rows))
        });
        lanes.begin_step(parts, &self.moves);
    }

    /// The step's layers were computed, or failed. Applies the losses that occurred meanwhile.
    pub fn end_layers(&mut self, lanes: &mut impl Lanes) {
        lanes.end_step(&self.moves);
        self.apply_losses(lanes);
    }

    /// Records the step. Items that a loss has invalidated leave the batch.
    pub fn complete(&mut self, lanes: &mut impl Lanes) {
        self.scheduler.complete(&mut self.batch);
        self.count_exchanges(lanes.debtor());
        set_moves(&mut self.moves, &self.batch.writes);
        lanes.place(&self.moves);
    }

    fn count_exchanges<L>(&mut self, debtor: &Debtor<L>) {
        if debtor.is_local() {
            return;
        }
        let block_tokens = u64::from(debtor.config.shape.block_tokens);
        for (creditor, (rows, blocks, ns)) in debtor.lanes().filter_map(|(at, lane)| Some((at, lane.timed_step()?))) {
            let sum = self.exchanges.entry(creditor).or_default();
            sum.steps += 1;
            sum.rows += rows;
            sum.keys += blocks * block_tokens;
            sum.reply_ns += ns;
        }
        let new = self.batch.items.iter().filter(|item| !item.fills_gap).filter_map(|it| self.scheduler.get(it.seq));
        let loans = new.filter(|s| s.progress.is_past_its_losses()).flat_map(|s| s.blocks.full.loans());
        for loan in loans.filter(|loan| debtor.lane(loan.creditor).is_some_and(Lane::is_used)) {
            self.exchanges.entry(loan.creditor).or_default().has_progressed = true;
        }
    }

    /// Tells the scheduler which lanes have failed.
    pub fn apply_losses(&mut self, lanes: &mut impl Lanes) {
        for (creditor, reason) in lanes.debtor().take_lost() {
            let out_of_reach = lanes.debtor().is_out_of_reach(creditor);
            let was_in_use = self.borrows_from(creditor);
            self.exchanges.remove(&creditor);
            self.scheduler.handle(Event::Lost(creditor, None));
            self.failed.push(Failure { creditor, reason, out_of_reach, was_in_use });
        }
    }

    /// Passes the grants whose lanes are all open to the scheduler.
    fn apply_grants(&mut self, lanes: &mut impl Lanes) {
        for (seq, loans) in std::mem::take(&mut self.opening) {
            let mut is = |loan: &&HeldLoan, state| lanes.debtor().state(loan.creditor) == state;
            if let Some(creditor) = loans.iter().find(|loan| is(loan, LaneState::Absent)).map(|loan| loan.creditor) {
                self.repay(&loans);
                self.scheduler.handle(Event::Refused(seq, &format!("no lane to creditor {creditor}")));
            } else if loans.iter().all(|loan| is(&loan, LaneState::Open)) {
                self.scheduler.handle(Event::Granted(seq, loans));
            } else {
                self.opening.push((seq, loans));
            }
        }
    }

    /// Treats the pending grants that include a lost loan as refused.
    fn drop_grants(&mut self, creditor: InstanceId, loan: Option<LoanId>) {
        for (seq, loans) in std::mem::take(&mut self.opening) {
            if loans.iter().any(|held| held.is(creditor, loan)) {
                self.repay(&loans);
                self.scheduler.handle(Event::Refused(seq, &format!("creditor {creditor} was lost")));
            } else {
                self.opening.push((seq, loans));
            }
        }
    }

    fn repay(&mut self, loans: &[HeldLoan]) {
        self.actions.extend(loans.iter().map(|held| Action::Repay { creditor: held.creditor, loan: held.loan }));
    }

    /// Moves rBlocks to creditors if local memory is short.
    fn spill(&mut self, lanes: &mut impl Lanes) {
        self.scheduler.poll_spills(&mut self.writes);
        if self.writes.is_empty() {
            return;
        }
        set_moves(&mut self.moves, &self.writes);
        lanes.write(&self.moves);
        self.apply_losses(lanes);
        self.scheduler.written(&mut self.writes);
        set_moves(&mut self.moves, &self.writes);
        lanes.place(&self.moves);
        self.apply_losses(lanes);
    }
}

/// Calls `feed` with the controller's input for an action.
///
/// # Panics
///
/// For [`Action::Load`], [`Action::Ring`] and [`Action::Fail`], which do not concern the control plane.
pub fn with_control_input(action: Action, feed: impl FnOnce(Input<'_>)) {
    match action {
        Action::Borrow { seq, blocks, avoid, only, host_tiers } => {
            feed(Input::Borrow { request: seq, blocks: blocks as u32, avoid: &avoid, only, host_tiers });
        }
        Action::Pin { seq, wanted, creditors } => feed(Input::Pin { request: seq, wanted, creditors }),
        Action::Shrink { creditor, loan, keep } => feed(Input::ShrinkLoan { creditor, loan, keep: keep as u32 }),
        Action::Repay { creditor, loan } => feed(Input::RepayLoan { creditor, loan }),
        Action::Claim(claim) => feed(Input::Claim(claim)),
        Action::RequestReport => feed(Input::RepeatSlack),
        Action::Load(_) | Action::Ring(_) | Action::Scores { .. } | Action::Fail { .. } => {
            panic!("{action:?} is not for the control plane")
        }
    }
}

fn set_moves(moves: &mut Vec<BlockMove>, writes: &[BlockWrite]) {
    moves.clear();
    moves.extend(writes.iter().map(|&BlockWrite { creditor, local, loan, block, position, name, .. }| BlockMove {
        creditor,
        local: local.index,
        placement: Placement { loan, block, position, name },
    }));
}

/// The remote KV of a batch item's rows in one half of the step, one part per creditor.
fn remote_parts(scheduler: &Scheduler, item: &BatchItem, half: u8, half_rows: &Range<u32>) -> Vec<RemotePart> {
    let mut parts: Vec<RemotePart> = Vec::new();
    let Some(rows) = intersect(&item.rows, half_rows) else { return parts };
    let position = item.position + (rows.start - item.rows.start);
    let Some(s) = scheduler.get(item.seq) else { return parts };
    for held in s.blocks.full.loans().iter().filter(|loan| loan.attends()) {
        let view = LoanView { loan: held.loan, epoch: held.epoch, visible: held.placed as u32 };
        match parts.iter_mut().find(|part| part.creditor == held.creditor) {
            Some(part) => part.entry.loans.push(view),
            None => parts.push(RemotePart {
                creditor: held.creditor,
                half,
                rows: rows.start - half_rows.start..rows.end - half_rows.start,
                entry: PlanEntry { rows: rows.len() as u32, position, loans: vec![view] },
                held: if s.blocks.local.is_sparse() { s.blocks.full.held_by(held.creditor) } else { Vec::new() },
            }),
        }
    }
    parts
}
