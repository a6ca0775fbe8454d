//! Lets the ranks of a node swap models together. Their first group only carries the leader's orders, and each load
//! forms another, so that a load that fails ends no process.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::parent::await_release;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::{NodeConfig, parallel};
use distkv_engine::parallel::formation::Assignment;
use distkv_engine::parallel::{Group, Watch};
use serde::{Deserialize, Serialize};

use super::Args;
use super::instance::Instance;
use crate::cli::vllm::ModelWords;

/// The stack of a thread that loads a model is as large as the main thread's.
pub const STACK_BYTES: usize = 8 << 20;
/// How long the leader waits for a rank that has yet to notice that its model has gone. One that is still loading
/// cannot be interrupted.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1800);

/// What a rank needs to open the transports of a further group.
pub struct RankConfig(NodeConfig, Rank, DeviceName);

pub struct Ranks {
    orders: Mutex<Option<Group>>,
    watch: Watch,
    config: RankConfig,
}

/// What all ranks of a load agree on.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Load {
    /// The model's index among those that the node has started with, if it is one of them.
    pub index: Option<usize>,
    /// Otherwise this describes it.
    pub words: ModelWords,
    /// The number of host tiers that the node keeps.
    pub host_tiers: usize,
    pub has_only_weights: bool,
}

impl Load {
    /// A follower's arguments, given those for the `models` that it has started with.
    pub fn args(&self, models: &[Args]) -> Result<Args> {
        Ok(match self.index {
            Some(index) => self.adapt(models.get(index).context("it knows fewer models than its leader")?),
            None => self.adapt(&crate::cli::parse_entry(models[0].source.line_for(self.words.clone()))?),
        })
    }

    pub fn adapt(&self, args: &Args) -> Args {
        if self.has_only_weights { args.with_only_weights() } else { args.clone() }
    }
}

impl Ranks {
    pub fn config(args: &Args, instance: &Instance) -> RankConfig {
        RankConfig(instance.config.clone(), instance.rank.clone(), args.engine.device)
    }

    pub fn new(orders: Group, config: RankConfig) -> Self {
        Self { watch: orders.watch().clone(), orders: Mutex::new(Some(orders)), config }
    }

    /// Ends if a rank is lost.
    pub fn watch(&self) -> &Watch {
        &self.watch
    }

    pub fn lead(&self, load: Load) -> Result<Group> {
        Ok(self.regroup(load)?.1)
    }

    /// Waits for the leader's next load.
    pub fn follow(&self) -> Result<(Load, Group)> {
        self.regroup(Load::default())
    }

    /// Only the leader's `load` counts.
    fn regroup(&self, load: Load) -> Result<(Load, Group)> {
        let (orders, RankConfig(config, rank, device)) = (self.orders(), &self.config);
        let orders = orders.as_ref().ok_or_else(|| anyhow!("the ranks have stopped"))?;
        let (load, instance) = orders.agree((), |_| Ok((load, rand::random())))?;
        let (listeners, member) =
            parallel::listen(config, rank, orders.layout, *device).map_err(|error| self.watch.fail(error))?;
        let members = orders.agree(member, Ok)?;
        let (index, silence) = (orders.index, config.tuning.lost_after + config.tuning.suspicion);
        let assignment = Assignment { instance, instances: 1, members, index, seed: None, loaders: Vec::new() };
        Ok((load, Group::connect(listeners, assignment, silence).map_err(|error| self.watch.fail(error))?))
    }

    /// Tells the other ranks to exit, and waits for that message to leave unless a load holds their group.
    pub fn stop(&self) {
        self.watch.stop();
        self.orders.try_lock().into_iter().for_each(|mut orders| drop(orders.take()));
    }

    fn orders(&self) -> MutexGuard<'_, Option<Group>> {
        self.orders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns when this process and all other `ranks` have freed their devices. Each rank calls it after each load's group
/// has ended.
pub fn release(ranks: Option<&Ranks>) -> Result<()> {
    let Some(ranks) = ranks else { return Ok(await_release()?) };
    await_release().map_err(|error| ranks.watch.fail(error))?;
    let all = || ranks.orders().as_ref().map_or(Ok(()), |orders| orders.agree((), |_| Ok(())));
    Ok(ranks.watch.within(Some(RELEASE_TIMEOUT), "unloading a model", all)?)
}
