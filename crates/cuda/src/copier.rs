//! Background copies of rBlocks between a GPU's KV pool and host memory. They run on the DMA engines and use no SMs.
//!
//! All copiers of a pool share one thread and one pair of streams per direction, because a GPU has only 32 hardware
//! queues, and a stream that waits at a gate blocks the others on its queue. The thread submits a copy layer by layer, in
//! batches. A batch is one driver call, because a call per fragment takes longer than the fragment's transfer. Batches
//! alternate between the two streams, one in flight on each: the bus stays busy, yet a step's metadata upload, which
//! shares the DMA engine, never finds a long queue.
//!
//! A step that overlaps with a copy waits on the host, before it launches a layer's attention. No stream ever waits
//! for work that a thread has yet to submit, which would deadlock if the driver synchronized the GPU in between (see
//! `driver/deferred_free.rs`).

use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;

use distkv_compute::device::{DeviceError, Result};
use distkv_fabric::GpuRange;
use distkv_fabric::Memory;
use distkv_kv::copy::{BlockCopier, Direction, HostBlocks};
use distkv_kv::error::MemoryError;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, KvShape};

use super::driver::memory::{DmaBatch, ExportableMemory, copy_in, copy_out};
use super::driver::registered::{self, Registered};
use super::driver::{Context, Stream};
use crate::driver::queues::SharedStream;

/// A batch is submitted once it reaches either limit: about 0.6 ms on PCIe 5.
const BATCH_BYTES: usize = 32 << 20;
const BATCH_PARTS: usize = 512;

/// How far a copier has come: copies before `copy` have finished, as have the first `layers` layers of `copy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    copy: u64,
    layers: usize,
}

impl Position {
    fn end_of(copy: u64) -> Self {
        Self { copy: copy + 1, layers: 0 }
    }
}

struct Status {
    position: Position,
    /// Set once nothing is in flight after a driver error. All unfinished and later copies fail with it.
    failure: Option<MemoryError>,
}

impl Status {
    fn has_reached(&self, position: Position) -> std::result::Result<bool, MemoryError> {
        match &self.failure {
            Some(failure) if self.position < position => Err(failure.clone()),
            _ => Ok(self.position >= position),
        }
    }
}

struct Progress {
    status: Mutex<Status>,
    changed: Condvar,
}

impl Progress {
    fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.status());
        self.changed.notify_all();
    }

    fn wait_for(&self, position: Position) -> std::result::Result<(), MemoryError> {
        let mut status = self.status();
        while !status.has_reached(position)? {
            status = self.changed.wait(status).unwrap_or_else(PoisonError::into_inner);
        }
        Ok(())
    }
}

/// The copies that one step overlaps with.
#[derive(Default)]
pub struct Loads(Vec<(Arc<Progress>, u64)>);

impl Loads {
    /// Blocks until `layer` of the pool has arrived.
    pub fn wait_for_layer(&self, layer: usize) -> Result<()> {
        let wait =
            |(progress, copy): &(Arc<Progress>, u64)| progress.wait_for(Position { copy: *copy, layers: layer + 1 });
        self.0.iter().try_for_each(wait).map_err(DeviceError::from)
    }

    /// Blocks until the copies have finished.
    pub fn finish(&mut self) -> Result<()> {
        self.0
            .drain(..)
            .try_for_each(|(progress, copy)| progress.wait_for(Position::end_of(copy)))
            .map_err(DeviceError::from)
    }
}

/// Where the copiers of a device's pools leave the [`Loads`] of its next step.
#[derive(Default)]
pub struct Overlaps(Mutex<Loads>);

impl Overlaps {
    fn loads(&self) -> MutexGuard<'_, Loads> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn take(&self) -> Loads {
        std::mem::take(&mut self.loads())
    }
}

struct Job {
    copy: u64,
    direction: Direction,
    host: HostBlocks,
    /// Keeps `host` pinned during the copy. `None` for pageable memory.
    pinned: Option<Registered>,
    runs: Vec<Run>,
    pool: Arc<ExportableMemory>,
    layer_bytes: usize,
    layer_starts: Arc<[usize]>,
    progress: Arc<Progress>,
}

/// The threads and streams that execute the copies of a pool.
pub struct CopyQueues {
    context: Arc<Context>,
    /// Indexed by [`Direction`].
    jobs: Vec<mpsc::Sender<Job>>,
    threads: Vec<JoinHandle<()>>,
}

impl CopyQueues {
    pub fn new(context: &Arc<Context>) -> Result<Self> {
        let mut queues = Self { context: context.clone(), jobs: Vec::new(), threads: Vec::new() };
        let into_pool = [SharedStream::EvenLoads, SharedStream::OddLoads];
        let out_of_pool = [SharedStream::EvenStores, SharedStream::OddStores];
        for [even, odd] in [into_pool, out_of_pool] {
            let streams = [(Stream::shared(context, even)?, None), (Stream::shared(context, odd)?, None)];
            let submitter = Submitter { streams, batch: DmaBatch::default() };
            let (jobs, received) = mpsc::channel();
            let thread = std::thread::Builder::new().name("kv-copy".into()).spawn(move || submitter.run(&received));
            queues.threads.push(thread.map_err(|e| DeviceError::System(format!("starting a KV copy thread: {e}")))?);
            queues.jobs.push(jobs);
        }
        Ok(queues)
    }
}

impl Drop for CopyQueues {
    fn drop(&mut self) {
        self.jobs.clear();
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// The [`BlockCopier`] of a pool on a GPU. It copies at the bus's rate if any user has pinned the host memory.
pub struct GpuCopier {
    queues: Arc<CopyQueues>,
    pool: Arc<ExportableMemory>,
    shape: KvShape,
    blocks: u32,
    layer_starts: Arc<[usize]>,
    started: u64,
    /// The direction of the last copy.
    direction: Direction,
    progress: Arc<Progress>,
    overlaps: Arc<Overlaps>,
    registered: Vec<Registered>,
}

impl GpuCopier {
    pub fn new(queues: Arc<CopyQueues>, pool: Arc<ExportableMemory>, layout: &KvPool, overlaps: Arc<Overlaps>) -> Self {
        let shape = *layout.shape();
        let blocks = layout.blocks();
        let layer_starts = Arc::from(layout.layer_starts());
        let is_inside = |start: usize| start + layout.layer_stride() <= pool.bytes();
        assert!(layout.layer_starts().into_iter().all(is_inside), "the blocks exceed the KV pool");
        let status = Status { position: Position::end_of(0), failure: None };
        let progress = Arc::new(Progress { status: Mutex::new(status), changed: Condvar::new() });
        let direction = Direction::IntoPool;
        let registered = Vec::new();
        Self { queues, pool, shape, blocks, layer_starts, started: 0, direction, progress, overlaps, registered }
    }

    fn end_of(&self, copy: u64) -> Position {
        assert!(copy <= self.started, "copy {copy} has not been started");
        Position::end_of(copy)
    }
}

impl BlockCopier for GpuCopier {
    fn register(&mut self, memory: &Arc<Memory>) -> std::result::Result<(), MemoryError> {
        let registered = Registered::exclusively(&self.queues.context, memory)?;
        self.registered.retain(|known| !Arc::ptr_eq(known.memory(), memory));
        self.registered.push(registered);
        Ok(())
    }

    fn start(
        &mut self,
        direction: Direction,
        host: &HostBlocks,
        pairs: &[(BlockIndex, BlockIndex)],
    ) -> std::result::Result<u64, MemoryError> {
        assert!(host.layers.end <= self.shape.layers as usize, "layers {:?} are outside the pool", host.layers);
        let last_layer = host.layers.end.saturating_sub(1);
        for &(block, other) in pairs {
            assert!(block < self.blocks, "block {block} is outside the pool");
            if host.offset(last_layer, other) + self.shape.layer_bytes() > host.memory.len() {
                let problem = format!("block {other} is outside the {} bytes of host memory", host.memory.len());
                return Err(MemoryError::Failed(problem));
            }
        }
        // The two directions have separate queues, but a copier's copies finish in order.
        if std::mem::replace(&mut self.direction, direction) != direction {
            self.wait(self.started)?;
        }
        let layer_bytes = self.shape.layer_bytes();
        let longest = if host.block_stride == layer_bytes { (BATCH_BYTES / layer_bytes).max(1) } else { 1 };
        let job = Job {
            copy: self.started + 1,
            direction,
            host: host.clone(),
            pinned: Registered::if_pinned(&host.memory),
            runs: coalesce(&mut pairs.to_vec(), longest),
            pool: self.pool.clone(),
            layer_bytes,
            layer_starts: self.layer_starts.clone(),
            progress: self.progress.clone(),
        };
        let sent = self.queues.jobs[direction as usize].send(job);
        sent.map_err(|_| MemoryError::Failed("the KV copy thread has ended".into()))?;
        self.started += 1;
        Ok(self.started)
    }

    fn is_finished(&mut self, copy: u64) -> std::result::Result<bool, MemoryError> {
        self.progress.status().has_reached(self.end_of(copy))
    }

    fn wait(&mut self, copy: u64) -> std::result::Result<(), MemoryError> {
        self.progress.wait_for(self.end_of(copy))
    }

    fn overlap_with_next_step(&mut self, copy: u64) -> std::result::Result<bool, MemoryError> {
        if !self.is_finished(copy)? {
            self.overlaps.loads().0.push((self.progress.clone(), copy));
        }
        Ok(true)
    }
}

impl Drop for GpuCopier {
    fn drop(&mut self) {
        // After a failure, nothing of this copier is in flight.
        let _ = self.wait(self.started);
    }
}

/// A batch in flight: its job, and the position that it reaches.
type InFlight = (Arc<Job>, Position);

/// The state of the thread that submits the copies of one direction.
struct Submitter {
    /// The stream of the next batch comes first.
    streams: [(Stream, Option<InFlight>); 2],
    batch: DmaBatch,
}

impl Submitter {
    fn run(mut self, jobs: &mpsc::Receiver<Job>) {
        loop {
            // The next job starts while the last batch of the previous one is still in flight.
            let job = jobs.try_recv().or_else(|_| {
                self.finish();
                jobs.recv()
            });
            let Ok(job) = job else { return };
            // A copy may depend on the previous one of the same copier.
            if self.streams[1].1.as_ref().is_some_and(|(last, _)| Arc::ptr_eq(&last.progress, &job.progress)) {
                self.finish();
            }
            let progress = job.progress.clone();
            if progress.status().failure.is_some() {
                continue;
            }
            if let Err(error) = self.copy(Arc::new(job)) {
                self.fail(Some(progress), error);
            }
        }
    }

    /// Submits all batches of a job, and leaves the last one in flight.
    fn copy(&mut self, job: Arc<Job>) -> Result<()> {
        self.streams[0].0.context().bind()?;
        let mut bytes = 0;
        let mut parts = 0;
        for layer in job.host.layers.clone() {
            for (index, run) in job.runs.iter().enumerate() {
                let in_pool = job.layer_starts[layer] + run.pool as usize * job.layer_bytes;
                let in_host = job.host.offset(layer, run.host);
                let len = run.blocks * job.layer_bytes;
                for piece in registered::pieces(&job.host.memory, in_host..in_host + len) {
                    self.add(&job, job.pool.device_address() + (in_pool + piece.start - in_host) as u64, piece)?;
                }
                bytes += len;
                parts += 1;
                if bytes >= BATCH_BYTES || parts >= BATCH_PARTS {
                    let layers = layer + usize::from(index + 1 == job.runs.len());
                    self.submit(job.clone(), Position { copy: job.copy, layers })?;
                    bytes = 0;
                    parts = 0;
                }
            }
        }
        let end = Position::end_of(job.copy);
        self.submit(job, end)
    }

    /// Adds a copy between the pool's `address` and `range` of host memory to the next batch.
    fn add(&mut self, job: &Job, address: u64, range: Range<usize>) -> Result<()> {
        let stream = &self.streams[0].0;
        let at = range.start;
        let len = range.len();
        match (job.direction, &job.pinned) {
            (Direction::IntoPool, Some(memory)) => self.batch.push(address, memory.address(at), len),
            (Direction::OutOfPool, Some(memory)) => self.batch.push(memory.address(at), address, len),
            // The driver stages pageable memory, and blocks meanwhile.
            (Direction::IntoPool, None) => copy_in(stream, address, &job.host.memory, at, len)?,
            (Direction::OutOfPool, None) => copy_out(stream, address, &job.host.memory, at, len)?,
        }
        Ok(())
    }

    /// Submits the batch, whose completion will reach `position`, and waits for the previous one.
    fn submit(&mut self, job: Arc<Job>, position: Position) -> Result<()> {
        self.streams[0].1 = Some((job, position));
        self.batch.enqueue(&self.streams[0].0)?;
        self.switch_streams()
    }

    /// Waits for the other stream's batch, and makes that stream the next.
    fn switch_streams(&mut self) -> Result<()> {
        self.streams.swap(0, 1);
        let (stream, in_flight) = &mut self.streams[0];
        if in_flight.is_some() {
            stream.synchronize()?;
        }
        // The job is dropped first, so that a copier which has waited for it finds its memory unreferenced.
        if let Some((progress, position)) = in_flight.take().map(|(job, position)| (job.progress.clone(), position)) {
            progress.update(|status| status.position = position);
        }
        Ok(())
    }

    /// Waits for the batch in flight, if there is one.
    fn finish(&mut self) {
        if let Err(error) = self.switch_streams() {
            self.fail(None, error);
        }
    }

    /// Fails the copier of the `current` job and those with a batch in flight, once both streams are idle.
    fn fail(&mut self, current: Option<Arc<Progress>>, error: DeviceError) {
        self.streams.iter().for_each(|(stream, _)| drop(stream.synchronize()));
        let in_flight = self.streams.each_mut().map(|(_, batch)| batch.take().map(|(job, _)| job.progress.clone()));
        let error = MemoryError::from(error);
        for progress in in_flight.into_iter().chain([current]).flatten() {
            progress.update(|status| status.failure = Some(error.clone()));
        }
    }
}

/// Blocks that are consecutive both in the pool and in host memory.
#[derive(Debug, PartialEq, Eq)]
struct Run {
    pool: BlockIndex,
    host: BlockIndex,
    blocks: usize,
}

/// Sorts `(pool block, host block)` pairs and merges them into runs of at most `longest` blocks.
fn coalesce(pairs: &mut [(BlockIndex, BlockIndex)], longest: usize) -> Vec<Run> {
    pairs.sort_unstable();
    let runs = pairs.chunk_by(|a, b| (a.0 + 1, a.1 + 1) == *b).flat_map(|run| run.chunks(longest));
    runs.map(|run| Run { pool: run[0].0, host: run[0].1, blocks: run.len() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_that_are_consecutive_on_both_sides_are_coalesced() {
        let descending = [(12, 2), (11, 1), (10, 0)];
        let opposite = [(20, 9), (21, 8)];
        let long = [(0, 30), (1, 31), (2, 32), (3, 33), (4, 34)];
        let mut pairs = [&descending[..], &opposite, &long].concat();
        let expected = [(0, 30, 4), (4, 34, 1), (10, 0, 3), (20, 9, 1), (21, 8, 1)];
        assert_eq!(coalesce(&mut pairs, 4), expected.map(|(pool, host, blocks)| Run { pool, host, blocks }));
    }
}
