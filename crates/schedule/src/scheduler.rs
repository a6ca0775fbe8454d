//! The scheduler: owns the admitted sequences, and drives the other parts of this module.
//!
//! To drive it, [`add`](Scheduler::add) sequences, [`handle`](Scheduler::handle) each [`Event`] as it occurs, and repeat:
//!
//! 1. [`poll_fetches`](Scheduler::poll_fetches), and request those blocks from their creditors.
//! 2. [`poll_spills`](Scheduler::poll_spills), write those blocks to creditors, and call [`written`](Scheduler::written).
//! 3. [`poll_batch`](Scheduler::poll_batch), and execute the [`Action`]s from [`poll_actions`](Scheduler::poll_actions).
//! 4. Enqueue the step, and [`complete`](Scheduler::complete) it. With several stages, do so after the first.
//! 5. Once the device has finished the step, [`commit`](Scheduler::commit) it and report its tokens.
//!
//! With several stages, steps are committed oldest first, each after [`discard_invalid`](Scheduler::discard_invalid),
//! and never between `poll_batch` and `complete`.
//!
//! A sequence is admitted when its prompt fits, locally or partly at creditors. When decoding sequences outgrow the
//! pool, blocks of the largest move to a creditor. If no loan is worth its [price](super::pricing), sequences wait or are
//! preempted instead.

mod reports;

use std::time::Duration;

use distkv_kv::rblock::{BlockIndex, InstanceId};
use distkv_kv::step::CHOSEN;
use distkv_kv::step::HeadKind;
use distkv_kv::tiers::Tiers;

use super::admission::{self, Admission};
use super::background;
use super::batch::{Batch, BatchItem};
use super::batcher::Batcher;
use super::block_table::HeldLoan;
use super::blocked::Blocked;
use super::claims::{self, Verdict};
use super::cooperative::decode;
use super::cooperative::helper::{HELPED, Helper};
use super::cooperative::runner::{self, RingCoordinator};
use super::cooperative::wire::{Body, Message};
use super::interface::{Action, Claim, Counters, Event, Lendable, Mode, SchedulerConfig};
use super::loads::Loads;
use super::locate::{AnnounceOnly, Locator};
use super::memory::Memory;
use super::migration::{self, Fetch, Migrations};
use super::naming::BlockNaming;
use super::planted::{Bug, planted};
use super::queue::Queue;
use super::relay::Relay;
use super::sequence::{BlockWrite, NewSequence, Pending, SeqId, Sequence, State};
use super::{borrowing, exclusions, halves, head, pricing, recovery, speculation};
use crate::failure::RequestError;

pub struct Scheduler {
    naming: BlockNaming,
    /// In order of admission.
    pub(super) admitted: Vec<Sequence>,
    /// With stages: the detached sequences whose memory is about to be released.
    detached: Vec<SeqId>,
    pub(super) queue: Queue,
    pub(super) memory: Memory,
    admission: Admission,
    pub(super) loads: Loads,
    pub(super) batcher: Batcher,
    migrations: Migrations,
    /// This instance's two possible roles in a ring.
    coordinator: RingCoordinator,
    pub(super) helper: Helper,
    counters: Counters,
    /// The claim that the control plane was last given.
    pub(super) claim: Option<Claim>,
    /// The last batch was empty only because a lone sequence has yet to borrow or spill.
    retries: bool,
    /// The loans have not been reviewed since the last market or plan arrived.
    needs_review: bool,
}

impl std::fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut f = f.debug_struct("Scheduler");
        f.field("queue", &self.queue).field("admitted", &self.admitted).field("lendable", &self.memory.cluster);
        f.field("blocked", &self.admission.blocked).finish_non_exhaustive()
    }
}

impl Scheduler {
    /// `fingerprint` identifies the model in block names.
    pub fn new(config: SchedulerConfig, tiers: Tiers, fingerprint: &[u8], locator: Box<dyn Locator>) -> Self {
        assert!(config.max_sequences <= config.max_logits && config.chunk_rows <= config.max_rows);
        let block_tokens = tiers.main.shape().block_tokens as usize;
        Self {
            naming: BlockNaming::new(fingerprint, block_tokens),
            admitted: Vec::new(),
            detached: Vec::new(),
            queue: Queue::default(),
            memory: Memory::new(tiers.main.clone(), config),
            admission: Admission::new(tiers, locator),
            loads: Loads::default(),
            batcher: Batcher::new(config),
            migrations: Migrations::new(config.move_blocks, block_tokens),
            coordinator: RingCoordinator::new(config, fingerprint),
            helper: Helper::new(fingerprint),
            counters: Counters::default(),
            claim: None,
            retries: false,
            needs_review: false,
        }
    }

    /// Call this before any sequence is added.
    pub fn with_mode(mut self, mode: Mode) -> Self {
        assert!(mode.stages > 0, "an instance has at least one stage");
        self.memory.mode = mode;
        self.batcher.chunk.stages = mode.stages;
        self.batcher.timer.attention_rows = if planted(Bug::TinyChunks) { 1 } else { mode.attention_rows };
        self.naming.has_head = mode.head == Some(HeadKind::OwnKv);
        if mode.local_only {
            self.memory.cluster = Lendable::default();
            self.admission.tiers = Tiers::single(self.memory.pool.clone());
            self.admission.locator = Box::new(AnnounceOnly(self.admission.locator));
        }
        self
    }

    // ---- sequences ------------------------------------------------------------------

    /// For [naming](super::tokens::PromptTokens::name) a prompt's blocks before it is added.
    pub fn naming(&self) -> &BlockNaming {
        &self.naming
    }

    pub fn add(&mut self, new: NewSequence) {
        let chain = self.naming.chain(new.salt, new.variant, new.images.spans().to_vec());
        let mut s = Sequence::new(new, chain, self.naming.block_tokens, self.memory.mode.local_groups);
        if s.params.prompt_logprobs.is_some() {
            self.memory.exclusions.note(exclusions::CACHE_PROMPT_LOGITS);
        }
        s.progress.flight.staged = self.batcher.chunk.stages > 1;
        self.admission.arrived(&mut s);
        self.queue.waiting.push_back(s);
        self.memory.prefers_pausing = false;
    }

    /// Removes a sequence and releases its memory.
    pub fn remove(&mut self, seq: SeqId) -> Option<Sequence> {
        let mut s = self.detach(seq)?;
        self.release(&mut s);
        Some(s)
    }

    /// Removes a sequence but keeps its memory until [`release`](Self::release): a step may still be writing to it.
    pub fn detach(&mut self, seq: SeqId) -> Option<Sequence> {
        let s = match self.admitted.iter().position(|s| s.id == seq) {
            Some(index) => self.admitted.remove(index),
            None => self.queue.remove(seq)?,
        };
        self.detached.extend((s.progress.flight.staged && s.state() != State::Queued).then_some(seq));
        self.admission.announce(&self.queue, &self.admitted, &self.memory);
        Some(s)
    }

    pub fn release(&mut self, s: &mut Sequence) {
        let before = self.memory.pool.obtainable();
        self.release_memory(s);
        let blocks = self.memory.pool.obtainable().saturating_sub(before);
        self.admission.affinity.ended(s, blocks, &*self.admission.locator);
    }

    fn release_memory(&mut self, s: &mut Sequence) {
        self.migrations.cancel_fetches(&self.memory, |fetch| fetch.seq == s.id);
        self.migrations.relays.retain(|relay| relay.seq != s.id);
        self.coordinator.fail(s.id);
        self.detached.retain(|seq| *seq != s.id);
        self.memory.release(s);
    }

    // ---- events ---------------------------------------------------------------------

    pub fn handle(&mut self, event: Event<'_>) {
        let Self { admitted, memory, .. } = self;
        match event {
            Event::Token(seq, token) => {
                if let Some(s) = find(admitted, seq) {
                    s.push_token(token);
                }
            }
            Event::Sampling(seq, row) => self.handle(Event::Token(seq, CHOSEN | row)),
            Event::Proposal(seq, tokens) => _ = find(admitted, seq).map(|s| s.progress.proposal = tokens),
            Event::Draft(seq, count) => self.handle(Event::Proposal(seq, vec![head::DRAFTED; count])),
            Event::Image(seq, index) => {
                if let Some(s) = find(admitted, seq) {
                    s.images.ready = index;
                }
            }
            Event::EncodedImages => self.batcher.skips_prefill = true,
            Event::AwaitedMasks(sequences) => self.batcher.awaited_masks = sequences,
            Event::LateMask(seq) => {
                self.coordinator.fail(seq);
                find(admitted, seq).into_iter().for_each(Sequence::undo_rows);
            }
            Event::Granted(seq, loans) => self.granted(seq, loans),
            Event::Refused(seq, reason) => self.refused(seq, reason),
            Event::Lost(creditor, loan) => {
                let is_lost = |fetch: &Fetch| fetch.creditor == creditor && loan.is_none_or(|loan| fetch.loan == loan);
                self.migrations.cancel_fetches(memory, is_lost);
                for s in admitted {
                    self.counters.recoveries += u64::from(recovery::lose(s, creditor, loan, memory));
                }
            }
            Event::CreditorLeaves(at) => admitted.iter_mut().for_each(|s| migration::return_unused(s, at, memory)),
            Event::Lendable(lendable) => {
                memory.report(lendable);
                decode::drop_busy(admitted, memory);
                self.needs_review = true;
            }
            Event::Loaded(now, loaded) => {
                let locator = &mut *self.admission.locator;
                let stats = &mut self.counters.cache;
                self.loads.finish(now, loaded, admitted, memory, locator, stats);
            }
            Event::Plan(plan) => {
                self.migrations.set_plan(plan.into_iter().filter(|_| !memory.mode.local_only));
                self.needs_review = true;
            }
            Event::Fetched(ticket, arrived) => self.migrations.finish_fetch(ticket, arrived, admitted, memory),
            Event::Relayed(ticket, stored) => self.migrations.finish_relay(ticket, stored),
            Event::Ring(Message { ring, body: Body::Reply { candidate, max_rows } }) => {
                self.coordinator.on_reply(ring, candidate, max_rows)
            }
            Event::Ring(Message { ring, body: Body::Scores { first, scores } }) => {
                self.coordinator.on_scores(ring, first, scores, admitted, memory)
            }
            Event::Scored(first, scores) => self.helper.send_scores(first, scores, memory),
            Event::Ring(message) => {
                if let Some(reason) = runner::excluded_by(memory.mode) {
                    memory.exclusions.note(reason);
                }
                self.helper.on_message(message, memory);
            }
            Event::TurnFailed(HELPED) => self.helper.fail(),
            Event::TurnFailed(seq) => {
                self.coordinator.fail(seq);
                if let Some(s) = find(admitted, seq) {
                    s.undo_step();
                }
            }
            Event::BusyNeighbor(is_busy) => self.batcher.has_busy_neighbor = is_busy,
            Event::StepTimed { prompts, took_ns, decode_ns } => {
                let remote_ns = pricing::remote_wait_ns(admitted.iter().filter(|s| s.is_decoding()), memory);
                self.batcher.timer.observe(prompts, took_ns, decode_ns + remote_ns)
            }
            Event::MigrationTimed { took_ns, without_ns } => self.migrations.pace.observe(took_ns, without_ns),
        }
    }

    // ---- a step ---------------------------------------------------------------------

    /// Selects blocks to migrate home. `slots` gives the number of further fetches that may be in flight from a creditor. Each
    /// fetch ends with [`Event::Fetched`], unless its creditor is lost.
    pub fn poll_fetches(&mut self, slots: impl FnMut(InstanceId) -> usize) -> Vec<Fetch> {
        self.migrations.next_fetches(&mut self.admitted, &mut self.memory, slots)
    }

    /// Selects blocks to copy between two creditors. Each relay ends with [`Event::Relayed`].
    pub fn poll_relays(&mut self) -> Vec<Relay> {
        self.migrations.next_relays(&mut self.admitted, &mut self.memory)
    }

    /// The local block to copy a fetched block to; `None` if it is no longer wanted.
    pub fn fetch_destination(&self, ticket: u64) -> Option<BlockIndex> {
        self.migrations.wanted(ticket, &self.admitted).map(|(fetch, _)| fetch.local.index)
    }

    /// Selects blocks to write to creditors before the next step. Write them, then call [`written`](Self::written).
    pub fn poll_spills(&mut self, writes: &mut Vec<BlockWrite>) {
        writes.clear();
        borrowing::plan_spills(&self.queue, &mut self.admitted, &mut self.memory, writes);
    }

    /// The blocks have reached their creditors. Removes the writes whose loan was lost meanwhile.
    pub fn written(&mut self, writes: &mut Vec<BlockWrite>) {
        self.memory.place(&mut self.admitted, writes);
    }

    /// Fills `batch` with the next step, or leaves it empty if nothing can be computed now.
    pub fn poll_batch(&mut self, now: Duration, batch: &mut Batch) {
        self.retries = false;
        self.fill(now, batch);
        let claim = claims::current(&self.queue, &self.admitted, &self.memory);
        if std::mem::replace(&mut self.claim, claim) != claim {
            self.memory.actions.push(Action::Claim(claim));
        }
    }

    pub fn poll_actions(&mut self) -> impl Iterator<Item = Action> + '_ {
        self.memory.actions.drain(..)
    }

    /// The step was given to the device, and its writes have left. Removes from `batch` the items and writes that a
    /// loss has invalidated. With stages, such items stay, because the later stages still write to their blocks.
    pub fn complete(&mut self, batch: &mut Batch) {
        self.batcher.serial += u64::from(!batch.is_empty());
        batch.items.retain(|item| {
            let mut sequences = self.admitted.iter_mut().chain(self.helper.sequence_mut());
            let Some(s) = sequences.find(|s| s.id == item.seq && s.progress.is_in_step()) else { return false };
            let leaves_open = item.ends && self.memory.mode.head.is_some();
            let repeated = s.progress.complete_step(self.batcher.serial, item.fills_gap, leaves_open);
            self.counters.recomputed_tokens += repeated as u64;
            if !item.fills_gap
                && item.proposal.is_empty()
                && !s.progress.flight.is_invalid()
                && let Some(state) = s.blocks.local.state()
            {
                state.complete(item.end());
            }
            true
        });
        let Batch { items, writes, .. } = batch;
        writes.retain(|write| items.iter().any(|item| item.seq == write.seq));
        self.memory.place(&mut self.admitted, writes);
        decode::drop_busy(&mut self.admitted, &mut self.memory);
    }

    /// Removes from the oldest step in flight the items that a loss has invalidated. That takes several stages and a
    /// loan.
    pub fn discard_invalid(&mut self, items: &mut Vec<BatchItem>) {
        items.retain(|item| {
            let invalid = self.admitted.iter_mut().find(|s| s.id == item.seq && s.progress.flight.is_invalid());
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
            if let Some(s) = find(&mut self.admitted, item.seq) {
                s.progress.unscored.remove(item.end() - item.logits.len()..item.end());
                s.progress.record(item.position as usize..item.end());
                let is_first = s.blocks.committed == 0;
                self.memory.commit(s, item.position as usize..item.end(), item.ends);
                if is_first {
                    self.admission.loaded(s);
                }
            }
        }
    }

    /// Commits an item with a proposal, and appends the tokens `sampled` from its rows: the accepted ones and one more.
    /// If the sequence `is_over`, that last token is left out, and the caller must detach the sequence.
    /// Call it before the next step is scheduled, unless there are several stages.
    pub fn accept(&mut self, item: &BatchItem, sampled: &[u32], is_over: bool) {
        let Some(s) = find(&mut self.admitted, item.seq) else { return };
        let start = item.position as usize;
        speculation::accept(s, start..start + item.rows.len(), sampled, is_over);
        s.progress.record(start..item.end() - 1 + sampled.len().max(1));
        self.memory.commit(s, start..s.progress.scheduled(), true);
    }

    // ---- views ----------------------------------------------------------------------

    /// Looks up an admitted sequence, or the one that this instance helps with.
    pub fn get(&self, seq: SeqId) -> Option<&Sequence> {
        self.admitted.iter().chain(self.helper.sequence()).find(|s| s.id == seq)
    }

    pub fn admitted(&self) -> &[Sequence] {
        &self.admitted
    }

    /// True if steps need no creditor.
    pub fn is_local(&self) -> bool {
        self.admitted.iter().all(|s| s.blocks.full.loans().is_empty() && !s.progress.has_lost_tokens())
    }

    /// True if the next step may start before the load with this ticket has finished, and wait for it layer by layer.
    pub fn may_overlap(&self, ticket: u64) -> bool {
        // The rows of other sequences would have to wait for the load too.
        matches!(&self.admitted[..], [s] if self.is_local() && self.loads.is_last(ticket, s))
    }

    /// True if the last step left out prefill because of [`Event::EncodedImages`], so that the next should have it.
    pub fn owes_prefill(&self) -> bool {
        self.batcher.has_skipped_prefill
    }

    /// True if a sequence waits for write-back or spills, which only polling notices.
    pub fn needs_polling(&self) -> bool {
        let awaits_blocks = |s: &Sequence| s.lookup.plan.as_ref().is_some_and(|plan| plan.ticket.is_none());
        self.retries || self.admitted.iter().any(|s| s.has_memory() && awaits_blocks(s))
    }

    // ---- internals ------------------------------------------------------------------

    fn fill(&mut self, now: Duration, batch: &mut Batch) {
        let may_restart = |s: &Sequence| {
            !s.progress.flight.is_empty() && s.needs_replacement()
                || s.awaits_token() && (s.needs_replacement() || !s.progress.gaps.is_empty())
        };
        if self.admitted.iter().any(may_restart) {
            // The sequence may have to restart, for which its last step must have finished.
            return batch.clear();
        }
        let may_help = runner::excluded_by(self.memory.mode).is_none() && !self.coordinator.is_active();
        let is_idle = self.admitted.is_empty() && self.queue.iter().next().is_none() && self.queue.deferred.is_empty();
        batch.clear();
        if let Some(s) = self.helper.advance(now, may_help && is_idle, &mut self.memory) {
            self.batcher.fill(batch, std::slice::from_mut(s), &self.queue, &self.memory, &*self.admission.locator);
            self.helper.add_turn(batch);
        }
        if self.helper.sequence().is_some() {
            return self.update_demand();
        }
        background::make_room(&self.queue, &mut self.admitted, &mut self.memory);
        self.displace();
        self.counters.preemptions += u64::from(claims::preempt_backfill(&self.queue, &mut self.admitted, &self.memory));
        self.review_loans();
        loop {
            self.recover();
            self.admission.admit(now, &mut self.queue, &mut self.admitted, &mut self.memory);
            self.update_demand();
            self.loads.advance(now, &mut self.admitted, &mut self.memory, &mut self.admission);
            self.admitted.iter_mut().for_each(recovery::avoid_gap_in_image);
            let limits = self.batcher.limits;
            let locator = &*self.admission.locator;
            self.coordinator.advance(now, limits, &mut self.admitted, locator, &mut self.memory);
            if self.admitted.iter().any(Sequence::can_requeue) {
                continue;
            }
            decode::pin_shares(&mut self.admitted, &mut self.memory);
            self.batcher.fill(batch, &mut self.admitted, &self.queue, &self.memory, &*self.admission.locator);
            batch.turn = self.coordinator.turn(&self.admitted);
            // Each of these may free memory or make progress possible.
            let waits = self.admitted.iter().any(Sequence::is_waiting);
            let frees_memory = self.loads.in_flight().next().is_some() || !self.detached.is_empty();
            if !batch.is_empty() || waits || frees_memory || !self.preempt(now) {
                break;
            }
        }
        halves::split(batch, self.memory.config.split_steps, &self.admitted, &*self.admission.locator);
        self.counters.split_steps += u64::from(batch.halves.is_some());
        let running = self.admitted.len();
        self.migrations.pace.weigh(self.queue.waiting.interactive().take(running).count(), running);
        self.migrations.send(batch, &mut self.admitted, &mut self.memory);
        self.admission.announce(&self.queue, &self.admitted, &self.memory);
        self.admission.time_pins(now, &self.admitted, &mut self.counters.cache.pinned);
        admission::count_hits(&mut self.admitted, &self.memory, &mut self.counters);
    }

    /// Ends the loans that no longer pay: by preemption, or by keeping memory for the blocks that are planned to return.
    fn review_loans(&mut self) {
        let Self { queue, admitted, memory, .. } = self;
        if std::mem::take(&mut self.needs_review) {
            pricing::return_unfilled(|creditor| self.migrations.is_destination(creditor), queue, admitted, memory);
            let preempted = pricing::leave_slow_creditors(queue, admitted, memory);
            self.counters.preemptions += preempted as u64 + u64::from(pricing::yield_to_owner(admitted, memory));
        }
        memory.returning = self.migrations.returning(admitted);
    }

    /// Tells write-back how many blocks are about to be allocated.
    fn update_demand(&self) {
        let reserved: usize = self.admitted.iter().map(Sequence::reserved).sum();
        self.memory.pool.cache().set_demand(reserved + self.helper.demand());
    }

    /// Frees a place in a full batch if the head of the queue has a better claim to it. The displaced sequence leaves
    /// once its last step has finished, and resumes from the prefix cache. One with loans is too costly to displace.
    fn displace(&mut self) {
        let is_full = self.admitted.len() >= self.memory.config.max_sequences;
        if !is_full || self.queue.waiting.is_empty() || self.admitted.iter().any(|s| s.must_requeue()) {
            return;
        }
        let shares = self.queue.shares(&self.admitted);
        let Some(head) = self.queue.waiting.head(&shares) else { return };
        let yields = |s: &Sequence| {
            shares.outranks(head.params.flow, s.params.flow)
                && s.is_runnable()
                && !s.needs_replacement()
                && s.blocks.full.loans().is_empty()
        };
        if let Some(index) = self.queue.victim(&self.admitted, yields) {
            tracing::debug!(
                request_id = &*self.admitted[index].label,
                by = &*head.label,
                "preempted for a place in the batch"
            );
            self.admitted[index].preempt();
            self.counters.preemptions += 1;
        }
    }

    /// Requeues the sequences that must start over, and finds memory for those that lost some.
    fn recover(&mut self) {
        while let Some(index) = self.admitted.iter().rposition(Sequence::can_requeue) {
            let s = &mut self.admitted[index];
            if s.lookup.is_final() && s.needs_replacement() {
                self.restart(index);
            } else {
                // The next lookup finds the blocks that were loaded.
                self.memory.name_blocks(s, 0..s.progress.scheduled() / s.block_tokens());
                self.requeue(index);
            }
        }
        let needs_memory = |s: &Sequence| s.needs_replacement() && s.has_memory() && s.pending().is_none();
        while let Some(index) = self.admitted.iter().position(needs_memory) {
            let demand = pricing::demand(None, &self.queue, &self.admitted, &self.memory);
            let s = &mut self.admitted[index];
            // With replicas, an earlier turn left a second copy of the pinned blocks, which a new lookup finds.
            let look_up_again = s.has_lost_pins() && self.memory.config.replicas > 1;
            if look_up_again || !recovery::replace_memory(s, &demand, &mut self.memory) {
                self.restart(index);
            }
        }
    }

    /// Called when no admitted sequence has memory for its next token. Returns false if nothing changed.
    fn preempt(&mut self, now: Duration) -> bool {
        let Some(index) = self.queue.victim(&self.admitted, Sequence::is_runnable) else { return false };
        let alone = self.admitted.len() == 1;
        let s = &mut self.admitted[index];
        if !alone {
            tracing::info!(request_id = &*s.label, tokens = s.progress.scheduled(), "preempted for lack of KV memory");
            self.requeue(index);
            self.block_admission();
            self.counters.preemptions += 1;
            return true;
        }
        match claims::resolve(now, s, &mut self.memory) {
            Verdict::Retry => self.retries = true,
            Verdict::Wait => {}
            Verdict::Yield => {
                self.restart(index);
                self.counters.preemptions += 1;
            }
            Verdict::Exhausted(error) => self.fail(index, error),
        }
        self.admitted.is_empty()
    }

    /// Gives up a sequence's KV after a loss or a conflict. Its generated tokens stay.
    fn restart(&mut self, index: usize) {
        let s = &mut self.admitted[index];
        tracing::info!(
            request_id = &*s.label,
            tokens = s.progress.scheduled(),
            "restarting a sequence that has lost or given up its KV memory"
        );
        if s.lookup.is_final() {
            s.progress.count_restart();
        }
        self.requeue(index);
        self.block_admission();
    }

    fn requeue(&mut self, index: usize) {
        let mut s = self.admitted.remove(index);
        self.release_memory(&mut s);
        s.reset();
        self.queue.waiting.push_front(s);
    }

    /// Keeps the memory that has just been released for the sequences that stay.
    fn block_admission(&mut self) {
        self.admission.blocked = (!self.admitted.is_empty()).then(|| self.blocked());
    }

    fn blocked(&self) -> Blocked {
        Blocked::new(self.memory.available(&self.admitted), &self.queue, &self.admitted, &self.memory)
    }

    fn fail(&mut self, index: usize, error: RequestError) {
        let seq = self.admitted[index].id;
        self.remove(seq);
        self.memory.actions.push(Action::Fail { seq, error });
    }

    fn granted(&mut self, seq: SeqId, loans: Vec<HeldLoan>) {
        let memory = &mut self.memory;
        let s = find(&mut self.admitted, seq);
        match s.and_then(|s| Some((s.take_pending()?, s))) {
            None => loans.iter().for_each(|loan| memory.repay(loan)),
            Some((Pending::Pin, s)) => admission::add_pins(s, loans),
            Some((Pending::Helper, s)) => decode::add_helper(s, loans, memory),
            Some((Pending::Relay { from, to, is_copy: true }, s)) => {
                self.migrations.replication.finish(s, from, to, loans, memory)
            }
            Some((Pending::Relay { from, to, .. }, s)) => self.migrations.switch_creditor(s, from, to, loans, memory),
            Some((Pending::Replica(of), s)) => borrowing::add_replicas(s, of, loans, memory),
            Some((Pending::Blocks(_) | Pending::Migration, s)) => {
                let replicate = memory.config.replicas > 1 && memory.rival_of(s).is_none();
                borrowing::add_loans(s, loans, replicate, memory);
            }
        }
    }

    fn refused(&mut self, seq: SeqId, reason: &str) {
        let Some(index) = self.admitted.iter().position(|s| s.id == seq) else { return };
        let available = self.memory.available(&self.admitted);
        let alone = self.admitted.len() == 1;
        let s = &mut self.admitted[index];
        let asked = match s.pending() {
            None => return,
            Some(Pending::Pin | Pending::Helper | Pending::Replica(_) | Pending::Relay { .. }) => {
                return self.granted(seq, Vec::new());
            }
            Some(Pending::Migration) => {
                s.take_pending();
                return self.migrations.abandon(seq);
            }
            Some(Pending::Blocks(asked)) => asked,
        };
        s.take_pending();
        if borrowing::ask_for_less(s, asked, available, alone, &mut self.memory) {
            return;
        }
        if s.needs_replacement() {
            s.resume();
            if !recovery::wait_for_local_memory(s, alone, &self.memory) {
                self.restart(index);
            }
        } else if let Some(mut error) = self.memory.check_fits(s).err().filter(|_| alone) {
            *error.message_mut() += &format!("; borrowing failed: {reason}");
            self.fail(index, error);
        } else {
            s.precedence.is_starved |= alone;
            self.requeue(index);
            self.admission.blocked = Some(self.blocked().until_next_report(&self.memory));
            self.memory.actions.push(Action::RequestReport);
        }
    }
}

fn find(admitted: &mut [Sequence], seq: SeqId) -> Option<&mut Sequence> {
    admitted.iter_mut().find(|s| s.id == seq)
}
