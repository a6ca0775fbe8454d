//! Carries out a node's actions in any order that a driver may, and checks them.

use std::collections::BTreeSet;

use distkv_error::Problem;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::control::residency_row::Kind;

const MODELS: usize = 5;
const DEVICE_BYTES: u64 = 100;

#[derive(Default)]
struct Driver {
    listed: Vec<Listed>,
    device: BTreeMap<usize, Grant>,
    opened: BTreeSet<usize>,
    opening: BTreeSet<usize>,
    /// A load or an unload, and when it began.
    task: Option<(ResidencyAction, Duration)>,
    /// Both with their models.
    waiting: BTreeMap<Ticket, usize>,
    admitted: BTreeMap<Ticket, usize>,
    updates: BTreeSet<Ticket>,
}

impl Driver {
    fn feed(&mut self, node: &mut Node, input: Input) {
        if let Input::Relist(models) = &input {
            self.opening.retain(|model| !models.contains(&(self.listed[*model], true)));
        }
        for action in node.feed(input) {
            match action {
                Admit(ticket) => {
                    let model = self.waiting.remove(&ticket).unwrap();
                    assert!(self.updates.contains(&ticket) || !self.device[&model].has_only_weights);
                    assert!(self.task.as_ref().is_none_or(|(task, _)| *task != Unload(model)));
                    self.admitted.insert(ticket, model);
                }
                Refuse(ticket, _) => assert!(self.waiting.remove(&ticket).is_some()),
                Open(model) => assert!(self.opening.insert(model) && !self.opened.contains(&model)),
                Discard(model) => assert!(self.opened.remove(&model)),
                Close(model) => assert!(self.device.contains_key(&model)),
                Unload(model) => {
                    assert!(self.admitted.values().all(|other| *other != model));
                    assert!(self.task.replace((action, node.now)).is_none());
                }
                Load(model, grant) => {
                    assert_eq!(node.residency.is_asleep(), grant.has_only_weights);
                    assert!(!self.device.contains_key(&model) && self.opened.remove(&model));
                    let held: u64 = self.device.values().map(|other| other.bytes).sum();
                    assert_eq!(held + grant.bytes + grant.unclaimed, DEVICE_BYTES);
                    assert!(grant.bytes >= self.listed[model].footprint.bytes || self.device.is_empty());
                    assert!(self.task.replace((action, node.now)).is_none());
                }
            }
        }
    }

    fn step(&mut self, node: &mut Node, kind: u8, value: usize) {
        let result = if value == 0 { Err(Problem("broken".into())) } else { Ok(()) };
        let input = match kind {
            0 | 1 => {
                let ticket = node.now.as_millis() as u64;
                let model = value % MODELS;
                self.waiting.insert(ticket, model);
                self.updates.extend((value > MODELS).then_some(ticket));
                if value > MODELS { Input::Update(ticket, model) } else { request(ticket, model) }
            }
            2 => match self.admitted.pop_first().or_else(|| self.waiting.pop_first()) {
                Some((ticket, _)) => Input::Release(ticket),
                None => tick(),
            },
            3 | 4 if !self.opening.is_empty() => {
                let model = if kind == 3 { self.opening.pop_first() } else { self.opening.pop_last() }.unwrap();
                self.opened.extend(result.is_ok().then_some(model));
                Input::Opened(model, result)
            }
            5 | 6 => match self.task.take() {
                Some((Load(model, grant), _)) => {
                    self.device.extend(result.is_ok().then_some((model, grant)));
                    Input::Loaded(result)
                }
                Some((Unload(model), since)) => {
                    self.device.remove(&model);
                    Input::Unloaded(node.now - since)
                }
                _ => tick(),
            },
            7 if value < 2 => Input::Sleep(Duration::ZERO),
            7 if value < 4 => Input::WakeWeights,
            7 => Input::Wake,
            9 => Input::Relist(
                (0..MODELS).filter(|model| *model != value).map(|it| (self.listed[it], it + 1 == value)).collect(),
            ),
            _ => tick(),
        };
        self.feed(node, input);
        let site = node.site(1);
        assert!(site.row.check().is_ok());
        let swap_prices = SwapPrices::new([&site]);
        let prices = (0..MODELS).filter_map(|model| swap_prices.price(&site, id(model)));
        prices.for_each(|price| assert!(price.wait.is_finite() && price.others.is_finite()));
        node.now += Duration::from_secs(1);
    }
}

fn footprint() -> impl Strategy<Value = Footprint> {
    let kind = prop_oneof![3 => Just(Kind::Elastic), 1 => Just(Kind::Sized), 2 => Just(Kind::Encoder)];
    (1..70u64, kind).prop_map(|(bytes, kind)| Footprint { bytes, kind })
}

proptest! {
    #[test]
    fn every_request_is_answered_by_its_own_model_and_no_load_takes_the_bytes_of_another(
        max_resident in 1..=4u8,
        footprints in vec(footprint(), MODELS),
        steps in vec((0..10u8, 0..8usize), 0..300),
    ) {
        let listed = Vec::from_iter((0..MODELS).map(|model| Listed { footprint: footprints[model], ..listed(model) }));
        let residency = Residency::new(listed.clone(), Room { max_resident, bytes: DEVICE_BYTES }, 3);
        let (mut node, mut driver) = (Node { residency, now: Duration::ZERO }, Driver { listed, ..Driver::default() });
        driver.feed(&mut node, Input::Start { node: 0, nodes: 1 });
        steps.into_iter().for_each(|(kind, value)| driver.step(&mut node, kind, value));
        for _ in 0..400 {
            while let Some((ticket, _)) = driver.admitted.pop_first() {
                driver.feed(&mut node, Input::Release(ticket));
            }
            [3, 5].into_iter().for_each(|kind| driver.step(&mut node, kind, 1));
            node.now += Duration::from_secs(8);
        }
        prop_assert!(driver.waiting.is_empty() && driver.task.is_none());
        prop_assert!(!node.residency.is_asleep() || node.residency.is_half_awake() || driver.device.is_empty());
    }
}
