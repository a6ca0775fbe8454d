//! An instance reduced to its timing: continuous batching with chunked prefill, and neither a cache nor loans.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use distkv_cluster::control::perf::PerfModel;
use distkv_cluster::control::row::Backlog;
use distkv_cluster::policy::routing::Load;
use distkv_cluster::residency::price::Pressure;

use super::traffic::Request;
use crate::cost::CostModel;

const MAX_SEQUENCES: usize = 256;
const CHUNK_TOKENS: u32 = 2048;

/// When a request got its first and its last token.
pub type Times = [f64; 2];

#[derive(Default)]
pub struct Gpu {
    /// The end of the latest step.
    clock: f64,
    steps: u64,
    waiting: VecDeque<usize>,
    /// With the number of prompt tokens that have been computed.
    prefilling: VecDeque<(usize, u32)>,
    /// By their last step.
    decoding: BinaryHeap<Reverse<(u64, usize)>>,
    /// The context of the decoding requests, and the memory that all admitted ones will need, in tokens.
    keys: u64,
    reserved: u64,
    prefill_rows: u64,
}

impl Gpu {
    pub fn requests(&self) -> usize {
        self.waiting.len() + self.prefilling.len() + self.decoding.len()
    }

    /// Call [`run`](Self::run) up to the request's time first.
    pub fn submit(&mut self, id: usize, request: &Request) {
        self.waiting.push_back(id);
        self.prefill_rows += u64::from(request.prompt);
    }

    /// Starts steps until `now`.
    pub fn run(&mut self, now: f64, cost: &CostModel, requests: &[Request], times: &mut [Times]) {
        while self.clock < now && self.requests() > 0 {
            self.step(cost, requests, times);
        }
        self.clock = self.clock.max(now);
    }

    fn step(&mut self, cost: &CostModel, requests: &[Request], times: &mut [Times]) {
        let tokens = |id: usize| u64::from(requests[id].prompt + requests[id].output);
        let capacity = u64::from(cost.blocks) * u64::from(cost.block_tokens);
        while self.prefilling.len() + self.decoding.len() < MAX_SEQUENCES
            && let Some(&id) = self.waiting.front().filter(|id| self.reserved + tokens(**id) <= capacity)
        {
            self.waiting.pop_front();
            self.reserved += tokens(id);
            self.prefilling.push_back((id, 0));
        }
        let (batch, mut budget, mut ns) = (self.decoding.len(), CHUNK_TOKENS, cost.attention_ns(1, self.keys));
        for (id, done) in &mut self.prefilling {
            let rows = budget.min(requests[*id].prompt - *done);
            if rows == 0 {
                break;
            }
            ns += cost.attention_ns(rows as usize, u64::from(*done + rows / 2));
            (*done, budget) = (*done + rows, budget - rows);
        }
        let rows = (CHUNK_TOKENS - budget) as usize;
        self.clock += (ns + cost.rows_ns(batch + rows) + cost.logits_ns(batch)) / 1e9;
        (self.steps, self.keys) = (self.steps + 1, self.keys + batch as u64);
        self.prefill_rows -= rows as u64;
        while let Some(&(id, done)) = self.prefilling.front().filter(|(id, done)| *done == requests[*id].prompt) {
            self.prefilling.pop_front();
            times[id][0] = self.clock;
            self.keys += u64::from(done) + 1;
            self.decoding.push(Reverse((self.steps + u64::from(requests[id].output) - 1, id)));
        }
        while let Some(&Reverse((_, id))) = self.decoding.peek().filter(|Reverse((last, _))| *last <= self.steps) {
            self.decoding.pop();
            times[id][1] = self.clock;
            (self.keys, self.reserved) = (self.keys - tokens(id), self.reserved - tokens(id));
        }
    }

    /// What a node derives from the instance's ledger row.
    pub fn pressure(&self, cost: &CostModel) -> Pressure {
        let perf = PerfModel { fixed_ns: cost.fixed_ns as f32, row_ns: cost.row_ns as f32, key_ns: cost.key_ns as f32 };
        let load = Load {
            total: cost.blocks,
            free: cost.blocks - (self.reserved / u64::from(cost.block_tokens)) as u32,
            running: (self.prefilling.len() + self.decoding.len()) as u32,
            waiting: self.waiting.len() as u32,
            backlog: Backlog {
                prefill_rows: self.prefill_rows,
                keys: self.keys,
                prefill: Some(perf),
                ..Backlog::default()
            },
            ..Load::default()
        };
        Pressure::new(&load, Some(perf))
    }
}
