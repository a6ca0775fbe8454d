//! Both ends of a lane against each other: valid queries are served, and only their partials are merged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use distkv_fabric::Address;
use distkv_kv::exchange::QueryDtype;
use distkv_kv::heads::{AttentionShape, LayerAttention, Window};
use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvRun, KvShape, LoanId};

use super::creditor::{Creditor, Verdict};
use super::debtor::{BlockMove, Config, Debtor, LaneAction, LaneState, RemotePart};
use super::error::{LaneError, Refusal};
use super::hello::{LaneHello, LayerKeys};
use super::wire::{Accept, Key, LaneMessage, LoanView, Placement, PlanEntry, SlotHeader, StepPlan};
use crate::control::rmanager::{Grant, PoolSource, RManager};

const SHAPE: KvShape = KvShape { layers: 3, kv_heads: 1, head_dim: 8, block_tokens: 4, dtype: KvDtype::Bf16 };
const DEBTOR: InstanceId = InstanceId(1);
const CREDITOR: InstanceId = InstanceId(2);
const DEADLINE: Duration = Duration::from_secs(1);

fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn hello(debtor: InstanceId) -> Vec<u8> {
    dense_hello(debtor).encode()
}

fn dense_hello(debtor: InstanceId) -> LaneHello {
    let heads = AttentionShape { heads: 1, kv_heads: 1, head_dim: 8, scale: 1.0, latent: None };
    let layers = [0, 1, 2].map(|kv| LayerAttention { heads, window: (kv == 1).then_some(Window::Sliding(6)), kv });
    LaneHello::new(debtor, SHAPE, &layers, 16, QueryDtype::F32, Key(vec![9]))
}

fn accepted() -> Vec<u8> {
    accepted_with(None)
}

fn accepted_with(device_key: Option<Key>) -> Vec<u8> {
    LaneMessage::Accept(Accept { blocks: 16, device_key, ..Accept::default() }).encode()
}

/// A debtor with an open lane to a creditor that has 16 rBlocks to lend.
struct Rig {
    manager: RManager,
    creditor: Creditor<u8, ()>,
    debtor: Debtor<()>,
    sent: VecDeque<Vec<u8>>,
}

impl Rig {
    fn new() -> Self {
        let pool = Arc::new(KvPool::new(SHAPE, 16).unwrap());
        let manager = RManager::new(PoolSource::Pool(pool.clone()), 1.0, DEADLINE);
        let mut creditor = Creditor::new(manager.lent_pool().clone());
        let mut debtor = debtor(&["tcp"]);
        debtor.open(at(0), CREDITOR, &[Address("tcp://a".into())], false);
        assert!(matches!(debtor.poll_action(), Some(LaneAction::Connect { creditor: CREDITOR, transport: 0, .. })));
        debtor.handle_dialed(at(0), CREDITOR, Ok(()));
        assert_eq!(debtor.state(CREDITOR), LaneState::Opening);
        let valid = creditor.check_hello(&hello(DEBTOR)).unwrap();
        assert!(creditor.open(0, valid, ()).is_empty());
        debtor.handle_message(at(0), CREDITOR, &accepted());
        assert_eq!(debtor.state(CREDITOR), LaneState::Open);
        Self { manager, creditor, debtor, sent: VecDeque::new() }
    }

    /// A loan of one block, which the debtor writes and places.
    fn lend(&mut self) -> (Grant, BlockMove) {
        let grant = self.manager.reserve(at(0), DEBTOR, 7, 1, &SHAPE).unwrap();
        let placement = Placement {
            loan: grant.loan,
            block: grant.blocks[0].start,
            position: 0,
            name: BlockName::from_bytes([7; BlockName::BYTES]),
        };
        let moved = BlockMove { creditor: CREDITOR, local: 5, placement };
        let pool = self.manager.pool().unwrap();
        let guard = self.creditor.guard(&pool);
        for layer in 0..3 {
            let to = self.debtor.target(at(1), &moved, layer).unwrap();
            assert_eq!(to.offset, pool.offset(layer, placement.block) as u64);
            assert!(guard.admits(&hello(DEBTOR), to.offset, SHAPE.layer_bytes() as u64));
            assert!(!guard.admits(&hello(InstanceId(3)), to.offset, SHAPE.layer_bytes() as u64));
        }
        self.debtor.place(&[moved], |(), message| {
            assert_eq!(self.creditor.lane(0).unwrap().handle_message(message), Verdict::Placed(1));
            Ok(())
        });
        assert!(!self.debtor.is_acknowledged(self.debtor.placements()));
        let acknowledgment = LaneMessage::Placed.encode();
        self.debtor.handle_message(at(1), CREDITOR, &acknowledgment);
        assert!(self.debtor.is_acknowledged(self.debtor.placements()));
        (grant, moved)
    }

    /// Begins a step of two rows that attends to `view`.
    fn step(&mut self, view: LoanView) -> Verdict {
        let entry = PlanEntry { rows: 2, position: 4, loans: vec![view] };
        let part = RemotePart { creditor: CREDITOR, half: 0, rows: 3..5, entry, held: Vec::new() };
        self.debtor.begin_step(at(2), [part], &[]);
        let sent = self.debtor.send_plans(true, |(), plan| {
            self.sent.push_back(plan.to_vec());
            Ok(())
        });
        assert!(sent && !self.debtor.send_plans(true, |(), _| panic!("sent twice")));
        let plan = self.sent.pop_front().expect("a plan was sent");
        self.creditor.lane(0).unwrap().handle_message(&plan)
    }

    /// Posts the query of a layer.
    fn post(&mut self, layer: u32) -> (u8, SlotHeader) {
        let (_, lane) = self.debtor.queried().next().unwrap();
        assert_eq!(lane.rows().first(), Some(&(3..5)));
        let post = lane.post(layer, 77);
        (post.slot, post.header)
    }

    fn arrived(&mut self, slot: u8, header: &SlotHeader) -> Option<u64> {
        self.debtor.find(|()| true).unwrap().1.accept_partial(slot, header)
    }

    fn lost(&mut self) -> LaneError {
        let lost = self.debtor.take_lost();
        assert_eq!((lost.len(), lost[0].0, self.debtor.state(CREDITOR)), (1, CREDITOR, LaneState::Absent));
        assert!(matches!(self.debtor.poll_action(), Some(LaneAction::Close(()))));
        lost[0].1.clone()
    }
}

fn debtor(transports: &[&'static str]) -> Debtor<()> {
    Debtor::new(Config { instance: DEBTOR, shape: SHAPE, transports: transports.to_vec(), open_timeout: DEADLINE })
}

fn view(grant: &Grant) -> LoanView {
    LoanView { loan: grant.loan, epoch: grant.epoch, visible: 1 }
}

#[test]
fn a_query_is_answered_from_what_was_placed_and_its_partial_merged_once() {
    let mut rig = Rig::new();
    let (grant, moved) = rig.lend();
    assert_eq!(rig.step(view(&grant)), Verdict::Planned);
    assert!(rig.creditor.lane(0).unwrap().plan().relayed_graph);
    for layer in 0..3 {
        let (slot, header) = rig.post(layer);
        let lane = rig.creditor.lane(0).unwrap();
        let query = lane.admit(&header).unwrap();
        assert_eq!(
            (query.plan.runs[0].block, query.layer.window),
            (moved.placement.block, (layer == 1).then_some(Window::Sliding(6)))
        );
        lane.confirm(&header).unwrap();
        assert!(rig.debtor.awaited().is_some());
        assert_eq!(rig.arrived(slot, &header), Some(77));
        assert!(rig.debtor.awaited().is_none());
        assert_eq!(rig.arrived(slot, &header), None, "it was merged already");
    }
}

#[test]
fn a_creditor_gets_only_its_own_selected_keys_and_no_query_without_any() {
    let mut rig = Rig::new();
    let dense = dense_hello(DEBTOR);
    let layers = dense.layers.iter().map(|&layer| LayerKeys { window: None, ..layer }).collect();
    let valid =
        rig.creditor.check_hello(&LaneHello { top_k: Some(3), latent: Some(12), layers, ..dense }.encode()).unwrap();
    rig.creditor.open(0, valid, ());
    let (grant, moved) = rig.lend();
    let entry = PlanEntry { rows: 2, position: 8, loans: vec![view(&grant)] };
    let held = std::iter::once(0..4).collect();
    rig.debtor.begin_step(at(2), [RemotePart { creditor: CREDITOR, half: 0, rows: 3..5, entry, held }], &[]);
    for (layer, selected, expected) in [(0, [[4, 6, 8], [5, 6, 9]], &[][..]), (1, [[1, 3, 8], [2, 6, 9]], &[1, 3, 2])] {
        rig.debtor.lanes_mut().for_each(|(_, lane)| lane.select(|row| selected[row as usize - 3].into_iter()));
        rig.debtor.send_plans(false, |(), message| {
            assert!(!expected.is_empty(), "nothing is sent for layer {layer}");
            assert_eq!(rig.creditor.lane(0).unwrap().handle_message(message), Verdict::Planned);
            Ok(())
        });
        if expected.is_empty() {
            assert_eq!(rig.debtor.queried().count(), 0);
            continue;
        }
        let (_, header) = rig.post(layer);
        let (seqs, runs) = rig.creditor.lane(0).unwrap().admit(&header).unwrap().plan.attended();
        assert_eq!(seqs.iter().map(|seq| seq.runs).collect::<Vec<_>>(), [2, 1]);
        assert_eq!(runs.iter().map(|run| run.block - 4 * moved.placement.block).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn the_halves_of_a_split_step_each_have_a_query_in_flight() {
    let mut rig = Rig::new();
    let (grant, _) = rig.lend();
    let part = |half, rows, position| {
        let entry = PlanEntry { rows, position, loans: vec![view(&grant)] };
        RemotePart { creditor: CREDITOR, half, rows: 0..rows, entry, held: Vec::new() }
    };
    rig.debtor.begin_step(at(2), [part(0, 2, 4), part(1, 1, 6)], &[]);
    let mut in_flight = VecDeque::new();
    for (layer, half) in (0..3).flat_map(|layer| [(layer, 0), (layer, 1)]) {
        rig.debtor.select_half(half);
        assert_eq!(rig.debtor.awaited().is_some(), layer > 0);
        if layer > 0 {
            let (slot, header) = in_flight.pop_front().unwrap();
            assert_eq!(rig.arrived(1 - slot, &header), None, "that is the other half's slot");
            assert_eq!((rig.arrived(slot, &header), rig.debtor.awaited().is_some()), (Some(77), false));
        }
        let creditor = rig.creditor.lane(0).unwrap();
        rig.debtor.send_plans(true, |(), plan| {
            assert_eq!(creditor.handle_message(plan), Verdict::Planned);
            assert!(!creditor.plan().relayed_graph, "a half does not use the slot of its layer");
            Ok(())
        });
        let (_, lane) = rig.debtor.queried().next().unwrap();
        let post = lane.post(layer, 77);
        let seq = creditor.admit(&post.header).unwrap().plan.seqs[0];
        assert_eq!((post.slot, seq.rows, seq.position), [(0, 2, 4), (1, 1, 6)][usize::from(half)]);
        in_flight.push_back((post.slot, post.header));
    }
}

#[test]
fn an_unexpected_or_late_partial_loses_the_creditor() {
    for wrong in 0..5 {
        let mut rig = Rig::new();
        let (grant, _) = rig.lend();
        rig.step(view(&grant));
        let (mut slot, mut header) = rig.post(1);
        match wrong {
            0 => slot ^= 1,
            1 => header.step -= 1,
            2 => header.layer = 0,
            3 => header.rows += 1,
            _ => {}
        }
        if wrong == 4 {
            rig.debtor.time_out_partials();
            assert_eq!(rig.lost(), LaneError::TimedOut("a partial"));
            assert!(rig.debtor.find(|()| true).is_none(), "a late partial finds no lane");
        } else {
            assert_eq!(rig.arrived(slot, &header), None);
            rig.debtor.reject_partial(CREDITOR);
            assert_eq!(rig.lost(), LaneError::Violation("a partial that answers no query"));
        }
        assert_eq!(rig.debtor.rejected(), 1);
    }
}

#[test]
fn a_loan_that_ends_during_the_step_gets_no_partial() {
    let mut rig = Rig::new();
    let (grant, _) = rig.lend();
    rig.step(view(&grant));
    let (_, header) = rig.post(0);
    rig.creditor.lane(0).unwrap().admit(&header).unwrap();
    assert!(rig.manager.repay(DEBTOR, grant.loan, grant.epoch));
    let refusal = rig.creditor.lane(0).unwrap().confirm(&header).unwrap_err();
    assert_eq!(refusal, Refusal::Ended(grant.loan));
    // Nor does the next step attend to it.
    assert_eq!(rig.step(view(&grant)), Verdict::Refused { step: 2, refusal: Refusal::UnknownLoan(grant.loan) });
}

#[test]
fn plans_with_foreign_or_stale_loans_are_refused() {
    let mut rig = Rig::new();
    let (grant, _) = rig.lend();
    let other = rig.manager.reserve(at(0), InstanceId(3), 1, 1, &SHAPE).unwrap();
    let right = view(&grant);
    let wrong = [
        LoanView { loan: other.loan, visible: 0, ..right },
        LoanView { loan: LoanId(99), ..right },
        LoanView { epoch: grant.epoch + 1, ..right },
        LoanView { visible: 2, ..right },
    ];
    for view in wrong {
        assert!(matches!(rig.step(view), Verdict::Refused { .. }), "{view:?}");
        let (_, header) = rig.post(0);
        assert!(rig.creditor.lane(0).unwrap().admit(&header).is_err(), "nothing of the step is answered");
    }
    assert_eq!(rig.step(right), Verdict::Planned);
}

#[test]
fn a_host_tier_maps_the_rows_of_prefill_steps_and_has_no_direct_steps() {
    for (answer, always) in [(LaneMessage::Mapped, true), (LaneMessage::MappedForPrefill, false)] {
        let mut debtor = debtor(&["shm"]);
        debtor.open(at(0), CREDITOR, &[Address("shm://a".into())], true);
        debtor.handle_dialed(at(0), CREDITOR, Ok(()));
        debtor.handle_message(at(0), CREDITOR, &accepted_with(Some(Key(vec![2]))));
        let begin = |debtor: &mut Debtor<()>, rows: u32| {
            let entry = PlanEntry { rows, position: 4, loans: Vec::new() };
            debtor.begin_step(
                at(1),
                [RemotePart { creditor: CREDITOR, half: 0, rows: 0..rows, entry, held: Vec::new() }],
                &[],
            );
        };
        let ways = |debtor: &mut Debtor<()>| {
            debtor.queried().next().map(|(_, lane)| (lane.is_peer_mapped(), lane.is_direct()))
        };
        begin(&mut debtor, 16);
        let bytes = answer.encode();
        debtor.handle_message(at(1), CREDITOR, &bytes);
        assert_eq!(ways(&mut debtor), Some((false, false)), "a step goes on as it began");
        for (rows, is_mapped) in [(16, true), (1, always)] {
            begin(&mut debtor, rows);
            assert_eq!(ways(&mut debtor), Some((is_mapped, always)), "{answer:?}, {rows} rows");
        }
    }
}

#[test]
fn gpus_map_each_others_inbox_only_once() {
    let mut rig = Rig::new();
    let mapped = LaneMessage::Mapped.encode();
    let mut hear = || rig.creditor.lane(0).unwrap().handle_message(&mapped);
    assert_eq!(hear(), Verdict::Mapped);
    assert!(matches!(hear(), Verdict::Close(_)));
}

#[test]
fn nothing_is_written_or_queried_after_a_lease_may_have_expired() {
    let mut rig = Rig::new();
    let (grant, moved) = rig.lend();
    rig.debtor.set_lease(CREDITOR, at(2));
    assert!(rig.debtor.target(at(1), &moved, 0).is_some());
    assert!(rig.debtor.target(at(2), &moved, 0).is_none());
    assert_eq!(rig.lost(), LaneError::LeaseExpired);
    let entry = PlanEntry { rows: 1, position: 4, loans: vec![view(&grant)] };
    rig.debtor.begin_step(
        at(3),
        [RemotePart { creditor: CREDITOR, half: 0, rows: 0..1, entry, held: Vec::new() }],
        &[],
    );
    rig.debtor.send_plans(true, |(), _| panic!("sent"));
    assert!(rig.debtor.is_local());
    assert_eq!(rig.debtor.take_lost(), [(CREDITOR, LaneError::NotOpen)]);
}

#[test]
fn a_lane_that_does_not_open_is_tried_over_the_next_transport_then_lost() {
    let mut debtor = debtor(&["verbs", "tcp"]);
    let addresses = ["tcp://a", "verbs://a"].map(|address| Address(address.into()));
    debtor.open(at(0), CREDITOR, &addresses, false);
    assert!(matches!(debtor.poll_action(), Some(LaneAction::Connect { transport: 0, .. })));
    debtor.handle_dialed(at(0), CREDITOR, Ok(()));
    assert_eq!(debtor.deadline(), Some(DEADLINE));
    debtor.tick(DEADLINE - at(1));
    assert!(debtor.poll_action().is_none());
    debtor.tick(DEADLINE);
    assert!(matches!(debtor.poll_action(), Some(LaneAction::Close(()))));
    assert!(matches!(debtor.poll_action(), Some(LaneAction::Connect { transport: 1, failed: Some((0, _)), .. })));
    assert_eq!((debtor.state(CREDITOR), debtor.take_lost()), (LaneState::Opening, Vec::new()));
    debtor.handle_dialed(DEADLINE, CREDITOR, Err(LaneError::io("refused")));
    assert_eq!(debtor.take_lost(), [(CREDITOR, LaneError::Unreachable("tcp://a: refused".into()))]);
    assert!(debtor.is_out_of_reach(CREDITOR));
    assert_eq!(debtor.state(CREDITOR), LaneState::Absent);
}

#[test]
fn a_lane_without_loans_makes_way_for_a_better_path_that_works() {
    let mut debtor = debtor(&["verbs", "tcp"]);
    let addresses = ["tcp://a", "verbs://a"].map(|address| Address(address.into()));
    let start = at(0);
    let later = at(100_000);
    debtor.open(start, CREDITOR, &addresses, false);
    assert!(matches!(debtor.poll_action(), Some(LaneAction::Connect { transport: 0, .. })));
    debtor.handle_dialed(start, CREDITOR, Err(LaneError::io("no port is up")));
    assert!(matches!(debtor.poll_action(), Some(LaneAction::Connect { transport: 1, .. })));
    debtor.handle_dialed(start, CREDITOR, Ok(()));
    debtor.set_round_trip(CREDITOR, 0, Some(Duration::from_micros(9)));
    debtor.close_if_slower(later, CREDITOR, &addresses);
    assert_eq!(debtor.state(CREDITOR), LaneState::Opening, "it is not open yet");
    debtor.handle_message(start, CREDITOR, &accepted());
    assert_eq!(debtor.state(CREDITOR), LaneState::Open);
    debtor.close_if_slower(start, CREDITOR, &addresses);
    assert_eq!(debtor.state(CREDITOR), LaneState::Open, "the other has failed just now");
    debtor.close_if_slower(later, CREDITOR, &addresses);
    assert!(matches!(debtor.poll_action(), Some(LaneAction::Close(()))));
    debtor.open(later, CREDITOR, &addresses, false);
    assert!(matches!(debtor.poll_action(), Some(LaneAction::Connect { transport: 0, .. })));
}

#[test]
fn a_placed_block_outlives_its_loan_and_a_pin_attends_to_it_in_place() {
    let mut rig = Rig::new();
    let (grant, moved) = rig.lend();
    assert!(rig.manager.repay(DEBTOR, grant.loan, grant.epoch));
    let wanted = [(3, moved.placement.name.hash)];
    let pinned = rig.manager.pin(at(1), DEBTOR, 8, &wanted, &SHAPE).unwrap();
    assert_eq!(rig.step(LoanView { loan: pinned.loan, epoch: pinned.epoch, visible: 1 }), Verdict::Planned);
    let lane = rig.creditor.lane(0).unwrap();
    assert_eq!(lane.plan().runs, [KvRun { block: moved.placement.block, position: 12, tokens: 4 }]);

    let pool = rig.manager.pool().unwrap();
    let offset = pool.offset(0, moved.placement.block) as u64;
    assert!(!rig.creditor.guard(&pool).admits(&hello(DEBTOR), offset, 1), "a pinned block is read-only");
    let again = LaneMessage::Place(vec![Placement { loan: pinned.loan, ..moved.placement }]).encode();
    assert!(matches!(rig.creditor.lane(0).unwrap().handle_message(&again), Verdict::Close(_)));
}

#[test]
fn a_grant_from_a_new_pool_closes_the_lane_without_a_loss() {
    let mut rig = Rig::new();
    let (Grant { epoch, .. }, _) = rig.lend();
    (0..2).for_each(|_| rig.debtor.set_epoch(CREDITOR, epoch));
    assert_eq!(rig.debtor.state(CREDITOR), LaneState::Open);
    rig.debtor.set_epoch(CREDITOR, epoch + 2);
    assert_eq!((rig.debtor.state(CREDITOR), rig.debtor.take_lost()), (LaneState::Absent, Vec::new()));
}

#[test]
fn a_short_plan_cannot_expand_to_unbounded_memory() {
    let mut manager = RManager::new(PoolSource::Pool(Arc::new(KvPool::new(SHAPE, 512).unwrap())), 1.0, DEADLINE);
    let mut creditor = Creditor::new(manager.lent_pool().clone());
    creditor.open(0, creditor.check_hello(&hello(DEBTOR)).unwrap(), ());
    let Grant { loan, .. } = manager.reserve(at(0), DEBTOR, 7, 512, &SHAPE).unwrap();
    let lane = creditor.lane(0).unwrap();
    let record = manager.lent_pool().loan(loan).unwrap();
    let name = BlockName::from_bytes([7; BlockName::BYTES]);
    let placements =
        record.blocks.iter().zip(0..).map(|(it, at)| Placement { loan, block: it.index, position: 4 * at, name });
    assert_eq!(lane.handle_message(&LaneMessage::Place(placements.collect()).encode()), Verdict::Placed(512));
    let entry =
        PlanEntry { rows: 1, position: 2048, loans: vec![LoanView { loan, epoch: record.epoch, visible: 512 }; 4096] };
    let plan = LaneMessage::Plan(StepPlan { step: 1, entries: vec![entry; 16], ..StepPlan::default() });
    let refusal = Refusal::Violation("a plan attends to too many blocks");
    assert_eq!(lane.handle_message(&plan.encode()), Verdict::Refused { step: 1, refusal });
}

#[test]
fn a_debtor_with_a_staging_ring_places_only_what_it_has_stored_in_every_layer() {
    for layers in [&[][..], &[0, 2], &[1, 1, 1], &[0, 1, 2]] {
        let mut rig = Rig::new();
        let grant = rig.manager.reserve(at(0), DEBTOR, 7, 1, &SHAPE).unwrap();
        let block = grant.blocks[0].start;
        let lane = rig.creditor.lane(0).unwrap();
        lane.require_stores();
        for &layer in layers {
            let store = LaneMessage::Store(super::wire::Store { layer, first_slot: 0, blocks: vec![block] });
            assert!(matches!(lane.handle_message(&store.encode()), Verdict::Store(_)));
        }
        let name = BlockName::from_bytes([7; BlockName::BYTES]);
        let place = LaneMessage::Place(vec![Placement { loan: grant.loan, block, position: 0, name }]);
        assert_eq!(lane.handle_message(&place.encode()) == Verdict::Placed(1), layers == [0, 1, 2], "{layers:?}");
    }
}
