//! A cell's latencies by arithmetic: one queue for each model, whose steps take what its [`CostModel`] says.
//!
//! It has no rBlocks, loans or preemptions, and one instance stands for all. A pipeline counts as one instance for each
//! of the batches that it has in flight.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use distkv_schedule::interface::SchedulerConfig;
use serde::Serialize;

use super::load::Request;
use super::sized::SizedCell;
use super::{Cell, ModelProfile};
use crate::bracket::Bracket;
use crate::capacity::Objectives;
use crate::cost::CostModel;
use crate::nodes::max_sequences;

/// A run has the whole load. It repeats to last this many seconds, or until an instance has had this many requests.
const SECONDS: f64 = 600.0;
const REQUESTS: f64 = 10_000.0;
/// See [`for_run_of`].
const MAX_BACKLOG: f64 = 0.05;
/// The most steps that are taken to be equal.
const MAX_STRIDE: u64 = 64;
/// Of a capacity, as a ratio.
const PRECISION: f64 = 1.015;

/// What a cell runs out of first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    /// Steps get too long for the time per token.
    StepTime,
    /// Prompts wait for KV memory, for a place in the batch, or for each other.
    Memory,
    BatchSize,
    Compute,
}

/// The p90s of a model, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Percentiles {
    pub first_token_s: f64,
    pub per_token_s: f64,
}

pub(super) struct Outcome {
    pub latencies: Vec<Percentiles>,
    /// The parts of the time in which a prompt waited for memory, and for a place in the batch.
    blocked: [f64; 2],
    /// The seconds in which requests arrived, unless the run had a window.
    seconds: Option<f64>,
}

/// In a short run, an overload does not show unless the queue may hold only a small part of it.
pub(super) fn for_run_of(seconds: f64, objectives: Objectives) -> Objectives {
    Objectives { ttft: objectives.ttft.min(Duration::from_secs_f64(seconds * MAX_BACKLOG)), ..objectives }
}

impl Outcome {
    fn is_slow(&self, objectives: Objectives) -> bool {
        self.latencies.iter().any(|it| it.per_token_s > objectives.inter_token.as_secs_f64())
    }

    pub fn meets(&self, objectives: Objectives) -> bool {
        let objectives =
            self.seconds.filter(|it| *it < SECONDS / 2.0).map_or(objectives, |it| for_run_of(it, objectives));
        !self.is_slow(objectives) && self.latencies.iter().all(|it| it.first_token_s <= objectives.ttft.as_secs_f64())
    }

    pub fn limit(&self, objectives: Objectives) -> Limit {
        match self.blocked {
            _ if self.is_slow(objectives) => Limit::StepTime,
            [memory, batch] if memory > batch.max(0.02) => Limit::Memory,
            [_, batch] if batch > 0.02 => Limit::BatchSize,
            _ => Limit::Compute,
        }
    }
}

/// One model's requests on the instance.
struct Queue<'a> {
    cost: &'a CostModel,
    /// The size of its KV memory, and the bytes in use.
    pool: u64,
    held: u64,
    /// The first is next. It may not have arrived yet.
    waiting: VecDeque<Request>,
    /// The computed tokens of that prompt, once it has its memory.
    computed: Option<u32>,
    /// The step that ends each decoding request, and its index in `started`.
    decoding: BinaryHeap<Reverse<(u64, usize)>>,
    /// With the time of the first token.
    started: Vec<(Request, f64)>,
    steps: u64,
    /// The sum of the decoding requests' contexts.
    keys: u64,
    per_token: Vec<f64>,
}

impl Queue<'_> {
    /// Why the next prompt cannot be computed at `now`; `None` if it can.
    fn obstacle(&self, now: f64) -> Option<Option<Limit>> {
        let Some(next) = self.waiting.front().filter(|next| next.at <= now) else { return Some(None) };
        match self.computed {
            None if self.decoding.len() >= max_sequences(self.cost.ranks as usize) => Some(Some(Limit::BatchSize)),
            None if self.held > 0 && self.held + next.bytes(self.cost) > self.pool => Some(Some(Limit::Memory)),
            _ => None,
        }
    }

    fn attention_ns(&self, rows: usize, context: u32) -> f64 {
        let context = context.max(1);
        self.cost.attention_ns(rows, self.cost.selected(context.into(), context)) + self.cost.indexer_ns(rows, context)
    }

    /// The seconds of a step with this many rows of prompts, apart from their attention.
    fn step_s(&self, prompt_rows: usize) -> f64 {
        let rows = self.decoding.len();
        if rows + prompt_rows == 0 {
            return 0.0;
        }
        let attention_ns = rows as f64 * self.attention_ns(1, (self.keys / rows.max(1) as u64) as u32);
        (self.cost.rows_ns(rows + prompt_rows) + self.cost.logits_ns(rows) + attention_ns) / 1e9
    }

    /// Runs a step with as much of the prompts as it can take, and returns when it ends.
    fn step(&mut self, now: f64) -> f64 {
        let mut rows = 0;
        let mut attention_ns = 0.0;
        let first = self.started.len();
        while rows < SchedulerConfig::GPU.chunk_rows && self.obstacle(now).is_none() {
            let next = self.waiting[0];
            self.held += if self.computed.is_none() { next.bytes(self.cost) } else { 0 };
            let from = self.computed.unwrap_or(next.cached);
            let count = (next.prompt - from).min((SchedulerConfig::GPU.chunk_rows - rows) as u32);
            rows += count as usize;
            attention_ns += self.attention_ns(count as usize, from + count / 2);
            self.computed = Some(from + count).filter(|end| *end < next.prompt);
            if self.computed.is_none() {
                self.started.extend(self.waiting.pop_front().map(|request| (request, now)));
            }
        }
        let end = now + self.step_s(rows) + attention_ns / 1e9;
        self.advance(1, end);
        for (index, (request, first_token)) in self.started.iter_mut().enumerate().skip(first) {
            *first_token = end;
            self.keys = self.keys + u64::from(request.prompt) + 1;
            self.decoding.push(Reverse((self.steps + u64::from(request.output) - 1, index)));
        }
        self.advance(0, end);
        end
    }

    /// Counts `steps` that end at `now`.
    fn advance(&mut self, steps: u64, now: f64) {
        self.steps += steps;
        self.keys += steps * self.decoding.len() as u64;
        while let Some(&Reverse((_, index))) = self.decoding.peek().filter(|first| first.0.0 <= self.steps) {
            let (request, first_token) = self.started[index];
            self.decoding.pop();
            self.keys -= u64::from(request.prompt) + u64::from(request.output);
            self.held -= request.bytes(self.cost);
            self.per_token.extend((request.output > 1).then(|| (now - first_token) / f64::from(request.output - 1)));
        }
    }

    fn percentiles(self) -> Percentiles {
        let p90 = |mut values: Vec<f64>| match (values.len() * 9).div_ceil(10).checked_sub(1) {
            Some(at) => *values.select_nth_unstable_by(at, f64::total_cmp).1,
            None => 0.0,
        };
        let first_token_s = p90(self.started.iter().map(|(request, first_token)| first_token - request.at).collect());
        Percentiles { first_token_s, per_token_s: p90(self.per_token) }
    }
}

fn costs<'a>(models: &'a [ModelProfile], cell: &'a Cell) -> impl Iterator<Item = (&'a ModelProfile, &'a CostModel)> {
    cell.models().iter().map(|model| (&models[*model], &models[*model].variants[cell.instances().0].cost))
}

/// The batches that the cell has in flight.
fn batches(models: &[ModelProfile], cell: &Cell) -> usize {
    cell.instances().1 * costs(models, cell).next().map_or(1, |(_, cost)| cost.stages as usize)
}

/// Replays the load at `speed` times its rate: only the seconds of `window`, if that is given.
pub(super) fn run(
    SizedCell { models, cell, pools, .. }: &SizedCell<'_>,
    window: Option<&Range<f64>>,
    speed: f64,
) -> Outcome {
    let batches = batches(models, cell);
    let first = &models[cell.models()[0]];
    let requests_s = costs(models, cell).map(|(model, _)| model.load.requests_s()).sum::<f64>() / batches as f64;
    let whole =
        0.0..first.load.span * ((speed * SECONDS).min(REQUESTS / requests_s) / first.load.span).round().max(1.0);
    // The models of a group borrow too little from each other to count on it.
    let queue = |((model, cost), pool): ((&ModelProfile, _), &u64)| {
        let pool = pool / (batches / cell.instances().1) as u64;
        let requests = model.load.numbers(window.unwrap_or(&whole)).step_by(batches).map(|at| model.load.request(at));
        let waiting = requests.map(|request| Request { at: request.at / speed, ..request }).collect();
        Queue {
            cost,
            pool,
            held: 0,
            waiting,
            computed: None,
            decoding: Default::default(),
            started: Default::default(),
            steps: 0,
            keys: 0,
            per_token: Default::default(),
        }
    };
    let mut queues = Vec::from_iter(costs(models, cell).zip(pools).map(queue));
    let start = window.map_or(0.0, |it| it.start / speed);
    let mut now = start;
    let mut blocked = [0.0; 2];
    while queues.iter().any(|queue| !queue.waiting.is_empty() || !queue.decoding.is_empty()) {
        let began = now;
        let meets = |obstacle| queues.iter().any(|queue| queue.obstacle(now) == obstacle);
        let is_blocked = [Limit::Memory, Limit::BatchSize].map(|limit| meets(Some(Some(limit))));
        now = if meets(None) {
            queues.iter_mut().fold(now, |now, queue| queue.step(now))
        } else {
            decode(&mut queues, now)
        };
        blocked = std::array::from_fn(|at| blocked[at] + if is_blocked[at] { now - began } else { 0.0 });
    }
    let latencies = queues.into_iter().map(Queue::percentiles).collect();
    Outcome {
        latencies,
        blocked: blocked.map(|seconds| seconds / (now - start)),
        seconds: window.is_none().then_some(whole.end / speed),
    }
}

/// Runs the steps until a request arrives or ends, and returns the time after them.
fn decode(queues: &mut [Queue<'_>], now: f64) -> f64 {
    let arrivals = queues.iter().filter_map(|queue| queue.waiting.front()).map(|next| next.at);
    let arrival = arrivals.filter(|at| *at > now).fold(f64::INFINITY, f64::min);
    let left = queues.iter().filter_map(|queue| queue.decoding.peek().map(|first| first.0.0 - queue.steps)).min();
    let Some(left) = left else { return arrival };
    let round_s: f64 = queues.iter().map(|queue| queue.step_s(0)).sum();
    let steps = (((arrival - now) / round_s).ceil() as u64).clamp(1, left.min(MAX_STRIDE));
    let end = now + steps as f64 * round_s;
    queues.iter_mut().for_each(|queue| queue.advance(steps, end));
    end
}

/// The speed at which the requests' own work takes all of the cell's time.
pub(super) fn ceiling(models: &[ModelProfile], cell: &Cell) -> f64 {
    let busy = |(model, cost): (&ModelProfile, &CostModel)| {
        let work_ns =
            |it: &Request| cost.work_ns(it.prompt, it.prompt + it.output) - cost.work_ns(it.prompt, it.cached);
        model.load.requests().iter().map(work_ns).sum::<f64>() / 1e9 / model.load.span
    };
    batches(models, cell) as f64 / costs(models, cell).map(busy).sum::<f64>()
}

/// The highest speed at which a [`run`] meets the objectives, or 0.
pub(super) fn capacity(sized: &SizedCell<'_>, window: Option<&Range<f64>>, objectives: Objectives) -> f64 {
    // A window may be quieter than the whole, and its queue may grow until it ends.
    let ceiling = ceiling(sized.models, &sized.cell) * if window.is_some() { 2.0 } else { 1.0 };
    let mut bracket = Bracket::below(ceiling, PRECISION);
    while let Some(speed) = bracket.next_speed() {
        bracket.record(run(sized, window, speed).meets(objectives));
    }
    bracket.passed
}
