//! Drives a node's real [`Transfers`] over the simulated network, buses and disk, with toy KV. A real node does this in
//! `crates/engine/src/transfer/`.
//!
//! A copy reads its source at the end of its time, which is when a block that is evicted meanwhile does the most harm.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::rmanager::LentPool;
use distkv_cluster::transfer::wire::Message;
use distkv_cluster::transfer::{
    Adapter, BlockCopy, Config, LinkError, LinkId, Place, Slot, TransferAction, Transfers, Write,
};
use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_kv::table::BlockRef;
use distkv_kv::tiers::Load;
use distkv_schedule::cooperative;

use super::control::slot_of;
use super::cost::CostModel;
use super::disk::Disk;
use super::instance::{SimAction, SimPayload, Wake};
use super::network::Port;
use super::toy::{Block, Memory};

/// Bit set in the id of a transfer's connection attempt.
pub const TRANSFER_ASK: u64 = 1 << 62;
/// The only simulated adapter. Simulated pools have no bytes to read directly.
pub const ADAPTER: Adapter = Adapter { scheme: "transfer", direct_bytes: usize::MAX };
/// The default of `--exchange-deadline-ms`.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// Chunks are larger than on real nodes, which saves events. A small pool still has several.
pub fn chunk_bytes(shape: &KvShape, blocks: u32) -> usize {
    (64 << 20).min(shape.block_bytes() * (blocks as usize / 16))
}

#[derive(Clone, Debug, Hash)]
pub enum Packet {
    Hello(Vec<u8>),
    Message(Vec<u8>),
    /// Blocks at their positions in a receive slot. A chunk of one layer carries whole toy blocks too.
    Write(usize, Vec<(u32, Block)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Timer {
    Copied(u64),
    Written(u64),
    Persisted,
}

/// Identifies the result of a transfer.
pub enum Token {
    Load(u64),
    Migration(u64),
}

/// A bus or disk that serves requests in order.
struct Channel {
    block_time: Duration,
    busy_until: Duration,
}

impl Channel {
    fn new(cost: &CostModel, bytes_s: f64) -> Self {
        Self { block_time: Duration::from_secs_f64(cost.block_bytes() as f64 / bytes_s), busy_until: Duration::ZERO }
    }

    /// Returns the time at which `blocks` that were ready at `since` have passed.
    fn pass(&mut self, since: Duration, blocks: f64) -> Duration {
        if blocks == 0.0 {
            return since;
        }
        self.busy_until = self.busy_until.max(since) + self.block_time.mul_f64(blocks);
        self.busy_until
    }
}

pub struct Driver {
    pub transfers: Transfers<Token>,
    /// The KV of the host tier.
    pub host_memory: Memory,
    /// Messages for the scheduler.
    pub delivered: Vec<cooperative::wire::Message>,
    pub actions: Vec<SimAction>,
    /// The main pool, then the host tier if there is one.
    pools: Vec<Arc<KvPool>>,
    /// The loans of the main pool, and the KV of its guest pools.
    loans: Arc<LentPool>,
    guests: Vec<(KvShape, Memory)>,
    disk: Option<Arc<Disk>>,
    block_bytes: u64,
    to_gpu: Channel,
    from_gpu: Channel,
    drive: Channel,
    slots: BTreeMap<(Slot, u32), Block>,
    copies: BTreeMap<u64, BlockCopy>,
    /// Connection attempts with their hellos, and established connections. An accepted one has no link before its hello.
    dialing: BTreeMap<u64, (LinkId, Vec<u8>)>,
    conns: BTreeMap<u64, Option<LinkId>>,
    last_ask: u64,
    /// Blocks of the main pool that are being written to the disk.
    persisting: Vec<(BlockName, BlockRef)>,
}

impl Driver {
    pub fn new(config: Config, disk: Option<Arc<Disk>>, life: u64, cost: &CostModel) -> Self {
        let pools = (config.pools)();
        if disk.is_some() {
            pools[0].cache().track_inserted();
        }
        Self {
            loans: config.loans[0].clone(),
            guests: Vec::new(),
            transfers: Transfers::new(config),
            host_memory: Memory::new(pools.get(1).map_or(0, |pool| pool.blocks()), cost.block_tokens),
            delivered: Vec::new(),
            actions: Vec::new(),
            pools,
            disk,
            block_bytes: cost.block_bytes(),
            to_gpu: Channel::new(cost, cost.bus_bytes_s),
            from_gpu: Channel::new(cost, cost.bus_bytes_s),
            drive: Channel::new(cost, cost.disk_bytes_s),
            slots: BTreeMap::new(),
            copies: BTreeMap::new(),
            dialing: BTreeMap::new(),
            conns: BTreeMap::new(),
            last_ask: TRANSFER_ASK | life << 32,
            persisting: Vec::new(),
        }
    }

    pub fn guest_memory(&mut self, pool: &KvPool) -> &mut Memory {
        let index = self.guest_index(pool).unwrap_or_else(|| {
            self.guests.push((*pool.shape(), Memory::new(pool.blocks(), pool.shape().block_tokens)));
            self.guests.len() - 1
        });
        &mut self.guests[index].1
    }

    fn guest_index(&self, pool: &KvPool) -> Option<usize> {
        self.guests.iter().position(|(shape, _)| shape == pool.shape())
    }

    /// The size of `blocks` blocks of `shape`, or of one `layer` of each, in whole blocks of the main pool.
    fn whole_blocks(&self, blocks: usize, shape: &KvShape, layer: Option<u32>) -> f64 {
        let ratio = shape.block_bytes() as f64 / self.pools[0].shape().block_bytes() as f64;
        ratio * blocks as f64 / layer.map_or(1.0, |_| f64::from(shape.layers))
    }

    /// The number of leading `names` that this node has in some tier.
    pub fn cached_prefix(&self, names: &[BlockName]) -> usize {
        let in_pools = |name: &BlockName| self.pools.iter().any(|pool| pool.cache().get(&name.hash).is_some());
        names.iter().take_while(|name| in_pools(name) || self.disk.as_ref().is_some_and(|disk| disk.has(name))).count()
    }

    /// The blocks that this node has stored for peers' offers.
    pub fn offloaded(&self) -> u64 {
        self.transfers.stats().accepted_bytes / self.pools[0].shape().block_bytes() as u64
    }

    pub fn clear(&mut self, at_ms: u64) {
        self.pools.iter().chain(&self.loans.guests()).for_each(|pool| pool.cache().clear());
        self.disk.iter().for_each(|disk| disk.clear(at_ms));
    }

    pub fn load(&mut self, now: Duration, load: Load) {
        let token = Token::Load(load.ticket);
        self.transfers.load(now, load, token).into_iter().for_each(|copy| self.start_copy(now, copy));
    }

    /// Occupies the bus with `blocks` of the host tier that the GPU attends to. Returns when they have passed.
    pub fn stream(&mut self, since: Duration, blocks: usize) -> Duration {
        self.to_gpu.pass(since, blocks as f64)
    }

    /// Runs the timers, and writes new blocks through to the disk. The control plane's ticks call this often enough.
    pub fn tick(&mut self, now: Duration) {
        self.transfers.tick(now);
        while let Some(disk) = self.disk.as_ref().filter(|_| self.persisting.is_empty()) {
            let mut cache = self.pools[0].cache();
            let names = cache.take_inserted((self.pools[0].blocks() as usize / 4).min(128));
            if names.is_empty() {
                break;
            }
            let new = names.into_iter().filter(|name| !disk.has(name));
            self.persisting.extend(new.filter_map(|name| Some((name, cache.get(&name.hash)?))));
            if let count @ 1.. = self.persisting.len() {
                let at = self.from_gpu.pass(now, count as f64).max(self.drive.pass(now, count as f64));
                self.actions.push(SimAction::Wake { at, what: Wake::Transfer(Timer::Persisted) });
            }
        }
    }

    // ---- the network ------------------------------------------------------------------

    pub fn has(&self, conn: u64) -> bool {
        self.conns.contains_key(&conn)
    }

    pub fn accepted(&mut self, conn: u64) {
        self.conns.insert(conn, None);
    }

    /// A connection attempt has ended, with the connection if it was established.
    pub fn dialed(&mut self, now: Duration, ask: u64, conn: Option<u64>) {
        match (self.dialing.remove(&ask), conn) {
            (Some((link, hello)), Some(conn)) => {
                self.conns.insert(conn, Some(link));
                self.send(link, Packet::Hello(hello));
                self.transfers.handle_connected(now, link);
            }
            (Some((link, _)), None) => self.transfers.handle_closed(now, link, LinkError::Closed("refused".into())),
            (None, conn) => self.actions.extend(conn.map(|conn| SimAction::Close { conn })),
        }
    }

    pub fn closed(&mut self, now: Duration, conn: u64) {
        if let Some(Some(link)) = self.conns.remove(&conn) {
            self.transfers.handle_closed(now, link, LinkError::Closed("closed".into()));
        }
    }

    pub fn arrived(&mut self, now: Duration, conn: u64, packet: Packet) {
        match (self.conns.get_mut(&conn), packet) {
            (Some(link), Packet::Hello(hello)) => *link = Some(self.transfers.handle_accepted(now, 0, &hello)),
            (Some(Some(link)), Packet::Message(bytes)) => self.transfers.handle_message(now, *link, &bytes),
            (Some(_), Packet::Write(slot, blocks)) => {
                self.slots.extend(blocks.into_iter().map(|(at, block)| ((Slot::Receive(slot), at), block)));
            }
            _ => {}
        }
    }

    fn conn(&self, link: LinkId) -> Option<u64> {
        self.conns.iter().find(|(_, other)| **other == Some(link)).map(|(conn, _)| *conn)
    }

    fn send(&mut self, link: LinkId, packet: Packet) {
        let payload = SimPayload::Transfer(packet);
        self.actions.extend(self.conn(link).map(|conn| SimAction::Send { conn, bytes: 0, since: None, payload }));
    }

    // ---- orders -----------------------------------------------------------------------

    /// `main` is the KV of the main pool.
    pub fn execute_actions(&mut self, now: Duration, main: &Memory) {
        while let Some(order) = self.transfers.poll_action() {
            match order {
                TransferAction::Connect { link, address, hello } => {
                    self.last_ask += 1;
                    self.dialing.insert(self.last_ask, (link, hello));
                    self.actions.push(SimAction::Dial {
                        to: slot_of(&address.0),
                        port: Port::Transfer,
                        ask: self.last_ask,
                    });
                }
                TransferAction::Close { link, slots } => {
                    self.dialing.retain(|_, (other, _)| *other != link);
                    self.actions.extend(self.conn(link).map(|conn| SimAction::Close { conn }));
                    self.conns.retain(|_, other| *other != Some(link));
                    self.transfers.handle_released(now, &slots);
                }
                TransferAction::Send { link, bytes } => self.send(link, Packet::Message(bytes)),
                TransferAction::Request { link, slot: Slot::Receive(slot) | Slot::Send(slot), mut get } => {
                    get.key = vec![slot as u8];
                    self.send(link, Packet::Message(Message::Get(get).encode()));
                }
                TransferAction::Write(Write { id, link, key, sources, shape, layer }) => {
                    let read = |(place, at): &(Place, Vec<u32>)| at.clone().into_iter().zip(self.read(place, main));
                    let blocks = sources.iter().flat_map(read).filter_map(|(at, block)| Some((at, block?)));
                    let blocks: Vec<_> = blocks.collect();
                    let bytes = (self.whole_blocks(blocks.len(), &shape, layer) * self.block_bytes as f64) as u64;
                    let payload = SimPayload::Transfer(Packet::Write(key.0[0].into(), blocks));
                    let then = Wake::Transfer(Timer::Written(id));
                    self.actions.extend(self.conn(link).map(|conn| SimAction::Write { conn, bytes, payload, then }));
                }
                TransferAction::Copy(copy) => self.start_copy(now, copy),
                TransferAction::Deliver(message) => self.delivered.push(message),
            }
        }
    }

    fn start_copy(&mut self, now: Duration, copy: BlockCopy) {
        let size = self.whole_blocks(copy.blocks, &copy.shape, copy.layer);
        let blocks = |is_used: bool| if is_used { size } else { 0.0 };
        let is_gpu = |place: &Place| matches!(place, Place::Pool(pool, _) if pool.is_guest() || Arc::ptr_eq(pool, &self.pools[0]));
        let read = self.drive.pass(now, blocks(matches!(copy.from, Place::Disk(_))));
        let at = read.max(self.from_gpu.pass(now, blocks(is_gpu(&copy.from))));
        let at = at.max(self.to_gpu.pass(now, blocks(is_gpu(&copy.to))));
        self.actions.push(SimAction::Wake { at, what: Wake::Transfer(Timer::Copied(copy.id)) });
        self.copies.insert(copy.id, copy);
    }

    pub fn on_timer(&mut self, now: Duration, timer: Timer, main: &mut Memory) {
        match timer {
            Timer::Copied(id) => {
                let BlockCopy { from, to, .. } = self.copies.remove(&id).expect("the copy has started");
                let blocks = self.read(&from, main);
                for (at, block) in blocks.iter().enumerate().filter_map(|(at, block)| Some((at, block.as_ref()?))) {
                    match &to {
                        Place::Pool(pool, to) if Arc::ptr_eq(pool, &self.pools[0]) => main.fill(to[at].index, block),
                        Place::Pool(pool, to) if pool.is_guest() => self.guest_memory(pool).fill(to[at].index, block),
                        Place::Pool(_, to) => self.host_memory.fill(to[at].index, block),
                        Place::Slot(slot, to) => drop(self.slots.insert((*slot, to[at]), block.clone())),
                        Place::Disk(_) => unreachable!("the disk is written through"),
                    }
                }
                self.transfers.handle_copied(now, id, &blocks.iter().map(Option::is_some).collect::<Vec<_>>());
            }
            Timer::Written(id) => self.transfers.handle_written(now, id),
            Timer::Persisted => {
                for (name, block) in std::mem::take(&mut self.persisting) {
                    let is_valid = self.pools[0].cache().name_of(block) == Some(name);
                    self.disk.iter().filter(|_| is_valid).for_each(|disk| disk.write(name, main.block(block.index)));
                }
            }
        }
    }

    /// Like real memory, a pool and a slot return whatever they hold. Only the disk notices a bad block.
    fn read(&self, place: &Place, main: &Memory) -> Vec<Option<Block>> {
        match place {
            Place::Pool(pool, blocks) => {
                let own = if Arc::ptr_eq(pool, &self.pools[0]) { main } else { &self.host_memory };
                let memory =
                    if pool.is_guest() { self.guest_index(pool).map(|index| &self.guests[index].1) } else { Some(own) };
                blocks.iter().map(|block| Some(memory?.block(block.index))).collect()
            }
            Place::Slot(slot, positions) => {
                positions.iter().map(|&at| Some(self.slots.get(&(*slot, at)).cloned().unwrap_or_default())).collect()
            }
            Place::Disk(names) => names.iter().map(|name| self.disk.as_ref()?.read(name)).collect(),
        }
    }
}
