//! Late binding: a request that has not started moves if it would cause less delay at another node.
//!
//! A request keeps its place in the order of arrival, so the queues of all instances together act as one. Taking any
//! request out of a queue saves about as much delay as its last request has, summed over the request and those behind it.
//! The price of staying is therefore that of a new request there, and the oldest request is the one that moves.
//!
//! All ingresses see an idle instance in the same outdated row, and would all move their requests there. A dispatcher
//! therefore probes the instance first, and decides again with its reply. Pricing takes time, so a review looks at a few
//! requests and moves one at most. The acceptance of that one starts the next review.

use std::time::Duration;

use distkv_kv::rblock::NodeId;
use distkv_schedule::fairness::is_background;
use distkv_schedule::tuning::moves::SETTLED;

use super::peer::NEVER_DUE;
use super::placement::Class;
use super::{Cluster, Dispatcher, MoveCause, Payload, Request, RequestId, Stage};
use crate::dispatch::message::IngressMessage;
use crate::policy::routing::{Candidate, Stay, least_gain};

/// The least time between a review and one that the end of a request starts.
const REVIEW_INTERVAL: Duration = Duration::from_millis(5);
/// A request moves only to a node whose status is at most this old.
const FRESH: Duration = Duration::from_millis(10);
/// The nodes whose requests one review looks at.
const NODES_PER_REVIEW: usize = 3;

#[derive(Default)]
pub(super) struct Reviews {
    last: Duration,
    /// The node with which the next review begins. One that has just given up a request stays first.
    next_node: u64,
}

impl<R: Payload> Dispatcher<R> {
    pub(super) fn review_soon(&mut self, now: Duration) {
        if self.next_review.is_none() && self.peers.values().any(|peer| !peer.unstarted.is_empty()) {
            self.next_review = Some(now.max(self.reviews.last + REVIEW_INTERVAL));
        }
    }

    pub(super) fn review(&mut self, now: Duration, cluster: &impl Cluster<R>) {
        self.reviews.last = now;
        let first = NodeId(self.reviews.next_node);
        let later = self.peers.range(first..);
        let earlier = self.peers.range(..first);
        let nodes = later.chain(earlier).filter(|(_, peer)| !peer.unstarted.is_empty()).map(|(node, _)| *node);
        for node in Vec::from_iter(nodes.take(NODES_PER_REVIEW)) {
            self.reviews.next_node = node.0.wrapping_add(1);
            for id in self.select_for_review(node) {
                if let Some((next, cause)) = self.better_node(now, id, cluster) {
                    self.reviews.next_node = node.0;
                    return self.move_or_probe(now, id, node, next, cause);
                }
                if !is_background(self.requests[&id].job.tenant) {
                    self.peers.entry(node).and_modify(|peer| peer.cursor = peer.cursor.max(id + 1));
                }
            }
        }
    }

    fn move_or_probe(&mut self, now: Duration, id: RequestId, node: NodeId, next: NodeId, cause: MoveCause) {
        let peer = self.peers.entry(next).or_default();
        if next != self.own && peer.status.as_ref().is_none_or(|(at, _)| now > *at + FRESH) {
            self.send(now, next, IngressMessage::Probe, 0);
            self.peers.entry(next).and_modify(|peer| peer.is_probed = true);
            return;
        }
        let request = self.requests.get_mut(&id).expect("the request exists");
        request.moves = request.recent_moves(now) + 1;
        request.left.extend(Some(node).filter(|node| !request.left.contains(node)));
        if let Some(binding) = request.stage.binding_mut() {
            binding.next = Some(next);
        }
        self.peers.entry(node).and_modify(|peer| peer.remember_lateness(now));
        self.withdraw(now, id, cause);
    }

    /// The oldest request at `node`, and one more in turn, because the oldest may be held by its prefix or its model.
    /// Background requests do not count, but the newest of them comes last.
    fn select_for_review(&mut self, node: NodeId) -> Vec<RequestId> {
        let peer = self.peers.get_mut(&node).expect("the node has requests");
        let is_offered = |id: &RequestId| matches!(self.requests[id].stage, Stage::Offered(_));
        let of_kind = |is_background: bool, first| {
            let all = peer.unstarted.range(first..).filter(move |(_, due)| (**due == NEVER_DUE) == is_background);
            all.map(|(id, _)| *id).filter(is_offered)
        };
        let background = of_kind(true, 0).next_back();
        let Some(oldest) = of_kind(false, 0).next() else { return Vec::from_iter(background) };
        let next = of_kind(false, peer.cursor.max(oldest + 1)).next();
        peer.cursor = if next.is_some() { peer.cursor } else { 0 };
        [oldest].into_iter().chain(next).chain(background).collect()
    }

    fn better_node(&self, now: Duration, id: RequestId, cluster: &impl Cluster<R>) -> Option<(NodeId, MoveCause)> {
        let request = &self.requests[&id];
        let binding = request.stage.binding()?;
        let (candidates, _) = self.candidates(now, request, cluster);
        let is_probed = |node| self.peers.get(&node).is_some_and(|peer| peer.is_probed);
        let is_option =
            |(class, it): (Class, Candidate)| Some(it).filter(|it| class == Class::Willing && !is_probed(it.node));
        let (own, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|(_, it)| it.node == binding.node);
        let mut candidates = Vec::from_iter(others.into_iter().filter_map(is_option));
        if candidates.is_empty() {
            return None;
        }
        let (_, mut stay) = own.into_iter().next()?;
        // An instance that is about to be unloaded still runs the requests that it has.
        stay.turn.take_if(|_| binding.source.is_some());
        let cause = if stay.turn.is_some() { MoveCause::Load } else { MoveCause::Queue };
        candidates.push(stay);
        let demand = request.demand(cluster);
        let stay = Stay { ticket: binding.ticket, credit: binding.credit, moves: request.recent_moves(now) };
        let better = self.router.better_than_staying(&self.directory.read(), now, &demand, &candidates, stay)?;
        Some((candidates[better].node, cause))
    }
}

impl<R> Request<R> {
    fn recent_moves(&self, now: Duration) -> u32 {
        let stayed = self.stage.binding().map_or(0.0, |binding| (now - binding.since).as_nanos() as f64);
        if stayed < SETTLED * least_gain(self.moves) { self.moves } else { 0 }
    }
}
