//! The serving side: answers [`Get`]s from the node's pools and its disk.
//!
//! Where it can, the transport reads a block directly from a pool in host memory. Other blocks are first gathered in a
//! staging buffer. No block is referenced; the reply names only those that were unchanged after they had been read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use distkv_fabric::{Access, Memory, PeerId, RegionId, Write};

use super::connections::Connections;
use super::staging::Staging;
use super::wire::{CHUNK_BYTES, Get, MAX_GETS, Message, Scope};
use super::worker::{Command, Mailbox};
use super::{Shared, add, count};
use crate::kv::copy::{Direction, HostBlocks};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{BlockIndex, KvShape};
use crate::kv::table::BlockRef;
use crate::kv::tiers::DiskIndex;
use crate::prefix::write_back::mark_fetched;

/// Maximum number of requests in progress, and therefore of staging buffers, per transport.
const MAX_ACTIVE: usize = 16;
pub(super) const MAX_ACTIVE_PER_CONNECTION: usize = 4;
/// A reply is sent after its writes have finished, and queues behind the writes of this many requests, less one.
const MAX_WRITING_PER_CONNECTION: usize = 2;
/// Limits the staging buffer that a node without a pool allocates to serve a shape from its disk.
const MAX_DISK_BLOCK_BYTES: usize = 64 << 20;

/// Blocks of one pool, each with its position in the request.
struct PoolBlocks {
    pool: Arc<KvPool>,
    blocks: Vec<(usize, BlockRef)>,
}

impl PoolBlocks {
    /// Call after reading the blocks.
    fn mark_unchanged(&self, found: &mut [bool]) {
        self.blocks.iter().for_each(|&(at, block)| found[at] = self.pool.table().is_unchanged(block));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    /// A copy thread or the disk tier fills the staging buffer.
    Gathering,
    Gathered,
    /// The source is in use until the connection has finished this number of writes.
    Writing {
        until: usize,
        since: Instant,
    },
}

struct Serving {
    peer: PeerId,
    get: Get,
    stage: Stage,
    /// Blocks that the transport reads from their pools, with the pool's region.
    direct: Vec<(RegionId, PoolBlocks)>,
    buffer: Option<Arc<Staging>>,
    /// Until the writes have finished, the blocks in `buffer`.
    found: Vec<bool>,
}

/// The requests that one worker serves.
pub(super) struct Server {
    shared: Arc<Shared>,
    mailbox: Mailbox,
    /// In order of arrival.
    requests: BTreeMap<u64, Serving>,
    last_id: u64,
    idle_buffers: Vec<Arc<Staging>>,
    pool_regions: Vec<(Arc<Memory>, RegionId)>,
}

impl Server {
    pub fn new(shared: Arc<Shared>, mailbox: Mailbox) -> Self {
        let (requests, idle_buffers, pool_regions) = Default::default();
        Self { shared, mailbox, requests, last_id: 0, idle_buffers, pool_regions }
    }

    /// True while writes are in flight. Not every transport raises an event when they finish.
    pub fn is_writing(&self) -> bool {
        self.requests.values().any(|request| matches!(request.stage, Stage::Writing { .. }))
    }

    /// An error is a protocol violation.
    pub fn handle_get(&mut self, peer: PeerId, get: Get) -> Result<(), &'static str> {
        if self.requests.values().filter(|request| request.peer == peer).count() >= MAX_GETS {
            return Err("too many requests in flight");
        }
        self.last_id += 1;
        let found = vec![false; get.names.len()];
        let request = Serving { peer, get, stage: Stage::Waiting, direct: Vec::new(), buffer: None, found };
        self.requests.insert(self.last_id, request);
        Ok(())
    }

    pub fn handle_gathered(&mut self, request: u64, found: Vec<bool>) {
        if let Some(request) = self.requests.get_mut(&request) {
            (request.found, request.stage) = (found, Stage::Gathered);
        }
    }

    /// Moves each request as far as it can go, oldest first. Returns true if any has ended, which lets others go on.
    pub fn advance(&mut self, connections: &mut Connections) -> bool {
        let ids: Vec<u64> = self.requests.keys().copied().collect();
        for &id in &ids {
            let Some(mut request) = self.requests.remove(&id) else { continue };
            let (mut active, mut own_active, mut own_writing) = (0, 0, 0);
            for other in self.requests.values().filter(|other| other.stage != Stage::Waiting) {
                active += 1;
                own_active += usize::from(other.peer == request.peer);
                own_writing += usize::from(other.peer == request.peer && matches!(other.stage, Stage::Writing { .. }));
            }
            let is_open = connections.is_open(request.peer);
            if is_open
                && request.stage == Stage::Waiting
                && active < MAX_ACTIVE
                && own_active < MAX_ACTIVE_PER_CONNECTION
            {
                self.gather(connections, id, &mut request);
            }
            if request.stage == Stage::Gathered && own_writing < MAX_WRITING_PER_CONNECTION {
                request.write(connections);
            }
            let has_ended = match request.stage {
                // The buffer is being written, even if the connection has closed.
                Stage::Gathering => false,
                _ if !connections.is_open(request.peer) => true,
                Stage::Writing { until, .. } if connections.finished_writes(request.peer) >= until => {
                    self.reply(connections, &mut request);
                    true
                }
                Stage::Writing { since, .. } if since.elapsed() > self.shared.deadline => {
                    connections.fail(request.peer, "the peer does not read its blocks");
                    true
                }
                _ => false,
            };
            if has_ended {
                self.idle_buffers.extend(request.buffer);
            } else {
                self.requests.insert(id, request);
            }
        }
        self.requests.len() < ids.len()
    }

    /// Looks the blocks up, and starts staging those that the transport cannot read directly.
    fn gather(&mut self, connections: &mut Connections, id: u64, request: &mut Serving) {
        let Get { scope: Scope { shape, cleared_at }, ref names, .. } = request.get;
        let pools = (self.shared.pools)();
        let has_shape =
            pools.first().map_or(shape.block_bytes() <= MAX_DISK_BLOCK_BYTES, |pool| *pool.shape() == shape);
        let in_scope = has_shape && cleared_at == self.shared.cleared_at();
        let mut missing: Vec<usize> = (0..names.len()).filter(|_| in_scope).collect();
        let mut staged = Vec::new();
        // The host tier comes first, which spares the GPU's bus.
        for pool in pools.iter().rev() {
            let (cache, mut blocks) = (pool.cache(), Vec::new());
            missing.retain(|&at| cache.get(&names[at].hash).map(|block| blocks.push((at, block))).is_none());
            drop(cache);
            if !blocks.is_empty() {
                let blocks = PoolBlocks { pool: pool.clone(), blocks };
                match self.region_of(connections, pool, &pools) {
                    Some(region) => request.direct.push((region, blocks)),
                    None => staged.push(blocks),
                }
            }
        }
        let mut on_disk: Vec<_> = missing.into_iter().map(|at| (names[at], at as BlockIndex)).collect();
        on_disk.retain(|&(name, _)| self.shared.disk.as_ref().is_some_and(|disk| disk.contains(&[name])[0]));
        add(&self.shared.counters.requested_blocks, names.len());
        request.stage = Stage::Gathered;
        if staged.is_empty() && on_disk.is_empty() {
            return;
        }
        let bytes = CHUNK_BYTES.max(shape.block_bytes());
        let buffer =
            self.shared.staging.buffer(&mut self.idle_buffers, &mut *connections.transport, bytes, Access::LocalOnly);
        let Some(buffer) = self.shared.copies.check(buffer) else { return };
        (request.stage, request.buffer) = (Stage::Gathering, Some(buffer.clone()));
        let (shared, mailbox, mut found) = (self.shared.clone(), self.mailbox.clone(), request.found.clone());
        self.shared.copies.run(move || {
            for part in staged {
                let pairs: Vec<_> = part.blocks.iter().map(|&(at, block)| (block.index, at as BlockIndex)).collect();
                if shared.copies.check(buffer.copy(&part.pool, Direction::OutOfPool, &pairs)).is_some() {
                    part.mark_unchanged(&mut found);
                }
            }
            let positions: Vec<_> = on_disk.iter().map(|&(_, at)| at as usize).collect();
            let finish = move |read: Vec<bool>| {
                positions.into_iter().zip(read).for_each(|(at, read)| found[at] = read);
                mailbox.post(Command::Gathered { request: id, found });
            };
            let into = HostBlocks::contiguous(buffer.memory.clone(), &shape, shape.block_bytes());
            match shared.disk.as_ref().filter(|_| !on_disk.is_empty()) {
                Some(disk) => disk.read(shape, on_disk, into, Box::new(finish)),
                None => finish(Vec::new()),
            }
        });
    }

    /// The region through which the transport reads `pool`, one of the node's `pools`. `None` if blocks are staged.
    fn region_of(&mut self, connections: &mut Connections, pool: &KvPool, pools: &[Arc<KvPool>]) -> Option<RegionId> {
        let transport = &mut *connections.transport;
        let memory = pool.on_host().filter(|_| reads_directly(transport.name(), pool.shape()))?;
        if let Some((_, region)) = self.pool_regions.iter().find(|(other, _)| Arc::ptr_eq(other, memory)) {
            return Some(*region);
        }
        let is_current = |old| pools.iter().any(|pool| pool.on_host().is_some_and(|memory| Arc::as_ptr(memory) == old));
        for (_, region) in self.pool_regions.extract_if(.., |(old, _)| !is_current(Arc::as_ptr(old))) {
            self.shared.copies.check(transport.deregister(region));
        }
        let region = self.shared.copies.check(transport.register(memory, Access::LocalOnly))?;
        self.pool_regions.push((memory.clone(), region));
        Some(region)
    }

    fn reply(&self, connections: &mut Connections, request: &mut Serving) {
        let mut found = std::mem::take(&mut request.found);
        request.direct.iter().for_each(|(_, part)| part.mark_unchanged(&mut found));
        let sent = || request.get.names.iter().zip(&found).filter(|(_, found)| **found).map(|(name, _)| name.hash);
        (self.shared.pools)().iter().for_each(|pool| mark_fetched(pool, sent()));
        let scope = Scope { cleared_at: self.shared.cleared_at(), ..request.get.scope };
        add(&self.shared.counters.served_bytes, count(&found) * scope.shape.block_bytes());
        connections.send(request.peer, &Message::Found { id: request.get.id, scope, found });
    }
}

impl Serving {
    fn write(&mut self, connections: &mut Connections) {
        let Get { scope: Scope { shape, .. }, key, offset, .. } = &self.get;
        let (block_bytes, layer_bytes) = (shape.block_bytes(), shape.layer_bytes());
        let mut write = |local, from: usize, to: usize, len: usize| {
            let (local_offset, remote_offset, len) = (from as u64, offset + to as u64, len as u64);
            connections.write(self.peer, Write { local, local_offset, len, remote: key, remote_offset, notify: None });
        };
        if let Some(buffer) = &self.buffer {
            let mut start = 0;
            for run in self.found.chunk_by(|a, b| a == b) {
                if run[0] {
                    write(buffer.region, start, start, run.len() * block_bytes);
                }
                start += run.len() * block_bytes;
            }
        }
        for (region, PoolBlocks { pool, blocks }) in &self.direct {
            for &(at, block) in blocks {
                for layer in 0..shape.layers as usize {
                    write(
                        *region,
                        pool.offset(layer, block.index),
                        at * block_bytes + layer * layer_bytes,
                        layer_bytes,
                    );
                }
            }
        }
        self.stage = Stage::Writing { until: connections.posted_writes(self.peer), since: Instant::now() };
    }
}

/// Reading from a pool saves a copy, but takes one write per layer of a block.
fn reads_directly(transport: &str, shape: &KvShape) -> bool {
    match transport {
        "shm" | "loopback" => shape.layer_bytes() >= 4 << 10,
        // Registering a pool with the NIC would pin all of it, and stall the worker for seconds.
        "verbs" => false,
        _ => shape.layer_bytes() >= 32 << 10,
    }
}
