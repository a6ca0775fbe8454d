//! Moves the bytes of a node's [transfers](distkv_cluster::transfer), on threads and connections of its own, so that
//! neither steps nor attention queries wait for them.
//!
//! The state machine is behind one lock. The thread that has an event applies it, and hands the resulting orders to
//! the threads that execute them:
//!
//! - one `worker` per adapter owns that transport;
//! - the threads of `copies` move blocks between the pools, the `staging` ring and the [`disk`];
//! - a timer thread detects timeouts, and starts write-back when a pool has changed.

mod copies;
pub mod disk;
mod staging;
#[cfg(test)]
mod tests;
mod worker;

use std::io;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::rmanager::LentPool;
use distkv_cluster::transfer::{Adapter, Config, TransferAction, Transfers};
use distkv_fabric::{Address, Transport, Waker};
use distkv_kv::groups::slices::{Point, Slice};
use distkv_kv::rblock::InstanceId;
use distkv_kv::tiers::Load;
use distkv_schedule::cooperative::{self, Turn};

use self::disk::DiskTier;
use self::staging::Staging;
use self::worker::Worker;

pub use self::copies::pairs;
pub use distkv_cluster::transfer::{BlockCopy, Move, Place, Pools, TransferError, TransferStats, wire};

/// One thread copies about 10 GB/s of host memory, and the fastest links carry 50 GB/s.
const MAX_COPY_THREADS: usize = 4;
/// How soon write-back notices that a memory-only node has created its pool.
const POOL_POLL: Duration = Duration::from_secs(1);
/// How often an engine that waits for a layer checks whether it should give up.
const CANCEL_POLL: Duration = Duration::from_millis(5);

/// Receives a transfer's result: for each block, whether it has arrived. It is called exactly once, on any thread
/// including the caller's, and must not block.
pub type Done = Box<dyn FnOnce(Vec<bool>) + Send>;
/// Receives peers' messages for the scheduler. It must not block.
pub type Listener = Box<dyn Fn(cooperative::wire::Message) + Send + Sync>;

pub struct ServiceParts {
    pub instance: InstanceId,
    /// Listening transports that nothing else uses. Without any, no blocks are exchanged with peers.
    pub transports: Vec<Box<dyn Transport>>,
    pub pools: Pools,
    /// The loans of each pool.
    pub loans: Vec<Arc<LentPool>>,
    pub disk: Option<Arc<DiskTier>>,
    pub directory: Directory,
    /// The fraction of each pool that may be lent.
    pub lend: f64,
    /// A connection attempt or a transfer fails after this long without progress.
    pub deadline: Duration,
}

/// The state machine, and the queues of the threads. Orders are queued under the lock, which keeps them in sequence.
struct State {
    transfers: Transfers<Done>,
    /// `None` once the service has stopped, which ends the threads.
    queues: Option<Queues>,
    /// When the timer thread wakes by itself.
    wakes_at: Duration,
}

struct Queues {
    workers: Vec<(Sender<TransferAction>, Waker)>,
    /// Copies between two pools have a thread of their own, because they are much larger than a chunk.
    pool_copies: Sender<BlockCopy>,
    other_copies: Sender<BlockCopy>,
    timer: Sender<()>,
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// The origin of the state machine's clock.
    start: Instant,
    staging: Staging,
    disk: Option<Arc<DiskTier>>,
    listener: OnceLock<Listener>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    /// Applies an event to the state machine, and distributes the orders and results that follow from it.
    fn apply<R>(&self, event: impl FnOnce(&mut Transfers<Done>, Duration) -> R) -> R {
        let mut state = lock(&self.state);
        let State { transfers, queues, wakes_at } = &mut *state;
        let now = self.start.elapsed();
        let result = event(transfers, now);
        let mut messages = Vec::new();
        while let Some(order) = transfers.poll_action() {
            match (order, &*queues) {
                (TransferAction::Deliver(message), _) => messages.push(message),
                (TransferAction::Copy(copy), None) => transfers.handle_copied(now, copy.id, &vec![false; copy.blocks]),
                (TransferAction::Copy(copy), Some(queues)) => match (&copy.from, &copy.to) {
                    (Place::Pool(..), Place::Pool(..)) => drop(queues.pool_copies.send(copy)),
                    _ => drop(queues.other_copies.send(copy)),
                },
                (order, Some(queues)) => {
                    let (orders, waker) = &queues.workers[order.link().expect("the other orders have a link").adapter];
                    drop(orders.send(order));
                    waker.wake();
                }
                (_, None) => {}
            }
        }
        if let (Some(deadline), Some(queues)) = (transfers.deadline(now).filter(|it| it < wakes_at), queues) {
            *wakes_at = deadline;
            let _ = queues.timer.send(());
        }
        let finished: Vec<_> = std::iter::from_fn(|| transfers.poll_finished()).collect();
        drop(state);
        self.changed.notify_all();
        finished.into_iter().for_each(|(done, found)| done(found));
        messages.into_iter().for_each(|message| self.listener.get().map_or((), |listener| listener(message)));
        result
    }

    /// The timer thread. `wake_ups` arrive when a pool has changed or the deadline has moved forward.
    fn run_timer(&self, pools: &Pools, sender: Sender<()>, wake_ups: Receiver<()>) {
        let waker = Waker::new(move || sender.send(()).unwrap_or(()));
        loop {
            pools().iter().for_each(|pool| pool.cache().notify_on_change(&waker));
            self.apply(Transfers::tick);
            let mut state = lock(&self.state);
            let now = self.start.elapsed();
            if state.queues.is_none() {
                return;
            }
            state.wakes_at = state.transfers.deadline(now).unwrap_or(Duration::MAX).min(now + POOL_POLL);
            let sleep = state.wakes_at.saturating_sub(now);
            drop(state);
            let _ = wake_ups.recv_timeout(sleep);
            wake_ups.try_iter().count();
        }
    }
}

/// The handle of a node's transfer threads. Clones share them, and they stop when the last clone is dropped.
#[derive(Clone)]
pub struct TransferService(Arc<Running>);

struct Running {
    shared: Arc<Shared>,
    addresses: Vec<Address>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl TransferService {
    pub fn start(parts: ServiceParts) -> io::Result<Self> {
        let ServiceParts { instance, transports, pools, loans, disk, directory, lend, deadline } = parts;
        let config = Config {
            instance,
            adapters: transports.iter().map(|transport| adapter(transport.name())).collect(),
            pools: pools.clone(),
            loans,
            disk: disk.clone().map(|disk| disk as _),
            directory,
            lend,
            timeout: deadline,
            chunk_bytes: wire::CHUNK_BYTES,
        };
        let (senders, receivers): (Vec<_>, Vec<_>) = transports.iter().map(|_| mpsc::channel()).unzip();
        let pool_copies = mpsc::channel();
        let other_copies = mpsc::channel();
        let (timer, wake_ups) = mpsc::channel();
        let workers = senders.into_iter().zip(transports.iter().map(|transport| transport.waker())).collect();
        let queues = Queues { workers, pool_copies: pool_copies.0, other_copies: other_copies.0, timer: timer.clone() };
        let staging = Staging::new(pools().first().map(Arc::as_ref), config.slots());
        let state =
            Mutex::new(State { transfers: Transfers::new(config), queues: Some(queues), wakes_at: Duration::ZERO });
        let shared = Arc::new(Shared {
            state,
            changed: Default::default(),
            start: Instant::now(),
            staging,
            disk,
            listener: Default::default(),
        });

        let addresses = transports.iter().map(|transport| transport.address()).collect();
        let running = Running { shared, addresses, threads: Mutex::default() };
        running.spawn("transfer-timer".into(), move |shared| shared.run_timer(&pools, timer, wake_ups))?;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        for (queue, threads) in [(pool_copies.1, 1), (other_copies.1, (cores / 4).clamp(1, MAX_COPY_THREADS))] {
            for queue in std::iter::repeat_n(Arc::new(Mutex::new(queue)), threads) {
                running.spawn("transfer-copy".into(), move |shared| copies::run(&shared, &queue))?;
            }
        }
        for (index, (transport, orders)) in transports.into_iter().zip(receivers).enumerate() {
            let name = format!("transfer-{}", transport.name());
            running.spawn(name, move |shared| Worker::new(shared, index, transport).run(&orders))?;
        }
        Ok(Self(Arc::new(running)))
    }

    /// The transports' addresses, for [`Profile::cache`](distkv_cluster::control::row::Profile::cache).
    pub fn addresses(&self) -> &[Address] {
        &self.0.addresses
    }

    /// Copies cached blocks into the main pool. For a load from the host tier, the caller executes the returned copy and
    /// then calls [`finish_copy`](Self::finish_copy).
    #[must_use]
    pub fn load(&self, load: Load, done: Done) -> Option<BlockCopy> {
        self.0.shared.apply(|transfers, now| transfers.load(now, load, done))
    }

    pub fn finish_copy(&self, copy: &BlockCopy) {
        self.0.shared.apply(|transfers, now| transfers.handle_copied(now, copy.id, &vec![true; copy.blocks]));
    }

    pub fn migrate(&self, migration: Move, done: Done) {
        self.0.shared.apply(|transfers, now| transfers.migrate(now, migration, done));
    }

    /// Copies the cached blocks of the main pool to the host tier, as far as that is possible by `deadline`.
    pub fn flush(&self, deadline: Instant) {
        self.0.shared.apply(Transfers::flush);
        while !lock(&self.0.shared.state).transfers.is_flushed() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Starts handing all cached blocks on to peers that have capacity, most recently used first.
    pub fn drain(&self) {
        self.0.shared.apply(Transfers::drain);
    }

    /// True after [`drain`](Self::drain) while there is nothing more that a peer would take.
    pub fn is_drained(&self) -> bool {
        lock(&self.0.shared.state).transfers.is_drained()
    }

    pub fn stats(&self) -> TransferStats {
        lock(&self.0.shared.state).transfers.stats()
    }

    /// Completes the transfers with what has arrived, closes all connections and joins the threads. The disk tier keeps
    /// running.
    pub fn stop(&self) {
        self.0.stop();
    }

    // ---- cooperative prefill ----------------------------------------------------------

    /// Connects the node's engine. Without one, peers' messages for the scheduler are dropped.
    pub fn listen(&self, listener: Listener) {
        assert!(self.0.shared.listener.set(listener).is_ok(), "a node has one engine");
    }

    /// After [`Close`](cooperative::RingAction::Close), nothing more is written to the turn's blocks.
    pub fn execute(&self, order: cooperative::RingAction) {
        let shared = &self.0.shared;
        let is_close = order == cooperative::RingAction::Close;
        shared.apply(|transfers, now| transfers.execute(now, order));
        drop(shared.changed.wait_while(lock(&shared.state), |state| is_close && state.transfers.is_pulling()));
    }

    /// Starts pulling the turn's blocks from the predecessor.
    pub fn begin_turn(&self, turn: &Turn, slices: &Arc<[Slice]>) {
        self.0.shared.apply(|transfers, now| transfers.begin_turn(now, turn, slices));
    }

    /// Waits until the slices that the turn needs at `point` have arrived, or until `is_cancelled`.
    pub fn await_slices(&self, point: Point, is_cancelled: &dyn Fn() -> bool) -> Result<(), TransferError> {
        let Shared { state, changed, .. } = &*self.0.shared;
        let mut state = lock(state);
        while !state.transfers.has_received(point)? {
            if is_cancelled() {
                return Err(TransferError::Cancelled);
            }
            state = changed.wait_timeout(state, CANCEL_POLL).unwrap_or_else(PoisonError::into_inner).0;
        }
        Ok(())
    }

    /// Lets the successor pull the slices that are complete at `point`.
    pub fn provide(&self, point: Point) {
        self.0.shared.apply(|transfers, now| transfers.provide(now, point));
    }
}

fn adapter(scheme: &'static str) -> Adapter {
    let direct_bytes = match scheme {
        "shm" | "loopback" => 4 << 10,
        // Registering a pool with the NIC would pin all of it, and stall the worker for seconds.
        "verbs" => usize::MAX,
        _ => 32 << 10,
    };
    Adapter { scheme, direct_bytes }
}

impl Running {
    fn spawn(&self, name: String, body: impl FnOnce(Arc<Shared>) + Send + 'static) -> io::Result<()> {
        let shared = self.shared.clone();
        lock(&self.threads).push(std::thread::Builder::new().name(name).spawn(move || body(shared))?);
        Ok(())
    }

    fn stop(&self) {
        self.shared.apply(Transfers::stop);
        if let Some(Queues { workers, timer, .. }) = lock(&self.shared.state).queues.take() {
            let _ = timer.send(());
            for (orders, waker) in workers {
                drop(orders);
                waker.wake();
            }
        }
        let threads = std::mem::take(&mut *lock(&self.threads));
        // A transfer's callback, which runs on one of these threads, may own the last handle.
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
