//! The requesting side: fetches blocks for loads and for accepted offers.
//!
//! A fetch has a staging ring to itself. Each slot of the ring cycles through a request for one chunk, the peer's
//! writes and reply, and a copy into the pool, so these stages overlap. A ring is reused only if all its requests were
//! answered: a peer that has timed out may still write to it, and on shm nothing can stop that.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use distkv_fabric::{Access, PeerId, RemoteKey};

use super::connections::Connections;
use super::staging::Staging;
use super::wire::{CHUNK_BYTES, Get, MAX_GETS, Message, Offer, Scope, chunk_blocks};
use super::worker::{Command, Mailbox};
use super::{Shared, add, count, lock};
use crate::kv::copy::Direction;
use crate::kv::name::BlockName;
use crate::kv::pool::KvPool;
use crate::kv::rblock::BlockIndex;
use crate::kv::table::BlockRef;

pub(super) const SLOTS: usize = 8;
/// Maximum number of rings per transport.
pub(super) const RINGS: usize = 4;
/// Limits the rings that one silent peer can occupy.
const RINGS_PER_CONNECTION: usize = MAX_GETS / SLOTS;
/// Leaves rings for loads, which requests wait for.
const RINGS_FOR_OFFERS: usize = 2;

type Done = Box<dyn FnOnce(Vec<bool>) + Send>;

/// The destination of a fetch. Each copy into it holds a reference, and dropping the last one reports the result, so the
/// report comes exactly once and after the last write.
pub(super) struct Progress {
    shared: Arc<Shared>,
    scope: Scope,
    pool: Arc<KvPool>,
    blocks: Vec<(BlockName, BlockRef)>,
    found: Mutex<Vec<bool>>,
    done: Mutex<Option<Done>>,
}

impl Progress {
    pub fn new(shared: &Arc<Shared>, pool: Arc<KvPool>, blocks: Vec<(BlockName, BlockRef)>, done: Done) -> Arc<Self> {
        let scope = Scope { shape: *pool.shape(), cleared_at: shared.cleared_at() };
        let (found, done) = (Mutex::new(vec![false; blocks.len()]), Mutex::new(Some(done)));
        Arc::new(Self { shared: shared.clone(), scope, pool, blocks, found, done })
    }

    /// Copies those blocks of `chunk` that were `found` out of a slot of `ring`.
    fn unload(&self, ring: &Staging, slot: usize, chunk: Range<usize>, found: &[bool]) {
        let first = slot * chunk_blocks(&self.scope.shape);
        let pair = |at: usize| (self.blocks[chunk.start + at].1.index, (first + at) as BlockIndex);
        let pairs: Vec<_> = (0..found.len()).filter(|&at| found[at]).map(pair).collect();
        if self.shared.copies.check(ring.copy(&self.pool, Direction::IntoPool, &pairs)).is_some() {
            lock(&self.found)[chunk].copy_from_slice(found);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        let mut found = std::mem::take(&mut *lock(&self.found));
        if self.shared.cleared_at() != self.scope.cleared_at {
            found.fill(false);
        }
        if let Some(done) = lock(&self.done).take() {
            done(found);
        }
    }
}

/// The blocks of a fetch that travel over one connection.
pub(super) struct Part {
    progress: Arc<Progress>,
    blocks: Range<usize>,
}

impl Part {
    fn whole(progress: Arc<Progress>) -> Self {
        Self { blocks: 0..progress.blocks.len(), progress }
    }

    /// Divides the blocks into at most `parts` runs of whole chunks.
    pub fn split(progress: Arc<Progress>, parts: usize) -> impl Iterator<Item = Self> {
        let total = progress.blocks.len();
        let length = total.div_ceil(parts.max(1)).max(1).next_multiple_of(chunk_blocks(&progress.scope.shape));
        let part = move |start: usize| Self { progress: progress.clone(), blocks: start..total.min(start + length) };
        (0..total).step_by(length).map(part)
    }
}

struct Request {
    slot: usize,
    chunk: Range<usize>,
}

struct Fetch {
    id: u64,
    peer: PeerId,
    progress: Arc<Progress>,
    is_offer: bool,
    ring: Arc<Staging>,
    key: RemoteKey,
    free_slots: Vec<usize>,
    /// Unanswered requests by id.
    requests: BTreeMap<u64, Request>,
    /// The blocks that have yet to be requested.
    wanted: Range<usize>,
    last_progress: Instant,
}

/// The fetches of one worker.
pub(super) struct Fetcher {
    shared: Arc<Shared>,
    mailbox: Mailbox,
    /// Loads and offers that wait for a ring.
    loads: VecDeque<(PeerId, Part)>,
    offers: VecDeque<(PeerId, Offer)>,
    active: Vec<Fetch>,
    idle_rings: Vec<Arc<Staging>>,
    /// The last id of a fetch or a request.
    last_id: u64,
}

impl Fetcher {
    pub fn new(shared: Arc<Shared>, mailbox: Mailbox) -> Self {
        let (loads, offers, active, idle_rings) = Default::default();
        Self { shared, mailbox, loads, offers, active, idle_rings, last_id: 0 }
    }

    pub fn is_idle(&self) -> bool {
        self.active.is_empty()
    }

    pub fn uses(&self, peer: PeerId) -> bool {
        self.active.iter().any(|fetch| fetch.peer == peer) || self.loads.iter().any(|(other, _)| *other == peer)
    }

    pub fn handle_load(&mut self, peer: PeerId, part: Part) {
        self.loads.push_back((peer, part));
    }

    pub fn handle_offer(&mut self, peer: PeerId, offer: Offer) {
        // A node makes one offer at a time, so it has given up on any earlier one.
        self.offers.retain(|(other, _)| *other != peer);
        self.offers.push_back((peer, offer));
    }

    /// Handles the reply to a request. An error is a protocol violation.
    pub fn handle_found(&mut self, peer: PeerId, id: u64, scope: Scope, found: Vec<bool>) -> Result<(), &'static str> {
        let mut fetches = self.active.iter_mut().filter(|fetch| fetch.peer == peer);
        let (Request { slot, chunk }, fetch) = fetches
            .find_map(|fetch| Some((fetch.requests.remove(&id)?, fetch)))
            .ok_or("a reply to an unknown request")?;
        if found.len() != chunk.len() {
            return Err("a reply with the wrong number of blocks");
        }
        fetch.last_progress = Instant::now();
        if scope != fetch.progress.scope || !found.contains(&true) {
            fetch.free_slots.push(slot);
            return Ok(());
        }
        let (progress, ring, mailbox) = (fetch.progress.clone(), fetch.ring.clone(), self.mailbox.clone());
        let fetch = fetch.id;
        self.shared.copies.run(move || {
            progress.unload(&ring, slot, chunk, &found);
            drop(progress);
            mailbox.post(Command::Unloaded { fetch, slot });
        });
        Ok(())
    }

    pub fn handle_unloaded(&mut self, id: u64, slot: usize) {
        if let Some(fetch) = self.active.iter_mut().find(|fetch| fetch.id == id) {
            fetch.free_slots.push(slot);
            fetch.last_progress = Instant::now();
        }
    }

    /// Ends the fetches of a closed connection with what has arrived, and discards their rings.
    pub fn handle_closed(&mut self, connections: &mut Connections, peer: PeerId) {
        self.loads.retain(|(other, _)| *other != peer);
        self.offers.retain(|(other, _)| *other != peer);
        for fetch in self.active.extract_if(.., |fetch| fetch.peer == peer) {
            self.shared.copies.check(connections.transport.deregister(fetch.ring.region));
        }
    }

    /// Completes and starts fetches, requests chunks for free slots, and closes connections that have stalled.
    pub fn advance(&mut self, connections: &mut Connections) {
        let is_complete = |fetch: &Fetch| fetch.wanted.is_empty() && fetch.free_slots.len() == SLOTS;
        self.idle_rings.extend(self.active.extract_if(.., |fetch| is_complete(fetch)).map(|fetch| fetch.ring));
        while self.active.len() < RINGS && self.start_next(connections) {}
        for fetch in &mut self.active {
            let Progress { scope, blocks, .. } = &*fetch.progress;
            let per_slot = chunk_blocks(&scope.shape);
            while !fetch.wanted.is_empty()
                && let Some(slot) = fetch.free_slots.pop()
            {
                let chunk = fetch.wanted.start..fetch.wanted.end.min(fetch.wanted.start + per_slot);
                fetch.wanted.start = chunk.end;
                self.last_id += 1;
                let offset = (slot * per_slot * scope.shape.block_bytes()) as u64;
                let names = blocks[chunk.clone()].iter().map(|&(name, _)| name).collect();
                let get = Get { id: self.last_id, scope: *scope, key: fetch.key.clone(), offset, names };
                connections.send(fetch.peer, &Message::Get(get));
                fetch.requests.insert(self.last_id, Request { slot, chunk });
            }
            if fetch.last_progress.elapsed() > self.shared.deadline {
                connections.fail(fetch.peer, "a fetch timed out");
            }
        }
    }

    /// Takes the first waiting load, or else offer, that may have a ring. Returns false if there is none.
    fn start_next(&mut self, connections: &mut Connections) -> bool {
        let may_start = |peer| self.active.iter().filter(|fetch| fetch.peer == peer).count() < RINGS_PER_CONNECTION;
        let takes_offer = self.active.iter().filter(|fetch| fetch.is_offer).count() < RINGS_FOR_OFFERS;
        let load = self.loads.iter().position(|&(peer, _)| may_start(peer));
        let offer = self.offers.iter().position(|&(peer, _)| takes_offer && may_start(peer));
        if let Some((peer, part)) = load.and_then(|at| self.loads.remove(at)) {
            self.start(connections, peer, part, false);
        } else if let Some((peer, offer)) = offer.and_then(|at| self.offers.remove(at)) {
            match self.accept(peer, &offer) {
                Some(progress) => self.start(connections, peer, Part::whole(progress), true),
                None => connections.send(peer, &Message::Stored { id: offer.id, stored: Vec::new() }),
            }
        } else {
            return false;
        }
        true
    }

    fn start(&mut self, connections: &mut Connections, peer: PeerId, part: Part, is_offer: bool) {
        let Part { progress, blocks: wanted } = part;
        if wanted.is_empty() {
            return;
        }
        let (transport, bytes) = (&mut *connections.transport, CHUNK_BYTES.max(progress.scope.shape.block_bytes()));
        let ring = self.shared.staging.buffer(&mut self.idle_rings, transport, SLOTS * bytes, Access::RemoteWrite);
        let ring = ring.and_then(|ring| Ok((transport.remote_key(ring.region)?, ring)));
        let Some((key, ring)) = self.shared.copies.check(ring) else { return };
        let (free_slots, requests, last_progress) = ((0..SLOTS).rev().collect(), BTreeMap::new(), Instant::now());
        self.last_id += 1;
        let fetch = Fetch {
            id: self.last_id,
            peer,
            progress,
            is_offer,
            ring,
            key,
            free_slots,
            requests,
            wanted,
            last_progress,
        };
        self.active.push(fetch);
    }

    /// Allocates the blocks that this node takes of an offer. The result replies to the offer when it is dropped.
    fn accept(&self, peer: PeerId, offer: &Offer) -> Option<Arc<Progress>> {
        let pools = (self.shared.pools)();
        let own = self.shared.directory.read().ledger.get(self.shared.instance)?.clone();
        let scope = Scope { shape: *pools.first()?.shape(), cleared_at: own.cleared_at };
        if offer.scope != scope {
            return None;
        }
        let accepted = lock(&self.shared.intake).accept(&own, &pools, &offer.names, offer.draining)?;
        let (pool, blocks) = (accepted.pool.clone(), accepted.blocks.clone());
        let (shared, mailbox, id) = (self.shared.clone(), self.mailbox.clone(), offer.id);
        let reply = move |found: Vec<bool>| {
            add(&shared.counters.accepted_bytes, count(&found) * scope.shape.block_bytes());
            let stored = lock(&shared.intake).finish(accepted, &found);
            mailbox.post(Command::Send(peer, Message::Stored { id, stored }));
        };
        Some(Progress::new(&self.shared, pool, blocks, Box::new(reply)))
    }
}
