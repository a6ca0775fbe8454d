//! The pool of an endpoint's message buffers (slots), which are free, posted for receiving, or being sent.

use arrayvec::ArrayVec;

use super::endpoint::{Done, Endpoint, TAKE};
use super::wire::WINDOW;
use crate::{PeerId, Result};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    Free,
    /// Posted as a receive buffer, or holding a received message.
    Receives,
    /// Being sent to this peer.
    Sends(PeerId),
}

/// A completed receive or send.
pub enum Moved {
    /// The message is in `slot`, which the caller must [repost](Slots::repost).
    Came { slot: u32, len: usize },
    /// The outcome of a send to this peer.
    Left(PeerId, std::result::Result<(), String>),
}

pub struct Slots {
    pub endpoint: Endpoint,
    uses: Vec<Use>,
    free: Vec<u32>,
    /// The number of connections whose peers may send.
    connections: usize,
    /// The number of receive slots, and the receive slots that still have to be posted.
    receives: usize,
    waiting: Vec<u32>,
}

impl Slots {
    /// Creates an empty pool, which grows on demand.
    pub fn new(endpoint: Endpoint) -> Self {
        let (uses, free, waiting) = Default::default();
        Self { endpoint, uses, free, connections: 0, receives: 0, waiting }
    }

    /// Takes a free slot, allocating more if necessary.
    fn take(&mut self) -> Result<u32> {
        if self.free.is_empty() {
            self.free.extend(self.endpoint.add_slots()?.rev());
            self.uses.resize(self.endpoint.slots() as usize, Use::Free);
        }
        Ok(self.free.pop().expect("the free list was just refilled"))
    }

    /// Posts receive buffers for one more connection: one per message of its window, plus two for messages that only
    /// return credits.
    pub fn expect(&mut self) -> Result<()> {
        self.connections += 1;
        while self.receives < self.connections * usize::from(WINDOW + 2) {
            let slot = self.take()?;
            self.uses[slot as usize] = Use::Receives;
            self.receives += 1;
            self.waiting.push(slot);
        }
        self.post_waiting()
    }

    /// Removes a connection. Its receive buffers stay posted for the next one.
    pub fn expect_less(&mut self) {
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

    /// Queues a receive slot for reposting after its message has been consumed.
    pub fn give_back(&mut self, slot: u32) {
        self.waiting.push(slot);
    }

    /// Takes a slot for an outgoing message.
    pub fn begin(&mut self) -> Result<u32> {
        self.take()
    }

    /// Sends a filled slot. Returns false if the endpoint's send queue is full.
    pub fn send(&mut self, slot: u32, len: usize, (peer, to): (PeerId, u64)) -> Result<bool> {
        self.uses[slot as usize] = Use::Sends(peer);
        self.endpoint.send(slot, len, to)
    }

    /// Frees a send slot.
    pub fn forget(&mut self, slot: u32) {
        self.uses[slot as usize] = Use::Free;
        self.free.push(slot);
    }

    /// Reposts receive slots and appends new completions. Returns true if more may be available.
    pub fn look(&mut self, moved: &mut Vec<Moved>) -> Result<bool> {
        self.post_waiting()?;
        let mut done = ArrayVec::<Done, TAKE>::new();
        self.endpoint.take(&mut done)?;
        let more = done.is_full();
        for Done { slot, outcome } in done {
            match (self.uses[slot as usize], outcome) {
                (Use::Receives, Ok(len)) => moved.push(Moved::Came { slot, len }),
                (Use::Receives, Err(error)) => {
                    // The message was oversized or aborted. Its sender is unknown, so no connection is closed.
                    tracing::debug!(error, "a libfabric receive failed");
                    self.waiting.push(slot);
                }
                (Use::Sends(peer), outcome) => {
                    self.forget(slot);
                    moved.push(Moved::Left(peer, outcome.map(drop)));
                }
                (Use::Free, _) => {}
            }
        }
        Ok(more)
    }

    /// Returns true if receive slots are waiting to be posted.
    pub fn has_moves(&self) -> bool {
        !self.waiting.is_empty()
    }
}
