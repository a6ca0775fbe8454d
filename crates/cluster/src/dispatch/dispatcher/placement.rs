//! Chooses the node to which a request is offered, and decides when to stop looking.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::time::Duration;

use distkv_kv::rblock::NodeId;
use distkv_schedule::failure::{FinishReason, Rejected, RequestError};
use distkv_schedule::fairness::is_background;
use distkv_schedule::planted::{Bug, planted};
use distkv_schedule::tuning::background::{MAX_SWAP_DELAY, MAX_UNPLACED};

use super::peer::NEVER_DUE;
use super::{
    Binding, Cluster, DispatchAction, DispatchFailure, Dispatcher, Holder, Payload, Request, RequestId, Stage, Wait,
};
use crate::control::gossip::publish_interval;
use crate::control::ledger::Ledger;
use crate::control::message::Role;
use crate::control::row::Row;
use crate::dispatch::message::{
    HEARTBEAT_INTERVAL, IngressMessage, OfferId, OfferRefusal, RequestOffer, RunnerOutput, Status,
};
use crate::policy::routing::{Candidate, Load, Route, RouteRequest};
use crate::residency::price::{Pressure, Site, SwapPrices};

/// After this many runners in a row have been lost without a new token, only the ingress's own node is tried.
const MAX_LOSSES: u32 = 4;
/// After this many runners in all, a request stays on its ingress if that has the model. It then fails only together with
/// the client's connection.
const MAX_RUNNERS: u32 = 8;
/// The instances of a cluster reach about the same memory, so no more are asked once this many have found too little.
const MAX_TOO_LONG: u32 = 4;
/// How often a request may go back to nodes that have refused it, without being accepted in between.
const MAX_RETURNS: u32 = 4;
/// How long a request that was accepted waits for a refusal to pass, and any request for the models of a new node.
const PATIENCE: Duration = Duration::from_secs(10);
/// The same for memory that is away, which a swap brings back within this time.
const AWAY_PATIENCE: Duration = Duration::from_secs(120);
/// The time for which two nodes may each believe that they keep an always-resident model.
const PIN_PATIENCE: Duration = Duration::from_millis(600);
/// How often a background request that waits for a swap goes back to the nodes that have refused it.
const RETURN_INTERVAL: Duration = Duration::from_secs(1);

/// What has gone wrong with a request's offers.
#[derive(Default)]
pub(super) struct Search {
    /// The nodes that will never run it.
    unfit: Vec<NodeId>,
    /// The nodes that have refused it since it was last queued, for a reason that may pass.
    refusing: Vec<NodeId>,
    /// The nodes that have generated tokens for it or have had a fault, and have not reached the end of their memory since.
    unexhausted: BTreeSet<NodeId>,
    /// How often a place in a queue has made it forget those.
    returns: u32,
    /// What its client gets if no node is left.
    failure: Option<DispatchFailure>,
    /// The same from only the `unfit` nodes, which stands when the others' failures have been forgotten.
    lasting: Option<DispatchFailure>,
    /// The last loss of a runner, which is the reason if the search ends because there were too many.
    last_loss: Option<DispatchFailure>,
    losses: u32,
    runners: u32,
    too_long: u32,
    /// It would fail after a load too, so it may start none.
    pub is_hopeless: bool,
    /// When all nodes had first refused it.
    waits_since: Option<Duration>,
    /// A node has accepted it, and then found that memory is away. Other nodes may do the same, so only an acceptance
    /// that lasts ends the search.
    awaits_memory: bool,
    /// See [`RETURN_INTERVAL`].
    next_return: Duration,
}

fn more_telling(earlier: Option<DispatchFailure>, later: DispatchFailure) -> DispatchFailure {
    earlier.filter(|earlier| earlier.rank() < later.rank()).unwrap_or(later)
}

impl Search {
    /// `kept_for` is how long the node has had the request, if it has accepted it.
    pub fn failed(&mut self, node: NodeId, failure: DispatchFailure, kept_for: Option<Duration>) {
        use OfferRefusal::*;
        let was_accepted = kept_for.is_some();
        if kept_for.is_some_and(|time| time > PATIENCE || !failure.is_memory_away()) {
            self.stop_awaiting_memory();
        }
        if failure.is_fault() {
            self.unexhausted.insert(node);
        } else if failure.is_lack_of_memory() {
            self.unexhausted.remove(&node);
        }
        if failure.is_memory_away() {
            self.awaits_memory |= was_accepted;
            self.refusing.push(node);
            return self.note(failure);
        }
        self.runners += u32::from(was_accepted);
        self.too_long += u32::from(failure.is_lack_of_memory());
        self.losses += u32::from(
            matches!(failure, DispatchFailure::Lost(_) | DispatchFailure::Failed(_)) && !failure.is_lack_of_memory(),
        );
        self.is_hopeless |=
            failure.is_lack_of_memory() || matches!(failure, DispatchFailure::Refused(NoAdapter)) && self.runners == 0;
        match &failure {
            // It may have been only the link.
            DispatchFailure::Lost(_) => self.last_loss = Some(failure.clone()),
            DispatchFailure::Refused(
                LoadQueueFull | Engine(Rejected::Overloaded { .. }) | Pinned(_) | NotReady(_) | Asleep,
            )
            | DispatchFailure::Leaving(_) => self.refusing.push(node),
            _ => {
                self.unfit.push(node);
                self.lasting = Some(more_telling(self.lasting.take(), failure.clone()));
            }
        }
        self.note(failure);
    }

    fn note(&mut self, failure: DispatchFailure) {
        self.failure = Some(more_telling(self.failure.take(), failure));
    }

    /// The request has a place in a queue. If it waits there for long, the nodes that were full may take it after all.
    pub fn queued(&mut self) {
        if !self.refusing.is_empty() && self.returns < MAX_RETURNS {
            self.returns += 1;
            self.refusing.clear();
        }
    }

    /// A node that has the model loaded may take the request before the swap is allowed.
    fn waits_for_swap(&mut self, now: Duration) {
        if now >= self.next_return && !self.refusing.is_empty() {
            self.next_return = now + RETURN_INTERVAL;
            self.refusing.clear();
        }
    }

    pub fn accepted(&mut self) {
        if !self.awaits_memory {
            self.refusing.clear();
            self.failure = None;
            self.waits_since = None;
            self.returns = 0;
        }
    }

    fn stop_awaiting_memory(&mut self) {
        if std::mem::take(&mut self.awaits_memory) {
            self.accepted();
        }
    }

    pub fn progressed(&mut self, runner: Option<NodeId>) {
        self.stop_awaiting_memory();
        self.unexhausted.extend(runner);
        self.losses = 0;
        self.too_long = 0;
        self.is_hopeless = false;
        // It has outgrown what was too little elsewhere.
        self.lasting.take_if(|failure| failure.is_lack_of_memory());
    }

    /// False if a node that might have continued the request has failed or gone.
    pub fn has_exhausted_all(&self) -> bool {
        self.unexhausted.is_empty()
    }

    pub fn was_interrupted(&self) -> bool {
        self.runners > 0
    }

    /// True if the request should try again: its failure is one that passes, and it has not waited for that too long.
    fn waits(&mut self, now: Duration, is_accepted: bool) -> bool {
        let patience = match &self.failure {
            Some(DispatchFailure::Refused(OfferRefusal::Pinned(_))) => PIN_PATIENCE,
            Some(DispatchFailure::Refused(
                OfferRefusal::Engine(Rejected::Overloaded { .. }) | OfferRefusal::NotReady(_),
            )) if is_accepted => PATIENCE,
            Some(failure) if failure.is_memory_away() && is_accepted => AWAY_PATIENCE,
            Some(failure) if failure.is_lack_of_memory() && planted(Bug::RetryExhausted) => return true,
            _ => return false,
        };
        let waits = now < *self.waits_since.get_or_insert(now) + patience;
        if waits {
            self.refusing.clear();
            self.failure = None;
        }
        waits
    }

    /// Why no node is left.
    fn take_failure(&mut self) -> DispatchFailure {
        let loss = self.last_loss.take().filter(|_| self.losses >= MAX_LOSSES);
        self.failure.take().or(self.lasting.take()).or(loss).unwrap_or(DispatchFailure::NoHolder)
    }

    /// True if the request lacks nothing but a node with its model, and has not waited for one too long.
    fn waits_for_holder(&mut self, now: Duration) -> bool {
        let lacks_holder = matches!(
            self.failure.as_ref().or(self.lasting.as_ref()),
            None | Some(
                DispatchFailure::Lost(_)
                    | DispatchFailure::Leaving(_)
                    | DispatchFailure::Failed(RequestError::NodeEnds(_))
                    | DispatchFailure::Refused(OfferRefusal::Engine(Rejected::Draining))
            )
        );
        lacks_holder && now < *self.waits_since.get_or_insert(now) + PATIENCE
    }
}

/// A request is offered to a node of a later class only if there is none of an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    Willing,
    /// The ingress's own node while it shuts down.
    Draining,
    Shunned,
    /// Its row says that it cannot load the model. It is asked so that the client learns why.
    Unable,
}

impl<R: Payload> Dispatcher<R> {
    /// Offers a request that is at no node, or else lets it wait or ends it. A review may have chosen its `next` node.
    pub(super) fn place(&mut self, now: Duration, id: RequestId, next: Option<NodeId>, cluster: &impl Cluster<R>) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        // A runner can be lost between the last token and the end.
        if let Some(&last) = request.tokens.last()
            && let has_stopped = request.job.request.stops_at(last)
            && (has_stopped || request.tokens.len() >= request.job.max_tokens)
        {
            self.requests.remove(&id);
            let reason = if has_stopped { FinishReason::Stop } else { FinishReason::Length };
            return self.actions.push_back(DispatchAction::Deliver(id, RunnerOutput::Finished(reason)));
        }
        if request.is_held {
            request.stage = Stage::Unplaced(Wait::Client);
            return;
        }
        let (mut candidates, mut full) = self.candidates(now, &self.requests[&id], cluster);
        let may_lack_holders = candidates.is_empty() && cluster.may_lack_holders();
        if candidates.is_empty() && !may_lack_holders {
            // The last holder may have become known between the two calls.
            (candidates, full) = self.candidates(now, &self.requests[&id], cluster);
        }
        let best = candidates.iter().map(|(class, _)| *class).min();
        let has_choice = candidates.len() > 1;
        let can_return = candidates.iter().any(|(_, it)| it.node == self.own && it.turn.is_none());
        let mut candidates = Vec::from_iter(candidates.into_iter().filter(|it| Some(it.0) == best).map(|it| it.1));
        let is_background = is_background(self.requests[&id].job.tenant);
        if is_background && !candidates.is_empty() {
            // It waits until its model can be loaded without displacing one that is in use.
            candidates.retain(|it| it.turn.is_none_or(|turn| turn.others <= MAX_SWAP_DELAY));
            if candidates.is_empty() {
                if self.retries.len() >= MAX_UNPLACED && !self.requests[&id].is_accepted {
                    return self.give_up(id, DispatchFailure::Refused(OfferRefusal::LoadQueueFull));
                }
                self.requests.entry(id).and_modify(|request| request.search.waits_for_swap(now));
                self.retries.insert(id);
                return;
            }
        }
        let chosen = candidates.iter().position(|candidate| Some(candidate.node) == next);
        let request = self.requests.get_mut(&id).expect("the request exists");
        if let Some(refusal) = full {
            request.search.note(DispatchFailure::Refused(refusal));
        }
        if candidates.is_empty() {
            let search = &mut request.search;
            if search.waits(now, request.is_accepted) || may_lack_holders && search.waits_for_holder(now) {
                self.retries.insert(id);
            } else {
                let failure = search.take_failure();
                self.give_up(id, failure);
            }
            return;
        }
        let Route { candidate, ticket, wait, credit } = if has_choice {
            let demand = request.demand(cluster);
            self.router.route(&self.directory.read(), now, &demand, &candidates, chosen)
        } else {
            self.router.route_without_choice()
        };
        let Candidate { node, model, .. } = candidates[candidate];
        let mut resume = request.tokens.clone();
        resume.pop_if(|_| planted(Bug::ShortResume));
        request.attempt += 1;
        request.stage = Stage::Offered(Binding {
            node,
            model,
            ticket,
            source: None,
            credit,
            since: now,
            accepted_at: None,
            next: None,
        });
        let offer = RequestOffer {
            id: OfferId { request: id, attempt: request.attempt },
            model,
            pin: request.job.pin,
            has_place: request.has_place,
            can_return,
            age: now - request.arrived,
            resume,
            max_tokens: request.job.max_tokens,
            request: request.job.request.clone(),
        };
        let bytes = request.job.bytes + 4 * request.tokens.len();
        self.send(now, node, IngressMessage::Offer(offer.into()), bytes);
        let peer = self.peers.entry(node).or_default();
        peer.requests.insert(id);
        // However long a background request waits, the node is not late.
        peer.unstarted.insert(id, if is_background { NEVER_DUE } else { now + wait });
    }

    /// The nodes that may run a request, and the refusal of one that is left out because its queue is full.
    pub(super) fn candidates(
        &self,
        now: Duration,
        request: &Request<R>,
        cluster: &impl Cluster<R>,
    ) -> (Vec<(Class, Candidate)>, Option<OfferRefusal>) {
        let Request { job, search, .. } = request;
        let mut holders = cluster.holders(&request.job.request);
        let mut full = None;
        // The own node may turn out to be of no use, for example once it has loaded other weights.
        let is_local_only = match search.unfit.contains(&self.own) {
            true => search.losses >= 2 * MAX_LOSSES,
            false => {
                search.losses >= MAX_LOSSES
                    || search.runners >= MAX_RUNNERS && holders.iter().any(|it| it.node == self.own)
            }
        };
        holders.retain(|Holder { node, model, weights, .. }| {
            let is_ruled_out = search.unfit.contains(node) || search.refusing.contains(node);
            let has_other_weights = job.pin.zip(*weights).is_some_and(|(pin, weights)| pin.weights != weights);
            if is_ruled_out
                || has_other_weights
                || *node != self.own && (is_local_only || search.too_long >= MAX_TOO_LONG)
            {
                return false;
            }
            let known = self.peers.get(node).and_then(|peer| peer.full.get(&(*model, job.tenant)));
            let known = known.filter(|(until, _)| now < *until && !request.has_place);
            full = known.map(|(_, refusal)| refusal.clone()).or(full.take());
            known.is_none()
        });
        let own = holders.iter().any(|holder| holder.node == self.own).then(|| cluster.status());
        let contents = self.directory.read();
        let survey = Survey { dispatcher: self, now, ledger: &contents.ledger, own, swap_prices: OnceCell::new() };
        let candidates = holders.into_iter().filter_map(|holder| survey.candidate(holder));
        (candidates.filter(|(_, candidate)| !search.is_hopeless || candidate.turn.is_none()).collect(), full)
    }
}

impl<R> Request<R> {
    pub(super) fn demand(&self, cluster: &impl Cluster<R>) -> RouteRequest<'_> {
        let Self { job, tokens, left, .. } = self;
        let prompt = cluster.prompt(&job.request);
        let is_background = is_background(job.tenant);
        RouteRequest { prompt, generated: tokens.len(), max_tokens: job.max_tokens, left, is_background }
    }
}

/// The state of the nodes at one moment: from their links where that is newer, and otherwise from the ledger.
struct Survey<'a, R: Payload> {
    dispatcher: &'a Dispatcher<R>,
    now: Duration,
    ledger: &'a Ledger,
    own: Option<Status>,
    swap_prices: OnceCell<SwapPrices>,
}

impl<R: Payload> Survey<'_, R> {
    fn status(&self, node: NodeId) -> Option<&Status> {
        if node == self.dispatcher.own {
            return self.own.as_ref();
        }
        let lifetime = publish_interval(self.ledger.len()).max(HEARTBEAT_INTERVAL + HEARTBEAT_INTERVAL / 4);
        let (at, status) = self.dispatcher.peers.get(&node)?.status.as_ref()?;
        (self.now < *at + lifetime).then_some(status)
    }

    /// `None` unless the node can swap or sleep.
    fn site(&self, node: NodeId) -> Option<Site> {
        let Some(Status { instances, residency }) = self.status(node) else {
            return Site::of(self.ledger.node(node)?, self.ledger);
        };
        let pressure = |seat| {
            let (id, load) = instances.iter().find(|(id, _)| id.node() == seat)?;
            Some(Pressure::new(load, self.ledger.get(*id).and_then(|row| row.perf)))
        };
        Some(Site::new(node, residency.clone()?, pressure))
    }

    fn swap_prices(&self) -> &SwapPrices {
        self.swap_prices.get_or_init(|| {
            let swapping = self.ledger.rows().filter(|row| row.residency.is_some());
            SwapPrices::new(&Vec::from_iter(swapping.filter_map(|row| self.site(row.node()))))
        })
    }

    fn candidate(&self, Holder { node, model, shares_names, .. }: Holder) -> Option<(Class, Candidate)> {
        let row = self.ledger.node(node);
        let peer = self.dispatcher.peers.get(&node);
        let is_own = node == self.dispatcher.own;
        let is_draining = row.is_some_and(Row::is_leaving);
        if !is_own && (row.is_none() || is_draining) {
            return None;
        }
        let status = self.status(node);
        let site = self.site(node);
        let of_seat = |seat: NodeId| match status {
            Some(status) => status.instances.iter().find(|(id, _)| id.node() == seat).copied(),
            None => {
                let row = self.ledger.node(seat).filter(|row| row.profile.role == Role::Engine)?;
                Some((row.instance, Load::of(row)))
            }
        };
        let seat = site.as_ref().map_or(Some(node), |site| Some(site.row.on_device(model)?.seat.unwrap_or(node)));
        let instance = seat.and_then(of_seat);
        let turn = site.filter(|site| !site.row.serves(model)).map(|site| self.swap_prices().price(&site, model));
        let class = match turn {
            Some(None) => Class::Unable,
            _ if peer.is_some_and(|peer| self.now < peer.shunned_until) && !is_own => Class::Shunned,
            _ if is_draining => Class::Draining,
            _ => Class::Willing,
        };
        let candidate = Candidate {
            node,
            model,
            instance,
            is_current: status.is_some(),
            turn: turn.map(Option::unwrap_or_default),
            shares_names,
            overdue: peer.map(|peer| peer.overdue(self.now)).unwrap_or_default(),
        };
        Some((class, candidate))
    }
}
