//! The send queue of a connection: frames in the order posted.
//!
//! A message's bytes are copied; a write keeps a reference to its source. The transport decides how frames are sent,
//! and [`drain_into`](Queue::drain_into) copies them into its next send buffer.

use std::collections::VecDeque;
use std::collections::vec_deque::Iter;
use std::io;
use std::sync::Arc;

use crate::Memory;
use crate::frame::{MESSAGE_HEADER, WRITE_HEADER, message_header};

pub(crate) enum Item {
    /// An encoded message, or the part of it that is not sent yet.
    Bytes(Vec<u8>),
    Write(Outgoing),
}

/// A queued write.
pub(crate) struct Outgoing {
    pub header: [u8; WRITE_HEADER],
    pub memory: Arc<Memory>,
    pub offset: usize,
    pub len: usize,
}

pub(crate) struct Queued {
    pub item: Item,
    /// Bytes already sent, including a write's header.
    pub sent: usize,
}

impl Queued {
    /// Bytes not sent yet.
    pub fn remaining(&self) -> usize {
        self.size() - self.sent
    }

    /// Size on the wire in bytes.
    fn size(&self) -> usize {
        match &self.item {
            Item::Bytes(bytes) => bytes.len(),
            Item::Write(write) => WRITE_HEADER + write.len,
        }
    }
}

/// A send buffer that frames are copied into.
pub(crate) trait SendBuffer {
    /// Remaining capacity in bytes.
    fn remaining(&self) -> usize;

    /// Appends as much of `bytes` as fits. Returns the number of bytes copied.
    fn append(&mut self, bytes: &[u8]) -> usize;

    /// Appends as much of a region's range as fits. Returns the number of bytes copied.
    fn append_region(&mut self, memory: &Memory, offset: usize, len: usize) -> io::Result<usize>;
}

#[derive(Default)]
pub(crate) struct Queue {
    items: VecDeque<Queued>,
    /// Bytes that count toward the queue limit: whole messages and the headers of writes.
    bytes: usize,
    writes: usize,
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn writes(&self) -> usize {
        self.writes
    }

    /// Iterates in send order.
    pub fn iter(&self) -> Iter<'_, Queued> {
        self.items.iter()
    }

    fn push_bytes(&mut self, bytes: Vec<u8>) {
        self.bytes += bytes.len();
        self.items.push_back(Queued { item: Item::Bytes(bytes), sent: 0 });
    }

    /// Queues a message of which `sent` bytes, counting the header, are already sent.
    pub fn push_message(&mut self, payload: &[u8], sent: usize) {
        let header = message_header(payload.len());
        let mut bytes = Vec::with_capacity(MESSAGE_HEADER + payload.len() - sent);
        bytes.extend(&header[sent.min(MESSAGE_HEADER)..]);
        bytes.extend(&payload[sent.saturating_sub(MESSAGE_HEADER)..]);
        self.push_bytes(bytes);
    }

    /// Queues a write of which `sent` bytes, counting the header, are already sent.
    pub fn push_write(&mut self, write: Outgoing, sent: usize) {
        self.bytes += WRITE_HEADER;
        self.writes += 1;
        self.items.push_back(Queued { item: Item::Write(write), sent });
    }

    /// Fills `buffer` from the front of the queue. A frame header is never split, so the receiver can parse it in
    /// place.
    pub fn drain_into(&mut self, buffer: &mut impl SendBuffer) -> io::Result<()> {
        let mut all = 0;
        for queued in &self.items {
            if buffer.remaining() < WRITE_HEADER && all > 0 {
                break;
            }
            let copied = match &queued.item {
                Item::Bytes(bytes) => buffer.append(&bytes[queued.sent..]),
                Item::Write(write) => {
                    let header = buffer.append(&write.header[queued.sent.min(WRITE_HEADER)..]);
                    let body = (queued.sent + header) - WRITE_HEADER;
                    header + buffer.append_region(&write.memory, write.offset + body, write.len - body)?
                }
            };
            all += copied;
            if copied < queued.remaining() {
                break;
            }
        }
        self.advance(all);
        Ok(())
    }

    /// Removes `sent` bytes from the front of the queue.
    pub fn advance(&mut self, mut sent: usize) {
        while let Some(front) = self.items.front_mut() {
            let left = front.remaining();
            let (cost, writes) = match &front.item {
                Item::Bytes(bytes) => (bytes.len(), 0),
                Item::Write(_) => (WRITE_HEADER, 1),
            };
            let n = sent.min(left);
            front.sent += n;
            sent -= n;
            if n < left {
                return;
            }
            self.bytes -= cost;
            self.writes -= writes;
            self.items.pop_front();
        }
    }
}
