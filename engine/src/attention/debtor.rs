//! The debtor's side of DistAttention: carries out over transports, mailboxes and
//! a device what its end of the lanes ([`lane::debtor`](crate::lane::debtor))
//! decides.
//!
//! Owned by the engine thread, which posts and polls itself: no other thread
//! stands between a layer's queries and the wire.

mod steps;
mod writes;

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_fabric::{Access, Address, PeerId, RegionId, Transport};

pub use super::config::DebtorConfig;
use super::event::OwnedEvent;
use super::exchange::{ExchangeStats, monotonic_ns};
use super::fallback::{Cause, Fallback};
use super::landing::Landing;
use super::meeting::{self, Mapping};
use super::paths::LaneEntry;
use super::rooms::{OurRoom, Rooms};
use super::source::Source;
use crate::device::gpudirect::GpuDirectLayout;
use crate::device::inbox::{InboxSize, PeerInbox};
use crate::device::mailbox::{Geometry, LanePort, LaneWords, Mailbox};
use crate::kv::exchange::SLOTS;
use crate::kv::pool::KvPool;
use crate::kv::rblock::{BlockIndex, InstanceId};
use crate::lane::debtor::{self, BlockMove, Order, RemotePart};
use crate::lane::exchange::Lane;
use crate::lane::iteration::Lanes;
use crate::lane::wire::{LaneHello, LaneMessage, SlotHeader, SlotNotify};
use crate::schedule::migration::Fetch;

/// Progress of setting up direct exchanges between this GPU and a creditor's.
enum Reach {
    /// Not started.
    Open,
    /// Waiting for the creditor's file descriptors.
    Asked,
    /// The creditor's inbox is mapped, and the creditor was told so.
    Reached(PeerInbox),
    /// The device has been given the mapping.
    Joined,
    /// Host threads relay all exchanges.
    Never,
}

/// A connection to a creditor, and the memory that it uses here.
pub struct Link {
    creditor: InstanceId,
    transport: usize,
    peer: PeerId,
    /// The mailboxes, and the words of the device.
    port: LanePort,
    /// The device has the port.
    known: bool,
    /// Layers' queries that the device has sent and that were carried on.
    sent: u32,
    /// How far the creditor's device is within ours' reach.
    reach: Reach,
    /// Address of the creditor's ring in its device's memory, where ours reaches it.
    ring: Option<u64>,
    /// Our room, where adapters reach our device's memory.
    room: Option<OurRoom>,
    /// With the creditor's, if it has one.
    rooms: Option<Rooms>,
    landing: Landing,
    /// Of inbox, outbox, landing slots and what the creditor may write of our device's: words
    /// or a room.
    regions: Vec<RegionId>,
}

impl Link {
    /// Address of the landing slots in our device's memory, if what was written there is seen.
    fn near_landing(&self) -> Option<u64> {
        if let Some(OurRoom { room, .. }) = &self.room {
            return room.flush_nic_writes().is_ok().then(|| room.address(0));
        }
        let words = &self.port.words;
        let size = InboxSize { layers: words.layers(), geometry: *self.port.inbox.geometry(), ring: 0 };
        words.device_inbox().map(|inbox| inbox.address() + size.ring_at() as u64)
    }
}

/// The debtor. See the module's page.
pub struct Debtor {
    config: DebtorConfig,
    pool: Arc<KvPool>,
    source: Source,
    /// Each with the region of `source`.
    transports: Vec<(Box<dyn Transport>, RegionId)>,
    /// Per transport, the KV pool's region if it is registered for GPUDirect.
    near_pools: Vec<Option<RegionId>>,
    /// Why it is not, for transports that could have it.
    no_gpudirect: Vec<Fallback>,
    lanes: debtor::Debtor<Link>,
    /// The time of `lanes` began then.
    start: Instant,
    /// Moves whose layers are written as the step computes them.
    streaming: Vec<BlockMove>,
    /// The pool layers of these that have been written.
    streamed: Vec<usize>,
    /// The pool layer that is complete at the layer copier's mark, until it is written.
    marked: Option<usize>,
    /// The step that the device was given and that is not [finished](Self::finish).
    given: Option<steps::Given>,
    /// Creditors with loans in force when that was last heard, as a step begins.
    leased: Vec<InstanceId>,
    /// Creditors whose lanes are over and that the device still knows.
    gone: Vec<InstanceId>,
    /// Where a layer of the blocks at hand is written from.
    places: Vec<u64>,
    /// What our device is to copy to others: offsets in the pool, and addresses.
    copies: Vec<(usize, u64)>,
    stats: Arc<ExchangeStats>,
    events: Vec<OwnedEvent>,
}

impl Debtor {
    /// A debtor over `transports` (the first whose scheme fits an address is used, and
    /// where no lane opens over it the next), borrowing for sequences whose local KV
    /// is in `pool`.
    pub fn new(
        config: DebtorConfig,
        pool: Arc<KvPool>,
        transports: Vec<Box<dyn Transport>>,
        stats: Arc<ExchangeStats>,
    ) -> distkv_fabric::Result<Self> {
        let source = Source::new(&pool)?;
        let mut left = transports.len();
        let mut usable = Vec::new();
        for mut transport in transports {
            left -= 1;
            match transport.register(source.memory(), Access::LocalOnly) {
                Ok(region) => usable.push((transport, region)),
                // The trial registration at startup was smaller.
                Err(error) if !config.strict && left > 0 => {
                    let detail = format!("registering the KV pool: {error}");
                    Fallback::new(Cause::NotStarted(transport.name()), detail).log();
                }
                Err(error) => return Err(error),
            }
        }
        let on_gpu = pool.on_accelerator().and_then(|memory| memory.for_nic());
        let mut no_gpudirect = Vec::new();
        let register = |(transport, _): &mut (Box<dyn Transport>, RegionId)| {
            let known = transport.register_gpu(on_gpu.as_ref()?, Access::LocalOnly);
            let name = transport.name();
            // The other transports never take GPU memory this way.
            if let (Err(error), "verbs" | "nccl") = (&known, name) {
                no_gpudirect.push(Fallback::new(Cause::NoGpuDirect(name), error));
            }
            known.ok()
        };
        let near_pools = usable.iter_mut().map(register).collect();
        no_gpudirect.iter().for_each(Fallback::log);
        let lanes = debtor::Debtor::new(debtor::Config {
            shape: *pool.shape(),
            transports: usable.iter().map(|(transport, _)| transport.name()).collect(),
            deadline: config.deadline,
        });
        Ok(Self {
            config,
            pool,
            source,
            transports: usable,
            near_pools,
            no_gpudirect,
            lanes,
            start: Instant::now(),
            streaming: Vec::new(),
            streamed: Vec::new(),
            marked: None,
            given: None,
            leased: Vec::new(),
            gone: Vec::new(),
            places: Vec::new(),
            copies: Vec::new(),
            stats,
            events: Vec::new(),
        })
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// See [`debtor::Debtor::set_epoch`].
    pub fn set_epoch(&mut self, creditor: InstanceId, epoch: u32) {
        self.lanes.set_epoch(creditor, epoch);
        self.execute_orders();
    }

    /// Begins to open a lane to a creditor reached at one of `addresses`; does nothing
    /// where there is one, unless nothing is `borrowed` over it and another path has
    /// turned out better. `same_host` says that its clock is ours.
    pub fn open(&mut self, creditor: InstanceId, addresses: &[Address], same_host: bool, borrowed: bool) {
        for path in self.stats.paths.paths(creditor) {
            let transport = self.transports.iter().position(|(transport, _)| transport.name() == path.transport);
            if let (Some(transport), Ok(cost)) = (transport, path.cost) {
                // A probe on a busy host can be slow by chance, and only shm lanes can use NVLink.
                let exchange = if path.transport == "shm" { Duration::ZERO } else { cost.exchange };
                self.lanes.measured(creditor, transport, exchange);
            }
        }
        if !borrowed {
            self.lanes.leave_for_better(self.now(), creditor, addresses);
        }
        self.lanes.open(self.now(), creditor, addresses, same_host);
        self.execute_orders();
    }

    /// The loans of `creditor` are in force until then, at least.
    pub fn lease_until(&mut self, creditor: InstanceId, until: Instant) {
        self.lanes.lease_until(creditor, until.saturating_duration_since(self.start));
    }

    /// Until when a creditor's loans are in force, as of now: a step may take longer than
    /// a lease.
    fn hear_renewal(&mut self, creditor: InstanceId) {
        if let Some(until) = self.config.leases.until(creditor) {
            self.lease_until(creditor, until);
        }
    }

    fn hear_renewals(&mut self) {
        let Self { config, lanes, start, leased, .. } = self;
        leased.clear();
        config.leases.each(|creditor, until| {
            leased.push(creditor);
            lanes.lease_until(creditor, until.saturating_duration_since(*start));
        });
    }

    fn connect(&mut self, creditor: InstanceId, index: usize, address: &Address) -> distkv_fabric::Result<Link> {
        let layers = &self.config.layers;
        let (heads, scale, windows, keys) = LaneHello::describe(layers, self.pool.shape());
        let geometry = Geometry {
            heads: heads as usize,
            head_dim: layers.iter().map(|layer| layer.heads.head_dim).max().unwrap_or_default(),
            max_rows: self.config.max_rows,
            dtype: self.config.queries,
        };
        let (inbox, outbox) = (Arc::new(Mailbox::new(geometry)?), Arc::new(Mailbox::new(geometry)?));
        let words = Arc::new(LaneWords::new(layers.len())?);
        let landing = Landing::new(self.pool.shape())?;
        let transport = &mut self.transports[index].0;
        let inbox_region = transport.register(inbox.memory(), Access::RemoteWrite)?;
        let outbox_region = transport.register(outbox.memory(), Access::LocalOnly)?;
        let landing_region = transport.register(landing.memory(), Access::RemoteWrite)?;
        let direct = self.config.ahead && transport.shares_memory();
        let words_region = direct.then(|| transport.register(words.memory(), Access::RemoteWrite)).transpose()?;
        let size = GpuDirectLayout { geometry, incoming_kv: Landing::near_bytes(self.pool.shape()), outgoing_kv: 0 };
        let report = |fallback| self.stats.paths.report(creditor, fallback);
        self.no_gpudirect.iter().cloned().for_each(report);
        let room = match direct {
            true => None,
            false => OurRoom::new(&mut **transport, self.config.inboxes.as_ref(), size, report),
        };
        let device_region = words_region.or(room.as_ref().map(|ours| ours.region));
        let device_key = device_region.map(|region| transport.remote_key(region)).transpose()?;
        let mut hello = Vec::new();
        LaneHello {
            debtor: self.config.instance,
            shape: *self.pool.shape(),
            heads,
            scale,
            windows,
            keys,
            latent: layers.first().and_then(|layer| layer.heads.latent).map(|rank| rank as u32),
            max_rows: geometry.max_rows as u32,
            queries: geometry.dtype,
            partial_key: transport.remote_key(inbox_region)?,
            landing_key: transport.remote_key(landing_region)?,
            device_key: device_key.clone(),
            part: self.config.part,
        }
        .encode(&mut hello);
        let regions: Vec<_> = [inbox_region, outbox_region, landing_region].into_iter().chain(device_region).collect();
        let peer = transport.connect(address, &hello).inspect_err(|_| {
            // Registered just now.
            regions.iter().for_each(|region| drop(transport.deregister(*region)));
        })?;
        let port = LanePort { outbox, inbox, words, gpudirect: None };
        let reach = if direct { Reach::Open } else { Reach::Never };
        Ok(Link {
            creditor,
            transport: index,
            peer,
            port,
            known: false,
            sent: 0,
            reach,
            ring: None,
            room,
            rooms: None,
            landing,
            regions,
        })
    }

    /// Moves lanes along and notices those that were lost. Called once a step and
    /// whenever the engine is idle.
    pub fn poll(&mut self) {
        self.poll_transports();
        self.reach_devices();
    }

    fn poll_transports(&mut self) {
        let mut events = std::mem::take(&mut self.events);
        for index in 0..self.transports.len() {
            let polled = self.transports[index].0.poll(&mut |event| events.push(event.into()));
            events.drain(..).for_each(|event| self.take(index, event));
            if let Err(error) = polled {
                let here = self.lanes.lanes().filter(|(_, lane)| lane.link.transport == index);
                let here: Vec<_> = here.map(|(creditor, _)| creditor).collect();
                here.into_iter().for_each(|creditor| self.lanes.fail(self.now(), creditor, &error.to_string()));
            }
        }
        self.events = events;
        self.lanes.tick(self.now());
        self.execute_orders();
    }

    /// Maps the inboxes of creditors whose GPUs this one can signal directly. This switches a creditor to the ring in
    /// its GPU, so it must not happen while a layer is being written to the other ring.
    fn reach_devices(&mut self) {
        if !self.config.ahead {
            return;
        }
        let (transports, inboxes) = (&mut self.transports, &self.config.inboxes);
        let waiting = |lane: &Lane<Link>| matches!(lane.link.reach, Reach::Open | Reach::Asked);
        for (creditor, lane) in self.lanes.lanes_mut().filter(|(_, lane)| waiting(lane)) {
            let Some((slots, words)) = lane.offer().map(|(slots, words)| (slots.clone(), words.clone())) else {
                continue;
            };
            let ring = lane.ring_slots() * self.pool.shape().layer_bytes();
            let landing = Landing::near_bytes(self.pool.shape());
            let link = &mut lane.link;
            let transport = &mut *transports[link.transport].0;
            let size =
                InboxSize { layers: link.port.words.layers(), geometry: *link.port.inbox.geometry(), ring: landing };
            let report = |fallback| self.stats.paths.report(creditor, fallback);
            if matches!(link.reach, Reach::Open)
                && let Some(inboxes) = inboxes
            {
                link.regions.extend(meeting::offer(transport, &**inboxes, &link.port.words, size, report));
            }
            link.reach = Reach::Asked;
            let size = InboxSize { ring, ..size };
            link.reach = match meeting::map_peer(transport, link.peer, [&slots, &words], inboxes.as_ref(), size, report)
            {
                Mapping::Pending => continue,
                Mapping::Mapped(theirs) => {
                    let mut told = Vec::new();
                    LaneMessage::Reached.encode(&mut told);
                    if transport.send(link.peer, &told).is_err() {
                        // The send queue is full or the lane is closing; the next poll tries again.
                        continue;
                    }
                    if let PeerInbox::Device(inbox) = &theirs
                        && ring > 0
                    {
                        link.ring = Some(inbox.address() + size.ring_at() as u64);
                    }
                    Reach::Reached(theirs)
                }
                Mapping::Failed => Reach::Never,
            };
        }
    }

    fn take(&mut self, transport: usize, event: OwnedEvent) {
        let peer = event.peer();
        let Some((creditor, lane)) = self.lanes.find(|link| link.peer == peer && link.transport == transport) else {
            if let OwnedEvent::Accepted(..) = event {
                // Nobody has a reason to connect to a debtor.
                self.transports[transport].0.disconnect(peer);
            }
            return;
        };
        let notify = match event {
            OwnedEvent::Connected(_) => return,
            OwnedEvent::Message(_, payload) => return self.lanes.message(self.now(), creditor, &payload),
            OwnedEvent::Closed(_, reason) => return self.lanes.fail(self.now(), creditor, &reason),
            OwnedEvent::Notified(_, notify) => SlotNotify::decode(notify),
            OwnedEvent::Accepted(..) => None,
        };
        match notify {
            Some(SlotNotify::Partial(slot)) if (slot as usize) < SLOTS => {
                let arrived_ns = monotonic_ns();
                if let Some(Err(error)) = lane.link.port.gpudirect.as_ref().map(|room| room.flush_nic_writes()) {
                    return self.lanes.lose(creditor, &error.to_string());
                }
                let header = SlotHeader::decode(&lane.link.port.inbox.header(slot)).ok();
                match (lane.arrived(slot, header.as_ref()), header) {
                    (Some(posted_ns), Some(header)) => {
                        // Nobody would close it again: a gate belongs to the inbox that the rows are in.
                        if !lane.is_near() {
                            lane.link.port.words.open(header.layer as usize);
                        }
                        self.stats.round_trip(posted_ns, &header, arrived_ns, lane.same_host());
                    }
                    _ => self.lanes.unasked(creditor),
                }
            }
            Some(SlotNotify::Landed(slot)) => {
                let ticket = lane.link.landing.ticket(slot).ok();
                self.lanes.filled(creditor, slot, ticket);
            }
            _ => self.lanes.lose(creditor, "it sent what does not belong on a lane"),
        }
    }

    /// Gives the others a moment, sleeping once `spin` is past, then polls: last,
    /// so that the caller looks at what has arrived before it sleeps again.
    fn relax(&mut self, transport: usize, spin: &mut Instant) {
        if Instant::now() < *spin {
            std::thread::yield_now();
        } else {
            // With several transports any of them may be the next to have news,
            // so the sleep on one is short.
            let nap = if self.transports.len() == 1 { Duration::from_millis(20) } else { Duration::from_micros(200) };
            if let Err(error) = self.transports[transport].0.wait(nap) {
                tracing::warn!(%error, "waiting on a transport failed");
            }
        }
        self.poll_transports();
    }
}

impl Lanes for Debtor {
    type Link = Link;

    fn debtor(&mut self) -> &mut debtor::Debtor<Link> {
        &mut self.lanes
    }

    fn execute_orders(&mut self) {
        while let Some(order) = self.lanes.poll_order() {
            match order {
                Order::Connect { creditor, transport, address, failed } => {
                    if let Some((failed, reason)) = failed {
                        let cause = Cause::NotConnected(self.transports[failed].0.name());
                        self.stats.paths.report(creditor, Fallback::new(cause, reason));
                    }
                    match self.connect(creditor, transport, &address) {
                        Ok(link) => {
                            let transport = self.transports[transport].0.name();
                            let lane = LaneEntry { transport, direct: false, device_memory: false };
                            self.stats.paths.set_lane(creditor, Some(lane));
                            self.lanes.linked(self.now(), creditor, link);
                        }
                        Err(error) => self.lanes.unreachable(self.now(), creditor, &error.to_string()),
                    }
                }
                Order::Close(link) => {
                    self.stats.paths.set_lane(link.creditor, None);
                    // A device that waits for it goes on without.
                    link.port.words.open_all_gates();
                    self.gone.extend(link.known.then_some(link.creditor));
                    let transport = &mut self.transports[link.transport].0;
                    transport.disconnect(link.peer);
                    // Registered when the link was made; nothing else removes them.
                    link.regions.iter().for_each(|region| drop(transport.deregister(*region)));
                }
            }
        }
        self.stats.set_rejected(self.lanes.rejected());
    }

    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, streaming: &[BlockMove]) {
        self.streaming.clear();
        self.streaming.extend_from_slice(streaming);
        self.streamed.clear();
        self.marked = None;
        self.hear_renewals();
        self.lanes.begin_step(self.now(), parts);
        self.execute_orders();
    }

    fn end_step(&mut self, streaming: &[BlockMove]) {
        self.flush(streaming);
    }

    fn write(&mut self, moves: &[BlockMove]) {
        (0..self.pool.shape().layers as usize).for_each(|layer| self.write_layer(moves, layer));
        self.flush(moves);
    }

    fn place(&mut self, moves: &[BlockMove]) {
        let transports = &mut self.transports;
        self.lanes.place(moves, |link, message| {
            transports[link.transport].0.send(link.peer, message).map_err(|error| error.to_string())
        });
        self.execute_orders();
    }

    fn fetch(&mut self, fetch: &Fetch) -> bool {
        let (now, transports) = (self.now(), &mut self.transports);
        let asked = self.lanes.fetch(now, fetch, |link, ask| {
            transports[link.transport].0.send(link.peer, ask).map_err(|error| error.to_string())
        });
        self.execute_orders();
        asked
    }

    fn land(&mut self, ticket: u64, to: Option<BlockIndex>) -> bool {
        let Some((link, slot)) = self.lanes.land(ticket) else { return false };
        let Some(block) = to else { return true };
        if !link.landing.is_near(slot) {
            return link.landing.copy_to(slot, &self.pool, block).is_ok();
        }
        let Some(slots) = link.near_landing() else { return false };
        let shape = self.pool.shape();
        let from = slots + (slot as usize * shape.block_bytes()) as u64;
        let layer = |layer: usize| (self.pool.offset(layer, block), from + (layer * shape.layer_bytes()) as u64);
        let layers: Vec<_> = (0..shape.layers as usize).map(layer).collect();
        self.pool.copy_in(&layers, shape.layer_bytes()).is_ok()
    }
}
