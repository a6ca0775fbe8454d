//! The turn of an engine, but for its device: between two steps it takes in what
//! the control plane and the lanes say, moves rBlocks to creditors and home, and
//! has the scheduler make a batch; after the step it counts what is valid of it.
//!
//! # Driving it
//!
//! Tell it what the control plane says (`granted`, `refused`, …), each turn call
//! [`prepare`](Turn::prepare), and carry out its [`asks`](Turn::asks). If there is
//! a [`batch`](Turn::batch) then: [`begin_step`](Turn::begin_step), compute its
//! layers, [`end_layers`](Turn::end_layers), [`complete`](Turn::complete).

use std::time::Duration;

use super::debtor::{BlockMove, Debtor, LaneState, RemotePart};
use super::doubts::Doubts;
use super::fetches::Landed;
use super::wire::{LoanView, Placement, PlanEntry};
use crate::kv::migration::Held;
use crate::kv::rblock::{BlockIndex, InstanceId, LoanId};
use crate::planted::{Bug, planted};
use crate::schedule::batch::{Batch, BatchItem, Spill};
use crate::schedule::errands::Fetch;
use crate::schedule::scheduler::{Ask, Scheduler};
use crate::schedule::sequence::{HeldLoan, SeqId};

/// How often the control plane hears what the sequences hold.
const REPORT_EVERY: Duration = Duration::from_millis(250);

/// The lanes to creditors with their driver, as a turn needs them.
pub trait Lanes {
    /// By what the driver reaches a creditor.
    type Link;

    /// What decides over them.
    fn debtor(&mut self) -> &mut Debtor<Self::Link>;
    /// Carries out what the debtor's end has ordered.
    fn carry_out(&mut self);
    /// The step attends to these parts. `streaming` are rBlocks that it fills, and that
    /// are written out while it is computed.
    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, streaming: &[BlockMove]);
    /// Waits until what streamed with the step has left.
    fn end_step(&mut self, streaming: &[BlockMove]);
    /// Writes rBlocks that are complete, and waits until they have left.
    fn write(&mut self, moves: &[BlockMove]);
    /// Asks for an rBlock to come home. False: it cannot be asked for now.
    fn fetch(&mut self, fetch: &Fetch) -> bool;
    /// Takes the rBlock that has landed under a ticket to a local block, or lets it
    /// fall. False: it is not there.
    fn land(&mut self, ticket: u64, to: Option<BlockIndex>) -> bool;
}

/// A creditor whose lane failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Who.
    pub creditor: InstanceId,
    /// Why.
    pub reason: String,
    /// No lane to it opens at all: its memory is of no use here.
    pub out_of_reach: bool,
}

/// An engine's turn. See the module's page.
pub struct Turn {
    /// Which tokens are next.
    pub scheduler: Scheduler,
    /// The step to compute, or being computed.
    pub batch: Batch,
    /// Grants whose lanes are still being opened.
    opening: Vec<(SeqId, Vec<HeldLoan>)>,
    doubts: Doubts,
    asks: Vec<Ask>,
    failed: Vec<Failure>,
    /// When the control plane is told next what the sequences hold; `None`: no moves
    /// are planned.
    report_next: Option<Duration>,
    /// Reused from turn to turn.
    spills: Vec<Spill>,
    moves: Vec<BlockMove>,
    fetches: Vec<Fetch>,
}

impl Turn {
    /// The turn of an idle engine. `plans` says that its sequences' KV is moved by
    /// plan.
    pub fn new(scheduler: Scheduler, plans: bool) -> Self {
        Self {
            scheduler,
            batch: Batch::default(),
            opening: Vec::new(),
            doubts: Doubts::default(),
            asks: Vec::new(),
            failed: Vec::new(),
            report_next: plans.then_some(Duration::ZERO),
            spills: Vec::new(),
            moves: Vec::new(),
            fetches: Vec::new(),
        }
    }

    // ---- what the control plane says ------------------------------------------------

    /// Creditors lent what was asked for. The lanes to them must be opening.
    pub fn granted(&mut self, seq: SeqId, loans: Vec<HeldLoan>) {
        self.doubts.granted(seq);
        self.opening.push((seq, loans));
    }

    /// Has a sequence loans of `creditor`, or a grant that is not handed on yet?
    pub fn borrows_from(&self, creditor: InstanceId) -> bool {
        let mut granted = self.opening.iter().flat_map(|(_, loans)| loans);
        granted.any(|loan| loan.creditor == creditor) || self.scheduler.borrows_from(creditor)
    }

    /// Nobody lends that much: whoever was avoided for a doubt is asked now.
    pub fn refused(&mut self, seq: SeqId, reason: &str) {
        tracing::debug!(seq, reason, "a loan was refused");
        match self.doubts.refused(seq) {
            Some((blocks, apart_from)) => self.asks.push(Ask::Borrow { seq, blocks, apart_from, only: None }),
            None => self.scheduler.refused(seq, reason),
        }
    }

    /// A creditor is gone, and what it held with it.
    pub fn creditor_lost(&mut self, lanes: &mut impl Lanes, creditor: InstanceId) {
        if planted(Bug::Lease) || planted(Bug::Epoch) {
            return;
        }
        lanes.debtor().close(creditor);
        lanes.carry_out();
        self.doubts.clear(creditor);
        self.drop_grants(creditor, None);
        self.scheduler.lose(creditor, None);
    }

    /// Loans ended without our doing, and what lay under them is gone.
    pub fn loans_lost(&mut self, loans: impl IntoIterator<Item = (InstanceId, LoanId)>) {
        if planted(Bug::Lease) || planted(Bug::Epoch) {
            return;
        }
        for (creditor, loan) in loans {
            self.drop_grants(creditor, Some(loan));
            self.scheduler.lose(creditor, Some(loan));
        }
    }

    // ---- what it wants of the control plane -------------------------------------------

    /// Everything asked for since the last call.
    pub fn asks(&mut self, now: Duration) -> Vec<Ask> {
        let mut asks = std::mem::take(&mut self.asks);
        for ask in self.scheduler.drain_asks() {
            tracing::debug!(?ask, "the scheduler asks");
            asks.push(match ask {
                Ask::Borrow { seq, blocks, apart_from, only: None } => {
                    let apart_from = self.doubts.ask(now, seq, blocks, apart_from);
                    Ask::Borrow { seq, blocks, apart_from, only: None }
                }
                Ask::Fail { seq, message } => Ask::Fail { seq, message: self.doubts.explain(message) },
                other => other,
            });
        }
        asks
    }

    /// What the sequences hold, and what those that wait need (rBlocks), to plan moves
    /// by before memory runs out; from time to time.
    pub fn report(&mut self, now: Duration) -> Option<(Vec<Held>, Vec<u32>)> {
        self.report_next.filter(|next| *next <= now && self.scheduler.running() > 0)?;
        self.report_next = Some(now + REPORT_EVERY);
        Some((self.scheduler.holdings(), self.scheduler.queue_needs()))
    }

    /// Creditors whose lane failed since the last call, and why: the control plane may
    /// still hear of them.
    pub fn take_failed(&mut self) -> Vec<Failure> {
        std::mem::take(&mut self.failed)
    }

    // ---- a turn -----------------------------------------------------------------------

    /// Everything before a step. How many rBlocks came home.
    pub fn prepare(&mut self, now: Duration, lanes: &mut impl Lanes) -> usize {
        self.settle_losses(now, lanes);
        self.settle_grants(lanes);
        let came = self.bring_home(lanes);
        self.make_room(now, lanes);
        self.scheduler.next_batch(&mut self.batch);
        came
    }

    /// Tells the creditors what the batch attends to.
    pub fn begin_step(&mut self, lanes: &mut impl Lanes) {
        self.moves.clear();
        self.moves.extend(self.batch.spills.iter().map(block_move));
        let parts = self.batch.items.iter().flat_map(|item| remote_parts(&self.scheduler, item));
        lanes.begin_step(parts, &self.moves);
    }

    /// The step's layers were computed, or failed: takes in who was lost meanwhile.
    pub fn end_layers(&mut self, now: Duration, lanes: &mut impl Lanes) {
        lanes.end_step(&self.moves);
        self.settle_losses(now, lanes);
    }

    /// The step counts, but for what a loss has undone, which leaves the batch.
    pub fn complete(&mut self, lanes: &mut impl Lanes) {
        self.scheduler.complete(&mut self.batch);
        lanes.debtor().place(self.batch.spills.iter().map(block_move));
    }

    /// Ends it: gives back what was granted and is not used yet.
    pub fn give_up_grants(&mut self) {
        self.asks.extend(self.opening.drain(..).flat_map(|(_, loans)| loans).map(Ask::Repay));
    }

    /// Grants whose lanes are still being opened, which only polling notices.
    pub fn is_opening(&self) -> bool {
        !self.opening.is_empty()
    }

    /// Takes in which creditors' lanes have failed. Their loans count as lost and are
    /// repaid: such a creditor may be alive.
    fn settle_losses(&mut self, now: Duration, lanes: &mut impl Lanes) {
        for (creditor, reason) in lanes.debtor().take_lost() {
            let out_of_reach = lanes.debtor().is_out_of_reach(creditor);
            self.doubts.lane_failed(now, creditor, out_of_reach.then(|| reason.clone()));
            self.scheduler.lose(creditor, None);
            self.failed.push(Failure { creditor, reason, out_of_reach });
        }
    }

    /// Hands on the grants whose lanes are all open.
    fn settle_grants(&mut self, lanes: &mut impl Lanes) {
        for (seq, loans) in std::mem::take(&mut self.opening) {
            let mut is = |loan: &&HeldLoan, state| lanes.debtor().state(loan.creditor) == state;
            if let Some(creditor) = loans.iter().find(|l| is(l, LaneState::Absent)).map(|l| l.creditor) {
                self.asks.extend(loans.into_iter().map(Ask::Repay));
                self.scheduler.refused(seq, &format!("no lane to creditor {creditor}"));
            } else if loans.iter().all(|l| is(&l, LaneState::Open)) {
                loans.iter().for_each(|loan| self.doubts.clear(loan.creditor));
                self.scheduler.granted(seq, loans);
            } else {
                self.opening.push((seq, loans));
            }
        }
    }

    /// Refuses the grants whose lanes are still being opened and that have part in a
    /// creditor's loans, or the one given, which are lost.
    fn drop_grants(&mut self, creditor: InstanceId, loan: Option<LoanId>) {
        for (seq, loans) in std::mem::take(&mut self.opening) {
            if loans.iter().any(|l| l.is(creditor, loan)) {
                self.asks.extend(loans.into_iter().map(Ask::Repay));
                self.scheduler.refused(seq, &format!("creditor {creditor} was lost"));
            } else {
                self.opening.push((seq, loans));
            }
        }
    }

    /// Takes rBlocks in that have come home by plan, and asks for more; how many came.
    fn bring_home(&mut self, lanes: &mut impl Lanes) -> usize {
        let mut came = 0;
        for landed in lanes.debtor().take_landed() {
            let (ticket, here) = match landed {
                Landed::Here(ticket) => {
                    let to = self.scheduler.landing(ticket);
                    (ticket, lanes.land(ticket, to) && to.is_some())
                }
                Landed::Refused(ticket) => (ticket, false),
            };
            came += usize::from(here);
            self.scheduler.landed(ticket, here);
        }
        self.scheduler.next_fetches(|creditor| lanes.debtor().landing_slots(creditor), &mut self.fetches);
        for fetch in &self.fetches {
            if !lanes.fetch(fetch) {
                self.scheduler.landed(fetch.ticket, false);
            }
        }
        came
    }

    /// Moves rBlocks to creditors between two steps, where memory is short.
    fn make_room(&mut self, now: Duration, lanes: &mut impl Lanes) {
        self.scheduler.plan_moves(&mut self.spills);
        if self.spills.is_empty() {
            return;
        }
        self.moves.clear();
        self.moves.extend(self.spills.iter().map(block_move));
        lanes.write(&self.moves);
        self.settle_losses(now, lanes);
        self.scheduler.moved(&mut self.spills);
        lanes.debtor().place(self.spills.iter().map(block_move));
    }
}

fn block_move(spill: &Spill) -> BlockMove {
    BlockMove {
        creditor: spill.creditor,
        local: spill.local.index,
        placement: Placement { loan: spill.loan, block: spill.block, position: spill.position, tokens: spill.tokens },
    }
}

/// The parts of a batch item's KV that lie with creditors, one a creditor.
fn remote_parts(scheduler: &Scheduler, item: &BatchItem) -> Vec<RemotePart> {
    let mut parts: Vec<RemotePart> = Vec::new();
    let loans = scheduler.get(item.seq).into_iter().flat_map(|s| s.loans.iter().chain(s.help.loans()));
    for held in loans.filter(|l| l.placed > 0) {
        let view = LoanView { loan: held.loan, epoch: held.epoch, visible: held.placed as u32 };
        match parts.iter_mut().find(|p| p.creditor == held.creditor) {
            Some(part) => part.entry.loans.push(view),
            None => parts.push(RemotePart {
                creditor: held.creditor,
                rows: item.rows.clone(),
                entry: PlanEntry { rows: item.rows.len() as u32, position: item.position, loans: vec![view] },
            }),
        }
    }
    parts
}
