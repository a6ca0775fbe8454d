//! The I/O side of the prefix cache: the disk tier, and the cache service, which copies blocks between tiers and nodes.
//!
//! The service has its own threads and connections, so neither steps nor attention queries wait for it:
//!
//! - One `worker` per transport fetches blocks from peers (`fetch`) and serves their requests (`serve`).
//! - The workers also carry the KV and the messages of a `ring`.
//! - Copy threads move blocks between pools and `staging` buffers, while the workers transfer the next ones.
//! - The `write_back` thread demotes blocks to the host tier and offers them to peers.
//!
//! A peer writes only to a staging ring, never to a pool. Blocks are served without references and validated
//! afterwards, so the service keeps no memory from a request, apart from the destinations of transfers in progress.

mod connections;
pub mod cooperative;
pub mod disk;
mod fetch;
mod pinned;
mod serve;
mod staging;
#[cfg(test)]
mod tests;
pub mod wire;
mod worker;
mod write_back;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_fabric::{Address, Transport};
use serde::{Deserialize, Serialize};

use self::disk::{DiskTier, Pools};
use self::fetch::{Part, Progress};
pub use self::pinned::pin_host_tier;
use self::staging::{CopyThreads, Supply};
use self::worker::{Command, Mailbox, Task, Work, Worker};
use crate::control::directory::Directory;
use crate::kv::rblock::InstanceId;
use crate::kv::tiers::{Load, Loaded, Source};
use crate::prefix::write_back::Intake;

/// How long a transport that failed to reach a peer is tried last.
const PENALTY: Duration = Duration::from_secs(30);

pub struct CacheParts {
    pub instance: InstanceId,
    /// Listening transports for the service alone; several of one kind use different adapters, and share long loads.
    /// Without any, no blocks are shared.
    pub transports: Vec<Box<dyn Transport>>,
    /// Returns the main pool and then the host tier. Empty or changing on a node without a model.
    pub pools: Pools,
    pub disk: Option<Arc<DiskTier>>,
    pub directory: Directory,
    /// The fraction of each pool that may be lent.
    pub lend: f64,
    /// A connection attempt or a transfer fails after this long without progress.
    pub deadline: Duration,
}

/// Counters of a cache service since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferStats {
    /// Blocks that peers have asked for, including misses.
    pub requested_blocks: u64,
    /// KV sent to peers, for their loads and turns, and for this node's offers.
    pub served_bytes: u64,
    /// KV received for this node's loads and turns.
    pub fetched_bytes: u64,
    /// KV received for peers' offers.
    pub accepted_bytes: u64,
    /// KV copied from the main pool to the host tier.
    pub demoted_bytes: u64,
    /// Connections that could not be established, timed out, broke during a fetch or violated the protocol.
    pub failed_connections: u64,
}

#[derive(Default)]
struct Counters {
    requested_blocks: AtomicU64,
    served_bytes: AtomicU64,
    fetched_bytes: AtomicU64,
    accepted_bytes: AtomicU64,
    demoted_bytes: AtomicU64,
    failed_connections: AtomicU64,
}

fn add(counter: &AtomicU64, amount: usize) {
    counter.fetch_add(amount as u64, Relaxed);
}

fn count(found: &[bool]) -> usize {
    found.iter().filter(|&&found| found).count()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The state that the service's threads share.
struct Shared {
    instance: InstanceId,
    pools: Pools,
    disk: Option<Arc<DiskTier>>,
    directory: Directory,
    deadline: Duration,
    intake: Mutex<Intake>,
    workers: Vec<Mailbox>,
    copies: CopyThreads,
    staging: Arc<Supply>,
    /// When a worker's connection to a peer last failed.
    failures: Mutex<BTreeMap<(InstanceId, usize), Instant>>,
    member: cooperative::Member,
    counters: Counters,
}

impl Shared {
    fn cleared_at(&self) -> u64 {
        self.directory.read().ledger.get(self.instance).map_or(0, |row| row.cleared_at)
    }

    /// Hands `work` to the worker with the best transport to `peer`. Work that is dropped reports its failure.
    fn submit(&self, peer: InstanceId, work: Work) {
        let (routes, _) = self.routes(peer);
        self.forward(Task { peer, routes, work });
    }

    /// Divides a load among the adapters of the best transport to `peer`.
    fn submit_load(&self, peer: InstanceId, progress: Arc<Progress>) {
        let (mut routes, adapters) = self.routes(peer);
        for part in Part::split(progress, adapters) {
            self.forward(Task { peer, routes: routes.clone(), work: Work::Fetch(part) });
            routes.make_contiguous()[..adapters].rotate_left(adapters.min(1));
        }
    }

    /// Hands a task to the worker of its next route.
    fn forward(&self, mut task: Task) {
        if let Some((worker, address)) = task.routes.pop_front() {
            self.workers[worker].post(Command::Start(address, task));
        }
    }

    /// The peer's addresses that this node can reach, each with its worker, in order of preference. Also returns how
    /// many leading routes are equally good: adapters of one transport that have not failed recently.
    fn routes(&self, peer: InstanceId) -> (VecDeque<(usize, Address)>, usize) {
        let contents = self.directory.read();
        let Some(row) = contents.ledger.get(peer) else { return Default::default() };
        let same_host = contents.ledger.get(self.instance).is_some_and(|own| own.profile.host == row.profile.host);
        // The n-th adapter here talks to the peer's n-th.
        let mut unused: Vec<usize> = (0..self.workers.len()).collect();
        let route = |address: &String| {
            let (scheme, _) = address.split_once("://").filter(|&(scheme, _)| same_host || scheme != "shm")?;
            let at = unused.iter().position(|&worker| self.workers[worker].transport == scheme)?;
            Some((unused.remove(at), Address(address.clone())))
        };
        let mut routes: Vec<_> = row.profile.cache.iter().filter_map(route).collect();
        let mut failures = lock(&self.failures);
        failures.retain(|_, time| time.elapsed() < PENALTY);
        let class =
            |&(worker, _): &(usize, _)| (failures.get(&(peer, worker)).copied(), self.workers[worker].transport);
        routes.sort_by_key(|route| class(route).0);
        let equal = routes.iter().take_while(|route| class(route) == class(&routes[0])).count();
        (routes.into(), equal)
    }
}

/// The handle of a node's cache service. Clones share the service, which stops when the last one is dropped.
#[derive(Clone)]
pub struct CacheService(Arc<Running>);

struct Running {
    shared: Arc<Shared>,
    addresses: Vec<Address>,
    write_back: write_back::Handle,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl CacheService {
    pub fn start(parts: CacheParts) -> io::Result<Self> {
        let CacheParts { instance, transports, pools, disk, directory, lend, deadline } = parts;
        let mailbox = |transport: &dyn Transport| {
            let (commands, receiver) = mpsc::channel();
            (Mailbox { transport: transport.name(), commands, waker: transport.waker() }, receiver)
        };
        let (workers, receivers): (Vec<_>, Vec<_>) = transports.iter().map(|transport| mailbox(&**transport)).unzip();
        let (copies, threads) = CopyThreads::start(!transports.is_empty())?;
        let staging = Supply::new(pools().first().map(Arc::as_ref), transports.len());
        let shared = Arc::new(Shared {
            instance,
            pools,
            disk,
            directory,
            deadline,
            intake: Mutex::new(Intake::new(lend)),
            workers,
            copies,
            staging,
            failures: Mutex::default(),
            member: cooperative::Member::default(),
            counters: Counters::default(),
        });
        let addresses = transports.iter().map(|transport| transport.address()).collect();
        let (write_back, driver) = write_back::driver(shared.clone());
        let running = Running { shared, addresses, write_back, threads: Mutex::new(threads) };
        running.spawn("cache-write".into(), move || driver.run())?;
        for (index, (transport, commands)) in transports.into_iter().zip(receivers).enumerate() {
            let name = format!("cache-{}", transport.name());
            let worker = Worker::new(running.shared.clone(), index, transport);
            running.spawn(name, move || worker.run(&commands))?;
        }
        Ok(Self(Arc::new(running)))
    }

    /// The transports' addresses, for [`Profile::cache`](crate::control::row::Profile::cache).
    pub fn addresses(&self) -> &[Address] {
        &self.0.addresses
    }

    /// Copies blocks from a peer or the disk into the main pool. `done` is called exactly once, whatever fails: on
    /// another thread or, if the source is unknown or the service has stopped, on the caller's. It must not block.
    ///
    /// # Panics
    ///
    /// For [`Source::Host`]. The engine copies those blocks itself, overlapped with its step.
    pub fn load(&self, load: Load, done: Box<dyn FnOnce(Loaded) + Send>) {
        let (shared, ticket) = (&self.0.shared, load.ticket);
        match (load.source, &shared.disk, (shared.pools)().into_iter().next()) {
            (Source::Host, ..) => panic!("the cache service does not load from the host tier"),
            (Source::Disk, Some(disk), _) => disk.load(load, done),
            (Source::Peer(peer), _, Some(pool)) => {
                let (owner, block_bytes) = (shared.clone(), pool.shape().block_bytes());
                let report = move |found: Vec<bool>| {
                    add(&owner.counters.fetched_bytes, count(&found) * block_bytes);
                    done(Loaded { ticket, found });
                };
                shared.submit_load(peer.owner(), Progress::new(shared, pool, load.blocks, Box::new(report)));
            }
            _ => done(Loaded { ticket, found: vec![false; load.blocks.len()] }),
        }
    }

    /// Starts handing all cached blocks on to peers that have capacity, most recently used first.
    pub fn drain(&self) {
        self.0.write_back.drain();
    }

    /// True after [`drain`](Self::drain) while there is nothing more that a peer would take.
    pub fn is_drained(&self) -> bool {
        self.0.write_back.is_drained()
    }

    pub fn stats(&self) -> TransferStats {
        let counters = &self.0.shared.counters;
        TransferStats {
            requested_blocks: counters.requested_blocks.load(Relaxed),
            served_bytes: counters.served_bytes.load(Relaxed),
            fetched_bytes: counters.fetched_bytes.load(Relaxed),
            accepted_bytes: counters.accepted_bytes.load(Relaxed),
            demoted_bytes: counters.demoted_bytes.load(Relaxed),
            failed_connections: counters.failed_connections.load(Relaxed),
        }
    }

    /// Completes the loads from peers with what has arrived, closes all connections and joins the threads. The disk
    /// tier keeps running.
    pub fn stop(&self) {
        self.0.stop();
    }
}

impl Running {
    fn spawn(&self, name: String, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let thread = std::thread::Builder::new().name(name).spawn(body)?;
        lock(&self.threads).push(thread);
        Ok(())
    }

    fn stop(&self) {
        self.write_back.stop();
        self.shared.workers.iter().for_each(|worker| worker.post(Command::Stop));
        self.shared.copies.stop();
        let threads = std::mem::take(&mut *lock(&self.threads));
        // A load's callback, which runs on one of these threads, may own the last handle.
        for thread in threads.into_iter().filter(|thread| thread.thread().id() != std::thread::current().id()) {
            let _ = thread.join();
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop();
    }
}
