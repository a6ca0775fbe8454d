//! A separate simulation of more models than nodes, over an hour. The nodes' [`Residency`] and the [prices](Market) are
//! the real ones, and routing sees rows that lag. An instance is only a [timing model](gpu).

mod gpu;
#[cfg(test)]
mod tests;
mod traffic;

use std::collections::VecDeque;
use std::time::Duration;

use distkv_cluster::control::residency_row::ModelId;
use distkv_cluster::policy::routing::{LoadPrice, is_worth_a_move};
use distkv_cluster::residency::price::{Market, Site};
use distkv_cluster::residency::{self, Input, Listed, Outlook, Residency, ResidencyAction};
use distkv_kv::rblock::InstanceId;

use self::gpu::{Gpu, Times};
pub use self::traffic::{HOUR, Request};
use crate::capacity::Objectives;
use crate::cost::CostModel;

/// The interval of a node's ticks in seconds. Routing sees the rows of the tick before the latest.
const TICK: f64 = 0.1;
const UNLOAD: f64 = 1.0;
/// A run ends this long after its last request at the latest.
const OVERTIME: f64 = 1800.0;
/// The rates that [`capacity`] tries, per node: from the highest downwards by this factor, and then by bisection.
const RATES: (f64, f64, f64) = (16.0, 0.8, 0.002);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// The cluster's own.
    Priced,
    /// A central gateway loads a model when it is asked for, in place of the least recently used one.
    Gateway,
    /// Each model has a node for good, and further nodes go to the models with the most requests per node.
    Fixed,
}

#[derive(Clone, Debug)]
pub struct Setup {
    pub models: usize,
    pub nodes: usize,
    /// The exponent of the models' popularity.
    pub skew: f64,
    pub load: Duration,
    pub cost: CostModel,
    pub seed: u64,
    pub policy: Policy,
}

/// Times are in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcome {
    /// The p90, the p99 and the maximum of the time to the first token, which includes loads.
    pub first_token: [f64; 3],
    /// The p90 of a request's mean time between tokens.
    pub between_tokens: f64,
    pub swaps: usize,
    /// The largest fraction of its time that a node has spent swapping.
    pub swapping: f64,
}

impl Outcome {
    pub fn meets(&self, objectives: Objectives) -> bool {
        self.first_token[0] <= objectives.ttft.as_secs_f64()
            && self.between_tokens <= objectives.inter_token.as_secs_f64()
    }
}

/// The highest rate of requests per second that meets the interactive objectives, or 0. A low rate may miss them too,
/// because more of its requests wait for loads.
pub fn capacity(setup: &Setup) -> (f64, Outcome) {
    let (highest, step, lowest) = RATES;
    let probe = |rate: f64| Some((rate, run(setup, rate))).filter(|(_, it)| it.meets(Objectives::INTERACTIVE));
    let rates = std::iter::successors(Some(highest), |rate| Some(rate * step)).take_while(|rate| *rate >= lowest);
    let Some(mut best) = rates.map(|rate| rate * setup.nodes as f64).find_map(probe) else { return Default::default() };
    let mut failed = best.0 / step;
    while failed > 1.01 * best.0 {
        let rate = (failed * best.0).sqrt();
        match probe(rate) {
            Some(found) => best = found,
            None => failed = rate,
        }
    }
    best
}

fn id(model: usize) -> ModelId {
    ModelId([model as u8; 6])
}

/// What a node does apart from computing.
#[derive(Clone, Copy, PartialEq)]
enum Work {
    None,
    Draining,
    /// Each with the time at which it ends.
    Unloading(f64),
    Loading(f64),
}

struct Node {
    gpu: Gpu,
    work: Work,
    swapping: f64,
    /// Only for [`Policy::Priced`].
    residency: Residency,
    /// For the others: its model, which may not be loaded yet; when that was last asked for; and who waits for it.
    model: usize,
    used: f64,
    held: Vec<usize>,
}

struct World<'a> {
    setup: &'a Setup,
    requests: Vec<Request>,
    times: Vec<Times>,
    nodes: Vec<Node>,
    now: f64,
    swaps: usize,
    /// The rows that routing sees, and the next ones.
    rows: [Vec<Site>; 2],
    market: Market,
    /// For each request: how often it has moved, and what others gain from its load.
    moves: Vec<u32>,
    credits: Vec<f64>,
    /// Requests for which the gateway has no node yet, each with the time of its next try.
    unplaced: VecDeque<(f64, usize)>,
}

/// Simulates an hour with this mean `rate` of requests per second.
pub fn run(setup: &Setup, rate: f64) -> Outcome {
    replay(setup, traffic::requests(setup.models, setup.skew, rate, setup.seed))
}

/// Simulates an hour with these `requests`, which are sorted by time.
pub fn replay(setup: &Setup, requests: Vec<Request>) -> Outcome {
    let nodes = assignment(setup, &requests).into_iter().map(|model| Node::new(setup, model)).collect();
    let (times, (rows, unplaced)) = (vec![[f64::INFINITY; 2]; requests.len()], Default::default());
    let (moves, credits, market) = (vec![0; requests.len()], vec![0.0; requests.len()], Market::new([]));
    let mut world = World { setup, requests, times, nodes, now: 0.0, swaps: 0, rows, market, moves, credits, unplaced };
    let (mut next, mut ticks) = (0, 0.0);
    while world.now < HOUR + OVERTIME && (world.now < HOUR || !world.is_idle()) {
        world.tick();
        ticks += 1.0;
        while let Some(at) = world.requests.get(next).map(|request| request.at).filter(|at| *at < ticks * TICK) {
            world.advance(at);
            world.place(next);
            next += 1;
        }
        world.advance(ticks * TICK);
    }
    world.outcome()
}

/// The model that each node starts with.
fn assignment(setup: &Setup, requests: &[Request]) -> Vec<usize> {
    let mut models = Vec::from_iter((0..setup.nodes).map(|node| node % setup.models));
    if setup.policy == Policy::Fixed {
        assert!(setup.models <= setup.nodes, "a fixed assignment needs a node for each model");
        models.truncate(setup.models);
        while models.len() < setup.nodes {
            let count = |model| requests.iter().filter(|request| request.model == model).count();
            let per_node = |model: &usize| count(*model) / models.iter().filter(|other| *other == model).count();
            models.extend((0..setup.models).max_by_key(per_node));
        }
    }
    models
}

impl Node {
    /// Its `model` has been loaded in the time before the hour.
    fn new(setup: &Setup, model: usize) -> Self {
        let listed =
            (0..setup.models).map(|model| Listed { id: id(model), load: setup.load, is_always_resident: false });
        let mut residency = Residency::new(listed, usize::MAX);
        [Input::Preload(model), Input::Opened(model, Ok(()))]
            .into_iter()
            .for_each(|it| residency.handle(Duration::ZERO, it));
        residency.handle(setup.load, Input::Loaded(Ok(())));
        while residency.poll_action().is_some() {}
        Self { gpu: Gpu::default(), work: Work::None, swapping: 0.0, residency, model, used: 0.0, held: Vec::new() }
    }
}

impl World<'_> {
    fn clock(&self) -> Duration {
        self.setup.load + Duration::from_secs_f64(self.now)
    }

    fn is_idle(&self) -> bool {
        let is_idle = |node: &Node| node.gpu.requests() + node.held.len() + node.residency.waiting().count() == 0;
        self.unplaced.is_empty() && self.nodes.iter().all(is_idle)
    }

    fn advance(&mut self, now: f64) {
        self.nodes.iter_mut().for_each(|node| node.gpu.run(now, &self.setup.cost, &self.requests, &mut self.times));
        self.now = now;
    }

    fn tick(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.work(node));
        if self.setup.policy == Policy::Priced {
            let mut rows = Vec::new();
            for node in 0..self.nodes.len() {
                let pressure = self.nodes[node].gpu.pressure(&self.setup.cost);
                self.feed(node, Input::Tick(Outlook { occupancy: pressure.occupancy, ..Outlook::default() }));
                rows.push(Site {
                    id: InstanceId(node as u64),
                    row: self.nodes[node].residency.row(self.clock()),
                    pressure,
                });
            }
            let earlier = std::mem::replace(&mut self.rows[1], rows);
            self.rows[0] = if earlier.is_empty() { self.rows[1].clone() } else { earlier };
            self.market = Market::new(&self.rows[0]);
            (0..self.nodes.len()).for_each(|node| self.review(node));
        }
        while let Some(&(_, request)) = self.unplaced.front().filter(|(at, ..)| *at <= self.now) {
            self.unplaced.pop_front();
            self.place(request);
        }
    }

    fn work(&mut self, index: usize) {
        let (node, is_priced) = (&mut self.nodes[index], self.setup.policy == Policy::Priced);
        node.swapping += if matches!(node.work, Work::Unloading(_) | Work::Loading(_)) { TICK } else { 0.0 };
        match node.work {
            Work::Draining if node.gpu.requests() == 0 => node.work = Work::Unloading(self.now + UNLOAD),
            Work::Unloading(end) if end <= self.now && is_priced => {
                node.work = Work::None;
                self.feed(index, Input::Unloaded(Duration::from_secs_f64(UNLOAD + self.now - end)));
            }
            Work::Unloading(end) if end <= self.now => node.work = Work::Loading(end + self.setup.load.as_secs_f64()),
            Work::Loading(end) if end <= self.now => {
                (node.work, self.swaps) = (Work::None, self.swaps + 1);
                node.held.drain(..).for_each(|request| node.gpu.submit(request, &self.requests[request]));
                if is_priced {
                    self.feed(index, Input::Loaded(Ok(())));
                }
            }
            _ => {}
        }
    }

    fn feed(&mut self, index: usize, input: Input) {
        let (clock, node) = (self.clock(), &mut self.nodes[index]);
        node.residency.handle(clock, input);
        while let Some(action) = node.residency.poll_action() {
            match action {
                ResidencyAction::Admit(ticket) => {
                    assert!(node.work == Work::None && node.model == self.requests[ticket as usize].model);
                    node.gpu.submit(ticket as usize, &self.requests[ticket as usize]);
                    node.residency.handle(clock, Input::Release(ticket));
                }
                ResidencyAction::Refuse(_, refusal) => panic!("a request was refused: {refusal:?}"),
                ResidencyAction::Open(model) => node.residency.handle(clock, Input::Opened(model, Ok(()))),
                ResidencyAction::Close | ResidencyAction::Discard(_) => {}
                ResidencyAction::Unload => node.work = Work::Draining,
                ResidencyAction::Load(model) => {
                    assert_eq!(node.gpu.requests(), 0, "a swap has cut off a request");
                    (node.model, node.work) = (model, Work::Loading(self.now + self.setup.load.as_secs_f64()));
                }
            }
        }
    }

    fn place(&mut self, request: usize) {
        match self.setup.policy {
            Policy::Priced => self.place_by_price(request),
            Policy::Gateway | Policy::Fixed => self.place_centrally(request),
        }
    }

    /// The wait and the price of a request at a node, in ns.
    fn price(&self, request: usize, site: &Site) -> (f64, f64) {
        let model = id(self.requests[request].model);
        let LoadPrice { wait, others, .. } = self.market.price(site, model).expect("no node refuses a model");
        (wait * 1e9, (wait + others) * 1e9)
    }

    fn cheapest(&self, request: usize) -> &Site {
        let model = id(self.requests[request].model);
        // The timing model has no forecast, so instances with about the same wait share the requests equally.
        let rank = |(site, node): &(&Site, &Node)| {
            ((self.price(request, site).1 / 1e9) as i64, !site.row.expects(model), node.gpu.requests())
        };
        self.rows[0].iter().zip(&self.nodes).min_by_key(rank).expect("there is a node").0
    }

    fn place_by_price(&mut self, request: usize) {
        let (site, model) = (self.cheapest(request), self.requests[request].model);
        let (node, (wait, price)) = (site.id.0 as usize, self.price(request, site));
        self.credits[request] = (price - wait).min(0.0);
        self.feed(node, Input::Request(request as u64, residency::Request { model, tenant: 0, has_place: true }));
        // A node's reply has its status.
        self.rows[0][node].row = self.nodes[node].residency.row(self.clock());
    }

    /// Like a dispatcher, moves the oldest request of each turn if it would finish sooner elsewhere.
    fn review(&mut self, node: usize) {
        let mut waiting = Vec::from_iter(self.nodes[node].residency.waiting());
        waiting.dedup_by_key(|(_, model, _)| *model);
        for (ticket, model, _) in waiting {
            self.rows[0][node].row = self.nodes[node].residency.row(self.clock());
            let (request, site) = (ticket as usize, &self.rows[0][node]);
            let has_begun = self.market.price(site, id(model)).is_some_and(|price| price.has_begun);
            let (wait, price) = self.price(request, site);
            let here = (wait, price + if has_begun { 0.0 } else { self.credits[request] });
            if is_worth_a_move(here, self.price(request, self.cheapest(request)), self.moves[request]) {
                self.moves[request] += 1;
                self.feed(node, Input::Release(ticket));
                self.place_by_price(request);
            }
        }
    }

    /// The gateway knows every node's state without delay, and prefers to replace a model that has no requests.
    fn place_centrally(&mut self, request: usize) {
        let model = self.requests[request].model;
        if self.nodes.iter().all(|node| node.model != model) {
            let settled = self.nodes.iter_mut().filter(|node| node.work == Work::None);
            match settled.min_by_key(|node| (node.gpu.requests() > 0, node.used.to_bits())) {
                Some(node) => (node.model, node.work) = (model, Work::Draining),
                None => return self.unplaced.push_back((self.now + TICK, request)),
            }
        }
        let replicas = self.nodes.iter_mut().filter(|node| node.model == model);
        let node = replicas.min_by_key(|node| node.gpu.requests()).expect("a node has the model");
        node.used = self.now;
        match node.work {
            Work::None => node.gpu.submit(request, &self.requests[request]),
            _ => node.held.push(request),
        }
    }

    fn outcome(&self) -> Outcome {
        let quantiles = |value: fn(&Request, &Times) -> f64| {
            let mut values = Vec::from_iter(self.requests.iter().zip(&self.times).map(|(it, times)| value(it, times)));
            values.sort_by(f64::total_cmp);
            [0.9, 0.99, 1.0]
                .map(|q| values.get((values.len().saturating_sub(1) as f64 * q) as usize).copied().unwrap_or(0.0))
        };
        let between = |request: &Request, [first, last]: &Times| match last.is_finite() {
            true => (last - first) / f64::from(request.output - 1),
            false => f64::INFINITY,
        };
        Outcome {
            first_token: quantiles(|request, [first, _]| first - request.at),
            between_tokens: quantiles(between)[0],
            swaps: self.swaps,
            swapping: self.nodes.iter().map(|node| node.swapping / self.now).fold(0.0, f64::max),
        }
    }
}
