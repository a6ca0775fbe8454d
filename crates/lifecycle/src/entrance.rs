//! What a node opens before it loads a model, and how it joins its cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use distkv_command::join::Bootstrap;
use distkv_engine::node::weights::Loaders;
use distkv_engine::node::{Node, NodeConfig, host};
use distkv_server::{LoadProgress, Server};
use tokio::runtime::Runtime;

use crate::formation::Formation;
use crate::regroup::Ranks;
use crate::{Options, Role, Settings, loaders};

/// A node that joins nobody may be the restarted first node of a cluster. It waits this long for its former peers, which
/// contact it every 2 s, before it serves the weights and adapters on its command line.
const FORMER_PEERS_DELAY: Duration = Duration::from_secs(3);
/// A node that takes updates waits until it has heard from all members, since any of them may have some. After this time
/// it says so.
const MEMBERS_PATIENCE: Duration = Duration::from_secs(3);

/// What a node is started for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Server,
    /// Rank 0 of `distkv batch`. Unless it is given an HTTP address, it takes any port and serves only other nodes.
    Batch,
    /// The same for the other ranks. They take requests before they have joined, because rank 0 may see all of them before
    /// they see each other, and would then skip one for a while.
    BatchRunner,
}

pub struct Entrance {
    pub bootstrap: Bootstrap,
    pub config: NodeConfig,
    pub ranks: Option<Arc<Ranks>>,
    /// For the first load, which the ranks of a job may share.
    pub loaders: Option<Loaders>,
    /// It answers with `progress` until it is opened.
    pub server: Server,
    pub url: String,
    pub progress: Arc<LoadProgress>,
    pub is_for_peers: bool,
    /// To print once the server is open.
    pub notes: Vec<String>,
}

impl Entrance {
    pub fn open(options: &impl Options, runtime: &Runtime, role: &mut Role, purpose: Purpose) -> Result<Self> {
        host::raise_file_limit();
        let (settings, rank) = (options.settings(), role.rank.as_ref());
        let (mut bootstrap, ranks, mut loaders) = match role.formation.take() {
            Some(Formation { bootstrap, group, loaders, config, rank, .. }) => {
                (bootstrap, Some(Arc::new(Ranks::new(group, config, rank, &settings))), loaders)
            }
            None => (settings.join.bootstrap(rank, &settings.fabric.cluster)?, None, None),
        };
        let is_for_peers = purpose != Purpose::Server && !settings.has_http_address;
        // Bind before loading the model: a port in use fails at once, and probes see the progress.
        let (listener, url) = runtime.block_on(options.listen(rank, is_for_peers.then(|| bootstrap.listen.ip())))?;
        let (address, progress) = (listener.address(), Arc::new(LoadProgress::default()));
        // All ranks have the same options, so one speaks for them.
        let speaks = !is_for_peers && rank.is_none_or(|rank| rank.rank == 0);
        let notes = if speaks { options.access_notes(address)? } else { Vec::new() };
        let server = runtime.block_on(async { Server::loading(listener, progress.clone(), settings.origins.to_vec()) });
        tracing::info!(address = address.map(tracing::field::display), "accepting connections");

        if let (Some(rank), None) = (rank, &ranks) {
            loaders = loaders::meet(&settings, rank, &mut bootstrap);
        }
        let config = options.node_config(rank, &bootstrap, address, &url)?;
        Ok(Self { bootstrap, config, ranks, loaders, server, url, progress, is_for_peers, notes })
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
    pub fn new(bootstrap: Bootstrap, settings: &Settings, node: &Node, nodes: usize, takes_updates: bool) -> Self {
        let joins = bootstrap.join.iter().any(|address| node.control_address() != format!("tcp://{address}"));
        Self { bootstrap, min_members: settings.min_members.unwrap_or(joins.into()).max(nodes - 1), takes_updates }
    }

    pub async fn join(mut self, node: &Node) -> Result<()> {
        // Nobody knows a port that the system has just chosen.
        let (may_be_known, started) = (self.takes_updates && self.bootstrap.listen.port() != 0, Instant::now());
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
