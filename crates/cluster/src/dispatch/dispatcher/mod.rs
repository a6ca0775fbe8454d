//! The ingress's state machine. This file follows a request through its stages; `placement` chooses its node, and
//! `moves` revisits that choice.

mod interface;
mod moves;
mod peer;
mod placement;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use distkv_error::Problem;
use distkv_kv::rblock::NodeId;
use distkv_schedule::failure::{FinishReason, Rejected, RequestError};
use distkv_schedule::fairness::is_background;
use distkv_schedule::planted::{Bug, planted};
use distkv_schedule::tuning::background::{MAX_QUEUE_WAIT, MAX_STALL};

pub use self::interface::{
    Cluster, DispatchAction, DispatchEvent, DispatchFailure, DispatchJob, DispatchNote, Holder, Loss, MoveCause,
    Payload, RequestId,
};
use self::peer::{RunnerLink, RunnerPeer};
use super::message::{IngressMessage, OfferId, OfferRefusal, OfferReply, RunnerFrame, RunnerOutput, WeightsSource};
use crate::control::cost::Delay;
use crate::control::directory::Directory;
use crate::control::residency_row::ModelId;
use crate::policy::routing::{Router, Ticket};

/// The interval at which deadlines are checked, and waiting requests are priced again.
const TICK: Duration = Duration::from_millis(100);
/// A link that has had no request for this long is closed.
const LINK_IDLE: Duration = Duration::from_secs(10);
/// How long a node is shunned after it has lost a request.
const BACKOFF: Duration = Duration::from_secs(5);
/// The same after a refusal that its next ledger row will explain.
const BRIEF_BACKOFF: Duration = Duration::from_millis(500);

/// One offer of a request.
struct Binding {
    node: NodeId,
    model: ModelId,
    ticket: Ticket,
    /// Set once an engine has accepted the request.
    source: Option<WeightsSource>,
    /// What other requests gain from the load that this one has asked for. It is part of the price of staying.
    credit: Delay,
    since: Duration,
    /// When `source` was set.
    accepted_at: Option<Duration>,
    /// Where the request goes once it has been withdrawn.
    next: Option<NodeId>,
}

enum Wait {
    /// For the client to read.
    Client,
    /// All nodes have refused for a reason that passes, or some are not known yet. The next tick tries again.
    Retry,
}

enum Stage {
    Unplaced(Wait),
    Offered(Binding),
    /// The runner has been asked to give the request back. A request that has started meanwhile stays, unless its client
    /// is slow.
    Withdrawing {
        binding: Binding,
        cause: MoveCause,
        has_started: bool,
    },
    Running(Binding),
}

impl Stage {
    fn binding(&self) -> Option<&Binding> {
        match self {
            Self::Unplaced(_) => None,
            Self::Offered(binding) | Self::Withdrawing { binding, .. } | Self::Running(binding) => Some(binding),
        }
    }

    fn binding_mut(&mut self) -> Option<&mut Binding> {
        match self {
            Self::Unplaced(_) => None,
            Self::Offered(binding) | Self::Withdrawing { binding, .. } | Self::Running(binding) => Some(binding),
        }
    }

    fn has_started(&self) -> bool {
        matches!(self, Self::Running(_) | Self::Withdrawing { has_started: true, .. })
    }
}

struct Request<R> {
    job: DispatchJob<R>,
    arrived: Duration,
    /// The time of its last output, or of its arrival.
    progressed: Duration,
    stage: Stage,
    attempt: u32,
    /// The output that the client has got.
    tokens: Vec<u32>,
    /// See [`RequestOffer::has_place`](super::message::RequestOffer::has_place).
    has_place: bool,
    /// The client has been told that an engine has accepted the request, and that it has started.
    is_accepted: bool,
    is_started: bool,
    /// It has been counted as forwarded, which a move does not repeat.
    is_forwarded: bool,
    /// The client's buffer is full.
    is_held: bool,
    /// How often it has moved in quick succession.
    moves: u32,
    /// The nodes that it has moved away from.
    left: Vec<NodeId>,
    search: placement::Search,
}

/// Call [`handle`](Self::handle) for each event, and then take all [actions](Self::poll_action). `now` is the time since
/// any fixed instant.
pub struct Dispatcher<R: Payload> {
    /// This node, as a [`Holder`] names it.
    own: NodeId,
    directory: Directory,
    router: Router,
    requests: BTreeMap<RequestId, Request<R>>,
    /// The requests in [`Wait::Retry`].
    retries: BTreeSet<RequestId>,
    peers: BTreeMap<NodeId, RunnerPeer>,
    next_tick: Duration,
    /// When a review is due before the next tick, because something has changed.
    next_review: Option<Duration>,
    reviews: moves::Reviews,
    actions: VecDeque<DispatchAction<R>>,
}

impl<R: Payload> Dispatcher<R> {
    pub fn new(directory: Directory) -> Self {
        let own = directory.read().own.node();
        Self {
            own,
            directory,
            router: Router::new(own),
            requests: BTreeMap::new(),
            retries: BTreeSet::new(),
            peers: BTreeMap::new(),
            next_tick: Duration::ZERO,
            next_review: None,
            reviews: Default::default(),
            actions: VecDeque::new(),
        }
    }

    pub fn handle(&mut self, now: Duration, event: DispatchEvent<R>, cluster: &impl Cluster<R>) {
        if self.poll_timeout().is_none() {
            // Ingresses that a burst wakes together must not review together.
            self.next_tick = now + TICK.mul_f64(f64::from((self.own.0 >> 24) as u8) / 256.0);
        }
        match event {
            DispatchEvent::Submit(id, job) => {
                let request = Request {
                    has_place: job.is_further_choice,
                    job,
                    arrived: now,
                    progressed: now,
                    stage: Stage::Unplaced(Wait::Retry),
                    attempt: 0,
                    tokens: Vec::new(),
                    is_accepted: false,
                    is_started: false,
                    is_forwarded: false,
                    is_held: false,
                    moves: 0,
                    left: Vec::new(),
                    search: Default::default(),
                };
                self.requests.insert(id, request);
                self.place(now, id, None, cluster);
            }
            DispatchEvent::Cancel(id, reason) => self.cancel(now, id, reason),
            DispatchEvent::Full(id) => {
                self.requests.entry(id).and_modify(|request| request.is_held = true);
                self.withdraw(now, id, MoveCause::SlowClient);
            }
            DispatchEvent::Drained(id) => {
                self.requests.entry(id).and_modify(|request| request.is_held = false);
                if self.requests.get(&id).is_some_and(|request| matches!(request.stage, Stage::Unplaced(Wait::Client)))
                {
                    self.place(now, id, None, cluster);
                }
            }
            DispatchEvent::Frame(node, frame) => self.receive(now, node, frame, cluster),
            DispatchEvent::Closed(node, loss) => self.lose(now, node, &loss, cluster),
            DispatchEvent::Timeout => self.timeout(now, cluster),
        }
    }

    pub fn poll_action(&mut self) -> Option<DispatchAction<R>> {
        self.actions.pop_front()
    }

    /// When [`DispatchEvent::Timeout`] is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let has_work = !self.requests.is_empty() || self.peers.values().any(|peer| peer.link.is_some());
        has_work.then(|| self.next_review.map_or(self.next_tick, |review| review.min(self.next_tick)))
    }

    /// The offer of a request that the dispatcher listens to, and its node.
    pub fn offer_of(&self, id: RequestId) -> Option<(NodeId, OfferId)> {
        let request = self.requests.get(&id)?;
        Some((request.stage.binding()?.node, OfferId { request: id, attempt: request.attempt }))
    }

    /// The number of requests that have not ended.
    pub fn requests(&self) -> usize {
        self.requests.len()
    }

    /// The number of requests that wait for their clients to read.
    pub fn held(&self) -> usize {
        self.requests.values().filter(|request| request.is_held).count()
    }

    /// Checks that each request is at one node at most, and that something will end each wait.
    pub fn check(&self) -> Result<(), Problem> {
        for (id, request) in &self.requests {
            let node = request.stage.binding().map(|binding| binding.node);
            let listing = Vec::from_iter(self.peers.iter().filter(|(_, peer)| peer.requests.contains(id)));
            let is_whole = match (&request.stage, &listing[..]) {
                (Stage::Unplaced(Wait::Client), []) => request.is_held,
                (Stage::Unplaced(Wait::Retry), []) => self.retries.contains(id),
                (stage, [(at, peer)]) => {
                    let is_watched = **at == self.own || peer.link.is_some();
                    let is_movable = peer.unstarted.contains_key(id) != stage.has_started();
                    let is_leaving = matches!(stage, Stage::Withdrawing { cause: MoveCause::SlowClient, .. });
                    node == Some(**at) && is_watched && is_movable && (is_leaving || !request.is_held)
                }
                _ => false,
            };
            if !is_whole {
                return Err(Problem(format!("the dispatcher's records of request {id} disagree")));
            }
        }
        let listed = self.peers.values().flat_map(|peer| peer.requests.iter().chain(peer.unstarted.keys()));
        match listed.chain(&self.retries).find(|id| !self.requests.contains_key(id)) {
            Some(id) => Err(Problem(format!("the dispatcher still lists request {id}"))),
            None => Ok(()),
        }
    }

    // ---- links ------------------------------------------------------------------------

    fn send(&mut self, now: Duration, node: NodeId, message: IngressMessage<R>, bytes: usize) {
        if node != self.own {
            let peer = self.peers.entry(node).or_default();
            peer.link.get_or_insert_with(|| RunnerLink::new(now)).sent(
                now,
                bytes,
                peer.requests.is_empty() && !peer.is_probed,
            );
        }
        self.actions.push_back(DispatchAction::Send(node, message));
    }

    fn receive(&mut self, now: Duration, node: NodeId, frame: RunnerFrame<R::Detail>, cluster: &impl Cluster<R>) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if let Some(link) = &mut peer.link {
            link.heard(now, frame.received);
        }
        if let Some(status) = frame.status {
            peer.status = Some((now, *status));
            self.next_review = if std::mem::take(&mut peer.is_probed) { Some(now) } else { self.next_review };
        }
        for (offer, reply) in frame.replies {
            let is_current = self.offer_of(offer.request) == Some((node, offer));
            if is_current && let Err(violation) = self.apply(now, offer.request, reply, cluster) {
                self.actions.push_back(DispatchAction::Disconnect(node));
                return self.lose(now, node, &Loss::Garbage(violation), cluster);
            }
        }
    }

    /// The link to `node` has ended, and all of its requests look for other runners, the oldest first.
    fn lose(&mut self, now: Duration, node: NodeId, loss: &Loss, cluster: &impl Cluster<R>) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.link = None;
        peer.status = None;
        if std::mem::take(&mut peer.is_probed) || !peer.requests.is_empty() {
            peer.shunned_until = now + BACKOFF;
        }
        let requests = Vec::from_iter(peer.requests.iter().copied());
        requests.iter().for_each(|id| self.fail_at_runner(now, *id, DispatchFailure::Lost(loss.clone())));
        requests.into_iter().for_each(|id| self.place(now, id, None, cluster));
    }

    fn timeout(&mut self, now: Duration, cluster: &impl Cluster<R>) {
        let is_tick = now >= self.next_tick;
        if is_tick {
            self.check_links(now, cluster);
            self.next_tick = now + TICK;
            self.end_starved(now);
            std::mem::take(&mut self.retries).into_iter().for_each(|id| self.place(now, id, None, cluster));
        }
        if self.next_review.take_if(|review| *review <= now).is_some() || is_tick {
            self.review(now, cluster);
        }
    }

    /// Interactive requests may never leave a background request any time.
    fn end_starved(&mut self, now: Duration) {
        let is_starved = |(_, request): &(&RequestId, &Request<R>)| {
            let limit = if request.is_started { MAX_STALL } else { MAX_QUEUE_WAIT };
            is_background(request.job.tenant) && !request.is_held && now >= request.progressed + limit
        };
        for id in Vec::from_iter(self.requests.iter().filter(is_starved).map(|(id, _)| *id)) {
            self.cancel(now, id, FinishReason::Abort);
            self.actions.push_back(DispatchAction::Fail(id, DispatchFailure::Starved));
        }
    }

    fn check_links(&mut self, now: Duration, cluster: &impl Cluster<R>) {
        let pause = now - self.next_tick;
        let mut ended = Vec::new();
        for (node, peer) in &mut self.peers {
            peer.full.retain(|_, (until, _)| now < *until);
            let Some(link) = &mut peer.link else { continue };
            if pause > TICK {
                link.excuse(pause);
            } else if peer.requests.is_empty() && !peer.is_probed {
                ended.extend((now > link.heard + LINK_IDLE).then_some((*node, Loss::Silent)));
            } else if link.is_silent(now) {
                ended.push((*node, Loss::Silent));
            } else if self.directory.read().ledger.node(*node).is_none() {
                ended.push((*node, Loss::Down));
            }
        }
        for (node, loss) in ended {
            self.actions.push_back(DispatchAction::Disconnect(node));
            self.lose(now, node, &loss, cluster);
        }
        self.peers.retain(|_, peer| !peer.is_blank(now));
    }

    // ---- replies ----------------------------------------------------------------------

    /// Fails if the runner has violated the protocol.
    fn apply(
        &mut self,
        now: Duration,
        id: RequestId,
        reply: OfferReply<R::Detail>,
        cluster: &impl Cluster<R>,
    ) -> Result<(), &'static str> {
        let request = self.requests.get_mut(&id).expect("the reply is to a current offer");
        let is_queued = request.stage.binding().is_some_and(|binding| binding.source.is_some());
        let failure = match reply {
            OfferReply::Waiting if !is_queued => {
                request.has_place = true;
                request.search.queued();
                self.review_soon(now);
                return Ok(());
            }
            OfferReply::Accepted(source) => return self.accepted(now, id, *source),
            OfferReply::Output { output: RunnerOutput::Failed(error), .. } if is_queued => {
                DispatchFailure::Failed(error)
            }
            OfferReply::Output { position, output } if is_queued && position as usize == request.tokens.len() => {
                return self.output(now, id, output);
            }
            OfferReply::Withdrawn => {
                let Stage::Withdrawing { cause, .. } = request.stage else { return Err("a request was dropped") };
                let Binding { node, next, .. } = self.unbind(id).expect("the request has an offer");
                self.actions.push_back(DispatchAction::Note(id, DispatchNote::Withdrawn(node, cause)));
                self.place(now, id, next.filter(|_| cause != MoveCause::SlowClient), cluster);
                return Ok(());
            }
            OfferReply::Refused(refusal @ OfferRefusal::LoadFailed(_)) if !is_queued => {
                // Another node may have intact files. But if this node has unloaded its model in vain, no other should.
                let node = request.stage.binding().map(|binding| binding.node).filter(|node| *node != self.own);
                let of_peer = |node| Some(self.peers.get(&node)?.status.as_ref()?.1.instances.len());
                request.search.is_hopeless |=
                    node.map_or_else(|| Some(cluster.status().instances.len()), of_peer).unwrap_or(0) == 0;
                DispatchFailure::Refused(refusal)
            }
            OfferReply::Refused(refusal) if !is_queued => DispatchFailure::Refused(refusal),
            OfferReply::Leaving(cause) => DispatchFailure::Leaving(cause),
            OfferReply::Exhausted if is_queued => DispatchFailure::Exhausted,
            _ => return Err("a reply is out of sequence"),
        };
        self.fail_at_runner(now, id, failure);
        self.place(now, id, None, cluster);
        Ok(())
    }

    fn accepted(&mut self, now: Duration, id: RequestId, source: WeightsSource) -> Result<(), &'static str> {
        let request = self.requests.get_mut(&id).expect("the reply is to a current offer");
        let binding = request.stage.binding_mut().expect("the request has an offer");
        let earlier = request.job.pin.or(binding.source);
        if earlier.is_some_and(|earlier| (earlier.weights, earlier.adapter) != (source.weights, source.adapter)) {
            return Err("other weights have accepted a request");
        }
        request.job.pin = (request.job.pin.is_some() || request.job.pins_early).then_some(source);
        if binding.source.replace(source).is_some() {
            return Ok(());
        }
        binding.accepted_at = Some(now);
        self.router.accepted(binding.ticket);
        if binding.node != self.own && !std::mem::replace(&mut request.is_forwarded, true) {
            self.actions.push_back(DispatchAction::Note(id, DispatchNote::Forwarded(binding.node)));
        }
        self.actions.extend((!request.is_accepted).then_some(DispatchAction::Accepted(id, source)));
        request.has_place = true;
        request.is_accepted = true;
        request.search.accepted();
        if request.moves > 0 {
            // The runner's status now includes this request, so the next move can be priced.
            self.next_review = Some(now);
        }
        Ok(())
    }

    fn output(&mut self, now: Duration, id: RequestId, output: RunnerOutput<R::Detail>) -> Result<(), &'static str> {
        let request = self.requests.get_mut(&id).expect("the reply is to a current offer");
        let has_started = request.stage.has_started();
        let is_complete = request.tokens.len() >= request.job.max_tokens;
        request.progressed = now;
        match &output {
            RunnerOutput::Started { .. } if !has_started => {
                request.stage = match std::mem::replace(&mut request.stage, Stage::Unplaced(Wait::Retry)) {
                    Stage::Withdrawing { binding, cause: cause @ MoveCause::SlowClient, .. } => {
                        Stage::Withdrawing { binding, cause, has_started: true }
                    }
                    Stage::Offered(binding) | Stage::Withdrawing { binding, .. } => Stage::Running(binding),
                    stage => stage,
                };
                let peer = request.stage.binding().and_then(|binding| self.peers.get_mut(&binding.node));
                if let Some(peer) = peer {
                    peer.unstarted.remove(&id);
                    peer.started(now);
                }
                if std::mem::replace(&mut request.is_started, true) {
                    return Ok(());
                }
            }
            RunnerOutput::Token { id: token, .. }
                if has_started && !is_complete && request.job.request.allows(&output) =>
            {
                request.tokens.push(*token);
                if request.job.pin.is_none() && !planted(Bug::NoPin) {
                    request.job.pin = request.stage.binding().and_then(|binding| binding.source);
                }
                request.search.progressed(request.stage.binding().map(|binding| binding.node));
            }
            RunnerOutput::Detail(_) if request.job.request.allows(&output) => {}
            RunnerOutput::Finished(reason) if has_started && (is_complete || *reason != FinishReason::Length) => {
                self.unbind(id);
                self.requests.remove(&id);
                self.review_soon(now);
            }
            _ => return Err("an output is out of sequence or invalid"),
        }
        self.actions.push_back(DispatchAction::Deliver(id, output));
        Ok(())
    }

    /// The request's current offer has ended without success. It is to be [placed](Self::place) next, if it still exists.
    fn fail_at_runner(&mut self, now: Duration, id: RequestId, failure: DispatchFailure) {
        let Binding { node, model, source, accepted_at, .. } = self.unbind(id).expect("the request has an offer");
        let request = self.requests.get_mut(&id).expect("the request exists");
        let is_local = node == self.own;
        // An error of the node's own engine or link is final, so a request that breaks engines does not go round the cluster.
        let is_final = match &failure {
            DispatchFailure::Failed(error) => {
                let lacks_memory = failure.is_memory_away() || matches!(error, RequestError::MemoryLost(_));
                is_local && !lacks_memory || !error.may_retry()
            }
            DispatchFailure::Lost(_) => is_local,
            _ => false,
        };
        if is_final {
            return self.give_up(id, failure);
        }
        let peer = self.peers.entry(node).or_default();
        if failure.is_lack_of_memory() {
            peer.forget_lateness();
        }
        match &failure {
            DispatchFailure::Refused(
                full @ (OfferRefusal::LoadQueueFull | OfferRefusal::Engine(Rejected::Overloaded { .. })),
            ) => {
                peer.full.extend((!is_local).then(|| ((model, request.job.tenant), (now + TICK, full.clone()))));
            }
            DispatchFailure::Refused(OfferRefusal::NotReady(_)) => {
                peer.shunned_until = peer.shunned_until.max(now + BRIEF_BACKOFF)
            }
            DispatchFailure::Refused(OfferRefusal::Engine(Rejected::Draining))
            | DispatchFailure::Leaving(_)
            | DispatchFailure::Failed(_) => {
                let is_blameless = failure.is_lack_of_memory() || failure.is_memory_away();
                peer.shunned_until = if is_blameless { peer.shunned_until } else { now + BACKOFF };
            }
            _ => {}
        }
        let note = match source {
            Some(_) => DispatchNote::Interrupted(node, failure.clone(), request.tokens.len()),
            None => DispatchNote::Declined(node, failure.clone()),
        };
        self.actions.extend((!is_local).then_some(DispatchAction::Note(id, note)));
        request.is_forwarded &= source.is_none();
        request.search.failed(node, failure, accepted_at.map(|at| now - at));
    }

    // ---- the end of an offer ----------------------------------------------------------

    /// Takes a request off its node.
    fn unbind(&mut self, id: RequestId) -> Option<Binding> {
        let binding = match std::mem::replace(&mut self.requests.get_mut(&id)?.stage, Stage::Unplaced(Wait::Retry)) {
            Stage::Unplaced(_) => return None,
            Stage::Offered(binding) | Stage::Withdrawing { binding, .. } | Stage::Running(binding) => binding,
        };
        let peer = self.peers.get_mut(&binding.node).expect("a node with requests is known");
        peer.requests.remove(&id);
        match peer.unstarted.remove(&id) {
            Some(_) => self.router.forget(binding.ticket),
            None => {
                peer.forget_lateness();
                self.router.finished(binding.ticket);
            }
        }
        Some(binding)
    }

    fn withdraw(&mut self, now: Duration, id: RequestId, cause: MoveCause) {
        let Some((node, offer)) = self.offer_of(id) else { return };
        let stage = &mut self.requests.get_mut(&id).expect("the request has an offer").stage;
        if matches!(stage, Stage::Withdrawing { cause: MoveCause::SlowClient, .. }) {
            return;
        }
        let has_started = stage.has_started();
        *stage = match std::mem::replace(stage, Stage::Unplaced(Wait::Retry)) {
            Stage::Offered(binding) | Stage::Withdrawing { binding, .. } | Stage::Running(binding) => {
                Stage::Withdrawing { binding, cause, has_started }
            }
            unplaced => unplaced,
        };
        self.send(now, node, IngressMessage::Withdraw { id: offer, is_forced: cause == MoveCause::SlowClient }, 0);
    }

    fn cancel(&mut self, now: Duration, id: RequestId, reason: FinishReason) {
        if let Some((node, offer)) = self.offer_of(id) {
            // A client that gives up says as much about the node as a move does.
            self.peers.entry(node).and_modify(|peer| {
                peer.remember_lateness(now);
                peer.full.clear();
            });
            self.unbind(id);
            self.send(now, node, IngressMessage::Cancel { id: offer, reason }, 0);
        }
        self.requests.remove(&id);
        self.retries.remove(&id);
    }

    /// Ends a request that is at no node.
    fn give_up(&mut self, id: RequestId, mut failure: DispatchFailure) {
        let request = self.requests.remove(&id).expect("the request exists");
        if failure.is_lack_of_memory() && !request.tokens.is_empty() {
            if request.search.has_exhausted_all() {
                return self
                    .actions
                    .push_back(DispatchAction::Deliver(id, RunnerOutput::Finished(FinishReason::Length)));
            }
            failure = DispatchFailure::Failed(RequestError::memory_lost());
        }
        let was_interrupted = request.search.was_interrupted() || !request.tokens.is_empty();
        self.actions.extend(was_interrupted.then_some(DispatchAction::Note(id, DispatchNote::Abandoned)));
        self.actions.push_back(DispatchAction::Fail(id, failure));
    }
}
