//! The sending side of a turn: holds the successor's requests until the engine has provided their layer.
//!
//! As for cached blocks, no reference is taken; a piece is sent only if its blocks were unchanged after the copy.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use distkv_fabric::{Access, PeerId, Write};

use crate::cache::connections::Connections;
use crate::cache::staging::Staging;
use crate::cache::wire::{GetLayer, MAX_GETS, Message, layer_chunk_blocks};
use crate::cache::{Shared, add, lock};
use crate::kv::copy::Direction;
use crate::kv::pool::KvPool;
use crate::kv::table::BlockRef;

/// Most pieces that are being written at a time.
const MAX_WRITING: usize = 4;

enum Lookup {
    Ready(Arc<KvPool>, Vec<BlockRef>),
    Later,
    Never,
}

/// A buffer that is in use until the connection has finished `until` writes.
struct Writing {
    peer: PeerId,
    until: usize,
    since: Instant,
    buffer: Arc<Staging>,
}

/// The requests for layers that one worker serves, in order.
pub(in crate::cache) struct LayerServer {
    shared: Arc<Shared>,
    requests: VecDeque<(PeerId, GetLayer)>,
    writing: Vec<Writing>,
    idle_buffers: Vec<Arc<Staging>>,
}

impl LayerServer {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared, requests: VecDeque::new(), writing: Vec::new(), idle_buffers: Vec::new() }
    }

    /// True while writes are in flight. Not every transport raises an event when they finish.
    pub fn is_writing(&self) -> bool {
        !self.writing.is_empty()
    }

    /// An error is a protocol violation.
    pub fn handle_get(&mut self, peer: PeerId, get: GetLayer) -> Result<(), &'static str> {
        // The requests of a failed pull may still be here when the next one starts.
        if self.requests.iter().filter(|(other, _)| *other == peer).count() >= 2 * MAX_GETS {
            return Err("too many requests in flight");
        }
        self.requests.push_back((peer, get));
        Ok(())
    }

    /// Answers the requests that can be answered. Returns true if there were any.
    pub fn advance(&mut self, connections: &mut Connections) -> bool {
        let is_written = |w: &Writing| !connections.is_open(w.peer) || connections.finished_writes(w.peer) >= w.until;
        self.idle_buffers.extend(self.writing.extract_if(.., |w| is_written(w)).map(|w| w.buffer));
        for stalled in self.writing.iter().filter(|w| w.since.elapsed() > self.shared.deadline) {
            connections.fail(stalled.peer, "the peer does not read its blocks");
        }
        self.requests.retain(|(peer, _)| connections.is_open(*peer));
        let before = self.requests.len();
        while let Some((peer, get)) = self.requests.pop_front() {
            let found = match self.look_up(&get) {
                Lookup::Never => false,
                Lookup::Ready(pool, blocks) if self.writing.len() < MAX_WRITING => {
                    self.write(connections, peer, &get, &pool, &blocks).is_some()
                }
                Lookup::Ready(..) | Lookup::Later => {
                    self.requests.push_front((peer, get));
                    break;
                }
            };
            connections.send(peer, &Message::FoundLayer { id: get.id, found });
        }
        self.requests.len() < before
    }

    fn look_up(&self, get: &GetLayer) -> Lookup {
        let outflow = lock(&self.shared.member.outflow);
        let Some(outflow) = outflow.as_ref().filter(|o| o.ring == get.ring && *o.pool.shape() == get.shape) else {
            return Lookup::Never;
        };
        let ready = if (get.layer as usize) < outflow.layers { outflow.blocks.len() } else { outflow.complete };
        match outflow.blocks[..ready].get(get.first as usize..get.first as usize + get.count as usize) {
            Some(blocks) => Lookup::Ready(outflow.pool.clone(), blocks.to_vec()),
            None => Lookup::Later,
        }
    }

    /// Posts the write of a piece. Returns `None` if its blocks are gone or cannot be copied.
    fn write(
        &mut self,
        connections: &mut Connections,
        peer: PeerId,
        get: &GetLayer,
        pool: &KvPool,
        blocks: &[BlockRef],
    ) -> Option<()> {
        let (copies, layer_bytes) = (&self.shared.copies, get.shape.layer_bytes());
        let bytes = layer_chunk_blocks(&get.shape) * layer_bytes;
        let buffer =
            self.shared.staging.buffer(&mut self.idle_buffers, &mut *connections.transport, bytes, Access::LocalOnly);
        let buffer = copies.check(buffer)?;
        let pairs: Vec<_> = blocks.iter().map(|block| block.index).zip(0..).collect();
        let copied = copies.check(buffer.copy_layer(pool, Direction::OutOfPool, get.layer as usize, &pairs));
        if copied.is_none() || !blocks.iter().all(|&block| pool.table().is_unchanged(block)) {
            self.idle_buffers.push(buffer);
            return None;
        }
        let (local, len) = (buffer.region, (blocks.len() * layer_bytes) as u64);
        let write = Write { local, local_offset: 0, len, remote: &get.key, remote_offset: get.offset, notify: None };
        connections.write(peer, write);
        add(&self.shared.counters.served_bytes, len as usize);
        self.writing.push(Writing { peer, until: connections.posted_writes(peer), since: Instant::now(), buffer });
        Some(())
    }
}
