//! The runner's part in a ring: finds helpers for a long prompt, plans their turns, and replaces a broken ring.
//!
//! The runner misses most of the regular checkpoints of a recurrent state within a ring. A later prompt that diverges
//! there is therefore computed from an earlier point.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::name::ImageSpan;
use distkv_kv::rblock::InstanceId;

use super::plan::{RingPlan, Sizing};
use super::wire::{Body, Invitation, MAX_IMAGES, MAX_LIST, MAX_TOKENS, Score};
use super::{RingAction, RingId, Turn};
use crate::exclusions::{self, Exclusion};
use crate::interface::{Action, Mode, SchedulerConfig, SharePrompts};
use crate::interface::{PromptLimits, StepTime};
use crate::local::LocalTable;
use crate::locate::{Locator, Team, TeamQuery};
use crate::memory::Memory;
use crate::sequence::{SeqId, Sequence, State};

/// Duration of a turn. It bounds the work that a failure loses, and the wait of a request that arrives at a helper.
const TURN_TIME: Duration = Duration::from_millis(250);
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// The wait for replies to an invitation, and for a round's logprobs. Only a dead helper or a lost message uses it up.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// An instance that has declined, or not replied, is not invited for this long.
pub(super) const DECLINE_PENALTY: Duration = Duration::from_secs(10);
/// The wait before the next attempt doubles up to this often while rings fail in their first round.
const MAX_DOUBLINGS: u32 = 9;
/// The cost model is not asked about fewer chunks than this.
const MIN_CHUNKS: usize = 4;

struct Ring {
    id: RingId,
    seq: SeqId,
    /// The blocks of the prompt that the candidates were sent.
    blocks: usize,
    /// Once the plan is made, only the helpers that have accepted, in the order of their turns.
    team: Team,
    phase: Phase,
    /// Set while the runner waits for the logprobs of the last round.
    scores_due: Option<Duration>,
    /// It continues a ring that ended as planned, so its candidates are known to reply.
    is_sequel: bool,
    failed: bool,
}

enum Phase {
    /// For each candidate that has replied, its largest chunk.
    Inviting {
        max_rows: Vec<Option<usize>>,
        deadline: Duration,
    },
    Running(RingPlan),
}

/// The last ring that has ended. Its helpers have the prefix, although the ledger shows them busy.
struct FormerRing {
    seq: SeqId,
    helpers: Vec<InstanceId>,
    ended_as_planned: bool,
}

pub(crate) struct RingCoordinator {
    config: SchedulerConfig,
    fingerprint: Vec<u8>,
    ring: Option<Ring>,
    serial: u64,
    next_search: Duration,
    /// Consecutive rings that failed in their first round.
    failures: u32,
    former: Option<FormerRing>,
    /// Until when each instance is not invited.
    declined: BTreeMap<InstanceId, Duration>,
}

/// The reason why an instance is never a member of a ring, if there is one.
pub(crate) fn excluded_by(mode: Mode) -> Option<Exclusion> {
    let reasons = [
        (mode.stages > 1 || mode.local_only, exclusions::HELPERS_STAGES),
        (mode.batch_invariant, exclusions::HELPERS_BATCH_INVARIANT),
        (mode.head.is_some(), exclusions::HELPERS_HEAD),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// The longest turn for which a step has rows of logits, besides one for each other of the `admitted` sequences.
fn scorable_rows(s: &Sequence, admitted: usize, memory: &Memory) -> usize {
    if s.scores_next() { memory.config.max_logits.saturating_sub(admitted - 1) } else { usize::MAX }
}

/// The reason why `s` cannot have helpers, if there is one.
fn exclusion(s: &Sequence, memory: &Memory) -> Option<Exclusion> {
    let borrows = (!s.blocks.full.loans().is_empty()).then_some(exclusions::HELPERS_BORROWED);
    let records = s.progress.unrecorded.map(|_| exclusions::HELPERS_ROUTING);
    let has_few_logits = scorable_rows(s, 1, memory) < s.block_tokens();
    excluded_by(memory.mode).or(has_few_logits.then_some(exclusions::HELPERS_PROMPT_LOGITS)).or(records).or(borrows)
}

/// True if `s` has the KV before its next token, and local memory for the rest.
fn is_ready(s: &Sequence) -> bool {
    s.is_runnable()
        && s.pending().is_none()
        && s.progress.gaps.is_empty()
        && !s.needs_replacement()
        && s.shortfall() == 0
}

/// The images that `s` has computed.
fn passed_images(s: &Sequence) -> &[ImageSpan] {
    let spans = s.images.spans();
    &spans[..spans.partition_point(|span| span.tokens.end <= s.progress.scheduled())]
}

/// The next checkpoint of a recurrent state. Such checkpoints are far apart, so a ring passes one instead of ending.
fn state_checkpoint(s: &Sequence) -> Option<usize> {
    let has_state = matches!(s.blocks.local, LocalTable::State(_) | LocalTable::Both(..));
    s.blocks.local.next_checkpoint(s.progress.scheduled() / s.block_tokens()).filter(|_| has_state)
}

/// The leading blocks of `s` that a ring may cover. It ends before the next image, whose embeddings only the runner has,
/// and at a checkpoint that it cannot pass. Another ring continues afterwards.
fn coverable_blocks(s: &Sequence) -> usize {
    let passed = passed_images(s).len();
    let size = s.block_tokens();
    let text_end = s.images.spans().get(passed).map_or(s.tokens.len() - 1, |image| image.tokens.start);
    let after = state_checkpoint(s).unwrap_or(s.progress.scheduled() / size);
    let checkpoint = s.blocks.local.next_checkpoint(after).unwrap_or(usize::MAX);
    if passed > MAX_IMAGES { 0 } else { checkpoint.min(text_end.min(MAX_TOKENS) / size) }
}

impl RingCoordinator {
    pub fn new(config: SchedulerConfig, fingerprint: &[u8]) -> Self {
        let fingerprint = fingerprint.to_vec();
        let next_search = Duration::ZERO;
        let declined = BTreeMap::new();
        Self { config, fingerprint, ring: None, serial: 0, next_search, failures: 0, former: None, declined }
    }

    pub fn is_active(&self) -> bool {
        self.ring.is_some()
    }

    pub fn on_reply(&mut self, id: RingId, candidate: u32, rows: u32) {
        if let Some(Ring { phase: Phase::Inviting { max_rows, .. }, .. }) =
            self.ring.as_mut().filter(|ring| ring.id == id)
            && let Some(reply) = max_rows.get_mut(candidate as usize)
        {
            *reply = Some(rows as usize);
        }
    }

    /// Passes a helper's logprobs on to the driver.
    pub fn on_scores(
        &self,
        id: RingId,
        first: u32,
        scores: Vec<Score>,
        admitted: &mut [Sequence],
        memory: &mut Memory,
    ) {
        let Some(ring) = self.ring.as_ref().filter(|ring| ring.id == id) else { return };
        let positions = first as usize..first as usize + scores.len();
        if let Some(s) = admitted.iter_mut().find(|s| s.id == ring.seq && positions.end < s.params.prompt_len)
            && let Some(alternatives) = s.params.prompt_logprobs
            && scores.iter().all(|score| score.alternatives.len() <= alternatives as usize)
        {
            s.progress.unscored.remove(positions);
            memory.actions.push(Action::Scores { seq: s.id, first, scores });
        }
    }

    /// A turn of `seq` has failed, or `seq` has lost its blocks.
    pub fn fail(&mut self, seq: SeqId) {
        if let Some(ring) = &mut self.ring {
            ring.failed |= ring.seq == seq;
        }
    }

    pub fn turn(&self, admitted: &[Sequence]) -> Option<Turn> {
        let ring = self.ring.as_ref()?;
        Turn::of(admitted.iter().find(|s| s.id == ring.seq)?, ring.id, *ring.team.helpers.last()?)
    }

    /// Forms, continues or ends a ring, and assigns the runner's next chunk. The batcher has these `limits` now.
    pub fn advance(
        &mut self,
        now: Duration,
        limits: PromptLimits,
        admitted: &mut [Sequence],
        locator: &dyn Locator,
        memory: &mut Memory,
    ) {
        // With a hold, another instance needs everyone's memory.
        let is_allowed = memory.hold() == 0;
        if let Some(mut ring) = self.ring.take() {
            for s in admitted.iter_mut() {
                memory.cancel_turn(s);
                if s.state() == State::AwaitingHelpers {
                    s.resume();
                }
            }
            let seq = ring.seq;
            let spare = memory.available(admitted);
            let count = admitted.len();
            let may_continue = |s: &Sequence| is_allowed && is_ready(s) && exclusion(s, memory).is_none();
            match admitted.iter_mut().find(|s| s.id == ring.seq && may_continue(s)) {
                Some(s) => {
                    let scorable = scorable_rows(s, count, memory);
                    self.start(now, PromptLimits { rows: limits.rows.min(scorable), ..limits }, &mut ring, s, memory);
                    self.ring = match s.progress.lacks_scores() {
                        true => self.await_scores(now, ring, s, memory),
                        false => self.proceed(now, ring, s, spare, scorable, memory),
                    };
                }
                None => ring.end(false, memory),
            }
            // Logprobs that can no longer arrive are computed again, after the cached blocks that precede them.
            let is_unscored = |s: &&mut Sequence| s.id == seq && self.ring.is_none() && s.progress.lacks_scores();
            admitted.iter_mut().filter(is_unscored).for_each(Sequence::preempt);
        }
        if is_allowed && now >= self.next_search {
            self.search(now, admitted, locator, memory);
        }
        // The cost model selects prompts that outlast an invitation, so the runner computes alone meanwhile. A prompt
        // that is shared for its length could be finished before the first reply, so it waits at its start and
        // between two rings.
        if let Some(Ring { seq, phase: Phase::Inviting { .. }, is_sequel, .. }) = self.ring
            && self.config.share_prompts != SharePrompts::Auto
            && let Some(s) = admitted.iter_mut().find(|s| s.id == seq && (is_sequel || !s.lookup.is_final()))
        {
            s.wait(State::AwaitingHelpers);
        }
    }

    /// Makes the plan, once all candidates have replied or the time is up.
    fn start(&mut self, now: Duration, limits: PromptLimits, ring: &mut Ring, s: &Sequence, memory: &mut Memory) {
        let Phase::Inviting { max_rows: replies, deadline } = &ring.phase else { return };
        if replies.contains(&None) && now < *deadline || ring.failed {
            return;
        }
        let block_tokens = s.block_tokens();
        let mut max_rows = limits.rows;
        for (helper, reply) in std::mem::take(&mut ring.team.helpers).into_iter().zip(replies) {
            if let Some(rows) = reply.filter(|rows| *rows >= block_tokens) {
                ring.team.helpers.push(helper);
                max_rows = max_rows.min(rows);
            } else {
                self.declined.insert(helper, now + DECLINE_PENALTY);
                memory.send(helper, ring.id, Body::End { completed: false });
            }
        }
        let turn_time = match self.config.step_time {
            StepTime::AtMost(limit) => limit.min(TURN_TIME),
            _ => limits.time.min(TURN_TIME),
        };
        let sizing = Sizing { row_ns: ring.team.row_ns, pair_ns: ring.team.pair_ns, turn_time, max_rows, block_tokens };
        // The runner's first turn only completes a block. Its purpose is to provide the prefix.
        let start = s.progress.scheduled() / block_tokens + 1;
        let helpers = &ring.team.helpers;
        let end = if helpers.is_empty() { start } else { ring.blocks };
        let mut plan = match state_checkpoint(s).filter(|stop| *stop <= end) {
            Some(stop) => RingPlan::with_stop(helpers.len() + 1, start..end, stop, &sizing),
            None => RingPlan::new(helpers.len() + 1, start..end, &sizing),
        };
        plan.rounds.truncate(MAX_LIST);
        if !plan.rounds.is_empty() {
            tracing::info!(
                request_id = &*s.label,
                helpers = helpers.len(),
                from = s.progress.scheduled(),
                "helpers compute a long prompt"
            );
            let predecessors = std::iter::once(&ring.id.runner).chain(helpers);
            for (position, (&helper, &predecessor)) in (0..).zip(helpers.iter().zip(predecessors)) {
                memory.send(helper, ring.id, Body::Start { plan: plan.clone(), position, predecessor });
            }
        }
        ring.phase = Phase::Running(plan);
    }

    /// Returns the ring unless the time for its helpers' logprobs is up.
    fn await_scores(&mut self, now: Duration, mut ring: Ring, s: &mut Sequence, memory: &mut Memory) -> Option<Ring> {
        if now < *ring.scores_due.get_or_insert(now + REPLY_TIMEOUT) {
            s.wait(State::AwaitingHelpers);
            return Some(ring);
        }
        tracing::info!(request_id = &*s.label, from = s.progress.scored(), "a long prompt's helpers sent no logprobs");
        self.declined.extend(ring.team.helpers.iter().map(|&helper| (helper, now + DECLINE_PENALTY)));
        ring.end(false, memory);
        None
    }

    /// Assigns `s` its next chunk, if that fits in `spare` blocks and `max_rows` rows. Returns the ring unless it has ended.
    fn proceed(
        &mut self,
        now: Duration,
        mut ring: Ring,
        s: &mut Sequence,
        spare: usize,
        max_rows: usize,
        memory: &mut Memory,
    ) -> Option<Ring> {
        let size = s.block_tokens();
        ring.scores_due = None;
        let plan = match &ring.phase {
            Phase::Inviting { .. } if !ring.failed => return Some(ring),
            Phase::Running(plan) if !plan.rounds.is_empty() => plan,
            _ => {
                ring.end(false, memory);
                return None;
            }
        };
        let start = plan.start as usize * size;
        let in_plan =
            || plan.chunk(ring.team.helpers.len(), s.progress.scheduled() / size).map(|b| b.start * size..b.end * size);
        let Some(chunk) = (s.progress.scheduled() < start).then_some(s.progress.scheduled()..start).or_else(in_plan)
        else {
            let shares = ring.team.helpers.iter().enumerate().map(|(position, &helper)| (helper, plan.share(position)));
            // Losing a helper in a step would cost a recurrent state, and sparse attention reads too few keys to gain.
            let shares_decode = ring.team.shares_decode && matches!(s.blocks.local, LocalTable::Windows(_));
            s.blocks.helper_shares = shares.filter(|_| shares_decode).collect();
            self.failures = 0;
            self.next_search = now;
            self.former =
                Some(FormerRing { seq: ring.seq, helpers: ring.team.helpers.clone(), ended_as_planned: true });
            // After an image, the next ring needs the helpers' blocks again.
            ring.end(passed_images(s).len() == s.images.spans().len(), memory);
            return None;
        };
        if !ring.failed && chunk.len() <= max_rows && memory.assign_turn(s, chunk, spare) {
            return Some(ring);
        }
        tracing::info!(request_id = &*s.label, at = s.progress.scheduled(), "a long prompt's helpers were interrupted");
        self.failures = if s.progress.scheduled() > start { 0 } else { self.failures + 1 };
        self.next_search = now + SEARCH_INTERVAL * ((1 << self.failures.min(MAX_DOUBLINGS)) - 1);
        self.former = Some(FormerRing { seq: ring.seq, helpers: ring.team.helpers.clone(), ended_as_planned: false });
        ring.end(false, memory);
        None
    }

    /// Invites helpers for the shortest prompt that is worth it, or replaces the ring with a much faster one.
    fn search(&mut self, now: Duration, admitted: &mut [Sequence], locator: &dyn Locator, memory: &mut Memory) {
        let (min_tokens, min_remaining) = match self.config.share_prompts {
            SharePrompts::Off => return,
            SharePrompts::Auto => (0, MIN_CHUNKS * self.config.chunk_rows),
            SharePrompts::From(tokens) => (tokens, tokens / 4),
        };
        let count = admitted.len();
        let is_eligible = |s: &&mut Sequence| {
            let may_change = |ring: &Ring| ring.seq == s.id && matches!(ring.phase, Phase::Running(_));
            let rest = || (coverable_blocks(s) * s.block_tokens()).saturating_sub(s.progress.scheduled());
            let is_long =
                s.tokens.len() >= min_tokens && !s.is_decoding() && rest() >= min_remaining.max(3 * s.block_tokens());
            is_long && !s.is_background() && is_ready(s) && self.ring.as_ref().is_none_or(may_change)
        };
        let mut prompts: Vec<_> = admitted.iter_mut().filter(is_eligible).collect();
        prompts.retain(|s| exclusion(s, memory).inspect(|&reason| memory.exclusions.note(reason)).is_none());
        prompts.retain(|s| scorable_rows(s, count, memory) >= s.block_tokens());
        if prompts.is_empty() || self.config.chunk_rows < memory.pool.shape().block_tokens as usize {
            return;
        }
        prompts.sort_by_key(|s| s.remaining());
        self.next_search = now + SEARCH_INTERVAL;
        self.declined.retain(|_, until| now < *until);
        let avoid = self.declined.keys().copied().collect::<Vec<_>>();
        let former = self.former.take();
        for s in prompts {
            let former = former.as_ref().filter(|former| former.seq == s.id);
            let is_sequel = former.is_some_and(|former| former.ended_as_planned);
            let former = former.map_or(&[][..], |former| &former.helpers);
            let query = TeamQuery {
                tokens: s.progress.scheduled()..coverable_blocks(s) * s.block_tokens(),
                max_output_tokens: s.params.limit.saturating_sub(s.tokens.len()),
                members: self.ring.as_ref().map_or(former, |ring| &ring.team.helpers),
                is_running: self.ring.is_some(),
                avoid: &avoid,
                forced: self.config.share_prompts != SharePrompts::Auto,
            };
            if let Some(team) = locator.team(&query) {
                if let Some(ring) = self.ring.take() {
                    ring.end(false, memory);
                }
                memory.cancel_turn(s);
                return self.invite(now, s, team, is_sequel, memory);
            }
        }
    }

    fn invite(&mut self, now: Duration, s: &Sequence, team: Team, is_sequel: bool, memory: &mut Memory) {
        self.serial += 1;
        let ring = RingId { runner: team.runner, serial: self.serial };
        let blocks = coverable_blocks(s);
        let prompt = s.tokens.range(0..blocks * s.block_tokens());
        memory.actions.push(Action::Ring(RingAction::Open(ring)));
        for (candidate, &helper) in (0..).zip(&team.helpers) {
            prompt.chunks(MAX_LIST).for_each(|part| memory.send(helper, ring, Body::Tokens(part.to_vec())));
            let fingerprint = self.fingerprint.clone();
            let tokens = prompt.len() as u32;
            let computed = s.progress.scheduled() as u32;
            let salt = s.params.salt;
            let variant = s.params.variant;
            let images = passed_images(s).to_vec();
            let prompt_logprobs = s.params.prompt_logprobs.filter(|_| s.scores_next());
            let invitation =
                Invitation { candidate, fingerprint, salt, variant, tokens, computed, images, prompt_logprobs };
            memory.send(helper, ring, Body::Invite(invitation));
        }
        let phase = Phase::Inviting { max_rows: vec![None; team.helpers.len()], deadline: now + REPLY_TIMEOUT };
        self.ring = Some(Ring { id: ring, seq: s.id, blocks, team, phase, scores_due: None, is_sequel, failed: false });
    }
}

impl Ring {
    fn end(self, completed: bool, memory: &mut Memory) {
        memory.actions.push(Action::Ring(RingAction::Close));
        self.team.helpers.iter().for_each(|&helper| memory.send(helper, self.id, Body::End { completed }));
    }
}
