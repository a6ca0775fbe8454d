//! What a pooled cluster is compared with, on the same hardware.

use distkv_schedule::interface::SharePrompts;

use super::config::{Config, Routing};
use super::router::Policy;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Baseline {
    /// Isolated instances with least-loaded dispatch.
    Isolated,
    /// Isolated instances with round-robin dispatch.
    RoundRobin,
    /// Isolated instances that one central queue feeds.
    Central,
    /// One tensor-parallel instance.
    Static,
    /// Isolated instances that cache only in GPU memory, behind a cache-aware router.
    Router(Policy),
    /// Like `Router`, but the instances keep their host and disk tiers.
    RouterHost(Policy),
    /// Like `Router`, but the memory of all host tiers forms one store, as in Mooncake. Every instance writes its new
    /// blocks through to it and loads from it. There is one copy of each block, and no metadata service to wait for.
    SharedStore(Policy),
    /// The cluster, which only routes requests: no KV leaves an instance.
    RoutingOnly,
    /// The cluster, which routes requests and fetches cached blocks.
    NoLending,
    /// The cluster without cooperative prefill.
    NoHelpers,
}

impl Config {
    /// The same requests on a baseline.
    pub fn baseline(&self, baseline: Baseline) -> Self {
        let (mode, routing) = match baseline {
            Baseline::Isolated => ("isolated", Routing::LeastLoaded),
            Baseline::RoundRobin => ("round-robin", Routing::RoundRobin),
            Baseline::Central => ("central", Routing::Central),
            Baseline::Static => ("static", Routing::LeastLoaded),
            Baseline::Router(policy) => ("router", Routing::Router(policy)),
            Baseline::RouterHost(policy) => ("router-host", Routing::Router(policy)),
            Baseline::SharedStore(policy) => ("shared-store", Routing::Router(policy)),
            Baseline::RoutingOnly => ("routing-only", Routing::Pooled),
            Baseline::NoLending => ("no-lending", Routing::Pooled),
            Baseline::NoHelpers => ("no-helpers", Routing::Pooled),
        };
        let mut config = Self { mode: mode.into(), routing, ..self.clone() };
        let setup = &mut config.setup;
        let n = self.instances;
        setup.schedule.share_prompts = SharePrompts::Off;
        if baseline != Baseline::NoHelpers {
            // A host tier is then only a cache: a request running from it would block its instance for many minutes.
            setup.lend = 0.0;
            config.neighbors.iter_mut().for_each(|neighbor| neighbor.setup.lend = 0.0);
        }
        match baseline {
            Baseline::Router(_) => (setup.host_blocks, setup.disk_blocks) = (0, 0),
            Baseline::SharedStore(_) => {
                // The store takes the place of the disk tier. Its blocks cross the bus, and the network if there is one.
                let cost = &mut setup.cost;
                let link = if n > cost.host_instances as usize { cost.link_bytes_s } else { f64::INFINITY };
                cost.disk_bytes_s = cost.bus_bytes_s.min(link);
                config.store_blocks = setup.host_blocks.saturating_mul(n as u32);
                setup.host_blocks = 0;
                setup.disk_blocks = 0;
            }
            Baseline::RoutingOnly => config.shares_cache = false,
            Baseline::Static => {
                config.instances = 1;
                config.devices = Some((setup.cost.clone(), n));
                setup.cost = setup.cost.tensor_parallel(n as u32);
                setup.host_blocks = setup.host_blocks.saturating_mul(n as u32);
                setup.disk_blocks = setup.disk_blocks.saturating_mul(n as u32);
                setup.schedule = setup.schedule.sized(setup.schedule.chunk_rows, setup.schedule.max_sequences * n);
                config.stages.clear();
                // Any fault would take down the whole tensor-parallel group.
                config.faults.clear();
            }
            _ => {}
        }
        config
    }
}
