//! Tests of the protocol, in which the test plays the runners. The simulator tests the two state machines together.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::rblock::NodeId;
use distkv_schedule::failure::{FinishReason, Rejected, RequestError};
use distkv_schedule::fairness::BACKGROUND;
use distkv_schedule::tuning::background::MAX_QUEUE_WAIT;

use super::message::{
    HEARTBEAT_TIMEOUT, IngressMessage, OfferId, OfferRefusal, OfferReply, RequestOffer, RunnerFrame, RunnerOutput,
    Status, WeightsSource,
};
use super::*;
use crate::control::cost::Sizes;
use crate::control::directory::Directory;
use crate::control::ledger::Ledger;
use crate::control::residency_row::{KnownModel, ModelId, ResidencyRow};
use crate::control::row::Row;
use crate::policy::routing::{Load, Prompt};
use crate::policy::tests::row;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const ID: RequestId = 7;
const STOP: u32 = 99;
const TICK: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, PartialEq)]
struct Text;

impl Payload for Text {
    type Detail = ();

    fn allows(&self, _: &RunnerOutput<()>) -> bool {
        true
    }

    fn stops_at(&self, token: u32) -> bool {
        token == STOP
    }
}

#[derive(Default)]
struct Nodes {
    /// The nodes that have the model, each with its weights if they are known.
    holders: Vec<(NodeId, Option<u8>)>,
    is_incomplete: bool,
    /// The next call for the holders misses the last one, which becomes known just afterwards.
    misses_last: Cell<bool>,
}

impl Cluster<Text> for Nodes {
    fn holders(&self, _: &Text) -> Vec<Holder> {
        let holder = |&(node, weights): &(_, Option<u8>)| Holder {
            node,
            model: ModelId([0; 6]),
            weights: weights.map(|it| [it; 32]),
            shares_names: true,
        };
        self.holders[..self.holders.len() - usize::from(self.misses_last.take())].iter().map(holder).collect()
    }

    fn may_lack_holders(&self) -> bool {
        self.is_incomplete
    }

    fn prompt<'a>(&self, _: &'a Text) -> Prompt<'a> {
        let sizes = Sizes { block_tokens: 16, layers: 32, token_bytes: 128 << 10, query_bytes: 256 << 10, top_k: None };
        Prompt { names: &[], tokens: 100, sizes }
    }

    fn status(&self) -> Status {
        Status::default()
    }
}

/// An ingress without a model, which has offered one request to `A`. `B` has the model too, and has joined since.
struct Ingress {
    dispatcher: Dispatcher<Text>,
    nodes: Nodes,
    now: Duration,
    /// The requests that wait at each node.
    queues: BTreeMap<NodeId, u32>,
}

fn source(weights: u8) -> WeightsSource {
    WeightsSource { weights: [weights; 32], ..WeightsSource::default() }
}

fn offer_id(attempt: u32) -> OfferId {
    OfferId { request: ID, attempt }
}

fn new_offer() -> RequestOffer<Text> {
    let id = offer_id(1);
    let model = ModelId([0; 6]);
    let age = Duration::ZERO;
    let resume = Vec::new();
    RequestOffer {
        id,
        model,
        pin: None,
        has_place: false,
        can_return: false,
        age,
        resume,
        max_tokens: 3,
        request: Text,
    }
}

fn token(position: u32, id: u32) -> OfferReply<()> {
    OfferReply::Output { position, output: RunnerOutput::Token { id, detail: None } }
}

fn started(position: u32) -> OfferReply<()> {
    OfferReply::Output { position, output: RunnerOutput::Started { cached_tokens: 0 } }
}

fn offers(actions: Vec<DispatchAction<Text>>) -> Vec<(NodeId, RequestOffer<Text>)> {
    let offer = |action| {
        if let DispatchAction::Send(node, IngressMessage::Offer(it)) = action { Some((node, *it)) } else { None }
    };
    actions.into_iter().filter_map(offer).collect()
}

impl Ingress {
    fn new(weights_of_b: Option<u8>) -> Self {
        Self::with(0, row(B.0), weights_of_b)
    }

    fn with(tenant: u64, row_of_b: Row, weights_of_b: Option<u8>) -> Self {
        let directory = Directory::new(NodeId(0).first_instance());
        let mut ledger = Ledger::default();
        [row(A.0), row_of_b].into_iter().for_each(|row| assert!(ledger.merge(row)));
        directory.set_ledger(ledger);
        let dispatcher = Dispatcher::new(directory);
        let nodes = Nodes { holders: vec![(A, Some(1))], ..Nodes::default() };
        let mut ingress = Self { dispatcher, nodes, now: Duration::ZERO, queues: BTreeMap::new() };
        let job = DispatchJob {
            request: Text,
            tenant,
            max_tokens: 3,
            bytes: 0,
            pin: None,
            pins_early: false,
            is_further_choice: false,
        };
        assert_eq!(offers(ingress.feed(DispatchEvent::Submit(ID, job)))[0].0, A);
        ingress.nodes.holders.push((B, weights_of_b));
        ingress
    }

    /// With a request that has got these `tokens` from `A`.
    fn running(weights_of_b: Option<u8>, tokens: &[u32]) -> Self {
        let mut ingress = Self::new(weights_of_b);
        let tokens = (0..).zip(tokens).map(|(position, id)| token(position, *id));
        ingress.reply(A, 1, [OfferReply::Accepted(source(1).into()), started(0)].into_iter().chain(tokens));
        ingress
    }

    /// With a request that is being withdrawn from a long queue.
    fn moving() -> Self {
        let mut ingress = Self { queues: [(A, 50)].into(), ..Self::new(Some(1)) };
        ingress.reply(A, 1, [OfferReply::Accepted(source(1).into())]);
        assert_eq!(ingress.wait(2 * TICK), [DispatchAction::Send(B, IngressMessage::Probe)]);
        ingress.reply(B, 1, []);
        let withdraw = IngressMessage::Withdraw { id: offer_id(1), is_forced: false };
        assert_eq!(ingress.feed(DispatchEvent::Timeout), [DispatchAction::Send(A, withdraw)]);
        ingress
    }

    fn feed(&mut self, event: DispatchEvent<Text>) -> Vec<DispatchAction<Text>> {
        self.dispatcher.handle(self.now, event, &self.nodes);
        self.dispatcher.check().unwrap();
        std::iter::from_fn(|| self.dispatcher.poll_action()).collect()
    }

    fn reply(
        &mut self,
        node: NodeId,
        attempt: u32,
        replies: impl IntoIterator<Item = OfferReply<()>>,
    ) -> Vec<DispatchAction<Text>> {
        let idle = Load::of(&row(node.0));
        let waiting = self.queues.get(&node).copied().unwrap_or(0);
        let load = if waiting > 0 { Load { running: 5, waiting, free: 0, ..idle } } else { idle };
        let status = Some(Box::new(Status { instances: vec![(node.first_instance(), load)], residency: None }));
        let replies = replies.into_iter().map(|reply| (offer_id(attempt), reply)).collect();
        self.feed(DispatchEvent::Frame(node, RunnerFrame { received: u64::MAX, status, replies }))
    }

    /// Stops at the first timeout that has actions.
    fn wait(&mut self, time: Duration) -> Vec<DispatchAction<Text>> {
        let end = self.now + time;
        let mut actions = Vec::new();
        while let Some(due) = self.dispatcher.poll_timeout().filter(|due| *due <= end && actions.is_empty()) {
            self.now = self.now.max(due);
            actions = self.feed(DispatchEvent::Timeout);
        }
        actions
    }
}

#[test]
fn a_request_is_offered_again_only_when_its_withdrawal_is_acknowledged_and_keeps_its_place() {
    let mut ingress = Ingress::moving();
    assert_eq!(ingress.wait(4 * TICK), []);
    let [(node, offer)] = &offers(ingress.reply(A, 1, [OfferReply::Withdrawn]))[..] else { panic!() };
    assert_eq!((*node, offer.id, offer.has_place, offer.age, offer.pin), (B, offer_id(2), true, ingress.now, None));
    assert_eq!(ingress.reply(A, 1, [started(0), token(0, 5)]), [], "the earlier offer is over");
}

#[test]
fn a_request_that_starts_during_its_withdrawal_stays() {
    let mut ingress = Ingress::moving();
    let actions = ingress.reply(A, 1, [started(0), token(0, 5)]);
    assert_eq!(actions.last(), Some(&DispatchAction::Deliver(ID, RunnerOutput::Token { id: 5, detail: None })));
    assert_eq!((ingress.wait(4 * TICK), ingress.dispatcher.offer_of(ID)), (vec![], Some((A, offer_id(1)))));
}

#[test]
fn a_request_stays_where_moving_gains_nothing() {
    let mut ingress = Ingress::new(Some(1));
    ingress.reply(A, 1, [OfferReply::Accepted(source(1).into())]);
    // A request that has not started as early as its price has said makes the ingress look at the other node.
    assert_eq!(ingress.wait(2 * TICK), [DispatchAction::Send(B, IngressMessage::Probe)]);
    ingress.queues = [(B, 5000)].into();
    assert_eq!([ingress.reply(B, 1, []), ingress.feed(DispatchEvent::Timeout), ingress.wait(4 * TICK)].concat(), []);
    assert_eq!(ingress.dispatcher.offer_of(ID), Some((A, offer_id(1))));
}

#[test]
fn a_node_that_was_late_with_a_request_that_is_too_long_is_not_avoided() {
    let mut ingress = Ingress::new(Some(1));
    ingress.nodes.holders.pop();
    let job = || DispatchJob {
        request: Text,
        tenant: 0,
        max_tokens: 3,
        bytes: 0,
        pin: None,
        pins_early: false,
        is_further_choice: false,
    };
    // A second request keeps the link busy, and its client gives up when the node is long overdue.
    ingress.feed(DispatchEvent::Submit(ID + 1, job()));
    for _ in 0..20 {
        ingress.reply(A, 1, []);
        ingress.wait(4 * TICK);
    }
    ingress.feed(DispatchEvent::Cancel(ID + 1, FinishReason::Abort));
    ingress.reply(A, 1, [OfferReply::Refused(OfferRefusal::Engine(Rejected::TooLong { tokens: 100, limit: 50 }))]);
    ingress.nodes.holders.push((B, Some(1)));
    let nodes = [2, 3].map(|n| offers(ingress.feed(DispatchEvent::Submit(ID + n, job())))[0].0);
    assert!(nodes.contains(&A), "{nodes:?}");
}

#[test]
fn a_request_resumes_with_its_tokens_when_its_runner_is_silent() {
    let mut ingress = Ingress::running(Some(1), &[5, 6]);
    let actions = ingress.wait(2 * HEARTBEAT_TIMEOUT);
    assert!(ingress.now > HEARTBEAT_TIMEOUT && actions[0] == DispatchAction::Disconnect(A));
    let [(B, offer)] = &offers(actions)[..] else { panic!() };
    assert_eq!((&offer.resume[..], offer.pin), (&[5, 6][..], Some(source(1))));
    let actions = ingress.reply(B, 2, [OfferReply::Accepted(source(1).into()), started(2), token(2, 7)]);
    let token = DispatchAction::Deliver(ID, RunnerOutput::Token { id: 7, detail: None });
    assert_eq!(actions, [DispatchAction::Note(ID, DispatchNote::Forwarded(B)), token], "the client sees one start");
}

#[test]
fn a_request_that_has_lost_its_runner_waits_for_the_models_of_a_node_that_has_just_joined() {
    let draining = OfferRefusal::Engine(Rejected::Draining);
    let interrupted = || {
        let mut ingress = Ingress::running(Some(1), &[5]);
        ingress.nodes = Nodes { holders: vec![(A, Some(1))], is_incomplete: true, ..Nodes::default() };
        let actions = ingress.reply(A, 1, [OfferReply::Leaving(draining.clone())]);
        assert!(matches!(actions[..], [DispatchAction::Note(_, DispatchNote::Interrupted(A, ..))]), "{actions:?}");
        assert_eq!(ingress.wait(10 * TICK), []);
        ingress
    };
    let mut ingress = interrupted();
    ingress.nodes = Nodes { holders: vec![(A, Some(1)), (B, Some(1))], is_incomplete: false, misses_last: true.into() };
    let [(B, offer)] = &offers(ingress.wait(2 * TICK))[..] else { panic!() };
    assert_eq!(offer.resume, [5]);

    // It fails with the original cause when all models are known, and also if they never are.
    for (is_incomplete, time) in [(false, 2 * TICK), (true, Duration::from_secs(10))] {
        let mut ingress = interrupted();
        ingress.nodes.is_incomplete = is_incomplete;
        assert_eq!(
            ingress.wait(time).last(),
            Some(&DispatchAction::Fail(ID, DispatchFailure::Leaving(draining.clone())))
        );
    }
}

#[test]
fn other_weights_may_start_a_request_but_never_continue_one() {
    let leave = || [OfferReply::Leaving(OfferRefusal::Asleep)];
    assert_eq!(offers(Ingress::running(Some(2), &[]).reply(A, 1, leave()))[0].0, B);
    let actions = Ingress::running(Some(2), &[5]).reply(A, 1, leave());
    assert_eq!(actions.last(), Some(&DispatchAction::Fail(ID, DispatchFailure::Leaving(OfferRefusal::Asleep))));
    // Weights that are not known until they are loaded are checked by the runner, and once more by the ingress.
    let mut ingress = Ingress::running(None, &[5]);
    assert_eq!(offers(ingress.reply(A, 1, leave()))[0].0, B);
    assert_eq!(ingress.reply(B, 2, [OfferReply::Accepted(source(2).into())])[0], DispatchAction::Disconnect(B));
}

#[test]
fn a_request_that_loses_its_runner_after_its_last_token_is_finished() {
    for (tokens, reason) in [(&[5, 6, 7][..], FinishReason::Length), (&[STOP], FinishReason::Stop)] {
        let actions = Ingress::running(Some(1), tokens).feed(DispatchEvent::Closed(A, Loss::Down));
        assert_eq!(actions.last(), Some(&DispatchAction::Deliver(ID, RunnerOutput::Finished(reason))));
    }
}

#[test]
fn a_slow_clients_request_holds_no_runner_until_the_client_has_read() {
    let mut ingress = Ingress::running(Some(1), &[5]);
    let withdraw = IngressMessage::Withdraw { id: offer_id(1), is_forced: true };
    assert_eq!(ingress.feed(DispatchEvent::Full(ID)), [DispatchAction::Send(A, withdraw)]);
    assert_eq!(offers(ingress.reply(A, 1, [token(1, 6), OfferReply::Withdrawn])), []);
    assert_eq!(ingress.wait(Duration::from_secs(3600)), [DispatchAction::Disconnect(A)], "the link is idle");
    assert_eq!((ingress.dispatcher.held(), ingress.dispatcher.offer_of(ID)), (1, None));
    assert_eq!(offers(ingress.feed(DispatchEvent::Drained(ID)))[0].1.resume, [5, 6]);
}

#[test]
fn a_full_queue_is_reported_only_if_every_node_has_one() {
    let mut ingress = Ingress::new(Some(1));
    let full = OfferRefusal::Engine(Rejected::Overloaded { waiting: 9 });
    assert_eq!(offers(ingress.reply(A, 1, [OfferReply::Refused(full.clone())]))[0].0, B);
    let actions = ingress.reply(B, 2, [OfferReply::Refused(OfferRefusal::Unauthorized)]);
    assert_eq!(actions.last(), Some(&DispatchAction::Fail(ID, DispatchFailure::Refused(full))));
}

#[test]
fn a_request_that_waits_for_a_load_moves_to_a_node_that_was_full() {
    let mut ingress = Ingress::new(Some(1));
    ingress.reply(A, 1, [OfferReply::Refused(OfferRefusal::Engine(Rejected::Overloaded { waiting: 9 }))]);
    ingress.queues = [(B, 50)].into();
    ingress.reply(B, 2, [OfferReply::Waiting]);
    assert_eq!(
        ingress.wait(4 * TICK),
        [DispatchAction::Send(B, IngressMessage::Withdraw { id: offer_id(2), is_forced: false })]
    );
}

#[test]
fn two_nodes_that_queue_a_request_and_then_refuse_it_do_not_pass_it_back_and_forth_forever() {
    let mut ingress = Ingress::new(Some(1));
    let mut node = A;
    for attempt in 1..20 {
        let actions = ingress.reply(node, attempt, [OfferReply::Waiting, OfferReply::Refused(OfferRefusal::Asleep)]);
        if actions.last() == Some(&DispatchAction::Fail(ID, DispatchFailure::Refused(OfferRefusal::Asleep))) {
            return;
        }
        node = offers(actions)[0].0;
    }
    panic!("the request is still being offered");
}

#[test]
fn a_request_fails_with_the_link_to_the_instance_of_its_own_node() {
    let mut ingress = Ingress::new(Some(1));
    let own = NodeId(0);
    ingress.nodes.holders = vec![(own, Some(1))];
    assert_eq!(offers(ingress.reply(A, 1, [OfferReply::Refused(OfferRefusal::Asleep)]))[0].0, own);
    ingress.nodes.holders.push((B, Some(1)));
    assert_eq!(
        ingress.feed(DispatchEvent::Closed(own, Loss::Down)),
        [DispatchAction::Fail(ID, DispatchFailure::Lost(Loss::Down))]
    );
}

#[test]
fn a_request_waits_for_memory_that_is_away_and_never_ends_as_if_it_were_complete() {
    let mut ingress = Ingress::running(Some(1), &[5]);
    let away = || OfferRefusal::Engine(Rejected::MemoryAway("away".into()));
    ingress.nodes.holders.pop();
    let failed =
        OfferReply::Output { position: 1, output: RunnerOutput::Failed(RequestError::MemoryAway("away".into())) };
    let mut actions = ingress.reply(A, 1, [failed]);
    while !matches!(actions.last(), Some(DispatchAction::Fail(..))) {
        let [(A, offer)] = &offers(ingress.wait(4 * TICK))[..] else { panic!("{actions:?}") };
        assert_eq!(offer.resume, [5]);
        actions = ingress.reply(A, offer.id.attempt, [OfferReply::Refused(away())]);
    }
    assert_eq!(
        (actions.last(), ingress.now.as_secs()),
        (Some(&DispatchAction::Fail(ID, DispatchFailure::Refused(away()))), 120)
    );
}

/// An engine accepts a prompt by its length, and only its scheduler counts the windows of an image.
#[test]
fn nodes_that_accept_a_request_and_then_miss_memory_get_it_once_per_retry() {
    let mut ingress = Ingress::new(Some(1));
    let away = || RequestError::MemoryAway("away".into());
    // The first tick is due at once.
    ingress.wait(Duration::ZERO);
    let mut offered = (A, 1);
    let mut asked = BTreeMap::new();
    let actions = loop {
        assert_ne!(asked.insert(offered.0, ingress.now), Some(ingress.now), "it has come back without a pause");
        let failed = OfferReply::Output { position: 0, output: RunnerOutput::Failed(away()) };
        let mut actions = ingress.reply(offered.0, offered.1, [OfferReply::Accepted(source(1).into()), failed]);
        if !matches!(actions.last(), Some(DispatchAction::Send(_, IngressMessage::Offer(_)) | DispatchAction::Fail(..)))
        {
            actions.extend(ingress.wait(4 * TICK));
        }
        if matches!(actions.last(), Some(DispatchAction::Fail(..))) {
            break actions;
        }
        let [(node, offer)] = &offers(actions)[..] else { panic!("it is not offered again") };
        offered = (*node, offer.id.attempt);
        assert!(ingress.now.as_secs() <= 120);
    };
    let failure = DispatchAction::Fail(ID, DispatchFailure::Failed(away()));
    assert_eq!((actions.last(), ingress.now.as_secs()), (Some(&failure), 120));
}

#[test]
fn a_request_that_was_kept_for_long_waits_for_memory_anew() {
    let mut ingress = Ingress::new(Some(1));
    ingress.nodes.holders.pop();
    let accepted = || OfferReply::Accepted(source(1).into());
    let away =
        || OfferReply::Output { position: 0, output: RunnerOutput::Failed(RequestError::MemoryAway("away".into())) };
    ingress.reply(A, 1, [accepted(), away()]);
    assert_eq!(offers(ingress.wait(4 * TICK))[0].0, A);
    ingress.reply(A, 2, [accepted()]);
    ingress.now += Duration::from_secs(200);
    ingress.reply(A, 2, [away()]);
    assert_eq!(offers(ingress.wait(4 * TICK)).len(), 1);
}

#[test]
fn the_wait_for_a_load_does_not_renew_the_wait_for_memory() {
    let mut ingress = Ingress::new(Some(1));
    ingress.nodes.holders.pop();
    let away = || RequestError::MemoryAway("away".into());
    let replies = || {
        let failed = OfferReply::Output { position: 0, output: RunnerOutput::Failed(away()) };
        [OfferReply::Accepted(source(1).into()), failed]
    };
    ingress.reply(A, 1, replies());
    assert_eq!(offers(ingress.wait(4 * TICK))[0].0, A);
    ingress.now += Duration::from_secs(200);
    let failure = DispatchAction::Fail(ID, DispatchFailure::Failed(away()));
    assert_eq!(ingress.reply(A, 2, replies()).last(), Some(&failure));
}

#[test]
fn a_background_request_that_may_not_start_a_swap_returns_to_a_refusing_node_once_a_second() {
    let mut busy = ResidencyRow::fixed(ModelId([1; 6]));
    busy.models.push(KnownModel { id: ModelId([0; 6]), load_ms: 0, has_failed: false });
    busy.models.iter_mut().for_each(|model| model.load_ms = 10_000);
    busy.residents[0].is_pinned = false;
    busy.residents[0].hourly_requests = 3600;
    let mut ingress = Ingress::with(BACKGROUND, Row { residency: Some(busy.into()), ..row(B.0) }, Some(1));
    let mut offered = Vec::new();
    for attempt in 1..=5 {
        let mut actions = ingress.reply(A, attempt, [OfferReply::Refused(OfferRefusal::Asleep)]);
        actions.extend(ingress.wait(Duration::from_secs(2)));
        assert_eq!(Vec::from_iter(offers(actions).into_iter().map(|(node, _)| node)), [A]);
        offered.push(ingress.now);
    }
    assert!(offered[1..].array_windows().all(|[a, b]| (*b - *a).as_secs() == 1), "{offered:?}");
}

#[test]
fn only_a_background_request_stops_waiting_for_its_start() {
    for tenant in [0, BACKGROUND] {
        let mut ingress = Ingress::with(tenant, row(B.0), Some(1));
        let mut actions = ingress.reply(A, 1, [OfferReply::Accepted(source(1).into())]);
        while ingress.dispatcher.requests() > 0 && ingress.now < MAX_QUEUE_WAIT + Duration::from_secs(2) {
            ingress.reply(A, 1, []);
            actions = ingress.wait(2 * TICK);
        }
        let has_failed = actions.contains(&DispatchAction::Fail(ID, DispatchFailure::Starved));
        assert!(has_failed == (tenant == BACKGROUND) && ingress.now >= MAX_QUEUE_WAIT, "{actions:?}");
    }
}

#[test]
fn a_request_that_has_lost_too_many_runners_names_the_loss_after_a_wait_for_memory() {
    let mut ingress = Ingress::running(Some(1), &[5]);
    let failed =
        OfferReply::Output { position: 1, output: RunnerOutput::Failed(RequestError::MemoryAway("away".into())) };
    let mut actions = ingress.reply(A, 1, [failed]);
    for _ in 0..4 {
        let [(B, _)] = offers(actions)[..] else { panic!("it is not offered to B") };
        actions = ingress.feed(DispatchEvent::Closed(B, Loss::Down));
    }
    actions.extend(ingress.wait(4 * TICK));
    assert!(actions.contains(&DispatchAction::Fail(ID, DispatchFailure::Lost(Loss::Down))), "{actions:?}");
}

#[test]
fn a_request_that_has_exhausted_the_memory_fails_if_its_other_node_goes() {
    let mut ingress = Ingress::running(Some(1), &[5]);
    let [(B, offer)] = &offers(ingress.reply(A, 1, [OfferReply::Exhausted]))[..] else {
        panic!("it is not offered to B")
    };
    ingress.reply(
        B,
        offer.id.attempt,
        [OfferReply::Refused(OfferRefusal::Engine(Rejected::MemoryAway("away".into())))],
    );
    ingress.nodes.holders.pop();
    assert_eq!(
        ingress.wait(4 * TICK).last(),
        Some(&DispatchAction::Fail(ID, DispatchFailure::Failed(RequestError::memory_lost())))
    );
}

#[test]
fn a_request_that_fits_no_other_node_ends_with_length_only_if_nothing_has_failed() {
    let lost = DispatchAction::Fail(ID, DispatchFailure::Failed(RequestError::memory_lost()));
    for (end, expected) in [
        (OfferReply::Exhausted, DispatchAction::Deliver(ID, RunnerOutput::Finished(FinishReason::Length))),
        (OfferReply::Output { position: 1, output: RunnerOutput::Failed(RequestError::memory_lost()) }, lost.clone()),
        (OfferReply::Output { position: 1, output: RunnerOutput::Failed(RequestError::node_ends("")) }, lost.clone()),
        (OfferReply::Leaving(OfferRefusal::Engine(Rejected::Draining)), lost),
    ] {
        let mut ingress = Ingress::running(Some(1), &[5]);
        let [(B, offer)] = &offers(ingress.reply(A, 1, [end]))[..] else { panic!("it is not offered to B") };
        let too_long = OfferReply::Refused(OfferRefusal::Engine(Rejected::TooLong { tokens: 102, limit: 50 }));
        assert_eq!(ingress.reply(B, offer.id.attempt, [too_long]).last(), Some(&expected));
    }
}

#[test]
fn a_queue_is_no_longer_taken_to_be_full_once_a_request_has_left_it() {
    let mut ingress = Ingress::new(Some(1));
    ingress.nodes.holders.pop();
    let job = || DispatchJob {
        request: Text,
        tenant: 0,
        max_tokens: 3,
        bytes: 0,
        pin: None,
        pins_early: false,
        is_further_choice: false,
    };
    ingress.feed(DispatchEvent::Submit(ID + 1, job()));
    let replies = vec![(OfferId { request: ID + 1, attempt: 1 }, OfferReply::Refused(OfferRefusal::LoadQueueFull))];
    ingress.feed(DispatchEvent::Frame(A, RunnerFrame { received: 2, status: None, replies }));
    assert_eq!(offers(ingress.feed(DispatchEvent::Submit(ID + 2, job()))), []);
    ingress.reply(A, 1, [OfferReply::Accepted(source(1).into()), started(0)]);
    assert_eq!(offers(ingress.feed(DispatchEvent::Submit(ID + 3, job())))[0].0, A);
}

#[test]
fn a_runner_that_shuts_down_keeps_the_requests_that_their_ingress_cannot_run() {
    let mut runner = Runner::<Text, ()>::new(Duration::ZERO, false);
    for offer in [new_offer(), RequestOffer { id: offer_id(2), can_return: true, ..new_offer() }] {
        runner.handle_message(Duration::ZERO, IngressMessage::Offer(offer.into()));
    }
    runner.handle_timeout(TICK, Circumstances { is_ingress_up: true, is_leaving: true });
    assert_eq!(Vec::from_iter(runner.offers()), [offer_id(1)]);
}

#[test]
fn a_runner_withdraws_a_request_that_has_started_only_by_force() {
    let mut runner = Runner::<Text, ()>::new(Duration::ZERO, false);
    let now = Duration::ZERO;
    let id = offer_id(1);
    let offer = RequestOffer { resume: vec![5], ..new_offer() };
    runner.handle_message(now, IngressMessage::Offer(offer.clone().into()));
    assert_eq!(runner.poll_action(), Some(RunnerAction::Start(offer.into())));
    runner.handle_progress(now, id, RunProgress::Output(RunnerOutput::Started { cached_tokens: 0 }));
    runner.handle_message(now, IngressMessage::Withdraw { id, is_forced: false });
    assert_eq!(runner.poll_action(), None);
    runner.handle_message(now, IngressMessage::Withdraw { id, is_forced: true });
    assert_eq!(runner.poll_action(), Some(RunnerAction::Stop(id, None)));
    runner.handle_progress(now, id, RunProgress::Output(RunnerOutput::Token { id: 6, detail: None }));
    let frame = runner.poll_frame(Status::default).unwrap();
    assert_eq!((frame.received, frame.replies), (3, vec![(id, started(1)), (id, OfferReply::Withdrawn)]));
}
