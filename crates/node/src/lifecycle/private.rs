//! The nodes of a command that runs a model in its own process. They have no lifecycle, and no other node can join them.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use distkv_command::args::options::FabricOptions;
use distkv_command::serve::ServeOptions;
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::{Instance, NodeConfig};
use distkv_engine::qualify::SOLO_FEATURES;
use distkv_model::load::ModelFiles;

use super::report;
use crate::peer::Membership;
use crate::setup::{self, description};
use crate::{LoadedModel, Node, Outline, PackedDescription, Residence};

/// How long the nodes of an in-process cluster wait for each other. Only a hang reaches it.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct PrivateCluster {
    /// The one that runs the requests.
    pub instance: Instance,
    pub load_time: Duration,
    lenders: Vec<Instance>,
}

impl PrivateCluster {
    /// Starts this many `nodes`, each with a pool of `kv_bytes`, or else with all that a GPU has left. Returns the one that
    /// takes requests, once the others lend to it.
    pub fn start(
        options: &ServeOptions,
        files: &ModelFiles,
        nodes: usize,
        kv_bytes: Option<usize>,
    ) -> Result<(Self, Node)> {
        let fabric = FabricOptions { is_private: true, ..options.fabric.clone() };
        let mut config = fabric.node((Ipv4Addr::LOCALHOST, 0).into(), 1.0, 1, false)?;
        // The nodes of one process cannot die separately, so a silent one is only waiting for a core.
        config.tuning.suspicion = config.tuning.suspicion.max(NODE_TIMEOUT);
        config.tuning.lost_after = config.tuning.lost_after.max(NODE_TIMEOUT);
        let engine = |config: &NodeConfig| {
            let mut parts = options.engine.model_parts(files, kv_bytes, options.engine.threads())?;
            if nodes == 1 {
                parts.gpu.request.limit_to(SOLO_FEATURES);
            }
            anyhow::Ok(Instance::engine(config, parts)?)
        };
        let lender = |_| match options.engine.device {
            DeviceName::Cpu => Ok(Instance::lender(&config, kv_bytes.unwrap_or(0))?),
            // Only a node that runs the model can lend GPU memory, because it must compute attention on that GPU.
            DeviceName::Cuda(_) => engine(&config),
        };
        let lenders = (1..nodes).map(lender).collect::<Result<Vec<_>>>()?;
        config.join = lenders.iter().map(|it| it.control_address().to_string()).collect();
        config.lend = 0.0;
        let loading = Instant::now();
        let instance = engine(&config)?;
        let load_time = loading.elapsed();
        await_members(&instance, lenders.len())?;
        let node = node_around(&instance, options, files)?;
        Ok((Self { instance, load_time, lenders }, node))
    }

    pub fn stop(self) {
        self.instance.stop();
        self.lenders.into_iter().for_each(Instance::stop);
    }
}

fn node_around(instance: &Instance, options: &ServeOptions, files: &ModelFiles) -> Result<Node> {
    let images = setup::images(files).filter(|_| instance.vision().is_some());
    let own = description::own_model(options, files)?;
    let parts = description::parts(options, files, images)?;
    let (engine, identity) = instance.handle().cloned().zip(instance.identity()).context("it has no engine")?;
    let outline =
        Outline { max_len: parts.settings.max_len, takes_images: parts.images.is_some(), ..Outline::default() };
    let packed = PackedDescription { outline, ..PackedDescription::default() };
    let ready = Arc::new(AtomicBool::new(true));
    let monitor = report::monitor(instance.into(), Some(&own.names[0]));
    let loaded = LoadedModel {
        id: instance.id(),
        model: 0,
        engine,
        identity,
        description: parts.build(),
        packed: packed.clone(),
        vision: instance.vision().cloned(),
        updates: None,
        monitor: monitor.clone(),
        ready: ready.clone(),
        discovers_until: Instant::now(),
        activity: Default::default(),
    };
    let directory = instance.node().directory().clone();
    let is_batch_invariant = own.is_batch_invariant;
    let member = Membership { directory, places_locally: true, is_batch_invariant, ..Membership::default() };
    let residence = Residence::of_loaded(&member, Some(&own.names[0]));
    Ok(Node::new(member, residence, vec![(own, packed)], monitor, ready).with_instance(loaded))
}

/// Waits until `count` other members are up and the engine knows what they lend. Until then it would reject a long prompt.
fn await_members(node: &Instance, count: usize) -> anyhow::Result<()> {
    let view = node.view();
    let deadline = Instant::now() + NODE_TIMEOUT;
    while view.members() < count || !view.covers_lendable_memory(&node.stats()) {
        if Instant::now() > deadline {
            bail!("the memory of the cluster's {count} other node(s) was not available within {NODE_TIMEOUT:?}");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}
