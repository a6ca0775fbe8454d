//! The memory available to the scheduler: the local pool, and what the cluster can lend. Also the queue of
//! [`Action`]s through which the scheduler asks for more.

use std::ops::Range;
use std::sync::Arc;

use distkv_error::Problem;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;

use super::block_table::{HeldLoan, LoanKey};
use super::capacity::{Capacity, MIN_LOCAL_BLOCKS};
use super::cooperative::wire::{Body, Message};
use super::cooperative::{RingAction, RingId};
use super::exclusions::Exclusions;
use super::interface::{Action, Lendable, Mode, SchedulerConfig};
use super::sequence::{BlockWrite, Pending, Sequence, State};
use crate::failure::RequestError;
use crate::lendable::Rival;

/// Number of recent creditors to remember.
const RECENT_CREDITORS: usize = 8;

pub(super) struct Memory {
    pub pool: Arc<KvPool>,
    pub config: SchedulerConfig,
    pub mode: Mode,
    /// Blocks in a prefill chunk.
    pub chunk_blocks: usize,
    pub actions: Vec<Action>,
    pub exclusions: Exclusions,
    /// The control plane's last report, adjusted for repayments and refusals since then.
    pub cluster: Lendable,
    /// Local blocks to keep free for an [oversized](super::oversized) prompt that is deferred here.
    pub claimed: usize,
    /// Local blocks to keep free for borrowed ones that are planned to come home.
    pub returning: usize,
    /// No loan for a spill was worth its price. It is not priced again until the market or the requests change.
    pub prefers_pausing: bool,
    /// How often a background sequence has been preempted for others.
    pub yielded: u64,
    /// The last report, unadjusted, and the number of reports so far.
    pub reported: Lendable,
    pub reports: u64,
    /// The creditors that blocks were last written to, newest first. Gossip may not have announced those blocks yet.
    recent_creditors: Vec<InstanceId>,
}

impl Memory {
    pub fn new(pool: Arc<KvPool>, config: SchedulerConfig) -> Self {
        Self {
            chunk_blocks: (config.chunk_rows / pool.shape().block_tokens as usize).max(MIN_LOCAL_BLOCKS),
            pool,
            mode: Mode::default(),
            actions: Vec::new(),
            exclusions: Exclusions::default(),
            cluster: Lendable::default(),
            config,
            claimed: 0,
            returning: 0,
            prefers_pausing: false,
            yielded: 0,
            reported: Lendable::default(),
            reports: 0,
            recent_creditors: Vec::new(),
        }
    }

    pub fn report(&mut self, new: Lendable) {
        let new = if self.mode.local_only { Lendable::default() } else { new };
        self.cluster = new.clone();
        self.reported = new;
        self.prefers_pausing = false;
        self.reports += 1;
    }

    /// Stops borrowing until the report that this requests.
    pub fn distrust_report(&mut self) {
        self.cluster.free = 0;
        self.cluster.host_free = 0;
        self.cluster.market.offers.iter_mut().for_each(|offer| offer.blocks = 0);
        self.actions.push(Action::RequestReport);
    }

    /// Local blocks to keep free for another instance's claim.
    pub fn hold(&self) -> usize {
        self.cluster.hold.saturating_sub(self.pool.lent() as usize)
    }

    /// The urgent claim of an earlier request than `s`, if there is one.
    pub fn rival_of(&self, s: &Sequence) -> Option<Rival> {
        self.cluster.rival.filter(|rival| rival.precedes(s.params.flow.seniority()))
    }

    /// True if `s` was admitted during an earlier claim that is still open, so it may use only what that leaves.
    pub fn is_backfill(&self, s: &Sequence) -> bool {
        self.cluster.rival.is_some_and(|rival| s.precedence.backfill_of == Some(rival.seniority))
    }

    /// Size of the local pool.
    pub fn blocks(&self) -> usize {
        self.pool.blocks() as usize
    }

    pub fn capacity(&self) -> Capacity {
        let lendable = (!self.mode.local_only).then_some(self.cluster.cap);
        let block_tokens = self.pool.shape().block_tokens;
        Capacity { local: self.blocks(), lendable, groups: self.mode.local_groups, block_tokens: block_tokens as usize }
    }

    /// Fails if the cluster can never hold the current tokens of `s` and the next one.
    pub fn check_fits(&self, s: &Sequence) -> Result<(), RequestError> {
        self.unavailable(s).map_or(Ok(()), Err)?;
        let checked = match s.images.longest_step() {
            0 => self.capacity().check(s.tokens.len() + 1),
            tokens => self.check_image_fits(s, tokens),
        };
        checked.map_err(|reason| match s.tokens.len() {
            tokens if tokens > s.params.prompt_len => {
                RequestError::Internal(format!("out of KV memory at {tokens} tokens: {reason}"))
            }
            _ => RequestError::TooLong(format!("prompt is too long: {reason}")),
        })
    }

    /// The error for `s` if it needs temporarily unavailable memory or an avoided creditor's memory.
    pub fn unavailable(&self, s: &Sequence) -> Option<RequestError> {
        self.capacity_for(s).unavailable(s.tokens.len() + 1, self.cluster.away, &self.cluster.avoided)
    }

    /// The local blocks for the windows of an image, which is computed in one step, hold none of the context.
    fn capacity_for(&self, s: &Sequence) -> Capacity {
        let windows = match s.images.longest_step() {
            0 => 0,
            tokens => s.blocks.local.chunk_need(tokens.div_ceil(s.block_tokens()) + 1),
        };
        Capacity { local: self.blocks().saturating_sub(windows), ..self.capacity() }
    }

    /// For a sequence that must compute an image of this many `tokens` in one step, all in local blocks.
    fn check_image_fits(&self, s: &Sequence, tokens: usize) -> Result<(), Problem> {
        let blocks = tokens.div_ceil(s.block_tokens()) + 1;
        let windows = s.blocks.local.chunk_need(blocks);
        let local = self.blocks();
        match blocks + windows + s.local_need() {
            need if need > local => {
                Err(Problem(format!("an image needs {need} local rBlocks; this instance has {local}")))
            }
            _ => self.capacity_for(s).check(s.tokens.len() + 1),
        }
    }

    /// The most blocks that one sequence could ever have.
    pub fn reach(&self) -> usize {
        self.capacity().reach()
    }

    /// Local blocks that are free or evictable, and not promised to any of `admitted`.
    pub fn available(&self, admitted: &[Sequence]) -> usize {
        self.pool.obtainable().saturating_sub(admitted.iter().map(Sequence::reserved).sum())
    }

    /// How many of the `available` local blocks a borrowing sequence takes. It leaves a quarter of the pool to others,
    /// but takes at least a chunk, or every step would compute only a few rows.
    pub fn local_share(&self, available: usize) -> usize {
        available.saturating_sub(self.blocks() / 4).max(self.chunk_blocks.min(available))
    }

    /// The part of [`reach`](Self::reach) that is not in host tiers.
    pub fn main_reach(&self) -> usize {
        self.reach().saturating_sub(self.cluster.host_cap)
    }

    /// True if waiting cannot give `s` the local memory that it lacks. `alone`: no other sequence is admitted.
    pub fn must_borrow(&self, s: &Sequence, alone: bool) -> bool {
        alone || s.footprint() > self.blocks()
    }

    /// True if `s` may take a loan that it could do without, provided that the loan [pays](super::pricing).
    pub fn may_choose_to_borrow(&self, s: &Sequence) -> bool {
        !self.mode.batch_invariant && !self.is_backfill(s) && !s.is_background()
    }

    /// For a sequence that must borrow. CPUs attend to a host tier, which slows every step of the batch far more than
    /// waiting for memory in main pools.
    pub fn may_use_host_tiers(&self, s: &Sequence, alone: bool) -> bool {
        match s.lookup.is_final() {
            // Until its first step, a sequence loses nothing by waiting.
            false => alone && s.footprint() > self.main_reach(),
            true => s.footprint() > self.blocks() || alone && !self.mode.batch_invariant,
        }
    }

    /// True if `s` must borrow, and a loan has a chance of being granted.
    pub fn can_borrow(&self, s: &Sequence, alone: bool) -> bool {
        let has_lender = self.cluster.free > 0 || self.cluster.host_free > 0 && self.may_use_host_tiers(s, alone);
        let has_lender = has_lender && !(s.is_background() && self.cluster.market.lacks_quiet_lenders(1));
        self.must_borrow(s, alone) && has_lender && !self.is_backfill(s)
    }

    pub fn recent_creditors(&self) -> &[InstanceId] {
        &self.recent_creditors
    }

    /// Allocates the absent blocks of `tokens` in order. Returns the position up to which that succeeded in all layer
    /// groups.
    pub fn allocate(&self, s: &mut Sequence, tokens: Range<usize>) -> usize {
        // Most decode steps need no block, and so need not lock the cache.
        let has_all = s.blocks.local.groups() == 0 && s.blocks.full.absent(tokens.clone()).next().is_none();
        if has_all { tokens.end } else { s.blocks.allocate(tokens, &mut self.pool.cache()) }
    }

    /// Makes `chunk` the next tokens of `s`, with memory for them and for the blocks before. Its local groups may take
    /// `spare` blocks beyond those that they are guaranteed. Returns false if there is too little memory.
    pub fn assign_turn(&self, s: &mut Sequence, chunk: Range<usize>, spare: usize) -> bool {
        self.cancel_turn(s);
        let done = s.progress.scheduled();
        let limit = s.blocks.local.held().max(s.local_need()) + spare;
        let length = chunk.start / s.block_tokens();
        let fits = (chunk.start == done || s.blocks.local.skip_to(length, &mut self.pool.cache()))
            && self.allocate(s, done..chunk.end) == chunk.end
            && s.blocks.local.held() <= limit;
        match fits {
            true => s.progress.turn = Some(chunk),
            false => self.cancel_turn(s),
        }
        fits
    }

    /// Makes `s` continue after its own last step.
    pub fn cancel_turn(&self, s: &mut Sequence) {
        s.progress.turn = None;
        if s.blocks.local.groups() > 0 {
            s.blocks.local.cancel_turn(&mut self.pool.cache());
        }
    }

    /// Offers the complete local blocks among `indices` to the prefix cache. The device must have finished them.
    pub fn name_blocks(&self, s: &mut Sequence, indices: Range<usize>) {
        // Most decode steps complete no block, and so need not lock the cache.
        if indices.is_empty() {
            return;
        }
        let mut cache = self.pool.cache();
        for index in indices {
            let unnamed = s.blocks.full.local_block(index).filter(|block| cache.name_of(*block).is_none());
            if let Some(block) = unnamed.filter(|_| s.is_complete(index)) {
                cache.insert(s.name(index), block);
            }
        }
    }

    /// The device has finished the oldest step of `s`, which computed `tokens` and `ends` at the newest token or not.
    pub fn commit(&mut self, s: &mut Sequence, tokens: Range<usize>, ends: bool) {
        assert!(!s.progress.flight.is_invalid(), "an invalid step of sequence {} was not discarded", s.id);
        self.finish_step(s);
        let size = s.block_tokens();
        let end = s.closed(tokens.end, ends) / size;
        if s.progress.flight.staged && s.blocks.full.unassigned() > 0 && !ends {
            // The chunk's blocks go to creditors, which frees them for a later chunk.
            s.blocks.pending_spills += end - tokens.start / size;
        }
        // The blocks of the stem are complete and named.
        let first = s.blocks.committed.max(s.blocks.full.stem_blocks().len());
        s.blocks.committed = (first..end).find(|&index| !s.is_complete(index)).unwrap_or(end).max(first);
        self.name_blocks(s, first..s.blocks.committed);
        if s.blocks.local.groups() > 0 {
            if let Some(last) = end.checked_sub(1) {
                _ = s.name(last);
            }
            s.blocks.local.commit(tokens.end, &s.chain.names()[..end], &mut self.pool.cache());
        }
    }

    /// Takes the oldest step of `s` out of flight, and gives up what was kept for it.
    pub fn finish_step(&mut self, s: &mut Sequence) {
        let Some(step) = s.progress.flight.pop() else { return };
        step.blocks.into_iter().for_each(|block| self.pool.cache().release_duplicate(block));
        self.actions.extend(step.repayments.into_iter().map(|(key, keep)| shrink(key, keep)));
    }

    /// Releases all of a sequence's blocks and loans. Named blocks stay as cache, locally and at the creditors.
    pub fn release(&mut self, s: &mut Sequence) {
        while !s.progress.flight.is_empty() {
            self.finish_step(s);
        }
        // The blocks that a background sequence has found in the cache may belong to a conversation.
        let own = s.lookup.cached_tokens() / s.block_tokens()..s.blocks.committed;
        let own = s.chain.names().get(own).filter(|_| s.is_background()).unwrap_or_default();
        let mut cache = self.pool.cache();
        let loans = s.blocks.release(s.chain.names(), &mut cache);
        cache.mark_duplicates(own.iter().map(|name| name.hash));
        drop(cache);
        loans.into_iter().for_each(|loan| self.repay(&loan));
        self.prefers_pausing = false;
    }

    /// Requests `blocks` from any creditor, for a sequence that must borrow. If `wait` is set, the sequence pauses until
    /// the reply.
    pub fn borrow(&mut self, s: &mut Sequence, blocks: usize, wait: bool, alone: bool) {
        let host_tiers = self.may_use_host_tiers(s, alone);
        self.request(s, blocks, wait, None, host_tiers);
    }

    /// Like [`borrow`](Self::borrow), for a loan that was priced at this creditor.
    pub fn borrow_from(&mut self, s: &mut Sequence, blocks: usize, wait: bool, creditor: InstanceId) {
        self.request(s, blocks, wait, Some(creditor), creditor.is_host_tier());
    }

    fn request(&mut self, s: &mut Sequence, blocks: usize, wait: bool, only: Option<InstanceId>, host_tiers: bool) {
        s.ask(Pending::Blocks(blocks));
        if wait {
            s.wait(State::Borrowing);
        }
        let avoid = self.cluster.market.busy_lenders().filter(|_| s.is_background()).collect();
        self.actions.push(Action::Borrow { seq: s.id, blocks, avoid, only, host_tiers });
    }

    pub fn send(&mut self, to: InstanceId, ring: RingId, body: Body) {
        self.actions.push(Action::Ring(RingAction::Send { to, message: Message { ring, body } }));
    }

    /// Repays a loan from a live creditor.
    pub fn repay(&mut self, loan: &HeldLoan) {
        // The blocks can be borrowed again before the next report says so.
        *if loan.creditor.is_host_tier() { &mut self.cluster.host_free } else { &mut self.cluster.free } +=
            loan.blocks.len();
        self.actions.push(Action::Repay { creditor: loan.creditor, loan: loan.loan });
    }

    /// Returns all but the first `keep` blocks of a loan and its replicas.
    pub fn truncate_loan(&mut self, s: &mut Sequence, key: LoanKey, keep: usize) {
        let changed = s.blocks.full.truncate_loan(key, keep);
        self.return_blocks(s, changed);
    }

    /// Shrinks loans to the given sizes, once no step reads the rest.
    pub fn return_blocks(&mut self, s: &mut Sequence, sizes: Vec<(LoanKey, usize)>) {
        match s.progress.flight.last_reader() {
            Some(step) => step.repayments.extend(sizes),
            None => self.actions.extend(sizes.into_iter().map(|(key, keep)| shrink(key, keep))),
        }
    }

    /// Records that `writes` have reached their creditors, and releases the local blocks that are no longer needed.
    /// Removes the writes whose loan or sequence is gone.
    pub fn place(&mut self, admitted: &mut [Sequence], writes: &mut Vec<BlockWrite>) {
        writes.retain(|write| {
            let Some(s) = admitted.iter_mut().find(|s| s.id == write.seq) else { return false };
            let Some(unused) = s.blocks.full.place((write.creditor, write.loan), write.index) else { return false };
            if unused.is_some() && s.tokens.len() > s.params.prompt_len && s.remaining() <= 1 {
                // A prefill reuses the block for its next chunk, but a decoding sequence leaves it to the queue.
                s.blocks.give_up_quota();
            }
            match s.progress.flight.newest() {
                Some(step) => step.blocks.extend(unused),
                None => unused.into_iter().for_each(|block| self.pool.cache().release_duplicate(block)),
            }
            if self.recent_creditors.first() != Some(&write.creditor) {
                self.recent_creditors.retain(|creditor| *creditor != write.creditor);
                self.recent_creditors.insert(0, write.creditor);
                self.recent_creditors.truncate(RECENT_CREDITORS);
            }
            true
        });
    }
}

fn shrink((creditor, loan): LoanKey, keep: usize) -> Action {
    if keep == 0 { Action::Repay { creditor, loan } } else { Action::Shrink { creditor, loan, keep } }
}
