//! Prompts that are too long for one instance.
//!
//! One of them keeps only a few devices busy, but takes memory on all. If several ran at once in a loaded cluster, the
//! other requests would have no memory left, and devices would idle. So such a prompt is *deferred*, and the requests
//! behind it pass. When enough would be left for them, it [claims](super::claims) its memory: every instance keeps a
//! share free, until the prompt can start.
//!
//! Without load, it is deferred only while an earlier claim or the loans of others keep it from starting. It then counts
//! as starved, so that it keeps its place among the cluster's claims.

use std::time::Duration;

use super::memory::Memory;
use super::queue::Queue;
use super::sequence::Sequence;
use super::tuning::admission::{MAX_DEFERRAL, MAX_MEMORY_SHARE};
use super::tuning::creditors::MIN_SHARE_TOKENS;

/// The part of an oversized prompt that its own instance should hold, in rBlocks. Idle engines take equal parts, and
/// attend to them in parallel. In a loaded cluster the engines of a host do, so that each has memory left for requests
/// that keep it busy.
pub(super) fn local_share(s: &Sequence, memory: &Memory) -> usize {
    let share = match (memory.cluster.contention, memory.cluster.idle_engines) {
        (Some(contention), _) => s.footprint() / (contention.neighbors + 1),
        (None, idle) => (s.footprint() / (idle + 1)).max(MIN_SHARE_TOKENS / s.block_tokens()),
    };
    share.min(memory.blocks() - memory.blocks() / 4)
}

/// True if other requests and prompts leave enough memory for `s`, once short ones have finished.
fn may_claim(s: &Sequence, memory: &Memory) -> bool {
    memory.cluster.contention.is_none_or(|contention| {
        let has_few_loans = contention.lent <= memory.blocks() / 8;
        let limit = memory.main_reach() as f64 * MAX_MEMORY_SHARE;
        !contention.is_claimed && (has_few_loans || (contention.lent + s.footprint()) as f64 <= limit)
    })
}

fn must_defer(s: &Sequence, now: Duration, admitted: &[Sequence], memory: &Memory) -> bool {
    let is_oversized = (memory.blocks() + 1..=memory.reach()).contains(&s.footprint());
    if !is_oversized || s.is_background() || s.precedence.deferred_at.is_some_and(|at| now >= at + MAX_DEFERRAL) {
        return false;
    }
    if memory.cluster.contention.is_none() {
        return memory.rival_of(s).is_some() || waits_for_loans(s, memory);
    }
    // A prompt that needs host tiers starts alone.
    let has_memory = s.footprint() <= memory.cluster.free + memory.available(admitted);
    !may_claim(s, memory) || !has_memory && s.footprint() <= memory.main_reach()
}

/// The oversized prompt that admission is working on.
fn starting<'a>(queue: &'a Queue, admitted: &'a [Sequence], memory: &Memory) -> Option<&'a Sequence> {
    let is_starting = |s: &&Sequence| !s.has_memory() && !s.lookup.is_final();
    admitted
        .iter()
        .filter(is_starting)
        .chain(queue.head(admitted))
        .find(|s| s.footprint() > memory.blocks() && !s.is_background())
}

/// The deferred prompt that returns to the queue as soon as the cluster has the memory.
pub(super) fn next_deferred<'a>(queue: &'a Queue, admitted: &[Sequence], memory: &Memory) -> Option<&'a Sequence> {
    queue.deferred.front().filter(|_| starting(queue, admitted, memory).is_none())
}

/// Moves oversized prompts between the head of the queue and the deferred ones, and updates the local claim.
pub(super) fn reorder(now: Duration, queue: &mut Queue, admitted: &[Sequence], memory: &mut Memory) {
    while let Some(flow) = queue.head(admitted).filter(|s| must_defer(s, now, admitted, memory)).map(|s| s.params.flow)
    {
        let Some(mut s) = queue.waiting.pop(flow) else { break };
        s.precedence.deferred_at.get_or_insert(now);
        s.precedence.is_starved |= memory.cluster.contention.is_none();
        let order = |s: &Sequence| (s.params.flow.seniority(), s.precedence.deferred_at);
        let place = queue.deferred.partition_point(|other| order(other) <= order(&s));
        queue.deferred.insert(place, s);
    }
    memory.claimed = 0;
    if let Some(next) = next_deferred(queue, admitted, memory) {
        if !must_defer(next, now, admitted, memory) {
            if let Some(s) = queue.deferred.pop_front() {
                queue.waiting.push_front(s);
            }
        } else if memory.cluster.contention.is_some() && may_claim(next, memory) {
            memory.claimed = local_share(next, memory);
        }
    }
}

/// The next oversized prompt, with the rBlocks that other instances should keep free for it.
pub(super) fn wanted<'a>(queue: &'a Queue, admitted: &'a [Sequence], memory: &Memory) -> Option<(&'a Sequence, usize)> {
    let next = starting(queue, admitted, memory).or(queue.deferred.front().filter(|_| memory.claimed > 0))?;
    Some((next, next.footprint() - local_share(next, memory)))
}

/// True if `s` cannot have its memory before other debtors repay theirs, whatever else ends.
pub(super) fn waits_for_loans(s: &Sequence, memory: &Memory) -> bool {
    let lendable = memory.main_reach() - memory.blocks();
    (excess(s, memory) + memory.pool.lent() as usize).min(lendable) + memory.cluster.lent_to_others > lendable
}

/// The blocks of `s` that do not fit in the local pool. Its local groups may hold a checkpoint besides what they need.
pub(super) fn excess(s: &Sequence, memory: &Memory) -> usize {
    (s.need() + s.local_need().max(s.blocks.local.held())).saturating_sub(memory.blocks())
}
