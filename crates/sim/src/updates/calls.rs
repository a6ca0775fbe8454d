//! Calls between simulated nodes. As on real nodes, each has a connection of its own and a deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distkv_kv::rblock::NodeId;

use crate::instance::{SimAction, SimPayload, slot_of_node};
use crate::network::{Arrival, Port};

/// Marks the connection attempts of calls.
const CALL_ASK: u64 = 1 << 60;
const PATIENCE: Duration = Duration::from_secs(5);

pub enum Event<P> {
    /// A request, which is to be [answered](Calls::answer) on this connection.
    Request(u64, Vec<u8>),
    /// The end of the call with this purpose, and its reply if it has got one.
    Ended(P, Option<Vec<u8>>),
}

struct Pending<P> {
    purpose: P,
    request: Vec<u8>,
    conn: Option<u64>,
    deadline: Duration,
}

/// `P` says what a call is for.
pub struct Calls<P> {
    /// By the ids of their connection attempts.
    pending: BTreeMap<u64, Pending<P>>,
    accepted: BTreeSet<u64>,
    last_ask: u64,
    pub actions: Vec<SimAction>,
}

impl<P> Calls<P> {
    pub fn new(own: NodeId) -> Self {
        // The reply to an attempt may reach the next process at this address.
        let last_ask = CALL_ASK | (own.0 & 0xffff) << 32;
        Self { pending: BTreeMap::new(), accepted: BTreeSet::new(), last_ask, actions: Vec::new() }
    }

    pub fn takes(&self, arrival: &Arrival<SimPayload>) -> bool {
        match arrival {
            Arrival::Connected { ask, .. } | Arrival::ConnectFailed { ask } => ask & CALL_ASK != 0,
            Arrival::Accepted { port, .. } => *port == Port::Updates,
            Arrival::Message { message, .. } => matches!(message, SimPayload::Call(_)),
            Arrival::Closed { conn } => self.accepted.contains(conn) || self.ask_of(*conn).is_some(),
            Arrival::Datagram { .. } => false,
        }
    }

    pub fn call(&mut self, now: Duration, to: NodeId, request: Vec<u8>, purpose: P) {
        self.last_ask += 1;
        self.pending.insert(self.last_ask, Pending { purpose, request, conn: None, deadline: now + PATIENCE });
        self.actions.push(SimAction::Dial { to: Some(slot_of_node(to)), port: Port::Updates, ask: self.last_ask });
    }

    /// Without a `reply`, the caller sees its connection close.
    pub fn answer(&mut self, conn: u64, reply: Option<Vec<u8>>) {
        self.accepted.remove(&conn);
        reply.into_iter().for_each(|reply| self.send(conn, reply));
        self.actions.push(SimAction::Close { conn });
    }

    pub fn arrived(&mut self, arrival: Arrival<SimPayload>) -> Option<Event<P>> {
        match arrival {
            Arrival::Connected { conn, ask } => {
                let request = self.pending.get_mut(&ask).map(|call| (call.conn = Some(conn), call.request.clone()).1);
                match request {
                    Some(request) => self.send(conn, request),
                    None => self.actions.push(SimAction::Close { conn }),
                }
                None
            }
            Arrival::ConnectFailed { ask } => self.end(ask, None),
            Arrival::Accepted { conn, .. } => {
                self.accepted.insert(conn);
                None
            }
            Arrival::Message { conn, message: SimPayload::Call(bytes) } => match self.ask_of(conn) {
                Some(ask) => self.end(ask, Some(bytes)),
                None => Some(Event::Request(conn, bytes)),
            },
            Arrival::Closed { conn } => {
                self.accepted.remove(&conn);
                self.end(self.ask_of(conn)?, None)
            }
            Arrival::Message { .. } | Arrival::Datagram { .. } => unreachable!("calls take only their own arrivals"),
        }
    }

    /// Ends a call whose deadline has passed, if there is one.
    pub fn expire(&mut self, now: Duration) -> Option<Event<P>> {
        self.end(*self.pending.iter().find(|(_, call)| call.deadline <= now)?.0, None)
    }

    fn ask_of(&self, conn: u64) -> Option<u64> {
        self.pending.iter().find(|(_, call)| call.conn == Some(conn)).map(|(ask, _)| *ask)
    }

    fn end(&mut self, ask: u64, reply: Option<Vec<u8>>) -> Option<Event<P>> {
        let Pending { purpose, conn, .. } = self.pending.remove(&ask)?;
        self.actions.extend(conn.map(|conn| SimAction::Close { conn }));
        Some(Event::Ended(purpose, reply))
    }

    fn send(&mut self, conn: u64, bytes: Vec<u8>) {
        self.actions.push(SimAction::Send { conn, bytes: 0, since: None, payload: SimPayload::Call(bytes) });
    }
}
