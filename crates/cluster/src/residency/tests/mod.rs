//! A node that keeps one model resident. `groups` has nodes that keep several.

mod groups;
mod orders;

use distkv_error::Problem;
use distkv_kv::rblock::NodeId;

use super::ResidencyAction::*;
use super::price::{Site, SwapPrices, outlook};
use super::*;
use crate::control::residency_row::{Footprint, MAX_MODELS, ModelId};

const LOAD: Duration = Duration::from_secs(10);

fn id(model: usize) -> ModelId {
    ModelId([model as u8; 6])
}

fn listed(model: usize) -> Listed {
    Listed { id: id(model), load: LOAD, is_always_resident: model == 3, footprint: Footprint::default() }
}

/// A node with four models, of which the last is always resident.
struct Node {
    residency: Residency,
    now: Duration,
}

impl Node {
    fn serving(model: usize) -> Self {
        let mut node = Self { residency: Residency::new((0..4).map(listed), Room::FOR_ONE, 3), now: Duration::ZERO };
        assert_eq!(node.feed(Input::Preload(model)), [Open(model)]);
        assert_eq!(node.feed(opened(model)), [load(model)]);
        assert_eq!(node.after(LOAD, Input::Loaded(Ok(()))), []);
        node
    }

    fn after(&mut self, time: Duration, input: Input) -> Vec<ResidencyAction> {
        self.now += time;
        self.residency.handle(self.now, input);
        self.residency.check().unwrap();
        std::iter::from_fn(|| self.residency.poll_action()).collect()
    }

    fn feed(&mut self, input: Input) -> Vec<ResidencyAction> {
        self.after(Duration::ZERO, input)
    }

    fn site(&self, id: u64) -> Site {
        Site::new(NodeId(id), self.residency.row(self.now), |_| None)
    }

    fn is_retiring(&self) -> bool {
        self.residency.seat_row(0).is_retiring
    }
}

fn request(ticket: Ticket, model: usize) -> Input {
    Input::Request(ticket, ModelRequest { model, tenant: 0, has_place: false })
}

fn opened(model: usize) -> Input {
    Input::Opened(model, Ok(()))
}

fn load(model: usize) -> ResidencyAction {
    Load(model, Grant::default())
}

fn tick() -> Input {
    Input::Tick(Outlook::default())
}

#[test]
fn a_swap_waits_for_admitted_requests_and_the_next_for_the_stay() {
    let mut node = Node::serving(0);
    assert_eq!(node.feed(request(1, 0)), [Admit(1)]);
    assert_eq!(node.feed(request(2, 1)), [Open(1)]);
    assert_eq!(node.feed(opened(1)), [Close(0)]);
    assert_eq!(node.feed(request(3, 0)), []);
    assert_eq!(node.feed(Input::Release(1)), [Unload(0)]);
    assert_eq!(node.after(LOAD, Input::Unloaded(LOAD / 10)), [load(1)]);
    assert_eq!(node.after(LOAD, Input::Loaded(Ok(()))), [Admit(2), Open(0)]);
    assert_eq!([Input::Release(2), opened(0)].map(|input| node.feed(input)), [[], []]);
    assert_eq!(node.site(1).wait(id(0)), Some(54.0));
    assert_eq!(node.after(Duration::from_millis(43_999), tick()), []);
    assert_eq!(node.after(Duration::from_millis(1), tick()), [Close(1), Unload(1)]);
}

#[test]
fn a_model_that_cannot_be_opened_displaces_none_and_is_not_tried_again_at_once() {
    let mut node = Node::serving(0);
    let cause = Problem("no such file".into());
    node.feed(request(1, 1));
    assert_eq!(node.feed(Input::Opened(1, Err(cause.clone()))), [Refuse(1, Refusal::Failed(cause.clone()))]);
    assert_eq!(node.feed(request(2, 1)), [Refuse(2, Refusal::Failed(cause))]);
    assert_eq!(node.feed(request(3, 0)), [Admit(3)]);
    assert_eq!(node.after(FAILURE_BACKOFF, request(4, 1)), [Open(1)]);
}

#[test]
fn a_canceled_request_starts_no_swap_and_the_queue_is_bounded() {
    let mut node = Node::serving(0);
    let actions = (1..=4).flat_map(|ticket| node.feed(request(ticket, 1)));
    assert_eq!(Vec::from_iter(actions), [Open(1), Refuse(4, Refusal::Full)]);
    (1..=3).for_each(|ticket| drop(node.feed(Input::Release(ticket))));
    assert_eq!(node.feed(opened(1)), [Discard(1)]);
}

#[test]
fn each_key_has_a_share_of_the_queue_and_a_request_that_has_moved_keeps_its_place() {
    let mut node = Node::serving(0);
    (1..=3).for_each(|ticket| drop(node.feed(request(ticket, 1))));
    let mut ask =
        |ticket, tenant, has_place| node.feed(Input::Request(ticket, ModelRequest { model: 1, tenant, has_place }));
    assert_eq!([ask(4, 7, false), ask(5, 0, true), ask(6, 0, false)], [vec![], vec![], vec![Refuse(6, Refusal::Full)]]);
}

#[test]
fn a_load_that_hangs_grows_dearer() {
    let mut node = Node::serving(0);
    node.after(10 * LOAD, request(1, 1));
    assert_eq!(node.feed(opened(1)), [Close(0), Unload(0)]);
    assert_eq!(node.feed(Input::Unloaded(Duration::ZERO)), [load(1)]);
    let waits = [0, 1, 3].map(|loads| {
        node.after(loads * LOAD, tick());
        node.site(1).wait(id(1)).unwrap()
    });
    assert_eq!(waits, [10.0, 0.0, 30.0]);
}

#[test]
fn a_swap_waits_for_loans_that_fit_nowhere_else_and_is_then_declined() {
    let seats = vec![SeatOutlook { is_needed: true, ..SeatOutlook::default() }];
    let mut node = Node::serving(0);
    let needed = Input::Tick(Outlook { seats, ..Outlook::default() });
    node.feed(needed.clone());
    node.feed(request(1, 1));
    assert_eq!(node.feed(opened(1)), []);
    assert!(node.is_retiring());
    assert_eq!(node.after(LOAN_PATIENCE, needed.clone()), [Refuse(1, Refusal::Needed), Discard(1)]);
    assert!(!node.is_retiring());
    // Sleep waits in the same way, but is never declined.
    assert_eq!([Input::Sleep(LOAD), request(2, 0)].map(|it| node.feed(it)), [vec![], vec![Refuse(2, Refusal::Asleep)]]);
    assert_eq!(node.after(LOAD, needed), [Close(0), Unload(0)]);
}

#[test]
fn a_download_holds_up_no_other_model_and_fails_only_without_progress() {
    let mut node = Node::serving(0);
    assert_eq!([request(1, 1), request(2, 2)].map(|input| node.feed(input)), [vec![Open(1)], vec![]]);
    assert_eq!(node.after(HEAD_START, tick()), [Open(2)]);
    assert_eq!(node.site(1).wait(id(2)), Some(10.0));
    assert_eq!(node.feed(opened(2)), [Close(0), Unload(0)]);
    assert_eq!(node.feed(Input::Unloaded(Duration::ZERO)), [load(2)]);
    assert_eq!(node.after(LOAD, Input::Loaded(Ok(()))), [Admit(2)]);
    for bytes in [1, 2, 3, 3] {
        assert_eq!([node.after(OPEN_PATIENCE / 2, Input::Downloaded(1, bytes)), node.feed(tick())], [[], []]);
    }
    assert_eq!(node.after(OPEN_PATIENCE / 2, tick()), [Refuse(1, Refusal::Unresponsive(1))]);
    assert_eq!(node.feed(request(3, 1)), [Refuse(3, Refusal::Unresponsive(1))]);
    assert_eq!([opened(1), request(4, 1)].map(|input| node.feed(input)), [[Discard(1)], [Open(1)]]);
}

#[test]
fn a_node_whose_first_files_do_not_respond_starts_with_another_model() {
    let mut node = Node { residency: Residency::new((0..2).map(listed), Room::FOR_ONE, 3), now: Duration::ZERO };
    assert_eq!([node.feed(Input::Preload(0)), node.after(OPEN_PATIENCE, tick())], [[Open(0)], [Open(1)]]);
    assert_eq!(node.feed(opened(1)), [load(1)]);
}

#[test]
fn a_node_whose_first_model_fails_starts_with_another() {
    let broken = || Err(Problem("broken".into()));
    for inputs in [vec![Input::Opened(0, broken())], vec![opened(0), Input::Loaded(broken())]] {
        let mut node = Node { residency: Residency::new((0..2).map(listed), Room::FOR_ONE, 3), now: Duration::ZERO };
        assert_eq!(node.feed(Input::Start { node: 0, nodes: 1 }), [Open(0)]);
        inputs.into_iter().for_each(|input| drop(node.feed(input)));
        assert_eq!([tick(), opened(1)].map(|input| node.feed(input)), [[Open(1)], [load(1)]]);
    }
}

#[test]
fn a_load_that_exceeds_its_deadline_refuses_all_requests() {
    let mut node = Node::serving(0);
    [request(1, 1), opened(1), Input::Unloaded(LOAD), request(2, 2)]
        .into_iter()
        .for_each(|input| drop(node.feed(input)));
    assert_eq!(node.after(LOAD_PATIENCE / 2, Input::Tick(Outlook { progress: 1, ..Outlook::default() })), []);
    assert_eq!(node.after(LOAD_PATIENCE / 2, tick()), []);
    assert_eq!(node.after(LOAD_PATIENCE / 2, tick()), [1, 2].map(|ticket| Refuse(ticket, Refusal::Hung(1))));
    assert_eq!(node.residency.failure(node.now), Some(Refusal::Hung(1)));
    node.feed(Input::Loaded(Ok(())));
    assert_eq!((node.feed(request(3, 1)), node.residency.failure(node.now)), (vec![Admit(3)], None));
}

/// A node that has just begun to load model 1.
fn loading_node() -> Node {
    let mut node = Node::serving(0);
    for input in [request(1, 1), opened(1), Input::Unloaded(LOAD)] {
        node.feed(input);
    }
    node
}

/// The waits in seconds that a node predicts during a load, which reads for `reading` after a `delay`.
fn waits_during_load(delay: Duration, reading: Duration) -> Vec<f64> {
    const TICK: Duration = Duration::from_millis(70);
    let mut node = loading_node();
    let times = (1..).map(|tick| tick * TICK).take_while(|time| *time < delay + reading);
    let wait = |time: Duration| {
        let progress = (100.0 * time.saturating_sub(delay).div_duration_f64(reading)) as u8;
        node.after(TICK, Input::Tick(Outlook { progress, ..Outlook::default() }));
        node.site(1).wait(id(1)).unwrap()
    };
    times.map(wait).collect()
}

/// A longer wait would move the request to another node, which would then load the same model.
#[test]
fn a_load_of_the_usual_duration_never_looks_longer_than_a_new_one() {
    for delay in [Duration::ZERO, LOAD / 5] {
        let longest = waits_during_load(delay, LOAD - delay).into_iter().fold(0.0, f64::max);
        assert!(longest <= LOAD.as_secs_f64(), "{longest} s after a delay of {delay:?}");
    }
}

#[test]
fn a_slow_load_looks_slow_before_its_usual_duration_has_passed() {
    let waits = waits_during_load(Duration::ZERO, 10 * LOAD);
    let after_a_twentieth = waits[waits.len() / 20];
    assert!((60.0..=95.0).contains(&after_a_twentieth), "{after_a_twentieth} s");
}

#[test]
fn a_load_that_is_overdue_stays_so_after_its_first_reading() {
    let mut node = loading_node();
    node.after(3 * LOAD, Input::Tick(Outlook { progress: 1, ..Outlook::default() }));
    assert_eq!(u128::from(node.site(1).row.overdue_ms), (2 * LOAD).as_millis());
}

#[test]
fn the_model_that_has_made_room_for_a_failed_load_returns_and_is_not_charged_for_it() {
    let mut node = Node::serving(0);
    [request(1, 1), opened(1), Input::Unloaded(LOAD)].into_iter().for_each(|input| drop(node.feed(input)));
    node.after(20 * LOAD, Input::Loaded(Err(Problem("broken".into()))));
    assert_eq!([tick(), opened(0)].map(|input| node.feed(input)), [[Open(0)], [load(0)]]);
    node.after(LOAD, Input::Loaded(Ok(())));
    assert_eq!(u128::from(node.site(1).row.residents[0].left_ms), (STAY * LOAD).as_millis());
}

#[test]
fn a_new_list_replaces_a_changed_model_and_unloads_a_removed_one() {
    let mut node = Node::serving(0);
    node.feed(request(1, 1));
    let list = |changed: bool| Input::Relist(vec![(listed(9), true), (listed(0), changed)]);
    assert_eq!(node.feed(list(false)), [Refuse(1, Refusal::Unlisted)]);
    assert_eq!((node.feed(opened(1)), node.site(1).row.residents[0].model), (vec![Discard(1)], 1));
    assert_eq!([list(true), request(2, 0)].map(|input| node.feed(input)), [vec![Close(0), Unload(0)], vec![Open(0)]]);
    // It changes again while its files are being opened, and once they are open.
    assert_eq!((node.feed(list(true)), node.residency.abandoned(0)), (vec![Open(0)], 1));
    [opened(0), list(true), Input::Unloaded(LOAD)].into_iter().for_each(|input| drop(node.feed(input)));
    assert_eq!(node.feed(Input::Loaded(Ok(()))), [Close(0), Unload(0), Open(0)]);
    [opened(0), Input::Unloaded(LOAD)].into_iter().for_each(|input| drop(node.feed(input)));
    assert_eq!(node.feed(Input::Loaded(Ok(()))), [Admit(2)]);
    assert_eq!(node.feed(Input::Relist(vec![(listed(9), false)])), [Close(0)]);
    assert_eq!(
        [Input::Release(2), Input::Unloaded(LOAD), tick()].map(|it| node.feed(it)),
        [vec![Unload(0)], vec![], vec![Open(4)]]
    );
}

#[test]
fn a_partial_wake_loads_only_weights_and_only_for_updates_until_a_request_completes_it() {
    let mut node = Node::serving(0);
    [Input::Sleep(LOAD), Input::Unloaded(LOAD)].into_iter().for_each(|input| drop(node.feed(input)));
    assert_eq!(node.feed(Input::Update(1, 0)), [Refuse(1, Refusal::Asleep)]);
    assert_eq!([Input::WakeWeights, tick()].map(|input| node.feed(input)), [[], []]);
    let inputs = [Input::Update(2, 0), opened(0), Input::Loaded(Ok(()))];
    let weights = Load(0, Grant { has_only_weights: true, ..Grant::default() });
    assert_eq!(inputs.map(|input| node.feed(input)), [[Open(0)], [weights], [Admit(2)]]);
    assert!(!node.residency.serves(0) && node.feed(Input::Release(2)).is_empty());
    assert_eq!(node.feed(request(3, 0)), [Close(0), Unload(0), Open(0)]);
    node.feed(Input::Unloaded(LOAD));
    assert_eq!([opened(0), Input::Loaded(Ok(()))].map(|input| node.feed(input)), [[load(0)], [Admit(3)]]);
    assert!(node.residency.serves(0) && !node.residency.is_asleep());
}

#[test]
fn one_node_keeps_an_always_resident_model_and_another_replaces_it() {
    let mut keeper = Node::serving(3);
    let second = Node::serving(3);
    let other = Node::serving(0);
    let spare = Node::serving(0);
    let of = |own: Site, others: &[Site]| outlook(&own, (0..4).map(listed), others);
    assert!(of(second.site(2), &[keeper.site(1)]).pinned.is_empty());
    keeper.feed(Input::Tick(of(keeper.site(1), &[second.site(2)])));
    assert_eq!(keeper.feed(request(1, 0)), [Refuse(1, Refusal::Pinned(3))]);
    assert!(of(second.site(0), &[keeper.site(1)]).pinned.is_empty());
    assert_eq!(of(spare.site(4), &[keeper.site(1), other.site(3)]).missing, None);
    assert_eq!(of(other.site(3), &[spare.site(4)]).missing, None);
    assert_eq!(of(spare.site(4), &[other.site(3)]).missing, Some(3));
}

#[test]
fn a_node_that_unloads_for_a_model_is_cheaper_than_one_that_would_have_to() {
    let [mut swapping, mut idle] = [1, 2].map(Node::serving);
    for node in [&mut swapping, &mut idle] {
        node.after(100 * LOAD, Input::Tick(Outlook::default()));
    }
    swapping.feed(request(1, 0));
    assert!(swapping.feed(opened(0)).contains(&Unload(1)));
    let sites = [swapping.site(1), idle.site(2)];
    let [begun, further] = sites.each_ref().map(|site| SwapPrices::new(&sites).price(site, id(0)).unwrap());
    assert!(begun.wait == further.wait && begun.others + 0.5 < further.others, "{begun:?} {further:?}");
}

#[test]
fn a_busy_model_displaces_an_idle_one_but_no_other_busy_one() {
    let with = |model, number, hourly_requests, occupancy| {
        let mut site = Node::serving(model).site(number);
        site.row.residents[0].hourly_requests = hourly_requests;
        site.row.residents[0].occupancy = occupancy;
        site
    };
    let cheapest = |sites: &[Site]| {
        let price =
            |site: &&Site| SwapPrices::new(sites).price(site, id(0)).map(|it| it.wait + it.others).unwrap() as i64;
        sites.iter().min_by_key(price).unwrap().id.0
    };
    assert_eq!(cheapest(&[with(0, 1, 20_000, 90), with(1, 2, 20_000, 90), with(2, 3, 10, 0)]), 3);
    assert_eq!(cheapest(&[with(0, 1, 20_000, 90), with(1, 2, 20_000, 90)]), 1);
    assert_eq!(cheapest(&[with(0, 1, 2_000, 10), with(2, 3, 10, 0)]), 1);
    // A model without a replica takes the place of a spare one.
    assert_ne!(cheapest(&[with(1, 1, 500, 5), with(2, 2, 1_000, 10), with(2, 3, 1_000, 10)]), 1);
}

#[test]
fn a_node_whose_model_fails_to_come_back_loads_another() {
    let mut node = Node::serving(0);
    assert_eq!(node.feed(Input::Sleep(Duration::ZERO)), [Close(0), Unload(0)]);
    [Input::Unloaded(Duration::ZERO), Input::Wake, Input::Preload(0)].into_iter().for_each(|it| drop(node.feed(it)));
    assert_eq!(node.feed(Input::Opened(0, Err(Problem("broken".into())))), []);
    assert_eq!(node.feed(tick()), [Open(1)]);
}

#[test]
fn a_draining_node_keeps_its_model_and_loads_no_other() {
    let mut node = Node::serving(0);
    assert_eq!(node.feed(request(1, 1)), [Open(1)]);
    assert_eq!(node.feed(Input::Drain), [Refuse(1, Refusal::Draining)]);
    assert_eq!(node.after(MEMORY, Input::Opened(1, Ok(()))), []);
    assert_eq!([node.feed(request(2, 0)), node.feed(request(3, 1))], [[Admit(2)], [Refuse(3, Refusal::Draining)]]);
}

#[test]
fn the_row_of_an_idle_node_rarely_changes_while_its_request_rate_decays() {
    let mut node = Node::serving(0);
    node.feed(tick());
    (0..1000).for_each(|ticket| drop([request(ticket, 0), Input::Release(ticket)].map(|input| node.feed(input))));
    let mut rates = Vec::from_iter((0..600).map(|_| {
        node.after(MEMORY / 600, tick());
        node.site(1).row.residents[0].hourly_requests
    }));
    rates.dedup();
    assert!(rates.len() < 15, "{rates:?}");
    for (rate, exact) in [(rates[0], 60_000.0), (rates[rates.len() - 1], 60_000.0 / std::f64::consts::E)] {
        assert!((f64::from(rate) / exact - 1.0).abs() < 0.07, "{rate} for {exact}");
    }
}

#[test]
fn the_largest_row_fits_in_a_datagram_and_a_wrong_index_is_rejected() {
    let slow = |model| Listed { load: Duration::from_secs(2000), ..listed(model) };
    let mut residency = Residency::new((0..MAX_MODELS).map(slow), Room::FOR_ONE, usize::MAX);
    (0..MAX_MODELS * 200).for_each(|ticket| residency.handle(LOAD, request(ticket as u64, ticket % MAX_MODELS)));
    let mut row = residency.row(LOAD);
    assert!(distkv_codec::encoded_len(&row) + 256 <= crate::control::gossip::MAX_ROW_BYTES);
    assert!(row.check().is_ok());
    row.turns[0].model = MAX_MODELS as u8;
    assert!(row.check().is_err());
}
