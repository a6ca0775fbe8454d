//! The scheduler's questions to the [market](crate::market): should a prompt borrow or wait, should a running sequence
//! spill or pause, and should sequences with a slow creditor start over without it?
//!
//! They concern only sequences that have a choice. One that [must borrow](Memory::must_borrow) does so at any price.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use distkv_kv::migration::Held;
use distkv_kv::rblock::InstanceId;

use super::block_table::Role;
use super::memory::Memory;
use super::pace::Pace;
use super::queue::Queue;
use super::sequence::Sequence;
use super::tuning::POLICY;
use crate::fairness::is_background;
use crate::market::{Demand, Forecast, Quote, Share};

/// What became of the idea to borrow for a request that waits for local memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Borrowing {
    /// No pool can lend this many rBlocks.
    NoLender(usize),
    /// Even the best loan would add to the delay of the instance's requests.
    TooSlow {
        creditor: InstanceId,
        blocks: usize,
        /// The time of a step without the loan and with it.
        step_us: (u64, u64),
        requests: usize,
    },
    /// A loan pays, so other requests' rBlocks are moving to this creditor.
    MakingRoom(InstanceId),
    /// Output must not depend on other requests.
    BatchInvariant,
}

impl fmt::Display for Borrowing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::NoLender(blocks) => write!(f, "no node can lend the missing {blocks} rBlocks"),
            Self::TooSlow { creditor, blocks, step_us: (without, with), requests } => write!(
                f,
                "borrowing {blocks} rBlocks from {creditor} would cost its {requests} requests more time than it saves: a \
                 step would take {:.1} ms instead of {:.1} ms",
                with as f64 / 1e3,
                without as f64 / 1e3,
            ),
            Self::MakingRoom(creditor) => write!(f, "borrowing from {creditor} pays, and KV moves there to make room"),
            Self::BatchInvariant => f.write_str("borrowing would make the output depend on other requests"),
        }
    }
}

/// Describes a sequence to the market and the planner.
fn held(s: &Sequence) -> Held {
    let attending = || s.blocks.full.loans().iter().filter(|loan| loan.attends());
    let complete = s.progress.scheduled() / s.block_tokens();
    let local = complete.saturating_sub(attending().map(|loan| loan.placed).sum()).min(s.blocks.full.local());
    let mut remote = BTreeMap::new();
    for loan in attending().filter(|loan| loan.role == Role::Primary) {
        *remote.entry(loan.creditor).or_default() += loan.placed as u32;
    }
    Held {
        request: s.id,
        tokens: s.tokens.len() as u32,
        local: if s.is_steady() && !s.is_background() { local as u32 } else { 0 },
        remote,
    }
}

/// The instance's demand for memory. `head` is a sequence that admission has taken from the queue.
pub(super) fn demand(head: Option<&Sequence>, queue: &Queue, admitted: &[Sequence], memory: &Memory) -> Demand {
    let left = |s: &Sequence| s.params.limit.saturating_sub(s.tokens.len());
    let soon = |s: &Sequence| (s.tokens.len() + left(s).min(POLICY.lookahead_tokens)).div_ceil(s.block_tokens());
    let growth =
        |s: &Sequence| soon(s).saturating_sub(s.blocks.full.held() + s.blocks.promised()).min(soon(s) + 1 - s.need());
    let generated = |s: &Sequence| s.tokens.len() - s.params.prompt_len;
    let sum = |of: &dyn Fn(&Sequence) -> f64| admitted.iter().map(of).sum::<f64>();
    // A request that has gone on for long is likely to go on as long again.
    let steps = |s: &Sequence| left(s).clamp(1, POLICY.expected_tokens.max(generated(s))) as f64;
    let blocks = |s: &Sequence| (soon(s) + s.local_need()).saturating_sub(s.blocks.full.held()) as u32;
    // The requests behind an oversized prompt wait for that, however much is offloaded.
    let fitting = head.into_iter().chain(queue.waiting.interactive()).take_while(|s| s.footprint() <= memory.blocks());
    Demand {
        running: admitted.iter().map(held).collect(),
        queue: fitting.take(memory.config.max_sequences.saturating_sub(admitted.len())).map(blocks).collect(),
        waiting: usize::from(head.is_some())
            + queue
                .waiting
                .by_tenant()
                .filter(|(tenant, _)| !is_background(*tenant))
                .map(|(_, count)| count)
                .sum::<usize>(),
        free: memory.available(admitted),
        growth: admitted.iter().map(growth).sum(),
        steps: sum(&steps).max(1.0) / admitted.len().max(1) as f64,
        prefill_ratio: sum(&|s| (s.params.prompt_len - s.lookup.cached_tokens()) as f64)
            / sum(&|s| generated(s) as f64 + steps(s)).max(1.0),
        move_blocks: Pace::calm_rate(memory.config.move_blocks, memory.pool.shape().block_tokens as usize),
        stages: memory.mode.stages,
    }
}

/// The creditor from which a prompt should borrow `blocks`, if that is better than waiting.
pub(super) fn prompt_creditor(s: &Sequence, blocks: usize, demand: &Demand, memory: &Memory) -> Option<InstanceId> {
    let chunk_rows = memory.chunk_blocks * s.block_tokens();
    let quote = Forecast::new(&memory.cluster.market, demand).prompt_loan(blocks, s.remaining(), chunk_rows);
    quote.filter(|quote| quote.gain > 0.0 && memory.may_choose_to_borrow(s))?.to
}

/// The loan that the running sequences should spill to, if that is better than pausing some of them.
pub(super) fn spill_loan(queue: &Queue, admitted: &[Sequence], memory: &Memory) -> Option<Quote> {
    let demand = demand(None, queue, admitted, memory);
    Forecast::new(&memory.cluster.market, &demand).offload(demand.movable(), |_| 0)
}

/// Returns the rBlocks that were borrowed ahead at creditors that no longer pay, or spills would go on filling them.
pub(super) fn return_unfilled(
    is_planned: impl Fn(InstanceId) -> bool,
    queue: &Queue,
    admitted: &mut [Sequence],
    memory: &mut Memory,
) {
    let mut unfilled = Vec::new();
    let has_choice =
        |s: &Sequence| s.is_steady() && s.pending().is_none() && !memory.must_borrow(s, admitted.len() == 1);
    for (at, s) in admitted.iter().enumerate().filter(|(_, s)| has_choice(s)) {
        let loans =
            s.blocks.full.with_role(Role::Primary).filter(|loan| loan.unassigned() > 0 && !is_planned(loan.creditor));
        unfilled.extend(loans.map(|loan| (at, loan.key(), loan.indices.len())));
    }
    let paying =
        if unfilled.is_empty() { None } else { spill_loan(queue, admitted, memory).and_then(|quote| quote.to) };
    for (at, key, keep) in unfilled.into_iter().filter(|(_, (creditor, _), _)| Some(*creditor) != paying) {
        memory.truncate_loan(&mut admitted[at], key, keep);
    }
}

/// Preempts the sequences whose creditors are so slow that recomputing their KV is cheaper than waiting for it to
/// migrate. Returns their number.
pub(super) fn leave_slow_creditors(queue: &Queue, admitted: &mut [Sequence], memory: &Memory) -> usize {
    let pool = memory.blocks().saturating_sub(memory.pool.lent() as usize);
    let may_leave = |s: &&Sequence| s.is_steady() && s.blocks.full.has(Role::Primary) && s.footprint() < pool;
    let candidates: BTreeSet<_> = admitted.iter().filter(may_leave).map(|s| s.id).collect();
    // A sequence that runs alone either has room for its blocks to migrate home, or would have to borrow again.
    if candidates.is_empty() || admitted.len() == 1 || admitted.iter().any(|s| s.must_requeue()) {
        return 0;
    }
    let demand = demand(None, queue, admitted, memory);
    let forecast = Forecast::new(&memory.cluster.market, &demand);
    let leaves = |held: &Held, creditor: Option<InstanceId>| {
        candidates.contains(&held.request) && held.remote.keys().any(|at| creditor.is_none_or(|only| *at == only))
    };
    let gain = |creditor| {
        let loans = demand.running.iter().filter(|held| leaves(held, creditor)).flat_map(|held| held.remote.values());
        let blocks = loans.sum::<u32>() as usize;
        let can_migrate = demand.move_blocks > 0 && blocks + demand.growth <= demand.free;
        let steps = if can_migrate { blocks.div_ceil(demand.move_blocks) as f64 } else { demand.steps };
        if blocks > 0 { forecast.preemption(|held| leaves(held, creditor), steps) } else { 0.0 }
    };
    // Leaving one of two slow creditors gains nothing, so leaving all is an option too.
    let creditors: BTreeSet<_> = demand.running.iter().flat_map(|held| held.remote.keys().copied()).collect();
    let options = creditors.into_iter().map(Some).chain([None]).map(|creditor| (creditor, gain(creditor)));
    let Some((creditor, _)) = options.filter(|(_, gain)| *gain > 0.0).min_by(|a, b| b.1.total_cmp(&a.1)) else {
        return 0;
    };
    // The sequences would only borrow there again.
    let grows =
        |quote: Quote| quote.to.is_some_and(|to| creditor.is_none_or(|it| it == to) && forecast.share(to).keys > 0.0);
    if forecast.offload(demand.movable(), |_| 0).is_some_and(grows) {
        return 0;
    }
    let leaving = admitted.iter_mut().zip(&demand.running).filter(|(_, held)| leaves(held, creditor));
    let preempt = |(s, _): (&mut Sequence, _)| {
        tracing::info!(
            request_id = &*s.label,
            tokens = s.progress.scheduled(),
            "preempted, because its creditor slows the batch"
        );
        s.preempt();
    };
    leaving.map(preempt).count()
}

/// Preempts the latest sequence that has blocks at an owner which has recalled them, if that owner still lacks memory and
/// the blocks have nowhere to go. One leaves per review, because that may be enough.
pub(super) fn yield_to_owner(admitted: &mut [Sequence], memory: &Memory) -> bool {
    let offers = &memory.cluster.market.offers;
    let waiting = Vec::from_iter(offers.iter().filter(|it| it.is_recalled && it.is_short).map(|it| it.pool));
    if waiting.is_empty() || admitted.len() == 1 || admitted.iter().any(|s| s.must_requeue()) {
        return false;
    }
    let recalled = |s: &Sequence| -> usize {
        held(s).remote.iter().filter(|(pool, _)| waiting.contains(pool)).map(|(_, blocks)| *blocks as usize).sum()
    };
    let elsewhere: usize = offers.iter().filter(|offer| !offer.is_leaving).map(|offer| offer.blocks).sum();
    let room = if memory.config.move_blocks > 0 { memory.available(admitted) + elsewhere } else { 0 };
    if admitted.iter().map(recalled).sum::<usize>() <= room {
        return false;
    }
    let pool = memory.blocks().saturating_sub(memory.pool.lent() as usize);
    let may_leave = |s: &&mut Sequence| s.is_steady() && s.footprint() < pool && recalled(s) > 0;
    let Some(s) = admitted.iter_mut().filter(may_leave).max_by_key(|s| s.params.flow.seniority()) else { return false };
    tracing::info!(
        request_id = &*s.label,
        tokens = s.progress.scheduled(),
        "preempted, because its creditor needs the memory"
    );
    s.preempt();
    true
}

/// Why the head of the queue, which waits for local memory, has not borrowed.
pub(super) fn explain(s: &Sequence, queue: &Queue, admitted: &[Sequence], memory: &Memory) -> Option<Borrowing> {
    let demand = demand(None, queue, admitted, memory);
    let blocks =
        s.footprint().checked_sub(demand.free).filter(|blocks| *blocks > 0 && !memory.must_borrow(s, false))?;
    if memory.mode.batch_invariant {
        return Some(Borrowing::BatchInvariant);
    }
    if let Some(Quote { to: Some(creditor), .. }) = spill_loan(queue, admitted, memory).filter(|it| it.blocks >= blocks)
    {
        return Some(Borrowing::MakingRoom(creditor));
    }
    let forecast = Forecast::new(&memory.cluster.market, &demand);
    let Some(quote @ Quote { to: Some(creditor), .. }) = forecast.prompt_loan(blocks, 0, 1) else {
        return Some(Borrowing::NoLender(blocks));
    };
    let step_us = ((forecast.outlook().step_ns / 1e3) as u64, (forecast.outlook_after(&quote).step_ns / 1e3) as u64);
    Some(Borrowing::TooSlow { creditor, blocks, step_us, requests: admitted.len() + demand.waiting })
}

/// How much longer the next steps take than if all KV were local. A prompt's loans count as if they were filled.
pub(super) fn remote_wait_ns<'a>(sequences: impl Iterator<Item = &'a Sequence>, memory: &Memory) -> f64 {
    let mut shares = BTreeMap::<InstanceId, Share>::new();
    let mut keys = 0.0;
    for s in sequences.filter(|s| s.has_memory()) {
        let rows = s.remaining().clamp(1, memory.chunk_blocks * s.block_tokens()) as f64;
        keys += if rows > 1.0 { 0.0 } else { s.tokens.len() as f64 };
        let mut queried = Vec::new();
        for loan in s.blocks.full.with_role(Role::Primary).filter(|loan| rows > 1.0 || loan.attends()) {
            let share = shares.entry(loan.creditor).or_default();
            match rows > 1.0 {
                true => share.pairs += rows * s.tokens_of(loan.blocks.len()).start as f64,
                false => share.keys += s.tokens_of(loan.placed).start as f64,
            }
            if !queried.contains(&loan.creditor) {
                queried.push(loan.creditor);
                share.rows += rows;
            }
        }
    }
    if shares.is_empty() { 0.0 } else { memory.cluster.market.remote_wait_ns(keys, &shares) }
}
