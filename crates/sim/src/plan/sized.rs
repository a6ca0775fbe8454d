//! A cell with its KV memory: how a group's models divide their GPU, and the nodes that the simulator runs for a cell.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::time::Duration;

use distkv_cluster::control::residency_row::Room;

use super::{Cell, Load, MAX_RESIDENT, ModelProfile, Sharing, estimate};
use crate::capacity::Objectives;
use crate::config::{Config, Setup};
use crate::groups::Resident;
use crate::nodes::FLOOR_TOKENS;

/// The models' demands for memory are compared at this part of the cell's arithmetic ceiling, which is near its capacity.
const TYPICAL_SHARE: f64 = 0.5;
/// The models of a group are resident before the first request.
const LOAD: Duration = Duration::from_millis(1);
/// Larger than in a real node, which makes a run faster.
const BLOCK_TOKENS: u32 = 128;

#[derive(Clone)]
pub(super) struct SizedCell<'a> {
    pub models: &'a [ModelProfile],
    pub cell: Cell,
    /// The bytes of KV memory that each of its models has in one instance.
    pub pools: Vec<u64>,
    /// A node divides its memory like this by itself.
    pub is_default: bool,
}

/// The bytes with which nine in ten requests find memory at once. `per_token` is in seconds of the unscaled load.
fn demand(model: &ModelProfile, per_token: f64) -> f64 {
    let cost = &model.variants[0].cost;
    let mut ends = BinaryHeap::new();
    let mut held = 0;
    let mut seen = Vec::from_iter(model.load.requests().iter().map(|request| {
        while let Some(&Reverse((_, bytes))) =
            ends.peek().filter(|first: &&Reverse<(u64, u64)>| first.0.0 <= request.ms())
        {
            ends.pop();
            held -= bytes;
        }
        ends.push(Reverse((request.ms() + (1e3 * per_token * f64::from(request.output)) as u64, request.bytes(cost))));
        held += request.bytes(cost);
        held
    }));
    let at = seen.len() * 9 / 10;
    *seen.select_nth_unstable(at).1 as f64
}

/// Divides `total` in proportion to `demands`, but gives each at least its `least`, which sum to at most `total`.
fn divide(total: u64, demands: &[f64], least: &[u64]) -> Vec<u64> {
    let mut order = Vec::from_iter(0..demands.len());
    order.sort_by(|a, b| (demands[*a] / least[*a] as f64).total_cmp(&(demands[*b] / least[*b] as f64)));
    let mut pools = least.to_vec();
    let mut left = total as f64;
    let mut wanted = demands.iter().sum::<f64>();
    for at in order {
        pools[at] = least[at].max((left * demands[at] / wanted) as u64);
        left -= pools[at] as f64;
        wanted -= demands[at];
    }
    pools
}

impl<'a> SizedCell<'a> {
    /// `None` if a group's models do not fit on their GPU, or may not share one.
    pub fn new(models: &'a [ModelProfile], cell: &Cell, objectives: Objectives, sharing: Sharing) -> Option<Self> {
        let members = Vec::from_iter(cell.models().iter().map(|model| &models[*model]));
        let others = members[1..].iter().map(|model| model.resident_bytes()).sum();
        let total = members[0].variants[cell.instances().0].pool_bytes().checked_sub(others)?;
        let with = |pools, is_default| Some(Self { models, cell: cell.clone(), pools, is_default });
        if members.len() == 1 {
            return with(vec![total], true);
        } else if members.len() > MAX_RESIDENT || sharing == Sharing::WholeGpus {
            return None;
        }
        // Separate engines have no lanes, but each has a process of its own.
        let further = match sharing {
            Sharing::Pooled => members.iter().map(|model| model.overheads.lanes_in_group).sum(),
            _ => members[1..].iter().map(|model| model.overheads.context).sum(),
        };
        let total = (total + members[0].overheads.lanes_alone).checked_sub(further)?;
        let of = |tokens: fn(&ModelProfile) -> u32| {
            let bytes = |model: &&ModelProfile| {
                let cost = &model.variants[0].cost;
                u64::from(tokens(model).next_multiple_of(BLOCK_TOKENS) + BLOCK_TOKENS) * cost.token_bytes
                    + cost.state_bytes
            };
            Vec::from_iter(members.iter().map(bytes))
        };
        let floors = of(|_| FLOOR_TOKENS);
        let longest = of(|model| model.load.longest.max(FLOOR_TOKENS));
        let borrowed = longest.iter().zip(&floors).map(|(longest, floor)| longest - floor).max()?;
        let surplus = total.checked_sub(floors.iter().sum())? / members.len() as u64;
        let default = Vec::from_iter(floors.iter().map(|floor| floor + surplus));
        let least = match longest.iter().sum::<u64>() <= total {
            true => longest,
            false if sharing == Sharing::Pooled && floors.iter().sum::<u64>() + borrowed <= total => floors,
            false => return None,
        };
        let per_token = objectives.inter_token.as_secs_f64() * TYPICAL_SHARE * estimate::ceiling(models, cell);
        let demands = Vec::from_iter(members.iter().map(|model| demand(model, per_token)));
        let is_enough = (0..members.len()).all(|at| default[at] >= least[at].max(demands[at] as u64));
        with(if is_enough { default } else { divide(total, &demands, &least) }, is_enough)
    }

    /// The `--kv-memory` of each model. The one with the largest pool has none, and takes what the others leave.
    pub fn given_pools(&self) -> Vec<Option<u64>> {
        let largest = (0..self.pools.len()).max_by_key(|at| self.pools[*at]);
        self.pools
            .iter()
            .zip(0..)
            .map(|(pool, at)| (!self.is_default && Some(at) != largest).then_some(*pool))
            .collect()
    }

    /// Its nodes, with the requests that `load` gives each model in `window`, at `speed` times their rate.
    pub fn cluster<'b>(&self, load: impl Fn(usize) -> &'b Load, window: &Range<f64>, speed: f64) -> Config {
        let (variant, instances) = self.cell.instances();
        let first = &self.models[self.cell.models()[0]];
        let cost = |model: &ModelProfile| model.variants[variant].cost.with_block_tokens(BLOCK_TOKENS);
        let tensor = cost(first).ranks;
        let setup = Setup::of_ranks(cost(first), tensor as usize);
        let mut config = Config { tensor, ..Config::new(1, instances, setup, Vec::new()) };
        if let Cell::Group(group) = &self.cell {
            let bytes =
                group.iter().zip(&self.pools).map(|(model, pool)| self.models[*model].resident_bytes() + pool).sum();
            let resident = |(model, pool): (&usize, Option<u64>)| {
                let elastic =
                    Resident::elastic(&cost(&self.models[*model]), self.models[*model].resident_bytes(), LOAD);
                pool.into_iter().fold(elastic, Resident::with_pool)
            };
            let residents = group.iter().zip(self.given_pools()).map(resident).collect();
            config.instances = 0;
            config.add_resident_nodes(1, Room { max_resident: group.len() as u8, bytes }, residents);
        }
        for (name, model) in self.cell.models().iter().enumerate() {
            config.add_named_jobs(name, load(*model).jobs(window, speed));
        }
        config
    }
}
