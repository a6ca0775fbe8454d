//! This node's transfers. Each chunk from a peer passes through a receive slot: it is requested, written by the peer,
//! and copied into the pool.
//!
//! A peer never writes into a pool, and a slot is reused only after the reply has arrived or the connection has closed.
//! A late write therefore cannot damage a block.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BlockRef;

use super::Config;
use super::actions::{BlockCopy, Outbox, Place, Slot, TransferAction};
use super::links::{LinkError, LinkId, Links};
use super::locations::Part;
use super::wire::{Get, MAX_GETS, Selection, chunk_blocks};
use distkv_schedule::planted::{Bug, planted};

/// The slots that one transfer uses per adapter: enough to keep the peer's copies, the network and this node's copies
/// busy at once.
const WINDOW: usize = 8;

/// The number of receive slots: a window for each adapter, and three more for concurrent transfers.
pub(super) fn slots(adapters: usize) -> usize {
    if adapters == 0 { 0 } else { (adapters + 3) * WINDOW }
}

/// Why a transfer ended early. The chunks that had arrived by then are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("no connection to the peer could be established")]
    Unreachable,
    #[error("the connection to the peer failed")]
    Disconnected,
    #[error("the predecessor has left the ring")]
    Refused,
    #[error("a copy on this node failed")]
    Copy,
    #[error("the transfer was cancelled")]
    Cancelled,
}

/// Transfers get free slots in this order, and then by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// A running step waits for it.
    Step,
    Request,
    Background,
}

/// A part of a transfer from a peer.
#[derive(Clone)]
pub(super) struct Leg {
    pub selection: Selection,
    /// `None` for whole blocks.
    pub layer: Option<u32>,
    /// The position of its first block in the transfer.
    pub offset: usize,
}

/// A leg that is divided into chunks.
struct Divided {
    leg: Leg,
    blocks_per_chunk: usize,
    /// The indices of its chunks in the transfer.
    chunks: Range<usize>,
}

pub(super) enum Origin {
    /// Whole blocks, any of which may be missing.
    Peer(InstanceId, Selection),
    /// They are requested in order, and the transfer fails unless all arrive.
    Legs(InstanceId, Vec<Leg>),
    /// One block on this node for each destination. The caller validates them after the copy.
    Local(Place),
    /// Blocks on this node, with their positions in the transfer, which references them until it ends.
    Referenced(Arc<KvPool>, Vec<BlockRef>, Vec<u32>),
    Nowhere,
}

impl Origin {
    /// Takes a reference to each block of `part` that still exists.
    pub fn referenced(part: Option<Part>) -> Self {
        let Some((Place::Pool(pool, blocks), positions)) = part else { return Self::Nowhere };
        let mut cache = pool.cache();
        let (blocks, positions) = blocks.into_iter().zip(positions).filter(|(block, _)| cache.retain(*block)).unzip();
        drop(cache);
        Self::Referenced(pool, blocks, positions)
    }
}

pub(super) struct Finished<P> {
    pub id: u64,
    pub purpose: P,
    /// `None` for a transfer within this node.
    pub selection: Option<Selection>,
    pub found: Vec<bool>,
    pub block_bytes: usize,
    pub result: Result<(), TransferError>,
}

struct Transfer<P> {
    purpose: P,
    priority: Priority,
    origin: Origin,
    /// The destination, whose blocks the transfer references so that they outlive its copies. `None` if it was freed
    /// before the start.
    pool: Option<Arc<KvPool>>,
    to: Vec<BlockRef>,
    started: Duration,
    legs: Vec<Divided>,
    /// For each chunk from a peer, whether it is in the pool.
    stored: Vec<bool>,
    /// The number of leading chunks that have been requested, and of those that are in the pool.
    requested: usize,
    leading: usize,
    found: Vec<bool>,
    error: Option<TransferError>,
}

impl<P> Transfer<P> {
    /// The leg of a chunk, and its positions in that leg.
    fn chunk(&self, index: usize) -> (&Leg, Range<usize>) {
        let Divided { leg, blocks_per_chunk, chunks } =
            &self.legs[self.legs.partition_point(|it| it.chunks.end <= index)];
        let start = (index - chunks.start) * blocks_per_chunk;
        (leg, start..leg.selection.blocks().min(start + blocks_per_chunk))
    }

    /// The copy of `from` to these `positions` of the destination.
    fn copy(&self, id: u64, from: Place, positions: &[u32], layer: Option<u32>) -> Option<BlockCopy> {
        let pool = self.pool.clone().filter(|_| !positions.is_empty())?;
        let shape = *pool.shape();
        let to = positions.iter().map(|&at| self.to[at as usize]).collect();
        Some(BlockCopy { id, from, to: Place::Pool(pool, to), blocks: positions.len(), shape, layer })
    }

    fn local_source(&self) -> Option<Part> {
        match &self.origin {
            Origin::Local(place) => Some((place.clone(), (0..self.to.len() as u32).collect())),
            Origin::Referenced(pool, blocks, at) => Some((Place::Pool(pool.clone(), blocks.clone()), at.clone())),
            Origin::Peer(..) | Origin::Legs(..) | Origin::Nowhere => None,
        }
    }

    /// Records that a chunk has ended. After an error, no further leg counts as complete.
    fn store(&mut self, chunk: usize) {
        assert!(!std::mem::replace(&mut self.stored[chunk], true), "chunk {chunk} has arrived twice");
        if self.error.is_none() {
            self.leading += self.stored[self.leading..].iter().take_while(|stored| **stored).count();
        }
    }

    fn release(&self) {
        if let Some(pool) = &self.pool {
            let mut cache = pool.cache();
            self.to.iter().rev().for_each(|block| cache.release(*block));
        }
        if let Origin::Referenced(pool, blocks, _) = &self.origin {
            let mut cache = pool.cache();
            blocks.iter().for_each(|block| cache.release_duplicate(*block));
        }
    }
}

/// A chunk that a peer has been asked for. It outlives a transfer that fails, because the peer may still write to
/// its slot.
struct Request {
    transfer: u64,
    chunk: usize,
    blocks: usize,
    slot: usize,
    peer: InstanceId,
    link: LinkId,
    deadline: Duration,
}

/// A copy into a transfer's destination.
struct Copying {
    transfer: u64,
    positions: Vec<u32>,
    /// For a transfer from a peer: the chunk and its slot.
    staged: Option<(usize, usize)>,
}

pub(super) struct Receiver<P> {
    timeout: Duration,
    chunk_bytes: usize,
    slots: usize,
    /// The most recently used slot is last, and is reused first.
    free: VecDeque<usize>,
    transfers: BTreeMap<u64, Transfer<P>>,
    requests: BTreeMap<u64, Request>,
    copies: BTreeMap<u64, Copying>,
}

impl<P> Receiver<P> {
    pub fn new(config: &Config) -> Self {
        let &Config { timeout, chunk_bytes, .. } = config;
        let slots = slots(config.adapters.len());
        Self {
            timeout,
            chunk_bytes,
            slots,
            free: (0..slots).rev().collect(),
            transfers: Default::default(),
            requests: Default::default(),
            copies: Default::default(),
        }
    }

    /// Returns the transfer's id, and its only copy if it is within this node.
    pub fn start(
        &mut self,
        now: Duration,
        origin: Origin,
        pool: Option<Arc<KvPool>>,
        to: Vec<BlockRef>,
        priority: Priority,
        purpose: P,
        out: &mut Outbox,
    ) -> (u64, Option<BlockCopy>) {
        let pool = pool.filter(|pool| retain_all(pool, &to));
        let legs = match &origin {
            Origin::Peer(_, selection) => vec![Leg { selection: selection.clone(), layer: None, offset: 0 }],
            Origin::Legs(_, legs) => legs.clone(),
            _ => Vec::new(),
        };
        let mut chunks = 0;
        let divide = |leg: Leg| {
            let blocks = leg.selection.blocks();
            let first = chunks;
            assert!(blocks == 0 || leg.offset + blocks <= to.len(), "each selected block has a destination");
            let blocks_per_chunk = chunk_blocks(self.chunk_bytes, pool.as_ref()?.shape(), leg.layer);
            chunks += blocks.div_ceil(blocks_per_chunk);
            Some(Divided { leg, blocks_per_chunk, chunks: first..chunks })
        };
        let legs = legs.into_iter().filter_map(divide).collect();
        let transfer = Transfer {
            error: pool.is_none().then_some(TransferError::Cancelled),
            found: vec![false; to.len()],
            stored: vec![false; chunks],
            requested: 0,
            leading: 0,
            started: now,
            purpose,
            priority,
            origin,
            pool,
            to,
            legs,
        };
        let id = out.next_id();
        let local = transfer.local_source();
        let copy = local.and_then(|(from, positions)| {
            let copy = transfer.copy(id, from, &positions, None)?;
            self.copies.insert(id, Copying { transfer: id, positions, staged: None });
            Some(copy)
        });
        self.transfers.insert(id, transfer);
        (id, copy)
    }

    /// Stops requesting chunks for a transfer. It ends when its copies have.
    pub fn fail(&mut self, id: u64, error: TransferError) {
        self.transfers.entry(id).and_modify(|transfer| transfer.error = transfer.error.or(Some(error)));
    }

    /// Requests chunks into the free slots, and returns the transfers that have ended.
    pub fn advance(&mut self, now: Duration, links: &mut Links, out: &mut Outbox) -> Vec<Finished<P>> {
        let mut order: Vec<_> = self.transfers.iter().map(|(&id, transfer)| (transfer.priority, id)).collect();
        order.sort_unstable();
        let mut finished = Vec::new();
        for (_, id) in order {
            let mut transfer = self.transfers.remove(&id).expect("the id was just listed");
            // A node without adapters has no slot to wait for, and finds every peer unreachable.
            let waits_for_slot = self.free.is_empty() && self.slots > 0;
            if transfer.error.is_none() && transfer.requested < transfer.stored.len() && !waits_for_slot {
                self.request_chunks(now, id, &mut transfer, links, out);
            }
            let has_ended = transfer.error.is_some() || transfer.leading == transfer.stored.len();
            if !has_ended || self.copies.values().any(|copy| copy.transfer == id) {
                self.transfers.insert(id, transfer);
                continue;
            }
            transfer.release();
            let Transfer { purpose, origin, pool, found, error, .. } = transfer;
            let selection = if let Origin::Peer(_, selection) = origin { Some(selection) } else { None };
            let block_bytes = pool.map_or(0, |pool| pool.shape().block_bytes());
            finished.push(Finished { id, purpose, selection, found, block_bytes, result: error.map_or(Ok(()), Err) });
        }
        debug_assert!(self.free.len() + self.requests.len() <= self.slots, "a slot is free and in use");
        finished
    }

    fn request_chunks(
        &mut self,
        now: Duration,
        id: u64,
        transfer: &mut Transfer<P>,
        links: &mut Links,
        out: &mut Outbox,
    ) {
        let (Origin::Peer(peer, _) | Origin::Legs(peer, _), Some(pool)) = (&transfer.origin, &transfer.pool) else {
            return;
        };
        let peer = peer.owner();
        let shape = *pool.shape();
        let candidates = links.to(now, peer, transfer.started, out);
        if candidates.is_empty() {
            return transfer.error = Some(TransferError::Unreachable);
        }
        let open: Vec<_> = candidates.into_iter().filter_map(|(link, is_open)| is_open.then_some(link)).collect();
        while transfer.requested < transfer.stored.len() {
            let count = |matches: &dyn Fn(&Request) -> bool| self.requests.values().filter(|it| matches(it)).count();
            let in_use = count(&|it| it.transfer == id) + self.copies.values().filter(|it| it.transfer == id).count();
            let least_busy = open.iter().map(|&link| (count(&|it| it.link == link), link)).min();
            let Some((_, link)) = least_busy.filter(|(requests, _)| *requests < MAX_GETS) else { return };
            // A silent peer must leave slots for the others.
            if in_use >= WINDOW * open.len() || count(&|it| it.peer == peer) >= self.slots / 2 {
                return;
            }
            let Some(slot) = self.free.pop_back() else { return };
            let chunk = transfer.requested;
            let (leg, within) = transfer.chunk(transfer.requested);
            let blocks = within.len();
            let deadline = now + self.timeout;
            let layer = leg.layer;
            let get = Get { id: out.next_id(), shape, selection: leg.selection.slice(within), layer, key: Vec::new() };
            self.requests.insert(get.id, Request { transfer: id, chunk, blocks, slot, peer, link, deadline });
            out.actions.push_back(TransferAction::Request { link, slot: Slot::Receive(slot), get });
            links.touch(now, link);
            transfer.requested += 1;
        }
    }

    /// A peer has written a chunk into its slot.
    pub fn handle_found(
        &mut self,
        now: Duration,
        link: LinkId,
        id: u64,
        found: &[bool],
        out: &mut Outbox,
    ) -> Result<(), LinkError> {
        let is_expected = self.requests.get(&id).is_some_and(|it| it.link == link && it.blocks == found.len());
        let request = is_expected.then(|| self.requests.remove(&id)).flatten();
        let Request { transfer: owner, chunk, slot, .. } =
            request.ok_or(LinkError::Violation("a reply that matches no request"))?;
        let later = self.requests.values_mut().filter(|request| request.transfer == owner);
        later.for_each(|request| request.deadline = now + self.timeout);

        let Some(transfer) = self.transfers.get_mut(&owner).filter(|transfer| transfer.error.is_none()) else {
            self.free.push_back(slot);
            return Ok(());
        };
        let (&Leg { layer, offset, .. }, range) = transfer.chunk(chunk);
        let in_slot: Vec<u32> = (0..).zip(found).filter_map(|(at, found)| found.then_some(at)).collect();
        let positions: Vec<u32> = in_slot.iter().map(|at| (offset + range.start) as u32 + at).collect();
        if matches!(transfer.origin, Origin::Legs(..)) && positions.len() < range.len() {
            transfer.error = Some(TransferError::Refused);
        }
        match transfer.copy(id, Place::Slot(Slot::Receive(slot), in_slot), &positions, layer) {
            Some(copy) if transfer.error.is_none() => {
                self.free.extend(planted(Bug::EarlySlotReuse).then_some(slot));
                self.copies.insert(id, Copying { transfer: owner, positions, staged: Some((chunk, slot)) });
                out.actions.push_back(TransferAction::Copy(copy));
            }
            _ => {
                transfer.store(chunk);
                self.free.push_back(slot);
            }
        }
        Ok(())
    }

    /// Ignores a copy that is not the receiver's.
    pub fn handle_copied(&mut self, id: u64, copied: &[bool]) {
        let Some(Copying { transfer, positions, staged }) = self.copies.remove(&id) else { return };
        assert_eq!(copied.len(), positions.len(), "a copy reports on each of its blocks");
        let transfer = self.transfers.get_mut(&transfer).expect("a transfer outlives its copies");
        positions.iter().zip(copied).for_each(|(&at, &copied)| transfer.found[at as usize] = copied);
        if let Some((chunk, slot)) = staged {
            transfer.error = transfer.error.or(copied.contains(&false).then_some(TransferError::Copy));
            transfer.store(chunk);
            self.free.extend((!planted(Bug::EarlySlotReuse)).then_some(slot));
        }
    }

    /// Fails the transfers that await a reply on `link`, and returns the slots of its requests.
    pub fn handle_closed(&mut self, link: LinkId) -> Vec<Slot> {
        let lost: Vec<_> =
            self.requests.values().filter(|it| it.link == link).map(|it| (it.transfer, it.slot)).collect();
        self.requests.retain(|_, request| request.link != link);
        lost.iter().for_each(|&(transfer, _)| self.fail(transfer, TransferError::Disconnected));
        lost.into_iter().map(|(_, slot)| Slot::Receive(slot)).collect()
    }

    /// The slot is used last, because the driver may have replaced its pinned memory with pageable memory.
    pub fn release(&mut self, slot: usize) {
        assert!(slot < self.slots && !self.free.contains(&slot), "receive slot {slot} was not in use");
        self.free.push_front(slot);
    }

    /// The links on which a transfer has made no progress within the timeout.
    pub fn stalled(&self, now: Duration) -> impl Iterator<Item = LinkId> {
        self.requests.values().filter(move |request| request.deadline <= now).map(|request| request.link)
    }

    pub fn awaits(&self, link: LinkId) -> bool {
        self.requests.values().any(|request| request.link == link)
    }

    pub fn awaits_any(&self) -> bool {
        !self.requests.is_empty()
    }

    pub fn is_idle(&self) -> bool {
        self.transfers.is_empty()
    }

    /// The number of leading legs of a transfer that are in the pool.
    pub fn complete_legs(&self, id: u64) -> usize {
        let transfer = &self.transfers[&id];
        transfer.legs.partition_point(|leg| leg.chunks.end <= transfer.leading)
    }

    /// The references in `pool`. `per_destination` gives their number for each destination block of a transfer.
    pub fn references(&self, pool: &Arc<KvPool>, per_destination: impl Fn(&P) -> usize) -> Vec<BlockRef> {
        let mut references = Vec::new();
        for transfer in self.transfers.values() {
            if transfer.pool.as_ref().is_some_and(|own| Arc::ptr_eq(own, pool)) {
                references.extend(transfer.to.repeat(per_destination(&transfer.purpose)));
            }
            if let Origin::Referenced(source, blocks, _) = &transfer.origin {
                references.extend(blocks.iter().filter(|_| Arc::ptr_eq(source, pool)));
            }
        }
        references
    }
}

/// Takes a reference to all of `blocks`, or to none if one has been freed.
fn retain_all(pool: &KvPool, blocks: &[BlockRef]) -> bool {
    let mut cache = pool.cache();
    let retained = blocks.iter().take_while(|block| cache.retain(**block)).count();
    if retained < blocks.len() {
        blocks[..retained].iter().for_each(|block| cache.release(*block));
    }
    retained == blocks.len()
}
