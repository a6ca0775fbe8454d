//! The reader threads and their queue. Each thread reads a chunk of a request into its staging buffer, verifies it and
//! copies it to the destination; with several threads, the disk stays busy during verification and copies.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use distkv_kv::copy::{Direction, HostBlocks};
use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, KvShape};

use super::format::{self, FileName};
use super::index::Location;
use super::staging::{Access, QUEUE_DEPTH, Staging, Transfer};
use super::{Done, Shared, lock};

pub const THREADS: usize = 4;
const CHUNK_BYTES: usize = 16 << 20;
/// Read bandwidth until one has been measured.
const ASSUMED_BYTES_S: f64 = 1e9;

pub enum Destination {
    Pool(Arc<KvPool>),
    Host(HostBlocks),
}

struct Request {
    shape: KvShape,
    blocks: Vec<(BlockName, BlockIndex)>,
    /// `None` once the request has completed. Locked for each copy, so that none follows the completion.
    progress: Mutex<Option<Progress>>,
}

struct Progress {
    destination: Destination,
    found: Vec<bool>,
    remaining: usize,
    done: Done,
}

impl Request {
    /// Reports the blocks found so far, unless the request has completed already.
    fn complete(&self) {
        let progress = lock(&self.progress).take();
        if let Some(Progress { found, done, .. }) = progress {
            done(found);
        }
    }
}

#[derive(Default)]
struct State {
    /// Requests, each with its first block that no thread has taken. They take turns, so a short one finishes early.
    waiting: VecDeque<(Arc<Request>, usize)>,
    /// Each thread's current request, and when it took its chunk.
    active: [Option<(Arc<Request>, Instant)>; THREADS],
    closed: bool,
    /// Start of the current bandwidth sample, and the bytes read since.
    sample: Option<(Instant, usize)>,
    bytes_s: Option<f64>,
}

impl State {
    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.active.iter().all(Option::is_none)
    }
}

#[derive(Default)]
pub struct ReadQueue {
    state: Mutex<State>,
    changed: Condvar,
}

impl ReadQueue {
    pub fn push(&self, shape: KvShape, blocks: Vec<(BlockName, BlockIndex)>, destination: Destination, done: Done) {
        let progress = Progress { destination, found: vec![false; blocks.len()], remaining: blocks.len(), done };
        let request = Arc::new(Request { shape, blocks, progress: Mutex::new(Some(progress)) });
        let mut state = lock(&self.state);
        if state.closed || request.blocks.is_empty() || !format::is_storable(&shape) {
            drop(state);
            return request.complete();
        }
        state.waiting.push_back((request, 0));
        self.changed.notify_all();
    }

    /// Completes all current and future requests without waiting for the disk, and ends the threads.
    pub fn close(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        let mut requests: Vec<_> = state.waiting.drain(..).map(|(request, _)| request).collect();
        requests.extend(state.active.iter().flatten().map(|(request, _)| request.clone()));
        drop(state);
        self.changed.notify_all();
        requests.iter().for_each(|request| request.complete());
    }

    pub fn wait_until_idle(&self, timeout: Duration) {
        drop(self.changed.wait_timeout_while(lock(&self.state), timeout, |state| !state.closed && !state.is_idle()));
    }

    /// Blocks until a chunk has taken longer than `timeout` (true) or the queue is closed (false).
    pub fn wait_for_stall(&self, timeout: Duration) -> bool {
        let mut state = lock(&self.state);
        while !state.closed {
            let longest = state.active.iter().flatten().map(|(_, since)| since.elapsed()).max().unwrap_or_default();
            let Some(rest) = timeout.checked_sub(longest) else { return true };
            state = self.changed.wait_timeout(state, rest).unwrap_or_else(PoisonError::into_inner).0;
        }
        false
    }

    pub fn bytes_s(&self) -> f64 {
        lock(&self.state).bytes_s.unwrap_or(ASSUMED_BYTES_S)
    }

    /// Waits for the next chunk. `None` once the queue is closed.
    fn take(&self, thread: usize) -> Option<(Arc<Request>, Range<usize>)> {
        let state = self.changed.wait_while(lock(&self.state), |state| !state.closed && state.waiting.is_empty());
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        let (request, start) = state.waiting.pop_front()?;
        let end =
            request.blocks.len().min(start + (CHUNK_BYTES / format::stride(&request.shape)).clamp(1, QUEUE_DEPTH));
        if end < request.blocks.len() {
            state.waiting.push_back((request.clone(), end));
        }
        state.active[thread] = Some((request.clone(), Instant::now()));
        state.sample.get_or_insert((Instant::now(), 0));
        Some((request, start..end))
    }

    fn finish_chunk(&self, thread: usize, bytes: usize) {
        let mut state = lock(&self.state);
        state.active[thread] = None;
        let Some((since, total)) = state.sample.take().map(|(since, total)| (since, total + bytes)) else { return };
        if !state.is_idle() && total < 64 * CHUNK_BYTES {
            state.sample = Some((since, total));
            return;
        }
        // A short read measures latency rather than bandwidth, so a sample's weight grows with its size.
        let weight = 0.5 * (total as f64 / (16 * CHUNK_BYTES) as f64).min(1.0);
        let measured = total as f64 / since.elapsed().as_secs_f64().max(1e-6);
        state.bytes_s = Some((1.0 - weight) * state.bytes_s.unwrap_or(ASSUMED_BYTES_S) + weight * measured);
        self.changed.notify_all();
    }
}

pub fn staging_bytes(shape: &KvShape) -> usize {
    CHUNK_BYTES.max(format::stride(shape))
}

/// The body of reader thread number `thread`.
pub fn run(shared: &Shared, thread: usize, mut staging: Staging) {
    while let Some((request, chunk)) = shared.reads.take(thread) {
        let blocks = &request.blocks[chunk.clone()];
        let slots = shared.check(read_chunk(shared, &mut staging, &request.shape, blocks)).unwrap_or_default();
        let bytes = slots.len() * request.shape.block_bytes();
        shared.read_bytes.fetch_add(bytes as u64, Relaxed);
        let is_last = shared.check(deliver(&mut staging, &request, chunk, slots)).unwrap_or(true);
        shared.reads.finish_chunk(thread, bytes);
        if is_last {
            request.complete();
        }
    }
}

/// Reads each block into the slot with its position in `blocks`. Returns the slots that hold verified blocks.
fn read_chunk(
    shared: &Shared,
    staging: &mut Staging,
    shape: &KvShape,
    blocks: &[(BlockName, BlockIndex)],
) -> io::Result<Vec<usize>> {
    let stride = format::stride(shape);
    staging.reserve(staging_bytes(shape))?;
    let mut wanted: Vec<usize> = (0..blocks.len()).collect();
    let mut verified = Vec::new();
    // Each failure removes a location from the index, and the next round tries the block's other locations.
    while !wanted.is_empty() {
        let located: Vec<(usize, Location)> = {
            let mut index = shared.index();
            wanted.drain(..).filter_map(|slot| Some((slot, index.find(&blocks[slot].0.hash, shape)?))).collect()
        };
        let mut files = HashMap::new();
        for (_, location) in &located {
            if let Entry::Vacant(entry) = files.entry(location.pack) {
                entry.insert(shared.directory.open_file(FileName::Pack(location.pack))?);
            }
        }
        let mut reads = Vec::new();
        let mut transfers = Vec::new();
        for (slot, location) in located {
            if let Some((file, _)) = &files[&location.pack] {
                reads.push((slot, location));
                transfers.push(Transfer::new(file, location.offset, slot * stride, stride));
            } else {
                shared.index().remove_pack(location.pack);
                wanted.push(slot);
            }
        }
        shared.transfer(staging, Access::Read, &mut transfers)?;
        for ((slot, location), transfer) in reads.into_iter().zip(transfers) {
            let kv = &staging.bytes()[slot * stride..][..shape.block_bytes()];
            if transfer.is_complete() && format::checksum(location.name, kv) == location.checksum {
                verified.push(slot);
            } else {
                shared.corrupt_blocks.fetch_add(1, Relaxed);
                shared.index().remove_block(&location.name.hash, location.pack);
                wanted.push(slot);
            }
        }
    }
    Ok(verified)
}

/// Copies the verified `slots` of a chunk to their destinations. Returns true if this was the request's last chunk.
fn deliver(staging: &mut Staging, request: &Request, chunk: Range<usize>, slots: Vec<usize>) -> io::Result<bool> {
    let mut progress = lock(&request.progress);
    let Some(progress) = progress.as_mut() else { return Ok(false) };
    let pair = |slot: usize| (request.blocks[chunk.start + slot].1, slot as BlockIndex);
    let mut pairs: Vec<_> = slots.into_iter().map(pair).collect();
    match &progress.destination {
        Destination::Pool(pool) => {
            pairs.retain(|&(block, _)| block < pool.blocks());
            staging.copy(Direction::IntoPool, pool, &pairs)?;
        }
        Destination::Host(host) => {
            pairs.retain(|&(block, slot)| staging.copy_to_host(&request.shape, slot, host, block))
        }
    }
    for (_, slot) in pairs {
        progress.found[chunk.start + slot as usize] = true;
    }
    progress.remaining -= chunk.len();
    Ok(progress.remaining == 0)
}
