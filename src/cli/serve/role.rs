//! What a process is in its job: a node of the cluster, or a follower in a node's instance.

use std::process::ExitCode;
use std::sync::Arc;

use distkv_engine::node::rank::Rank;
use distkv_engine::parallel::Ending;

use super::instance::{self, Children, Instance};
use super::{Args, follower};

/// Must outlive the node, because the ranks that this process has started end with it.
pub struct Role {
    pub rank: Option<Rank>,
    /// The number of nodes in the job.
    pub nodes: usize,
    /// Set if the instance has several ranks, until the node starts.
    pub(super) instance: Option<Instance>,
    is_follower: bool,
    _children: Children,
}

impl Role {
    /// With tensor or pipeline parallelism, returns when the instance has formed.
    pub fn form(args: &Args) -> anyhow::Result<Self> {
        let rank = super::rank()?;
        let nodes = rank.as_ref().map_or(1, |rank| rank.size as usize);
        let alone = Self { rank, nodes, instance: None, is_follower: false, _children: Children::default() };
        if !args.parallel.has_several_ranks() {
            return Ok(alone);
        }
        let (instance, _children) = match Instance::form(args, alone.rank.clone()) {
            // The leader prints the reason.
            Err(error) if error.is::<Ending>() && instance::coordinator().is_some() => {
                return Ok(Self { is_follower: true, ..alone });
            }
            formed => formed?,
        };
        let (rank, nodes, is_follower) = (Some(instance.rank.clone()), instance.count, !instance.group.is_leader());
        Ok(Self { rank, nodes, instance: Some(instance), is_follower, _children })
    }

    pub fn is_follower(&self) -> bool {
        self.is_follower
    }

    /// Runs a follower until its instance has ended.
    pub fn follow(self, models: Arc<[Args]>) -> anyhow::Result<ExitCode> {
        self.instance.map_or(Ok(ExitCode::FAILURE), |instance| follower::run(models, instance))
    }
}
