//! The pool of an endpoint's message buffers (slots), which are free, posted for receiving, or being sent.

use std::collections::HashSet;

use arrayvec::ArrayVec;

use super::endpoint::{CQ_BATCH, CqEntry, Endpoint};
use super::endpoints::EndpointId;
use super::wire::WINDOW;
use crate::{Error, PeerId, Result};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotState {
    Free,
    /// Posted as a receive buffer, or holding a received message.
    Receiving,
    /// Being sent on this connection, to this entry of the address vector.
    Sending(PeerId, u64),
    /// Its send has failed on EFA, which may report the failure again for each further packet of the message. Such a
    /// report would be taken for the outcome of the buffer's next operation, so the buffer is not used again.
    Abandoned,
}

/// A completed receive or send, or a failure that affects several connections.
pub enum Completion {
    /// A message is in receive buffer `slot`, which the caller must [repost](Slots::repost).
    Received { slot: u32, len: usize },
    /// The outcome of a send to this peer.
    Sent(PeerId, Result<()>),
    /// No further message can be exchanged with this entry of the address vector, or with any if it is `None`.
    Stalled(Option<u64>, Error),
}

pub struct Slots {
    pub id: EndpointId,
    pub endpoint: Endpoint,
    states: Vec<SlotState>,
    free: Vec<u32>,
    /// The number of connections whose peers may send.
    connections: usize,
    /// The number of receive buffers, and the indices of the ones that still have to be posted.
    receives: usize,
    waiting: Vec<u32>,
    /// The entries of the address vector to which a send has failed, if that stalls later sends.
    stalled: HashSet<u64>,
    /// The provider may have lost a message from or to any peer.
    failed: bool,
}

impl Slots {
    /// Creates an empty pool, which grows on demand.
    pub fn new(id: EndpointId, endpoint: Endpoint) -> Self {
        Self {
            id,
            endpoint,
            states: Default::default(),
            free: Default::default(),
            connections: 0,
            receives: 0,
            waiting: Default::default(),
            stalled: Default::default(),
            failed: false,
        }
    }

    /// Returns true if a lost message may hold back all later ones between this endpoint and the one at `address`.
    pub fn is_stalled(&self, address: &[u8]) -> bool {
        self.failed || self.endpoint.known_peer(address).is_some_and(|entry| self.stalled.contains(&entry))
    }

    pub fn has_connections(&self) -> bool {
        self.connections > 0
    }

    /// Takes a free message buffer, allocating more if necessary.
    fn take(&mut self) -> Result<u32> {
        if self.free.is_empty() {
            self.free.extend(self.endpoint.add_slots()?.rev());
            self.states.resize(self.endpoint.slots() as usize, SlotState::Free);
        }
        Ok(self.free.pop().expect("the free list was just refilled"))
    }

    /// Posts receive buffers for one more connection: one per message of its flow-control window, plus two for messages
    /// that only return credits.
    pub fn add_connection(&mut self) -> Result<()> {
        while self.receives < (self.connections + 1) * usize::from(WINDOW + 2) {
            let slot = self.take()?;
            self.states[slot as usize] = SlotState::Receiving;
            self.receives += 1;
            self.waiting.push(slot);
        }
        self.post_waiting()?;
        self.connections += 1;
        Ok(())
    }

    /// Removes a connection. Its receive buffers stay posted for the next one.
    pub fn remove_connection(&mut self) {
        self.connections -= 1;
    }

    fn post_waiting(&mut self) -> Result<()> {
        while let Some(slot) = self.waiting.last() {
            if !self.endpoint.receive(*slot)? {
                break;
            }
            self.waiting.pop();
        }
        Ok(())
    }

    /// Queues a receive buffer for reposting after its message has been consumed.
    pub fn repost(&mut self, slot: u32) {
        self.waiting.push(slot);
    }

    /// Takes a buffer for an outgoing message and returns its index.
    pub fn begin(&mut self) -> Result<u32> {
        self.take()
    }

    /// Sends a filled message buffer. Returns false if the endpoint's send queue is full.
    pub fn send(&mut self, slot: u32, len: usize, (peer, to): (PeerId, u64)) -> Result<bool> {
        self.states[slot as usize] = SlotState::Sending(peer, to);
        self.endpoint.send(slot, len, to)
    }

    /// Returns a send buffer to the free list.
    pub fn release(&mut self, slot: u32) {
        self.states[slot as usize] = SlotState::Free;
        self.free.push(slot);
    }

    /// Reposts receive buffers and appends new completions. Returns true if more completions may be available.
    pub fn poll(&mut self, completions: &mut Vec<Completion>) -> Result<bool> {
        self.post_waiting()?;
        let mut done = ArrayVec::<CqEntry, CQ_BATCH>::new();
        self.endpoint.read_completions(&mut done)?;
        let more = done.is_full();
        for CqEntry { slot, outcome } in done {
            match (self.states[slot as usize], outcome) {
                (SlotState::Receiving, Ok(len)) => completions.push(Completion::Received { slot, len }),
                (SlotState::Receiving, Err(error)) => {
                    // The message was oversized or aborted. Its sender is unknown, so no connection is closed.
                    tracing::debug!(%error, "a libfabric receive failed");
                    self.waiting.push(slot);
                }
                (SlotState::Sending(peer, to), Err(error)) if self.endpoint.info().is_efa() => {
                    self.states[slot as usize] = SlotState::Abandoned;
                    self.stalled.insert(to);
                    completions.push(Completion::Sent(peer, Err(error.clone())));
                    completions.push(Completion::Stalled(Some(to), error));
                }
                (SlotState::Sending(peer, _), outcome) => {
                    self.release(slot);
                    completions.push(Completion::Sent(peer, outcome.map(drop)));
                }
                (SlotState::Free | SlotState::Abandoned, _) => {}
            }
        }
        if let Err(error) = self.endpoint.read_events() {
            if !std::mem::replace(&mut self.failed, true) {
                tracing::warn!(%error, "closing the connections of a libfabric endpoint; new ones get a new endpoint");
            }
            completions.push(Completion::Stalled(None, error));
        }
        Ok(more)
    }

    /// Returns true if receive buffers are waiting to be posted.
    pub fn has_work(&self) -> bool {
        !self.waiting.is_empty()
    }
}
