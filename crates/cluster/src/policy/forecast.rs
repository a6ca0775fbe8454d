//! Predicts the delay that a request causes on an instance that has its model. That is the sum of
//!
//! - the request's own latency: waiting for memory, the instance's prefill backlog, loading the cached prefix, the
//!   remaining prefill, and decoding under the instance's load;
//! - the delay to other requests, from the device time that it takes and the cached blocks that it evicts.

use std::time::Duration;

use distkv_kv::name::{BlockHash, BlockName, Segment};
use distkv_kv::rblock::{InstanceId, NodeId};
use distkv_kv::tiers::CacheTier;
use distkv_schedule::tuning::routing::{
    DRAIN, EARLY_IMBALANCE, EVICTION_BATCH_SHARE, FORWARDING, HEADROOM_TOKENS, IMBALANCE_LEFT, MAX_EARLY_IMBALANCE,
    MIN_EVICTION_LOSS, RESOLUTION, SHARED_PATIENCE,
};

use super::routing::{Candidate, Hints, Load, Prompt, RouteRequest, Ticket};
use super::survey::{Span, tie_breaker};
use crate::control::cost::{Delay, Prices, Speed, Work, expected_steps};
use crate::control::ledger::Ledger;
use crate::control::row::Stamp;

/// A request that this router has placed, which rows and hints may not show yet.
pub(super) struct Placement {
    pub ticket: Ticket,
    pub instance: InstanceId,
    /// The instance's row at the time of placement.
    pub stamp: Option<Stamp>,
    /// The length of the prompt in blocks up to the end of each segment, and its hash there.
    pub marks: Vec<(usize, BlockHash)>,
    pub work: Work,
    /// Blocks needed in addition to those shared with earlier placements.
    pub blocks: u64,
    /// See [`Estimate::joined`].
    pub joined: usize,
    /// The engine has queued the request.
    pub is_accepted: bool,
    /// The request has not been reported finished.
    pub live: bool,
    /// From then on, hints are trusted to cover the request's blocks.
    pub advertised_at: Duration,
}

impl Placement {
    /// A lower bound on the number of leading blocks that `names` has in common with this request.
    fn shared_blocks(&self, names: &[BlockName]) -> usize {
        let same = |(end, hash): &&(usize, BlockHash)| names.get(end - 1).is_some_and(|name| name.hash == *hash);
        self.marks.iter().take_while(same).last().map_or(0, |(end, _)| *end)
    }
}

/// The prediction for one instance.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Estimate {
    /// The request fits in the instance's pool when that is empty.
    pub holds: bool,
    /// The blocks of the prompt that the instance has in any tier, or is computing.
    pub present: f64,
    /// The leading blocks that the request takes from an advertised prefill.
    pub joined: usize,
    /// The request need not wait for others to end.
    pub has_place: bool,
    /// The time until the request is admitted.
    pub wait_ns: f64,
    /// The time to load its cached prefix after that.
    pub load_ns: f64,
    pub ttft_ns: f64,
    /// The wait at the reference speed. A fit to few steps can be several times off, which must not move whole queues.
    /// An instance that really is slow becomes overdue, and the others empty their queues first.
    pub nominal_wait_ns: f64,
    pub delay: Delay,
    /// The request's prefill, and the keys that it adds to a decode step.
    pub work: Work,
    pub blocks: u64,
}

/// The part of a span that the cluster can supply to any instance.
struct Supply {
    /// The holder of the largest part, and its tier.
    holder: InstanceId,
    tier: CacheTier,
    /// Summed over holders, since a context may be striped.
    share: f64,
}

impl Supply {
    fn of(span: &Span, ledger: &Ledger, prompt_blocks: usize) -> Option<Self> {
        let (holder, tier, most) = span.fetchable(ledger).min_by(|a, b| b.2.total_cmp(&a.2).then(a.1.cmp(&b.1)))?;
        let sum: f64 = span.fetchable(ledger).map(|(.., share)| share).sum();
        // In the last span, partial holders are usually earlier turns of one conversation, not stripes.
        Some(Self { holder, tier, share: if span.blocks.end == prompt_blocks { most } else { sum.min(1.0) } })
    }
}

/// Predicts the cost of one request on any instance.
pub(super) struct Forecast<'a> {
    /// Its `own` is the instance that others are compared with: the ingress's, or else the fastest.
    prices: Prices<'a>,
    ingress: NodeId,
    now: Duration,
    demand: &'a RouteRequest<'a>,
    spans: Vec<(Option<Supply>, Span)>,
    prefills: &'a dyn Fn(InstanceId, Segment) -> Option<u32>,
    /// Running requests per candidate.
    mean_batch: f64,
    seed: u64,
}

/// What it takes to get a prompt's KV into one instance's main pool.
#[derive(Default)]
struct Prefix {
    /// What remains to be computed.
    work: Work,
    load_ns: f64,
    /// What is fetched from other instances, as the work that it replaces.
    fetched: Work,
    /// Blocks that hints place in the main pool already.
    resident: f64,
    /// Blocks that hints place in any tier of the instance.
    stored: f64,
}

impl<'a> Forecast<'a> {
    /// Ties are broken by `seed`.
    pub fn new(
        ledger: &'a Ledger,
        hints: Hints<'a>,
        ingress: NodeId,
        now: Duration,
        demand: &'a RouteRequest<'a>,
        candidates: &[Candidate],
        seed: u64,
    ) -> Self {
        let Prompt { names, sizes, .. } = demand.prompt;
        let serving = || candidates.iter().filter_map(|it| Some((it.node, it.instance.filter(|_| it.turn.is_none())?)));
        let step_ns = |id| ledger.get(id).and_then(|row| row.perf).map_or(f64::MAX, |perf| perf.step_ns(1.0, 0.0));
        let fastest = || serving().min_by(|(_, (a, _)), (_, (b, _))| step_ns(*a).total_cmp(&step_ns(*b)));
        let own = || ledger.node(ingress).map_or(ingress.first_instance(), |row| row.instance);
        let reference = serving().find(|(node, _)| *node == ingress).or_else(fastest).map_or_else(own, |(_, it)| it.0);
        let running = serving().map(|(_, (_, load))| f64::from(load.interactive().running));
        let spans = Span::survey(names, sizes.block_tokens, hints.holders).into_iter();
        Self {
            prices: Prices::new(sizes, reference, ledger),
            ingress,
            now,
            demand,
            spans: spans.map(|span| (Supply::of(&span, ledger, names.len()), span)).collect(),
            prefills: hints.prefills,
            mean_batch: running.sum::<f64>() / serving().count().max(1) as f64,
            seed,
        }
    }

    /// How much longer the prompt would take without a cache than it does in `estimate`.
    pub fn uncached_ns(&self, estimate: &Estimate) -> f64 {
        let prefill_ns = |work| self.prices.own_speed.prefill_ns(work);
        prefill_ns(Work::prefill(0..self.demand.context())) - prefill_ns(estimate.work)
    }

    /// The first `shared` blocks are computed on `instance` for other requests. A prefill there delays `batch` requests.
    fn prefix(&self, instance: InstanceId, shared: usize, batch: f64) -> Prefix {
        let prices = &self.prices;
        let speed = self.prices.speed(instance);
        let named_tokens = self.spans.last().map_or(0, |(_, span)| span.tokens.end);
        let mut prefix = Prefix { work: Work::prefill(named_tokens..self.demand.context()), ..Prefix::default() };
        for (supply, span) in &self.spans {
            let blocks = span.blocks.len() as f64;
            let work = Work::prefill(span.tokens.clone());
            let recompute = speed.prefill_ns(work) + Prices::contention(batch, speed.prefill_ns(work));
            let mut covered = (shared.saturating_sub(span.blocks.start) as f64 / blocks).min(1.0);
            let first = span.hints.partition_point(|hint| hint.instance < instance);
            let own = span.hints[first..].iter().take_while(|hint| hint.instance == instance);
            let remote = supply.iter().map(|supply| (supply.holder, supply.tier, supply.share));
            for (holder, tier, share) in own.map(|hint| (instance, hint.tier, span.share(hint))).chain(remote) {
                let load_ns = prices.copy_ns(work.rows, prices.copy_bytes_s(holder, tier, instance));
                if share > covered && load_ns <= recompute + RESOLUTION {
                    let more = share - std::mem::replace(&mut covered, share);
                    prefix.load_ns += more * load_ns;
                    if holder != instance {
                        prefix.fetched = prefix.fetched.plus(more, work);
                    } else {
                        prefix.stored += more * blocks;
                        prefix.resident += if tier == CacheTier::Main { more * blocks } else { 0.0 };
                    }
                }
            }
            prefix.work = prefix.work.plus(1.0 - covered, work);
        }
        prefix
    }

    /// The number of leading blocks that a prefill which `instance` advertises will produce.
    fn advertised_blocks(&self, instance: InstanceId) -> usize {
        let advertised = self.spans.iter().rev().find_map(|(_, Span { blocks, .. })| {
            let count = (self.prefills)(instance, self.demand.prompt.names[blocks.start].segment)?;
            Some(blocks.end.min(blocks.start + count as usize))
        });
        advertised.unwrap_or(0)
    }

    /// The number of leading blocks that an instance computes anyway for recent placements.
    fn placed_blocks(&self, placed: &[&Placement]) -> usize {
        let recent = placed.iter().filter(|placement| self.now < placement.advertised_at);
        recent.map(|placement| placement.shared_blocks(self.demand.prompt.names)).max().unwrap_or(0)
    }

    /// The live placements on an instance that `load` does not count as running or waiting yet.
    fn unreported<'p>(&self, is_current: bool, load: &Load, placed: &[&'p Placement]) -> Vec<&'p Placement> {
        let mut live: Vec<&Placement> = placed.iter().copied().filter(|placement| placement.live).collect();
        let count = if is_current {
            load.queued as usize + live.iter().filter(|placement| !placement.is_accepted).count()
        } else {
            let stamp = |placement: &Placement| self.prices.ledger.get(placement.instance).map(|row| row.stamp);
            let since_row = live.iter().filter(|placement| placement.stamp == stamp(placement)).count();
            since_row.max(live.len().saturating_sub(load.running as usize + load.waiting as usize))
        };
        live.split_off(live.len().saturating_sub(count))
    }

    /// `load` without the request itself, which has `work` and `blocks`.
    fn without_request(mut load: Load, work: Work, blocks: u64) -> Load {
        if load.waiting > 0 {
            load.waiting -= 1;
        } else if load.running > 0 {
            load.running -= 1;
            load.free = load.total.min(load.free.saturating_add(blocks as u32));
        }
        load.backlog.prefill_rows = load.backlog.prefill_rows.saturating_sub(work.rows as u64);
        load.backlog.prefill_pairs = load.backlog.prefill_pairs.saturating_sub(work.pairs as u64);
        load
    }

    /// The delay that a `fetched` prefix causes beyond its copying. Of the `total` blocks, these are `left` after the
    /// request, unless that has to wait for memory.
    fn eviction(&self, instance: InstanceId, total: u32, fetched: Work, left: Option<u64>, batch: f64) -> Delay {
        let has_host_tier = self.prices.ledger.get(instance).is_some_and(|row| row.host_tier.is_some());
        let in_use = if has_host_tier { 0.0 } else { 1.0 - left.unwrap_or(0) as f64 / f64::from(total.max(1)) };
        let lost = in_use.powi(4).max(MIN_EVICTION_LOSS);
        let fetched_ns = self.prices.own_speed.prefill_ns(fetched);
        // A prefix is fetched only at admission. While the request waits for that, its holder probably evicts it.
        let missed_ns = if left.is_some() || has_host_tier { 0.0 } else { fetched_ns };
        lost * (1.0 + EVICTION_BATCH_SHARE * batch) * fetched_ns + missed_ns + Prices::contention(batch, missed_ns)
    }

    /// An instance that computes the whole prompt for another request, up to `shared` blocks, is late with the very work
    /// that would have to be repeated elsewhere. That counts only once it looks like a hang.
    fn overdue_ns(&self, candidate: &Candidate, shared: usize) -> f64 {
        let is_shared = shared > 0 && shared >= self.demand.prompt.names.len();
        candidate.overdue.saturating_sub(if is_shared { SHARED_PATIENCE } else { Duration::ZERO }).as_nanos() as f64
    }

    /// The tokens that the request is expected to reach, and their blocks at an instance with this `load`.
    fn kv_needed(&self, load: &Load) -> (usize, u64) {
        let Self { prices, demand, .. } = self;
        let tokens = demand.context() + demand.max_tokens.saturating_sub(demand.generated).min(HEADROOM_TOKENS);
        // An encoder has no pool, and needs none.
        let is_encoder = load.total == 0 && demand.max_tokens == 0;
        (tokens, if is_encoder { 0 } else { tokens.div_ceil(prices.sizes.block_tokens as usize) as u64 })
    }

    /// `placed` are the placements on `instance`. If the request is there already, it has the ticket `own`.
    pub fn estimate(
        &self,
        candidate: &Candidate,
        instance: InstanceId,
        mut load: Load,
        placed: &[&Placement],
        own: Option<Ticket>,
    ) -> Estimate {
        let Self { prices, demand, .. } = self;
        let is_local = candidate.node == self.ingress;
        let block_tokens = f64::from(prices.sizes.block_tokens);
        let (tokens, needed) = self.kv_needed(&load);
        let is_own = |placement: &&Placement| Some(placement.ticket) == own;
        let mut unreported = self.unreported(candidate.is_current, &load, placed);
        let in_transit = unreported.iter().filter(|placement| !placement.is_accepted).count() as u32;
        let mut queued = load.queued.saturating_add(in_transit).max(unreported.len() as u32);
        if unreported.extract_if(.., |placement| is_own(placement)).count() > 0 {
            queued -= 1;
        } else if own.is_some() {
            let uncached = (Work::prefill(0..demand.context()), needed);
            let (work, blocks) = placed.iter().copied().find(is_own).map_or(uncached, |it| (it.work, it.blocks));
            load = Self::without_request(load, work, blocks);
        }
        // Where the request is or was, an advertised prefill may be its own.
        let joined = match own.is_some() || demand.left.contains(&candidate.node) {
            true => placed.iter().copied().find(is_own).map_or(0, |placement| placement.joined),
            false => self.advertised_blocks(instance),
        };
        let placed = &Vec::from_iter(placed.iter().copied().filter(|placement| !is_own(placement)));
        let queue = f64::from(load.waiting) + f64::from(queued);
        let requests = f64::from(load.running) + queue;
        // By the time that this request's work runs, routing has brought the batch close to the cluster's mean.
        let batch = self.mean_batch + requests.min(1.0) + IMBALANCE_LEFT * (requests - self.mean_batch);
        let shared = self.placed_blocks(placed).max(joined);
        let prefix = match candidate.shares_names {
            true => self.prefix(instance, shared, batch),
            false => Prefix { work: Work::prefill(0..demand.context()), ..Prefix::default() },
        };

        // Blocks that running requests use take no further memory. Resident blocks beyond `cached` must be in use.
        let in_use = shared as u64 + (prefix.resident as u64).saturating_sub(load.cached.into());
        let blocks = if requests == 0.0 { needed } else { needed.saturating_sub(in_use) };
        // Queued requests from other ingresses are assumed to be as long as this one.
        let unknown = u64::from(queued) - unreported.len() as u64;
        let promised = unreported.iter().map(|placement| placement.blocks).sum::<u64>() + unknown * needed;
        let holds = needed <= u64::from(load.total);
        let has_capacity = holds && load.waiting == 0 && promised + blocks <= u64::from(load.free);

        // The request's own latency. Requests that wait for memory will fill the pool.
        let work = Work { keys: blocks as f64 * block_tokens, ..prefix.work };
        let backlog = unreported.iter().fold(Work::backlog(&load.backlog), |sum, p| sum.plus(1.0, p.work));
        let more_blocks = load.lent.saturating_add(if load.waiting > 0 { load.free } else { 0 });
        let keys = backlog.keys + f64::from(more_blocks) * block_tokens;
        let speed = prices.speed(instance);
        let steps = expected_steps(demand.max_tokens.saturating_sub(demand.generated));
        // Each step of an instance that has borrowed slow memory waits for it, whichever requests the step computes.
        let remote_ns = f64::from(load.backlog.remote_wait_us) * 1e3;
        let max_running = load.backlog.max_running.map_or(f64::INFINITY, f64::from);
        let decode_ns =
            |on: Speed| steps * (on.decode.step_ns(max_running.min(requests + 1.0), keys + tokens as f64) + remote_ns);
        // A resident request passes the queue. Otherwise each request that finishes lets about one waiting request in,
        // and one that needs much of the memory in use waits for many.
        let deficit = (promised + blocks).saturating_sub(load.free.into()) as f64;
        let passes = deficit == 0.0 && 2.0 * prefix.resident >= needed as f64;
        let drained = (deficit / f64::from(load.total.saturating_sub(load.free).max(1))).min(1.0);
        // The scheduler has yet to see the queued requests, and will admit those that fit.
        let fitting = (f64::from(load.free) / promised.max(1) as f64).min(1.0);
        let places = (max_running - f64::from(load.running)).max(0.0);
        let admitted = if load.waiting == 0 { (f64::from(queued) * fitting).floor().min(places) } else { 0.0 };
        let turnover = (queue - admitted + 1.0) / (f64::from(load.running) + admitted).max(1.0) + DRAIN * drained;
        let has_place = has_capacity && f64::from(queued) < places || passes && places > 0.0;
        let wait_at = |on: Speed| {
            let turnover_ns = if has_place { 0.0 } else { turnover * decode_ns(on) };
            // Shorter prompts go first, so this one passes about half of any longer work. It cannot pass its own prefix.
            let own_ns = on.prefill_ns(work.plus(1.0, Work::prefill(0..shared * block_tokens as usize)));
            let ahead_ns = |other: Work| own_ns.min(on.prefill_ns(other)).max(on.prefill_ns(other) / 2.0);
            let ahead = unreported.iter().map(|p| p.work).chain([Work::backlog(&load.backlog)]);
            turnover_ns + ahead.map(ahead_ns).sum::<f64>() + self.overdue_ns(candidate, shared)
        };
        let wait_ns = wait_at(speed);
        let nominal_wait_ns = wait_at(prices.own_speed);
        let ttft_ns = wait_ns + prefix.load_ns + speed.prefill_ns(work);

        // Fitted speeds are noisy, so no instance counts as faster than the reference at the request's own work.
        let alone_ns = |on: Speed| on.prefill_ns(work) + steps * on.decode.step_ns(1.0, tokens as f64);
        let latency = ttft_ns + decode_ns(speed) + (alone_ns(prices.own_speed) - alone_ns(speed)).max(0.0);
        let step_ns = |on: Speed| f64::from(on.decode.row_ns) + f64::from(on.decode.key_ns) * work.keys;
        let [there_ns, here_ns] = [speed, prices.own_speed].map(|on| on.prefill_ns(work) + steps * step_ns(on));
        // A creditor that gets its first request makes its debtors wait for its kernels. A helper needs no such term,
        // because it advertises a backlog.
        let interruption = if requests == 0.0 && load.lent > 0 { alone_ns(speed) } else { 0.0 };
        let left = has_capacity.then(|| u64::from(load.free) - promised - blocks);
        let eviction = self.eviction(instance, load.total, prefix.fetched, left, batch);
        let uncached_ns = alone_ns(prices.own_speed) + prices.own_speed.prefill_ns(Work::prefill(0..demand.context()));
        let forwarding = FORWARDING.min(uncached_ns);
        let own = if is_local { latency } else { latency * tie_breaker(self.seed, instance) + forwarding };
        let early = EARLY_IMBALANCE * (requests - self.mean_batch) * there_ns.max(here_ns);
        let early = early / (1.0 + early.abs() / MAX_EARLY_IMBALANCE);
        let delay = own + Prices::contention(batch, there_ns.max(here_ns)) + early + interruption + eviction;
        let present = shared as f64 + prefix.stored;
        let load_ns = prefix.load_ns;
        Estimate { holds, present, joined, has_place, wait_ns, load_ns, nominal_wait_ns, ttft_ns, delay, work, blocks }
    }
}
