//! The scheduler: owns the admitted sequences, and drives the other parts of this module.
//!
//! Each iteration, the engine calls [`plan_spills`](Scheduler::plan_spills) and [`written`](Scheduler::written), then
//! [`next_batch`](Scheduler::next_batch), and executes the [`Action`]s. After enqueueing the step it calls
//! [`complete`](Scheduler::complete), and [`commit`](Scheduler::commit) once the device has finished the step.
//!
//! A sequence is admitted when its prompt fits, locally or partly at creditors. When decoding sequences outgrow the
//! pool, blocks of the largest move to a creditor. Only if nobody lends is a sequence preempted.

mod queries;

use std::ops::Range;
use std::time::Duration;

use super::admission::{self, Admission};
use super::batch::{Batch, BatchItem, Batcher, BlockWrite};
use super::block_table::HeldLoan;
use super::claims::{self, Verdict};
use super::cooperative::helper::{HELPED, Helper};
use super::cooperative::runner::Runner;
use super::cooperative::wire::{Body, Message};
use super::interface::{Action, Claim, Counters, Lendable, SchedulerConfig, SharePrompts};
use super::loads::Loads;
use super::locate::{AnnounceOnly, Locator};
use super::memory::Memory;
use super::migration::{self, Fetch, Migrations};
use super::queue::Queue;
use super::sequence::{NewSequence, Pending, SeqId, Sequence, Stage};
use super::{borrowing, halves, recovery, sharing, speculation};
use crate::kv::groups::LocalGroups;
use crate::kv::migration::{Held, Migration};
use crate::kv::name::{BlockHash, Chain, Salt};
use crate::kv::rblock::{BlockIndex, InstanceId, LoanId};
use crate::kv::step::CHOSEN;
use crate::kv::tiers::{Loaded, Tiers};
use crate::planted::{Bug, planted};

pub struct Scheduler {
    config: SchedulerConfig,
    fingerprint: Vec<u8>,
    /// In order of admission.
    admitted: Vec<Sequence>,
    /// With stages: the detached sequences whose memory is about to be released.
    detached: Vec<SeqId>,
    queue: Queue,
    memory: Memory,
    admission: Admission,
    loads: Loads,
    batcher: Batcher,
    migrations: Migrations,
    /// This instance's two possible roles in a ring.
    runner: Runner,
    helper: Helper,
    counters: Counters,
    /// The sequence whose pin request is in flight, and when it was made.
    pin_started: Option<(SeqId, Duration)>,
    /// The claim that the control plane was last given.
    claim: Option<Claim>,
    /// The last batch was empty only because a lone sequence has yet to borrow or spill.
    retries: bool,
}

fn can_rewind(s: &Sequence) -> bool {
    s.rewinds && s.pending.is_none() && s.flight.is_empty()
}

impl std::fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut f = f.debug_struct("Scheduler");
        f.field("queue", &self.queue).field("admitted", &self.admitted).field("lendable", &self.memory.cluster);
        f.field("blocked", &self.memory.blocked).finish_non_exhaustive()
    }
}

impl Scheduler {
    /// `fingerprint` identifies the model in block names.
    pub fn new(config: SchedulerConfig, tiers: Tiers, fingerprint: &[u8], locator: Box<dyn Locator>) -> Self {
        assert!(config.max_sequences <= config.max_logits && config.chunk_rows <= config.max_rows);
        Self {
            config,
            fingerprint: fingerprint.to_vec(),
            admitted: Vec::new(),
            detached: Vec::new(),
            queue: Queue::default(),
            memory: Memory::new(tiers.main.clone(), config.chunk_rows),
            admission: Admission::new(tiers, locator, config.max_sequences),
            loads: Loads::default(),
            batcher: Batcher::new(config),
            migrations: Migrations::new(config.move_blocks),
            runner: Runner::new(config, fingerprint),
            helper: Helper::new(fingerprint, config.chunk_rows),
            counters: Counters::default(),
            pin_started: None,
            claim: None,
            retries: false,
        }
    }

    /// If set, KV is attended to remotely only for lack of memory, because that changes the order of sums.
    pub fn batch_invariant(mut self, enabled: bool) -> Self {
        self.memory.batch_invariant = enabled;
        self
    }

    pub fn local_groups(mut self, groups: impl Into<LocalGroups>) -> Self {
        self.memory.groups = groups.into();
        self
    }

    /// For a pipeline-parallel instance: up to `count` steps are in flight, which every stage computes in order.
    ///
    /// [`complete`](Self::complete) a step after the first stage. After the last, call
    /// [`discard_invalid`](Self::discard_invalid), [`commit`](Self::commit) and [`push_token`](Self::push_token), oldest
    /// step first, and not between `next_batch` and `complete`. With several stages, tokens are never
    /// [expected](Self::expect_token), and prompts have no helpers.
    pub fn stages(mut self, count: usize) -> Self {
        assert!(count > 0, "an instance has at least one stage");
        self.batcher.chunk.stages = count;
        if count > 1 { self.without_helpers() } else { self }
    }

    /// The main pool is all the memory there is: nothing is borrowed, pinned, migrated or loaded, not even from this
    /// node's other tiers.
    pub fn local_only(mut self) -> Self {
        (self.memory.local_only, self.memory.cluster) = (true, Lendable::default());
        self.admission.tiers = Tiers::single(self.memory.pool.clone());
        self.admission.locator = Box::new(AnnounceOnly(self.admission.locator));
        self.without_helpers()
    }

    fn without_helpers(mut self) -> Self {
        self.config.share_prompts = SharePrompts::Off;
        Self { runner: Runner::new(self.config, &self.fingerprint), ..self }
    }

    // ---- sequences ------------------------------------------------------------------

    pub fn add(&mut self, new: NewSequence) {
        let size = self.memory.pool.shape().block_tokens as usize;
        let salt = if planted(Bug::IgnoreSalt) { Salt::NONE } else { new.salt };
        let mut s =
            Sequence::new(new, Chain::new(BlockHash::root(&self.fingerprint, salt), size), size, self.memory.groups);
        s.flight.staged = self.batcher.chunk.stages > 1;
        s.expected_hits = self.admission.expected_hits(&s);
        let id = s.id;
        self.queue.waiting.push_back(s);
        if self.memory.blocked && self.queue.head(&self.admitted).is_some_and(|head| head.id == id) {
            self.memory.blocked = false;
        }
    }

    /// Removes a sequence and releases its memory.
    pub fn remove(&mut self, seq: SeqId) -> Option<Sequence> {
        let mut s = self.detach(seq)?;
        self.release(&mut s);
        Some(s)
    }

    /// Removes a sequence but keeps its memory until [`release`](Self::release): a step may still be writing to it.
    pub fn detach(&mut self, seq: SeqId) -> Option<Sequence> {
        let s = match self.index_of(seq) {
            Some(index) => self.admitted.remove(index),
            None => self.queue.remove(seq)?,
        };
        self.detached.extend((s.flight.staged && s.stage != Stage::Queued).then_some(seq));
        self.admission.announce(&self.queue, &self.admitted, &self.memory);
        Some(s)
    }

    pub fn release(&mut self, s: &mut Sequence) {
        self.migrations.cancel_fetches(&self.memory, |fetch| fetch.seq == s.id);
        self.runner.fail(s.id);
        self.detached.retain(|seq| *seq != s.id);
        self.memory.release(s);
    }

    /// Looks up an admitted sequence.
    pub fn get(&self, seq: SeqId) -> Option<&Sequence> {
        self.admitted.iter().find(|s| s.id == seq)
    }

    pub fn admitted(&self) -> &[Sequence] {
        &self.admitted
    }

    /// Appends a generated token, in place of the placeholder from [`expect_token`](Self::expect_token) if any.
    pub fn push_token(&mut self, seq: SeqId, token: u32) {
        if let Some(s) = self.admitted.iter_mut().find(|s| s.id == seq) {
            if s.awaits_token() {
                s.tokens.pop();
            }
            s.tokens.push(token);
            s.proposal.clear();
        }
    }

    /// Appends a placeholder for the token that the device is sampling from this row of logits, so that the next step
    /// can be scheduled before the host knows the token. Push the real token before that step is completed.
    pub fn expect_token(&mut self, seq: SeqId, logits: u32) {
        self.push_token(seq, CHOSEN | logits);
    }

    fn index_of(&self, seq: SeqId) -> Option<usize> {
        self.admitted.iter().position(|s| s.id == seq)
    }

    // ---- a step ---------------------------------------------------------------------

    /// Selects blocks to write to creditors before the next step. Write them, then call [`written`](Self::written).
    pub fn plan_spills(&mut self, writes: &mut Vec<BlockWrite>) {
        writes.clear();
        borrowing::plan_spills(&mut self.admitted, &mut self.memory, writes);
    }

    /// The blocks have reached their creditors. Removes the writes whose loan was lost meanwhile.
    pub fn written(&mut self, writes: &mut Vec<BlockWrite>) {
        self.memory.place(&mut self.admitted, writes);
    }

    /// Fills `batch` with the next step, or leaves it empty if nothing can be computed now.
    pub fn next_batch(&mut self, now: Duration, batch: &mut Batch) {
        self.retries = false;
        self.fill(now, batch);
        let claim = claims::current(&self.queue, &self.admitted, &self.memory);
        if std::mem::replace(&mut self.claim, claim) != claim {
            self.memory.actions.push(Action::Claim(claim));
        }
    }

    fn fill(&mut self, now: Duration, batch: &mut Batch) {
        let may_restart =
            |s: &Sequence| !s.flight.is_empty() && s.short || s.awaits_token() && (s.short || !s.gaps.is_empty());
        if self.admitted.iter().any(may_restart) {
            // The sequence may have to restart, for which its last step must have finished.
            return batch.clear();
        }
        let is_plain = self.memory.groups.count() == 0 && self.batcher.chunk.stages == 1 && !self.memory.local_only;
        let may_help = is_plain && !self.memory.batch_invariant && !self.runner.is_active();
        let is_idle = self.admitted.is_empty() && self.queue.iter().next().is_none() && self.queue.deferred.is_empty();
        if let Some(s) = self.helper.advance(now, may_help && is_idle, &mut self.memory) {
            self.batcher.fill(batch, std::slice::from_mut(s), &self.queue, &self.memory);
            batch.turn = self.helper.turn();
            return;
        }
        if self.helper.sequence().is_some() {
            return batch.clear();
        }
        self.displace();
        self.counters.preemptions += u64::from(claims::preempt_backfill(&self.queue, &mut self.admitted, &self.memory));
        loop {
            self.recover();
            self.admission.admit(now, &mut self.queue, &mut self.admitted, &mut self.memory);
            self.memory.pool.cache().set_demand(self.promised());
            self.loads.advance(now, &mut self.admitted, &mut self.memory, &mut self.admission);
            if self.admitted.iter().any(can_rewind) {
                continue;
            }
            let (rows, locator) = (self.batcher.prefill_rows, &*self.admission.locator);
            self.runner.advance(now, rows, &mut self.admitted, locator, &mut self.memory);
            sharing::pin_shares(&mut self.admitted, &mut self.memory);
            self.batcher.fill(batch, &mut self.admitted, &self.queue, &self.memory);
            batch.turn = self.runner.turn(&self.admitted);
            // Each of these may free memory or make progress possible.
            let waits = |s: &Sequence| {
                s.pending.is_some()
                    || s.loading.is_some()
                    || s.awaits_helpers
                    || s.remaining() == 0
                    || s.awaits_token()
                    || !s.flight.is_empty()
            };
            let frees_memory = self.loads().next().is_some() || !self.detached.is_empty();
            if !batch.is_empty() || self.admitted.iter().any(waits) || frees_memory || !self.preempt(now) {
                break;
            }
        }
        halves::split(batch, self.config.split_steps, &self.admitted, &*self.admission.locator);
        self.counters.split_steps += u64::from(batch.halves.is_some());
        self.migrations.send(batch, &mut self.admitted, &mut self.memory);
        self.admission.announce(&self.queue, &self.admitted, &self.memory);
        self.time_pins(now);
        admission::count_hits(&mut self.admitted, &self.memory, &mut self.counters);
    }

    /// Frees a place in a full batch if the head of the queue has a better claim to it. The displaced sequence leaves
    /// once its last step has finished, and resumes from the prefix cache. One with loans is too costly to displace.
    fn displace(&mut self) {
        let is_full = self.admitted.len() >= self.config.max_sequences;
        if !is_full || self.queue.waiting.is_empty() || self.admitted.iter().any(|s| s.rewinds) {
            return;
        }
        let shares = self.queue.shares(&self.admitted);
        let Some(head) = self.queue.waiting.head(&shares) else { return };
        let yields = |s: &Sequence| {
            shares.outranks(head.flow, s.flow) && s.is_runnable() && !s.short && s.table.loans().is_empty()
        };
        if let Some(index) = shares.weakest(&self.admitted, yields) {
            tracing::debug!(seq = self.admitted[index].id, by = head.id, "preempted for a place in the batch");
            self.admitted[index].rewinds = true;
            self.counters.preemptions += 1;
        }
    }

    /// Requeues the sequences that must be rewound, and finds memory for those that lost some.
    fn recover(&mut self) {
        while let Some(index) = self.admitted.iter().rposition(can_rewind) {
            let s = &mut self.admitted[index];
            if s.hits.is_none() && s.short {
                self.restart(index);
            } else {
                // The next lookup finds the blocks that were loaded.
                self.memory.name_blocks(s, 0..s.scheduled / s.table.block_tokens());
                self.requeue(index);
                self.memory.blocked = false;
            }
        }
        let needs_memory = |s: &Sequence| s.short && s.stage == Stage::Running && s.pending.is_none();
        while let Some(index) = self.admitted.iter().position(needs_memory) {
            let (available, alone) = (self.memory.available(&self.admitted), self.admitted.len() == 1);
            let s = &mut self.admitted[index];
            // With replicas, an earlier turn left a second copy of the pinned blocks, which a new lookup finds.
            let look_up_again = s.lost_pins && self.config.replicas > 1;
            if look_up_again || !recovery::replace_memory(s, available, alone, &mut self.memory) {
                self.restart(index);
            }
        }
    }

    /// Called when no admitted sequence has memory for its next token. Returns false if nothing changed.
    fn preempt(&mut self, now: Duration) -> bool {
        let shares = self.queue.shares(&self.admitted);
        let Some(index) = shares.weakest(&self.admitted, Sequence::is_runnable) else { return false };
        let alone = self.admitted.len() == 1;
        let s = &mut self.admitted[index];
        if !alone {
            tracing::info!(seq = s.id, tokens = s.scheduled, "preempted for lack of KV memory");
            self.requeue(index);
            self.counters.preemptions += 1;
            return true;
        }
        match claims::judge(now, s, &mut self.memory) {
            Verdict::Retry => self.retries = true,
            Verdict::Wait => {}
            Verdict::Yield => {
                self.restart(index);
                self.counters.preemptions += 1;
            }
            Verdict::Exhausted(message) => self.fail(index, message),
        }
        self.admitted.is_empty()
    }

    /// Measures how long admission waits for pin requests.
    fn time_pins(&mut self, now: Duration) {
        let pinning = self.admitted.iter().find(|s| s.pending == Some(Pending::Pin)).map(|s| s.id);
        if let Some((_, started)) = self.pin_started.take_if(|(seq, _)| pinning != Some(*seq)) {
            self.counters.cache.pinned.operations += 1;
            self.counters.cache.pinned.nanoseconds += now.saturating_sub(started).as_nanos() as u64;
        }
        self.pin_started = self.pin_started.or(pinning.map(|seq| (seq, now)));
    }

    /// The step was given to the device, and its writes have left. Removes from `batch` the items and writes that a
    /// loss has invalidated. With stages, such items stay, because the later stages still write to their blocks.
    pub fn complete(&mut self, batch: &mut Batch) {
        self.batcher.serial += u64::from(!batch.is_empty());
        batch.items.retain(|item| {
            let mut sequences = self.admitted.iter_mut().chain(self.helper.sequence_mut());
            let Some(s) = sequences.find(|s| s.id == item.seq && !s.step.is_empty()) else { return false };
            let Range { start, end } = std::mem::take(&mut s.step);
            s.flight.push(self.batcher.serial, start..end, item.fills_gap);
            s.chunk = None;
            if s.flight.is_invalid() {
                return true;
            }
            if item.fills_gap {
                s.gaps.fill(start..end);
                let repeated = s.lost.min(end - start);
                s.lost -= repeated;
                self.counters.recomputed_tokens += repeated as u64;
            } else {
                s.scheduled = end;
                s.local.state().filter(|_| item.proposal.is_empty()).into_iter().for_each(|state| state.complete(end));
                self.counters.recomputed_tokens += s.restarted_at.min(end).saturating_sub(start) as u64;
            }
            true
        });
        let Batch { items, writes, .. } = batch;
        writes.retain(|write| items.iter().any(|item| item.seq == write.seq));
        self.memory.place(&mut self.admitted, writes);
        sharing::drop_busy(&mut self.admitted, &mut self.memory);
    }

    /// Removes from the oldest step in flight the items that a loss has invalidated. That takes several stages and a
    /// loan.
    pub fn discard_invalid(&mut self, items: &mut Vec<BatchItem>) {
        items.retain(|item| {
            let invalid = self.admitted.iter_mut().find(|s| s.id == item.seq && s.flight.is_invalid());
            invalid.map(|s| self.memory.finish_step(s)).is_none()
        });
    }

    /// The device has finished the step of `items`, so other threads and nodes may read its full blocks: names them.
    /// An item with a proposal takes [`accept`](Self::accept) instead.
    pub fn commit(&mut self, items: &[BatchItem]) {
        for item in items.iter().filter(|item| item.proposal.is_empty()) {
            if item.seq == HELPED {
                self.counters.helped_tokens += item.rows.len() as u64;
                self.helper.commit(&self.memory);
            }
            if let Some(s) = self.admitted.iter_mut().find(|s| s.id == item.seq) {
                self.memory.commit(s, item.position as usize..item.end(), item.ends);
            }
        }
    }

    /// Proposes `tokens` as the continuation of a decoding sequence. The next step may verify fewer, or none.
    pub fn propose(&mut self, seq: SeqId, tokens: Vec<u32>) {
        if let Some(index) = self.index_of(seq) {
            self.admitted[index].proposal = tokens;
        }
    }

    /// Commits an item with a proposal, and appends the tokens `sampled` from its rows: the accepted ones and one more.
    /// If the sequence `is_over`, that last token is left out, and the caller must detach the sequence.
    /// Call it before the next step is scheduled, unless there are several stages.
    pub fn accept(&mut self, item: &BatchItem, sampled: &[u32], is_over: bool) {
        let Some(s) = self.admitted.iter_mut().find(|s| s.id == item.seq) else { return };
        let start = item.position as usize;
        speculation::accept(s, start..start + item.rows.len(), sampled, is_over);
        self.memory.commit(s, start..s.scheduled, true);
    }

    /// A step with `rows` prefill rows took `took_ns`, and would have taken `without_ns` without them. With stages,
    /// both are sums over all stages, without the time spent behind other steps.
    pub fn observe_prefill(&mut self, rows: usize, took_ns: f64, without_ns: f64) {
        self.batcher.chunk.observe(rows, took_ns, without_ns);
    }

    /// Gives up a sequence's KV after a loss or a conflict. Its generated tokens stay.
    fn restart(&mut self, index: usize) {
        let s = &mut self.admitted[index];
        tracing::info!(
            seq = s.id,
            tokens = s.scheduled,
            "restarting a sequence that has lost or given up its KV memory"
        );
        if s.hits.is_none() {
            s.restarted_at = s.restarted_at.max(s.scheduled);
        }
        self.requeue(index);
    }

    fn requeue(&mut self, index: usize) {
        let mut s = self.admitted.remove(index);
        self.release(&mut s);
        s.reset();
        self.queue.waiting.push_front(s);
        // The released memory is for the sequences that stay.
        self.memory.blocked = !self.admitted.is_empty();
    }

    fn fail(&mut self, index: usize, message: String) {
        let seq = self.admitted[index].id;
        self.remove(seq);
        self.memory.actions.push(Action::Fail { seq, message });
    }

    // ---- replies and reports --------------------------------------------------------

    /// The actions that have not been drained yet.
    pub fn actions(&self) -> &[Action] {
        &self.memory.actions
    }

    pub fn drain_actions(&mut self) -> impl Iterator<Item = Action> + '_ {
        self.memory.actions.drain(..)
    }

    /// Creditors granted a sequence's request. If the sequence is gone, the loans are repaid.
    pub fn granted(&mut self, seq: SeqId, loans: Vec<HeldLoan>) {
        let (memory, s) = (&mut self.memory, self.admitted.iter_mut().find(|s| s.id == seq));
        match s.and_then(|s| Some((s.pending.take()?, s))) {
            None => loans.iter().for_each(|loan| memory.repay(loan)),
            Some((Pending::Pin, s)) => admission::add_pins(s, loans),
            Some((Pending::Helper, s)) => sharing::add_helper(s, loans, memory),
            Some((Pending::Replica(of), s)) => borrowing::add_replicas(s, of, loans, memory),
            Some((Pending::Blocks(_) | Pending::Migration, s)) => {
                let replicate = self.config.replicas > 1 && memory.rival_of(s).is_none();
                borrowing::add_loans(s, loans, replicate, memory);
            }
        }
    }

    /// Nobody granted a sequence's request. `reason` is for the client, if the sequence fails.
    pub fn refused(&mut self, seq: SeqId, reason: &str) {
        let Some(index) = self.index_of(seq) else { return };
        let (available, alone) = (self.memory.available(&self.admitted), self.admitted.len() == 1);
        let s = &mut self.admitted[index];
        let asked = match s.pending {
            None => return,
            Some(Pending::Pin | Pending::Helper | Pending::Replica(_)) => return self.granted(seq, Vec::new()),
            Some(Pending::Migration) => {
                s.pending = None;
                return self.migrations.abandon(seq);
            }
            Some(Pending::Blocks(asked)) => asked,
        };
        s.pending = None;
        if borrowing::ask_for_less(s, asked, available, alone, &mut self.memory) {
            return;
        }
        if s.short {
            s.stage = Stage::Running;
            if !recovery::wait_for_local_memory(s, alone, &self.memory) {
                self.restart(index);
            }
        } else if let Some(message) = s.check_fits(&self.memory).err().filter(|_| alone) {
            self.fail(index, format!("{message}; borrowing failed: {reason}"));
        } else {
            s.is_starved |= alone;
            self.requeue(index);
            self.memory.block_until_report();
        }
    }

    pub fn loaded(&mut self, now: Duration, loaded: Loaded) {
        let observers = (&mut *self.admission.locator as &mut dyn Locator, &mut self.counters.cache);
        self.loads.finish(now, loaded, &mut self.admitted, &mut self.memory, observers);
    }

    /// All loans from `creditor` are gone with their KV, or only `loan`. Between [`next_batch`](Self::next_batch) and
    /// [`complete`](Self::complete), this invalidates the step of each sequence that attends to that KV.
    pub fn lose(&mut self, creditor: InstanceId, loan: Option<LoanId>) {
        let is_lost = |fetch: &Fetch| fetch.creditor == creditor && loan.is_none_or(|loan| fetch.loan == loan);
        self.migrations.cancel_fetches(&self.memory, is_lost);
        for s in &mut self.admitted {
            self.counters.recoveries += u64::from(recovery::lose(s, creditor, loan, &mut self.memory));
        }
    }

    pub fn set_lendable(&mut self, lendable: Lendable) {
        self.memory.report(lendable, self.admitted.is_empty());
        sharing::drop_busy(&mut self.admitted, &mut self.memory);
    }

    /// A debtor has returned memory of the local pool.
    pub fn memory_returned(&mut self) {
        self.memory.blocked = false;
    }

    pub fn creditor_leaves(&mut self, creditor: InstanceId) {
        self.admitted.iter_mut().for_each(|s| migration::return_unused(s, creditor, &mut self.memory));
    }

    // ---- rings ------------------------------------------------------------------

    /// Takes effect with the next batch. The driver must have checked that any tokens are in the vocabulary.
    pub fn on_ring_message(&mut self, message: Message) {
        match message.body {
            Body::Reply { candidate, max_rows } => self.runner.on_reply(message.ring, candidate, max_rows),
            _ => self.helper.on_message(message, &mut self.memory),
        }
    }

    /// Invalidates the rows of `seq` in the step in progress, and ends its ring, if it has one.
    pub fn turn_failed(&mut self, seq: SeqId) {
        if seq == HELPED {
            return self.helper.fail();
        }
        self.runner.fail(seq);
        self.admitted.iter_mut().filter(|s| s.id == seq).for_each(Sequence::undo_step);
    }

    /// The sequence that this instance computes for another. It does not count as running.
    pub fn helped(&self) -> Option<&Sequence> {
        self.helper.sequence()
    }

    // ---- planned migrations ---------------------------------------------------------

    pub fn holdings(&self) -> Vec<Held> {
        let (memory, mut holdings) = (&self.memory, Vec::from_iter(self.admitted.iter().map(migration::holdings)));
        let is_scarce = memory.only_busy_creditors() || memory.cluster.rival.is_some();
        let stays = memory.batch_invariant || memory.local_only || is_scarce;
        holdings.iter_mut().filter(|_| stays).for_each(|held| held.local = 0);
        holdings
    }

    /// The rBlocks that each waiting sequence needs, roughly in the order of admission.
    pub fn queue_needs(&self) -> Vec<u32> {
        self.queue.waiting.iter().map(|s| s.footprint() as u32).collect()
    }

    pub fn set_migrations(&mut self, plan: impl IntoIterator<Item = Migration>) {
        self.migrations.set_plan(plan.into_iter().filter(|_| !self.memory.local_only));
    }

    /// Selects blocks to fetch home. `slots` gives the number of further fetches that a creditor's lane can take. Each
    /// fetch ends with [`finish_fetch`](Self::finish_fetch), unless its creditor is lost.
    pub fn next_fetches(&mut self, slots: impl FnMut(InstanceId) -> usize) -> Vec<Fetch> {
        self.migrations.next_fetches(&mut self.admitted, &mut self.memory, slots)
    }

    /// The local block to copy a fetched block to; `None` if it is no longer wanted.
    pub fn fetch_destination(&self, ticket: u64) -> Option<BlockIndex> {
        self.migrations.wanted(ticket, &self.admitted).map(|(fetch, _)| fetch.local.index)
    }

    pub fn finish_fetch(&mut self, ticket: u64, arrived: bool) {
        self.migrations.finish_fetch(ticket, arrived, &mut self.admitted, &mut self.memory);
    }

    /// A step with migrations took `took_ns`, where `expected_ns` was predicted without them.
    pub fn observe_migration(&mut self, took_ns: f64, expected_ns: f64) {
        self.migrations.pace.observe(took_ns, expected_ns);
    }
}
