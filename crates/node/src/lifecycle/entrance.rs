//! What a node opens before it loads a model, and how it joins its cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use distkv_command::join::Bootstrap;
use distkv_command::serve::ServeOptions;
use distkv_engine::node::NodeControl;
use distkv_engine::node::weights::Loaders;
use tokio::signal::unix::Signal;

use super::formation::Formation;
use super::job_drain::JobLink;
use super::regroup::NodeRanks;
use super::{ProcessRole, list};
use crate::LoadProgress;

/// A node that joins nobody may be the restarted first node of a cluster. It waits this long for its former peers, which
/// contact it every 2 s, before it serves the weights and adapters on its command line.
const FORMER_PEERS_DELAY: Duration = Duration::from_secs(3);
/// A node that takes updates waits until it has heard from all members, since any of them may have some. After this time
/// it says so.
const MEMBERS_PATIENCE: Duration = Duration::from_secs(3);

/// What a node is started for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    Server,
    /// Rank 0 of `distkv batch`. Unless it is given an HTTP address, it takes any port and serves only other nodes.
    Batch,
    /// The same for the other ranks. They take requests before they have joined, because rank 0 may see all of them before
    /// they see each other, and would then skip one for a while.
    BatchRunner,
}

/// What a node has before its server is bound.
pub struct Entrance {
    pub(super) duty: Duty,
    pub(super) hangups: Option<Signal>,
    pub bootstrap: Bootstrap,
    pub(super) ranks: Option<Arc<NodeRanks>>,
    /// For the first load, which the ranks of a job may share.
    pub(super) loaders: Option<Loaders>,
    pub(super) link: Option<JobLink>,
    pub progress: Arc<LoadProgress>,
}

impl Entrance {
    /// Call it in a runtime. `role` must not be a follower's.
    pub fn open(options: &ServeOptions, role: &mut ProcessRole, duty: Duty) -> Result<Self> {
        let hangups = list::watch(options)?;
        let own = || options.join.bootstrap(None, &options.fabric.cluster);
        let bootstrap = role.bootstrap.take().map_or_else(own, Ok)?;
        let of_instance =
            |Formation { group, config, rank, .. }| Arc::new(NodeRanks::new(group, config, rank, options));
        Ok(Self {
            duty,
            hangups,
            bootstrap,
            ranks: role.formation.take().map(of_instance),
            loaders: role.loaders.take(),
            link: role.link.take(),
            progress: Arc::default(),
        })
    }
}

/// How a node finds its cluster.
pub struct Joining {
    bootstrap: Bootstrap,
    /// The number of other nodes to wait for.
    min_members: usize,
    takes_updates: bool,
}

impl Joining {
    /// For a `node` in a job of this many `nodes`.
    pub fn new(
        bootstrap: Bootstrap,
        options: &ServeOptions,
        node: &NodeControl,
        nodes: usize,
        takes_updates: bool,
    ) -> Self {
        let joins = bootstrap.join.iter().any(|address| node.control_address() != format!("tcp://{address}"));
        Self { bootstrap, min_members: options.min_members.unwrap_or(joins.into()).max(nodes - 1), takes_updates }
    }

    pub async fn join(mut self, node: &NodeControl) -> Result<()> {
        // Nobody knows a port that the system has just chosen.
        let may_be_known = self.takes_updates && self.bootstrap.listen.port() != 0;
        let started = Instant::now();
        self.bootstrap.wait_for_members(node, self.min_members).await?;
        while may_be_known && node.view().members() == 0 && started.elapsed() < FORMER_PEERS_DELAY {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let mut warning = Some(Instant::now() + MEMBERS_PATIENCE);
        while self.takes_updates && node.view().members() > 0 && !node.view().knows_all_members() {
            if warning.take_if(|due| *due < Instant::now()).is_some() {
                tracing::warn!("waiting to hear from all members, which may have newer adapters and weights");
            }
            node.ask_for_members();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}
