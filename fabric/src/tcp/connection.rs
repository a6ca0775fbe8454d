//! One tcp connection: the handshake, then sending and receiving frames.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use super::handshaker::Handshaker;
use super::io::receive;
use super::outbox::Outbox;
use super::sealing::{ALIGN, align_offset};
use crate::connections::{self, Connection as _, Phase, State};
use crate::frame::{self, WRITE_HEADER, WriteFrame};
use crate::inbox::Inbox;
use crate::queue::Outgoing;
use crate::regions::Regions;
use crate::secure::record::HEADER;
use crate::secure::{Kind, Opener, Refused};
use crate::{Error, Event, PeerId, QUEUE_LIMIT, Result, Write};

/// Size of the receive buffer. It holds a 64 KiB write with its header, because copying that much is cheaper than a
/// second system call that receives directly into the region.
const BUFFER: usize = (64 << 10) + 1024;

/// Size of the receive buffer once an encrypted record exceeds [`LONG_RECORD`]. The buffer holds several records, to
/// amortize moving the incomplete last record to the front.
const LONG_BUFFER: usize = 256 << 10;
const LONG_RECORD: usize = 16 << 10;

/// Maximum bytes received from one connection per poll, so that it cannot starve the others.
const BUDGET: usize = 4 << 20;

pub(crate) struct Connection {
    socket: OwnedFd,
    /// A send error in `broken` is reported only after the socket's remaining input has been read.
    pub state: State,
    handshaker: Handshaker,
    /// Handshake bytes not yet written to the socket.
    greeting: Vec<u8>,
    pub outbox: Outbox,
    buffer: Vec<u8>,
    /// `buffer[start..end]` is received but not yet consumed.
    start: usize,
    end: usize,
    /// The buffer offset that `compact` moves unconsumed bytes to, chosen so that write payloads are cache-line
    /// aligned.
    align_offset: usize,
    /// Decrypts records; `None` on an insecure connection.
    opener: Option<Opener>,
    inbox: Inbox,
    /// The result of a batched io_uring receive into [`window`](Self::window), not yet processed.
    pub received: Option<io::Result<usize>>,
}

impl connections::Connection for Connection {
    const TRANSPORT: &str = "tcp";
    const EXPECTED_ADDRESS: &str = "expected tcp://host:port";

    fn parts(&mut self) -> (&mut State, BorrowedFd<'_>) {
        (&mut self.state, self.socket.as_fd())
    }

    fn has_output(&self) -> bool {
        self.state.broken.is_none()
            && (!self.greeting.is_empty() || (self.state.phase == Phase::Open && !self.outbox.is_empty()))
    }

    #[inline]
    fn needs_attention(&self) -> bool {
        self.state.broken.is_some() || self.has_output()
    }
}

impl Connection {
    /// Creates a connection that first sends `greeting`.
    pub fn new(socket: OwnedFd, state: State, handshaker: Handshaker, greeting: Vec<u8>) -> Self {
        let buffer = vec![0; BUFFER + ALIGN];
        let lead = align_offset(&buffer, WRITE_HEADER);
        Self {
            socket,
            state,
            handshaker,
            greeting,
            outbox: Outbox::default(),
            buffer,
            start: lead,
            end: lead,
            align_offset: lead,
            opener: None,
            inbox: Inbox::default(),
            received: None,
        }
    }

    /// Returns true if a send failed, or the last flush stopped before the socket was full.
    pub fn is_unfinished(&self) -> bool {
        self.state.broken.is_some() || self.outbox.is_unfinished()
    }

    fn direct(&self) -> bool {
        self.state.phase == Phase::Open
            && self.greeting.is_empty()
            && self.outbox.is_empty()
            && self.state.broken.is_none()
    }

    /// Fails with [`Error::Full`] if `cost` more bytes would exceed the queue limit even after a flush.
    fn reserve(&mut self, peer: PeerId, cost: usize) -> Result<()> {
        if self.outbox.is_empty() || self.outbox.bytes() + cost <= QUEUE_LIMIT {
            return Ok(());
        }
        self.flush();
        match self.outbox.bytes() {
            queued if queued > 0 && queued + cost > QUEUE_LIMIT => Err(Error::Full { peer, queued }),
            _ => Ok(()),
        }
    }

    pub fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if self.direct() {
            let sent = self.outbox.send_message(self.socket.as_fd(), payload);
            self.record_send_result(sent);
            return Ok(());
        }
        self.reserve(peer, frame::MESSAGE_HEADER + payload.len())?;
        if self.state.broken.is_none() {
            self.outbox.push_message(payload);
        }
        Ok(())
    }

    /// Posts a write. The caller has checked the remote key and the target range.
    pub fn write(&mut self, peer: PeerId, regions: &Regions, write: &Write<'_>, to: &WriteFrame) -> Result<()> {
        let memory = regions.source(write.local, write.local_offset, write.len)?;
        let header = frame::write_header(to);
        let offset = write.local_offset as usize;
        let len = write.len as usize;
        if self.direct() {
            let sent = self.outbox.send_write(self.socket.as_fd(), header, memory, offset, len);
            self.record_send_result(sent);
            return Ok(());
        }
        self.reserve(peer, frame::WRITE_HEADER)?;
        if self.state.broken.is_none() {
            self.outbox.push_write(Outgoing { header, memory: memory.clone(), offset, len }, 0);
        }
        Ok(())
    }

    /// Writes as much queued output as the socket accepts.
    fn flush(&mut self) {
        let sent = self.try_flush();
        self.record_send_result(sent);
    }

    fn try_flush(&mut self) -> io::Result<()> {
        if !self.greeting.is_empty() {
            match super::io::send(self.socket.as_fd(), &[super::io::Part::Bytes(&self.greeting)]) {
                Ok(sent) => drop(self.greeting.drain(..sent)),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(e) => return Err(e),
            }
        }
        if self.greeting.is_empty() && self.state.phase == Phase::Open {
            self.outbox.flush(self.socket.as_fd())?;
        }
        Ok(())
    }

    fn record_send_result(&mut self, sent: io::Result<()>) {
        if let Err(e) = sent {
            self.outbox.clear();
            self.greeting.clear();
            self.state.broken = Some(self.socket_error(&e));
        }
    }

    /// Converts a socket error to a close reason.
    fn socket_error(&self, error: &dyn std::fmt::Display) -> Error {
        match (&self.state.target, self.state.phase) {
            (Some(address), Phase::Handshake { .. }) => Error::Unreachable(address.clone(), error.to_string()),
            _ => Error::PeerGone,
        }
    }

    /// Returns true if the next receive can be batched into [`window`](Self::window), which is not the case while a
    /// write's payload is being received directly into its region.
    pub fn can_batch(&self) -> bool {
        self.direct_target().is_none()
    }

    /// The region range that the next bytes can be received into directly. Always `None` on an encrypted connection,
    /// whose records must be authenticated first.
    fn direct_target(&self) -> Option<(u32, u64, u64)> {
        if self.opener.is_some() { None } else { self.inbox.target() }
    }

    /// The socket and the free part of the receive buffer.
    pub fn window(&mut self) -> (BorrowedFd<'_>, &mut [u8]) {
        self.compact();
        (self.socket.as_fd(), &mut self.buffer[self.end..])
    }

    /// Moves the unconsumed bytes, at most one incomplete header or record, to the front of the buffer.
    fn compact(&mut self) {
        self.buffer.copy_within(self.start..self.end, self.align_offset);
        self.end = self.align_offset + self.end - self.start;
        self.start = self.align_offset;
    }

    /// Flushes the output, receives the available input and passes events to `sink`. An error is the reason to close
    /// the connection.
    pub fn advance(&mut self, peer: PeerId, regions: &Regions, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        if self.has_output() {
            self.flush();
        }
        let mut budget = BUDGET;
        self.state.ready = true;
        loop {
            // The rest of a partly received write goes directly into its region.
            let target = match self.direct_target() {
                Some((region, at, left)) if self.start == self.end => {
                    let len = left.min(BUDGET as u64) as usize;
                    Some((regions.validated_target(region)?, at as usize, len))
                }
                _ => None,
            };
            let direct_len = target.map_or(0, |(_, _, len)| len);
            self.compact();
            let capacity = direct_len + self.buffer.len() - self.end;
            let memory = target.map(|(memory, at, len)| (&**memory, at, len));
            let received = match self.received.take() {
                Some(received) => received,
                None => receive(self.socket.as_fd(), memory, &mut self.buffer[self.end..]),
            };
            let got = match received {
                Ok(0) => return Err(self.socket_error(&self.handshaker.early_close_reason())),
                Ok(got) => got,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    self.state.ready = false;
                    return self.state.broken.clone().map_or(Ok(()), Err);
                }
                Err(e) => return Err(self.state.broken.take().unwrap_or_else(|| self.socket_error(&e))),
            };
            self.end += got - got.min(direct_len);
            if direct_len > 0 {
                self.inbox.advance_target(got.min(direct_len));
            }
            self.consume(peer, regions, sink)?;
            budget = budget.saturating_sub(got);
            // A short read has drained the socket, so another call is needed only to read a pending end of stream.
            self.state.ready = got >= capacity || self.state.hung_up;
            if got < capacity || budget == 0 {
                return Ok(());
            }
        }
    }

    /// Processes the buffered input, up to an incomplete header or record.
    fn consume(&mut self, peer: PeerId, regions: &Regions, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        if let Phase::Handshake { .. } = self.state.phase {
            self.advance_handshake(peer, sink)?;
        }
        if self.state.phase != Phase::Open {
            return Ok(());
        }
        let Some(opener) = &mut self.opener else {
            self.start += self.inbox.take(peer, regions, &self.buffer[self.start..self.end], sink)?;
            return Ok(());
        };
        loop {
            let record = &mut self.buffer[self.start..self.end];
            let Some(opened) = opener.open(record).map_err(Error::Refused)? else { break };
            if opened.kind != Kind::Data {
                return Err(Error::Refused(Refused::Protocol("handshake record after the handshake")));
            }
            let content = &record[opened.content];
            if self.inbox.take(peer, regions, content, sink)? < content.len() {
                return Err(Error::Refused(Refused::Protocol("frame header is split across records")));
            }
            self.start += opened.consumed;
        }
        let wanted = opener.length(&self.buffer[self.start..self.end]).map_err(Error::Refused)?;
        if wanted.is_some_and(|wanted| wanted > LONG_RECORD) && self.buffer.len() < LONG_BUFFER {
            self.buffer.resize(LONG_BUFFER, 0);
            self.align_offset = align_offset(&self.buffer, HEADER + WRITE_HEADER);
        }
        Ok(())
    }

    fn advance_handshake(&mut self, peer: PeerId, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        let fed = self.handshaker.feed(&self.buffer[self.start..self.end], &mut self.greeting);
        let (taken, established) = match fed {
            Ok(fed) => fed,
            Err(refused) => {
                self.flush();
                return Err(Error::Refused(refused));
            }
        };
        self.start += taken;
        if let Some(established) = established {
            self.state.phase = Phase::Open;
            if let Some((sealer, opener)) = established.keys {
                self.outbox.seal_with(sealer);
                self.opener = Some(opener);
                self.align_offset = align_offset(&self.buffer, HEADER + WRITE_HEADER);
            }
            if self.state.target.is_some() {
                sink(Event::Connected { peer });
            } else {
                sink(Event::Accepted { peer, hello: &established.hello });
                self.inbox.hello = established.hello;
            }
        }
        self.flush();
        Ok(())
    }
}
