//! The receiving side of a turn. The blocks arrive in pieces, layer after layer, through a staging ring.

use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use distkv_fabric::{Access, PeerId, RemoteKey};

use crate::cache::connections::Connections;
use crate::cache::staging::Staging;
use crate::cache::wire::{GetLayer, Message, layer_chunk_blocks};
use crate::cache::{Shared, add, lock};
use crate::kv::copy::Direction;
use crate::kv::pool::KvPool;
use crate::kv::rblock::BlockIndex;
use crate::schedule::cooperative::{RingId, Turn};

/// Pieces in flight.
const SLOTS: usize = 8;
/// How often a waiting engine checks whether it should give up.
const CANCEL_POLL: Duration = Duration::from_millis(5);

/// The blocks that one turn receives.
pub(in crate::cache) struct Inflow {
    ring: RingId,
    pool: Arc<KvPool>,
    /// Index in the sequence of the first block.
    first: usize,
    blocks: Vec<BlockIndex>,
    /// Held during each copy, so that nothing is written to the pool after a failure.
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Leading pieces that are in the pool.
    stored: usize,
    failure: Option<String>,
}

impl Inflow {
    pub fn new(pool: Arc<KvPool>, turn: &Turn) -> Self {
        let blocks = turn.blocks[turn.receive.clone()].iter().map(|block| block.index).collect();
        let (state, changed) = Default::default();
        Self { ring: turn.ring, pool, first: turn.receive.start, blocks, state, changed }
    }

    fn pieces_per_layer(&self) -> usize {
        self.blocks.len().div_ceil(layer_chunk_blocks(self.pool.shape()))
    }

    fn pieces(&self) -> usize {
        self.pieces_per_layer() * self.pool.shape().layers as usize
    }

    /// A piece's layer, and its indices in `blocks`.
    fn piece(&self, number: usize) -> (usize, Range<usize>) {
        let (per_layer, size) = (self.pieces_per_layer(), layer_chunk_blocks(self.pool.shape()));
        let start = number % per_layer * size;
        (number / per_layer, start..self.blocks.len().min(start + size))
    }

    /// Waits until the first `layers` layers are in the pool.
    pub fn wait(&self, layers: usize, is_cancelled: &dyn Fn() -> bool) -> Result<(), String> {
        let mut state = lock(&self.state);
        while state.stored < layers * self.pieces_per_layer() {
            if let Some(failure) = &state.failure {
                return Err(failure.clone());
            }
            if is_cancelled() {
                return Err(state.failure.insert("this node has a request of its own".into()).clone());
            }
            state = self.changed.wait_timeout(state, CANCEL_POLL).unwrap_or_else(PoisonError::into_inner).0;
        }
        Ok(())
    }

    pub fn fail(&self, reason: &str) {
        lock(&self.state).failure.get_or_insert_with(|| reason.into());
        self.changed.notify_all();
    }

    /// Copies the next piece from its slot of `ring`, unless the turn has failed. Returns the bytes copied.
    fn store(&self, ring: &Staging) -> usize {
        let (mut state, shape) = (lock(&self.state), self.pool.shape());
        if state.failure.is_some() {
            return 0;
        }
        let (layer, indices) = self.piece(state.stored);
        let slot = (state.stored % SLOTS * layer_chunk_blocks(shape)) as BlockIndex;
        let pairs: Vec<_> = self.blocks[indices].iter().copied().zip(slot..).collect();
        match ring.copy_layer(&self.pool, Direction::IntoPool, layer, &pairs) {
            Ok(()) => state.stored += 1,
            Err(error) => state.failure = Some(error),
        }
        self.changed.notify_all();
        pairs.len() * shape.layer_bytes()
    }
}

/// A worker's claim on an [`Inflow`]. Dropping it fails the pieces that have not arrived.
pub(in crate::cache) struct Pull(pub Arc<Inflow>);

impl Drop for Pull {
    fn drop(&mut self) {
        self.0.fail("the connection to the predecessor failed");
    }
}

struct Active {
    peer: PeerId,
    pull: Pull,
    ring: Arc<Staging>,
    key: RemoteKey,
    /// The id of the request for piece 0; later pieces have consecutive ids.
    first_id: u64,
    requested: usize,
    answered: usize,
    last_progress: Instant,
}

/// The pulls of one worker. One that has failed stays until its requests are answered, because the peer may still write
/// to its ring.
pub(in crate::cache) struct Puller {
    shared: Arc<Shared>,
    active: Vec<Active>,
    idle_rings: Vec<Arc<Staging>>,
    next_id: u64,
}

impl Puller {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self { shared, active: Vec::new(), idle_rings: Vec::new(), next_id: 0 }
    }

    pub fn is_idle(&self) -> bool {
        self.active.is_empty()
    }

    pub fn uses(&self, peer: PeerId) -> bool {
        self.active.iter().any(|active| active.peer == peer)
    }

    pub fn start(&mut self, connections: &mut Connections, peer: PeerId, pull: Pull) {
        let (transport, shape) = (&mut *connections.transport, pull.0.pool.shape());
        let bytes = SLOTS * layer_chunk_blocks(shape) * shape.layer_bytes();
        let ring = self.shared.staging.buffer(&mut self.idle_rings, transport, bytes, Access::RemoteWrite);
        match ring.and_then(|ring| Ok((transport.remote_key(ring.region)?, ring))) {
            Ok((key, ring)) => {
                let (first_id, last_progress) = (self.next_id, Instant::now());
                self.next_id += pull.0.pieces() as u64;
                self.active.push(Active { peer, pull, ring, key, first_id, requested: 0, answered: 0, last_progress });
            }
            Err(error) => pull.0.fail(&error.to_string()),
        }
    }

    /// Handles the reply to a request. An error is a protocol violation.
    pub fn handle_reply(&mut self, peer: PeerId, id: u64, found: bool) -> Result<(), &'static str> {
        let is_next =
            |a: &&mut Active| a.peer == peer && a.answered < a.requested && a.first_id + a.answered as u64 == id;
        let active = self.active.iter_mut().find(is_next).ok_or("a reply to an unknown request")?;
        (active.answered, active.last_progress) = (active.answered + 1, Instant::now());
        if found {
            add(&self.shared.counters.fetched_bytes, active.pull.0.store(&active.ring));
        } else {
            active.pull.0.fail("the predecessor has left the ring");
        }
        Ok(())
    }

    /// Fails the pulls of a closed connection, and discards their rings.
    pub fn handle_closed(&mut self, connections: &mut Connections, peer: PeerId) {
        for active in self.active.extract_if(.., |active| active.peer == peer) {
            self.shared.copies.check(connections.transport.deregister(active.ring.region));
        }
    }

    /// Requests pieces for the free slots, ends finished pulls, and closes connections that have stalled.
    pub fn advance(&mut self, connections: &mut Connections) {
        for active in &mut self.active {
            let inflow = &active.pull.0;
            let wanted = if lock(&inflow.state).failure.is_some() { 0 } else { inflow.pieces() };
            while active.requested < wanted.min(active.answered + SLOTS) {
                let ((layer, indices), shape) = (inflow.piece(active.requested), *inflow.pool.shape());
                let get = GetLayer {
                    id: active.first_id + active.requested as u64,
                    ring: inflow.ring,
                    shape,
                    layer: layer as u32,
                    first: (inflow.first + indices.start) as u32,
                    count: indices.len() as u32,
                    key: active.key.clone(),
                    offset: (active.requested % SLOTS * layer_chunk_blocks(&shape) * shape.layer_bytes()) as u64,
                };
                connections.send(active.peer, &Message::GetLayer(get));
                active.requested += 1;
            }
            if active.last_progress.elapsed() > self.shared.deadline {
                inflow.fail("the predecessor did not send its KV in time");
                connections.fail(active.peer, "a pull timed out");
            }
        }
        let ended = self.active.extract_if(.., |active| active.answered == active.requested);
        self.idle_rings.extend(ended.map(|active| active.ring));
    }
}
