//! The thread that measures latency and bandwidth to each new creditor, and retries paths that failed. It has its own
//! transports because an engine in the middle of a step would poll for replies too late.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_cluster::control::controller::Input;
use distkv_cluster::control::row::{LinkRow, PoolRow, Row};
use distkv_cluster::lane::error::LaneError;
use distkv_fabric::Address;
use distkv_kv::rblock::{InstanceId, NodeId};

use super::ClusterView;
use super::control_loop::{NodeCommand, NodeLink};
use super::identity::machine_tag;
use super::transports::Transports;
use crate::attention::fallback::{Cause, Fallback};
use crate::attention::paths::{PathEntry, PathTable};
use crate::attention::probe::{PathCost, measure};

/// Time limit for measuring latency and bandwidth to one memory lender over one transport.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The least time between checks for new creditors.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a node has measured, by the creditor's process, whether that is a host tier, and the transport. All the instances
/// of two nodes have the same paths, so each is measured once.
#[derive(Clone, Default)]
pub(super) struct NodePaths(Arc<Mutex<BTreeMap<PathKey, PathCost>>>);

type PathKey = (NodeId, bool, &'static str);

impl NodePaths {
    /// Failures are not shared. The paths to processes that are not `up` are forgotten.
    fn get_or_measure(
        &self,
        key: PathKey,
        is_up: impl Fn(NodeId) -> bool,
        measure: impl FnOnce() -> Result<PathCost, LaneError>,
    ) -> Result<PathCost, LaneError> {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lock().retain(|(process, ..), _| is_up(*process));
        let known = lock().get(&key).copied();
        known.map_or_else(|| measure().inspect(|cost| _ = lock().insert(key, *cost)), Ok)
    }
}

/// State of the measuring thread.
pub(super) struct PathProber<F> {
    /// Receives the measured latency and bandwidth per creditor and transport.
    pub table: PathTable,
    pub of_node: NodePaths,
    pub view: ClusterView,
    pub host: u64,
    /// Reports the price of the path to each creditor to the control loop.
    pub link: NodeLink,
    /// Opens the transports; called when the first creditor appears.
    pub open: F,
    /// Set this and unpark the thread to stop it.
    pub stop: Arc<AtomicBool>,
}

impl<F: FnOnce() -> Transports + Send + 'static> PathProber<F> {
    pub fn start(self) -> std::io::Result<JoinHandle<()>> {
        std::thread::Builder::new().name("paths".into()).spawn(move || self.run())
    }

    fn run(self) {
        let Self { table, of_node, view, host, link, open, stop } = self;
        let mut open = Some(open);
        let mut transports = Transports::new();
        let start = Instant::now();
        let machine = machine_tag().map(Address);
        let mut published = BTreeMap::new();
        while !stop.load(Ordering::Acquire) {
            for row in changed_prices(&mut published, &table.prices()) {
                link.send(NodeCommand::Input(Input::LaneMeasured(row)));
            }
            let Some((creditor, addresses)) = table.next_due(creditors(&view, host), start.elapsed()) else {
                std::thread::park_timeout(POLL_INTERVAL);
                if !stop.load(Ordering::Acquire) {
                    view.park_until_published();
                }
                continue;
            };
            transports.extend(open.take().into_iter().flat_map(|open| open()));
            let known = table.paths(creditor);
            let process_of = |node| view.read(|_, ledger| ledger.node(node).map(Row::process));
            let process = process_of(creditor.node()).unwrap_or(creditor.node());
            let mut paths = Vec::new();
            for transport in &mut transports {
                let name = transport.name();
                let fits = |address: &&Address| address.0.split_once("://").is_some_and(|(scheme, _)| scheme == name);
                let Some(address) = addresses.iter().find(fits) else { continue };
                let before = known.iter().find(|path| path.transport == name).and_then(|path| path.cost.clone().ok());
                let key = (process, creditor.is_host_tier(), name);
                let is_up = |node| process_of(node).is_some();
                let measure = || measure(&mut **transport, address, PROBE_TIMEOUT, &stop);
                let cost = before.map_or_else(|| of_node.get_or_measure(key, is_up, measure), Ok);
                tracing::debug!(%creditor, transport = name, ?cost, "measured a path");
                paths.push(PathEntry { transport: name, cost });
            }
            let has_shm = transports.iter().any(|transport| transport.name() == "shm");
            let is_on_this_machine = machine.as_ref().is_some_and(|machine| addresses.contains(machine));
            if has_shm && is_on_this_machine && !paths.iter().any(|path| path.transport == "shm") {
                table.report(creditor, Fallback::new(Cause::NoSharedMemory, format!("instance {creditor}")));
            }
            // A transport without an active port is on standby, which is normal.
            let is_up = |name| transports.iter().any(|transport| transport.name() == name && transport.is_up());
            for (name, error) in bypassed(&known, &paths).filter(|(name, _)| is_up(*name)) {
                table.report(
                    creditor,
                    Fallback::new(Cause::NotConnected(name), format!("instance {creditor}: {error}")),
                );
            }
            table.set_paths(creditor, paths, start.elapsed());
        }
    }
}

/// The rows for the `prices` that differ by more than a fifth from the `published` ones, which it updates. Smaller
/// changes are noise, and each one would be gossiped.
fn changed_prices(
    published: &mut BTreeMap<InstanceId, PathCost>,
    prices: &BTreeMap<InstanceId, PathCost>,
) -> Vec<LinkRow> {
    published.retain(|creditor, _| prices.contains_key(creditor));
    let changed = |(&peer, cost): (&InstanceId, &PathCost)| {
        let is_close = |old: &PathCost| {
            old.bytes_per_s == cost.bytes_per_s && old.exchange.abs_diff(cost.exchange) <= old.exchange / 5
        };
        if published.get(&peer).is_some_and(is_close) {
            return None;
        }
        published.insert(peer, *cost);
        Some(LinkRow { peer, rtt_us: (cost.exchange.as_micros() as u32).max(1), mb_s: (cost.bytes_per_s / 1e6) as u32 })
    };
    prices.iter().filter_map(changed).collect()
}

/// The transports that are preferred to the first working one in `paths` but failed, with their errors. A timeout
/// can come from a busy peer, so it counts only if the transport has also failed in the `previous` measurement.
fn bypassed<'a>(
    previous: &'a [PathEntry],
    paths: &'a [PathEntry],
) -> impl Iterator<Item = (&'static str, &'a LaneError)> {
    let preferred = &paths[..paths.iter().position(|path| path.cost.is_ok()).unwrap_or(0)];
    let failed_before = |name| previous.iter().any(|path| path.transport == name && path.cost.is_err());
    let repeated = preferred.iter().filter(move |path| path.has_failed() || failed_before(path.transport));
    repeated.filter_map(|path| Some((path.transport, path.cost.as_ref().err()?)))
}

/// The pools that this instance can borrow from, each with its listen addresses that are reachable from this host.
fn creditors(view: &ClusterView, host: u64) -> Vec<(InstanceId, Vec<Address>)> {
    let addresses = |pool: &PoolRow<'_>| {
        let here = pool.owner.profile.host == host;
        pool.addresses.iter().filter(|address| here || !address.starts_with("shm://")).cloned().map(Address).collect()
    };
    view.read(|own, ledger| {
        let pools = ledger.pools_for(own).filter(|pool| !pool.addresses.is_empty());
        pools.map(|pool| (pool.id, addresses(&pool))).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_to_a_node_is_measured_until_it_works_and_again_after_its_absence() {
        let paths = NodePaths::default();
        let cost = PathCost { exchange: Duration::from_micros(9), bytes_per_s: 1e9 };
        let mut count = 0;
        for (works, is_up, expected) in [(false, true, 1), (true, true, 2), (true, true, 2), (true, false, 3)] {
            let measure = || {
                count += 1;
                works.then_some(cost).ok_or(LaneError::TimedOut("a probe"))
            };
            assert_eq!(paths.get_or_measure((NodeId(1), false, "tcp"), |_| is_up, measure).is_ok(), works);
            assert_eq!(count, expected);
        }
    }

    #[test]
    fn a_price_is_published_again_when_it_has_changed_by_more_than_noise() {
        let mut published = BTreeMap::new();
        let changed = [100, 115, 125, 120].map(|us| {
            let cost = PathCost { exchange: Duration::from_micros(us), bytes_per_s: 1e9 };
            changed_prices(&mut published, &[(InstanceId(1), cost)].into()).pop().map(|row| row.rtt_us)
        });
        assert_eq!(changed, [Some(100), None, Some(125), None]);
    }

    #[test]
    fn a_transport_is_bypassed_if_it_fails_twice_and_a_slower_one_works() {
        let paths = |works: [bool; 3]| -> Vec<_> {
            let cost = PathCost { exchange: Duration::from_micros(9), bytes_per_s: 1e9 };
            let path = |(transport, works)| PathEntry {
                transport,
                cost: if works { Ok(cost) } else { Err(LaneError::TimedOut("a probe")) },
            };
            ["shm", "verbs", "tcp"].into_iter().zip(works).map(path).collect()
        };
        let names =
            |previous: &[PathEntry], now| bypassed(previous, &paths(now)).map(|(name, _)| name).collect::<Vec<_>>();
        let all_down = paths([false; 3]);
        assert_eq!(names(&all_down, [false, false, true]), ["shm", "verbs"]);
        assert!(names(&[], [false, false, true]).is_empty(), "the first timeout");
        let mut refused = paths([true; 3]).split_off(1);
        refused[0].cost = Err(LaneError::io("no common rail"));
        assert_eq!(bypassed(&[], &refused).count(), 1);
        assert!(names(&all_down, [true, false, true]).is_empty(), "a faster transport works");
        assert!(names(&all_down, [false; 3]).is_empty(), "the peer is gone");
    }
}
