use distkv_kv::rblock::InstanceId;
use proptest::collection::vec;
use proptest::prelude::*;

use super::ResidencyAction::*;
use super::price::{Market, Pressure, Site, outlook};
use super::*;
use crate::control::residency_row::{MAX_MODELS, ModelId, ResidencyRow};

const LOAD: Duration = Duration::from_secs(10);

fn id(model: usize) -> ModelId {
    ModelId([model as u8; 6])
}

fn listed(model: usize) -> Listed {
    Listed { id: id(model), load: LOAD, is_always_resident: model == 3 }
}

/// A node with four models, of which the last is always resident.
struct Node {
    residency: Residency,
    now: Duration,
}

impl Node {
    fn serving(model: usize) -> Self {
        let mut node = Self { residency: Residency::new((0..4).map(listed), 3), now: Duration::ZERO };
        assert_eq!(node.feed(Input::Preload(model)), [Open(model)]);
        assert_eq!(node.feed(opened(model)), [Load(model)]);
        assert_eq!(node.after(LOAD, Input::Loaded(Ok(()))), []);
        node
    }

    fn after(&mut self, time: Duration, input: Input) -> Vec<ResidencyAction> {
        self.now += time;
        self.residency.handle(self.now, input);
        std::iter::from_fn(|| self.residency.poll_action()).collect()
    }

    fn feed(&mut self, input: Input) -> Vec<ResidencyAction> {
        self.after(Duration::ZERO, input)
    }

    fn site(&self, id: u64) -> Site {
        Site { id: InstanceId(id), row: self.residency.row(self.now), pressure: Pressure::default() }
    }
}

fn request(ticket: Ticket, model: usize) -> Input {
    Input::Request(ticket, Request { model, tenant: 0, has_place: false })
}

fn opened(model: usize) -> Input {
    Input::Opened(model, Ok(()))
}

fn tick() -> Input {
    Input::Tick(Outlook::default())
}

#[test]
fn a_swap_waits_for_admitted_requests_and_the_next_for_the_stay() {
    let mut node = Node::serving(0);
    assert_eq!(node.feed(request(1, 0)), [Admit(1)]);
    assert_eq!(node.feed(request(2, 1)), [Open(1)]);
    assert_eq!(node.feed(opened(1)), [Close]);
    assert_eq!(node.feed(request(3, 0)), []);
    assert_eq!(node.feed(Input::Release(1)), [Unload]);
    assert_eq!(node.after(LOAD, Input::Unloaded(LOAD / 10)), [Load(1)]);
    assert_eq!(node.after(LOAD, Input::Loaded(Ok(()))), [Admit(2), Open(0)]);
    assert_eq!([Input::Release(2), opened(0)].map(|input| node.feed(input)), [[], []]);
    assert_eq!(node.site(1).row.wait(id(0), Pressure::default()), Some(54.0));
    assert_eq!(node.after(Duration::from_millis(43_999), tick()), []);
    assert_eq!(node.after(Duration::from_millis(1), tick()), [Close, Unload]);
}

#[test]
fn a_model_that_cannot_be_opened_displaces_none_and_is_not_tried_again_at_once() {
    let (mut node, cause) = (Node::serving(0), LoadFailed("no such file".into()));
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
        |ticket, tenant, has_place| node.feed(Input::Request(ticket, Request { model: 1, tenant, has_place }));
    assert_eq!([ask(4, 7, false), ask(5, 0, true), ask(6, 0, false)], [vec![], vec![], vec![Refuse(6, Refusal::Full)]]);
}

#[test]
fn a_load_that_hangs_grows_dearer() {
    let mut node = Node::serving(0);
    node.after(10 * LOAD, request(1, 1));
    assert_eq!(node.feed(opened(1)), [Close, Unload]);
    assert_eq!(node.feed(Input::Unloaded(Duration::ZERO)), [Load(1)]);
    let waits = [0, 1, 3].map(|loads| {
        node.after(loads * LOAD, tick());
        node.site(1).row.wait(id(1), Pressure::default()).unwrap()
    });
    assert_eq!(waits, [10.0, 0.0, 30.0]);
}

#[test]
fn a_swap_waits_for_loans_that_fit_nowhere_else_and_is_then_declined() {
    let (mut node, needed) = (Node::serving(0), Input::Tick(Outlook { is_needed: true, ..Outlook::default() }));
    node.feed(needed.clone());
    node.feed(request(1, 1));
    assert_eq!(node.feed(opened(1)), []);
    assert!(node.site(1).row.is_retiring);
    assert_eq!(node.after(LOAN_PATIENCE, needed.clone()), [Refuse(1, Refusal::Needed), Discard(1)]);
    assert!(!node.site(1).row.is_retiring);
    // Sleep waits in the same way, but is never declined.
    assert_eq!([Input::Sleep(LOAD), request(2, 0)].map(|it| node.feed(it)), [vec![], vec![Refuse(2, Refusal::Asleep)]]);
    assert_eq!(node.after(LOAD, needed), [Close, Unload]);
}

#[test]
fn a_download_holds_up_no_other_model_and_fails_only_without_progress() {
    let mut node = Node::serving(0);
    assert_eq!([request(1, 1), request(2, 2)].map(|input| node.feed(input)), [vec![Open(1)], vec![]]);
    assert_eq!(node.after(HEAD_START, tick()), [Open(2)]);
    assert_eq!(node.site(1).row.wait(id(2), Pressure::default()), Some(10.0));
    assert_eq!(node.feed(opened(2)), [Close, Unload]);
    assert_eq!(node.feed(Input::Unloaded(Duration::ZERO)), [Load(2)]);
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
    let mut node = Node { residency: Residency::new((0..2).map(listed), 3), now: Duration::ZERO };
    assert_eq!([node.feed(Input::Preload(0)), node.after(OPEN_PATIENCE, tick())], [[Open(0)], [Open(1)]]);
    assert_eq!(node.feed(opened(1)), [Load(1)]);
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

#[test]
fn the_model_that_has_made_room_for_a_failed_load_returns_and_is_not_charged_for_it() {
    let mut node = Node::serving(0);
    [request(1, 1), opened(1), Input::Unloaded(LOAD)].into_iter().for_each(|input| drop(node.feed(input)));
    node.after(20 * LOAD, Input::Loaded(Err(LoadFailed("broken".into()))));
    assert_eq!([tick(), opened(0)].map(|input| node.feed(input)), [[Open(0)], [Load(0)]]);
    node.after(LOAD, Input::Loaded(Ok(())));
    assert_eq!(u128::from(node.site(1).row.left_ms), (STAY * LOAD).as_millis());
}

#[test]
fn a_new_list_replaces_a_changed_model_and_unloads_a_removed_one() {
    let mut node = Node::serving(0);
    node.feed(request(1, 1));
    let list = |changed: bool| Input::Relist(vec![(listed(9), true), (listed(0), changed)]);
    assert_eq!(node.feed(list(false)), [Refuse(1, Refusal::Unlisted)]);
    assert_eq!((node.feed(opened(1)), node.site(1).row.current), (vec![Discard(1)], Some(1)));
    assert_eq!([list(true), request(2, 0)].map(|input| node.feed(input)), [vec![Close, Unload], vec![Open(0)]]);
    // It changes again while its files are being opened, and once they are open.
    assert_eq!((node.feed(list(true)), node.residency.abandoned(0)), (vec![Open(0)], 1));
    [opened(0), list(true), Input::Unloaded(LOAD)].into_iter().for_each(|input| drop(node.feed(input)));
    assert_eq!(node.feed(Input::Loaded(Ok(()))), [Close, Unload, Open(0)]);
    [opened(0), Input::Unloaded(LOAD)].into_iter().for_each(|input| drop(node.feed(input)));
    assert_eq!(node.feed(Input::Loaded(Ok(()))), [Admit(2)]);
    assert_eq!(node.feed(Input::Relist(vec![(listed(9), false)])), [Close]);
    assert_eq!(
        [Input::Release(2), Input::Unloaded(LOAD), tick()].map(|it| node.feed(it)),
        [vec![Unload], vec![], vec![Open(4)]]
    );
}

#[test]
fn a_partial_wake_loads_only_weights_and_only_for_updates_until_a_request_completes_it() {
    let mut node = Node::serving(0);
    [Input::Sleep(LOAD), Input::Unloaded(LOAD)].into_iter().for_each(|input| drop(node.feed(input)));
    assert_eq!(node.feed(Input::Update(1, 0)), [Refuse(1, Refusal::Asleep)]);
    assert_eq!([Input::WakeWeights, tick()].map(|input| node.feed(input)), [[], []]);
    let inputs = [Input::Update(2, 0), opened(0), Input::Loaded(Ok(()))];
    assert_eq!(inputs.map(|input| node.feed(input)), [[Open(0)], [Load(0)], [Admit(2)]]);
    assert!(node.residency.has_only_weights() && node.feed(Input::Release(2)).is_empty());
    assert_eq!(node.feed(request(3, 0)), [Close, Unload, Open(0)]);
    node.feed(Input::Unloaded(LOAD));
    assert_eq!([opened(0), Input::Loaded(Ok(()))].map(|input| node.feed(input)), [[Load(0)], [Admit(3)]]);
    assert!(!node.residency.has_only_weights() && !node.residency.is_asleep());
}

#[test]
fn one_node_keeps_an_always_resident_model_and_another_replaces_it() {
    let (mut keeper, second, other, spare) = (Node::serving(3), Node::serving(3), Node::serving(0), Node::serving(0));
    let of = |own: Site, others: &[Site]| outlook(&own, (0..4).map(listed), others);
    assert!(!of(second.site(2), &[keeper.site(1)]).is_pinned);
    keeper.feed(Input::Tick(of(keeper.site(1), &[second.site(2)])));
    assert_eq!(keeper.feed(request(1, 0)), [Refuse(1, Refusal::Pinned(3))]);
    assert!(!of(second.site(0), &[keeper.site(1)]).is_pinned);
    assert_eq!(of(spare.site(4), &[keeper.site(1), other.site(3)]).missing, None);
    assert_eq!(of(other.site(3), &[spare.site(4)]).missing, None);
    assert_eq!(of(spare.site(4), &[other.site(3)]).missing, Some(3));
}

#[test]
fn a_busy_model_displaces_an_idle_one_but_no_other_busy_one() {
    let with = |model, number, hourly_requests, occupancy| {
        let site = Node::serving(model).site(number);
        Site { row: ResidencyRow { hourly_requests, occupancy, ..site.row }, ..site }
    };
    let cheapest = |sites: &[Site]| {
        let price = |site: &&Site| Market::new(sites).price(site, id(0)).map(|it| it.wait + it.others).unwrap() as i64;
        sites.iter().min_by_key(price).unwrap().id.0
    };
    assert_eq!(cheapest(&[with(0, 1, 20_000, 90), with(1, 2, 20_000, 90), with(2, 3, 10, 0)]), 3);
    assert_eq!(cheapest(&[with(0, 1, 20_000, 90), with(1, 2, 20_000, 90)]), 1);
    assert_eq!(cheapest(&[with(0, 1, 2_000, 10), with(2, 3, 10, 0)]), 1);
    // A model without a replica takes the place of a spare one.
    assert_ne!(cheapest(&[with(1, 1, 500, 5), with(2, 2, 1_000, 10), with(2, 3, 1_000, 10)]), 1);
}

#[test]
fn the_row_of_an_idle_node_rarely_changes_while_its_request_rate_decays() {
    let mut node = Node::serving(0);
    node.feed(tick());
    (0..1000).for_each(|ticket| drop([request(ticket, 0), Input::Release(ticket)].map(|input| node.feed(input))));
    let mut rates = Vec::from_iter((0..600).map(|_| {
        node.after(MEMORY / 600, tick());
        node.site(1).row.hourly_requests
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
    let mut residency = Residency::new((0..MAX_MODELS).map(slow), usize::MAX);
    (0..MAX_MODELS * 200).for_each(|ticket| residency.handle(LOAD, request(ticket as u64, ticket % MAX_MODELS)));
    let row = residency.row(LOAD);
    assert!(distkv_codec::encoded_len(&row) + 256 <= crate::control::gossip::MAX_ROW_BYTES);
    assert!(row.check().is_ok() && ResidencyRow { current: Some(MAX_MODELS as u8), ..row }.check().is_err());
}

/// Carries out a node's actions in any order that a driver may, and checks them.
#[derive(Default)]
struct Driver {
    device: Option<usize>,
    opened: BTreeSet<usize>,
    opening: BTreeSet<usize>,
    /// A load or an unload, and when it began.
    task: Option<(ResidencyAction, Duration)>,
    waiting: BTreeMap<Ticket, usize>,
    admitted: BTreeSet<Ticket>,
    updates: BTreeSet<Ticket>,
}

impl Driver {
    fn feed(&mut self, node: &mut Node, input: Input) {
        if let Input::Relist(models) = &input {
            self.opening.retain(|model| !models.contains(&(listed(*model), true)));
        }
        for action in node.feed(input) {
            match action {
                Admit(ticket) => {
                    assert!(self.task.is_none() && self.waiting.remove(&ticket) == self.device);
                    assert!(self.updates.contains(&ticket) || !node.residency.has_only_weights());
                    self.admitted.insert(ticket);
                }
                Refuse(ticket, _) => assert!(self.waiting.remove(&ticket).is_some()),
                Open(model) => assert!(self.opening.insert(model) && !self.opened.contains(&model)),
                Discard(model) => assert!(self.opened.remove(&model)),
                Close => assert!(self.device.is_some()),
                Unload => assert!(self.admitted.is_empty() && self.task.replace((Unload, node.now)).is_none()),
                Load(model) => {
                    assert_eq!(node.residency.is_asleep(), node.residency.has_only_weights());
                    assert!(self.device.is_none() && self.opened.remove(&model));
                    assert!(self.task.replace((Load(model), node.now)).is_none());
                }
            }
        }
    }

    fn step(&mut self, node: &mut Node, kind: u8, value: usize) {
        let result = if value == 0 { Err(LoadFailed("broken".into())) } else { Ok(()) };
        let input = match kind {
            0 | 1 => {
                let ticket = node.now.as_millis() as u64;
                self.waiting.insert(ticket, value % 3);
                self.updates.extend((value > 3).then_some(ticket));
                if value > 3 { Input::Update(ticket, value % 3) } else { request(ticket, value % 3) }
            }
            2 => match self.admitted.pop_first().or_else(|| self.waiting.pop_first().map(|it| it.0)) {
                Some(ticket) => Input::Release(ticket),
                None => tick(),
            },
            3 | 4 if !self.opening.is_empty() => {
                let model = if kind == 3 { self.opening.pop_first() } else { self.opening.pop_last() }.unwrap();
                self.opened.extend(result.is_ok().then_some(model));
                Input::Opened(model, result)
            }
            5 | 6 => match self.task.take() {
                Some((Load(model), _)) => {
                    self.device = result.is_ok().then_some(model);
                    Input::Loaded(result)
                }
                Some((_, since)) => {
                    self.device = None;
                    Input::Unloaded(node.now - since)
                }
                None => tick(),
            },
            7 if value < 2 => Input::Sleep(Duration::ZERO),
            7 if value < 4 => Input::WakeWeights,
            7 => Input::Wake,
            9 => {
                Input::Relist((0..4).filter(|model| *model != value).map(|it| (listed(it), it + 1 == value)).collect())
            }
            _ => tick(),
        };
        self.feed(node, input);
        assert!(node.site(1).row.check().is_ok());
        node.now += Duration::from_secs(1);
    }
}

proptest! {
    #[test]
    fn every_request_is_answered_and_only_with_its_own_model(steps in vec((0..10u8, 0..6usize), 0..300)) {
        let (mut node, mut driver) = (Node::serving(0), Driver { device: Some(0), ..Driver::default() });
        steps.into_iter().for_each(|(kind, value)| driver.step(&mut node, kind, value));
        for _ in 0..2000 {
            while let Some(ticket) = driver.admitted.pop_first() {
                driver.feed(&mut node, Input::Release(ticket));
            }
            [3, 5].into_iter().for_each(|kind| driver.step(&mut node, kind, 1));
        }
        prop_assert!(driver.waiting.is_empty());
        prop_assert!(!node.residency.is_asleep() || node.residency.is_half_awake() || driver.device.is_none());
    }
}
