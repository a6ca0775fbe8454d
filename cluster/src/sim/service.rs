//! The simulated cache service: moves toy KV between a node's tiers and between nodes, for the scheduler's loads and
//! the product's write-back policy. A real node does this in `engine/src/cache/`.
//!
//! A transfer proceeds in pieces, one at a time, so concurrent transfers share the host bus, the disk and the link.
//! Sources are read without references, at the end of a piece's time, and validated afterwards.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::cost::CostModel;
use super::disk::Disk;
use super::instance::{Effect, Wake, cooperative};
use super::toy::{Block, Memory};
use crate::control::directory::Directory;
use crate::kv::name::BlockName;
use crate::kv::pool::KvPool;
use crate::kv::rblock::InstanceId;
use crate::kv::table::BlockRef;
use crate::kv::tiers::{Load, Loaded, Source};
use crate::prefix::write_back::{Accepted, Intake, Job, Outcome, WriteBack, mark_fetched};

/// Maximum size of a piece with more than one block.
const PIECE_BYTES: u64 = 256 << 20;
const PIECE_BLOCKS: u64 = 1024;
/// Time after which a live peer's reply counts as lost: the default of `--exchange-deadline-ms`.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Indices of a node's pools.
const MAIN: usize = 0;
const HOST: usize = 1;

#[derive(Clone, Debug, Hash)]
pub enum Message {
    Fetch {
        id: u64,
        names: Vec<BlockName>,
    },
    /// The reply to `Fetch`, which has been streaming since `since`.
    Blocks {
        id: u64,
        since: Duration,
        blocks: Vec<Option<Block>>,
    },
    Offer {
        id: u64,
        names: Vec<BlockName>,
        draining: bool,
    },
    Stored {
        id: u64,
        stored: Vec<bool>,
    },
    /// From the host of a process that has died: nothing listens on its port.
    Reset,
    /// For the instance's engine.
    Ring(cooperative::Message),
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fetch { id, names } => write!(f, "fetch {id} of {} blocks", names.len()),
            Self::Blocks { id, blocks, .. } => write!(f, "{} blocks for fetch {id}", blocks.iter().flatten().count()),
            Self::Offer { id, names, .. } => write!(f, "offer {id} of {} blocks", names.len()),
            Self::Stored { id, stored } => write!(f, "stored {stored:?} of offer {id}"),
            Self::Reset => f.write_str("connection reset"),
            Self::Ring(message) => write!(f, "{:.200}", format!("{message:?}")),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Timer {
    /// A piece has been read from its sources.
    Read(u64),
    /// A transfer's current piece has reached its destination.
    Written(u64),
    Demoted,
    Persisted,
    /// A peer's reply may be overdue.
    Timeout,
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
    fn pass(&mut self, since: Duration, blocks: usize) -> Duration {
        if blocks == 0 {
            return since;
        }
        self.busy_until = self.busy_until.max(since) + self.block_time * blocks as u32;
        self.busy_until
    }
}

#[derive(Clone, Copy)]
enum Location {
    Pool(usize, BlockRef),
    Disk(BlockName),
}

/// A piece that is being read for a peer, or else for this node.
struct Read {
    peer: Option<InstanceId>,
    transfer: u64,
    since: Duration,
    names: Vec<BlockName>,
    locations: Vec<Option<Location>>,
}

enum Purpose {
    Load { ticket: u64 },
    Offer { peer: InstanceId, id: u64, accepted: Accepted },
}

/// Blocks on their way into one of this node's pools.
struct Transfer {
    purpose: Purpose,
    source: Source,
    pool: usize,
    blocks: Vec<(BlockName, BlockRef)>,
    /// References to the source blocks of a load from the host tier.
    pinned: Vec<BlockRef>,
    /// The results of the pieces so far.
    found: Vec<bool>,
    /// The piece that is crossing the bus.
    arriving: Vec<Option<Block>>,
    /// Set while a peer's reply is outstanding.
    deadline: Option<Duration>,
}

pub struct Service {
    /// The KV of the host tier.
    pub host_memory: Memory,
    /// Blocks stored at a peer's offer.
    pub offloaded: u64,
    /// The main pool, then the host tier if there is one.
    pools: Vec<Arc<KvPool>>,
    disk: Option<Arc<Disk>>,
    directory: Directory,
    write_back: WriteBack,
    intake: Intake,
    block_bytes: u64,
    piece_blocks: usize,
    to_gpu: Channel,
    from_gpu: Channel,
    drive: Channel,
    transfers: BTreeMap<u64, Transfer>,
    reads: BTreeMap<u64, Read>,
    demotion: Option<Job>,
    /// The pending offer's id and deadline.
    offer: Option<(u64, Duration, Job)>,
    /// Blocks of the main pool that are being written to the disk.
    persisting: Vec<(BlockName, BlockRef)>,
    timeout_is_set: bool,
    last_id: u64,
    loaded: Vec<Loaded>,
    effects: Vec<Effect>,
}

impl Service {
    pub fn new(
        pools: Vec<Arc<KvPool>>,
        disk: Option<Arc<Disk>>,
        directory: Directory,
        lend: f64,
        cost: &CostModel,
    ) -> Self {
        if disk.is_some() {
            pools[MAIN].cache().track_inserted();
        }
        Self {
            host_memory: Memory::new(pools.get(HOST).map_or(0, |pool| pool.blocks()), cost.block_tokens),
            offloaded: 0,
            write_back: WriteBack::new(pools[MAIN].clone(), pools.get(HOST).cloned()),
            pools,
            disk,
            directory,
            intake: Intake::new(lend),
            block_bytes: cost.block_bytes(),
            piece_blocks: (PIECE_BYTES / cost.block_bytes().max(1))
                .clamp(1, PIECE_BLOCKS.min(u64::from(cost.blocks) / 4)) as usize,
            to_gpu: Channel::new(cost, cost.bus_bytes_s),
            from_gpu: Channel::new(cost, cost.bus_bytes_s),
            drive: Channel::new(cost, cost.disk_bytes_s),
            transfers: BTreeMap::new(),
            reads: BTreeMap::new(),
            demotion: None,
            offer: None,
            persisting: Vec::new(),
            timeout_is_set: false,
            last_id: 0,
            loaded: Vec::new(),
            effects: Vec::new(),
        }
    }

    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    pub fn take_loaded(&mut self) -> Vec<Loaded> {
        std::mem::take(&mut self.loaded)
    }

    /// The references that the service holds in pool number `pool`. Those of a load's destinations are the scheduler's.
    pub fn references(&self, pool: usize) -> Vec<BlockRef> {
        let mut references = Vec::new();
        for transfer in self.transfers.values() {
            if transfer.pool == pool && matches!(transfer.purpose, Purpose::Offer { .. }) {
                references.extend(transfer.blocks.iter().map(|(_, block)| *block));
            }
            references.extend(transfer.pinned.iter().filter(|_| pool == HOST));
        }
        if let Some(Job::Demote(blocks)) = self.demotion.as_ref().filter(|_| pool == HOST) {
            references.extend(blocks.iter().map(|block| block.to));
        }
        references
    }

    /// The number of leading `names` that this node has in some tier.
    pub fn cached_prefix(&self, names: &[BlockName]) -> usize {
        names.iter().take_while(|name| self.locate(name).is_some()).count()
    }

    /// True if the service holds no references and writes to no block.
    pub fn is_idle(&self) -> bool {
        self.transfers.is_empty() && self.demotion.is_none()
    }

    pub fn is_writing_back(&self) -> bool {
        self.demotion.is_some() || self.offer.is_some()
    }

    pub fn clear(&mut self, at_ms: u64) {
        self.pools.iter().for_each(|pool| pool.cache().clear());
        self.disk.iter().for_each(|disk| disk.clear(at_ms));
    }

    pub fn load(&mut self, now: Duration, Load { ticket, source, blocks }: Load) {
        self.begin(now, Purpose::Load { ticket }, source, MAIN, blocks);
    }

    /// Occupies the bus with `blocks` of the host tier that the GPU attends to. Returns when they have passed.
    pub fn stream(&mut self, since: Duration, blocks: usize) -> Duration {
        self.to_gpu.pass(since, blocks)
    }

    /// Ends the transfers with peers that were declared dead, and starts the write-back that is due.
    pub fn poll(&mut self, now: Duration) {
        if self.timeout_is_set {
            let directory = self.directory.clone();
            self.abandon(now, |peer, _| directory.read().ledger.get(peer.owner()).is_none());
        }
        while let Some(job) = self.write_back.next(now, &self.directory) {
            match &job {
                Job::Demote(blocks) => {
                    let done = self.from_gpu.pass(now, blocks.len());
                    self.wake(done, Timer::Demoted);
                    self.demotion = Some(job);
                }
                Job::Offer(offer) => {
                    let id = self.next_id();
                    self.send(offer.peer, Message::Offer { id, names: offer.names.clone(), draining: offer.draining });
                    self.offer = Some((id, self.deadline(now), job));
                }
            }
        }
        while let Some(disk) = self.disk.as_ref().filter(|_| self.persisting.is_empty()) {
            let mut cache = self.pools[MAIN].cache();
            let names = cache.take_inserted(self.piece_blocks);
            if names.is_empty() {
                break;
            }
            let new = names.into_iter().filter(|name| !disk.has(name));
            self.persisting.extend(new.filter_map(|name| Some((name, cache.get(&name.hash)?))));
            drop(cache);
            if let count @ 1.. = self.persisting.len() {
                let done = self.from_gpu.pass(now, count).max(self.drive.pass(now, count));
                self.wake(done, Timer::Persisted);
            }
        }
    }

    pub fn on_message(&mut self, now: Duration, peer: InstanceId, message: Message) {
        match message {
            Message::Fetch { id, names } => self.read(now, Some(peer), id, names, Self::locate),
            Message::Reset => self.abandon(now, |other, _| other.owner() == peer),
            Message::Ring(_) => unreachable!("the instance handles these"),
            Message::Blocks { id, since, blocks } => self.receive(now, id, since, blocks),
            Message::Offer { id, names, draining } => {
                let contents = self.directory.read();
                let own = contents.ledger.get(contents.own);
                let accepted = own.and_then(|own| self.intake.accept(own, &self.pools, &names, draining));
                drop(contents);
                let Some(accepted) = accepted else {
                    return self.send(peer, Message::Stored { id, stored: Vec::new() });
                };
                let pool = if Arc::ptr_eq(&accepted.pool, &self.pools[MAIN]) { MAIN } else { HOST };
                let blocks = accepted.blocks.clone();
                self.begin(now, Purpose::Offer { peer, id, accepted }, Source::Peer(peer), pool, blocks);
            }
            Message::Stored { id, stored } => {
                if let Some((.., job)) = self.offer.take_if(|(pending, ..)| *pending == id) {
                    self.write_back.finished(now, job, Outcome::Stored(stored));
                }
            }
        }
    }

    /// `main` is the KV of the main pool.
    pub fn on_timer(&mut self, now: Duration, timer: Timer, main: &mut Memory) {
        match timer {
            Timer::Read(id) => {
                let Some(Read { peer, transfer, since, names, locations }) = self.reads.remove(&id) else { return };
                let blocks: Vec<_> = locations.into_iter().map(|location| self.copy(location?, main)).collect();
                let Some(to) = peer else { return self.receive(now, transfer, since, blocks) };
                let sent = || names.iter().zip(&blocks).filter(|(_, block)| block.is_some()).map(|(name, _)| name.hash);
                self.pools.iter().for_each(|pool| mark_fetched(pool, sent()));
                let bytes = blocks.iter().flatten().count() as u64 * self.block_bytes;
                self.effects.push(Effect::Cache {
                    to,
                    since,
                    bytes,
                    message: Message::Blocks { id: transfer, since, blocks },
                });
            }
            Timer::Written(id) => {
                let Some(transfer) = self.transfers.get_mut(&id) else { return };
                let memory = if transfer.pool == MAIN { main } else { &mut self.host_memory };
                for block in std::mem::take(&mut transfer.arriving) {
                    let (_, to) = transfer.blocks[transfer.found.len()];
                    block.iter().for_each(|block| memory.fill(to.index, block));
                    transfer.found.push(block.is_some());
                }
                self.next_piece(now, id);
            }
            Timer::Demoted => {
                let Some(Job::Demote(blocks)) = self.demotion.take() else { return };
                blocks.iter().for_each(|block| self.host_memory.fill(block.to.index, &main.block(block.from.index)));
                self.write_back.finished(now, Job::Demote(blocks), Outcome::Copied);
            }
            Timer::Persisted => {
                for (name, block) in std::mem::take(&mut self.persisting) {
                    let is_valid = self.pools[MAIN].cache().name_of(block) == Some(name);
                    if let Some(disk) = self.disk.as_ref().filter(|_| is_valid) {
                        disk.write(name, main.block(block.index));
                    }
                }
            }
            Timer::Timeout => self.expire(now),
        }
    }

    fn begin(
        &mut self,
        now: Duration,
        purpose: Purpose,
        source: Source,
        pool: usize,
        blocks: Vec<(BlockName, BlockRef)>,
    ) {
        let mut pinned = Vec::new();
        if let Some(host) = self.pools.get(HOST).filter(|_| source == Source::Host) {
            let mut cache = host.cache();
            pinned.extend(blocks.iter().filter_map(|(name, _)| cache.pin(&name.hash)));
        }
        let id = self.next_id();
        let (found, arriving) = Default::default();
        self.transfers.insert(id, Transfer { purpose, source, pool, blocks, pinned, found, arriving, deadline: None });
        self.next_piece(now, id);
    }

    fn next_piece(&mut self, now: Duration, id: u64) {
        let Transfer { source, blocks, found, .. } = &self.transfers[&id];
        let names = blocks[found.len()..].iter().take(self.piece_blocks).map(|(name, _)| name);
        match *source {
            _ if names.len() == 0 => self.finish(id),
            Source::Host => self.read(now, None, id, names.copied().collect(), |it, name| it.in_pool(HOST, name)),
            Source::Disk => self.read(now, None, id, names.copied().collect(), Self::on_disk),
            Source::Peer(peer) => {
                self.send(peer, Message::Fetch { id, names: names.copied().collect() });
                let deadline = self.deadline(now);
                self.transfers.entry(id).and_modify(|transfer| transfer.deadline = Some(deadline));
            }
        }
    }

    /// Host memory comes first, because reading it needs no bus.
    fn locate(&self, name: &BlockName) -> Option<Location> {
        self.in_pool(HOST, name).or_else(|| self.in_pool(MAIN, name)).or_else(|| self.on_disk(name))
    }

    fn in_pool(&self, pool: usize, name: &BlockName) -> Option<Location> {
        Some(Location::Pool(pool, self.pools.get(pool)?.cache().get(&name.hash)?))
    }

    fn on_disk(&self, name: &BlockName) -> Option<Location> {
        self.disk.as_ref()?.has(name).then_some(Location::Disk(*name))
    }

    fn read(
        &mut self,
        now: Duration,
        peer: Option<InstanceId>,
        transfer: u64,
        names: Vec<BlockName>,
        locate: fn(&Self, &BlockName) -> Option<Location>,
    ) {
        let locations: Vec<_> = names.iter().map(|name| locate(self, name)).collect();
        let on_gpu = locations.iter().filter(|location| matches!(location, Some(Location::Pool(MAIN, _)))).count();
        let on_disk = locations.iter().filter(|location| matches!(location, Some(Location::Disk(_)))).count();
        let (id, done) = (self.next_id(), self.from_gpu.pass(now, on_gpu).max(self.drive.pass(now, on_disk)));
        self.reads.insert(id, Read { peer, transfer, since: now, names, locations });
        self.wake(done, Timer::Read(id));
    }

    fn copy(&self, location: Location, main: &Memory) -> Option<Block> {
        match location {
            Location::Pool(pool, block) => {
                let memory = if pool == MAIN { main } else { &self.host_memory };
                self.pools[pool].table().is_unchanged(block).then(|| memory.block(block.index))
            }
            Location::Disk(name) => self.disk.as_ref()?.read(&name),
        }
    }

    /// Accepts a piece, unless its transfer has timed out.
    fn receive(&mut self, now: Duration, id: u64, since: Duration, blocks: Vec<Option<Block>>) {
        let Some(transfer) = self.transfers.get_mut(&id) else { return };
        let to_gpu = if transfer.pool == MAIN { blocks.iter().flatten().count() } else { 0 };
        (transfer.arriving, transfer.deadline) = (blocks, None);
        let done = self.to_gpu.pass(since, to_gpu).max(now);
        self.wake(done, Timer::Written(id));
    }

    fn finish(&mut self, id: u64) {
        let Some(Transfer { purpose, blocks, pinned, mut found, .. }) = self.transfers.remove(&id) else { return };
        found.resize(blocks.len(), false);
        pinned.into_iter().for_each(|block| self.pools[HOST].cache().release_duplicate(block));
        match purpose {
            Purpose::Load { ticket } => self.loaded.push(Loaded { ticket, found }),
            Purpose::Offer { peer, id, accepted } => {
                self.offloaded += found.iter().filter(|found| **found).count() as u64;
                let stored = self.intake.finish(accepted, &found);
                self.send(peer, Message::Stored { id, stored });
            }
        }
    }

    /// Ends the transfers and the offer that wait for a reply, if `is_over` for its peer and deadline.
    fn abandon(&mut self, now: Duration, is_over: impl Fn(InstanceId, Duration) -> bool) {
        let has_failed =
            |(_, deadline, job): &mut (_, _, Job)| matches!(job, Job::Offer(it) if is_over(it.peer, *deadline));
        if let Some((.., job)) = self.offer.take_if(has_failed) {
            self.write_back.finished(now, job, Outcome::Failed);
        }
        let has_failed = |transfer: &Transfer| match (transfer.source, transfer.deadline) {
            (Source::Peer(peer), Some(deadline)) => is_over(peer, deadline),
            _ => false,
        };
        let failed: Vec<_> = self.transfers.iter().filter(|(_, it)| has_failed(it)).map(|(id, _)| *id).collect();
        failed.into_iter().for_each(|id| self.finish(id));
    }

    fn expire(&mut self, now: Duration) {
        self.abandon(now, |_, deadline| deadline <= now);
        let deadlines = self.transfers.values().filter_map(|transfer| transfer.deadline);
        let next = deadlines.chain(self.offer.as_ref().map(|(_, deadline, _)| *deadline)).min();
        self.timeout_is_set = next.is_some();
        next.into_iter().for_each(|at| self.wake(at, Timer::Timeout));
    }

    /// The deadline of a message that is sent now. One timer serves all deadlines.
    fn deadline(&mut self, now: Duration) -> Duration {
        if !std::mem::replace(&mut self.timeout_is_set, true) {
            self.wake(now + TIMEOUT, Timer::Timeout);
        }
        now + TIMEOUT
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn send(&mut self, to: InstanceId, message: Message) {
        self.effects.push(Effect::Cache { to, since: Duration::ZERO, bytes: 0, message });
    }

    fn wake(&mut self, at: Duration, timer: Timer) {
        self.effects.push(Effect::Wake { at, what: Wake::Cache(timer) });
    }
}
