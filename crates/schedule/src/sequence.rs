//! One sequence: its tokens, how far they are computed, and what it waits for.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::groups::LocalGroups;
use distkv_kv::name::{BlockName, Chain, Salt, Variant};
use distkv_kv::rblock::{BlockIndex, InstanceId, LoanId};
use distkv_kv::step::CHOSEN;
use distkv_kv::table::BlockRef;

use super::block_map::BlockMap;
use super::block_table::LoanKey;
use super::fairness::Flow;
use super::images::Images;
use super::lookup::Lookup;
use super::progress::Progress;
use super::tokens::{PromptTokens, SequenceTokens};
use crate::lendable::Seniority;

/// Identifies a sequence within its engine.
pub type SeqId = u64;

/// The arguments of [`Scheduler::add`](super::scheduler::Scheduler::add).
#[derive(Clone, Debug, Default)]
pub struct NewSequence {
    pub id: SeqId,
    pub prompt: PromptTokens,
    pub images: Images,
    /// Tokens that were generated before the request was resumed here.
    pub generated: Vec<u32>,
    /// Maximum length, prompt included.
    pub limit: usize,
    /// Set if the logprobs of the prompt's tokens are wanted, each with this many alternatives. Cached blocks are then
    /// of no use.
    pub prompt_logprobs: Option<u32>,
    /// Set if the driver records something of each token from this position on, so that its own steps must compute them.
    pub recorded_from: Option<usize>,
    pub salt: Salt,
    pub variant: Variant,
    pub flow: Flow,
    /// Its `request_id` in the log.
    pub label: Arc<str>,
}

/// The part of a [`NewSequence`] that never changes.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    pub flow: Flow,
    pub prompt_len: usize,
    pub limit: usize,
    pub prompt_logprobs: Option<u32>,
    pub salt: Salt,
    pub variant: Variant,
}

/// What a sequence waits for. Each state names the event that ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It holds nothing, until admission takes it from the queue.
    Queued,
    /// It holds its local cache hits, until creditors have replied to its request for theirs.
    Pinning,
    /// It lacks memory, until creditors have granted or refused its loans.
    Borrowing,
    /// It has its memory, and waits for the last [`Event::Loaded`](super::interface::Event::Loaded) of its cached blocks.
    Loading,
    /// It could run, but waits until its helpers have replied or sent their logprobs, or until their time is up.
    AwaitingHelpers,
    Runnable,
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
        is_copy: bool,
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

/// How a sequence competes with others for memory.
#[derive(Debug, Default)]
pub(super) struct Precedence {
    /// Only other instances can give the sequence [memory](super::claims). Set until its next step is scheduled,
    /// also while it is queued.
    pub is_starved: bool,
    /// The earlier request whose urgent [claim](super::claims) was open when this sequence was admitted.
    pub backfill_of: Option<Seniority>,
    /// That claim already had a share of the local pool, which this sequence must leave free.
    pub claim_had_share: bool,
    /// When an oversized prompt first let others pass.
    pub deferred_at: Option<Duration>,
    /// When it first had to wait in favor of [resident](super::affinity) contexts.
    pub held_back_at: Option<Duration>,
}

/// What must be put right once the sequence has no request pending and no step in flight.
#[derive(Debug, Default)]
struct Setback {
    /// It must return to the queue: it has no checkpoint to continue with, or it is preempted.
    must_requeue: bool,
    /// A lost loan has left it with less memory than it needs.
    needs_replacement: bool,
    /// The lost blocks had been pinned, so other creditors may have them cached too.
    lost_pins: bool,
}

#[derive(Debug)]
pub struct Sequence {
    pub id: SeqId,
    pub params: Params,
    pub label: Arc<str>,
    /// Prompt and generated tokens. The last may be a [`CHOSEN`] placeholder.
    pub tokens: SequenceTokens,
    pub images: Images,
    pub(super) chain: Chain,
    pub blocks: BlockMap,
    pub progress: Progress,
    pub lookup: Lookup,
    pub(super) precedence: Precedence,
    /// See [`Event::AwaitedMasks`](super::interface::Event::AwaitedMasks).
    pub(super) awaits_mask: bool,
    state: State,
    pending: Option<Pending>,
    setback: Setback,
}

impl Sequence {
    /// `chain` is empty, and has the images of `new`.
    pub(super) fn new(new: NewSequence, chain: Chain, block_tokens: usize, groups: LocalGroups) -> Self {
        let NewSequence {
            id, mut prompt, images, generated, limit, prompt_logprobs, flow, salt, variant, label, ..
        } = new;
        let prompt_len = prompt.len();
        assert!(prompt_len > 0, "a prompt has at least one token");
        let mut chain = prompt.name(chain).clone();
        let tokens = SequenceTokens { prompt, generated };
        tokens.name(&mut chain, tokens.len());
        let mut progress = Progress::default();
        progress.unrecorded = new.recorded_from;
        progress.unscored.add(0..prompt_logprobs.map_or(0, |_| prompt_len - 1));
        Self {
            id,
            params: Params { flow, prompt_len, limit, prompt_logprobs, salt, variant },
            label,
            tokens,
            images,
            chain,
            blocks: BlockMap::new(groups, block_tokens, prompt_len),
            progress,
            lookup: Lookup::new(),
            precedence: Precedence::default(),
            awaits_mask: false,
            state: State::Queued,
            pending: None,
            setback: Setback::default(),
        }
    }

    // ---- its state --------------------------------------------------------------------

    pub fn state(&self) -> State {
        self.state
    }

    /// True if memory is set aside for the rest of the sequence's prompt.
    pub(super) fn has_memory(&self) -> bool {
        matches!(self.state, State::Loading | State::AwaitingHelpers | State::Runnable)
    }

    pub fn is_runnable(&self) -> bool {
        self.state == State::Runnable && !self.setback.must_requeue && !self.progress.flight.is_invalid()
    }

    /// True if the sequence waits for an event, after which it may be able to continue without more memory.
    pub(super) fn is_waiting(&self) -> bool {
        match self.state {
            State::Queued | State::Pinning | State::Borrowing | State::Loading | State::AwaitingHelpers => true,
            // These waits do not end the state, because a sequence may get further rows during them.
            State::Runnable => self.pending.is_some() || self.awaits_image() || self.awaits_mask || self.awaits_step(),
        }
    }

    /// Begins a wait for creditors or helpers.
    pub(super) fn wait(&mut self, state: State) {
        let has_cause = match state {
            State::Pinning => self.state == State::Queued && self.pending == Some(Pending::Pin),
            State::Borrowing => matches!(self.pending, Some(Pending::Blocks(_))),
            State::AwaitingHelpers => self.state == State::Runnable,
            State::Queued | State::Loading | State::Runnable => false,
        };
        assert!(has_cause, "sequence {} cannot go from {:?} to {state:?} with {:?}", self.id, self.state, self.pending);
        self.state = state;
    }

    /// Ends a wait. The sequence runs once its cached blocks are loaded.
    pub(super) fn resume(&mut self) {
        self.state = if self.lookup.plan.is_some() { State::Loading } else { State::Runnable };
    }

    /// Returns to the queued state. Its blocks must have been released.
    pub(super) fn reset(&mut self) {
        assert!(self.blocks.is_empty(), "a queued sequence holds nothing");
        self.lookup.reset(self.progress.scheduled() - self.progress.gaps.tokens());
        self.progress.reset();
        self.state = State::Queued;
        self.pending = None;
        self.setback = Setback::default();
        self.precedence.backfill_of = None;
        self.images.ready = None;
    }

    pub fn pending(&self) -> Option<Pending> {
        self.pending
    }

    /// Records a request to the control plane, which ends with [`take_pending`](Self::take_pending).
    pub(super) fn ask(&mut self, request: Pending) {
        let earlier = self.pending.replace(request);
        assert!(earlier.is_none(), "sequence {} already waits for {earlier:?}", self.id);
    }

    pub(super) fn take_pending(&mut self) -> Option<Pending> {
        self.pending.take()
    }

    // ---- setbacks ---------------------------------------------------------------------

    /// Sends the sequence back to the queue, as soon as it [can go](Self::can_requeue).
    pub(super) fn preempt(&mut self) {
        self.setback.must_requeue = true;
    }

    pub fn is_background(&self) -> bool {
        self.params.flow.is_background()
    }

    pub(super) fn must_requeue(&self) -> bool {
        self.setback.must_requeue
    }

    pub(super) fn can_requeue(&self) -> bool {
        self.setback.must_requeue && self.pending.is_none() && self.progress.flight.is_empty()
    }

    /// Asks for a new lookup that reuses at most `blocks` blocks.
    pub(super) fn look_up_again(&mut self, blocks: usize) {
        if !self.setback.must_requeue {
            self.lookup.keep_sources();
        }
        self.lookup.limit(blocks);
        self.preempt();
    }

    /// The sequence has lost loans, some of which were `pinned`.
    pub(super) fn lose_memory(&mut self, pinned: bool) {
        self.setback.needs_replacement = true;
        self.setback.lost_pins = self.setback.lost_pins || pinned;
    }

    pub(super) fn needs_replacement(&self) -> bool {
        self.setback.needs_replacement
    }

    pub(super) fn has_lost_pins(&self) -> bool {
        self.setback.lost_pins
    }

    /// Promises the sequence local blocks for all that it has lost.
    pub(super) fn replace_locally(&mut self) {
        self.blocks.raise_quota(self.shortfall());
        self.setback.needs_replacement = false;
    }

    /// Rolls back the steps that any stage may still be computing. Returns false if none of them was valid.
    pub(super) fn undo_flight(&mut self) -> bool {
        let was_valid = self.progress.undo_flight();
        if was_valid {
            self.setback.must_requeue |= self.blocks.local.state().is_some();
            self.blocks.full.undo_assignments();
        }
        was_valid
    }

    /// Invalidates the step in progress: its rows, and its writes to creditors.
    pub(super) fn undo_step(&mut self) {
        // A step overwrites a recurrent state, so the sequence goes back to its last checkpoint.
        let has_lost_state = self.blocks.local.state().is_some_and(|state| !state.can_repeat_step());
        self.setback.must_requeue |= self.progress.is_in_step() && has_lost_state;
        self.progress.undo_step();
        self.blocks.full.undo_assignments();
    }

    /// Invalidates its rows in the step in progress, which any later stages still compute.
    pub(super) fn undo_rows(&mut self) {
        if self.progress.flight.staged { _ = self.undo_flight() } else { self.undo_step() }
    }

    // ---- its tokens and blocks --------------------------------------------------------

    pub fn block_tokens(&self) -> usize {
        self.blocks.full.block_tokens()
    }

    /// Tokens whose KV is still to be computed; 1 while decoding, except in a replay.
    pub fn remaining(&self) -> usize {
        self.tokens.len() - self.progress.scheduled() + self.progress.gaps.tokens()
    }

    /// The most blocks that the remaining sources of its lookup may supply.
    pub(super) fn loadable(&self) -> usize {
        let listed =
            self.lookup.plan.iter().flat_map(|plan| &plan.sources).flat_map(|(_, ranges)| ranges).map(Range::len);
        listed.sum::<usize>().min(self.progress.gaps.tokens() / self.block_tokens())
    }

    /// The part of [`remaining`](Self::remaining) that no cache is expected to supply.
    pub(super) fn uncached(&self) -> usize {
        let is_loading = self.lookup.plan.as_ref().is_some_and(|plan| plan.ticket.is_some());
        let loadable = if is_loading { self.progress.gaps.tokens() } else { self.tokens_of(self.loadable()).start };
        self.remaining().saturating_sub(if self.state == State::Queued { self.lookup.expected } else { loadable })
    }

    /// Only the newest generated token is left, or a [replay](super::speculation) up to it. A prompt's last token does
    /// not count: devices may compute prefill differently, and its result must not depend on whether the tokens before
    /// it were cached.
    pub fn is_decoding(&self) -> bool {
        let replays =
            self.progress.replays_to(self.tokens.len()) && self.remaining() > 0 && self.progress.gaps.is_empty();
        (self.remaining() == 1 || replays) && self.progress.scheduled() >= self.params.prompt_len
    }

    /// The consecutive tokens to compute next: its turn in a ring, the first gap, or else the new tokens.
    pub fn next(&self) -> Range<usize> {
        self.progress
            .turn
            .clone()
            .or(self.progress.gaps.first())
            .unwrap_or(self.progress.scheduled()..self.tokens.len())
    }

    /// True if every row of its next step needs logits.
    pub(super) fn scores_next(&self) -> bool {
        self.progress.gaps.is_empty() && self.progress.unscored.touch(self.next().start..usize::MAX)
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
        let last_named = self.tokens.get(tokens.end - 1 + self.chain.lookahead());
        tokens.end <= self.closed(self.progress.scheduled(), self.progress.open.is_some())
            && last_named.is_some_and(|token| token & CHOSEN == 0)
            && !self.progress.gaps.touch(tokens)
    }

    /// How many of the first `tokens` tokens have their KV in all layers. If the last `is_newest`, the token after it is
    /// unknown, so a [prediction head](super::head) lacks its KV.
    pub(super) fn closed(&self, tokens: usize, is_newest: bool) -> usize {
        tokens - usize::from(is_newest) * self.chain.lookahead()
    }

    pub(super) fn tokens_of(&self, index: usize) -> Range<usize> {
        let size = self.block_tokens();
        index * size..(index + 1) * size
    }

    /// Appends a generated token, in place of the placeholder if there is one.
    pub(super) fn push_token(&mut self, token: u32) {
        if self.awaits_token() {
            self.tokens.generated.pop();
        }
        self.tokens.generated.push(token);
        self.progress.proposal.clear();
    }

    /// The device is still sampling the newest token.
    pub fn awaits_token(&self) -> bool {
        self.tokens.last().is_some_and(|token| token & CHOSEN != 0)
    }

    /// One of its steps has not been committed, or has not yielded its token yet.
    fn awaits_step(&self) -> bool {
        !self.progress.flight.is_empty() || self.remaining() == 0 || self.awaits_token()
    }

    /// The step that yields the next token is on its way through the stages.
    pub(super) fn awaits_stages(&self) -> bool {
        self.progress.flight.staged && self.remaining() == 0
    }

    /// The sequence has all its KV and one token to compute, so its blocks may migrate.
    pub(super) fn is_steady(&self) -> bool {
        self.is_runnable()
            && !self.needs_replacement()
            && (self.remaining() == 1 || self.awaits_stages())
            && self.progress.gaps.is_empty()
    }

    /// Blocks of layer group 0 needed for the current tokens and the next one.
    pub(super) fn need(&self) -> usize {
        (self.tokens.len() + 1).div_ceil(self.block_tokens())
    }

    /// Blocks needed for the local groups.
    pub(super) fn local_need(&self) -> usize {
        self.blocks.local.need(self.need())
    }

    /// Blocks needed in all layer groups.
    pub(super) fn footprint(&self) -> usize {
        self.need() + self.local_need()
    }

    /// Leading blocks that a cache may supply. The last token is always computed, for its logits.
    pub(super) fn reusable(&self) -> usize {
        let length = (self.tokens.len() - 1).min(self.progress.reusable()) / self.block_tokens();
        self.blocks.local.round_down(length.min(self.lookup.reuse_limit()))
    }

    /// The local blocks that are set aside for the sequence, in all layer groups.
    pub(super) fn reserved(&self) -> usize {
        self.blocks.promised() + self.local_need().saturating_sub(self.blocks.local.held())
    }

    /// The blocks of all layer groups that must be allocated before block `index` can be written.
    pub(super) fn missing(&self, index: usize) -> usize {
        usize::from(self.blocks.full.is_absent(index))
            + self.blocks.local.missing(self.next().start / self.block_tokens(), index)
    }

    /// The blocks that must be allocated for the [shortest step](Self::shortest_step).
    pub(super) fn missing_next(&self) -> usize {
        let tokens = self.shortest_step();
        let size = self.block_tokens();
        (tokens.start / size..tokens.end.div_ceil(size)).map(|index| self.missing(index)).sum()
    }

    /// Blocks that the sequence needs beyond those that it holds, its local quota and its unfilled loans.
    pub(super) fn shortfall(&self) -> usize {
        self.need().saturating_sub(self.blocks.full.held() + self.blocks.promised() + self.blocks.full.unassigned())
    }

    /// Names the blocks that were generated since the last call, before the sequence is looked up again.
    pub(super) fn name_all(&mut self) {
        assert!(!self.awaits_token(), "a queued sequence knows all its tokens");
        self.tokens.name(&mut self.chain, self.tokens.len());
    }

    /// The name of a full block.
    pub(super) fn name(&mut self, index: usize) -> BlockName {
        if index >= self.chain.names().len() {
            let end = self.tokens_of(index).end + self.chain.lookahead();
            assert!(self.tokens[end - 1] & CHOSEN == 0, "block {index} has an unsampled token");
            self.tokens.name(&mut self.chain, end);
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
        let Some(local) = self.blocks.full.attended_locally(index) else { return false };
        let destinations = self.blocks.full.assign(index, creditor);
        for ((creditor, loan), block) in destinations.into_iter().flatten() {
            let name = self.name(index);
            let position = self.tokens_of(index).start as u32;
            writes.push(BlockWrite { seq: self.id, index, position, name, local, creditor, loan, block });
        }
        destinations[0].is_some()
    }

    /// The blocks of the local pool that the sequence refers to, beginning with its stem's blocks.
    pub(super) fn references(&self) -> impl Iterator<Item = BlockRef> + '_ {
        self.blocks.references().chain(self.progress.flight.kept_blocks())
    }
}
