use std::sync::atomic::{AtomicUsize, Ordering};

use distkv_cluster::control::rmanager::{PoolSource, RManager};
use distkv_cluster::lane::hello::LaneHello;
use distkv_cluster::lane::wire::{Key, Placement, StepPlan, Store};
use distkv_compute::device::cpu::{CpuHolder, CpuOptions};
use distkv_compute::device::{AttentionShape, LayerAttention};
use distkv_fabric::Memory;
use distkv_fabric::loopback::LoopbackTransport;
use distkv_kv::error::MemoryError;
use distkv_kv::exchange::QueryDtype;
use distkv_kv::name::BlockName;
use distkv_kv::pool::DeviceMemory;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvDtype, KvShape};

use super::*;

const SHAPE: KvShape = KvShape { layers: 2, kv_heads: 1, head_dim: 16, block_tokens: 16, dtype: KvDtype::Bf16 };

struct MockGpu(usize);

impl DeviceMemory for MockGpu {
    fn address(&self) -> u64 {
        4096
    }

    fn len(&self) -> usize {
        self.0
    }

    fn read(&self, _: usize, _: &mut [u8]) -> Result<(), MemoryError> {
        Err(MemoryError::Unsupported("the mock has no bytes"))
    }

    fn write(&self, _: usize, _: &[u8]) -> Result<(), MemoryError> {
        Err(MemoryError::Unsupported("the mock has no bytes"))
    }
}

/// A creditor of a pool on a device.
fn creditor(kernel: Box<dyn HolderKernel>) -> (Creditor, RManager) {
    let pool = Arc::new(KvPool::on_device(SHAPE, Arc::new(MockGpu(4 * SHAPE.block_bytes()))));
    let manager = RManager::new(PoolSource::Pool(pool), 1.0, Duration::from_secs(1));
    let transport = Box::new(LoopbackTransport::bind());
    (Creditor::new(transport, manager.lent_pool().clone(), kernel, Arc::default(), Duration::ZERO), manager)
}

fn hello(debtor: InstanceId) -> Vec<u8> {
    let heads = AttentionShape { heads: 2, kv_heads: 1, head_dim: 16, scale: 0.25, latent: None };
    let layers = [0, 1].map(|kv| LayerAttention { heads, window: None, kv });
    LaneHello::new(debtor, SHAPE, &layers, 4, QueryDtype::F32, Key(vec![1])).encode()
}

#[test]
fn a_cpu_kernel_refuses_lanes_to_a_pool_on_a_gpu() {
    let kernel = CpuHolder::new(CpuOptions { threads: 1, pin: false, ..CpuOptions::default() }).unwrap();
    let mut creditor = creditor(Box::new(kernel)).0;
    let valid = creditor.lanes.check_hello(&hello(InstanceId(7))).unwrap();
    let refusal = creditor.open(PeerId(1), valid).err().unwrap();
    assert_eq!(refusal, Refusal::PoolOnGpu);
}

/// A backend whose imports finish when the test lowers their count.
struct Background(Arc<AtomicUsize>);

impl HolderKernel for Background {
    fn supports_pool(&self, _: &KvPool) -> bool {
        true
    }

    fn unregister_memory(&mut self, _: &Arc<Memory>) {
        assert_eq!(self.0.load(Ordering::Relaxed), 0, "an import may still read this memory");
    }

    fn micro_attention(
        &mut self,
        _: &LayerAttention,
        _: &Arc<KvPool>,
        _: &HeldStep<'_>,
        _: SlotBody<'_>,
    ) -> device::Result<()> {
        unreachable!("these tests send no queries")
    }

    fn import_layer(
        &mut self,
        _: &Arc<KvPool>,
        _: usize,
        _: &[BlockIndex],
        _: &Memory,
        _: usize,
    ) -> device::Result<()> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn unfinished_imports(&mut self) -> device::Result<usize> {
        Ok(self.0.load(Ordering::Relaxed))
    }

    fn wait_for_imports(&mut self) -> device::Result<()> {
        self.0.store(0, Ordering::Relaxed);
        Ok(())
    }
}

/// A debtor with an open lane and a loan of one rBlock.
struct TestDebtor {
    transport: LoopbackTransport,
    peer: PeerId,
    placement: Placement,
}

impl TestDebtor {
    fn new(creditor: &mut Creditor, manager: &mut RManager, id: u8) -> Self {
        let debtor = InstanceId(id.into());
        let grant = manager.reserve(Duration::ZERO, debtor, 1, 1, &SHAPE).unwrap();
        let name = BlockName::from_bytes([id; BlockName::BYTES]);
        let placement = Placement { loan: grant.loan, block: grant.blocks[0].start, position: 0, name };
        let mut transport = LoopbackTransport::bind();
        let peer = transport.connect(&creditor.transport.address(), &hello(debtor)).unwrap();
        let mut debtor = Self { transport, peer, placement };
        assert!(matches!(debtor.replies(creditor)[..], [LaneMessage::Accept(_)]));
        debtor
    }

    fn send(&mut self, message: &LaneMessage) {
        self.transport.send(self.peer, &message.encode()).unwrap();
    }

    fn store(&mut self, layer: u32) {
        self.send(&LaneMessage::Store(Store { layer, first_slot: layer, blocks: vec![self.placement.block] }));
    }

    /// Runs one iteration of the creditor, and returns what it has sent.
    fn replies(&mut self, creditor: &mut Creditor) -> Vec<LaneMessage> {
        creditor.poll().unwrap();
        let mut replies = Vec::new();
        let mut take = |event: distkv_fabric::Event<'_>| {
            if let distkv_fabric::Event::Message { payload, .. } = event {
                replies.push(LaneMessage::decode(payload).unwrap());
            }
        };
        self.transport.poll(&mut take).unwrap();
        replies
    }
}

#[test]
fn ring_slots_and_placements_wait_for_the_copy_but_other_debtors_do_not() {
    let unfinished = Arc::new(AtomicUsize::new(0));
    let (mut creditor, mut manager) = creditor(Box::new(Background(unfinished.clone())));
    let [mut storing, mut other] = [1, 2].map(|id| TestDebtor::new(&mut creditor, &mut manager, id));
    (0..2).for_each(|layer| other.store(layer));
    assert_eq!(other.replies(&mut creditor), []);
    unfinished.store(0, Ordering::Relaxed);
    assert!(matches!(other.replies(&mut creditor)[..], [LaneMessage::Stored(_), ..]));
    (0..2).for_each(|layer| storing.store(layer));
    storing.send(&LaneMessage::Place(vec![storing.placement]));
    // This plan would be refused at once if it could overtake the placement.
    storing.send(&LaneMessage::Plan(StepPlan::default()));
    other.send(&LaneMessage::Place(vec![other.placement]));
    assert_eq!(other.replies(&mut creditor), [LaneMessage::Placed]);
    assert_eq!((storing.replies(&mut creditor), unfinished.load(Ordering::Relaxed)), (vec![], 2));

    unfinished.store(1, Ordering::Relaxed);
    assert_eq!(storing.replies(&mut creditor), [LaneMessage::Stored(1)]);
    let pool = manager.pool().unwrap();
    let block = storing.placement.block;
    assert!(pool.table().writer(block).is_some(), "the rBlock is visible before its last layer is stored");
    assert!(creditor.stores.needs_polling());

    unfinished.store(0, Ordering::Relaxed);
    let replies = storing.replies(&mut creditor);
    assert!(matches!(replies[..], [LaneMessage::Stored(1), LaneMessage::Placed, LaneMessage::StepRefused { .. }]));
    assert!(pool.table().writer(block).is_none() && !creditor.stores.needs_polling());
}

#[test]
fn a_block_is_not_reused_during_a_copy_although_its_loan_has_ended() {
    let unfinished = Arc::new(AtomicUsize::new(0));
    let (mut creditor, mut manager) = creditor(Box::new(Background(unfinished.clone())));
    let mut debtor = TestDebtor::new(&mut creditor, &mut manager, 1);
    let pool = manager.pool().unwrap();
    debtor.store(0);
    assert_eq!(debtor.replies(&mut creditor), []);
    let record = manager.loans().next().unwrap().clone();
    assert!(manager.repay(record.debtor, record.loan, record.epoch));
    manager.expire(Duration::ZERO);
    assert_eq!((pool.obtainable(), manager.lent()), (3, 1));

    unfinished.store(0, Ordering::Relaxed);
    assert_eq!(debtor.replies(&mut creditor), [LaneMessage::Stored(1)]);
    manager.expire(Duration::ZERO);
    assert_eq!((pool.obtainable(), manager.lent()), (4, 0));
}

#[test]
fn a_shrinking_loan_waits_only_for_writes_to_the_blocks_that_it_loses() {
    let mut manager = creditor(Box::new(Background(Arc::default()))).1;
    let debtor = InstanceId(1);
    let loans = manager.lent_pool().clone();
    let pool = manager.pool().unwrap();
    let grant = manager.reserve(Duration::ZERO, debtor, 1, 3, &SHAPE).unwrap();
    let second = [grant.blocks[0].start + 1];
    let write = loans.start_write(debtor, &pool, &second).unwrap();
    for kept in [2, 1] {
        assert!(manager.renew(Duration::ZERO, debtor, grant.loan, grant.epoch, kept));
        assert_eq!(manager.lent(), 2);
    }
    assert!(loans.start_write(debtor, &pool, &second).is_none());
    drop(write);
    manager.expire(Duration::ZERO);
    assert_eq!((pool.obtainable(), manager.lent()), (3, 1));
}

#[test]
fn a_closed_lane_keeps_its_ring_until_its_copies_have_finished() {
    let unfinished = Arc::new(AtomicUsize::new(0));
    let (mut creditor, mut manager) = creditor(Box::new(Background(unfinished.clone())));
    let [mut leaving, mut staying] = [1, 2].map(|id| TestDebtor::new(&mut creditor, &mut manager, id));
    leaving.store(0);
    staying.store(0);
    assert_eq!((staying.replies(&mut creditor), unfinished.load(Ordering::Relaxed)), (vec![], 2));
    leaving.transport.disconnect(leaving.peer);
    creditor.poll().unwrap();
    assert_eq!(staying.replies(&mut creditor), [LaneMessage::Stored(1)]);
}
