//! One sequence: its tokens, how far they are computed, and what it waits for.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use distkv_kv::groups::LocalGroups;
use distkv_kv::name::{BlockName, Chain, Salt, Variant};
use distkv_kv::rblock::{BlockIndex, InstanceId, LoanId};
use distkv_kv::step::CHOSEN;
use distkv_kv::table::BlockRef;
use distkv_kv::tiers::{CacheStats, Source};

use super::block_table::{BlockTable, LoanKey};
use super::fairness::Flow;
use super::flight::Flight;
use super::gaps::Gaps;
use super::images::Images;
use super::local::LocalTable;
use crate::lendable::Seniority;

/// Identifies a sequence within its engine.
pub type SeqId = u64;

/// The arguments of [`Scheduler::add`](super::scheduler::Scheduler::add).
#[derive(Clone, Debug, Default)]
pub struct NewSequence {
    pub id: SeqId,
    pub prompt: Vec<u32>,
    pub images: Images,
    /// Tokens that were generated before the request was resumed here.
    pub generated: Vec<u32>,
    /// Maximum length, prompt included.
    pub limit: usize,
    /// The logits of every prompt position are wanted, so cached blocks are of no use.
    pub prompt_logits: bool,
    pub salt: Salt,
    pub variant: Variant,
    pub flow: Flow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Not admitted; holds nothing.
    Queued,
    /// Holds its local cache hits, and asks creditors for theirs before memory is set aside for the rest.
    Pinning,
    /// Cannot continue until creditors reply.
    Borrowing,
    Running,
}

/// A sequence's outstanding request to the control plane. There is at most one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pending {
    Pin,
    /// This many blocks, because local memory is short.
    Blocks(usize),
    Migration,
    /// A pin of a helper's share.
    Helper,
    Replica(LoanKey),
    /// A pin of the blocks that the creditor `to` has pulled from the loan `from`.
    Relay {
        from: LoanKey,
        to: InstanceId,
    },
}

/// A full local rBlock to write to a creditor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockWrite {
    pub seq: SeqId,
    /// Index of the block in the sequence.
    pub index: usize,
    /// Position of its first token.
    pub position: u32,
    pub name: BlockName,
    pub local: BlockRef,
    pub creditor: InstanceId,
    pub loan: LoanId,
    /// Destination in the creditor's pool.
    pub block: BlockIndex,
}

/// The sources of cached blocks that a sequence has not tried yet.
#[derive(Debug, Default)]
pub(super) struct LoadPlan {
    pub sources: VecDeque<(Source, Vec<Range<usize>>)>,
    /// The load in progress.
    pub ticket: Option<u64>,
    /// The most spare blocks that write-back has provided, and when to stop waiting for more.
    pub write_back: Option<(usize, Duration)>,
    /// The sources that are left to ask for the checkpoint; `None` before the first attempt.
    pub checkpoint_sources: Option<VecDeque<Source>>,
    pub asked_peers: bool,
}

#[derive(Debug)]
pub struct Sequence {
    pub id: SeqId,
    pub flow: Flow,
    /// Prompt and generated tokens. The last may be a [`CHOSEN`] placeholder.
    pub tokens: Vec<u32>,
    pub prompt_len: usize,
    pub images: Images,
    /// Maximum length, prompt included.
    pub limit: usize,
    pub prompt_logits: bool,
    /// Leading tokens whose KV exists or is on its way, except for `gaps`. Includes steps that the device may still be
    /// computing, so it runs ahead of `committed`.
    pub scheduled: usize,
    /// Tokens below `scheduled` whose KV was lost or not found in any cache. They are computed first, in order.
    pub gaps: Gaps,
    /// The blocks of layer group 0.
    pub table: BlockTable,
    /// The blocks of the other groups.
    pub local: LocalTable,
    pub stage: Stage,
    pub pending: Option<Pending>,
    /// Prompt tokens that came from the prefix cache.
    pub cached_tokens: usize,
    /// Tokens that may follow `tokens`, for the next step to [verify](super::speculation).
    pub proposal: Vec<u32>,
    /// While a recurrent state lags behind accepted draft tokens: the length up to which the next step replays them.
    pub(super) replay_end: usize,
    pub(super) salt: Salt,
    pub variant: Variant,
    pub(super) chain: Chain,
    /// Leading blocks that the device has finished and that have been offered to the prefix cache.
    pub(super) committed: usize,
    /// Local blocks that the sequence may hold by the end of its prefill; they are not given to others.
    pub(super) local_quota: usize,
    /// Cache hits to move to creditors before prefill starts, to free local blocks for a chunk or a load.
    pub(super) pending_spills: usize,
    /// Set until all cached blocks have been loaded.
    pub(super) loading: Option<LoadPlan>,
    /// Cache hits so far; taken when the first step is scheduled.
    pub(super) hits: Option<Box<CacheStats>>,
    /// Tokens expected to be found in the cache, while the sequence is queued.
    pub(super) expected_hits: usize,
    /// In a [cooperative prefill](super::cooperative): the tokens of this instance's next turn. The KV from `scheduled`
    /// up to them arrives during that step.
    pub(super) chunk: Option<Range<usize>>,
    /// Prefill starts once the invited helpers have replied, or the invitation has timed out.
    pub(super) awaits_helpers: bool,
    /// The blocks that each helper of a ring has kept, and that are not pinned yet.
    pub(super) helper_shares: Vec<(InstanceId, Range<usize>)>,
    /// A lost loan has left the sequence with less memory than it needs.
    pub(super) needs_replacement: bool,
    /// The lost blocks had been pinned, so other creditors may have them cached too.
    pub(super) lost_pins: bool,
    /// Only other instances can give the sequence [memory](super::claims). Set until its next step is scheduled,
    /// also while it is queued.
    pub(super) is_starved: bool,
    /// The earlier request whose urgent [claim](super::claims) was open when this sequence was admitted.
    pub(super) backfill_of: Option<Seniority>,
    /// That claim already had a share of the local pool, which this sequence must leave free.
    pub(super) claim_had_share: bool,
    /// Tokens of the step in progress; empty between steps, or if a loss has invalidated the step.
    pub(super) step: Range<usize>,
    /// The device may still be writing the blocks of these steps, so they must not be released.
    pub(super) flight: Flight,
    /// Tokens in `gaps` that had been computed and were lost.
    pub(super) lost_tokens: usize,
    /// Tokens below this position had been computed before a loss restarted the sequence.
    pub(super) restarted_at: usize,
    /// The sequence must return to the queue: it has no checkpoint to continue with, or it is displaced.
    pub(super) must_requeue: bool,
    /// Most blocks that the next lookup may reuse, because no longer prefix has a cached checkpoint.
    pub(super) reuse_limit: usize,
    /// Tokens that earlier lookups have loaded from the host tier, the disk and peers.
    loaded: [u64; 3],
    /// The last peer from which blocks of the prefix were loaded.
    pub(super) supplier: Option<Source>,
    /// Lookups that have tried a checkpoint which only a peer might have.
    pub(super) checkpoint_guesses: u8,
    /// When an oversized prompt first let others pass.
    pub(super) deferred_at: Option<Duration>,
    /// When it first had to wait in favor of [resident](super::residency) contexts.
    pub(super) held_back_at: Option<Duration>,
}

impl Sequence {
    pub(super) fn new(new: NewSequence, chain: Chain, block_tokens: usize, groups: LocalGroups) -> Self {
        let NewSequence { id, prompt: mut tokens, images, generated, limit, prompt_logits, flow, salt, variant } = new;
        let prompt_len = tokens.len();
        assert!(prompt_len > 0, "a prompt has at least one token");
        tokens.extend(generated);
        let mut chain = chain.with_images(images.spans().to_vec());
        chain.extend(&tokens);
        Self {
            id,
            flow,
            tokens,
            prompt_len,
            images,
            limit,
            prompt_logits,
            scheduled: 0,
            gaps: Gaps::default(),
            table: BlockTable::new(block_tokens),
            local: LocalTable::new(groups, block_tokens, prompt_len),
            stage: Stage::Queued,
            pending: None,
            cached_tokens: 0,
            proposal: Vec::new(),
            replay_end: 0,
            salt,
            variant,
            chain,
            committed: 0,
            local_quota: 0,
            pending_spills: 0,
            loading: None,
            hits: Some(Box::default()),
            expected_hits: 0,
            chunk: None,
            awaits_helpers: false,
            helper_shares: Vec::new(),
            needs_replacement: false,
            lost_pins: false,
            is_starved: false,
            backfill_of: None,
            claim_had_share: false,
            step: 0..0,
            flight: Flight::default(),
            lost_tokens: 0,
            restarted_at: 0,
            must_requeue: false,
            reuse_limit: usize::MAX,
            loaded: [0; 3],
            supplier: None,
            checkpoint_guesses: 0,
            deferred_at: None,
            held_back_at: None,
        }
    }

    /// Asks for a new lookup that reuses at most `blocks` blocks.
    pub(super) fn look_up_again(&mut self, blocks: usize) {
        if let (Some(hits), false) = (&self.hits, self.must_requeue) {
            let tiers = [hits.host, hits.disk, hits.peer];
            self.loaded.iter_mut().zip(tiers).for_each(|(loaded, tier)| *loaded += tier.tokens);
        }
        (self.must_requeue, self.reuse_limit) = (true, blocks);
    }

    /// Takes the hits that have not been counted yet. Blocks that an earlier lookup loaded count for their source.
    pub(super) fn take_hits(&mut self) -> Option<CacheStats> {
        let mut hits = *self.hits.take()?;
        for (tier, loaded) in [&mut hits.host, &mut hits.disk, &mut hits.peer].into_iter().zip(self.loaded) {
            let tokens = loaded.min(hits.local.tokens);
            (tier.tokens, hits.local.tokens) = (tier.tokens + tokens, hits.local.tokens - tokens);
        }
        Some(hits)
    }

    /// Returns to the queued state. The block table must be empty.
    pub(super) fn reset(&mut self) {
        assert!(self.table.held() == 0 && self.table.loans().is_empty() && self.local.end() == 0);
        self.expected_hits = self.scheduled - self.gaps.tokens();
        (self.stage, self.pending, self.loading, self.must_requeue) = (Stage::Queued, None, None, false);
        (self.scheduled, self.committed, self.local_quota, self.pending_spills) = (0, 0, 0, 0);
        (self.needs_replacement, self.lost_pins, self.backfill_of, self.step, self.lost_tokens) =
            (false, false, None, 0..0, 0);
        self.gaps.clear();
        self.proposal.clear();
        (self.replay_end, self.images.ready) = (0, None);
        (self.chunk, self.awaits_helpers, self.helper_shares) = (None, false, Vec::new());
        self.hits.iter_mut().for_each(|hits| **hits = CacheStats::default());
    }

    /// Tokens whose KV is still to be computed; 1 while decoding, except in a replay.
    pub fn remaining(&self) -> usize {
        self.tokens.len() - self.scheduled + self.gaps.tokens()
    }

    /// The most blocks that the remaining sources of its [`LoadPlan`] may supply.
    pub(super) fn loadable(&self) -> usize {
        let listed = self.loading.iter().flat_map(|plan| &plan.sources).flat_map(|(_, ranges)| ranges).map(Range::len);
        listed.sum::<usize>().min(self.gaps.tokens() / self.table.block_tokens())
    }

    /// The part of [`remaining`](Self::remaining) that no cache is expected to supply.
    pub(super) fn uncached(&self) -> usize {
        let is_loading = self.loading.as_ref().is_some_and(|plan| plan.ticket.is_some());
        let loadable = if is_loading { self.gaps.tokens() } else { self.tokens_of(self.loadable()).start };
        self.remaining().saturating_sub(if self.stage == Stage::Queued { self.expected_hits } else { loadable })
    }

    pub fn is_runnable(&self) -> bool {
        let waits = self.loading.is_some() || self.awaits_helpers;
        self.stage == Stage::Running && !waits && !self.must_requeue && !self.flight.is_invalid()
    }

    /// True if a step that has not been committed has rows of the sequence.
    pub fn is_on_device(&self) -> bool {
        !self.step.is_empty() || !self.flight.is_empty()
    }

    /// It is computing tokens for the first time, rather than repeating those whose KV was lost.
    pub fn is_past_its_losses(&self) -> bool {
        self.scheduled > self.restarted_at && self.gaps.is_empty()
    }

    /// Only the newest generated token is left, or a [replay](super::speculation) up to it. A prompt's last token does
    /// not count: devices may compute prefill differently, and its result must not depend on whether the tokens before
    /// it were cached.
    pub fn is_decoding(&self) -> bool {
        let replays = self.replay_end == self.tokens.len() && self.remaining() > 0 && self.gaps.is_empty();
        (self.remaining() == 1 || replays) && self.scheduled >= self.prompt_len
    }

    /// The consecutive tokens to compute next: its turn in a ring, the first gap, or else the new tokens.
    pub fn next(&self) -> Range<usize> {
        self.chunk.clone().or(self.gaps.first()).unwrap_or(self.scheduled..self.tokens.len())
    }

    /// The fewest tokens that its next step can compute: one, or the rest of a bidirectional image.
    pub(super) fn shortest_step(&self) -> Range<usize> {
        let start = self.next().start;
        start..self.images.cut_by(start + 1).map_or(start + 1, |image| image.end)
    }

    /// The first image within the next `rows` tokens to compute.
    pub fn next_image(&self, rows: usize) -> Option<usize> {
        let next = self.next();
        self.images.within(next.start..next.end.min(next.start + rows)).next().filter(|_| self.is_runnable())
    }

    /// Its next token belongs to an image that is not encoded yet.
    pub(super) fn awaits_image(&self) -> bool {
        self.next_image(1).is_some_and(|index| self.images.ready != Some(index))
    }

    /// Block `index` is full, and its KV exists.
    pub fn is_complete(&self, index: usize) -> bool {
        let tokens = self.tokens_of(index);
        tokens.end <= self.scheduled && !self.gaps.touch(tokens)
    }

    pub(super) fn tokens_of(&self, index: usize) -> Range<usize> {
        let size = self.table.block_tokens();
        index * size..(index + 1) * size
    }

    /// Appends a generated token, in place of the placeholder if there is one.
    pub(super) fn push_token(&mut self, token: u32) {
        if self.awaits_token() {
            self.tokens.pop();
        }
        self.tokens.push(token);
        self.proposal.clear();
    }

    /// The device is still sampling the newest token.
    pub(super) fn awaits_token(&self) -> bool {
        self.tokens.last().is_some_and(|token| token & CHOSEN != 0)
    }

    /// The step that yields the next token is on its way through the stages.
    pub(super) fn awaits_stages(&self) -> bool {
        self.flight.staged && self.remaining() == 0
    }

    /// The sequence has all its KV and one token to compute, so its blocks may migrate.
    pub(super) fn is_steady(&self) -> bool {
        self.is_runnable()
            && !self.needs_replacement
            && (self.remaining() == 1 || self.awaits_stages())
            && self.gaps.is_empty()
    }

    /// Blocks of layer group 0 needed for the current tokens and the next one.
    pub(super) fn need(&self) -> usize {
        (self.tokens.len() + 1).div_ceil(self.table.block_tokens())
    }

    /// Blocks needed for the local groups.
    pub(super) fn local_need(&self) -> usize {
        self.local.need(self.need())
    }

    /// Blocks needed in all layer groups.
    pub(super) fn footprint(&self) -> usize {
        self.need() + self.local_need()
    }

    /// Leading blocks that a cache may supply. The last token is always computed, for its logits.
    pub(super) fn reusable(&self) -> usize {
        let length = if self.prompt_logits { 0 } else { (self.tokens.len() - 1) / self.table.block_tokens() };
        self.local.round_down(length.min(self.reuse_limit))
    }

    /// The unused part of the local quota.
    pub(super) fn promised(&self) -> usize {
        self.local_quota.saturating_sub(self.table.local())
    }

    /// The local blocks that are set aside for the sequence, in all layer groups.
    pub(super) fn reserved(&self) -> usize {
        self.promised() + self.local_need().saturating_sub(self.local.held())
    }

    /// The blocks of all layer groups that must be allocated before block `index` can be written.
    pub(super) fn missing(&self, index: usize) -> usize {
        usize::from(self.table.is_absent(index))
            + self.local.missing(self.next().start / self.table.block_tokens(), index)
    }

    /// The blocks that must be allocated for the [shortest step](Self::shortest_step).
    pub(super) fn missing_next(&self) -> usize {
        let (tokens, size) = (self.shortest_step(), self.table.block_tokens());
        (tokens.start / size..tokens.end.div_ceil(size)).map(|index| self.missing(index)).sum()
    }

    /// Blocks that the sequence needs beyond those that it holds, its local quota and its unfilled loans.
    pub(super) fn shortfall(&self) -> usize {
        self.need().saturating_sub(self.table.held() + self.promised() + self.table.unassigned())
    }

    pub(super) fn raise_quota(&mut self, blocks: usize) {
        self.local_quota = self.local_quota.max(self.table.local()) + blocks;
    }

    /// Names the blocks that were generated since the last call, before the sequence is looked up again.
    pub(super) fn name_all(&mut self) {
        assert!(!self.awaits_token(), "a queued sequence knows all its tokens");
        self.chain.extend(&self.tokens);
    }

    /// The name of a full block.
    pub(super) fn name(&mut self, index: usize) -> BlockName {
        if index >= self.chain.names().len() {
            let tokens = &self.tokens[..self.tokens_of(index).end];
            assert!(tokens.last().is_some_and(|token| token & CHOSEN == 0), "block {index} has an unsampled token");
            self.chain.extend(tokens);
        }
        self.chain.names()[index]
    }

    /// Plans to write the local block `index` to a primary loan, at `creditor` if given, and to that loan's
    /// replica. Returns false if no such loan has a free block.
    pub(super) fn write_out(
        &mut self,
        index: usize,
        creditor: Option<InstanceId>,
        writes: &mut Vec<BlockWrite>,
    ) -> bool {
        let Some(local) = self.table.attended_locally(index) else { return false };
        let destinations = self.table.assign(index, creditor);
        for ((creditor, loan), block) in destinations.into_iter().flatten() {
            let (name, position) = (self.name(index), self.tokens_of(index).start as u32);
            writes.push(BlockWrite { seq: self.id, index, position, name, local, creditor, loan, block });
        }
        destinations[0].is_some()
    }

    /// Rolls back the steps that any stage may still be computing. Returns false if none of them was valid.
    pub(super) fn undo_flight(&mut self) -> bool {
        if self.flight.is_invalid() || self.flight.is_empty() && self.step.is_empty() {
            return false;
        }
        for step in self.flight.invalidate() {
            match step.fills_gap {
                true => self.gaps.add(step.tokens.clone()),
                false => self.scheduled = step.tokens.start,
            }
        }
        self.must_requeue |= self.local.state().is_some();
        self.table.undo_assignments();
        true
    }

    /// The local blocks that the sequence has given up, but that its steps in flight still read.
    pub fn kept_blocks(&self) -> impl Iterator<Item = BlockRef> + '_ {
        self.flight.kept_blocks()
    }

    /// Invalidates the step in progress: its rows, and its writes to creditors.
    pub(super) fn undo_step(&mut self) {
        // A step overwrites a recurrent state, so the sequence goes back to its last checkpoint.
        self.must_requeue |= !self.step.is_empty() && self.local.state().is_some_and(|state| !state.can_repeat_step());
        self.step = 0..0;
        self.table.undo_assignments();
    }
}
