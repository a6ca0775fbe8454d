//! Staging buffers between pools and transports, and the threads that copy to and from them.

use std::io;
use std::iter::repeat_n;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use distkv_fabric::{Access, Memory, RegionId, Transport};

use super::pinned::PinnedBuffers;
use super::wire::CHUNK_BYTES;
use super::{fetch, lock, serve};
use crate::kv::copy::{BlockCopier, Direction, HostBlocks};
use crate::kv::pool::{DeviceMemory, KvPool};
use crate::kv::rblock::BlockIndex;

/// One thread copies about 10 GB/s of host memory, and the fastest links carry 50 GB/s.
const MAX_COPY_THREADS: usize = 4;

/// Host memory that holds blocks back to back, registered with one transport.
pub(super) struct Staging {
    pub region: RegionId,
    pub memory: Arc<Memory>,
    is_pinned: bool,
    supply: Arc<Supply>,
}

/// What the staging buffers of a node share.
#[derive(Default)]
pub(super) struct Supply {
    pinned: PinnedBuffers,
    /// Idle copiers of pools on a device. Buffers share them, because each takes some of the GPU's few hardware queues.
    copiers: Mutex<Vec<IdleCopier>>,
}

type IdleCopier = (Arc<dyn DeviceMemory>, Box<dyn BlockCopier>);

impl Supply {
    /// If `main` is on a device, pins the buffers that this many `transports` usually need.
    pub fn new(main: Option<&KvPool>, transports: usize) -> Arc<Self> {
        let Some(pool) = main.filter(|pool| pool.on_host().is_none() && transports > 0) else { return Arc::default() };
        let chunk = CHUNK_BYTES.max(pool.shape().block_bytes());
        // All rings of one transport, and one for each of the others, which may be adapters that share a load.
        let rings = repeat_n(fetch::SLOTS * chunk, fetch::RINGS + transports - 1);
        let chunks = repeat_n(chunk, serve::MAX_ACTIVE_PER_CONNECTION * transports);
        let pinned = PinnedBuffers::new(pool, rings.chain(chunks)).unwrap_or_else(|error| {
            tracing::warn!(error, "cannot pin staging buffers; copies of cached blocks to and from peers will be slow");
            PinnedBuffers::default()
        });
        Arc::new(Self { pinned, copiers: Mutex::default() })
    }

    /// Takes the most recently used of the `idle` buffers, a pinned one if possible, if it is large enough, and replaces
    /// it otherwise. Once the pinned memory is used up, new buffers are pageable.
    pub fn buffer(
        self: &Arc<Self>,
        idle: &mut Vec<Arc<Staging>>,
        transport: &mut dyn Transport,
        bytes: usize,
        access: Access,
    ) -> distkv_fabric::Result<Arc<Staging>> {
        idle.sort_by_key(|staging| staging.is_pinned);
        match idle.pop() {
            Some(staging) if staging.memory.len() >= bytes => return Ok(staging),
            Some(staging) => transport.deregister(staging.region)?,
            None => {}
        }
        let pinned = self.pinned.take(bytes);
        let (is_pinned, memory) = (pinned.is_some(), pinned.map_or_else(|| Memory::new(bytes), Ok)?);
        Ok(Arc::new(Staging { region: transport.register(&memory, access)?, memory, is_pinned, supply: self.clone() }))
    }

    fn copy(
        &self,
        pool: &KvPool,
        direction: Direction,
        host: &HostBlocks,
        pairs: &[(BlockIndex, BlockIndex)],
    ) -> Result<(), String> {
        let Some(device) = pool.on_accelerator() else {
            return copy_and_wait(&mut *pool.copier()?, direction, host, pairs);
        };
        let idle = lock(&self.copiers).extract_if(.., |(of, _)| Arc::ptr_eq(of, device)).next();
        let mut copier = idle.map_or_else(|| pool.copier(), |(_, copier)| Ok(copier))?;
        // After an error the copier is dropped, which waits for whatever it has started.
        copy_and_wait(&mut *copier, direction, host, pairs)?;
        lock(&self.copiers).push((device.clone(), copier));
        Ok(())
    }
}

impl Staging {
    /// Copies `(pool block, staging block)` pairs and waits for them.
    pub fn copy(&self, pool: &KvPool, direction: Direction, pairs: &[(BlockIndex, BlockIndex)]) -> Result<(), String> {
        let host = HostBlocks::contiguous(self.memory.clone(), pool.shape(), pool.shape().block_bytes());
        self.supply.copy(pool, direction, &host, pairs)
    }

    /// Like [`copy`](Self::copy), for a buffer that holds only `layer` of each block.
    pub fn copy_layer(
        &self,
        pool: &KvPool,
        direction: Direction,
        layer: usize,
        pairs: &[(BlockIndex, BlockIndex)],
    ) -> Result<(), String> {
        self.supply.copy(pool, direction, &HostBlocks::of_layer(self.memory.clone(), pool.shape(), layer), pairs)
    }
}

pub(super) fn copy_and_wait(
    copier: &mut dyn BlockCopier,
    direction: Direction,
    host: &HostBlocks,
    pairs: &[(BlockIndex, BlockIndex)],
) -> Result<(), String> {
    let copy = copier.start(direction, host, pairs)?;
    copier.wait(copy)
}

type CopyJob = Box<dyn FnOnce() + Send>;

pub(super) struct CopyThreads {
    /// `None` once stopped.
    jobs: Mutex<Option<Sender<CopyJob>>>,
    warned: AtomicBool,
}

impl CopyThreads {
    /// Starts no threads unless they are `needed`.
    pub fn start(needed: bool) -> io::Result<(Self, Vec<JoinHandle<()>>)> {
        let (jobs, receiver) = mpsc::channel::<CopyJob>();
        let receiver = Arc::new(Mutex::new(receiver));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let spawn = |_| {
            let receiver = receiver.clone();
            let next = move || lock(&receiver).recv().ok();
            std::thread::Builder::new()
                .name("cache-copy".into())
                .spawn(|| std::iter::from_fn(next).for_each(|job| job()))
        };
        let count = if needed { (cores / 4).clamp(1, MAX_COPY_THREADS) } else { 0 };
        let threads = (0..count).map(spawn).collect::<io::Result<_>>()?;
        Ok((Self { jobs: Mutex::new(Some(jobs)), warned: AtomicBool::new(false) }, threads))
    }

    /// Runs `job` on a copy thread, or drops it if they have stopped.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) {
        let jobs = lock(&self.jobs).clone();
        if let Some(jobs) = jobs {
            let _ = jobs.send(Box::new(job));
        }
    }

    /// Lets the threads end after the queued jobs.
    pub fn stop(&self) {
        lock(&self.jobs).take();
    }

    /// Logs the first failure to stage or copy blocks.
    pub fn check<T>(&self, result: Result<T, impl std::fmt::Display>) -> Option<T> {
        if let Err(error) = &result
            && !self.warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(%error, "cannot copy cached blocks; they will be recomputed instead");
        }
        result.ok()
    }
}
