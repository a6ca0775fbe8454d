//! The sequences that are not admitted: a fair queue, followers that wait for a prefix which another sequence is
//! computing or loading, and deferred [oversized](super::oversized) prompts.

use std::collections::VecDeque;

use super::fairness::{Flow, Shares};
use super::sequence::{SeqId, Sequence};
use super::tuning::admission::MIN_SAVING;
use super::waiting::Waiting;

#[derive(Debug)]
struct Follower {
    sequence: Sequence,
    leader: SeqId,
    /// Length of the common prefix in blocks.
    shared: usize,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    pub waiting: Waiting,
    followers: Vec<Follower>,
    /// Oversized prompts that let others pass, oldest first.
    pub deferred: VecDeque<Sequence>,
}

impl Queue {
    pub fn followers(&self) -> usize {
        self.followers.len()
    }

    /// Each follower with its leader.
    pub fn following(&self) -> impl Iterator<Item = (&Sequence, SeqId)> {
        self.followers.iter().map(|follower| (&follower.sequence, follower.leader))
    }

    /// All but the deferred sequences, which delay no other.
    pub fn iter(&self) -> impl Iterator<Item = &Sequence> {
        self.waiting.iter().chain(self.followers.iter().map(|follower| &follower.sequence))
    }

    pub fn remove(&mut self, seq: SeqId) -> Option<Sequence> {
        let follower = || Some(self.followers.extract_if(.., |follower| follower.sequence.id == seq).next()?.sequence);
        let deferred = || self.deferred.remove(self.deferred.iter().position(|s| s.id == seq)?);
        self.waiting.remove(seq).or_else(follower).or_else(deferred)
    }

    /// Followers count as running, or a request with a shared prefix would always seem to have the smallest share.
    pub fn shares(&self, admitted: &[Sequence]) -> Shares {
        Shares::of(admitted.iter().chain(self.following().map(|(s, _)| s)).map(|s| s.params.flow))
    }

    /// The index of the `eligible` sequence to preempt first: in the background, of the largest tenant, with the highest priority value, of
    /// the largest request, and the youngest of those.
    pub fn victim(&self, admitted: &[Sequence], eligible: impl Fn(&Sequence) -> bool) -> Option<usize> {
        let shares = self.shares(admitted);
        let rank = |flow: Flow| (flow.is_background(), shares.tenant(flow.tenant), flow.priority, shares.request(flow));
        (0..admitted.len())
            .filter(|&index| eligible(&admitted[index]))
            .max_by_key(|&index| rank(admitted[index].params.flow))
    }

    /// The waiting sequence to admit next.
    pub fn head(&self, admitted: &[Sequence]) -> Option<&Sequence> {
        if self.waiting.is_empty() { None } else { self.waiting.head(&self.shares(admitted)) }
    }

    /// Finds the admitted sequence that is about to provide the most blocks of `s`, whose first `cached` blocks are in
    /// the pool. Returns it with the length of the common prefix.
    pub fn find_leader(s: &Sequence, cached: usize, admitted: &[Sequence]) -> Option<(SeqId, usize)> {
        let names = &s.chain.names()[..s.reusable()];
        let candidate = |leader: &Sequence| {
            let theirs = leader.chain.names();
            let from = cached.max(leader.blocks.committed);
            let common = |index: usize| names.get(index).is_some_and(|name| theirs.get(index) == Some(name));
            let shared = (from..).find(|&index| !common(index))?;
            (shared > from && (shared - from) * MIN_SAVING >= names.len() - cached).then_some((leader.id, shared))
        };
        // A background leader may get no rows for a long time.
        admitted
            .iter()
            .filter(|leader| s.is_background() || !leader.is_background())
            .filter_map(candidate)
            .max_by_key(|(_, shared)| *shared)
    }

    pub fn follow(&mut self, mut sequence: Sequence, leader: SeqId, shared: usize) {
        sequence.lookup.expected = sequence.tokens_of(shared).start;
        self.followers.push(Follower { sequence, leader, shared });
    }

    /// The earliest token position of `leader` that a follower waits for.
    pub fn awaited(&self, leader: &Sequence) -> Option<usize> {
        let shared = self.followers.iter().filter(|follower| follower.leader == leader.id).map(|f| f.shared).min()?;
        Some(leader.tokens_of(shared).start)
    }

    /// Moves followers whose prefix is ready, or whose leader is gone, to the front of the queue.
    pub fn wake(&mut self, admitted: &[Sequence]) {
        let waits = |follower: &Follower| {
            admitted.iter().any(|s| s.id == follower.leader && s.blocks.committed < follower.shared)
        };
        let ready: Vec<_> = self.followers.extract_if(.., |follower| !waits(follower)).collect();
        ready.into_iter().rev().for_each(|follower| self.waiting.push_front(follower.sequence));
    }
}
