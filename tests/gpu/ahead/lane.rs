//! A creditor on the GPU and debtors without a model, all driven from one thread. Their transport shares no memory.

use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::rmanager::{PoolSource, RManager};
use distkv_cluster::lane::hello::LaneHello;
use distkv_cluster::lane::wire::{
    LaneMessage, LoanView, Placement, PlanEntry, SlotHeader, SlotNotify, StepPlan, Store,
};
use distkv_compute::device::mailbox::{Geometry, HEADER, Mailbox};
use distkv_compute::device::{AttentionShape, LayerAttention};
use distkv_cuda::driver::launch_log::{self, LaunchLog};
use distkv_cuda::{CudaDevice, CudaOptions, Element, Features};
use distkv_engine::attention::creditor::{Creditor, CreditorStats};
use distkv_fabric::loopback::LoopbackTransport;
use distkv_fabric::{Access, Address, Event, Memory, Notify, PeerId, RemoteKey, Transport, Write};
use distkv_kv::exchange::{QueryDtype, SLOTS};
use distkv_kv::name::BlockName;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::cluster::until;
use crate::kernels::{noise, ordinal};
use crate::{Settings, text};

pub const LAYERS: usize = 3;
const ROWS: usize = 1;
const KV: KvShape =
    KvShape { layers: LAYERS as u32, kv_heads: 2, head_dim: 64, block_tokens: 16, dtype: KvDtype::Bf16 };
const HEADS: AttentionShape = AttentionShape { heads: 4, kv_heads: 2, head_dim: 64, scale: 0.125, latent: None };
const GEOMETRY: Geometry =
    Geometry { heads: HEADS.heads, head_dim: HEADS.head_dim, max_rows: ROWS, dtype: QueryDtype::Bf16 };

pub struct Lender {
    pub stats: Arc<CreditorStats>,
    creditor: Creditor,
    address: Address,
    manager: RManager,
    debtors: u8,
    device: CudaDevice,
}

/// A debtor with an open lane and one rBlock at the creditor. All debtors have the same KV and queries.
pub struct Debtor {
    transport: LoopbackTransport,
    peer: PeerId,
    inbox: Mailbox,
    query_key: RemoteKey,
    loan: LoanView,
    step: u64,
}

pub struct Reply {
    pub partial: Vec<u8>,
    /// The kernels that the creditor has launched between the query's arrival and the partial's.
    pub launches: Vec<&'static str>,
}

impl Lender {
    pub fn new(settings: &Settings, features: Features, gate_timeout: Duration) -> Result<Self, String> {
        let options = CudaOptions { features, ..CudaOptions::new(ordinal(settings)?, Element::Bf16, 16, 1) };
        let device = CudaDevice::new(options).map_err(text)?;
        let pool = Arc::new(device.pool(KV, 8).map_err(text)?);
        let manager = RManager::new(PoolSource::Pool(pool), 1.0, Duration::from_secs(1));
        let transport = Box::new(LoopbackTransport::bind());
        let stats = Arc::<CreditorStats>::default();
        let address = transport.address();
        let kernel = Box::new(device.holder().map_err(text)?);
        let creditor = Creditor::new(transport, manager.lent_pool().clone(), kernel, stats.clone(), gate_timeout);
        Ok(Self { stats, creditor, address, manager, debtors: 0, device })
    }

    pub fn open_lane(&mut self) -> Debtor {
        self.debtors += 1;
        let id = InstanceId(self.debtors.into());
        let grant = self.manager.reserve(Duration::ZERO, id, 1, 1, &KV).unwrap();
        let mut transport = LoopbackTransport::bind();
        let inbox = Mailbox::new(GEOMETRY).unwrap();
        let region = transport.register(inbox.memory(), Access::RemoteWrite).unwrap();
        let layers: [_; LAYERS] = std::array::from_fn(|kv| LayerAttention { heads: HEADS, window: None, kv });
        let key = transport.remote_key(region).unwrap().into();
        let hello = LaneHello::new(id, KV, &layers, ROWS as u32, GEOMETRY.dtype, key);
        let peer = transport.connect(&self.address, &hello.encode()).unwrap();
        let loan = LoanView { loan: grant.loan, epoch: grant.epoch, visible: 1 };
        let mut debtor = Debtor { transport, peer, inbox, query_key: RemoteKey(Vec::new()), loan, step: 0 };

        self.settle();
        let Some(LaneMessage::Accept(accept)) = debtor.messages().pop() else { panic!("the lane was not accepted") };
        debtor.query_key = accept.query_key.into();
        let block = grant.blocks[0].start;
        debtor.write(&accept.pool_key.into(), 0, &random_bytes(0, KV.block_bytes()), None);
        for layer in 0..KV.layers {
            debtor.send(&LaneMessage::Store(Store { layer, first_slot: layer, blocks: vec![block] }));
        }
        let name = BlockName::from_bytes([self.debtors; BlockName::BYTES]);
        debtor.send(&LaneMessage::Place(vec![Placement { loan: grant.loan, block, position: 0, name }]));
        until("the rBlock to be placed", || {
            self.settle();
            debtor.messages().contains(&LaneMessage::Placed)
        });
        debtor
    }

    /// Runs the creditor until it has nothing to do.
    fn settle(&mut self) {
        while self.creditor.poll().unwrap() {}
    }

    /// True if a stream that may wait at a gate is not idle, so that the process cannot free GPU memory.
    pub fn is_waiting(&self) -> bool {
        let context = self.device.stream().context();
        context.defer_free(|| ());
        context.deferred_free().has_pending()
    }
}

impl Debtor {
    /// Begins a step, and returns the kernels that the creditor launches before its first query.
    pub fn plan(&mut self, lender: &mut Lender, relayed_graph: bool) -> Vec<&'static str> {
        self.send_plan(StepPlan { relayed_graph, ..StepPlan::default() });
        let _log = LaunchLog::start();
        lender.settle();
        launch_log::take()
    }

    pub fn plan_direct_step(&mut self, lender: &mut Lender) {
        self.send_plan(StepPlan { direct: true, ..StepPlan::default() });
        lender.settle();
    }

    fn send_plan(&mut self, plan: StepPlan) {
        self.step += 1;
        let entries = vec![PlanEntry { rows: ROWS as u32, position: KV.block_tokens, loans: vec![self.loan] }];
        self.send(&LaneMessage::Plan(StepPlan { step: self.step, entries, ..plan }));
    }

    /// Sends the query of `layer`. After the reply, the creditor has time to prepare for the next one.
    pub fn query(&mut self, lender: &mut Lender, layer: usize) -> Reply {
        let slot = (layer % SLOTS) as u8;
        let step = self.step;
        let rows = ROWS as u32;
        let header = SlotHeader {
            step,
            layer: layer as u32,
            rows,
            peer_mapped: false,
            gathers: false,
            received_ns: 0,
            replied_ns: 0,
        };
        let query = [&header.encode()[..], &random_bytes(1 + layer as u64, GEOMETRY.rows_bytes(ROWS))].concat();
        self.write(&self.query_key.clone(), GEOMETRY.offset(slot), &query, Some(SlotNotify::Query(slot).encode()));

        let _log = LaunchLog::start();
        let mut has_arrived = false;
        lender.creditor.poll().unwrap();
        let launches = launch_log::take();
        self.transport.poll(&mut |event| has_arrived |= matches!(event, Event::Notified { .. })).unwrap();
        assert!(has_arrived, "layer {layer} got no partial");
        lender.settle();
        Reply { partial: self.inbox.body(slot, GEOMETRY.partial_bytes(ROWS) - HEADER).to_vec(), launches }
    }

    pub fn disconnect(mut self, lender: &mut Lender) {
        self.transport.disconnect(self.peer);
        lender.settle();
    }

    pub fn is_closed(&mut self) -> bool {
        let mut is_closed = false;
        self.transport.poll(&mut |event| is_closed |= matches!(event, Event::Closed { .. })).unwrap();
        is_closed
    }

    fn send(&mut self, message: &LaneMessage) {
        self.transport.send(self.peer, &message.encode()).unwrap();
    }

    fn write(&mut self, remote: &RemoteKey, offset: usize, bytes: &[u8], notify: Option<Notify>) {
        let memory = Memory::new(bytes.len()).unwrap();
        memory.write(0, bytes).unwrap();
        let local = self.transport.register(&memory, Access::LocalOnly).unwrap();
        let len = bytes.len() as u64;
        let remote_offset = offset as u64;
        self.transport.write(self.peer, Write { local, local_offset: 0, len, remote, remote_offset, notify }).unwrap();
    }

    fn messages(&mut self) -> Vec<LaneMessage> {
        let mut messages = Vec::new();
        let mut take = |event: Event<'_>| {
            if let Event::Message { payload, .. } = event {
                messages.push(LaneMessage::decode(payload).unwrap());
            }
        };
        self.transport.poll(&mut take).unwrap();
        messages
    }
}

/// `len` bytes of random bf16 values.
fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    QueryDtype::Bf16.put(&mut bytes, noise(&mut ChaCha8Rng::seed_from_u64(seed), len / 2, 1.0).into_iter());
    bytes
}
