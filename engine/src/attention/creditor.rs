//! The creditor's side of DistAttention: answers debtors' queries with partials
//! over the rBlocks that they placed here, as its end of the lanes
//! ([`lane::creditor`](crate::lane::creditor)) decides.
//!
//! One [`Creditor`] owns one transport and is one thread; a node that is
//! reached by shm and by tcp runs two. It shares nothing with the engine but
//! the rBlock table and the [`LentPool`], both read-only from here except for a
//! lent block's way from filling to live.

mod stores;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use distkv_fabric::{Access, Memory, Notify, PeerId, RegionId, RemoteKey, Transport, Write, WriteGuard};

use super::event::OwnedEvent;
use super::exchange::monotonic_ns;
use super::fallback::{Cause, Fallback};
use super::landing::Landing;
use super::meeting::{self, Mapping};
use super::probe::Echo;
use super::rooms::{OurRoom, Rooms};
use crate::control::rmanager::LentPool;
use crate::device::gpudirect::GpuDirectLayout;
use crate::device::inbox::{InboxSize, PeerInbox};
use crate::device::mailbox::{Geometry, HEADER, LaneWords, Mailbox};
use crate::device::{DirectEndpoints, HeldStep, HolderKernel, SlotBody};
use crate::kv::exchange::{Joins, SLOTS};
use crate::kv::pool::KvPool;
use crate::lane::creditor::{self, Greeted, LoanGuard, NoLane, Query, Verdict};
use crate::lane::wire::{Fetch, LaneHello, LaneMessage, MAX_RING, SlotHeader, SlotNotify};
use stores::Stores;

/// Bytes of a ring before a pool that no transport reaches, about, and its least slots.
const RING: usize = 32 << 20;
const LEAST_RING: usize = 16;

/// Counters of a creditor, readable from any thread.
#[derive(Debug, Default)]
pub struct CreditorStats {
    /// Queries answered.
    pub answered: AtomicU64,
    /// Query rows answered.
    pub rows: AtomicU64,
    /// Nanoseconds spent in MicroAttention.
    pub attention_ns: AtomicU64,
    /// Keys attended to by single rows, in one layer each; and what these would have taken in all
    /// layers, ns.
    keys: AtomicU64,
    keys_ns: AtomicU64,
    /// Plans and queries refused: unknown loan, old epoch, malformed.
    pub refused: AtomicU64,
    /// rBlocks taken in.
    pub placed: AtomicU64,
    /// rBlocks given back to their debtors.
    pub returned: AtomicU64,
}

/// Keys after which it is known how long they take.
const TELLING: u64 = 1 << 20;

impl CreditorStats {
    /// What a key takes that one row attends to, in all layers, ns; `None` before that is known.
    pub fn key_ns(&self) -> Option<f32> {
        let keys = self.keys.load(Ordering::Relaxed);
        (keys >= TELLING).then(|| self.keys_ns.load(Ordering::Relaxed) as f32 / keys as f32)
    }
}

/// Asked by transports before a debtor's bytes land.
struct Guard(LoanGuard);

impl WriteGuard for Guard {
    fn may_write(&self, hello: &[u8], offset: u64, len: u64) -> bool {
        self.0.admits(hello, offset, len)
    }
}

/// The memory that a debtor's lane uses here.
struct Link {
    inbox: Mailbox,
    outbox: Mailbox,
    staging: Landing,
    /// Where KV lands before it is taken into a pool that no transport reaches.
    ring: Option<Arc<Memory>>,
    /// Address of the ring in our device's memory, once the debtor's device fills that instead.
    near_ring: Option<u64>,
    /// Address of the landing slots in the debtor's device, where ours reaches that.
    near_landing: Option<u64>,
    /// Of an inbox in our device's memory, and of the ring, wherever it is.
    size: InboxSize,
    /// Our room, where adapters reach our device's memory: the ring is in it.
    room: Option<OurRoom>,
    /// With the debtor's, if it has one.
    rooms: Option<Rooms>,
    /// Names the step whose plan holds.
    plan: u64,
    /// Where our device is told of queries, if it may be.
    words: Option<Arc<LaneWords>>,
    /// In which steps.
    joins: Option<Joins>,
    /// Where the debtor's is told of partials.
    debtor_words: Option<RemoteKey>,
    /// Of all of these, in this order.
    regions: Vec<RegionId>,
    /// Where partials are written, and rBlocks that go home.
    partial_key: RemoteKey,
    landing_key: RemoteKey,
}

/// The creditor of one transport. See the module's page.
pub struct Creditor {
    transport: Box<dyn Transport>,
    kernel: Box<dyn HolderKernel>,
    lanes: creditor::Creditor<PeerId, Link>,
    /// The pool as registered, and its key; renewed when a pure lender is given
    /// another shape.
    exported: Option<(Arc<KvPool>, RegionId, RemoteKey)>,
    stats: Arc<CreditorStats>,
    inbox: Vec<OwnedEvent>,
    /// Plans taken in so far.
    plans: u64,
    /// Debtors whose devices reach ours, and whose memory is on its way to us.
    meeting: Vec<PeerId>,
    /// Debtors that measure what an exchange takes.
    echo: Echo,
    stores: Stores,
}

impl Creditor {
    /// A creditor that is not running yet.
    pub fn new(
        transport: Box<dyn Transport>,
        book: Arc<LentPool>,
        kernel: Box<dyn HolderKernel>,
        stats: Arc<CreditorStats>,
    ) -> Self {
        let lanes = creditor::Creditor::new(book);
        let (inbox, meeting, echo) = (Vec::new(), Vec::new(), Echo::default());
        Self {
            transport,
            kernel,
            lanes,
            exported: None,
            stats,
            inbox,
            plans: 0,
            meeting,
            echo,
            stores: Stores::default(),
        }
    }

    /// Serves until `stop` is set (and the transport's waker used). Spins for
    /// `spin` after the last exchange, then sleeps.
    pub fn run(mut self, stop: &AtomicBool, spin: Duration) {
        let mut last_work = Instant::now();
        while !stop.load(Ordering::Acquire) {
            let busy = match self.turn() {
                Ok(busy) => busy,
                Err(error) => {
                    tracing::error!(%error, "the creditor's transport failed; lent memory is out of reach");
                    return;
                }
            };
            if busy {
                last_work = Instant::now();
            } else if last_work.elapsed() < spin || self.stores.needs_polling() {
                std::thread::yield_now();
            } else if let Err(error) = self.transport.wait(Duration::from_millis(500)) {
                tracing::error!(%error, "the creditor's transport failed; lent memory is out of reach");
                return;
            }
        }
    }

    /// Handles what is there. True if anything was.
    fn turn(&mut self) -> distkv_fabric::Result<bool> {
        self.acknowledge_stores();
        let inbox = &mut self.inbox;
        inbox.append(&mut self.stores.deferred);
        self.transport.poll(&mut |event| inbox.push(event.into()))?;
        let mut inbox = std::mem::take(&mut self.inbox);
        let mut busy = false;
        for event in inbox.drain(..) {
            if self.stores.must_defer(&event) {
                self.stores.deferred.push(event);
                continue;
            }
            busy = true;
            match event {
                OwnedEvent::Accepted(peer, hello) => self.accept(peer, &hello),
                OwnedEvent::Message(peer, payload) => self.message(peer, &payload),
                OwnedEvent::Notified(peer, notify) => self.notified(peer, notify),
                OwnedEvent::Connected(peer) => self.expel(peer, "a message that does not belong on a lane"),
                OwnedEvent::Closed(peer, _) => self.forget(peer),
            }
        }
        self.inbox = inbox;
        for peer in std::mem::take(&mut self.meeting) {
            self.meet(peer);
        }
        Ok(busy)
    }

    /// Maps the inbox of a debtor that has mapped ours. From then on the two GPUs exchange queries and partials directly.
    fn meet(&mut self, peer: PeerId) {
        let Some(lane) = self.lanes.lane(peer) else { return };
        let (layers, joins) = (lane.layers().clone(), lane.link.joins);
        let Link { inbox, words: Some(words), debtor_words: Some(theirs), partial_key, .. } = &lane.link else {
            return self.expel(peer, "a device that reaches what was not offered");
        };
        let (geometry, inboxes) = (*inbox.geometry(), self.kernel.inbox_allocator());
        let size = InboxSize { ring: Landing::near_bytes(lane.part_shape()), ..lane.link.size };
        let keys = [partial_key, theirs];
        let peer_inbox = match meeting::map_peer(&mut *self.transport, peer, keys, inboxes.as_ref(), size, |f| f.log())
        {
            Mapping::Pending => return self.meeting.push(peer),
            Mapping::Mapped(peer_inbox) => peer_inbox,
            Mapping::Failed => return,
        };
        let peer_ring = match &peer_inbox {
            PeerInbox::Device(inbox) => Some(inbox.address() + size.ring_at() as u64),
            PeerInbox::Host { .. } => None,
        };
        let (inbox, words) = (inbox.memory().clone(), words.clone());
        match self.kernel.join(peer.0, DirectEndpoints { layers, geometry, inbox, words, peer_inbox }) {
            Ok(()) if joins == Some(Joins::Prompts) => self.reply(peer, &LaneMessage::ReachedForPrompts),
            Ok(()) => {
                if let Some(lane) = self.lanes.lane(peer) {
                    lane.link.near_landing = peer_ring;
                }
                self.reply(peer, &LaneMessage::Reached);
            }
            Err(error) => Fallback::new(Cause::NoDirectExchange, error).log(),
        }
    }

    fn notified(&mut self, peer: PeerId, notify: Notify) {
        match self.echo.answer(&mut *self.transport, peer, notify) {
            Some(Ok(())) => return,
            Some(Err(error)) => return self.send_failed(peer, &error),
            None => {}
        }
        match SlotNotify::decode(notify) {
            Some(SlotNotify::Query(slot)) if (slot as usize) < SLOTS => self.query(peer, slot),
            _ => self.expel(peer, "a message that does not belong on a lane"),
        }
    }

    fn accept(&mut self, peer: PeerId, hello: &[u8]) {
        match self.echo.accept(&mut *self.transport, peer, hello) {
            Some(Ok(())) => return,
            Some(Err(error)) => return self.send_failed(peer, &error),
            None => {}
        }
        let opened = self.lanes.greet(hello).and_then(|greeted| self.open(peer, greeted).map_err(NoLane::Refused));
        if let Err(NoLane::Refused(reason)) = &opened {
            self.stats.refused.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(%reason, "refused a lane");
        }
        self.reply(peer, &opened.unwrap_or_else(LaneMessage::from));
    }

    fn open(&mut self, peer: PeerId, greeted: Greeted) -> Result<LaneMessage, String> {
        let (hello, pool, first_layer) = (&greeted.hello, greeted.pool.clone(), greeted.first_layer);
        if !self.kernel.supports_pool(&pool) {
            return Err("its KV lies in a GPU's memory, which nobody here attends to for others".into());
        }
        let link = self.link(hello, &pool)?;
        let query_key = self.transport.remote_key(link.regions[0]).map_err(|e| e.to_string())?;
        let (pool_key, ring) = match link.size.ring {
            0 => (self.export_pool(&pool), 0),
            // The region behind the mailboxes and the landing slots.
            bytes => (self.transport.remote_key(link.regions[3]), bytes / pool.shape().layer_bytes()),
        };
        let (pool_key, blocks, ring) = (pool_key.map_err(|e| e.to_string())?, pool.blocks(), ring as u32);
        let words = link.words.as_ref().and(link.regions.last());
        let device_region = words.or(link.rooms.as_ref().map(|rooms| &rooms.ours.region));
        let device_key = device_region.map(|region| self.transport.remote_key(*region)).transpose();
        let device_key = device_key.map_err(|e| e.to_string())?;
        for (peer, link) in self.lanes.open(peer, greeted, link) {
            self.transport.disconnect(peer);
            self.release(peer, &link);
        }
        Ok(LaneMessage::Accept { query_key, pool_key, blocks, ring, device_key, first_layer })
    }

    fn link(&mut self, hello: &LaneHello, pool: &KvPool) -> Result<Link, String> {
        let text = |error: distkv_fabric::Error| error.to_string();
        let layers = hello.layers();
        let geometry = Geometry {
            heads: hello.heads as usize,
            head_dim: layers.iter().map(|layer| layer.heads.head_dim).max().unwrap_or_default(),
            max_rows: hello.max_rows as usize,
            dtype: hello.queries,
        };
        let mailbox = || Mailbox::new(geometry).map_err(text);
        let (inbox, outbox) = (mailbox()?, mailbox()?);
        let staging = Landing::new(&hello.shape).map_err(text)?;
        let layer_bytes = pool.shape().layer_bytes();
        let ring_bytes = match pool.on_host() {
            Some(_) => 0,
            None => (RING / layer_bytes).clamp(LEAST_RING, MAX_RING) * layer_bytes,
        };
        let home = Landing::near_bytes(&hello.shape);
        let room = match ring_bytes {
            0 => None,
            kv => {
                let size = GpuDirectLayout { geometry, incoming_kv: kv, outgoing_kv: home };
                OurRoom::new(&mut *self.transport, self.kernel.inbox_allocator().as_ref(), size, |f| f.log())
            }
        };
        let ring = (ring_bytes > 0 && room.is_none()).then(|| Memory::new(ring_bytes)).transpose().map_err(text)?;
        let size = InboxSize { layers: layers.len(), geometry, ring: ring_bytes };
        // For rows both sides use rooms or neither does.
        let both = room.clone().zip(hello.device_key.clone()).filter(|_| self.kernel.supports_in_place(geometry.dtype));
        let their_size = GpuDirectLayout { geometry, incoming_kv: home, outgoing_kv: 0 };
        let rooms = both.map(|(ours, theirs)| Rooms { ours, theirs, their_size });
        let mut regions = Vec::new();
        let memory = [
            (inbox.memory(), Access::RemoteWrite),
            (outbox.memory(), Access::LocalOnly),
            (staging.memory(), Access::LocalOnly),
        ];
        for (memory, access) in memory.into_iter().chain(ring.iter().map(|ring| (ring, Access::RemoteWrite))) {
            self.kernel.register_memory(memory).map_err(|error| error.to_string())?;
            regions.push(self.transport.register(memory, access).map_err(text)?);
        }
        regions.extend(room.as_ref().map(|ours| ours.region));
        let joins =
            self.kernel.joins(hello.debtor).filter(|_| hello.device_key.is_some() && self.transport.shares_memory());
        let words = joins.map(|_| LaneWords::new(layers.len()).map(Arc::new)).transpose();
        let words = words.map_err(text)?;
        if let Some(words) = &words {
            if let Some(inboxes) = self.kernel.inbox_allocator() {
                regions.extend(meeting::offer(&mut *self.transport, &*inboxes, words, size, |f| f.log()));
            }
            // The last one: its key is given to the debtor.
            regions.push(self.transport.register(words.memory(), Access::RemoteWrite).map_err(text)?);
        }
        let (partial_key, landing_key) = (hello.partial_key.clone(), hello.landing_key.clone());
        let debtor_words = hello.device_key.clone();
        let (plan, near_landing) = (0, None);
        let near_ring = room.as_ref().map(|ours| ours.room.address(0));
        Ok(Link {
            inbox,
            outbox,
            staging,
            ring,
            near_ring,
            near_landing,
            size,
            room,
            rooms,
            plan,
            words,
            joins,
            debtor_words,
            regions,
            partial_key,
            landing_key,
        })
    }

    fn export_pool(&mut self, pool: &Arc<KvPool>) -> distkv_fabric::Result<RemoteKey> {
        if let Some((exported, region, key)) = &self.exported {
            if Arc::ptr_eq(exported, pool) {
                return Ok(key.clone());
            }
            self.transport.deregister(*region)?;
            self.exported = None;
        }
        let guard = Arc::new(Guard(self.lanes.guard(pool)));
        let region = self.transport.register(pool.memory(), Access::Guarded(guard))?;
        let key = self.transport.remote_key(region)?;
        self.exported = Some((pool.clone(), region, key.clone()));
        Ok(key)
    }

    fn message(&mut self, peer: PeerId, payload: &[u8]) {
        let Some(lane) = self.lanes.lane(peer) else {
            return self.expel(peer, "a message before the lane was opened");
        };
        match lane.message(payload) {
            Verdict::Placed(count) => {
                self.stats.placed.fetch_add(count, Ordering::Relaxed);
                self.reply(peer, &LaneMessage::Placed);
            }
            Verdict::Planned => {
                self.plans += 1;
                lane.link.plan = self.plans;
                if lane.plan().direct {
                    self.answer_ahead(peer);
                }
            }
            Verdict::Reached => {
                let inbox = lane.link.words.as_ref().and_then(|words| words.device_inbox());
                lane.link.near_ring = inbox.map(|inbox| inbox.address() + lane.link.size.ring_at() as u64);
                self.meet(peer);
            }
            Verdict::Store(store) => self.store(peer, &store),
            Verdict::Give(fetch) => self.give_back(peer, &fetch),
            Verdict::Refused { step, reason } => self.refuse(peer, step, reason),
            Verdict::Expel(reason) => self.expel(peer, &reason),
        }
    }

    /// Has our device answer a debtor's, all layers of the step.
    fn answer_ahead(&mut self, peer: PeerId) {
        let Some(lane) = self.lanes.lane(peer) else { return };
        let (id, pool, layers) = (lane.link.plan, lane.view().clone(), lane.layers().len() as u64);
        let plan = lane.plan();
        let rows = plan.rows as u64;
        let step = HeldStep { id, seqs: &plan.seqs, runs: &plan.runs };
        if let Err(error) = self.kernel.enqueue_step(peer.0, &pool, &step) {
            // Its device would wait for ever.
            return self.expel(peer, &error.to_string());
        }
        self.stats.answered.fetch_add(layers, Ordering::Relaxed);
        self.stats.rows.fetch_add(rows * layers, Ordering::Relaxed);
    }

    /// Sends an rBlock home. One whose loan is over is refused: the debtor will
    /// hear of that from the control plane, or knows it.
    fn give_back(&mut self, peer: PeerId, fetch: &Fetch) {
        let Some(lane) = self.lanes.lane(peer) else { return };
        let (block_bytes, layers) = (lane.part_shape().block_bytes(), lane.pool_layers());
        let near = match &lane.link.rooms {
            Some(rooms) => Some(rooms.leaving(fetch.slot, block_bytes)),
            None => lane.link.near_landing.map(|near| near + (fetch.slot as usize * block_bytes) as u64),
        };
        let copied = lane.may_give(fetch).and_then(|pool| match near {
            Some(to) => {
                self.kernel
                    .export_block_to_device(&pool, fetch.block, layers, to)
                    .map_err(|error| error.to_string())?;
                lane.link.staging.fill_near(fetch.slot, fetch.ticket)
            }
            None => {
                let copy = |to: &Memory, at| self.kernel.export_block(&pool, fetch.block, layers, to, at);
                lane.link.staging.fill(fetch.slot, fetch.ticket, copy).map(|()| lane.link.staging.bytes())
            }
        });
        let len = match copied.and_then(|len| lane.gave(fetch).map(|()| len)) {
            Ok(len) => len as u64,
            Err(reason) => {
                self.stats.refused.fetch_add(1, Ordering::Relaxed);
                return self.reply(peer, &LaneMessage::FetchRefused { ticket: fetch.ticket, reason });
            }
        };
        let Link { staging, regions, landing_key, rooms, .. } = &lane.link;
        let posted = match rooms {
            Some(rooms) => rooms.write_home(&mut *self.transport, peer, fetch.slot, block_bytes),
            None => Ok(()),
        };
        let write = Write {
            local: regions[2],
            local_offset: staging.offset(fetch.slot) as u64,
            len,
            remote: landing_key,
            remote_offset: staging.offset(fetch.slot) as u64,
            notify: Some(SlotNotify::Landed(fetch.slot).encode()),
        };
        if let Err(error) = posted.and_then(|()| self.transport.write(peer, write)) {
            return self.send_failed(peer, &error);
        }
        self.stats.returned.fetch_add(1, Ordering::Relaxed);
    }

    fn query(&mut self, peer: PeerId, slot: u8) {
        let taken_ns = monotonic_ns();
        let Some(lane) = self.lanes.lane(peer) else {
            return self.expel(peer, "a query before the lane was opened");
        };
        let header = match SlotHeader::decode(&lane.link.inbox.header(slot)) {
            Ok(header) => header,
            Err(error) => return self.expel(peer, &error.to_string()),
        };
        let (rows, layers) = (header.rows as usize, lane.layers().len() as u64);
        let mut keys = 0;
        let len = match lane.admit(&header) {
            Ok(Query { link: Link { inbox, outbox, plan: id, rooms, .. }, pool, plan, layer }) => {
                let exchange = inbox.geometry().row_layout(layer.heads.head_dim);
                let step = HeldStep { id: *id, seqs: &plan.seqs, runs: &plan.runs };
                let attended = match rooms {
                    Some(Rooms { ours: OurRoom { room, .. }, .. }) => {
                        let size = room.size();
                        let places = (room.address(size.inbox_at(slot)), room.address(size.outbox_at(slot)));
                        room.flush_nic_writes().and_then(|()| self.kernel.attend_in_place(&layer, pool, &step, places))
                    }
                    None if header.near => self.kernel.attend_joined(peer.0, (slot.into(), &layer), pool, &step),
                    None => {
                        let body = SlotBody {
                            dtype: exchange.dtype,
                            queries: inbox.body(slot, exchange.bytes(rows)),
                            partials: outbox.body_mut(slot, exchange.partial_bytes(rows) - HEADER),
                        };
                        self.kernel.micro_attention(&layer, pool, &step, body)
                    }
                };
                if let Err(error) = attended {
                    return self.refuse(peer, header.step, error.to_string());
                }
                // Where many rows read the same keys, these say little of the memory.
                if rows == plan.seqs.len() {
                    keys = plan.runs.iter().map(|run| u64::from(run.tokens)).sum();
                }
                exchange.partial_bytes(rows)
            }
            Err(reason) => return self.refuse(peer, header.step, reason),
        };
        if let Err(reason) = lane.still_in_force(&header) {
            return self.refuse(peer, header.step, reason);
        }
        let answered_ns = monotonic_ns();
        let Link { outbox, regions, partial_key, rooms, .. } = &mut lane.link;
        outbox.set_header(slot, &SlotHeader { taken_ns, answered_ns, ..header }.encode());
        let geometry = outbox.geometry();
        // From GPU to GPU the rows go before their header.
        let (posted, len) = match rooms {
            Some(rooms) => (rooms.write_rows(&mut *self.transport, peer, slot, len - HEADER), HEADER),
            None if header.near => (Ok(()), HEADER),
            None => (Ok(()), len),
        };
        let write = Write {
            local: regions[1],
            local_offset: geometry.offset(slot) as u64,
            len: len as u64,
            remote: partial_key,
            remote_offset: geometry.offset(slot) as u64,
            notify: Some(SlotNotify::Partial(slot).encode()),
        };
        if let Err(error) = posted.and_then(|()| self.transport.write(peer, write)) {
            return self.gone(peer, &error.to_string());
        }
        self.stats.answered.fetch_add(1, Ordering::Relaxed);
        self.stats.rows.fetch_add(rows as u64, Ordering::Relaxed);
        self.stats.attention_ns.fetch_add(answered_ns - taken_ns, Ordering::Relaxed);
        if keys > 0 {
            self.stats.keys.fetch_add(keys, Ordering::Relaxed);
            self.stats.keys_ns.fetch_add((answered_ns - taken_ns) * layers, Ordering::Relaxed);
        }
    }

    fn refuse(&mut self, peer: PeerId, step: u64, reason: String) {
        self.stats.refused.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(step, %reason, "refused a step");
        self.reply(peer, &LaneMessage::StepRefused { step, reason });
    }

    fn reply(&mut self, peer: PeerId, message: &LaneMessage) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        if let Err(error) = self.transport.send(peer, &bytes) {
            self.gone(peer, &error.to_string());
        }
    }

    /// A peer may disconnect right after its request, as a probe does when its node stops. That deserves no warning.
    fn send_failed(&mut self, peer: PeerId, error: &distkv_fabric::Error) {
        if meeting::is_disconnect(error) {
            self.gone(peer, &error.to_string());
        } else {
            self.expel(peer, &error.to_string());
        }
    }

    /// Nothing can be sent to a debtor. If it has died, the control plane says so.
    fn gone(&mut self, peer: PeerId, reason: &str) {
        tracing::info!(?peer, reason, "a lane is over");
        self.transport.disconnect(peer);
        self.forget(peer);
    }

    fn expel(&mut self, peer: PeerId, reason: &str) {
        self.stats.refused.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(?peer, reason, "closed a lane");
        self.transport.disconnect(peer);
        self.forget(peer);
    }

    fn forget(&mut self, peer: PeerId) {
        self.echo.forget(peer);
        if let Some(link) = self.lanes.close(peer) {
            self.release(peer, &link);
        }
    }

    fn release(&mut self, peer: PeerId, link: &Link) {
        self.abandon_stores(peer);
        if let Some(words) = &link.words {
            words.open_all_gates();
            self.kernel.leave(peer.0);
        }
        // Only fails if one is not registered, which is what we want.
        link.regions.iter().for_each(|region| drop(self.transport.deregister(*region)));
        let memory = [link.inbox.memory(), link.outbox.memory(), link.staging.memory()];
        memory.into_iter().chain(&link.ring).for_each(|memory| self.kernel.unregister_memory(memory));
    }
}
