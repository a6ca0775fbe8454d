//! Nodes that keep several models resident, on devices of 100 bytes.

use super::*;
use crate::control::residency_row::Kind::{self, Elastic, Encoder, Sized};

impl Node {
    fn with(max_resident: u8, footprints: &[(u64, Kind)]) -> Self {
        let listed = |(model, &(bytes, kind))| Listed { footprint: Footprint { bytes, kind }, ..listed(model) };
        let residency = Residency::new(footprints.iter().enumerate().map(listed), Room { max_resident, bytes: 100 }, 9);
        Self { residency, now: Duration::ZERO }
    }

    /// Carries out all that follows from `input`. Returns the loads with their bytes, and the unloads with 0.
    fn run(&mut self, input: Input) -> Vec<(usize, u64)> {
        let mut actions = VecDeque::from(self.after(STAY * 4 * LOAD, input));
        let mut done = Vec::new();
        while let Some(action) = actions.pop_front() {
            actions.extend(match action {
                Open(model) => self.feed(opened(model)),
                Admit(ticket) => self.feed(Input::Release(ticket)),
                Load(model, grant) => {
                    done.push((model, grant.bytes));
                    self.after(LOAD, Input::Loaded(Ok(())))
                }
                Unload(model) => {
                    done.push((model, 0));
                    self.feed(Input::Unloaded(Duration::ZERO))
                }
                Close(_) => Vec::new(),
                Refuse(..) | Discard(_) => panic!("{action:?}"),
            });
        }
        done
    }
}

const ALONE: Input = Input::Start { node: 0, nodes: 1 };

#[test]
fn a_node_starts_with_the_models_that_fit_and_divides_the_rest_among_their_pools() {
    let mut node = Node::with(3, &[(30, Elastic), (60, Elastic), (10, Encoder)]);
    assert_eq!(node.run(ALONE), [(0, 30), (1, 60), (2, 10)]);
    let mut node = Node::with(3, &[(30, Elastic), (10, Elastic), (20, Sized)]);
    assert_eq!(node.run(ALONE), [(0, 50), (1, 30), (2, 20)]);
    let mut node = Node::with(3, &[(50, Elastic), (60, Elastic), (20, Elastic)]);
    assert_eq!(node.run(ALONE), [(0, 65), (2, 35)]);
    let mut node = Node::with(3, &[(10, Elastic); 3]);
    assert_eq!(node.run(Input::Start { node: 1, nodes: 2 }), [(1, 100)]);
}

#[test]
fn a_node_is_ready_once_its_whole_first_group_is_loaded() {
    let mut node = Node::with(1, &[(10, Encoder), (30, Elastic)]);
    assert_eq!([ALONE, opened(0)].map(|input| node.feed(input)), [vec![Open(1), Open(0)], vec![]]);
    assert!(matches!(node.feed(opened(1))[..], [Load(1, Grant { seat: 0, bytes: 90, unclaimed: 10, .. })]));
    assert!(matches!(node.feed(Input::Loaded(Ok(())))[..], [Load(0, Grant { seat: 1, bytes: 10, .. })]));
    assert!(node.residency.is_starting());
    node.feed(Input::Loaded(Ok(())));
    assert!(!node.residency.is_starting());
}

#[test]
fn encoders_stay_while_other_models_swap_unless_they_do_not_fit() {
    let mut node = Node::with(1, &[(50, Elastic), (70, Elastic), (20, Encoder)]);
    assert_eq!(node.run(ALONE), [(0, 80), (2, 20)]);
    assert_eq!(node.run(request(1, 1)), [(0, 0), (1, 80)]);
    let mut node = Node::with(1, &[(90, Elastic), (20, Encoder), (5, Encoder)]);
    assert_eq!(node.run(ALONE), [(0, 95), (2, 5)]);
    assert_eq!(node.run(request(1, 1)), [(0, 0), (1, 20)]);
}

#[test]
fn a_group_grows_by_loading_only_its_largest_pool_again() {
    let mut node = Node::with(3, &[(20, Elastic); 3]);
    assert_eq!(node.run(Input::Preload(0)), [(0, 100)]);
    assert_eq!(node.run(request(1, 1)), [(0, 0), (1, 50), (0, 50)]);
    assert_eq!(node.run(request(2, 2)), [(1, 0), (2, 25), (1, 25)]);
}

#[test]
fn the_quietest_members_give_way_and_the_others_go_on_serving() {
    let mut node = Node::with(3, &[(30, Sized), (30, Sized), (30, Sized), (30, Sized), (65, Sized)]);
    (0..3).for_each(|model| drop(node.run(Input::Preload(model))));
    [(1, 0), (2, 0), (3, 2)].into_iter().for_each(|(ticket, model)| drop(node.run(request(ticket, model))));
    assert_eq!([request(4, 3), opened(3)].map(|input| node.feed(input)), [vec![Open(3)], vec![Close(1), Unload(1)]]);
    assert_eq!([request(5, 0), Input::Release(5)].map(|input| node.feed(input)), [vec![Admit(5)], vec![]]);
    assert_eq!(node.run(Input::Unloaded(Duration::ZERO)), [(3, 30)]);
    assert_eq!(node.run(request(6, 4)), [(2, 0), (3, 0), (4, 65)]);
}

#[test]
fn the_memory_of_an_empty_seat_is_expected_back_only_from_the_turns_that_were_waiting() {
    let mut node = Node::with(2, &[(40, Sized), (40, Sized), (90, Sized), (90, Sized), (90, Sized)]);
    (0..2).for_each(|model| drop(node.run(Input::Preload(model))));
    let mut instance = crate::policy::tests::row(1);
    instance.others.is_isolated = true;
    let seen = |seat| SeatOutlook { seat, lendable: Some(LendableRow::of(&instance)), ..SeatOutlook::default() };
    node.feed(Input::Tick(Outlook { seats: vec![seen(0), seen(1)], ..Outlook::default() }));
    let expected = |node: &mut Node| {
        node.feed(tick());
        (0..2).filter(|seat| node.residency.seat_row(*seat).lendable != LendableRow::default()).count()
    };
    assert_eq!(node.run(request(1, 2)).last(), Some(&(2, 90)));
    assert_eq!((node.feed(request(2, 4)), expected(&mut node)), (vec![Open(4)], 2));
    assert_eq!(node.run(opened(4)), [(2, 0), (4, 90)]);
    assert_eq!((node.feed(request(3, 2)), expected(&mut node)), (vec![Open(2)], 1));
}

#[test]
fn an_always_resident_member_refuses_only_the_models_that_do_not_fit_with_it() {
    let mut node = Node::with(2, &[(30, Sized), (30, Sized), (80, Sized), (40, Sized)]);
    assert_eq!(node.run(ALONE), [(3, 40), (0, 30)]);
    node.feed(Input::Tick(Outlook { pinned: vec![id(3)], ..Outlook::default() }));
    assert_eq!((node.feed(request(1, 2)), node.site(1).wait(id(2))), (vec![Refuse(1, Refusal::Pinned(3))], None));
    assert_eq!(node.run(request(2, 1)), [(0, 0), (1, 30)]);
}

#[test]
fn a_wake_brings_back_the_whole_group() {
    let mut node = Node::with(2, &[(20, Elastic), (20, Elastic), (10, Encoder)]);
    node.run(ALONE);
    assert_eq!(node.run(Input::Sleep(Duration::ZERO)), [(0, 0), (1, 0), (2, 0)]);
    assert_eq!(node.residency.latest(), [0, 1, 2]);
}

/// Says of the second seat whether its loans fit nowhere else, and that they fit on no other node.
fn lent_by_second_seat(is_needed: bool) -> Input {
    let seats = vec![SeatOutlook { seat: 1, is_needed, is_needed_with_neighbors: true, ..SeatOutlook::default() }];
    Input::Tick(Outlook { seats, ..Outlook::default() })
}

#[test]
fn a_member_does_not_leave_its_loans_to_one_that_leaves_with_it() {
    let mut node = Node::with(3, &[(30, Sized), (30, Sized), (30, Sized), (90, Sized)]);
    (0..3).for_each(|model| drop(node.run(Input::Preload(model))));
    node.run(lent_by_second_seat(false));
    assert_eq!([request(1, 3), opened(3)].map(|input| node.feed(input)), [vec![Open(3)], vec![]]);
    node.feed(Input::Release(1));
    assert_eq!(node.run(Input::Sleep(MEMORY)), [(0, 0), (2, 0)]);
    assert_eq!(node.feed(tick()), [Close(1), Unload(1)]);
}

#[test]
fn other_nodes_price_the_wait_of_several_members_for_their_loans() {
    let mut node = Node::with(4, &[(25, Sized), (25, Sized), (25, Sized), (25, Sized), (50, Sized)]);
    (0..4).for_each(|model| drop(node.run(Input::Preload(model))));
    // The first two are the quiet ones, which give way.
    [lent_by_second_seat(false), request(2, 2), request(3, 3)].into_iter().for_each(|input| drop(node.run(input)));
    let wait = |node: &Node| Site::new(NodeId(1), node.residency.row(node.now), |_| None).wait(id(4));
    [request(1, 4), opened(4)].into_iter().for_each(|input| drop(node.feed(input)));
    assert_eq!(wait(&node), Some((LOAN_PATIENCE + LOAD).as_secs_f64()));
    node.feed(Input::Release(1));
    assert_eq!(wait(&node), Some(LOAD.as_secs_f64()));
}

#[test]
fn a_member_whose_memory_is_needed_gives_way_last() {
    let mut node = Node::with(2, &[(30, Sized); 3]);
    (0..2).for_each(|model| drop(node.run(Input::Preload(model))));
    [request(1, 0), lent_by_second_seat(true)].into_iter().for_each(|input| drop(node.run(input)));
    assert_eq!(node.run(request(2, 2)), [(0, 0), (2, 30)]);
}

#[test]
fn a_first_model_that_is_still_being_downloaded_keeps_its_bytes() {
    let mut node = Node::with(2, &[(20, Elastic); 2]);
    assert_eq!([node.feed(ALONE), node.after(HEAD_START, tick())], [[Open(0)], [Open(1)]]);
    assert_eq!(node.run(opened(1)), [(1, 50)]);
    assert_eq!(node.run(opened(0)), [(0, 50)]);
}

/// A longer list takes a datagram of several packets, which nodes receive too.
#[test]
fn the_row_of_twelve_residents_among_twenty_models_fits_in_one_packet() {
    let footprint = Footprint { bytes: 10 << 30, kind: Elastic };
    let listed = (0..20).map(|model| Listed { footprint, ..listed(model) });
    let residency = Residency::new(listed, Room { max_resident: 12, bytes: 140 << 30 }, usize::MAX);
    let mut node = Node { residency, now: Duration::ZERO };
    node.run(ALONE);
    let seat = |seat| SeatOutlook { seat, member: Some(NodeId(u64::MAX)), ..SeatOutlook::default() };
    node.feed(Input::Tick(Outlook { seats: (0..12).map(seat).collect(), ..Outlook::default() }));
    (0..2000).for_each(|ticket| node.residency.handle(node.now, request(ticket as u64, ticket % 20)));
    let row = node.residency.row(node.now);
    assert_eq!((row.residents.len(), row.turns.len()), (12, 8));
    assert!(distkv_codec::encoded_len(&row) + 256 <= crate::control::gossip::MAX_ROW_BYTES);
}

#[test]
fn a_new_encoder_in_the_list_takes_its_bytes_from_a_pool() {
    let mut node = Node::with(1, &[(50, Elastic)]);
    assert_eq!(node.run(ALONE), [(0, 100)]);
    let encoder = Listed { footprint: Footprint { bytes: 10, kind: Encoder }, ..listed(1) };
    let list = vec![(node.residency.listed().next().unwrap(), false), (encoder, true)];
    assert_eq!(node.run(Input::Relist(list)), [(0, 0), (1, 10), (0, 90)]);
}

#[test]
fn a_quiet_model_joins_other_quiet_ones_rather_than_take_a_device() {
    let site = |number, models: &[usize], hourly_requests, occupancy| {
        let mut node = Node::with(2, &[(80, Elastic), (30, Elastic), (30, Elastic), (30, Elastic), (30, Elastic)]);
        models.iter().for_each(|model| drop(node.run(Input::Preload(*model))));
        node.run(tick());
        let mut site = node.site(number);
        site.row.residents.iter_mut().for_each(|it| (it.hourly_requests, it.occupancy) = (hourly_requests, occupancy));
        site
    };
    let cheapest = |sites: &[Site], model| {
        let price = |site: &Site| SwapPrices::new(sites).price(site, id(model)).map(|it| it.wait + it.others).unwrap();
        sites.iter().min_by(|a, b| price(a).total_cmp(&price(b))).unwrap().id.0
    };
    let busy = site(1, &[0], 20_000, 90);
    let full = site(2, &[2, 3], 500, 5);
    let single = site(3, &[4], 500, 5);
    assert_eq!(cheapest(&[busy.clone(), full.clone(), single.clone()], 1), 3);
    // The busy model displaces one quiet model rather than two.
    let swap_prices = SwapPrices::new([&busy, &full, &single]);
    let [two, one] = [&full, &single].map(|site| swap_prices.price(site, id(0)).unwrap().others);
    assert!(one < two, "{one} {two}");
}
