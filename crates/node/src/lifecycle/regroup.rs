//! Lets the ranks of a node swap models together. Their first group only carries the leader's orders, and each load
//! forms another, so that a load that fails ends no process. A fixed model takes the first group itself.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use distkv_command::serve::{ModelWords, ServeOptions};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::{NodeConfig, await_release, parallel};
use distkv_engine::parallel::formation::Assignment;
use distkv_engine::parallel::{Ending, Group, Patience, Watch};
use serde::{Deserialize, Serialize};

use crate::setup::{self};

/// How long the leader waits for a rank that has yet to notice that its model has gone. One that is still loading
/// cannot be interrupted.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1800);

/// The group of a load. An error fails only that load, which another rank may have given up while this one was connecting.
type Connected = Result<Group, Ending>;

pub struct Ranks {
    orders: Mutex<Option<Group>>,
    watch: Watch,
    is_fixed: bool,
    /// What a rank needs to open the transports of a further group.
    config: (NodeConfig, Rank, DeviceName),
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
    /// A follower's options, given those for the `models` that it has started with.
    pub fn options(&self, models: &[ServeOptions]) -> Result<ServeOptions> {
        Ok(match self.index {
            Some(index) => self.adapt(models.get(index).context("it knows fewer models than its leader")?),
            None => self.adapt(&models[0].with_words(self.words.clone())?),
        })
    }

    pub fn adapt(&self, options: &ServeOptions) -> ServeOptions {
        if self.has_only_weights { setup::with_only_weights(options) } else { options.clone() }
    }
}

impl Ranks {
    /// `config` is for the transports between the ranks.
    pub fn new(first: Group, config: NodeConfig, rank: Rank, options: &ServeOptions) -> Self {
        let (watch, config) = (first.watch().clone(), (config, rank, options.engine.device));
        Self { watch, orders: Mutex::new(Some(first)), is_fixed: !options.can_unload(), config }
    }

    /// Ends if a rank is lost.
    pub fn watch(&self) -> &Watch {
        &self.watch
    }

    pub fn lead(&self, load: Load) -> Result<Group> {
        Ok(self.regroup(load)?.1?)
    }

    /// Waits for the leader's next load.
    pub fn follow(&self) -> Result<(Load, Connected)> {
        self.regroup(Load { index: Some(0), host_tiers: 1, ..Load::default() })
    }

    /// Only the leader's `load` counts, unless the model is fixed.
    fn regroup(&self, load: Load) -> Result<(Load, Connected)> {
        if let Some(first) = self.orders().take_if(|_| self.is_fixed) {
            return Ok((load, Ok(first)));
        }
        let (orders, (config, rank, device)) = (self.orders(), &self.config);
        let orders = orders.as_ref().ok_or_else(|| anyhow!("the ranks have stopped"))?;
        let (load, instance) = orders.agree((), |_| Ok((load, rand::random())))?;
        let (listeners, member) =
            parallel::listen(config, rank, orders.layout, *device).map_err(|error| self.watch.fail(error))?;
        let members = orders.agree(member, Ok)?;
        let (index, silence) = (orders.index, config.tuning.lost_after + config.tuning.suspicion);
        let assignment = Assignment { instance, instances: 1, members, index, seed: None, loaders: Vec::new() };
        Ok((load, Group::connect(listeners, assignment, Patience::new(silence))))
    }

    /// Tells the other ranks to exit, and waits for that message to leave unless a load holds their group.
    pub fn stop(&self) {
        // The instance of a fixed model tells them itself, or they must see that it has failed.
        if !self.is_fixed {
            self.watch.stop();
        }
        if let Ok(mut orders) = self.orders.try_lock() {
            drop(orders.take());
        }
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
