//! An idle instance's part in another instance's ring. It leaves as soon as it has a request of its own.

use std::time::Duration;

use distkv_kv::name::{BlockHash, Chain, Variant};
use distkv_kv::rblock::InstanceId;

use super::plan::RingPlan;
use super::runner::DECLINE_PENALTY;
use super::wire::{ALTERNATIVES_PER_MESSAGE, Body, Invitation, MAX_SCORES, MAX_TOKENS, Message, Score};
use super::{RingAction, RingId, Turn};
use crate::batch::Batch;
use crate::images::Images;
use crate::interface::{Action, Outstanding};
use crate::memory::Memory;
use crate::sequence::{NewSequence, SeqId, Sequence};

/// The id of the sequence that an instance computes as a helper.
pub const HELPED: SeqId = SeqId::MAX;
/// How long a helper waits for the runner's next message.
const RUNNER_TIMEOUT: Duration = Duration::from_secs(10);
/// A helper reports this many chunks as its backlog, so that routing prefers other instances to breaking the ring.
const BACKLOG_CHUNKS: u64 = 4;

struct Membership {
    ring: RingId,
    sequence: Sequence,
    /// The largest chunk that the helper has offered.
    max_rows: usize,
    /// `None` until the ring starts.
    assignment: Option<Assignment>,
    /// Set while there is no chunk to compute.
    deadline: Option<Duration>,
    /// Set if the helper must leave; true if the runner has completed the plan.
    ended: Option<bool>,
}

struct Assignment {
    plan: RingPlan,
    position: usize,
    predecessor: InstanceId,
}

pub(crate) struct Helper {
    fingerprint: Vec<u8>,
    /// The parts of a prompt whose invitation has yet to arrive.
    prompt: Option<(RingId, Vec<u32>)>,
    /// The last invitation that has no reply yet.
    invitation: Option<(RingId, Invitation)>,
    membership: Option<Membership>,
    /// The blocks of the last prompt that was declined for lack of spare blocks, while the instance stays idle.
    declined_blocks: usize,
    /// When its runner would have asked again.
    declined_until: Duration,
}

impl Helper {
    pub fn new(fingerprint: &[u8]) -> Self {
        let fingerprint = fingerprint.to_vec();
        Self {
            fingerprint,
            prompt: None,
            invitation: None,
            membership: None,
            declined_blocks: 0,
            declined_until: Duration::ZERO,
        }
    }

    pub fn sequence(&self) -> Option<&Sequence> {
        self.membership.as_ref().map(|membership| &membership.sequence)
    }

    pub fn sequence_mut(&mut self) -> Option<&mut Sequence> {
        self.membership.as_mut().map(|membership| &mut membership.sequence)
    }

    /// The blocks for which write-back should make room: the rest of the prompt, or a prompt that may be offered again.
    pub fn demand(&self) -> usize {
        let rest = |s: &Sequence| s.tokens.len().div_ceil(s.block_tokens()) - s.blocks.full.local();
        self.sequence().map_or(self.declined_blocks, rest)
    }

    pub fn on_message(&mut self, Message { ring, body }: Message, memory: &mut Memory) {
        let membership = self.membership.as_mut().filter(|membership| membership.ring == ring);
        match (body, membership) {
            (Body::Tokens(part), _) if self.invitation.is_none() => {
                self.prompt.take_if(|(of, _)| *of != ring);
                let (_, tokens) = self.prompt.get_or_insert((ring, Vec::new()));
                tokens.extend(part.iter().take(MAX_TOKENS - tokens.len()));
            }
            (Body::Invite(invitation), _) if self.invitation.is_none() => self.invitation = Some((ring, invitation)),
            (Body::Invite(Invitation { candidate, .. }), _) => {
                memory.send(ring.runner, ring, Body::Reply { candidate, max_rows: 0 });
            }
            (Body::Start { plan, position, predecessor }, Some(membership)) if membership.assignment.is_none() => {
                let s = &membership.sequence;
                let tokens = |blocks: usize| blocks.saturating_mul(s.block_tokens());
                let fits = plan.rounds.iter().all(|&size| tokens(size as usize) <= max_rows(s, memory));
                let earliest = s.images.spans().last().map_or(0, |image| image.tokens.end).max(s.progress.scheduled());
                if fits && earliest < tokens(plan.start as usize) && tokens(plan.end()) <= s.tokens.len() {
                    membership.assignment = Some(Assignment { plan, position: position as usize, predecessor });
                } else {
                    self.fail();
                }
            }
            (Body::End { completed }, Some(membership)) => membership.ended = Some(completed),
            (Body::End { .. }, None) => drop(self.invitation.take_if(|(of, _)| *of == ring)),
            _ => {}
        }
    }

    /// What the helper computes, or may be about to.
    pub fn variants(&self) -> impl Iterator<Item = Variant> {
        let invited = self.invitation.iter().map(|(_, invitation)| invitation.variant);
        invited.chain(self.sequence().map(|s| s.params.variant))
    }

    /// Leaves the ring before another turn, and declines an open invitation.
    pub fn quit(&mut self) {
        if let Some(membership) = &mut self.membership {
            membership.ended = membership.ended.or(Some(false));
        }
        self.prompt = None;
    }

    /// The turn in progress has failed, and the device has finished with it.
    pub fn fail(&mut self) {
        if let Some(membership) = &mut self.membership {
            membership.sequence.undo_step();
            membership.sequence.progress.flight.pop();
            membership.ended = Some(false);
        }
    }

    /// Joins or leaves a ring. Returns the sequence if it has a chunk to compute now.
    pub fn advance(&mut self, now: Duration, is_idle: bool, memory: &mut Memory) -> Option<&mut Sequence> {
        if self.sequence().is_some_and(|s| !s.progress.flight.is_empty()) {
            return None;
        }
        let is_available = is_idle && memory.hold() == 0;
        // These blocks cannot be lent.
        if !is_available || now >= self.declined_until {
            self.declined_blocks = 0;
        }
        let must_leave = |membership: &mut Membership| !is_available || !membership.assign(now, memory);
        if let Some(membership) = self.membership.take_if(must_leave) {
            membership.leave(memory);
        }
        if let Some((ring, invitation)) = self.invitation.take() {
            let tokens = self.prompt.take().filter(|(of, _)| *of == ring).map(|(_, tokens)| tokens);
            let tokens = tokens.filter(|_| is_available && self.membership.is_none());
            let mut rows = 0;
            if let Some(sequence) = tokens.and_then(|tokens| self.admit(now, &invitation, tokens, memory)) {
                rows = max_rows(&sequence, memory) as u32;
                let deadline = Some(now + RUNNER_TIMEOUT);
                self.membership = Some(Membership {
                    ring,
                    sequence,
                    max_rows: rows as usize,
                    assignment: None,
                    deadline,
                    ended: None,
                });
                memory.actions.push(Action::Ring(RingAction::Open(ring)));
            }
            memory.send(ring.runner, ring, Body::Reply { candidate: invitation.candidate, max_rows: rows });
        }
        self.sequence_mut().filter(|s| s.progress.turn.is_some())
    }

    /// Creates the sequence, with its leading cached blocks, if this instance can compute it.
    fn admit(&mut self, now: Duration, invitation: &Invitation, prompt: Vec<u32>, memory: &Memory) -> Option<Sequence> {
        let size = memory.pool.shape().block_tokens as usize;
        let len = prompt.len();
        let is_valid = invitation.fingerprint == self.fingerprint && len == invitation.tokens as usize && len > 0;
        let blocks = len.div_ceil(size);
        let groups = memory.mode.local_groups;
        // A debtor's queries would wait for each turn. The local groups may count on the blocks that write-back is using.
        if !is_valid
            || blocks > memory.pool.obtainable()
            || blocks + groups.min_blocks(blocks, size) > memory.blocks()
            || memory.pool.lent() > 0
            || memory.config.chunk_rows < size
        {
            return None;
        }
        let Invitation { salt, variant, prompt_logprobs, .. } = *invitation;
        let images = Images::new(invitation.images.clone(), false);
        let new = NewSequence {
            id: HELPED,
            prompt: prompt.into(),
            images,
            limit: len,
            prompt_logprobs,
            salt,
            variant,
            ..Default::default()
        };
        let chain = Chain::new(BlockHash::root(&self.fingerprint, salt.for_variant(variant)), size);
        let mut s = Sequence::new(new, chain.with_images(invitation.images.clone()), size, groups);
        let mut cache = memory.pool.cache();
        // The first turn allocates the computed part at once, faster than write-back could save what that evicts.
        let computed = || s.chain.names().iter().take(invitation.computed as usize / size);
        let missing = computed().skip_while(|name| cache.get(&name.hash).is_some()).count();
        if cache.writes_back() && missing > cache.spare() {
            self.declined_blocks = blocks;
            self.declined_until = now + DECLINE_PENALTY + RUNNER_TIMEOUT;
            return None;
        }
        self.declined_blocks = 0;
        for (index, name) in computed().enumerate() {
            let Some(block) = cache.pin(&name.hash) else { break };
            s.blocks.full.add_local(index, block);
        }
        s.progress.start_after(s.blocks.full.local() * size);
        s.resume();
        Some(s)
    }

    /// Completes a batch that has only the helper's chunk.
    pub fn add_turn(&self, batch: &mut Batch) {
        let Some(Membership { ring, sequence, assignment: Some(assignment), .. }) = &self.membership else { return };
        batch.turn = Turn::of(sequence, *ring, assignment.predecessor);
        if let Some(shift @ 1..) = sequence.images.spans().last().map(|image| image.shift) {
            batch.images.positions = batch.slots.iter().map(|slot| [slot.position - shift; 3]).collect();
        }
    }

    /// The device has finished a turn. Names the helper's share early, so that the runner finds it when it pins it.
    pub fn commit(&mut self, memory: &Memory) {
        let Some(Membership { sequence: s, assignment: Some(assignment), .. }) = &mut self.membership else { return };
        let share = assignment.plan.share(assignment.position);
        let end = s.progress.scheduled() / s.block_tokens();
        name_copies(s, share.start.max(s.blocks.committed)..share.end.min(end), memory);
        s.blocks.committed = end;
        s.blocks.local.pass(end, &mut memory.pool.cache());
        s.progress.flight.pop();
    }

    /// Sends the runner the logprobs of a turn that starts at position `first`.
    pub fn send_scores(&self, first: u32, scores: &[Score], memory: &mut Memory) {
        let Some(Membership { ring, .. }) = self.membership else { return };
        let alternatives = scores.first().map_or(0, |score| score.alternatives.len());
        let positions = MAX_SCORES.min(ALTERNATIVES_PER_MESSAGE / alternatives.max(1));
        for (first, part) in (first..).step_by(positions).zip(scores.chunks(positions)) {
            memory.send(ring.runner, ring, Body::Scores { first, scores: part.to_vec() });
        }
    }

    pub fn outstanding(&self) -> Outstanding {
        let Some(Membership { sequence, assignment, max_rows, .. }) = &self.membership else {
            return Outstanding::default();
        };
        let size = sequence.block_tokens();
        let position = sequence.progress.scheduled();
        let next_rows = |it: &Assignment| it.plan.chunk(it.position, position / size).map_or(1, |it| it.len()) * size;
        // A ring that has yet to start needs the same protection, or arriving requests break one after another.
        let prefill_rows = BACKLOG_CHUNKS * assignment.as_ref().map_or(*max_rows, next_rows) as u64;
        Outstanding { prefill_rows, prefill_pairs: prefill_rows * position as u64, keys: 0 }
    }
}

impl Membership {
    /// Assigns the next chunk, if there is one. Returns false if the helper must leave.
    fn assign(&mut self, now: Duration, memory: &Memory) -> bool {
        if self.ended.is_some() {
            return false;
        }
        let s = &mut self.sequence;
        let size = memory.pool.shape().block_tokens as usize;
        match self.assignment.as_ref().and_then(|a| a.plan.chunk(a.position, s.progress.scheduled() / size)) {
            Some(blocks) => {
                self.deadline = None;
                memory.assign_turn(s, blocks.start * size..blocks.end * size, memory.blocks())
            }
            // The successor may still be pulling.
            None => now < *self.deadline.get_or_insert(now + RUNNER_TIMEOUT),
        }
    }

    fn leave(mut self, memory: &mut Memory) {
        let s = &mut self.sequence;
        if self.ended != Some(true) {
            name_copies(s, 0..s.progress.scheduled() / s.block_tokens(), memory);
        }
        // The runner has all these blocks too.
        let mut cache = memory.pool.cache();
        s.blocks.full.clear().blocks.into_iter().flatten().for_each(|block| cache.release_duplicate(block));
        s.blocks.release(&[], &mut cache);
        drop(cache);
        memory.actions.push(Action::Ring(RingAction::Close));
    }
}

/// The longest turn that this instance can compute.
fn max_rows(s: &Sequence, memory: &Memory) -> usize {
    s.params.prompt_logprobs.map_or(usize::MAX, |_| memory.config.max_logits).min(memory.config.chunk_rows)
}

/// Offers blocks to the prefix cache, but not to the disk tier.
fn name_copies(s: &Sequence, indices: std::ops::Range<usize>, memory: &Memory) {
    let mut cache = memory.pool.cache();
    for (index, block) in indices.filter_map(|index| Some((index, s.blocks.full.local_block(index)?))) {
        cache.insert_transient(s.chain.names()[index], block);
    }
}
