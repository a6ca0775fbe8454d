//! The disk tier: a write-through cache of named rBlocks in a directory that outlives the process and that several
//! processes may share. docs/formats.md describes the format.
//!
//! One thread writes immutable packs of blocks (`writer`) and keeps track of the directory (`catalog`); several threads
//! read (`reader`). A block is delivered only after its checksum has been verified. Damaged data is a miss; an I/O
//! error turns the tier off.

mod catalog;
mod directory;
pub mod format;
mod index;
mod reader;
mod staging;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use distkv_kv::copy::HostBlocks;
use distkv_kv::name::{BlockName, Segment};
use distkv_kv::rblock::{BlockIndex, KvShape};
use distkv_kv::tiers::{DiskIndex, Load, Loaded};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use self::catalog::Catalog;
use self::directory::Directory;
use self::format::Header;
use self::index::Index;
use self::reader::{Destination, ReadQueue};
use self::staging::{Access, Staging, Transfer};
use self::writer::{Command, Writer};
use super::{Done, lock};

pub use super::Pools;

/// How long [`DiskTier::stop`] waits for threads that a hung disk may block forever.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskConfig {
    pub dir: PathBuf,
    /// Limit on the bytes of all processes in `dir`. `None` is half of the space that is free or already holds the
    /// cache.
    pub limit_bytes: Option<u64>,
}

/// Why the disk tier could not start.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("cannot use {} for the disk cache: {cause}", path.display())]
    Io { path: PathBuf, cause: io::Error },
    #[error("cannot use {} for the disk cache: it belongs to another user (uid {uid})", path.display())]
    Owner { path: PathBuf, uid: u32 },
    #[error("cannot use {} for the disk cache: it is a symbolic link; give the directory's real path", .0.display())]
    Symlink(PathBuf),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStats {
    /// False after a failure or [`DiskTier::stop`].
    pub enabled: bool,
    /// Size of the files of all processes that share the directory.
    pub used_bytes: u64,
    pub limit_bytes: u64,
    /// Distinct blocks in the directory, of any model.
    pub blocks: u64,
    /// Verified KV that this process has read.
    pub read_bytes: u64,
    /// Size of the packs that this process has written.
    pub written_bytes: u64,
    /// Blocks that were truncated or failed their checksum. A pack with a corrupt header counts as one.
    pub corrupt_blocks: u64,
}

/// Parameters that only tests change.
struct Tuning {
    io_uring: bool,
    /// How long a pack waits for more blocks before it is written.
    linger: Duration,
    /// Minimum interval between checks for other processes' changes.
    scan_interval: Duration,
    /// A disk that takes longer than this for one chunk of a read has failed.
    read_timeout: Duration,
    /// Runs before each batch of transfers, to inject errors and delays.
    #[cfg(test)]
    fault: Option<tests::Fault>,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            io_uring: true,
            linger: Duration::from_secs(1),
            scan_interval: Duration::from_secs(1),
            read_timeout: Duration::from_secs(30),
            #[cfg(test)]
            fault: None,
        }
    }
}

/// The state that the tier's threads share.
struct Shared {
    path: PathBuf,
    tuning: Tuning,
    directory: Directory,
    index: Mutex<Index>,
    reads: ReadQueue,
    enabled: AtomicBool,
    cleared_at: AtomicU64,
    limit_bytes: AtomicU64,
    used_bytes: AtomicU64,
    read_bytes: AtomicU64,
    written_bytes: AtomicU64,
    corrupt_blocks: AtomicU64,
}

impl Shared {
    fn index(&self) -> MutexGuard<'_, Index> {
        lock(&self.index)
    }

    fn is_enabled(&self) -> bool {
        self.enabled.load(Relaxed)
    }

    /// See [`Index::add_pack`]. The index of a tier that is off stays empty.
    fn add_pack(&self, id: u64, header: &Header, bytes: u64) -> usize {
        let mut index = self.index();
        if self.is_enabled() { index.add_pack(id, header, bytes) } else { 0 }
    }

    fn transfer(&self, staging: &mut Staging, access: Access, transfers: &mut [Transfer<'_>]) -> io::Result<()> {
        #[cfg(test)]
        self.tuning.fault.iter().try_for_each(|fault| fault(access))?;
        staging.transfer(access, transfers)
    }

    /// Turns the tier off if `result` is an error, unless the process has merely run out of file descriptors.
    fn check<T>(&self, result: io::Result<T>) -> Option<T> {
        match &result {
            Ok(_) => {}
            Err(error) if matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) => {
                tracing::debug!(%error, "skipped an operation of the disk cache");
            }
            Err(error) => self.turn_off(Some(error)),
        }
        result.ok()
    }

    fn turn_off(&self, error: Option<&io::Error>) {
        if self.enabled.swap(false, Relaxed)
            && let Some(error) = error
        {
            tracing::warn!(dir = %self.path.display(), %error, "the disk cache is off until this node restarts");
        }
        self.index().clear();
        self.reads.close();
    }

    fn clear_directory(&self, cleared_at: u64) {
        // The recorded time never decreases, so packs that an earlier clear invalidated stay invalid.
        let cleared_at = self.cleared_at.fetch_max(cleared_at, Relaxed).max(cleared_at);
        if let Err(error) = self.directory.clear(cleared_at) {
            tracing::error!(dir = %self.path.display(), %error, "cannot clear the disk cache; it is now off");
            self.turn_off(None);
        }
    }
}

impl DiskConfig {
    /// Clears the directory without a running tier, unless that has been done at `cleared_at` or later.
    pub fn clear(&self, cleared_at: u64) -> Result<(), DiskError> {
        let directory = Directory::open(&self.dir, rustix::process::geteuid().as_raw())?;
        let is_done = |name: &format::FileName| matches!(name, format::FileName::Cleared(time) if *time >= cleared_at);
        let clear = || if directory.list()?.iter().any(is_done) { Ok(()) } else { directory.clear(cleared_at) };
        clear().map_err(|cause| DiskError::Io { path: self.dir.clone(), cause })
    }
}

/// Turns the tier off if its thread panics, so that every request still completes.
struct PanicGuard(Arc<Shared>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.turn_off(Some(&io::Error::other("a thread panicked")));
        }
    }
}

/// A running disk tier. Dropping it stops it.
pub struct DiskTier {
    shared: Arc<Shared>,
    pools: Pools,
    commands: Sender<Command>,
    /// Disconnects when all threads have ended.
    threads: Mutex<Option<Receiver<()>>>,
}

impl DiskTier {
    /// Opens or creates the directory, indexes its packs and starts the threads.
    pub fn start(config: DiskConfig, pools: Pools) -> Result<Arc<Self>, DiskError> {
        Self::start_with(config, pools, Tuning::default())
    }

    fn start_with(config: DiskConfig, pools: Pools, tuning: Tuning) -> Result<Arc<Self>, DiskError> {
        let shared = Arc::new(Shared {
            directory: Directory::open(&config.dir, rustix::process::geteuid().as_raw())?,
            path: config.dir.clone(),
            tuning,
            index: Mutex::default(),
            reads: ReadQueue::default(),
            enabled: AtomicBool::new(true),
            cleared_at: AtomicU64::new(0),
            limit_bytes: AtomicU64::new(0),
            used_bytes: AtomicU64::new(0),
            read_bytes: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            corrupt_blocks: AtomicU64::new(0),
        });
        let mut catalog = Catalog::new(shared.clone());
        shared.check(catalog.scan().and_then(|()| {
            let available = shared.directory.free_bytes()?.saturating_add(shared.used_bytes.load(Relaxed));
            shared.limit_bytes.store(config.limit_bytes.unwrap_or(available / 2), Relaxed);
            catalog.evict(None)
        }));
        let (commands, receiver) = mpsc::channel();
        let (alive, threads) = mpsc::channel();
        let tier = Arc::new(Self { shared, pools, commands, threads: Mutex::new(Some(threads)) });
        tier.spawn_threads(catalog, receiver, alive).map_err(|cause| DiskError::Io { path: config.dir, cause })?;
        let DiskStats { blocks, used_bytes, limit_bytes, .. } = tier.stats();
        tracing::info!(dir = %tier.shared.path.display(), blocks, used_bytes, limit_bytes, "opened the disk cache");
        Ok(tier)
    }

    fn spawn_threads(&self, catalog: Catalog, commands: Receiver<Command>, alive: Sender<()>) -> io::Result<()> {
        let spawn = |name: &str, body: Box<dyn FnOnce(&Shared) + Send>| {
            let guard = PanicGuard(self.shared.clone());
            let alive = alive.clone();
            let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
                body(&guard.0);
                drop((guard, alive));
            });
            thread.map(drop)
        };
        let mut io_uring = self.shared.tuning.io_uring;
        let on_device = (self.pools)().into_iter().next().filter(|main| main.on_host().is_none());
        let mut staging = |bytes: &dyn Fn(&KvShape) -> usize| {
            let ring = io_uring.then(staging::ring).transpose().unwrap_or_else(|error| {
                tracing::info!(%error, "io_uring is unavailable; the disk cache uses pread and pwrite");
                io_uring = false;
                None
            });
            let mut staging = Staging::new(ring)?;
            if let Some(main) = &on_device {
                self.shared.check(staging.pin(main, bytes(main.shape())));
            }
            io::Result::Ok(staging)
        };
        for thread in 0..reader::THREADS {
            let staging = staging(&reader::staging_bytes)?;
            spawn("disk-read", Box::new(move |shared| reader::run(shared, thread, staging)))?;
        }
        let watch = |shared: &Shared| {
            if shared.reads.wait_for_stall(shared.tuning.read_timeout) {
                shared.turn_off(Some(&io::Error::other(format!("a read took over {:?}", shared.tuning.read_timeout))));
            }
        };
        spawn("disk-watchdog", Box::new(watch))?;
        let staging = staging(&|shape| writer::staging_bytes(shape, self.shared.limit_bytes.load(Relaxed)))?;
        let writer = Writer::new(self.shared.clone(), self.pools.clone(), catalog, staging);
        spawn("disk-write", Box::new(move |_| writer.run(&commands)))
    }

    /// Copies blocks into the main pool. `done` is called exactly once: on one of the tier's threads or, if there is
    /// nothing to read or the tier is off, on the caller's. It must not block.
    pub fn load(&self, load: Load, done: Box<dyn FnOnce(Loaded) + Send>) {
        let Load { ticket, blocks, .. } = load;
        let done: Done = Box::new(move |found| done(Loaded { ticket, found }));
        let Some(pool) = (self.pools)().into_iter().next() else { return done(vec![false; blocks.len()]) };
        let blocks = blocks.into_iter().map(|(name, block)| (name, block.index)).collect();
        self.shared.reads.push(*pool.shape(), blocks, Destination::Pool(pool), done);
    }

    /// Like [`load`](Self::load), but into the given blocks of a buffer. `done` gets whether each block was found.
    pub fn read(&self, shape: KvShape, blocks: Vec<(BlockName, BlockIndex)>, into: HostBlocks, done: Done) {
        self.shared.reads.push(shape, blocks, Destination::Host(into), done);
    }

    /// The time of the directory's last clear by any process; 0 if there was none.
    pub fn cleared_at(&self) -> u64 {
        self.shared.cleared_at.load(Relaxed)
    }

    /// Deletes all blocks, also if the tier is off, and returns when the files are gone. No block that was named before
    /// the call is written afterwards. The caller must not hold a pool's lock.
    pub fn clear(&self, cleared_at: u64) {
        let (done, finished) = mpsc::channel();
        if self.commands.send(Command::Clear(cleared_at, done)).is_err() || finished.recv().is_err() {
            self.shared.clear_directory(cleared_at);
        }
    }

    /// Waits until all blocks named so far have been written, or until `deadline`.
    pub fn flush(&self, deadline: Instant) {
        let (done, finished) = mpsc::channel();
        if self.commands.send(Command::Flush(done)).is_ok() {
            let _ = finished.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }

    /// Completes all reads with what they have found so far, drops unwritten blocks and ends the threads.
    pub fn stop(&self) {
        self.shared.turn_off(None);
        let _ = self.commands.send(Command::Stop);
        // The last reference may be dropped by a callback on one of the tier's own threads.
        let is_own_thread = std::thread::current().name().is_some_and(|name| name.starts_with("disk-"));
        if let Some(threads) = lock(&self.threads).take().filter(|_| !is_own_thread) {
            let _ = threads.recv_timeout(STOP_TIMEOUT);
        }
    }

    pub fn stats(&self) -> DiskStats {
        let shared = &self.shared;
        DiskStats {
            enabled: shared.is_enabled(),
            used_bytes: shared.used_bytes.load(Relaxed),
            limit_bytes: shared.limit_bytes.load(Relaxed),
            blocks: shared.index().len() as u64,
            read_bytes: shared.read_bytes.load(Relaxed),
            written_bytes: shared.written_bytes.load(Relaxed),
            corrupt_blocks: shared.corrupt_blocks.load(Relaxed),
        }
    }
}

impl Drop for DiskTier {
    fn drop(&mut self) {
        self.stop();
    }
}

impl DiskIndex for DiskTier {
    fn contains(&self, names: &[BlockName]) -> Vec<bool> {
        let index = self.shared.index();
        names.iter().map(|name| index.contains(&name.hash)).collect()
    }

    fn take_changed_segments(&self) -> Vec<(Segment, u32)> {
        self.shared.index().take_changed_segments()
    }

    fn read_bytes_s(&self) -> f64 {
        self.shared.reads.bytes_s()
    }
}
