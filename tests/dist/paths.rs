//! Lanes against a mock creditor: fallback to the next transport, and lease changes during a step.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_cluster::lane::debtor::{BlockMove, LaneState, RemotePart};
use distkv_cluster::lane::error::LaneError;
use distkv_cluster::lane::hello::LaneHello;
use distkv_cluster::lane::iteration::Lanes;
use distkv_cluster::lane::wire::{Accept, LaneMessage, LoanView, Placement, PlanEntry};
use distkv_compute::device::cpu::{CpuDevice, CpuOptions};
use distkv_compute::device::prelude::*;
use distkv_compute::device::{AttentionShape, AttnSeq, HeadRows, LayerAttention, Rope, RowSlot, StepImages, StepInput};
use distkv_engine::attention::debtor::{Debtor, DebtorConfig};
use distkv_engine::attention::paths::PathEntry;
use distkv_engine::attention::probe::PathCost;
use distkv_engine::attention::stats::ExchangeStats;
use distkv_fabric::secure::{Secret, Security};
use distkv_fabric::select::{Kind, Options};
use distkv_fabric::{Access, Address, Event, Memory, Transport};
use distkv_kv::exchange::QueryDtype;
use distkv_kv::leases::Leases;
use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape, LoanId};
use distkv_model::hook::LayerHook;

use super::with_software_hca;
use crate::common::cluster::until;

const CREDITOR: InstanceId = InstanceId(7);
const SHAPE: KvShape = KvShape { layers: 1, kv_heads: 2, head_dim: 16, block_tokens: 16, dtype: KvDtype::F32 };

fn transport(kind: Kind) -> Box<dyn Transport> {
    let options = Options::from(Security::Sealed(Secret::new([3; 32])));
    kind.bind(SocketAddr::from(([127, 0, 0, 1], 0)), &options).unwrap()
}

/// A mock creditor on one transport that accepts lanes and counts them.
struct Lender {
    transport: Box<dyn Transport>,
    key: distkv_fabric::RemoteKey,
    lanes: usize,
}

impl Lender {
    fn new(kind: Kind) -> Self {
        let mut transport = transport(kind);
        let region = transport.register(&Memory::new(4096).unwrap(), Access::RemoteWrite).unwrap();
        let key = transport.remote_key(region).unwrap();
        Self { transport, key, lanes: 0 }
    }

    fn poll(&mut self) {
        let mut new = Vec::new();
        let on_event = &mut |event: Event<'_>| {
            if let Event::Accepted { peer, hello } = event {
                assert_eq!(LaneHello::decode(hello).unwrap().debtor, InstanceId(1));
                new.push(peer);
            }
        };
        self.transport.poll(on_event).unwrap();
        for peer in new {
            self.lanes += 1;
            let query_key = self.key.clone().into();
            let pool_key = self.key.clone().into();
            let accept = LaneMessage::Accept(Accept { query_key, pool_key, blocks: 4, ..Accept::default() }).encode();
            self.transport.send(peer, &accept).unwrap();
        }
    }
}

fn debtor(kinds: &[Kind], deadline: Duration) -> Debtor {
    debtor_with_leases(kinds, deadline, Leases::default())
}

fn debtor_with_leases(kinds: &[Kind], deadline: Duration, leases: Leases) -> Debtor {
    debtor_with(kinds, deadline, leases, Arc::default())
}

fn debtor_with(kinds: &[Kind], deadline: Duration, leases: Leases, stats: Arc<ExchangeStats>) -> Debtor {
    let config = DebtorConfig {
        strict: true,
        part: None,
        instance: InstanceId(1),
        layers: vec![LayerAttention {
            heads: AttentionShape { heads: 4, kv_heads: 2, head_dim: 16, scale: 0.25, latent: None },
            window: None,
            kv: 0,
        }],
        max_rows: 8,
        queries: QueryDtype::F32,
        exchanges_directly: false,
        inboxes: None,
        layer_copier: None,
        sparse: None,
        deadline,
        spin: Duration::ZERO,
        leases,
    };
    let transports = kinds.iter().map(|kind| transport(*kind)).collect();
    Debtor::new(config, Arc::new(KvPool::new(SHAPE, 4).unwrap()), transports, stats).unwrap()
}

/// An address on which nothing listens.
fn closed_address(scheme: &str) -> Address {
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    Address(format!("{scheme}://{free}"))
}

/// An address that accepts TCP connections but never replies.
fn silent_address(scheme: &str) -> (Address, std::net::TcpListener) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    (Address(format!("{scheme}://{}", listener.local_addr().unwrap())), listener)
}

fn opens_over_tcp(debtor: &mut Debtor, lender: &mut Lender, first: &Address) {
    let addresses = [lender.transport.address(), first.clone()];
    for opened in 1..=2 {
        debtor.open(CREDITOR, &addresses, false, true);
        until("the lane to open", || {
            lender.poll();
            debtor.poll();
            debtor.debtor().state(CREDITOR) == LaneState::Open
        });
        assert_eq!(debtor.debtor().take_lost(), [], "a fallback must not report a lost creditor");
        // The second lane goes straight to the transport that worked.
        assert_eq!(lender.lanes, opened);
        debtor.debtor().close(CREDITOR);
        debtor.execute_actions();
    }
}

#[test]
fn a_lease_renewal_takes_effect_during_a_step() {
    let leases = Leases::default();
    let mut lender = Lender::new(Kind::Tcp);
    let mut debtor = debtor_with_leases(&[Kind::Tcp], Duration::from_secs(60), leases.clone());
    debtor.open(CREDITOR, &[lender.transport.address()], false, true);
    until("the lane to open", || {
        lender.poll();
        debtor.poll();
        debtor.debtor().state(CREDITOR) == LaneState::Open
    });
    let placement =
        Placement { loan: LoanId(1), block: 0, position: 0, name: BlockName::from_bytes([0; BlockName::BYTES]) };
    let moved = [BlockMove { creditor: CREDITOR, local: 0, placement }];
    // The lease that the engine was given between steps has expired, but the shared table has a renewal.
    debtor.set_lease(CREDITOR, Instant::now());
    leases.renew(CREDITOR, Instant::now() + Duration::from_secs(600));
    debtor.write(&moved);
    assert_eq!(debtor.debtor().take_lost(), []);
    leases.renew(CREDITOR, Instant::now());
    debtor.write(&moved);
    assert_eq!(debtor.debtor().take_lost().len(), 1, "a write after the lease expired must fail");
}

/// The exchange deadline is long, so only the control plane's failure notice can end the wait.
#[test]
fn a_creditor_found_dead_during_a_step_is_not_waited_for() {
    let leases = Leases::default();
    let mut lender = Lender::new(Kind::Tcp);
    let mut debtor = debtor_with_leases(&[Kind::Tcp], Duration::from_secs(60), leases.clone());
    debtor.open(CREDITOR, &[lender.transport.address()], false, true);
    until("the lane to open", || {
        lender.poll();
        debtor.poll();
        debtor.debtor().state(CREDITOR) == LaneState::Open
    });
    leases.renew(CREDITOR, Instant::now() + Duration::from_secs(600));
    let loans = vec![LoanView { loan: LoanId(1), epoch: 0, visible: 1 }];
    let entry = PlanEntry { rows: 1, position: 16, loans };
    debtor
        .begin_step([RemotePart { creditor: CREDITOR, half: 0, rows: 0..1, entry, held: Vec::new() }].into_iter(), &[]);

    let mut device = CpuDevice::new(CpuOptions { threads: 1, pin: false, max_rows: 8, ..Default::default() }).unwrap();
    let pool = KvPool::new(SHAPE, 4).unwrap();
    let rope = Rope { inv_freq: vec![1.0; 8], magnitude: 1.0, interleaved: false };
    let seqs = [AttnSeq { row: 0, rows: 1, position: 16, run: 0, runs: 0 }];
    let slots = [RowSlot { position: 16, block: 0, offset: 0 }];
    let step = StepInput {
        tokens: &[0],
        slots: &slots,
        seqs: &seqs,
        runs: &[],
        decoding: 0,
        eager: false,
        logit_rows: &[],
        local_groups: &[],
        images: StepImages::NONE,
        adapters: &[],
        head: HeadRows::NONE,
    };
    let lanes = LayerHook::<CpuDevice>::begin(&mut debtor, &mut device).unwrap();
    device.begin_step(&rope.clone().into(), &step, &pool, &lanes).unwrap();
    let [qkv, mut o, mut lse] = [128, 64, 4].map(|cols| device.buffer(1, cols).unwrap());
    debtor.queries_ready(0, &mut device, &qkv);
    leases.forget(CREDITOR);
    debtor.local_done(0, &mut device, &mut o, &mut lse);
    assert_eq!(debtor.debtor().take_lost(), [(CREDITOR, LaneError::Departed)]);
}

#[test]
fn a_lane_falls_back_from_verbs_to_tcp() {
    with_software_hca();
    let mut lender = Lender::new(Kind::Tcp);
    let mut debtor = debtor(&[Kind::Verbs, Kind::Tcp], Duration::from_secs(20));
    opens_over_tcp(&mut debtor, &mut lender, &closed_address("verbs"));
}

/// On a busy host, a probe over shm can come out slower than one over tcp.
#[test]
fn a_measurement_does_not_displace_shm() {
    let stats = Arc::new(ExchangeStats::default());
    let path = |transport, us| PathEntry {
        transport,
        cost: Ok(PathCost { exchange: Duration::from_micros(us), bytes_per_s: 1e9 }),
    };
    stats.paths.set_paths(CREDITOR, vec![path("shm", 4000), path("tcp", 50)], Duration::ZERO);
    let mut debtor = debtor_with(&[Kind::Shm, Kind::Tcp], Duration::from_secs(20), Leases::default(), stats.clone());
    let listeners = [Kind::Shm, Kind::Tcp].map(transport);
    debtor.open(CREDITOR, &listeners.each_ref().map(|listener| listener.address()), true, false);
    assert_eq!(stats.paths.lanes()[0].transport, "shm");
}

#[test]
fn a_transport_that_times_out_is_skipped() {
    with_software_hca();
    let mut lender = Lender::new(Kind::Tcp);
    let mut debtor = debtor(&[Kind::Verbs, Kind::Tcp], Duration::from_millis(300));
    let (silent, _listener) = silent_address("verbs");
    opens_over_tcp(&mut debtor, &mut lender, &silent);
}

#[test]
fn a_transport_whose_connect_fails_immediately_is_skipped() {
    let mut lender = Lender::new(Kind::Tcp);
    let mut debtor = debtor(&[Kind::Shm, Kind::Tcp], Duration::from_secs(20));
    opens_over_tcp(&mut debtor, &mut lender, &Address("shm:///nonexistent/distkv.socket".into()));
}

#[test]
fn failure_of_all_transports_is_reported_once_and_can_be_retried() {
    let mut debtor = debtor(&[Kind::Shm, Kind::Tcp], Duration::from_secs(20));
    let addresses = [Address("shm:///nonexistent/distkv.socket".into()), closed_address("tcp")];
    for _ in 0..2 {
        debtor.open(CREDITOR, &addresses, false, true);
        let mut lost = Vec::new();
        until("the lane to fail", || {
            debtor.poll();
            lost.append(&mut debtor.debtor().take_lost());
            !lost.is_empty()
        });
        assert_eq!(
            (lost.len(), lost[0].0, debtor.debtor().state(CREDITOR)),
            (1, CREDITOR, LaneState::Absent),
            "{lost:?}"
        );
    }
    debtor.open(CREDITOR, &[closed_address("verbs")], false, true);
    assert_eq!(debtor.debtor().take_lost(), [(CREDITOR, LaneError::Unreachable("no transport in common".into()))]);
}
