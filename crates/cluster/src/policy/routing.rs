//! The one price of a request at a node, and the choice of the cheapest.
//!
//! At a node that has the model, the price is the [forecast](super::forecast) of the delay from its queue, its cached
//! prefix and its memory. A node that would have to load the model is taken to serve the request like the best of those,
//! but without a cache, and after the wait for the [load](LoadPrice) instead of the queue. What a node is
//! overdue adds to both.
//!
//! Rows and hints lag behind, so the router adds its own recent placements to both. A burst thus spreads out, except
//! that requests with a common prefix gather where it is being computed.
//!
//! Background requests give way, so they are no part of a price. They go where the fewest requests are ahead of them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_kv::name::{BlockName, Segment};
use distkv_kv::rblock::{InstanceId, NodeId};
use distkv_schedule::interface::BackgroundLoad;
use distkv_schedule::tuning::moves::{LEAST_WAIT, MOVE_MARGIN};
use distkv_schedule::tuning::routing::{FORWARDING, RESOLUTION, SAMPLE_SIZE, SMALL_CLUSTER};
use serde::{Deserialize, Serialize};

use super::forecast::{Estimate, Forecast, Placement};
use super::survey::{seed_of, tie_breaker};
use crate::control::cost::{Delay, Sizes};
use crate::control::directory::{Contents, Hint};
use crate::control::ledger::Ledger;
use crate::control::residency_row::ModelId;
use crate::control::row::{Backlog, Row};

/// A placement is remembered this long beyond its predicted first token, until hints advertise its blocks.
const HINT_DELAY: Duration = Duration::from_secs(2);
/// Bound on that prediction.
const MAX_TTFT_NS: f64 = 600e9;
/// Most placements remembered.
const MAX_PLACEMENTS: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub struct Prompt<'a> {
    /// The names of its reusable blocks.
    pub names: &'a [BlockName],
    pub tokens: usize,
    /// The sizes of the instances that use these names.
    pub sizes: Sizes,
}

/// The properties of a request that determine its placement.
#[derive(Clone, Copy, Debug)]
pub struct RouteRequest<'a> {
    pub prompt: Prompt<'a>,
    /// The tokens with which it resumes. They count towards `max_tokens`.
    pub generated: usize,
    pub max_tokens: usize,
    /// The nodes that it has moved away from.
    pub left: &'a [NodeId],
    pub is_background: bool,
}

impl RouteRequest<'_> {
    pub(super) fn context(&self) -> usize {
        self.prompt.tokens + self.generated
    }
}

/// An instance's load and KV memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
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

    /// The load that an interactive request meets.
    pub fn interactive(self) -> Self {
        let BackgroundLoad { running, waiting, blocks } = self.backlog.background;
        Self {
            free: self.free.saturating_add(blocks).min(self.total),
            running: self.running.saturating_sub(running),
            waiting: self.waiting.saturating_sub(waiting),
            backlog: Backlog { background: BackgroundLoad::default(), ..self.backlog },
            ..self
        }
    }

    /// For an instance that has only this many `requests`. Its engine counts withdrawn ones until its step has ended.
    pub fn limited_to(mut self, requests: u32) -> Self {
        let places = requests.saturating_sub(self.running);
        let waiting = self.waiting.min(places.saturating_sub(self.queued));
        for work in [&mut self.backlog.prefill_rows, &mut self.backlog.prefill_pairs] {
            *work -= *work / (u64::from(self.waiting) + 1) * u64::from(self.waiting - waiting);
        }
        Self { waiting, queued: self.queued.min(places), ..self }
    }
}

/// What it costs to wait for a model at a node, in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LoadPrice {
    pub wait: f64,
    /// The delay to all other requests, which is negative if they gain.
    pub others: f64,
    /// The node has given up its earlier model for this one.
    pub has_begun: bool,
}

/// A node that has the request's model, or can load it.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    pub node: NodeId,
    pub model: ModelId,
    /// Its instance of the model.
    pub instance: Option<(InstanceId, Load)>,
    /// The load comes from the node itself rather than from its row, so it includes all offers that were accepted.
    pub is_current: bool,
    /// Set if a new request would wait for a load.
    pub turn: Option<LoadPrice>,
    /// See [`Holder`](crate::dispatch::Holder).
    pub shares_names: bool,
    /// How late it is with requests that it has.
    pub overdue: Duration,
}

/// Identifies a placement in the [`Router`] that made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// Where a request is to run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Route {
    /// The index of the candidate.
    pub candidate: usize,
    pub ticket: Ticket,
    /// Until the request is expected to start.
    pub wait: Duration,
    /// The part of the price that other requests gain from a further replica; 0 or negative.
    pub credit: Delay,
}

/// A request at the node to which it was [routed](Route).
#[derive(Clone, Copy, Debug)]
pub struct Stay {
    pub ticket: Ticket,
    pub credit: Delay,
    /// How often it has moved.
    pub moves: u32,
}

/// Lookups in the directory's hints.
#[derive(Clone, Copy)]
pub(super) struct Hints<'a> {
    pub holders: &'a dyn Fn(Segment) -> Vec<Hint>,
    /// The number of a segment's blocks in an instance's prefills in progress.
    pub prefills: &'a dyn Fn(InstanceId, Segment) -> Option<u32>,
}

/// The routing state of one ingress. It does no I/O; `now` is the time since any fixed instant.
pub struct Router {
    own: NodeId,
    /// Oldest first.
    placements: VecDeque<Placement>,
    /// The background requests that have not ended, and their number at each instance.
    background: (BTreeMap<Ticket, InstanceId>, BTreeMap<InstanceId, u64>),
    next_ticket: u64,
}

impl Router {
    pub fn new(own: NodeId) -> Self {
        Self { own, placements: VecDeque::new(), background: Default::default(), next_ticket: 0 }
    }

    /// Chooses one of `candidates`, which must not be empty, unless one is `chosen` already. It remembers the choice
    /// until it is told to [`forget`](Self::forget) it, or that the request has [`finished`](Self::finished).
    pub fn route(
        &mut self,
        directory: &Contents,
        now: Duration,
        demand: &RouteRequest<'_>,
        candidates: &[Candidate],
        chosen: Option<usize>,
    ) -> Route {
        if demand.is_background {
            return self.route_background(candidates, chosen);
        }
        let hints = Hints { holders: &|of| directory.holders(of), prefills: &|at, of| directory.prefill(at, of) };
        self.route_in(&directory.ledger, hints, now, demand, candidates, chosen)
    }

    /// For a request with a single candidate, which is not priced.
    pub fn route_without_choice(&mut self) -> Route {
        Route { candidate: 0, ticket: self.new_ticket(), wait: Duration::ZERO, credit: 0.0 }
    }

    /// The index of the candidate to which a request that has not started should move from the last one.
    pub fn better_than_staying(
        &self,
        directory: &Contents,
        now: Duration,
        demand: &RouteRequest<'_>,
        candidates: &[Candidate],
        stay: Stay,
    ) -> Option<usize> {
        if demand.is_background {
            // It moves only to an instance that has nothing to do.
            let (here, others) = candidates.split_last()?;
            return others
                .iter()
                .position(|it| self.ahead_of_background(it) == 0 && self.ahead_of_background(here) > 1);
        }
        let hints = Hints { holders: &|of| directory.holders(of), prefills: &|at, of| directory.prefill(at, of) };
        self.better_than_staying_in(&directory.ledger, hints, now, demand, candidates, stay)
    }

    fn route_background(&mut self, candidates: &[Candidate], chosen: Option<usize>) -> Route {
        let wait = |candidate: &Candidate| candidate.turn.map_or(0, |turn| (turn.wait * 1e3) as u64);
        let order = |it: &Candidate| (self.ahead_of_background(it), wait(it), it.node != self.own);
        let best = (0..candidates.len()).min_by_key(|index| order(&candidates[*index]));
        let candidate = chosen.or(best).expect("there is a candidate");
        let ticket = self.new_ticket();
        if let Some((instance, _)) = candidates[candidate].instance {
            self.background.0.insert(ticket, instance);
            *self.background.1.entry(instance).or_default() += 1;
        }
        Route { candidate, ticket, wait: Duration::ZERO, credit: 0.0 }
    }

    /// The requests that a background request would have to share `candidate` with. Any interactive one takes most of the
    /// time, so it counts as a whole batch.
    fn ahead_of_background(&self, candidate: &Candidate) -> u64 {
        let Some((instance, load)) = candidate.instance.filter(|_| candidate.turn.is_none()) else { return u64::MAX };
        let BackgroundLoad { running, waiting, .. } = load.backlog.background;
        let others = load.interactive();
        let own = self.background.1.get(&instance).copied().unwrap_or(0);
        let batch = if others.running > 0 || others.waiting > 0 { load.backlog.max_running.unwrap_or(1) } else { 0 };
        own.max(u64::from(running) + u64::from(waiting)) + u64::from(batch)
    }

    fn end_background(&mut self, ticket: Ticket) {
        if let Some(Entry::Occupied(mut count)) =
            self.background.0.remove(&ticket).map(|at| self.background.1.entry(at))
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    pub fn accepted(&mut self, ticket: Ticket) {
        if let Some(index) = self.index_of(ticket) {
            self.placements[index].is_accepted = true;
        }
    }

    /// The request has left without starting.
    pub fn forget(&mut self, ticket: Ticket) {
        self.end_background(ticket);
        self.index_of(ticket).map(|index| self.placements.remove(index));
    }

    pub fn finished(&mut self, ticket: Ticket) {
        self.end_background(ticket);
        if let Some(index) = self.index_of(ticket) {
            self.placements[index].live = false;
        }
    }

    fn index_of(&self, ticket: Ticket) -> Option<usize> {
        self.placements.binary_search_by_key(&ticket, |placement| placement.ticket).ok()
    }

    fn new_ticket(&mut self) -> Ticket {
        self.next_ticket += 1;
        Ticket(self.next_ticket - 1)
    }

    /// All ingresses break a tie alike for prompts with the same first half, and differently otherwise.
    fn seed(&self, names: &[BlockName], ticket: Ticket) -> u64 {
        names.get(names.len() / 2).map_or(self.own.0 ^ ticket.0, seed_of)
    }

    /// The price at each candidate. With `stay`, the request is at the last one.
    fn estimates(
        &self,
        ledger: &Ledger,
        hints: Hints<'_>,
        now: Duration,
        seed: u64,
        demand: &RouteRequest<'_>,
        candidates: &[Candidate],
        stay: Option<Ticket>,
    ) -> Vec<Estimate> {
        let mut placed: BTreeMap<InstanceId, Vec<&Placement>> = BTreeMap::new();
        self.placements.iter().for_each(|placement| placed.entry(placement.instance).or_default().push(placement));
        let forecast = Forecast::new(ledger, hints, self.own, now, demand, candidates, seed);
        let serving = |(index, candidate): (usize, &Candidate)| {
            let (instance, load) = candidate.instance.filter(|_| candidate.turn.is_none())?;
            let placed = placed.get(&instance).map_or(&[][..], Vec::as_slice);
            Some(forecast.estimate(
                candidate,
                instance,
                load.interactive(),
                placed,
                stay.filter(|_| index + 1 == candidates.len()),
            ))
        };
        let estimates = Vec::from_iter(candidates.iter().enumerate().map(serving));
        let best = estimates.iter().flatten().min_by(|a, b| b.holds.cmp(&a.holds).then(a.delay.total_cmp(&b.delay)));
        let (service, holds) =
            best.map_or((0.0, true), |best| (best.delay - best.wait_ns + forecast.uncached_ns(best), best.holds));
        let loading = |candidate: &Candidate| {
            let LoadPrice { wait, others, .. } = candidate.turn.unwrap_or_default();
            let wait_ns = wait * 1e9 + candidate.overdue.as_nanos() as f64;
            // Ingresses that race for a model choose the same node, and those that race for different models do not.
            let seed = candidate.model.0.iter().fold(0, |seed, byte| seed << 8 | u64::from(*byte));
            let forwarding = if candidate.node == self.own {
                0.0
            } else {
                FORWARDING * tie_breaker(seed, candidate.node.first_instance())
            };
            let delay = service + wait_ns + others * 1e9 + forwarding;
            Estimate { holds, wait_ns, nominal_wait_ns: wait_ns, ttft_ns: wait_ns, delay, ..Estimate::default() }
        };
        estimates.iter().zip(candidates).map(|(estimate, it)| estimate.unwrap_or_else(|| loading(it))).collect()
    }

    pub(super) fn route_in(
        &mut self,
        ledger: &Ledger,
        hints: Hints<'_>,
        now: Duration,
        demand: &RouteRequest<'_>,
        candidates: &[Candidate],
        chosen: Option<usize>,
    ) -> Route {
        self.placements.retain(|placement| now < placement.advertised_at || placement.live);
        let names = demand.prompt.names;
        let ticket = self.new_ticket();
        let seed = self.seed(names, ticket);
        let estimates = self.estimates(ledger, hints, now, seed, demand, candidates, None);
        let any_holds = estimates.iter().any(|estimate| estimate.holds);
        let (mut serving, loading): (Vec<_>, Vec<_>) = (0..candidates.len())
            .filter(|index| estimates[*index].holds == any_holds)
            .partition(|index| candidates[*index].turn.is_none());
        if serving.len() > SMALL_CLUSTER {
            self.sample(&mut serving, candidates, &estimates, seed);
        }
        let cheapest =
            serving.into_iter().chain(loading).min_by(|a, b| estimates[*a].delay.total_cmp(&estimates[*b].delay));
        let index = chosen.or(cheapest).expect("there is a candidate");
        let candidate = &candidates[index];
        let best = estimates[index];
        let duration = |ns: f64| Duration::from_nanos(ns.clamp(0.0, MAX_TTFT_NS) as u64);
        if let Some((instance, _)) = candidate.instance.filter(|_| candidate.turn.is_none()) {
            let next_end = |&end: &usize| (end < names.len()).then(|| Segment::range_of(end).end.min(names.len()));
            let ends = std::iter::successors(Some(0), next_end).skip(1).filter(|_| candidate.shares_names);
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
                joined: best.joined,
                is_accepted: false,
                live: true,
                advertised_at: now + duration(best.ttft_ns) + HINT_DELAY,
            });
        }
        let credit = candidate.turn.map_or(0.0, |turn| turn.others.min(0.0) * 1e9);
        let wait = duration(best.wait_ns + (1.0 + MOVE_MARGIN) * best.load_ns).saturating_sub(candidate.overdue);
        Route { candidate: index, ticket, wait, credit }
    }

    pub(super) fn better_than_staying_in(
        &self,
        ledger: &Ledger,
        hints: Hints<'_>,
        now: Duration,
        demand: &RouteRequest<'_>,
        candidates: &[Candidate],
        Stay { ticket, credit, moves }: Stay,
    ) -> Option<usize> {
        let seed = self.seed(demand.prompt.names, ticket);
        let mut others = self.estimates(ledger, hints, now, seed, demand, candidates, Some(ticket));
        let (here, candidate) = others.pop().zip(candidates.last())?;
        if candidate.turn.is_none() && here.holds && here.nominal_wait_ns < LEAST_WAIT * here.delay {
            return None;
        }
        let any_holds = here.holds || others.iter().any(|other| other.holds);
        let able = others.iter().enumerate().filter(|(_, other)| other.holds == any_holds);
        // Once the swap has begun, it goes on without the request.
        let credit = if candidate.turn.is_some_and(|turn| !turn.has_begun) { credit } else { 0.0 };
        let is_cached = candidate.turn.is_none() && here.work.rows < demand.context() as f64 / 2.0;
        let pays = |there: &Estimate| {
            // A move discards what has been loaded of the prefix so far.
            let wait_there = there.nominal_wait_ns + there.load_ns;
            is_worth_a_move(here.nominal_wait_ns, here.delay + credit, wait_there, there.delay, moves)
                && (!is_cached || is_worth_a_copy(candidate.overdue, there))
        };
        able.filter(|(_, there)| pays(there)).min_by(|a, b| a.1.delay.total_cmp(&b.1.delay)).map(|(index, _)| index)
    }

    /// Keeps a few pseudo-random options, the local instance, and those that have more of the prompt than one of the few.
    ///
    /// All ingresses see the same rows, which are older the larger the cluster is. If each chose the best of all
    /// instances, they would all send their requests to the same one until its next row arrives.
    fn sample(&self, options: &mut Vec<usize>, candidates: &[Candidate], estimates: &[Estimate], seed: u64) {
        let order = |index: &usize| tie_breaker(seed, candidates[*index].node.first_instance());
        options.sort_by(|a, b| order(a).total_cmp(&order(b)));
        let others = options.split_off(SAMPLE_SIZE);
        let least = options.iter().map(|index| estimates[*index].present).fold(f64::INFINITY, f64::min);
        let is_kept = |index: &usize| candidates[*index].node == self.own || estimates[*index].present > least;
        options.extend(others.into_iter().filter(is_kept));
    }
}

/// True if a request that has made this many `moves` should make another. Each place has a wait in ns and a price.
pub fn is_worth_a_move(wait_here: f64, here: Delay, wait_there: f64, there: Delay, moves: u32) -> bool {
    here - there > least_gain(moves) && wait_here - wait_there > least_gain(moves) + MOVE_MARGIN * wait_there
}

/// A request whose prefix is cached makes a further copy of that wherever it goes, which evicts other prefixes. Between
/// two queues, that adds work and no capacity, and a full cluster would lose its cache. So it moves only to a free place,
/// or away from an instance that is `overdue`.
fn is_worth_a_copy(overdue: Duration, there: &Estimate) -> bool {
    let is_stuck = overdue.as_nanos() as f64 > (1.0 + MOVE_MARGIN) * there.nominal_wait_ns + there.load_ns;
    there.has_place || is_stuck
}

/// It doubles with each move, so that wrong estimates cannot send a request round the cluster.
pub fn least_gain(moves: u32) -> Delay {
    RESOLUTION * 2f64.powi(moves.min(32) as i32)
}
