//! Lets the ranks of a node swap models together. Their first group only carries the leader's orders, and each load
//! forms another, so that a load that fails ends no process. A fixed model takes the first group itself.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use distkv_command::serve::{ModelWords, ServeOptions};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::{NodeConfig, await_release, parallel};
use distkv_engine::parallel::formation::{Assignment, Listeners};
use distkv_engine::parallel::{Ending, Group, Patience, Watch};
use serde::{Deserialize, Serialize};

use crate::setup::{self};

/// How long the leader waits for a rank that has yet to notice that its model has gone. One that is still loading
/// cannot be interrupted.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1800);

/// The group of a load. An error fails only that load, which another rank may have given up while this one was connecting.
type Connected = Result<Group, Ending>;

pub struct NodeRanks {
    orders: Mutex<Option<Group>>,
    watch: Watch,
    is_fixed: bool,
    /// What a rank needs to open the transports of a further group.
    config: (NodeConfig, Rank, DeviceName),
}

/// What all ranks of a load agree on.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct AgreedLoad {
    /// The model's index among those that the node has started with, if it is one of them.
    pub index: Option<usize>,
    /// Otherwise this describes it.
    pub words: ModelWords,
    /// The number of host tiers that the node keeps.
    pub host_tiers: usize,
    pub has_only_weights: bool,
}

impl AgreedLoad {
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

impl NodeRanks {
    /// `config` is for the transports between the ranks.
    pub fn new(first: Group, config: NodeConfig, rank: Rank, options: &ServeOptions) -> Self {
        let watch = first.watch().clone();
        let config = (config, rank, options.engine.device);
        Self { watch, orders: Mutex::new(Some(first)), is_fixed: !options.can_unload(), config }
    }

    /// Ends if a rank is lost.
    pub fn watch(&self) -> &Watch {
        &self.watch
    }

    pub fn lead(&self, load: AgreedLoad) -> Result<Group> {
        Ok(self.regroup(load)?.1?)
    }

    /// Waits for the leader's next load.
    pub fn follow(&self) -> Result<(AgreedLoad, Connected)> {
        self.regroup(AgreedLoad { index: Some(0), host_tiers: 1, ..AgreedLoad::default() })
    }

    /// Only the leader's `load` counts, unless the model is fixed.
    fn regroup(&self, load: AgreedLoad) -> Result<(AgreedLoad, Connected)> {
        if let Some(first) = self.orders().take_if(|_| self.is_fixed) {
            return Ok((load, Ok(first)));
        }
        let (load, listeners, assignment) = self.agree(load)?;
        let tuning = &self.config.0.tuning;
        Ok((load, Group::connect(listeners, assignment, Patience::new(tuning.lost_after + tuning.suspicion))))
    }

    /// Returns the leader's `load`, and what this rank needs to connect its group.
    fn agree(&self, load: AgreedLoad) -> Result<(AgreedLoad, Listeners, Assignment)> {
        let orders = self.orders();
        let (config, rank, device) = &self.config;
        let orders = orders.as_ref().ok_or_else(|| anyhow!("the ranks have stopped"))?;
        let (load, instance) = orders.agree((), |_| Ok((load, rand::random())))?;
        let (listeners, member) =
            parallel::listen(config, rank, orders.layout, *device).map_err(|error| self.watch.fail(error))?;
        let members = orders.agree(member, Ok)?;
        let index = orders.index;
        let assignment = Assignment { instance, instances: 1, members, index, ..Assignment::default() };
        Ok((load, listeners, assignment))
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
pub fn release(ranks: Option<&NodeRanks>) -> Result<()> {
    let Some(ranks) = ranks else { return Ok(await_release()?) };
    await_release().map_err(|error| ranks.watch.fail(error))?;
    let all = || ranks.orders().as_ref().map_or(Ok(()), |orders| orders.agree((), |_| Ok(())));
    Ok(ranks.watch.within(Some(RELEASE_TIMEOUT), "unloading a model", all)?)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use distkv_command::args::options::FabricOptions;
    use distkv_model::share::Layout;

    use super::*;

    fn two_ranks() -> [NodeRanks; 2] {
        let fabric = FabricOptions { is_private: true, ..FabricOptions::default() };
        let config = &fabric.node((Ipv4Addr::LOCALHOST, 0).into(), 0.0, 1, false).unwrap();
        let ranks = [0, 1].map(|rank| {
            let rank = Rank { rank, size: 2, local_rank: rank, local_size: 2, master: None, job: None };
            (parallel::listen(config, &rank, Layout { tensor: 1, pipeline: 2 }, DeviceName::Cpu).unwrap(), rank)
        });
        let members = Vec::from_iter(ranks.iter().map(|((_, member), _)| member.clone()));
        let connect = |((listeners, _), rank): (_, Rank)| {
            let members = members.clone();
            let index = rank.rank as usize;
            let assignment = Assignment { instance: 1, instances: 1, members, index, ..Assignment::default() };
            let first = Group::connect(listeners, assignment, Patience::new(Duration::from_secs(60))).unwrap();
            let watch = first.watch().clone();
            let config = (config.clone(), rank, DeviceName::Cpu);
            NodeRanks { watch, orders: Mutex::new(Some(first)), is_fixed: false, config }
        };
        std::thread::scope(|scope| ranks.map(|rank| scope.spawn(|| connect(rank))).map(|it| it.join().unwrap()))
    }

    #[test]
    fn a_load_that_the_leader_gives_up_while_a_follower_connects_ends_no_rank() {
        let [leader, follower] = two_ranks();
        let load = |host_tiers| AgreedLoad { host_tiers, ..AgreedLoad::default() };
        std::thread::scope(|scope| {
            let following = scope.spawn(|| {
                [(); 2].map(|()| {
                    let (load, group) = follower.follow().unwrap();
                    let is_connected = group.is_ok_and(|group| group.agree((), |_| Ok(())).is_ok());
                    release(Some(&follower)).unwrap();
                    (load.host_tiers, is_connected)
                })
            });
            drop(leader.agree(load(1)).unwrap());
            release(Some(&leader)).unwrap();
            let group = leader.lead(load(2)).unwrap();
            group.agree((), |_| Ok(())).unwrap();
            release(Some(&leader)).unwrap();
            assert_eq!(following.join().unwrap(), [(1, false), (2, true)]);
        });
    }
}
