//! The pool of an endpoint's message buffers (slots), which are free, posted for receiving, or being sent.

use arrayvec::ArrayVec;

use super::endpoint::{CQ_BATCH, CqEntry, Endpoint};
use super::wire::WINDOW;
use crate::{PeerId, Result};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotState {
    Free,
    /// Posted as a receive buffer, or holding a received message.
    Receiving,
    /// Being sent to this peer.
    Sending(PeerId),
}

/// A completed receive or send.
pub enum Completion {
    /// A message is in receive buffer `slot`, which the caller must [repost](Slots::repost).
    Received { slot: u32, len: usize },
    /// The outcome of a send to this peer.
    Sent(PeerId, Result<()>),
}

pub struct Slots {
    pub endpoint: Endpoint,
    states: Vec<SlotState>,
    free: Vec<u32>,
    /// The number of connections whose peers may send.
    connections: usize,
    /// The number of receive buffers, and the indices of the ones that still have to be posted.
    receives: usize,
    waiting: Vec<u32>,
}

impl Slots {
    /// Creates an empty pool, which grows on demand.
    pub fn new(endpoint: Endpoint) -> Self {
        let (states, free, waiting) = Default::default();
        Self { endpoint, states, free, connections: 0, receives: 0, waiting }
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
        self.connections += 1;
        while self.receives < self.connections * usize::from(WINDOW + 2) {
            let slot = self.take()?;
            self.states[slot as usize] = SlotState::Receiving;
            self.receives += 1;
            self.waiting.push(slot);
        }
        self.post_waiting()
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
        self.states[slot as usize] = SlotState::Sending(peer);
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
                (SlotState::Sending(peer), outcome) => {
                    self.release(slot);
                    completions.push(Completion::Sent(peer, outcome.map(drop)));
                }
                (SlotState::Free, _) => {}
            }
        }
        Ok(more)
    }

    /// Returns true if receive buffers are waiting to be posted.
    pub fn has_work(&self) -> bool {
        !self.waiting.is_empty()
    }
}
