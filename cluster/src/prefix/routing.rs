//! Request routing: a request runs on the instance where the [cost model](super::cost) predicts the least total time.
//! That is the sum of the instance's prefill backlog, getting the cached prefix there, the remaining prefill, decoding
//! under the instance's load, waiting for memory, and the delay inflicted on the instance's other requests.
//!
//! Ledger rows are slightly stale, so three rules bound the prediction:
//! - A request leaves a node that has its prefix and capacity only for a clear gain.
//! - A request waits for memory while another instance has capacity only where more of its prefix is cached,
//!   or to avoid a long prefill.
//! - A request joins one that was just placed, or whose prefill is advertised, if they share most of their uncached
//!   tokens, which are then computed and stored once.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::cost::{Prices, Sizes, Span, Speed, Work, expected_steps, seed_of, survey, tie_breaker, worth_reusing};
use crate::control::directory::{Directory, Hint};
use crate::control::ledger::Ledger;
use crate::control::message::{Role, Service};
use crate::control::row::{Backlog, Row, Stamp};
use crate::kv::name::{BlockHash, BlockName, Segment};
use crate::kv::rblock::InstanceId;
use crate::kv::tiers::CacheTier;

/// Most output tokens that are added to a request's length to estimate the KV memory that it needs.
const HEADROOM_TOKENS: usize = 128;
/// A smaller difference in the cost of the prefix is no reason to prefer an instance.
const PREFIX_GAIN_NS: f64 = 100e6;
/// `(factor, ns)`: the handicap of other instances if the local one is as good for the prefix.
const LOCAL_BIAS: (f64, f64) = (1.15, 500e6);
/// `(factor, margin)`: the handicap is lifted if the local request count exceeds `factor * remote + margin`.
const LOAD_IMBALANCE: (u32, u32) = (2, 8);
/// If no instance has capacity, the same relation between queue lengths is required to forward a request.
const QUEUE_IMBALANCE: (u32, u32) = (2, 1);
/// A second copy of a prefix evicts other cached blocks. That is priced as this fraction of recomputing the prefix.
const DUPLICATE_COST: f64 = 0.25;
/// An unavoidable delay counts once for the first request that it delays, and less than this many times for all.
const MAX_DELAY_WEIGHT: f64 = 1.5;
/// Fewest uncached blocks that two requests must share to be placed together.
const MIN_SHARED_BLOCKS: usize = 4;
/// An instance with this much more backlog than another is in a long prefill.
const LONG_PREFILL_NS: f64 = 5e9;
/// A request with this much prefill looks for an instance that is computing the same prefix.
const MIN_JOINED_NS: f64 = 1e9;
/// Most requests that are placed together regardless of load.
const MAX_GROUP: usize = 16;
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
    let Some(model) = ledger.get(own).and_then(|row| row.profile.model) else { return Vec::new() };
    let serves = |row: &&Row| {
        row.instance != own
            && row.profile.role == Role::Engine
            && row.service == Service::Serving
            && row.profile.model == Some(model)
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
    tokens: usize,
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
struct Estimate<'a> {
    instance: InstanceId,
    target: Option<&'a Candidate>,
    /// The request fits in the instance's pool when that is empty.
    holds: bool,
    /// The request can start at once without borrowing.
    has_capacity: bool,
    /// The instance works only for others, as a helper or a creditor. A request of its own would delay them.
    is_helping: bool,
    /// Requests ahead of a new arrival.
    queue: u32,
    /// Running, waiting and queued requests.
    requests: u32,
    /// The backlog and one decode step without this request.
    busy_ns: f64,
    /// Loading the cached blocks and prefilling the rest.
    prefix_ns: f64,
    /// The delay to each of the instance's other requests.
    delay_ns: f64,
    ttft_ns: f64,
    total_ns: f64,
    work: Work,
    blocks: u64,
    /// The number of blocks shared with recent placements, if the request should join those.
    joins: Option<usize>,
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
        let directory = self.directory.clone();
        let contents = directory.read();
        let hints = Hints { holders: &|of| contents.holders(of), prefills: &|at, of| contents.prefill(at, of) };
        self.route_in(&contents.ledger, hints, now, demand, here, others)
    }

    /// Like [`route`](Self::route) for a request that the local instance has rejected. Only instances that can start
    /// the request at once are considered.
    pub fn route_elsewhere<'a>(
        &mut self,
        now: Duration,
        demand: &Demand<'_>,
        others: &'a [Candidate],
    ) -> Option<(&'a Candidate, Ticket)> {
        let directory = self.directory.clone();
        let contents = directory.read();
        let hints = Hints { holders: &|of| contents.holders(of), prefills: &|at, of| contents.prefill(at, of) };
        let estimates = self.estimates(&contents.ledger, hints, now, demand, None, others);
        let best = self.cheapest(demand, estimates.iter().filter(|e| e.has_capacity).map(|e| (e, e.total_ns)))?;
        Some((best.target?, self.remember(&contents.ledger, now, demand, best)))
    }

    pub fn refused(&mut self, ticket: Ticket) {
        self.placements.retain(|placement| placement.ticket != ticket);
    }

    pub fn finished(&mut self, ticket: Ticket) {
        if let Some(placement) = self.placements.iter_mut().find(|placement| placement.ticket == ticket) {
            placement.live = false;
        }
    }

    pub(super) fn route_in<'a>(
        &mut self,
        ledger: &Ledger,
        hints: Hints<'_>,
        now: Duration,
        demand: &Demand<'_>,
        here: &Load,
        others: &'a [Candidate],
    ) -> Route<'a> {
        let estimates = self.estimates(ledger, hints, now, demand, Some(here), others);
        let best = self.choose(demand, &estimates);
        Route { target: best.target, ticket: self.remember(ledger, now, demand, best) }
    }

    /// Applies the rules in the module documentation. The first estimate is the local one.
    fn choose<'a, 'e>(&self, demand: &Demand<'_>, estimates: &'e [Estimate<'a>]) -> &'e Estimate<'a> {
        let here = &estimates[0];
        let any_holds = estimates.iter().any(|e| e.holds);
        let longest = estimates.iter().filter(|e| e.holds || !any_holds).filter_map(|e| e.joins).max();
        let groups = estimates.iter().filter(|e| longest.is_some() && e.joins == longest && (e.holds || !any_holds));
        if let Some(group) = self.cheapest(demand, groups.map(|e| (e, e.total_ns))) {
            return group;
        }
        if !any_holds {
            // The request has to borrow wherever it runs, so only its prefix or a long prefill here moves it.
            let is_better = |e: &&Estimate<'_>| {
                e.prefix_ns + PREFIX_GAIN_NS < here.prefix_ns || e.busy_ns + LONG_PREFILL_NS < here.busy_ns
            };
            let scored = estimates.iter().filter(is_better).chain([here]).map(|e| (e, e.total_ns));
            return self.cheapest(demand, scored).unwrap_or(here);
        }
        let least_prefix = |of: &dyn Fn(&Estimate<'_>) -> bool| {
            estimates.iter().filter(|e| of(e)).map(|e| e.prefix_ns).min_by(f64::total_cmp)
        };
        let much_less =
            |a: u32, b: u32, (factor, margin): (u32, u32)| a.saturating_mul(factor).saturating_add(margin) < b;
        let with_capacity = least_prefix(&|e| e.has_capacity);
        let by_memory = |e: &Estimate<'_>| match with_capacity {
            Some(prefix_ns) => e.has_capacity || e.holds && e.prefix_ns + PREFIX_GAIN_NS < prefix_ns,
            None if e.target.is_none() => true,
            None => {
                let shorter = much_less(e.queue, here.queue.saturating_add(u32::from(!here.holds)), QUEUE_IMBALANCE);
                e.holds && (shorter || e.prefix_ns + PREFIX_GAIN_NS < here.prefix_ns)
            }
        };
        // Queue lengths say nothing about a long prefill, which can hold an instance for minutes.
        let soonest_ns = estimates.iter().filter(|e| by_memory(e)).map(|e| e.ttft_ns).fold(f64::INFINITY, f64::min);
        let least_busy_ns = estimates.iter().filter(|e| by_memory(e)).map(|e| e.busy_ns).fold(f64::INFINITY, f64::min);
        let eligible = |e: &Estimate<'_>| {
            by_memory(e) || e.holds && e.busy_ns + LONG_PREFILL_NS < least_busy_ns && e.ttft_ns < soonest_ns
        };
        let best_prefix_ns = least_prefix(&eligible).unwrap_or(here.prefix_ns);
        let at_home = here.has_capacity && !here.is_helping && here.prefix_ns <= best_prefix_ns + PREFIX_GAIN_NS;
        let score = |e: &Estimate<'_>| match e.target {
            None => Some(e.total_ns),
            Some(_) if !at_home || much_less(e.requests, here.requests, LOAD_IMBALANCE) => Some(e.total_ns),
            // Fitted speeds are noisy, so they alone never move a request.
            Some(_) if e.requests >= here.requests && (here.requests == 0 || e.busy_ns >= here.busy_ns) => None,
            Some(_) => Some(e.total_ns * LOCAL_BIAS.0 + LOCAL_BIAS.1),
        };
        let scored = estimates.iter().filter(|e| eligible(e)).filter_map(|e| Some((e, score(e)?)));
        self.cheapest(demand, scored).unwrap_or(here)
    }

    /// Ties go to the local instance. Among the others, all ingresses pick the same one for prompts with the same first
    /// half, and different ones otherwise.
    fn cheapest<'a, 'e>(
        &self,
        demand: &Demand<'_>,
        scored: impl Iterator<Item = (&'e Estimate<'a>, f64)>,
    ) -> Option<&'e Estimate<'a>> {
        let seed = demand.names.get(demand.names.len() / 2).map_or(self.own.0 ^ self.next_ticket, seed_of);
        let factor = |e: &Estimate<'_>| e.target.map_or(1.0, |_| tie_breaker(seed, e.instance));
        scored.map(|(e, ns)| (e, ns * factor(e))).min_by(|a, b| a.1.total_cmp(&b.1)).map(|(e, _)| e)
    }

    fn remember(&mut self, ledger: &Ledger, now: Duration, demand: &Demand<'_>, chosen: &Estimate<'_>) -> Ticket {
        let (ticket, names) = (Ticket(self.next_ticket), demand.names);
        self.next_ticket += 1;
        let next_end = |&end: &usize| (end < names.len()).then(|| Segment::range_of(end).end.min(names.len()));
        let ends = std::iter::successors(Some(0), next_end).skip(1);
        if self.placements.len() == MAX_PLACEMENTS {
            self.placements.pop_front();
        }
        self.placements.push_back(Placement {
            ticket,
            instance: chosen.instance,
            stamp: ledger.get(chosen.instance).map(|row| row.stamp),
            marks: ends.map(|end| (end, names[end - 1].hash)).collect(),
            work: chosen.work,
            tokens: demand.tokens(),
            blocks: chosen.blocks,
            live: true,
            advertised_at: now + Duration::from_nanos(chosen.ttft_ns.min(MAX_TTFT_NS) as u64) + HINT_DELAY,
        });
        ticket
    }

    fn estimates<'a>(
        &mut self,
        ledger: &Ledger,
        hints: Hints<'_>,
        now: Duration,
        demand: &Demand<'_>,
        here: Option<&Load>,
        others: &'a [Candidate],
    ) -> Vec<Estimate<'a>> {
        let own = self.own;
        self.placements.retain(|p| now < p.advertised_at || p.live && p.instance != own);
        let mut placed: BTreeMap<InstanceId, Vec<&Placement>> = BTreeMap::new();
        self.placements.iter().for_each(|placement| placed.entry(placement.instance).or_default().push(placement));
        let forecast = Forecast::new(Prices::new(self.sizes, own, ledger), own, now, demand, hints);
        let estimate = |instance, target, load| {
            forecast.estimate(instance, target, load, placed.get(&instance).map_or(&[], Vec::as_slice))
        };
        let local = here.map(|load| estimate(own, None, load));
        let remote = others.iter().map(|other| estimate(other.instance, Some(other), &other.load));
        let mut estimates: Vec<_> = local.into_iter().chain(remote).collect();
        add_delays(&mut estimates);
        estimates
    }
}

/// Adds the delay that the request inflicts on an instance's other requests. The part that it inflicts even on
/// the best instance has a bounded weight. Counted per request, it would make long prompts queue behind each other on
/// a few instances, while the others run small decode batches that leave their compute unused.
fn add_delays(estimates: &mut [Estimate<'_>]) {
    let unavoidable_ns = estimates.iter().map(|e| e.delay_ns).fold(f64::INFINITY, f64::min);
    for e in estimates {
        let others = f64::from(e.requests);
        e.total_ns += others
            * (e.delay_ns - unavoidable_ns + MAX_DELAY_WEIGHT * unavoidable_ns / (others + MAX_DELAY_WEIGHT - 1.0));
    }
}

/// The part of a span that the cluster can supply to any instance.
struct Supply {
    /// Summed over holders, since a context may be striped.
    share: f64,
    /// The holder of the largest part.
    best: Hint,
}

/// Predicts the cost of one request on any instance.
struct Forecast<'a> {
    prices: Prices<'a>,
    now: Duration,
    demand: &'a Demand<'a>,
    spans: Vec<(Span, Option<Supply>)>,
    prefills: &'a dyn Fn(InstanceId, Segment) -> Option<u32>,
    /// Prices the prefix alike on all instances, so that only what is cached makes a difference.
    own_speed: Speed,
}

/// What it takes to get a prompt's KV into one instance's main pool.
#[derive(Default)]
struct Prefix {
    /// What remains to be computed.
    work: Work,
    load_ns: f64,
    duplicate_ns: f64,
    /// Blocks that hints place in the main pool already.
    resident: f64,
}

impl<'a> Forecast<'a> {
    fn new(
        prices: Prices<'a>,
        own: InstanceId,
        now: Duration,
        demand: &'a Demand<'a>,
        Hints { holders, prefills }: Hints<'a>,
    ) -> Self {
        let with_supply = |span: Span| {
            let served = || span.hints.iter().filter(|hint| prices.serves_fetches(hint.instance));
            let best = served().min_by(|a, b| span.share(b).total_cmp(&span.share(a)).then(a.tier.cmp(&b.tier)));
            let holders = span.by_instance().filter(|hints| prices.serves_fetches(hints[0].instance));
            let sum: f64 = holders.flat_map(|hints| span.shares(hints)).map(|(_, share)| share).sum();
            // In the last span, partial holders are usually earlier turns of one conversation, not stripes.
            let last = span.blocks.end == demand.names.len();
            let supply =
                best.map(|best| Supply { share: if last { span.share(best) } else { sum.min(1.0) }, best: *best });
            (span, supply)
        };
        let spans = survey(demand.names, |_| true, holders).into_iter().map(with_supply).collect();
        Self { own_speed: prices.speed(own), prices, now, demand, spans, prefills }
    }

    /// The first `shared` blocks are computed on `instance` for other requests.
    fn prefix(&self, instance: InstanceId, shared: usize) -> Prefix {
        let (prices, speed) = (&self.prices, self.prices.speed(instance));
        let named_tokens = self.demand.names.len() * prices.sizes.block_tokens as usize;
        let tail = named_tokens.min(self.demand.prompt_tokens)..self.demand.prompt_tokens;
        let mut prefix = Prefix { work: Work::of(tail), ..Prefix::default() };
        for (span, supply) in &self.spans {
            let (blocks, work) = (span.blocks.len() as f64, prices.work(&span.blocks));
            let recompute_ns = speed.prefill_ns(work);
            let mut covered = (shared.saturating_sub(span.blocks.start) as f64 / blocks).min(1.0);
            let first = span.hints.partition_point(|hint| hint.instance < instance);
            let own = span.hints[first..].iter().take_while(|hint| hint.instance == instance);
            let remote = supply.iter().map(|supply| (&supply.best, supply.share));
            for (hint, share) in own.map(|hint| (hint, span.share(hint))).chain(remote) {
                let load_ns = prices.copy_ns(blocks, prices.copy_bytes_s(hint.instance, hint.tier, instance));
                if share > covered && worth_reusing(load_ns, recompute_ns) {
                    let more = share - std::mem::replace(&mut covered, share);
                    prefix.load_ns += more * load_ns;
                    if hint.instance != instance {
                        prefix.duplicate_ns += more * self.own_speed.prefill_ns(work) * DUPLICATE_COST;
                    } else if hint.tier == CacheTier::Main {
                        prefix.resident += more * blocks;
                    }
                }
            }
            prefix.work.add(work, 1.0 - covered);
        }
        prefix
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

    fn estimate<'c>(
        &self,
        instance: InstanceId,
        target: Option<&'c Candidate>,
        load: &Load,
        placed: &[&Placement],
    ) -> Estimate<'c> {
        let (demand, speed) = (self.demand, self.prices.speed(instance));
        let needed = demand.tokens().div_ceil(self.prices.sizes.block_tokens as usize) as u64;
        let unreported = self.unreported(target.is_none(), load, placed);
        let queued = load.queued.max(unreported.len() as u32);
        // Queued requests from other ingresses are assumed to be as long as this one.
        let unknown = u64::from(queued) - unreported.len() as u64;
        let queue = load.waiting.saturating_add(queued);
        let requests = load.running.saturating_add(queue);

        let recent = placed.iter().filter(|placement| self.now < placement.advertised_at);
        let shares: Vec<usize> = recent.map(|placement| placement.shared_blocks(demand.names)).collect();
        let shared = shares.iter().copied().max().unwrap_or(0).max(self.in_progress(instance));
        let prefix = self.prefix(instance, shared);
        // Blocks that running requests use take no further memory. Resident blocks beyond `cached` must be in use.
        let resident = prefix.resident as u64 + shared as u64;
        let in_use = if requests == 0 { 0 } else { resident.saturating_sub(load.cached.into()).max(shared as u64) };
        let blocks = needed.saturating_sub(in_use);
        let promised = unreported.iter().map(|placement| placement.blocks).sum::<u64>() + unknown * needed;
        let holds = needed <= u64::from(load.total);
        let has_capacity = holds && load.waiting == 0 && promised + blocks <= u64::from(load.free);

        let mut backlog = Work { rows: load.backlog.prefill_rows as f64, pairs: load.backlog.prefill_pairs as f64 };
        unreported.iter().for_each(|placement| backlog.add(placement.work, 1.0));
        let lent_keys = f64::from(load.lent) * f64::from(self.prices.sizes.block_tokens);
        let keys = load.backlog.keys as f64
            + lent_keys
            + unreported.iter().map(|placement| placement.tokens as f64).sum::<f64>();
        let (steps, others) = (expected_steps(demand.max_output_tokens), f64::from(requests));
        let (backlog_ns, prefill_ns) = (speed.prefill_ns(backlog), speed.prefill_ns(prefix.work));
        let step_before_ns = speed.decode.step_ns(others, keys);
        let step_ns = speed.decode.step_ns(others + 1.0, keys + demand.tokens() as f64);
        let decode_ns = steps * step_ns;
        // Each request that finishes lets about one waiting request in.
        let turns = if has_capacity { 0.0 } else { f64::from(queue) + 1.0 + f64::from(u8::from(!holds)) };
        let ttft_ns = turns * decode_ns / f64::from(load.running.max(1)) + backlog_ns + prefix.load_ns + prefill_ns;

        let members = shares.iter().filter(|blocks| **blocks == shared).count();
        let fits = !holds || needed + members as u64 * needed.saturating_sub(shared as u64) <= u64::from(load.total);
        let joins = shared > 0 && members < MAX_GROUP && fits && self.saves_most(instance, &prefix);
        Estimate {
            instance,
            target,
            holds,
            has_capacity,
            is_helping: requests == 0 && (load.backlog.prefill_rows > 0 || load.lent > 0),
            queue,
            requests,
            busy_ns: backlog_ns + step_before_ns,
            prefix_ns: prefix.load_ns + prefix.duplicate_ns + self.own_speed.prefill_ns(prefix.work),
            // The other requests have half of their steps left on average.
            delay_ns: prefill_ns + steps / 2.0 * (step_ns - step_before_ns),
            ttft_ns,
            total_ns: ttft_ns + decode_ns + prefix.duplicate_ns,
            work: prefix.work,
            blocks,
            joins: joins.then_some(shared),
        }
    }

    /// The number of leading blocks that `instance` advertises as a prefill in progress, or 0. A segment's hint proves
    /// only that its first block is shared, so a prompt that is quick to compute does not rely on it.
    fn in_progress(&self, instance: InstanceId) -> usize {
        let end = |(Span { blocks, .. }, _): &(Span, _)| {
            let count = (self.prefills)(instance, self.demand.names[blocks.start].segment)?;
            Some(blocks.end.min(blocks.start + count as usize))
        };
        let is_slow = |_: &usize| self.own_speed.prefill_ns(self.prefix(instance, 0).work) >= MIN_JOINED_NS;
        self.spans.iter().rev().find_map(end).filter(is_slow).unwrap_or(0)
    }

    /// Whether sharing with recent placements, which leaves `prefix`, saves at least half of the request's prefill.
    fn saves_most(&self, instance: InstanceId, prefix: &Prefix) -> bool {
        let saved = self.prefix(instance, 0).work.rows - prefix.work.rows;
        saved >= prefix.work.rows.max((MIN_SHARED_BLOCKS * self.prices.sizes.block_tokens as usize) as f64)
    }
}
