//! KV migration planning (the paper's gManager), as a pure function that every instance runs for itself. From the
//! ledger and the local requests it decides which rBlocks should move where. A plan is only advisory: the creditor can
//! still refuse the reservation. "Home" is the instance that runs the request.
//!
//! The planner runs these passes in order, each on the state left by the preceding moves:
//!
//! 1. *Debt cycles* (A owes B, B owes … owes A; paper v1): each member moves its share home if it has capacity.
//! 2. *Recall*: blocks move off a draining creditor, and the largest debtor moves blocks off a creditor that is low on
//!    memory. They go to another creditor, or else home; a host tier is the last resort when a creditor drains.
//! 3. *Greedy offload* (paper v2): while this instance is short of memory (requests are waiting, or running ones will
//!    outgrow the pool within the horizon), its longest request is paired with the best creditor. The number of rBlocks
//!    moved maximizes the pair's combined throughput.
//! 4. *Repatriation*: remote blocks move home if they fit and the combined throughput improves.
//!
//! To avoid oscillation, blocks move home only if this instance is not short of memory afterwards, a creditor always
//! keeps twice its low watermark free, and gains below the hysteresis threshold are ignored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::ledger::Ledger;
use super::perf::{NOMINAL, PerfModel, launch_wait_ns};
use super::row::{Debt, LinkRow, PoolRow, Tier};
pub use crate::kv::migration::Held;
use crate::kv::migration::Migration;
use crate::kv::rblock::{InstanceId, KvShape};

/// Maximum number of waiting requests that a plan considers.
const MAX_QUEUED: usize = 256;
/// Number of creditors tried as the destination of a request's blocks before giving up.
const TRIES: usize = 4;

/// Tuning parameters of the planner.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// Maximum number of migrations per plan.
    pub max_moves: usize,
    /// Low watermark: an instance is low on memory if less than this fraction of its blocks is free.
    pub low_water: f64,
    /// Lookahead in tokens per running request. KV memory for this growth is freed in advance, as migrations take time.
    pub horizon: u32,
    /// Relative throughput gain required to move as many blocks as the whole local pool; smaller moves require
    /// proportionally less.
    pub hysteresis: f64,
    /// Assumed round-trip time in µs to a peer that has not been measured.
    pub rtt_us: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_moves: 32, low_water: 0.05, horizon: 64, hysteresis: 0.1, rtt_us: 50 }
    }
}

/// The planning instance's local state, which is more detailed than its ledger row. Counts are in rBlocks.
#[derive(Clone, Debug)]
pub struct LocalState {
    pub instance: InstanceId,
    pub shape: KvShape,
    /// KV pool size in rBlocks.
    pub total: u32,
    /// rBlocks that are unallocated or held only by the prefix cache, and not set aside for a prompt.
    pub free: u32,
    /// Running requests.
    pub requests: Vec<Held>,
    /// Blocks needed by each waiting request, in arrival order.
    pub queue: Vec<u32>,
    /// Blocks borrowed from each creditor but not filled yet.
    pub reserved: BTreeMap<InstanceId, u32>,
    /// Blocks lent to each debtor.
    pub lent: Vec<Debt>,
    pub links: Vec<LinkRow>,
    /// Creditors to skip because they recently refused or were unreachable.
    pub refused: BTreeSet<InstanceId>,
    pub perf: Option<PerfModel>,
    pub tier: Tier,
    pub limits: Limits,
}

/// The location of KV blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    /// On the instance that runs the request.
    Home,
    /// On a creditor.
    At(InstanceId),
}

/// The reason for a planned move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The move increases the combined throughput of debtor and creditor.
    Throughput {
        /// Predicted tokens per second without the move.
        before: f64,
        /// Predicted tokens per second with the move.
        after: f64,
    },
    /// The move helps to cancel a debt cycle: A owes B, B owes … owes A.
    DebtCircle {
        /// The members of the cycle in order, starting with this instance.
        circle: Vec<InstanceId>,
        /// The smallest debt in the cycle, in rBlocks.
        blocks: u32,
    },
    /// The creditor is low on memory.
    CreditorShort {
        /// The creditor's free rBlocks.
        free: u32,
        /// The creditor's low watermark, in rBlocks.
        low_water: u32,
    },
    /// The creditor is draining.
    CreditorLeaves,
}

/// A planned migration of some of one request's rBlocks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Move {
    pub request: u64,
    /// Number of rBlocks to migrate; never 0.
    pub blocks: u32,
    pub from: Place,
    pub to: Place,
    pub why: Reason,
}

impl From<&Move> for Migration {
    fn from(planned: &Move) -> Self {
        let place = |place: Place| match place {
            Place::Home => None,
            Place::At(instance) => Some(instance),
        };
        let Move { request, blocks, from, to, .. } = planned;
        Self { request: *request, blocks: *blocks, from: place(*from), to: place(*to) }
    }
}

/// Plans this instance's migrations. The result is deterministic, and once it has been executed the next plan is empty.
pub fn plan(ledger: &Ledger, own: &LocalState) -> Vec<Move> {
    let mut planner = Planner::new(ledger, own);
    // An instance without debtors cannot be part of a debt cycle.
    let mut graph = (!own.lent.is_empty()).then(|| DebtGraph::new(ledger, own));
    // Repeat until no planner pass adds a migration: offloading can free the memory that lets remote blocks return.
    loop {
        let before = planner.moves.len();
        if let Some(graph) = &mut graph {
            planner.cancel_cycles(graph);
        }
        planner.recall();
        planner.greedy();
        planner.repatriate();
        if planner.moves.len() == before {
            return planner.moves;
        }
    }
}

/// A creditor's state after the migrations planned so far.
struct Creditor {
    /// rBlocks that the creditor can lend while keeping twice its low watermark free.
    spare: u32,
    free: u32,
    low_water: u32,
    /// Blocks that this instance stores on the creditor.
    borrowed: u32,
    /// True if this instance is the creditor's largest debtor.
    largest: bool,
    leaves: bool,
    batch: f64,
    keys: f64,
    perf: PerfModel,
    rtt_ns: f64,
    /// The wait per step for the creditor's own kernels.
    wait_ns: f64,
}

impl Creditor {
    fn new(pool: &PoolRow<'_>, own: &LocalState, borrowed: u32) -> Self {
        let (row, usage, is_host_tier) = (pool.owner, pool.usage, pool.id.is_host_tier());
        let low_water = watermark(usage.total, own.limits.low_water);
        let block = f64::from(own.shape.block_tokens);
        let rtt = own.links.iter().find(|link| link.peer == pool.id).map_or(own.limits.rtt_us, |l| l.rtt_us);
        // An instance that is itself a debtor does not lend, least of all to its own creditor.
        let owes = row.borrowed > 0 || own.lent.iter().any(|debt| debt.debtor == row.instance && debt.blocks > 0);
        let eligible = !own.refused.contains(&pool.id) && (is_host_tier || !owes && row.waiting == 0);
        // Blocks that the creditor has lent to this instance but that are not filled yet can still receive KV.
        let reserved = own.reserved.get(&pool.id).copied().unwrap_or(0);
        let lendable = if eligible { pool.lendable(&own.shape).saturating_add(reserved) } else { 0 };
        // A memory-only lender whose pool is not divided for this KV shape reports no usable free blocks, but is not
        // low on memory.
        let same_shape = row.shape.as_ref() == Some(&own.shape);
        let free = if same_shape { usage.free.saturating_add(reserved) } else { lendable };
        let perf = PerfModel::of_pool(pool, own.perf, own.tier);
        Self {
            spare: lendable.min(free.saturating_sub(low_water * 2)),
            free,
            low_water: if same_shape { low_water } else { 0 },
            borrowed,
            largest: pool.debts.iter().map(|d| (d.blocks, d.debtor)).max().is_some_and(|(_, d)| d == own.instance),
            leaves: pool.draining,
            batch: if is_host_tier { 0.0 } else { f64::from(row.running) },
            keys: f64::from(usage.total.saturating_sub(usage.free)) * block,
            perf,
            rtt_ns: f64::from(rtt) * 1e3,
            wait_ns: launch_wait_ns(pool, perf),
        }
    }

    fn throughput(&self, more_keys: f64) -> f64 {
        self.batch / self.perf.step_ns(self.batch, self.keys + more_keys) * 1e9
    }
}

/// The low watermark, in blocks, of a pool of `total` blocks.
fn watermark(total: u32, share: f64) -> u32 {
    (f64::from(total) * share).ceil() as u32
}

struct Planner<'a> {
    own: &'a LocalState,
    free: u32,
    /// Local requests whose blocks may be migrated: the longest requests, and all that have remote blocks.
    requests: BTreeMap<u64, Held>,
    creditors: BTreeMap<InstanceId, Creditor>,
    /// Total attention keys of the running requests: stored locally (`local_keys`) and on creditors (`remote_keys`).
    local_keys: f64,
    remote_keys: f64,
    /// rBlocks that the running requests will fill within the next [`Limits::horizon`] tokens.
    growth: u32,
    perf: PerfModel,
    moves: Vec<Move>,
}

impl<'a> Planner<'a> {
    fn new(ledger: &Ledger, own: &'a LocalState) -> Self {
        let block = f64::from(own.shape.block_tokens);
        let away: u64 = own.requests.iter().flat_map(|r| r.remote.values()).map(|b| u64::from(*b)).sum();
        let tokens: u64 = own.requests.iter().map(|r| u64::from(r.tokens)).sum();
        let remote_keys = away as f64 * block;
        let growth =
            own.requests.len() as u64 * u64::from(own.limits.horizon) / u64::from(own.shape.block_tokens.max(1));
        // Keep only as many of the longest requests as a plan can move, plus all with remote blocks.
        let mut longest: Vec<&Held> = own.requests.iter().filter(|r| r.local > 0).collect();
        let limit = own.limits.max_moves + 1;
        if longest.len() > limit {
            longest.select_nth_unstable_by_key(limit, |r| (std::cmp::Reverse(r.local), r.request));
            longest.truncate(limit);
        }
        let owing = own.requests.iter().filter(|r| !r.remote.is_empty());
        let mut borrowed: BTreeMap<InstanceId, u32> = BTreeMap::new();
        for (creditor, blocks) in own.requests.iter().flat_map(|r| &r.remote) {
            *borrowed.entry(*creditor).or_default() += blocks;
        }
        let creditor = |pool: &PoolRow<'_>| Creditor::new(pool, own, borrowed.get(&pool.id).copied().unwrap_or(0));
        Self {
            own,
            free: own.free,
            requests: longest.into_iter().chain(owing).map(|r| (r.request, r.clone())).collect(),
            creditors: ledger.pools_for(own.instance).map(|pool| (pool.id, creditor(&pool))).collect(),
            local_keys: (tokens as f64 - remote_keys).max(0.0),
            remote_keys,
            growth: u32::try_from(growth).unwrap_or(u32::MAX),
            perf: own.perf.unwrap_or(NOMINAL),
            moves: Vec::new(),
        }
    }

    // ---- throughput model --------------------------------------------------------

    /// Predicts the batch size with `free` free blocks: the running requests, minus those preempted for lack of memory,
    /// plus the waiting ones that fit. The first request that does not fit counts fractionally, because several
    /// migrations may together admit it. Also returns the blocks that the admitted requests fill.
    fn batch_with(&self, free: u32) -> (f64, f64) {
        let running = self.own.requests.len() as f64;
        if free < self.growth {
            // Assume that each preemption frees an average request's blocks.
            let held = f64::from(self.own.total.saturating_sub(self.own.free).max(1));
            let each = (held / running.max(1.0)).max(1.0);
            let preempted = f64::from(self.growth - free) / each;
            return ((running - preempted).max(0.0), 0.0);
        }
        let mut available = free - self.growth;
        let mut fits = 0.0;
        for need in self.own.queue.iter().take(MAX_QUEUED) {
            if *need > available {
                fits += f64::from(available) / f64::from(*need);
                available = 0;
                break;
            }
            fits += 1.0;
            available -= need;
        }
        (running + fits, f64::from(free - self.growth - available))
    }

    /// Free blocks needed to admit all waiting requests and let the running ones grow.
    fn wanted(&self) -> u32 {
        let queue = self.own.queue.iter().take(MAX_QUEUED).fold(0u32, |sum, need| sum.saturating_add(*need));
        self.growth.saturating_add(queue)
    }

    /// Number of remote blocks that can move back to this instance without leaving it short of memory.
    fn home_capacity(&self) -> u32 {
        let kept = self.wanted().saturating_add(watermark(self.own.total, self.own.limits.low_water));
        self.free.saturating_sub(kept)
    }

    /// Predicted tokens per second of this instance after moving `blocks` blocks to `creditor` (or home, if negative).
    /// Local and remote attention run in parallel; `others` is the time in ns of the slowest other creditor.
    fn throughput(&self, creditor: &Creditor, blocks: i64, others: f64) -> f64 {
        let moved = blocks as f64 * f64::from(self.own.shape.block_tokens);
        let free = (i64::from(self.free) + blocks).clamp(0, i64::from(u32::MAX)) as u32;
        let (batch, filled) = self.batch_with(free);
        let here = self.local_keys - moved + filled * f64::from(self.own.shape.block_tokens);
        let local = f64::from(self.perf.key_ns) * here.max(0.0);
        let remote = self.remote_ns(creditor, blocks).max(others);
        batch / (self.perf.step_ns(batch, 0.0) + local.max(remote)) * 1e9
    }

    /// Time in ns per step that `creditor` needs for this instance's keys after receiving `blocks` more blocks,
    /// including the round trips and the wait.
    fn remote_ns(&self, creditor: &Creditor, blocks: i64) -> f64 {
        let blocks = (i64::from(creditor.borrowed) + blocks).max(0);
        if blocks == 0 {
            return 0.0;
        }
        let keys = blocks as f64 * f64::from(self.own.shape.block_tokens);
        f64::from(creditor.perf.key_ns) * keys + f64::from(self.own.shape.layers) * creditor.rtt_ns + creditor.wait_ns
    }

    /// Time in ns per step of the slowest creditor other than `instance`.
    fn others_ns(&self, instance: InstanceId) -> f64 {
        let others = self.creditors.iter().filter(|(id, c)| **id != instance && c.borrowed > 0);
        others.map(|(_, c)| self.remote_ns(c, 0)).fold(0.0, f64::max)
    }

    // ---- the four passes ---------------------------------------------------------

    fn cancel_cycles(&mut self, graph: &mut DebtGraph) {
        if self.remote_keys == 0.0 {
            return;
        }
        while self.moves.len() < self.own.limits.max_moves && self.home_capacity() > 0 {
            let Some((circle, blocks)) = graph.circle(self.own.instance) else { return };
            let creditor = circle[1];
            // Visit each debt cycle only once, even if not all of its blocks fit back in the local pool.
            graph.cancel(&circle, blocks);
            let why = Reason::DebtCircle { circle, blocks };
            let capacity = self.home_capacity();
            self.bring_home(creditor, blocks.min(capacity), &why);
        }
    }

    fn recall(&mut self) {
        let creditors: Vec<_> = self.creditors.iter().filter(|(_, c)| c.borrowed > 0).map(|(i, _)| *i).collect();
        for instance in creditors {
            let c = &self.creditors[&instance];
            let (mut blocks, why) = if c.leaves {
                (c.borrowed, Reason::CreditorLeaves)
            } else if c.largest && c.free < c.low_water {
                let why = Reason::CreditorShort { free: c.free, low_water: c.low_water };
                (c.borrowed.min(c.low_water * 2 - c.free), why)
            } else {
                continue;
            };
            while blocks > 0 && self.moves.len() < self.own.limits.max_moves {
                // Home is better than a busy creditor.
                let suits = |c: &Creditor| c.spare > 0 && (c.wait_ns == 0.0 || self.home_capacity() == 0);
                let best = |host| self.best(|id, c| id != instance && id.is_host_tier() == host && suits(c));
                let stranded = why == Reason::CreditorLeaves && self.home_capacity() == 0;
                let third = best(false).first().copied().or_else(|| best(true).first().copied().filter(|_| stranded));
                let moved = match third {
                    Some(third) => {
                        let limit = blocks.min(self.creditors[&third].spare);
                        self.rehome(instance, third, limit, &why)
                    }
                    None => {
                        let limit = blocks.min(self.home_capacity());
                        self.bring_home(instance, limit, &why)
                    }
                };
                if moved == 0 {
                    break;
                }
                blocks -= moved;
            }
        }
    }

    fn greedy(&mut self) {
        while self.moves.len() < self.own.limits.max_moves && self.free < self.wanted() {
            let Some((request, local)) =
                self.requests.values().map(|r| (r.request, r.local)).max_by_key(|(r, l)| (*l, std::cmp::Reverse(*r)))
            else {
                return;
            };
            let creditors = self.best(|id, c| c.spare > 0 && !c.leaves && !id.is_host_tier());
            let pairs = creditors.into_iter().take(TRIES);
            let found = pairs.filter_map(|creditor| Some((creditor, self.best_count(creditor, local)?))).next();
            let Some((creditor, (blocks, before, after))) = found else { return };
            let why = Reason::Throughput { before, after };
            self.offload(request, creditor, blocks, why);
        }
    }

    /// Moves remote blocks back to this instance if they fit and the saved round trips raise the combined throughput.
    fn repatriate(&mut self) {
        if self.own.perf.is_none() || self.remote_keys <= 0.0 {
            return;
        }
        let low_water = watermark(self.own.total, self.own.limits.low_water);
        let creditors: Vec<_> = self.creditors.iter().filter(|(_, c)| c.borrowed > 0).map(|(i, _)| *i).collect();
        for instance in creditors {
            let c = &self.creditors[&instance];
            let blocks = c.borrowed.min(self.home_capacity().saturating_sub(low_water));
            let keys = f64::from(blocks) * f64::from(self.own.shape.block_tokens);
            let others = self.others_ns(instance);
            let before = self.throughput(c, 0, others) + c.throughput(0.0);
            let after = self.throughput(c, -i64::from(blocks), others) + c.throughput(-keys);
            let min_gain = self.own.limits.hysteresis * f64::from(blocks) / f64::from(self.own.total.max(1));
            if after > before * (1.0 + min_gain) {
                self.bring_home(instance, blocks, &Reason::Throughput { before, after });
            }
        }
    }

    /// Returns the number of blocks to migrate that maximizes the combined throughput of this instance and `creditor`,
    /// and the throughput before and after. Returns `None` if the gain is below the hysteresis threshold.
    fn best_count(&self, creditor: InstanceId, local: u32) -> Option<(u32, f64, f64)> {
        let c = &self.creditors[&creditor];
        let limit = local.min(c.spare);
        let others = self.others_ns(creditor);
        let pair = |blocks: u32| {
            let keys = f64::from(blocks) * f64::from(self.own.shape.block_tokens);
            self.throughput(c, i64::from(blocks), others) + c.throughput(keys)
        };
        // Candidate block counts: each count at which another request fits in the batch, plus successive halves of the
        // limit, which approximate the best split of the attention work in between.
        let mut counts: BTreeSet<u32> = (0..8).map(|half| limit >> half).collect();
        let mut need = self.growth;
        counts.insert(need.saturating_sub(self.free));
        for queued in self.own.queue.iter().take(MAX_QUEUED) {
            need = need.saturating_add(*queued);
            counts.insert(need.saturating_sub(self.free));
        }
        let before = pair(0);
        let mut best: Option<(u32, f64)> = None;
        for blocks in counts.into_iter().filter(|n| (1..=limit).contains(n)) {
            let after = pair(blocks);
            if best.is_none_or(|(_, greatest)| after > greatest) {
                best = Some((blocks, after));
            }
        }
        let (blocks, after) = best?;
        let min_gain = self.own.limits.hysteresis * f64::from(blocks) / f64::from(self.own.total.max(1));
        (after > before * (1.0 + min_gain)).then_some((blocks, before, after))
    }

    /// The best `TRIES` eligible creditors, ranked by spare blocks, latency, wait and attention speed.
    fn best(&self, eligible: impl Fn(InstanceId, &Creditor) -> bool) -> Vec<InstanceId> {
        let usual = f64::from(self.own.limits.rtt_us.max(1)) * 1e3;
        let slower = |c: &Creditor| f64::from(c.perf.key_ns / self.perf.key_ns.max(1e-3)).max(1.0);
        let delayed = |c: &Creditor| 1.0 + c.wait_ns / self.perf.step_ns(1.0, self.local_keys).max(1.0);
        let score = |c: &Creditor| f64::from(c.spare) / (1.0 + c.rtt_ns / usual) / slower(c) / delayed(c);
        let found = self.creditors.iter().filter(|(i, c)| eligible(**i, c));
        let mut found: Vec<_> = found.map(|(i, c)| (score(c), *i)).collect();
        let order = |a: &(f64, InstanceId), b: &(f64, InstanceId)| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1));
        if found.len() > TRIES {
            found.select_nth_unstable_by(TRIES, order);
            found.truncate(TRIES);
        }
        found.sort_by(order);
        found.into_iter().map(|(_, instance)| instance).collect()
    }

    // ---- recording moves ---------------------------------------------------------

    fn offload(&mut self, request: u64, creditor: InstanceId, blocks: u32, why: Reason) {
        let (Some(held), Some(c)) = (self.requests.get_mut(&request), self.creditors.get_mut(&creditor)) else {
            return;
        };
        held.local -= blocks;
        *held.remote.entry(creditor).or_default() += blocks;
        self.free = self.free.saturating_add(blocks);
        take(c, blocks, self.own);
        self.shift_keys(blocks, 1.0);
        self.moves.push(Move { request, blocks, from: Place::Home, to: Place::At(creditor), why });
    }

    /// Plans to move up to `limit` blocks from `creditor` back to this instance. Returns the number of blocks planned.
    fn bring_home(&mut self, creditor: InstanceId, limit: u32, why: &Reason) -> u32 {
        let mut moved = 0;
        for (request, blocks) in self.owed(creditor, limit) {
            if let Some(held) = self.requests.get_mut(&request) {
                held.local += blocks;
            }
            self.free -= blocks;
            self.shift_keys(blocks, -1.0);
            self.give_back(request, creditor, blocks);
            let (from, to) = (Place::At(creditor), Place::Home);
            self.moves.push(Move { request, blocks, from, to, why: why.clone() });
            moved += blocks;
        }
        moved
    }

    /// Plans to move up to `limit` blocks from one creditor to another. Returns the number of blocks planned.
    fn rehome(&mut self, from: InstanceId, to: InstanceId, limit: u32, why: &Reason) -> u32 {
        let mut moved = 0;
        for (request, blocks) in self.owed(from, limit) {
            if let Some(held) = self.requests.get_mut(&request) {
                *held.remote.entry(to).or_default() += blocks;
            }
            if let Some(c) = self.creditors.get_mut(&to) {
                take(c, blocks, self.own);
            }
            self.give_back(request, from, blocks);
            let (from, to) = (Place::At(from), Place::At(to));
            self.moves.push(Move { request, blocks, from, to, why: why.clone() });
            moved += blocks;
        }
        moved
    }

    /// Selects up to `limit` blocks on `creditor` as `(request, blocks)` pairs. Requests with the fewest blocks there
    /// go first, so that as few requests as possible still depend on the creditor.
    fn owed(&self, creditor: InstanceId, limit: u32) -> Vec<(u64, u32)> {
        let of = |r: &Held| Some((*r.remote.get(&creditor)?, r.request));
        let mut owing: Vec<_> = self.requests.values().filter_map(of).collect();
        owing.sort_unstable();
        let mut left = limit;
        let moves_left = self.own.limits.max_moves - self.moves.len();
        let mut chosen = Vec::new();
        for (blocks, request) in owing.into_iter().take(moves_left) {
            let blocks = blocks.min(left);
            if blocks > 0 {
                chosen.push((request, blocks));
            }
            left -= blocks;
        }
        chosen
    }

    fn give_back(&mut self, request: u64, creditor: InstanceId, blocks: u32) {
        if let Some(held) = self.requests.get_mut(&request) {
            match held.remote.get_mut(&creditor) {
                Some(left) if *left > blocks => *left -= blocks,
                _ => drop(held.remote.remove(&creditor)),
            }
        }
        if let Some(c) = self.creditors.get_mut(&creditor) {
            // Do not add to the creditor's `spare` blocks, so that the same plan does not borrow the freed blocks
            // again.
            c.free += blocks;
            c.borrowed -= blocks.min(c.borrowed);
            c.keys -= f64::from(blocks) * f64::from(self.own.shape.block_tokens);
        }
    }

    fn shift_keys(&mut self, blocks: u32, away: f64) {
        let keys = f64::from(blocks) * f64::from(self.own.shape.block_tokens) * away;
        self.local_keys -= keys;
        self.remote_keys += keys;
    }
}

fn take(c: &mut Creditor, blocks: u32, own: &LocalState) {
    c.spare -= blocks.min(c.spare);
    c.free -= blocks.min(c.free);
    c.borrowed += blocks;
    c.keys += f64::from(blocks) * f64::from(own.shape.block_tokens);
}

/// Directed graph of debts, with edges from debtor to creditor.
struct DebtGraph {
    names: Vec<InstanceId>,
    /// For each debtor: `(creditor index, rBlocks)`, sorted by creditor.
    owes: Vec<Vec<(usize, u32)>>,
}

impl DebtGraph {
    fn new(ledger: &Ledger, own: &LocalState) -> Self {
        let mut names: Vec<_> = ledger.rows().map(|row| row.instance).collect();
        if let Err(at) = names.binary_search(&own.instance) {
            names.insert(at, own.instance);
        }
        let mut owes = vec![Vec::new(); names.len()];
        let me = names.binary_search(&own.instance).unwrap_or(0);
        for (creditor, name) in names.iter().enumerate() {
            // For this instance's own loans, local state is fresher than the ledger.
            let debts = if creditor == me { Some(&own.lent) } else { ledger.get(*name).map(|row| &row.debts) };
            for debt in debts.into_iter().flatten() {
                if let Ok(debtor) = names.binary_search(&debt.debtor)
                    && debtor != me
                    && debt.blocks > 0
                {
                    owes[debtor].push((creditor, debt.blocks));
                }
            }
        }
        let mut borrowed: BTreeMap<usize, u32> = BTreeMap::new();
        for (creditor, blocks) in own.requests.iter().flat_map(|r| &r.remote) {
            if let Ok(creditor) = names.binary_search(creditor) {
                *borrowed.entry(creditor).or_default() += blocks;
            }
        }
        owes[me] = borrowed.into_iter().collect();
        Self { names, owes }
    }

    /// Finds the shortest cycle through `me` by breadth-first search, breaking ties by id. Returns its members,
    /// starting with `me`, and its smallest debt.
    fn circle(&self, me: InstanceId) -> Option<(Vec<InstanceId>, u32)> {
        let start = self.names.binary_search(&me).ok()?;
        let mut from = vec![None; self.names.len()];
        let mut queue = VecDeque::from([start]);
        while let Some(debtor) = queue.pop_front() {
            for &(creditor, _) in self.owes[debtor].iter().filter(|(_, blocks)| *blocks > 0) {
                if creditor == start {
                    return Some(self.path(&from, start, debtor));
                }
                if from[creditor].is_none() {
                    from[creditor] = Some(debtor);
                    queue.push_back(creditor);
                }
            }
        }
        None
    }

    fn path(&self, from: &[Option<usize>], start: usize, last: usize) -> (Vec<InstanceId>, u32) {
        let mut path = vec![last];
        while let Some(before) = path.last().filter(|at| **at != start).and_then(|at| from[*at]) {
            path.push(before);
        }
        path.reverse();
        let next = path.iter().skip(1).chain([&start]);
        let least = path.iter().zip(next).map(|(debtor, creditor)| self.owed(*debtor, *creditor)).min();
        (path.into_iter().map(|at| self.names[at]).collect(), least.unwrap_or(0))
    }

    fn owed(&self, debtor: usize, creditor: usize) -> u32 {
        self.owes[debtor].iter().find(|(c, _)| *c == creditor).map_or(0, |(_, blocks)| *blocks)
    }

    /// Subtracts `blocks` from every debt in the cycle.
    fn cancel(&mut self, circle: &[InstanceId], blocks: u32) {
        let at: Vec<_> = circle.iter().filter_map(|name| self.names.binary_search(name).ok()).collect();
        for (debtor, creditor) in at.iter().zip(at.iter().cycle().skip(1)) {
            if let Some(debt) = self.owes[*debtor].iter_mut().find(|(c, _)| c == creditor) {
                debt.1 -= blocks.min(debt.1);
            }
        }
    }
}
