//! Nodes with a transfer service, a mock GPU, and a peer that a test operates by hand.

use std::collections::VecDeque;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::rmanager::LentPool;
use distkv_cluster::control::row::{Profile, Row, Tier, TierRow};
use distkv_cluster::transfer::{Destination, Move};
use distkv_fabric::secure::{Secret, Security};
use distkv_fabric::select::Kind;
use distkv_fabric::{Access, Address, Memory, PeerId, RemoteKey, Transport, Write};
use distkv_kv::copy::{BlockCopier, Direction, HostBlocks};
use distkv_kv::error::MemoryError;
use distkv_kv::name::{BlockHash, BlockName, Chain, Salt};
use distkv_kv::pool::{DeviceMemory, KvPool};
use distkv_kv::rblock::{BlockIndex, InstanceId, KvDtype, KvShape};
use distkv_kv::table::BlockRef;
use distkv_kv::tiers::{Load, Source};

use crate::event::OwnedEvent;
use crate::transfer::disk::DiskTier;
use crate::transfer::wire::{Get, Lent, Message, Selection};
use crate::transfer::{ServiceParts, TransferService, lock};

/// Layers of 256 KiB, which transports read directly from a pool; 8 blocks per chunk.
pub const LARGE: KvShape = KvShape { layers: 2, kv_heads: 8, head_dim: 256, block_tokens: 16, dtype: KvDtype::F32 };
/// Layers of 128 bytes, which are always staged.
pub const SMALL: KvShape = KvShape { layers: 3, kv_heads: 1, head_dim: 4, block_tokens: 4, dtype: KvDtype::F32 };
pub const KINDS: [Kind; 3] = [Kind::Loopback, Kind::Shm, Kind::Tcp];
/// Reached only if a test hangs.
pub const PATIENCE: Duration = Duration::from_secs(60);

pub fn bind(kind: Kind) -> Box<dyn Transport> {
    kind.bind(([127, 0, 0, 1], 0).into(), &Security::Sealed(Secret::new([7; 32])).into()).unwrap()
}

pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < PATIENCE, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

pub fn pool(shape: KvShape, blocks: u32) -> Arc<KvPool> {
    Arc::new(KvPool::new(shape, blocks).unwrap())
}

pub fn names(context: u32, count: usize) -> Vec<BlockName> {
    let mut chain = Chain::new(BlockHash::root(b"model", Salt::NONE), 1);
    chain.extend(&vec![context; count]);
    chain.names().to_vec()
}

/// The KV of a block, different for every name and layer.
pub fn contents(shape: &KvShape, name: BlockName) -> Vec<u8> {
    let mut bytes = Vec::new();
    for layer in 0..shape.layers {
        bytes.extend_from_slice(&name.hash.then(&[layer]).0.repeat(shape.layer_bytes() / 16));
    }
    bytes
}

pub fn fill(pool: &KvPool, block: BlockIndex, name: BlockName) {
    for (layer, bytes) in contents(pool.shape(), name).chunks(pool.shape().layer_bytes()).enumerate() {
        pool.write(pool.offset(layer, block), bytes).unwrap();
    }
}

pub fn store(pool: &KvPool, names: &[BlockName]) {
    for &name in names {
        let block = pool.cache().allocate().unwrap();
        fill(pool, block.index, name);
        let mut cache = pool.cache();
        assert!(cache.insert(name, block));
        cache.release(block);
    }
}

fn assert_contents(pool: &KvPool, name: BlockName, block: BlockRef) {
    let shape = pool.shape();
    let buffer = Memory::new(pool.shape().block_bytes()).unwrap();
    for layer in 0..shape.layers as usize {
        pool.copy_layer_to(layer, block.index, &buffer, layer * shape.layer_bytes()).unwrap();
    }
    let mut bytes = vec![0; shape.block_bytes()];
    buffer.read(0, &mut bytes).unwrap();
    assert!(bytes == contents(shape, name), "block {} has the wrong contents", block.index);
}

/// True if the pool has all these blocks. Panics if one has the wrong contents.
pub fn holds(pool: &KvPool, names: &[BlockName]) -> bool {
    let blocks: Option<Vec<_>> = names.iter().map(|name| pool.cache().get(&name.hash)).collect();
    blocks.iter().flatten().zip(names).for_each(|(&block, &name)| assert_contents(pool, name, block));
    blocks.is_some()
}

/// A GPU whose copier, like a real one, copies nothing until it is waited for.
pub struct MockGpu {
    bytes: KvPool,
    pinned: Mutex<Vec<Arc<Memory>>>,
    /// Runs during each copy, and may fail it.
    pub on_copy: Mutex<Box<dyn FnMut() -> Result<(), MemoryError> + Send>>,
}

pub fn gpu_pool(shape: KvShape, blocks: u32) -> (Arc<KvPool>, Arc<MockGpu>) {
    let gpu = Arc::new(MockGpu {
        bytes: KvPool::new(shape, blocks).unwrap(),
        pinned: Mutex::default(),
        on_copy: Mutex::new(Box::new(|| Ok(()))),
    });
    (Arc::new(KvPool::on_device(shape, gpu.clone())), gpu)
}

impl DeviceMemory for MockGpu {
    fn address(&self) -> u64 {
        0
    }

    fn len(&self) -> usize {
        self.bytes.blocks() as usize * self.bytes.shape().block_bytes()
    }

    fn read(&self, offset: usize, to: &mut [u8]) -> Result<(), MemoryError> {
        self.bytes.memory().read(offset, to).map_err(MemoryError::from)
    }

    fn write(&self, offset: usize, from: &[u8]) -> Result<(), MemoryError> {
        self.bytes.write(offset, from).map_err(MemoryError::from)
    }

    fn pin(&self, memory: &Arc<Memory>) -> Result<(), MemoryError> {
        lock(&self.pinned).push(memory.clone());
        Ok(())
    }

    fn copier(self: Arc<Self>, _: &KvPool) -> Result<Box<dyn BlockCopier>, MemoryError> {
        Ok(Box::new(MockCopier { gpu: self, started: None }))
    }
}

type Pairs = Vec<(BlockIndex, BlockIndex)>;

struct MockCopier {
    gpu: Arc<MockGpu>,
    started: Option<(Direction, HostBlocks, Pairs)>,
}

impl BlockCopier for MockCopier {
    fn register(&mut self, memory: &Arc<Memory>) -> Result<(), MemoryError> {
        self.gpu.pin(memory)
    }

    fn start(&mut self, direction: Direction, host: &HostBlocks, pairs: &[(u32, u32)]) -> Result<u64, MemoryError> {
        if !lock(&self.gpu.pinned).iter().any(|memory| Arc::ptr_eq(memory, &host.memory)) {
            return Err(MemoryError::Unsupported("the host memory is not pinned"));
        }
        self.started = Some((direction, host.clone(), pairs.to_vec()));
        Ok(1)
    }

    fn is_finished(&mut self, _: u64) -> Result<bool, MemoryError> {
        Ok(self.started.is_none())
    }

    fn wait(&mut self, _: u64) -> Result<(), MemoryError> {
        let Some((direction, host, pairs)) = self.started.take() else { return Ok(()) };
        lock(&self.gpu.on_copy)()?;
        self.gpu.bytes.copier()?.start(direction, &host, &pairs).map(drop)
    }
}

pub struct Node {
    pub id: InstanceId,
    pub pools: Vec<Arc<KvPool>>,
    pub service: TransferService,
}

/// A load in progress.
pub struct Loading {
    pool: Arc<KvPool>,
    blocks: Vec<(BlockName, BlockRef)>,
    done: Receiver<Vec<bool>>,
}

impl Node {
    pub fn load(&self, source: Source, names: &[BlockName]) -> Loading {
        let pool = self.pools[0].clone();
        let blocks: Vec<_> = names.iter().map(|&name| (name, pool.cache().allocate().unwrap())).collect();
        let (sender, done) = mpsc::channel();
        let load = Load { ticket: 9, source, blocks: blocks.clone() };
        assert!(self.service.load(load, Box::new(move |found| sender.send(found).unwrap())).is_none());
        Loading { pool, blocks, done }
    }

    /// Migrates the lent blocks, which should have the contents of `names`.
    pub fn migrate_home(&self, from: &Lent, names: &[BlockName]) -> Vec<bool> {
        let pool = self.pools[0].clone();
        let (sender, done) = mpsc::channel();
        let blocks: Vec<_> = names.iter().map(|&name| (name, pool.cache().allocate().unwrap())).collect();
        let to = Destination::Home(blocks.iter().map(|&(_, block)| block).collect());
        self.service.migrate(Move { from: from.clone(), to }, Box::new(move |found| sender.send(found).unwrap()));
        Loading { pool, blocks, done }.finish()
    }

    pub fn fetch(&self, peer: InstanceId, names: &[BlockName]) -> Vec<bool> {
        self.load(Source::Peer(peer), names).finish()
    }
}

impl Loading {
    /// Waits for the result, checks the contents of the blocks that were found, and frees all.
    pub fn finish(self) -> Vec<bool> {
        self.finish_with(&mut [])
    }

    /// Like [`finish`](Self::finish), but polls `peers` while it waits: a transport sends the bytes that a full socket
    /// did not accept only when it is polled.
    pub fn finish_with(self, peers: &mut [Scripted]) -> Vec<bool> {
        let mut found = None;
        wait_for("the load", || {
            peers.iter_mut().for_each(Scripted::poll);
            found = self.done.try_recv().ok();
            found.is_some()
        });
        let found = found.unwrap();
        assert_eq!(found.len(), self.blocks.len());
        for (&(name, block), &found) in self.blocks.iter().zip(&found) {
            if found {
                assert_contents(&self.pool, name, block);
            }
            self.pool.cache().release(block);
        }
        found
    }
}

/// The ledger of a test. Its rows show no lendable memory until a test changes them, so nothing is offered.
pub struct Cluster {
    pub deadline: Duration,
    /// The disk tier of the next node.
    pub disk: Option<Arc<DiskTier>>,
    /// The loans of the next node.
    pub loans: Vec<Arc<LentPool>>,
    ledger: Ledger,
    directories: Vec<Directory>,
}

impl Cluster {
    pub fn new() -> Self {
        Self { deadline: PATIENCE, disk: None, loans: Vec::new(), ledger: Ledger::default(), directories: Vec::new() }
    }

    pub fn node(&mut self, kinds: &[Kind], pools: &[Arc<KvPool>]) -> Node {
        let id = self.member(&[]);
        let pools = pools.to_vec();
        let directory = Directory::new(id);
        let shared_pools = pools.clone();
        self.directories.push(directory.clone());
        if let [main, host] = &pools[..] {
            main.pin(host.memory()).unwrap();
        }
        let service = TransferService::start(ServiceParts {
            instance: id,
            transports: kinds.iter().map(|&kind| bind(kind)).collect(),
            pools: Arc::new(move || shared_pools.clone()),
            loans: std::mem::take(&mut self.loans),
            disk: self.disk.take(),
            directory,
            lend: 1.0,
            deadline: self.deadline,
        });
        let service = service.unwrap();
        self.change(id, |row| {
            row.profile.cache = service.addresses().iter().map(Address::to_string).collect();
            row.shape = pools.first().map(|pool| *pool.shape());
        });
        Node { id, pools, service }
    }

    pub fn lender(&mut self, kind: Kind, pool: Arc<KvPool>) -> Node {
        let total = pool.blocks();
        let node = self.node(&[kind], &[pool]);
        self.change(node.id, |row| {
            row.profile.role = Role::Lender;
            row.tiers = vec![TierRow { tier: Tier::Host, total, free: total, cached: 0, lent: 0, lend_cap: total }];
        });
        node
    }

    /// Adds a row without a service behind it.
    pub fn member(&mut self, addresses: &[Address]) -> InstanceId {
        let instance = InstanceId(self.ledger.len() as u64 + 1);
        let profile = Profile {
            role: Role::Engine,
            model: None,
            host: 0,
            location: Default::default(),
            rank: 0,
            layout: Default::default(),
            control: Vec::new(),
            creditor: Vec::new(),
            cache: addresses.iter().map(Address::to_string).collect(),
            http: String::new(),
            peers: None,
            updates: None,
        };
        self.ledger.merge(Row::new(instance, profile));
        self.directories.iter().for_each(|directory| directory.set_ledger(self.ledger.clone()));
        instance
    }

    pub fn declare_dead(&mut self, instance: InstanceId) {
        self.ledger.remove(instance.node());
        self.directories.iter().for_each(|directory| directory.set_ledger(self.ledger.clone()));
    }

    pub fn change(&mut self, instance: InstanceId, change: impl FnOnce(&mut Row)) {
        change(self.ledger.correct(instance, Duration::MAX).unwrap());
        self.directories.iter().for_each(|directory| directory.set_ledger(self.ledger.clone()));
    }
}

pub fn names_of(get: &Get) -> &[BlockName] {
    let Selection::Cached { names, .. } = &get.selection else { panic!("{get:?} is not for cached blocks") };
    names
}

/// A peer that does only what the test tells it to.
pub struct Scripted {
    pub transport: Box<dyn Transport>,
    events: VecDeque<OwnedEvent>,
}

impl Scripted {
    pub fn new(kind: Kind) -> Self {
        Self { transport: bind(kind), events: VecDeque::new() }
    }

    pub fn poll(&mut self) {
        self.transport.poll(&mut |event| self.events.push_back(event.into())).unwrap();
        self.transport.wait(Duration::from_millis(1)).unwrap();
    }

    /// Skips events until `select` takes one.
    pub fn next<T>(&mut self, select: impl Fn(OwnedEvent) -> Option<T>) -> T {
        let mut selected = None;
        wait_for("an event", || {
            self.poll();
            selected = std::iter::from_fn(|| self.events.pop_front()).find_map(&select);
            selected.is_some()
        });
        selected.unwrap()
    }

    pub fn next_get(&mut self) -> (PeerId, Get) {
        self.next(|event| match event {
            OwnedEvent::Message(peer, bytes) => match Message::decode(&bytes).unwrap() {
                Message::Get(get) => Some((peer, get)),
                _ => None,
            },
            _ => None,
        })
    }

    pub fn wait_until_closed(&mut self, peer: PeerId) {
        self.next(|event| matches!(event, OwnedEvent::Closed(other, _) if other == peer).then_some(()));
    }

    /// Writes `bytes` where `get` wants its blocks.
    pub fn write(&mut self, peer: PeerId, get: &Get, bytes: &[u8]) {
        let memory = Memory::new(bytes.len()).unwrap();
        memory.write(0, bytes).unwrap();
        let local = self.transport.register(&memory, Access::LocalOnly).unwrap();
        let len = bytes.len() as u64;
        let write =
            Write { local, local_offset: 0, len, remote: &RemoteKey(get.key.clone()), remote_offset: 0, notify: None };
        self.transport.write(peer, write).unwrap();
    }

    pub fn write_blocks(&mut self, peer: PeerId, get: &Get) {
        let blocks: Vec<_> = names_of(get).iter().map(|&name| contents(&get.shape, name)).collect();
        self.write(peer, get, &blocks.concat());
        wait_for("a write", || {
            self.poll();
            self.transport.pending(peer) == 0
        });
    }

    pub fn confirm(&mut self, peer: PeerId, get: &Get) {
        let found = Message::Found { id: get.id, found: vec![true; get.selection.blocks()] };
        self.transport.send(peer, &found.encode()).unwrap();
    }
}
