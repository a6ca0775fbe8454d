//! The members that are up: the nodes that [SWIM](super::swim) has found, and their further [seats](SeatOf).
//!
//! A further seat shares its node's process, so it neither probes nor gossips. It is up from its first row until its node
//! goes down. Its node spreads its row, and [relays](Relay) to it what the node learns.

use core::net::SocketAddr;
use std::collections::BTreeMap;

use distkv_kv::rblock::NodeId;

use super::residency_row::{MAX_SEATS, SeatOf};
use super::row::Row;
use super::swim::{Change, Member};

/// What a node tells its further seats, or such a seat its node. None may be lost or reordered.
#[derive(Clone, Debug, PartialEq)]
pub enum Relay {
    Change(Change),
    Row(Box<Row>),
}

/// False if `row` differs from the `known` one only in the demand for its node's models. Those figures decay for minutes
/// after a request, and only nodes read them.
pub(super) fn concerns_seats(row: &Row, known: &Row) -> bool {
    let without_demand = |mut row: Row| {
        let residents = row.residency.iter_mut().flat_map(|row| &mut row.residents);
        residents.for_each(|it| (it.left_ms, it.hourly_requests, it.occupancy) = (0, 0, 0));
        row
    };
    row.residency == known.residency
        || row.stamp.incarnation != known.stamp.incarnation
        || without_demand(row.clone()) != without_demand(Row { stamp: row.stamp, ..known.clone() })
}

#[derive(Default)]
pub(super) struct Members {
    up: BTreeMap<NodeId, Member>,
    /// The node of each further seat among those.
    seats: BTreeMap<NodeId, NodeId>,
}

impl Members {
    /// Without this member itself.
    pub fn up(&self) -> &BTreeMap<NodeId, Member> {
        &self.up
    }

    pub fn seats_of(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.seats.iter().filter(move |(_, of)| **of == node).map(|(seat, _)| *seat)
    }

    /// Returns false if it was up already.
    pub fn add_node(&mut self, node: &Member) -> bool {
        self.up.insert(node.node, node.clone()).as_ref() != Some(node)
    }

    /// Adds the seat that has published `row`, if it is a new one of a node that is up. Returns whether it did.
    pub fn add_seat(&mut self, row: &Row, me: &Member) -> bool {
        let (seat, Some(SeatOf { node, port })) = (row.node(), row.seat_of) else { return false };
        let is_new = seat != me.node && !self.up.contains_key(&seat);
        let of = if node == me.node { Some(me) } else { self.up.get(&node) };
        let Some(of) =
            of.filter(|_| is_new && !self.seats.contains_key(&node) && self.seats_of(node).count() < MAX_SEATS)
        else {
            return false;
        };
        let member =
            Member { address: SocketAddr::new(of.address.ip(), port), node: seat, incarnation: of.incarnation };
        self.up.insert(seat, member);
        self.seats.insert(seat, node);
        true
    }

    /// Removes a node with its seats, and returns them all.
    pub fn remove(&mut self, node: NodeId) -> Vec<NodeId> {
        let seats = self.seats.extract_if(.., |_, of| *of == node).map(|(seat, _)| seat);
        let removed = Vec::from_iter(seats.chain([node]));
        removed.iter().for_each(|member| _ = self.up.remove(member));
        removed
    }
}
