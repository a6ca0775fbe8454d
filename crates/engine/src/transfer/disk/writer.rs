//! The writer thread: collects newly named blocks from the pools into packs. It also makes all changes to the
//! directory, so a clear is ordered with respect to every write.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use distkv_kv::copy::Direction;
use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, KvShape};
use distkv_kv::table::BlockRef;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::catalog::Catalog;
use super::directory::unless_gone;
use super::format::{self, Entry, FileName, Header, MAX_BLOCKS};
use super::staging::{Access, Staging, Transfer};
use super::{Pools, Shared};

/// Interval between checks of the pools for new blocks.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const PACK_BYTES: u64 = 64 << 20;
/// Packs are the unit of eviction, so a small cache gets smaller ones.
const MIN_PACKS: u64 = 16;
/// The longest that one pack waits for loads, which would otherwise starve the writer.
const MAX_YIELD: Duration = Duration::from_secs(1);

/// The sender in a command gets a message when the command has been carried out.
pub enum Command {
    Flush(Sender<()>),
    Clear(u64, Sender<()>),
    Stop,
}

/// The blocks in the staging buffer, which will become the next pack.
struct Batch {
    shape: KvShape,
    capacity: usize,
    /// Slots taken, including those of blocks that were evicted during their copy.
    slots: usize,
    blocks: Vec<(Entry, BlockIndex)>,
    started: Instant,
}

/// Blocks per pack, in a cache of `limit` bytes.
fn pack_capacity(shape: &KvShape, limit: u64) -> usize {
    (PACK_BYTES.min(limit / MIN_PACKS) as usize / format::stride(shape)).clamp(1, MAX_BLOCKS)
}

pub fn staging_bytes(shape: &KvShape, limit: u64) -> usize {
    let capacity = pack_capacity(shape, limit);
    capacity * format::stride(shape) + Header::padded_len(capacity)
}

pub struct Writer {
    shared: Arc<Shared>,
    pools: Pools,
    catalog: Catalog,
    staging: Staging,
    tracked: Vec<Weak<KvPool>>,
    pending: VecDeque<BlockName>,
    batch: Option<Batch>,
    /// The last clear before everything in `pending` and `batch`.
    cleared_at: u64,
    flushes: Vec<Sender<()>>,
}

impl Writer {
    pub fn new(shared: Arc<Shared>, pools: Pools, catalog: Catalog, staging: Staging) -> Self {
        let cleared_at = shared.cleared_at.load(Relaxed);
        Self {
            shared,
            pools,
            catalog,
            staging,
            tracked: Default::default(),
            pending: Default::default(),
            batch: None,
            cleared_at,
            flushes: Default::default(),
        }
    }

    pub fn run(mut self, commands: &Receiver<Command>) {
        let mut busy = true;
        loop {
            match commands.recv_timeout(if busy { Duration::ZERO } else { POLL_INTERVAL }) {
                Ok(Command::Flush(done)) => self.flushes.push(done),
                Ok(Command::Clear(cleared_at, done)) => {
                    self.catalog.forget_all();
                    self.shared.clear_directory(cleared_at);
                    self.discard_pending();
                    let _ = done.send(());
                }
                Ok(Command::Stop) | Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {}
            }
            let stepped = if self.shared.is_enabled() { self.step() } else { Ok(false) };
            // Any operation may fail if the directory is deleted during the step.
            let stepped = stepped.or_else(|error| if self.catalog.restore()? { Ok(true) } else { Err(error) });
            busy = self.shared.check(stepped).unwrap_or(false);
            if !busy {
                for done in self.flushes.drain(..) {
                    let _ = done.send(());
                }
            }
        }
    }

    /// Stages some blocks or writes one pack. Returns false if there was nothing to do.
    fn step(&mut self) -> io::Result<bool> {
        self.catalog.refresh()?;
        if self.cleared_at < self.shared.cleared_at.load(Relaxed) {
            self.discard_pending();
        }
        let pools = self.track_pools();
        if self.pending.is_empty() {
            for pool in &pools {
                self.pending.extend(pool.cache().take_inserted(MAX_BLOCKS));
            }
        }
        let is_due = |batch: &Batch| {
            let is_flushed = !self.flushes.is_empty() && self.pending.is_empty();
            batch.slots == batch.capacity || is_flushed || batch.started.elapsed() >= self.shared.tuning.linger
        };
        if self.batch.as_ref().is_some_and(is_due) {
            self.write_batch()?;
        } else if !self.pending.is_empty() {
            self.stage(&pools)?;
        } else {
            if !self.flushes.is_empty() {
                self.catalog.publish_uses()?;
            }
            return Ok(false);
        }
        Ok(true)
    }

    /// The current pools. The blocks that a new pool already has become pending.
    fn track_pools(&mut self) -> Vec<Arc<KvPool>> {
        let pools = (self.pools)();
        for pool in pools.iter().filter(|pool| !self.tracked.iter().any(|known| known.as_ptr() == Arc::as_ptr(pool))) {
            let mut cache = pool.cache();
            cache.track_inserted();
            let name = |index| cache.name_of(BlockRef { index, generation: pool.table().entry(index)?.generation });
            self.pending.extend((0..pool.blocks()).filter_map(name).take(cache.len()));
        }
        self.tracked = pools.iter().map(Arc::downgrade).collect();
        pools
    }

    /// Forgets every block that was named before now.
    fn discard_pending(&mut self) {
        self.cleared_at = self.shared.cleared_at.load(Relaxed);
        for pool in self.track_pools() {
            pool.cache().take_inserted(usize::MAX);
        }
        self.pending.clear();
        self.batch = None;
    }

    /// Copies a run of pending blocks from one pool into the batch.
    fn stage(&mut self, pools: &[Arc<KvPool>]) -> io::Result<()> {
        let mut source = None;
        let mut copies: Vec<(BlockName, BlockRef, BlockIndex)> = Vec::new();
        while let Some(&name) = self.pending.front() {
            // The host tier comes last and is the cheapest to copy from.
            let found = pools.iter().rev().find_map(|pool| Some((pool, pool.cache().get(&name.hash)?)));
            let is_staged = copies.iter().any(|copy| copy.0 == name)
                || self.batch.iter().flat_map(|batch| &batch.blocks).any(|(entry, _)| entry.name == name);
            if let Some((pool, block)) = found
                && !is_staged
                && self.shared.index().find(&name.hash, pool.shape()).is_none()
            {
                if self.batch.is_none() {
                    self.batch = Some(self.new_batch(*pool.shape())?);
                }
                let Some(batch) = &mut self.batch else { break };
                if batch.shape != *pool.shape() {
                    batch.capacity = batch.slots;
                }
                if batch.slots == batch.capacity || !Arc::ptr_eq(source.get_or_insert(pool), pool) {
                    break;
                }
                copies.push((name, block, batch.slots as BlockIndex));
                batch.slots += 1;
            }
            self.pending.pop_front();
        }
        let Some(pool) = source else { return Ok(()) };
        let pairs: Vec<_> = copies.iter().map(|&(_, block, slot)| (block.index, slot)).collect();
        self.staging.copy(Direction::OutOfPool, pool, &pairs)?;
        copies.retain(|&(_, block, _)| pool.table().is_unchanged(block));
        let shape = pool.shape();
        let buffer = self.staging.bytes();
        if let Some(batch) = &mut self.batch {
            for (name, _, slot) in copies {
                let kv = &buffer[slot as usize * format::stride(shape)..][..shape.block_bytes()];
                batch.blocks.push((Entry { name, checksum: format::checksum(name, kv) }, slot));
            }
        }
        Ok(())
    }

    fn new_batch(&mut self, shape: KvShape) -> io::Result<Batch> {
        let limit = self.shared.limit_bytes.load(Relaxed);
        let stride = format::stride(&shape);
        if !format::is_storable(&shape) || (Header::padded_len(1) + stride) as u64 > limit {
            return Err(io::Error::other(format!("an rBlock of {stride} bytes does not fit (the limit is {limit})")));
        }
        self.staging.reserve(staging_bytes(&shape, limit))?;
        Ok(Batch {
            shape,
            capacity: pack_capacity(&shape, limit),
            slots: 0,
            blocks: Vec::new(),
            started: Instant::now(),
        })
    }

    fn write_batch(&mut self) -> io::Result<()> {
        let Some(batch) = self.batch.take().filter(|batch| !batch.blocks.is_empty()) else { return Ok(()) };
        if self.flushes.is_empty() {
            self.shared.reads.wait_until_idle(MAX_YIELD);
        }
        let entries = batch.blocks.iter().map(|&(entry, _)| entry).collect();
        let header = Header { cleared_at: self.cleared_at, shape: batch.shape, entries };
        let id = rand::random();
        let bytes = header.offset(batch.blocks.len());
        let partial = FileName::Partial { id, bytes };
        let pack = FileName::Pack(id);
        self.catalog.restore()?;
        let file = self.shared.directory.create(partial)?;
        // Another process may delete the partial file at any time, to clear or to evict.
        let published = unless_gone(self.catalog.reserve(partial, bytes).and_then(|()| {
            if header.cleared_at < self.shared.cleared_at.load(Relaxed) {
                return Err(Errno::NOENT.into());
            }
            self.fill(&file, &header, &batch)?;
            let now = SystemTime::now();
            file.set_modified(now)?;
            self.shared.directory.rename(partial, pack).map(|()| now)
        }));
        let Ok(Some(now)) = published else { return published.and(self.catalog.remove(partial)) };
        self.catalog.forget(partial);
        self.catalog.record(pack, bytes, now);
        self.shared.add_pack(id, &header, bytes);
        self.shared.written_bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    fn fill(&mut self, file: &File, header: &Header, batch: &Batch) -> io::Result<()> {
        // Writes that extend a file are serialized by most file systems.
        match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, header.offset(batch.blocks.len())) {
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let stride = format::stride(&batch.shape);
        let header_len = Header::padded_len(batch.blocks.len());
        let buffer = self.staging.bytes();
        let header_offset = batch.slots * stride;
        let mut encoded = header.encode();
        encoded.resize(header_len, 0);
        buffer[header_offset..][..header_len].copy_from_slice(&encoded);
        let mut transfers = vec![Transfer::new(file, 0, header_offset, header_len)];
        for (position, &(_, slot)) in batch.blocks.iter().enumerate() {
            // The padding could hold KV from before a clear.
            buffer[slot as usize * stride..][batch.shape.block_bytes()..stride].fill(0);
            transfers.push(Transfer::new(file, header.offset(position), slot as usize * stride, stride));
        }
        self.shared.transfer(&mut self.staging, Access::Write, &mut transfers)?;
        if !transfers.iter().all(Transfer::is_complete) {
            return Err(Errno::STALE.into());
        }
        // Network file systems report a full disk only now.
        file.sync_data()
    }
}
