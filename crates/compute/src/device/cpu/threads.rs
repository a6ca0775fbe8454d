//! A fork-join thread pool for the parallel loops of a step.
//!
//! Threads claim chunks dynamically, and the caller works too. It never waits for a worker that the OS has not
//! scheduled, only for chunks already started, which matters when several nodes or processes share cores. Idle workers
//! spin briefly (within a step, loops are microseconds apart), then sleep.
//!
//! The models that are resident together [share](ThreadPool::shared) one set of workers, and take turns for whole steps.
//!
//! On two cores, starting and joining a loop took 0.22 µs with a spinning pool, and 5.7 µs with a work-stealing one.
#![allow(unsafe_code)]

use std::any::Any;
use std::cell::UnsafeCell;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;

use crate::device::turns::{TurnGuard, Turns};
use crate::device::{DeviceError, Result};

/// Default spin time: long enough to bridge the gap between the parallel loops of a step.
pub const SPIN: Duration = Duration::from_micros(50);
/// Spin time when pool threads outnumber cores, so that spinning would starve a working thread.
const SPIN_CONTENDED: Duration = Duration::from_micros(2);
/// A gap this long while spinning means that the thread was preempted and the core is contended.
const PREEMPTED: Duration = Duration::from_micros(200);
/// Number of times that a thread sleeps without spinning first, after it was preempted.
const BACK_OFF: u32 = 64;
/// A step that has run no loop for this long is waiting for a peer, and must let the neighbors' steps pass.
const STEP_PATIENCE: Duration = Duration::from_millis(20);

const ACTIVE: u64 = 0xffff;
const OPEN: u64 = 1 << 16;
const WAITING: u64 = 1 << 17;
const EPOCH: u64 = 1 << 32;

/// Total threads of all pools in this process.
static POOL_THREADS: AtomicUsize = AtomicUsize::new(0);
/// Counter for pool ids, which start at 1.
static POOLS: AtomicUsize = AtomicUsize::new(0);
/// Id of the pool that last ran a parallel loop; `CHANGED` is when that id last changed (µs since `START`).
static LAST_POOL: AtomicUsize = AtomicUsize::new(0);
static CHANGED: AtomicU64 = AtomicU64::new(0);
static START: OnceLock<Instant> = OnceLock::new();
/// Thread pools that take turns running loops within this interval count as concurrently active.
const OVERLAP_WINDOW: Duration = Duration::from_millis(20);
/// The core for the next pinned worker.
static NEXT_CORE: AtomicUsize = AtomicUsize::new(0);
/// The workers that pools share, by their number.
static SHARED_CREWS: Mutex<Vec<Weak<Crew>>> = Mutex::new(Vec::new());

type Body = dyn Fn(usize, Range<usize>) + Sync;

#[derive(Clone, Copy)]
struct Job {
    body: *const Body,
    items: usize,
    grain: usize,
    /// A thread claims at least `1 / shares` of the remaining loop indices at a time.
    shares: usize,
}

struct Shared {
    /// Job counter (epoch) in the upper 32 bits; `WAITING` if the caller sleeps until the workers leave the job; `OPEN`
    /// if workers may still enter it; the number of workers in it in the `ACTIVE` bits.
    state: CachePadded<AtomicU64>,
    /// First loop index that no thread has claimed yet.
    next: CachePadded<AtomicUsize>,
    job: UnsafeCell<Option<Job>>,
    asleep: Box<[CachePadded<AtomicBool>]>,
    panic: Mutex<Option<Box<dyn Any + Send>>>,
    caller: Mutex<Option<Thread>>,
    stop: AtomicBool,
    cores: usize,
    spin: Duration,
}

// SAFETY: only one caller at a time (see `ThreadPool::fork_join`) writes `job`, and only while no worker is in the job and
// none may enter. Workers read it only between entering (acquire on `state`) and leaving (release on `state`).
unsafe impl Sync for Shared {}
// SAFETY: as above; the pointer in `job` is used only while `run` keeps its target alive.
unsafe impl Send for Shared {}

/// A thread pool of `threads − 1` workers plus the calling thread.
pub struct ThreadPool {
    crew: Arc<Crew>,
    spinner: Spinner,
    /// If the pool is shared: its turn during a step, and the ticket of its latest one.
    step: Option<TurnGuard>,
    latest_step: Option<u64>,
}

/// The workers of a pool.
struct Crew {
    id: usize,
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<()>>,
    /// Set if several pools have these workers.
    sharing: Option<Sharing>,
}

#[derive(Default)]
struct Sharing {
    /// Held for each parallel loop, so that the workers have one caller at a time.
    loops: Arc<Turns>,
    steps: Arc<Turns>,
    /// Taken as well by the loops within steps, so that a creditor's loops do not make a waiting step look busy.
    loops_of_steps: Arc<Turns>,
}

impl ThreadPool {
    /// Starts a pool of `threads` threads, including the caller. With `pin`, each worker is pinned to one core of the
    /// process's affinity mask.
    pub fn new(threads: usize, pin: bool) -> Result<Self> {
        Self::with_spin(threads, pin, SPIN)
    }

    /// Like [`new`](Self::new), but idle threads spin for `spin` before they sleep.
    pub fn with_spin(threads: usize, pin: bool, spin: Duration) -> Result<Self> {
        Ok(Self::of(Crew::start(threads, pin, spin, None)?.into()))
    }

    /// Like [`new`](Self::new), but all such pools of this size in the process have the same workers.
    pub fn shared(threads: usize, pin: bool) -> Result<Self> {
        let mut crews = lock(&SHARED_CREWS);
        crews.retain(|crew| crew.strong_count() > 0);
        if let Some(crew) = crews.iter().filter_map(Weak::upgrade).find(|crew| crew.workers.len() + 1 == threads) {
            return Ok(Self::of(crew));
        }
        let crew = Arc::new(Crew::start(threads, pin, SPIN, Some(Sharing::default()))?);
        crews.push(Arc::downgrade(&crew));
        Ok(Self::of(crew))
    }

    fn of(crew: Arc<Crew>) -> Self {
        Self { crew, spinner: Spinner::default(), step: None, latest_step: None }
    }

    /// Waits for the steps of the pools that share the workers and have asked earlier. Loops outside of steps, such as the
    /// attention of a creditor, wait only for one loop.
    pub fn begin_step(&mut self) {
        self.end_step();
        self.step = self.crew.sharing.as_ref().map(|it| it.steps.take_from_idle(&it.loops_of_steps, STEP_PATIENCE));
        self.latest_step = self.step.as_ref().map(TurnGuard::ticket);
    }

    pub fn end_step(&mut self) {
        self.step = None;
    }

    /// True if another pool has begun a step since this one last did, or waits to.
    pub fn has_busy_neighbor(&self) -> bool {
        let steps = self.crew.sharing.as_ref().zip(self.latest_step);
        steps.is_some_and(|(sharing, ticket)| sharing.steps.has_been_wanted_since(ticket))
    }

    /// Thread count, including the caller.
    pub fn threads(&self) -> usize {
        self.crew.shared.asleep.len() + 1
    }

    /// Parallel loop: calls `body(thread, range)` for disjoint ranges of at most `grain` items that cover `0..items`.
    /// `thread` is below [`threads`](Self::threads) and unique among concurrent calls. Returns when all calls are done,
    /// and rethrows a panic from any of them.
    pub fn run(&mut self, items: usize, grain: usize, body: &(dyn Fn(usize, Range<usize>) + Sync)) {
        self.fork_join(items, grain, usize::MAX, body);
    }

    /// Like [`run`](Self::run) with guided scheduling: ranges start long and shrink to `grain` items. Suits streaming
    /// reads, which are slow at the start of each range.
    pub fn run_guided(&mut self, items: usize, grain: usize, body: &(dyn Fn(usize, Range<usize>) + Sync)) {
        self.fork_join(items, grain, self.threads(), body);
    }

    fn fork_join(&mut self, items: usize, grain: usize, shares: usize, body: &(dyn Fn(usize, Range<usize>) + Sync)) {
        if items == 0 {
            return;
        }
        let grain = grain.max(1);
        let sharing = self.crew.sharing.as_ref();
        let _working = sharing.filter(|_| self.step.is_some()).map(|sharing| sharing.loops_of_steps.take());
        let _turn = sharing.map(|sharing| sharing.loops.take());
        if items <= grain || self.crew.workers.is_empty() {
            let mut start = 0;
            while start < items {
                let end = items.min(start + grain);
                body(0, start..end);
                crate::progress::note();
                start = end;
            }
            return;
        }
        if LAST_POOL.load(Ordering::Relaxed) != self.crew.id {
            LAST_POOL.store(self.crew.id, Ordering::Relaxed);
            CHANGED.store(micros(Instant::now()), Ordering::Relaxed);
        }
        let shared = &*self.crew.shared;
        // SAFETY: only the lifetime is erased. The pointer is not used after this call, which closes the job and waits
        // for every worker that entered.
        let body =
            unsafe { std::mem::transmute::<*const (dyn Fn(usize, Range<usize>) + Sync + '_), *const Body>(body) };
        let job = Job { body, items, grain, shares };
        // SAFETY: no worker is inside (the previous call waited), none may enter (the job is closed), and other callers
        // are excluded: by `&mut self` if only this pool has the workers, and otherwise by `_turn`.
        unsafe { *shared.job.get() = Some(job) };
        shared.next.store(0, Ordering::Relaxed);
        let epoch = (shared.state.load(Ordering::Relaxed) & !(EPOCH - 1)).wrapping_add(EPOCH);
        shared.state.store(epoch | OPEN, Ordering::SeqCst);
        let wanted = items.div_ceil(grain) - 1;
        for (asleep, worker) in shared.asleep.iter().zip(&self.crew.workers).take(wanted) {
            if asleep.load(Ordering::SeqCst) && asleep.swap(false, Ordering::SeqCst) {
                worker.thread().unpark();
            }
        }
        take_chunks(shared, job, 0);
        let state = shared.state.fetch_and(!OPEN, Ordering::SeqCst);
        if state & ACTIVE != 0 {
            self.wait();
        }
        let panic = lock(&self.crew.shared.panic).take();
        if let Some(panic) = panic {
            resume_unwind(panic);
        }
    }

    /// Waits until all workers have left the current parallel loop, which no new worker may enter.
    #[cold]
    fn wait(&mut self) {
        let shared = &*self.crew.shared;
        let empty = || shared.state.load(Ordering::Acquire) & ACTIVE == 0;
        if self.spinner.until(shared, empty) {
            return;
        }
        *lock(&shared.caller) = Some(std::thread::current());
        if shared.state.fetch_or(WAITING, Ordering::SeqCst) & ACTIVE != 0 {
            while !empty() {
                std::thread::park();
            }
        }
    }
}

impl Crew {
    fn start(threads: usize, pin: bool, spin: Duration, sharing: Option<Sharing>) -> Result<Self> {
        let threads = threads.clamp(1, ACTIVE as usize);
        let allowed = allowed_cores();
        let shared = Arc::new(Shared {
            state: CachePadded::new(AtomicU64::new(0)),
            next: CachePadded::new(AtomicUsize::new(0)),
            job: UnsafeCell::new(None),
            asleep: (1..threads).map(|_| CachePadded::new(AtomicBool::new(false))).collect(),
            panic: Mutex::new(None),
            caller: Mutex::new(None),
            stop: AtomicBool::new(false),
            cores: allowed.len().max(1),
            spin,
        });
        POOL_THREADS.fetch_add(threads, Ordering::Relaxed);
        let id = POOLS.fetch_add(1, Ordering::Relaxed) + 1;
        let mut pool = Self { id, shared, workers: Vec::with_capacity(threads - 1), sharing };
        // The first core of this pool's range is left for the caller, which is not pinned.
        let first = NEXT_CORE.fetch_add(threads, Ordering::Relaxed);
        for index in 1..threads {
            let shared = Arc::clone(&pool.shared);
            let core = if pin && !allowed.is_empty() { Some(allowed[(first + index) % allowed.len()]) } else { None };
            let worker = std::thread::Builder::new()
                .name(format!("cpu-{index}"))
                .spawn(move || {
                    if let Some(core) = core {
                        pin_to(core);
                    }
                    work(&shared, index);
                })
                .map_err(|e| DeviceError::System(format!("cannot start a worker thread: {e}")))?;
            pool.workers.push(worker);
        }
        Ok(pool)
    }
}

impl Drop for Crew {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        self.shared.state.fetch_add(EPOCH, Ordering::SeqCst);
        for worker in self.workers.drain(..) {
            worker.thread().unpark();
            // Workers catch their own panics, so the join result carries no information.
            let _ = worker.join();
        }
        // The pools of the next model get the same cores.
        let threads = self.shared.asleep.len() + 1;
        if POOL_THREADS.fetch_sub(threads, Ordering::Relaxed) == threads {
            NEXT_CORE.store(0, Ordering::Relaxed);
        }
    }
}

fn micros(at: Instant) -> u64 {
    at.saturating_duration_since(*START.get_or_init(Instant::now)).as_micros() as u64
}

/// Whether active pool threads outnumber cores. An idle pool, such as that of a creditor without debtors, does not
/// compete for cores.
fn is_oversubscribed(cores: usize, now: Instant) -> bool {
    let changed = Duration::from_micros(CHANGED.load(Ordering::Relaxed));
    POOL_THREADS.load(Ordering::Relaxed) > cores && Duration::from_micros(micros(now)) < changed + OVERLAP_WINDOW
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Claims and runs chunks of a parallel loop until none is left. After a panic, unclaimed chunks are skipped.
fn take_chunks(shared: &Shared, job: Job, thread: usize) {
    let result = catch_unwind(AssertUnwindSafe(|| {
        let mut start = shared.next.load(Ordering::Relaxed);
        while start < job.items {
            let left = job.items - start;
            let end = start + job.grain.max(left / job.shares).min(left);
            match shared.next.compare_exchange_weak(start, end, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => {
                    // SAFETY: the caller keeps the closure alive until every thread that entered the job has left.
                    unsafe { (*job.body)(thread, start..end) };
                    crate::progress::note();
                    start = shared.next.load(Ordering::Relaxed);
                }
                Err(now) => start = now,
            }
        }
    }));
    if let Err(panic) = result {
        shared.next.store(job.items, Ordering::Relaxed);
        lock(&shared.panic).get_or_insert(panic);
    }
}

fn work(shared: &Shared, index: usize) {
    let mut spinner = Spinner::default();
    let mut seen = 0;
    let epoch = |order| shared.state.load(order) & !(EPOCH - 1);
    loop {
        if !spinner.until(shared, || epoch(Ordering::Acquire) != seen) {
            let asleep = &shared.asleep[index - 1];
            loop {
                asleep.store(true, Ordering::SeqCst);
                if epoch(Ordering::SeqCst) != seen {
                    asleep.store(false, Ordering::SeqCst);
                    break;
                }
                std::thread::park();
            }
        }
        if shared.stop.load(Ordering::SeqCst) {
            return;
        }
        let mut state = shared.state.load(Ordering::Acquire);
        seen = state & !(EPOCH - 1);
        // Join only the parallel loop that this worker saw start (epoch `seen`), and only while it is `OPEN`.
        let entered = loop {
            if state & OPEN == 0 || state & !(EPOCH - 1) != seen {
                break false;
            }
            match shared.state.compare_exchange_weak(state, state + 1, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => break true,
                Err(now) => state = now,
            }
        };
        if !entered {
            continue;
        }
        // SAFETY: this worker has entered the job, and the caller does not write `job` until it leaves.
        if let Some(job) = unsafe { *shared.job.get() } {
            take_chunks(shared, job, index);
        }
        let before = shared.state.fetch_sub(1, Ordering::SeqCst);
        if before & ACTIVE == 1
            && before & WAITING != 0
            && let Some(caller) = lock(&shared.caller).as_ref()
        {
            caller.unpark();
        }
    }
}

/// Bounded spin-wait that backs off when cores are contended.
#[derive(Default)]
struct Spinner {
    back_off: u32,
}

impl Spinner {
    /// Spins until `ready` returns true or the spin time runs out. Returns whether it became ready.
    fn until(&mut self, shared: &Shared, ready: impl Fn() -> bool) -> bool {
        if ready() {
            return true;
        }
        if self.back_off > 0 {
            self.back_off -= 1;
            return false;
        }
        let start = Instant::now();
        let limit = if is_oversubscribed(shared.cores, start) { SPIN_CONTENDED } else { shared.spin };
        let mut last = start;
        loop {
            for _ in 0..8 {
                std::hint::spin_loop();
                if ready() {
                    return true;
                }
            }
            let now = Instant::now();
            if now - last > PREEMPTED {
                self.back_off = BACK_OFF;
                return ready();
            }
            if now - start > limit {
                return false;
            }
            last = now;
        }
    }
}

#[cfg(target_os = "linux")]
fn allowed_cores() -> Vec<usize> {
    let Ok(set) = rustix::thread::sched_getaffinity(None) else { return Vec::new() };
    (0..rustix::thread::CpuSet::MAX_CPU).filter(|&core| set.is_set(core)).collect()
}

#[cfg(not(target_os = "linux"))]
fn allowed_cores() -> Vec<usize> {
    (0..std::thread::available_parallelism().map_or(1, |n| n.get())).collect()
}

#[cfg(target_os = "linux")]
fn pin_to(core: usize) {
    let mut set = rustix::thread::CpuSet::new();
    set.set(core);
    if let Err(error) = rustix::thread::sched_setaffinity(None, &set) {
        tracing::warn!(core, %error, "cannot pin a worker thread; it runs unpinned");
    }
}

#[cfg(not(target_os = "linux"))]
fn pin_to(_core: usize) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_item_runs_exactly_once() {
        for threads in [1, 2, 3, 5] {
            let mut pool = ThreadPool::new(threads, false).unwrap();
            for (items, grain) in [(0, 1), (1, 1), (7, 2), (1000, 1), (1000, 33), (5, 100)] {
                let counts: Vec<AtomicUsize> = (0..items).map(|_| AtomicUsize::new(0)).collect();
                for _ in 0..20 {
                    pool.run(items, grain, &|thread, range| {
                        assert!(thread < threads && range.len() <= grain);
                        for i in range {
                            counts[i].fetch_add(1, Ordering::Relaxed);
                        }
                    });
                }
                assert!(counts.iter().all(|c| c.load(Ordering::Relaxed) == 20));
            }
        }
    }

    #[test]
    fn a_thread_index_is_never_used_twice_at_a_time() {
        let mut pool = ThreadPool::new(4, true).unwrap();
        let busy: Vec<AtomicBool> = (0..4).map(|_| AtomicBool::new(false)).collect();
        for _ in 0..200 {
            pool.run(64, 1, &|thread, _| {
                assert!(!busy[thread].swap(true, Ordering::SeqCst));
                std::hint::black_box((0..500).sum::<u64>());
                busy[thread].store(false, Ordering::SeqCst);
            });
        }
    }

    #[test]
    fn a_panic_reaches_the_caller_and_the_pool_stays_usable() {
        let mut pool = ThreadPool::new(3, false).unwrap();
        for bad in [0, 50, 99] {
            let hit = catch_unwind(AssertUnwindSafe(|| {
                pool.run(100, 1, &|_, range| assert!(range.start != bad, "item {bad}"));
            }));
            let message = *hit.unwrap_err().downcast::<String>().unwrap();
            assert_eq!(message, format!("item {bad}"));
            let sum = AtomicUsize::new(0);
            pool.run(100, 1, &|_, range| {
                sum.fetch_add(range.start, Ordering::Relaxed);
            });
            assert_eq!(sum.into_inner(), 4950);
        }
    }

    #[test]
    fn shared_pools_have_the_same_workers_and_never_run_loops_at_once() {
        let pools = [(); 3].map(|()| ThreadPool::shared(3, false).unwrap());
        assert!(Arc::ptr_eq(&pools[0].crew, &pools[2].crew));
        let busy = &[(); 3].map(|()| AtomicBool::new(false));
        std::thread::scope(|scope| {
            for (index, mut pool) in pools.into_iter().enumerate() {
                scope.spawn(move || {
                    for _ in 0..200 {
                        // The first stands for a creditor, which takes no turns for steps.
                        if index > 0 {
                            pool.begin_step();
                        }
                        let sum = AtomicUsize::new(0);
                        pool.run(16, 1, &|thread, range| {
                            assert!(!busy[thread].swap(true, Ordering::SeqCst));
                            sum.fetch_add(range.start, Ordering::Relaxed);
                            busy[thread].store(false, Ordering::SeqCst);
                        });
                        assert_eq!(sum.into_inner(), 120);
                    }
                });
            }
        });
    }

    #[test]
    fn sleeping_workers_are_woken() {
        let mut pool = ThreadPool::new(2, false).unwrap();
        // The two loop iterations wait for each other, so the loop finishes only if the worker wakes up.
        for _ in 0..3 {
            while !pool.crew.shared.asleep[0].load(Ordering::SeqCst) {
                std::thread::yield_now();
            }
            let met = AtomicUsize::new(0);
            pool.run(2, 1, &|_, _| {
                met.fetch_add(1, Ordering::SeqCst);
                while met.load(Ordering::SeqCst) < 2 {
                    std::thread::yield_now();
                }
            });
        }
    }
}
