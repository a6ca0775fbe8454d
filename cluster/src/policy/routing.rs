//! Request routing: of the instances whose pool can hold a request, it runs on the one where the
//! [cost model](crate::control::cost) predicts the least delay. That is the sum of
//!
//! - the request's own latency: waiting for memory, the instance's prefill backlog, loading the cached prefix, the
//!   remaining prefill, and decoding under the instance's load;
//! - the delay to other requests, from the device time that it takes and the cached blocks that it evicts.
//!
//! Rows and hints lag behind, so the router adds its own recent placements to both. A burst thus spreads out, except
//! that requests with a common prefix gather where it is being computed.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_kv::name::{BlockHash, BlockName, Segment};
use distkv_kv::rblock::InstanceId;
use distkv_kv::tiers::CacheTier;

use super::survey::{Span, seed_of, tie_breaker};
use crate::control::cost::{Delay, Prices, RESOLUTION, Sizes, Speed, Work, expected_steps};
use crate::control::directory::{Directory, Hint};
use crate::control::ledger::Ledger;
use crate::control::message::{Role, Service};
use crate::control::row::{Backlog, Row, Stamp};

/// Most output tokens that are added to a request's length to estimate the KV memory that it needs.
const HEADROOM_TOKENS: usize = 128;
/// The price of forwarding a request: a further hop, a further node that can fail, and a stale view of its load. A
/// quicker request pays about its own time instead, or a flood of them would never leave its node.
const FORWARDING: Delay = 100e6;
/// A fetched prefix evicts other cached blocks. The first number is the least fraction of them that is recomputed later;
/// without a host tier, it rises to 1 as the pool fills. The second is the fraction of a batch that this delays.
const EVICTION: (f64, f64) = (0.12, 0.4);
/// The part of the difference between an instance's batch and the cluster's mean that outlasts a long wait.
const IMBALANCE_LEFT: f64 = 0.01;
/// A further weight for that difference, and a limit on the delay that it adds or saves. Prompts thus prefer small
/// batches, where their long steps delay few requests. Without the limit, the longest prompts would queue on a few
/// instances while the others leave their compute unused.
const EARLY_IMBALANCE: (f64, Delay) = (0.2, 5e9);
/// The time until all running requests have ended, in mean requests. Output lengths have a heavy tail.
const DRAIN: f64 = 4.0;
/// Among more instances than this, a request chooses from a [`sample`].
const SMALL_CLUSTER: usize = 8;
const SAMPLE_SIZE: usize = 4;
/// A placement is remembered this long beyond its predicted first token, until hints advertise its blocks.
const HINT_DELAY: Duration = Duration::from_secs(2);
/// Bound on that prediction.
const MAX_TTFT_NS: f64 = 600e9;
/// Most placements remembered.
const MAX_PLACEMENTS: usize = 1024;

/// The properties of a request that determine its placement.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    /// The names of the prompt's reusable blocks.
    pub names: &'a [BlockName],
    pub prompt_tokens: usize,
    pub max_output_tokens: usize,
}

impl Demand<'_> {
    fn tokens(&self) -> usize {
        self.prompt_tokens + self.max_output_tokens.min(HEADROOM_TOKENS)
    }
}

/// An instance's load and KV memory.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Load {
    /// Size of the main pool in rBlocks.
    pub total: u32,
    /// rBlocks that are unallocated or held only by the prefix cache, and not set aside for a prompt.
    pub free: u32,
    /// The part of `free` that holds cached KV.
    pub cached: u32,
    /// rBlocks that other instances attend to here.
    pub lent: u32,
    /// Requests in the running batch.
    pub running: u32,
    /// Requests waiting for free blocks.
    pub waiting: u32,
    /// Requests that were submitted to the instance but are not yet counted in the other fields.
    pub queued: u32,
    pub backlog: Backlog,
}

impl Load {
    pub fn of(row: &Row) -> Self {
        let Row { running, waiting, backlog, .. } = *row;
        let cached = row.tiers.iter().fold(0, |sum, tier| tier.cached.saturating_add(sum));
        Self { total: row.total(), free: row.free(), cached, lent: row.lent(), running, waiting, queued: 0, backlog }
    }
}

/// An instance that runs the same model and accepts forwarded requests.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    pub instance: InstanceId,
    /// `ip:port` to which requests are forwarded.
    pub address: String,
    pub load: Load,
}

/// The instances to which `own` can forward requests: serving, reachable and running the same model.
pub fn candidates(own: InstanceId, ledger: &Ledger) -> Vec<Candidate> {
    let Some(own_row) = ledger.get(own) else { return Vec::new() };
    let serves = |row: &&Row| {
        row.instance != own
            && row.profile.role == Role::Engine
            && row.service == Service::Serving
            && row.computes_like(own_row)
            && row.shape.is_some()
    };
    let candidate = |row: &Row| {
        Some(Candidate { instance: row.instance, address: row.profile.peers.clone()?, load: Load::of(row) })
    };
    ledger.rows().filter(serves).filter_map(candidate).collect()
}

/// Identifies a placement in the [`Router`] that made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(u64);

/// Where a request is to run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Route<'a> {
    /// `None` for the local instance.
    pub target: Option<&'a Candidate>,
    pub ticket: Ticket,
}

/// Lookups in the [`Directory`]'s hints.
#[derive(Clone, Copy)]
pub(super) struct Hints<'a> {
    pub holders: &'a dyn Fn(Segment) -> Vec<Hint>,
    /// The number of a segment's blocks in an instance's prefills in progress.
    pub prefills: &'a dyn Fn(InstanceId, Segment) -> Option<u32>,
}

/// A request that this router has placed, which rows and hints may not show yet.
struct Placement {
    ticket: Ticket,
    instance: InstanceId,
    /// The instance's row at the time of placement.
    stamp: Option<Stamp>,
    /// The length of the prompt in blocks up to the end of each segment, and its hash there.
    marks: Vec<(usize, BlockHash)>,
    work: Work,
    /// Blocks needed in addition to those shared with earlier placements.
    blocks: u64,
    /// The request has not been reported finished.
    live: bool,
    /// From then on, hints are trusted to cover the request's blocks.
    advertised_at: Duration,
}

impl Placement {
    /// A lower bound on the number of leading blocks that `names` has in common with this request.
    fn shared_blocks(&self, names: &[BlockName]) -> usize {
        let same = |(end, hash): &&(usize, BlockHash)| names.get(end - 1).is_some_and(|name| name.hash == *hash);
        self.marks.iter().take_while(same).last().map_or(0, |(end, _)| *end)
    }
}

/// The prediction for one instance.
#[derive(Clone, Copy, Debug)]
struct Estimate {
    instance: InstanceId,
    /// The request fits in the instance's pool when that is empty.
    holds: bool,
    /// The request can start at once without borrowing.
    has_capacity: bool,
    /// The blocks of the prompt that the instance has in any tier, or is computing.
    present: f64,
    ttft_ns: f64,
    delay: Delay,
    /// The request's prefill, and the keys that it adds to a decode step.
    work: Work,
    blocks: u64,
}

/// The routing state of one ingress. It does no I/O; `now` is the time since any fixed instant.
pub struct Router {
    directory: Directory,
    sizes: Sizes,
    own: InstanceId,
    /// Oldest first.
    placements: VecDeque<Placement>,
    next_ticket: u64,
}

impl Router {
    pub fn new(directory: Directory, sizes: Sizes) -> Self {
        let own = directory.read().own;
        Self { directory, sizes, own, placements: VecDeque::new(), next_ticket: 0 }
    }

    /// Chooses between the local instance, whose current load is `here`, and `others`, and remembers the choice. Call
    /// [`refused`](Self::refused) if the instance does not accept the request, and [`finished`](Self::finished) when a
    /// forwarded request ends.
    pub fn route<'a>(&mut self, now: Duration, demand: &Demand<'_>, here: &Load, others: &'a [Candidate]) -> Route<'a> {
        self.place(now, demand, Some(here), others).expect("the local instance is a candidate")
    }

    /// Like [`route`](Self::route) for a request that the local instance has rejected. Only instances that can start
    /// the request at once are considered.
    pub fn route_elsewhere<'a>(
        &mut self,
        now: Duration,
        demand: &Demand<'_>,
        others: &'a [Candidate],
    ) -> Option<(&'a Candidate, Ticket)> {
        let Route { target, ticket } = self.place(now, demand, None, others)?;
        Some((target?, ticket))
    }

    pub fn refused(&mut self, ticket: Ticket) {
        self.placements.retain(|placement| placement.ticket != ticket);
    }

    pub fn finished(&mut self, ticket: Ticket) {
        if let Some(placement) = self.placements.iter_mut().find(|placement| placement.ticket == ticket) {
            placement.live = false;
        }
    }

    fn place<'a>(
        &mut self,
        now: Duration,
        demand: &Demand<'_>,
        here: Option<&Load>,
        others: &'a [Candidate],
    ) -> Option<Route<'a>> {
        let directory = self.directory.clone();
        let contents = directory.read();
        let hints = Hints { holders: &|of| contents.holders(of), prefills: &|at, of| contents.prefill(at, of) };
        self.place_in(&contents.ledger, hints, now, demand, here, others)
    }

    pub(super) fn place_in<'a>(
        &mut self,
        ledger: &Ledger,
        hints: Hints<'_>,
        now: Duration,
        demand: &Demand<'_>,
        here: Option<&Load>,
        others: &'a [Candidate],
    ) -> Option<Route<'a>> {
        let (own, names) = (self.own, demand.names);
        self.placements.retain(|p| now < p.advertised_at || p.live && p.instance != own);
        let mut placed: BTreeMap<InstanceId, Vec<&Placement>> = BTreeMap::new();
        self.placements.iter().for_each(|placement| placed.entry(placement.instance).or_default().push(placement));
        let remote = others.iter().map(|other| (Some(other), other.instance, &other.load));
        let loads = here.map(|load| (None, own, load)).into_iter().chain(remote);
        let running: Vec<f64> = loads.clone().map(|(.., load)| f64::from(load.running)).collect();
        let mean_batch = running.iter().sum::<f64>() / running.len() as f64;
        let spans = Span::survey(names, self.sizes.block_tokens, hints.holders);
        let spans = spans.into_iter().map(|span| (Supply::of(&span, ledger, names.len()), span)).collect();
        // All ingresses break a tie alike for prompts with the same first half, and differently otherwise.
        let seed = names.get(names.len() / 2).map_or(own.0 ^ self.next_ticket, seed_of);
        let prices = Prices::new(self.sizes, own, ledger);
        let forecast = Forecast { prices, now, demand, spans, prefills: hints.prefills, mean_batch, seed };
        let estimate = |at, load| forecast.estimate(at, load, placed.get(&at).map_or(&[], Vec::as_slice));
        let mut options: Vec<_> = loads.map(|(target, at, load)| (target, estimate(at, load))).collect();
        let any_holds = options.iter().any(|(_, estimate)| estimate.holds);
        options
            .retain(|(_, estimate)| if here.is_some() { estimate.holds == any_holds } else { estimate.has_capacity });
        if options.len() > SMALL_CLUSTER {
            sample(&mut options, seed);
        }
        let (target, best) = options.into_iter().min_by(|a, b| a.1.delay.total_cmp(&b.1.delay))?;
        let instance = best.instance;

        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        let next_end = |&end: &usize| (end < names.len()).then(|| Segment::range_of(end).end.min(names.len()));
        let ends = std::iter::successors(Some(0), next_end).skip(1);
        if self.placements.len() == MAX_PLACEMENTS {
            self.placements.pop_front();
        }
        self.placements.push_back(Placement {
            ticket,
            instance,
            stamp: ledger.get(instance).map(|row| row.stamp),
            marks: ends.map(|end| (end, names[end - 1].hash)).collect(),
            work: best.work,
            blocks: best.blocks,
            live: true,
            advertised_at: now + Duration::from_nanos(best.ttft_ns.min(MAX_TTFT_NS) as u64) + HINT_DELAY,
        });
        Some(Route { target, ticket })
    }
}

/// Keeps a few pseudo-random options, the local instance, and those that have more of the prompt than one of the few.
///
/// All ingresses see the same rows, which are older the larger the cluster is. If each chose the best of all instances,
/// they would all send their requests to the same one until its next row arrives.
fn sample(options: &mut Vec<(Option<&Candidate>, Estimate)>, seed: u64) {
    options.sort_by(|a, b| tie_breaker(seed, a.1.instance).total_cmp(&tie_breaker(seed, b.1.instance)));
    let others = options.split_off(SAMPLE_SIZE);
    let least = options.iter().map(|(_, estimate)| estimate.present).fold(f64::INFINITY, f64::min);
    options.extend(others.into_iter().filter(|(target, estimate)| target.is_none() || estimate.present > least));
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
struct Forecast<'a> {
    prices: Prices<'a>,
    now: Duration,
    demand: &'a Demand<'a>,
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

impl Forecast<'_> {
    /// The first `shared` blocks are computed on `instance` for other requests. A prefill there delays `batch` requests.
    fn prefix(&self, instance: InstanceId, shared: usize, batch: f64) -> Prefix {
        let (prices, speed) = (&self.prices, self.prices.speed(instance));
        let named_tokens = self.spans.last().map_or(0, |(_, span)| span.tokens.end);
        let mut prefix = Prefix { work: Work::prefill(named_tokens..self.demand.prompt_tokens), ..Prefix::default() };
        for (supply, span) in &self.spans {
            let (blocks, work) = (span.blocks.len() as f64, Work::prefill(span.tokens.clone()));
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

    /// The number of leading blocks that `instance` computes anyway, for recent placements or an advertised prefill.
    fn shared_blocks(&self, instance: InstanceId, placed: &[&Placement]) -> usize {
        let advertised = self.spans.iter().rev().find_map(|(_, Span { blocks, .. })| {
            let count = (self.prefills)(instance, self.demand.names[blocks.start].segment)?;
            Some(blocks.end.min(blocks.start + count as usize))
        });
        let recent = placed.iter().filter(|placement| self.now < placement.advertised_at);
        recent.map(|placement| placement.shared_blocks(self.demand.names)).chain(advertised).max().unwrap_or(0)
    }

    /// The live placements on an instance that `load` does not include yet.
    fn unreported<'p>(&self, local: bool, load: &Load, placed: &[&'p Placement]) -> Vec<&'p Placement> {
        let mut live: Vec<&Placement> = placed.iter().copied().filter(|placement| placement.live).collect();
        let count = if local {
            load.queued as usize
        } else {
            let stamp = |placement: &Placement| self.prices.ledger.get(placement.instance).map(|row| row.stamp);
            let since_row = live.iter().filter(|placement| placement.stamp == stamp(placement)).count();
            since_row.max(live.len().saturating_sub(load.running as usize + load.waiting as usize))
        };
        live.split_off(live.len().saturating_sub(count))
    }

    fn estimate(&self, instance: InstanceId, load: &Load, placed: &[&Placement]) -> Estimate {
        let Self { prices, demand, .. } = self;
        let (is_local, block_tokens) = (instance == prices.own, f64::from(prices.sizes.block_tokens));
        let unreported = self.unreported(is_local, load, placed);
        let queued = load.queued.max(unreported.len() as u32);
        let queue = f64::from(load.waiting) + f64::from(queued);
        let requests = f64::from(load.running) + queue;
        // By the time that this request's work runs, routing has brought the batch close to the cluster's mean.
        let batch = self.mean_batch + requests.min(1.0) + IMBALANCE_LEFT * (requests - self.mean_batch);
        let shared = self.shared_blocks(instance, placed);
        let prefix = self.prefix(instance, shared, batch);

        // Blocks that running requests use take no further memory. Resident blocks beyond `cached` must be in use.
        let needed = demand.tokens().div_ceil(prices.sizes.block_tokens as usize) as u64;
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
        let (speed, steps) = (prices.speed(instance), expected_steps(demand.max_output_tokens));
        // Each step of an instance that has borrowed slow memory waits for it, whichever requests the step computes.
        let wait_ns = f64::from(load.backlog.remote_wait_us) * 1e3;
        let decode_ns = steps * (speed.decode.step_ns(requests + 1.0, keys + demand.tokens() as f64) + wait_ns);
        // A resident request passes the queue. Otherwise each request that finishes lets about one waiting request in,
        // and one that needs much of the memory in use waits for many.
        let deficit = (promised + blocks).saturating_sub(load.free.into()) as f64;
        let passes = deficit == 0.0 && 2.0 * prefix.resident >= needed as f64;
        let drained = (deficit / f64::from(load.total.saturating_sub(load.free).max(1))).min(1.0);
        let turnover = (queue + 1.0) / f64::from(load.running.max(1)) + DRAIN * drained;
        let memory_ns = if has_capacity || passes { 0.0 } else { turnover * decode_ns };
        // Shorter prompts go first, so this one passes about half of any longer work. It cannot pass its own prefix.
        let own_ns = speed.prefill_ns(work.plus(1.0, Work::prefill(0..shared * block_tokens as usize)));
        let ahead_ns = |other: Work| own_ns.min(speed.prefill_ns(other)).max(speed.prefill_ns(other) / 2.0);
        let ahead_ns: f64 = unreported.iter().map(|p| p.work).chain([Work::backlog(&load.backlog)]).map(ahead_ns).sum();
        let ttft_ns = memory_ns + ahead_ns + prefix.load_ns + speed.prefill_ns(work);

        // Fitted speeds are noisy, so no instance counts as faster than the local one at the request's own work.
        let alone_ns = |on: Speed| on.prefill_ns(work) + steps * on.decode.step_ns(1.0, demand.tokens() as f64);
        let latency = ttft_ns + decode_ns + (alone_ns(prices.own_speed) - alone_ns(speed)).max(0.0);
        let step_ns = |on: Speed| f64::from(on.decode.row_ns) + f64::from(on.decode.key_ns) * work.keys;
        let [there_ns, here_ns] = [speed, prices.own_speed].map(|on| on.prefill_ns(work) + steps * step_ns(on));
        // A creditor that gets its first request makes its debtors wait for its kernels. A helper needs no such term,
        // because it advertises a backlog.
        let interruption = if requests == 0.0 && load.lent > 0 { alone_ns(speed) } else { 0.0 };
        let has_host_tier = prices.ledger.get(instance).is_some_and(|row| row.host_tier.is_some());
        let left = if has_capacity { u64::from(load.free) - promised - blocks } else { 0 };
        let in_use = if has_host_tier { 0.0 } else { 1.0 - left as f64 / f64::from(load.total.max(1)) };
        let lost = in_use.powi(4).max(EVICTION.0);
        let fetched_ns = prices.own_speed.prefill_ns(prefix.fetched);
        // A prefix is fetched only at admission. While the request waits for that, its holder probably evicts it.
        let missed_ns = if has_capacity || has_host_tier { 0.0 } else { fetched_ns };
        let eviction =
            lost * (1.0 + EVICTION.1 * batch) * fetched_ns + missed_ns + Prices::contention(batch, missed_ns);
        let uncached_ns =
            alone_ns(prices.own_speed) + prices.own_speed.prefill_ns(Work::prefill(0..demand.prompt_tokens));
        let forwarding = FORWARDING.min(uncached_ns);
        let own = if is_local { latency } else { latency * tie_breaker(self.seed, instance) + forwarding };
        let early = EARLY_IMBALANCE.0 * (requests - self.mean_batch) * there_ns.max(here_ns);
        let early = early / (1.0 + early.abs() / EARLY_IMBALANCE.1);
        let delay = own + Prices::contention(batch, there_ns.max(here_ns)) + early + interruption + eviction;
        let present = shared as f64 + prefix.stored;
        Estimate { instance, holds, has_capacity, present, ttft_ns, delay, work, blocks }
    }
}
