//! The send side of a tcp connection.
//!
//! If the queue is empty, a post goes straight to the socket in one system call. The part that the socket does not
//! accept is queued: the rest of a message is copied, while a write keeps a reference to its source.
//!
//! On an encrypted connection, frames are packed into records, one record at a time. A post to an empty queue starts
//! its own record, queued frames are coalesced, and a long write is split across records. A frame header is never
//! split, so the receiver can parse it in the decrypted record.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use super::io::{MAX_PARTS, Part, send, send_contiguous};
use super::sealing::RecordWriter;
use crate::Memory;
use crate::frame::{MESSAGE_HEADER, WRITE_HEADER, message_header};
use crate::queue::{Item, Outgoing, Queue, SendBuffer};
use crate::secure::{MAX_PLAIN, Sealer};

/// Payloads up to this size are copied behind their header and sent as one buffer, because the copy costs less than the
/// kernel's handling of two iovecs.
const SMALL: usize = 4 << 10;

/// Maximum bytes of a write's payload passed to the socket per call.
const SLICE: usize = 1 << 20;

/// Approximate maximum bytes per flush, so that a long queue to a fast reader does not monopolize the thread.
const FLUSH: usize = 8 << 20;

#[derive(Default)]
pub(crate) struct Outbox {
    queue: Queue,
    /// The last flush stopped at [`FLUSH`] bytes, before the socket was full.
    unfinished: bool,
    /// The encrypted record being sent; `None` on an insecure connection.
    sealing: Option<Box<RecordWriter>>,
    /// Staging buffer for a header and a small payload.
    staging: Vec<u8>,
}

impl Outbox {
    /// Encrypts all further output.
    pub fn seal_with(&mut self, sealer: Sealer) {
        self.sealing = Some(Box::new(RecordWriter::new(sealer)));
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.sealing.as_ref().is_none_or(|sealing| sealing.is_empty())
    }

    pub fn is_unfinished(&self) -> bool {
        self.unfinished
    }

    pub fn bytes(&self) -> usize {
        self.queue.bytes()
    }

    pub fn writes(&self) -> usize {
        self.queue.writes()
    }

    /// Drops all output, after the connection has failed.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    pub fn push_message(&mut self, payload: &[u8]) {
        self.queue.push_message(payload, 0);
    }

    /// Queues a write of which `sent` bytes are already sent.
    pub fn push_write(&mut self, write: Outgoing, sent: usize) {
        self.queue.push_write(write, sent);
    }

    /// Returns the first `len` bytes of the staging buffer, which only grows and is not cleared between uses.
    fn staging_slice(staging: &mut Vec<u8>, len: usize) -> &mut [u8] {
        if staging.len() < len {
            staging.resize(len, 0);
        }
        &mut staging[..len]
    }

    /// Sends a message now and queues the part that the socket does not accept. The queue must be empty.
    pub fn send_message(&mut self, socket: BorrowedFd<'_>, payload: &[u8]) -> io::Result<()> {
        let header = message_header(payload.len());
        if let Some(sealing) = &mut self.sealing {
            let total = MESSAGE_HEADER + payload.len();
            let mut sealed = 0;
            while sealed < total {
                sealing.begin(total - sealed);
                if sealed == 0 {
                    sealed += sealing.append(&header);
                }
                sealed += sealing.append(&payload[sealed - MESSAGE_HEADER..]);
                sealing.seal()?;
                if !sealing.send(socket)? {
                    break;
                }
            }
            if sealed < total {
                self.queue.push_message(payload, sealed);
            }
            return Ok(());
        }
        let sent = if payload.len() <= SMALL {
            let staging = Self::staging_slice(&mut self.staging, MESSAGE_HEADER + payload.len());
            staging[..MESSAGE_HEADER].copy_from_slice(&header);
            staging[MESSAGE_HEADER..].copy_from_slice(payload);
            bytes_sent(send_contiguous(socket, staging))?
        } else {
            bytes_sent(send(socket, &[Part::Bytes(&header), Part::Bytes(payload)]))?
        };
        if sent < MESSAGE_HEADER + payload.len() {
            self.queue.push_message(payload, sent);
        }
        Ok(())
    }

    /// Sends a write now and queues the part that the socket does not accept. The queue must be empty.
    pub fn send_write(
        &mut self,
        socket: BorrowedFd<'_>,
        header: [u8; WRITE_HEADER],
        memory: &Arc<Memory>,
        offset: usize,
        len: usize,
    ) -> io::Result<()> {
        if let Some(sealing) = &mut self.sealing {
            sealing.begin_write(WRITE_HEADER + len);
            let header_len = sealing.append(&header);
            let sealed = header_len + sealing.append_region(memory, offset, len)?;
            sealing.seal()?;
            let all = sealing.send(socket)?;
            if sealed < WRITE_HEADER + len {
                self.push_write(Outgoing { header, memory: Arc::clone(memory), offset, len }, sealed);
                if all {
                    self.flush(socket)?;
                }
            }
            return Ok(());
        }
        let sent = if len <= SMALL {
            let staging = Self::staging_slice(&mut self.staging, WRITE_HEADER + len);
            staging[..WRITE_HEADER].copy_from_slice(&header);
            memory.read(offset, &mut staging[WRITE_HEADER..]).map_err(io::Error::other)?;
            bytes_sent(send_contiguous(socket, staging))?
        } else {
            let parts = [Part::Bytes(&header), Part::Region(memory, offset, len.min(SLICE))];
            bytes_sent(send(socket, &parts))?
        };
        if sent < WRITE_HEADER + len {
            self.push_write(Outgoing { header, memory: Arc::clone(memory), offset, len }, sent);
            if len > SLICE {
                self.flush(socket)?;
            }
        }
        Ok(())
    }

    /// Writes as much of the queue as the socket accepts.
    pub fn flush(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let mut flushed = 0;
        self.unfinished = false;
        if self.sealing.is_some() {
            return self.flush_sealed(socket);
        }
        while !self.queue.is_empty() && flushed < FLUSH {
            let (offered, sent) = self.offer(socket)?;
            self.queue.advance(sent);
            if sent < offered {
                break;
            }
            flushed += sent;
        }
        self.unfinished = !self.queue.is_empty() && flushed >= FLUSH;
        Ok(())
    }

    fn flush_sealed(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        let mut flushed = 0;
        while flushed < FLUSH {
            let Some(sealing) = &mut self.sealing else { return Ok(()) };
            flushed += sealing.len();
            if !sealing.send(socket)? || self.queue.is_empty() {
                return Ok(());
            }
            self.seal_front()?;
        }
        self.unfinished = true;
        Ok(())
    }

    /// Builds and encrypts the next record from the front of the queue.
    fn seal_front(&mut self) -> io::Result<()> {
        let Some(sealing) = &mut self.sealing else { return Ok(()) };
        let mut wanted = 0;
        for queued in self.queue.iter() {
            wanted += queued.remaining();
            if wanted >= MAX_PLAIN {
                break;
            }
        }
        match self.queue.iter().next().map(|front| &front.item) {
            Some(Item::Write(_)) => sealing.begin_write(wanted),
            _ => sealing.begin(wanted),
        }
        self.queue.drain_into(&mut **sealing)?;
        sealing.seal()
    }

    /// Makes one `sendmsg` call from the front of the queue. Returns (bytes offered, bytes sent).
    fn offer(&self, socket: BorrowedFd<'_>) -> io::Result<(usize, usize)> {
        let mut parts = [Part::Bytes(&[]); MAX_PARTS];
        let mut count = 0;
        let mut offered = 0;
        for queued in self.queue.iter() {
            if count + 2 > MAX_PARTS || offered >= SLICE {
                break;
            }
            match &queued.item {
                Item::Bytes(bytes) => {
                    parts[count] = Part::Bytes(&bytes[queued.sent..]);
                    offered += bytes.len() - queued.sent;
                    count += 1;
                }
                Item::Write(write) => {
                    let header = queued.sent.min(WRITE_HEADER);
                    let body = queued.sent - header;
                    let len = (write.len - body).min(SLICE);
                    parts[count] = Part::Bytes(&write.header[header..]);
                    parts[count + 1] = Part::Region(&write.memory, write.offset + body, len);
                    offered += WRITE_HEADER - header + len;
                    count += 2;
                    if len < write.len - body {
                        // Later frames must not overtake the rest of this write.
                        break;
                    }
                }
            }
        }
        Ok((offered, bytes_sent(send(socket, &parts[..count]))?))
    }
}

/// Maps `WouldBlock` to zero bytes sent.
pub(super) fn bytes_sent(result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(0),
        other => other,
    }
}
