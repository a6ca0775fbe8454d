//! The bootstrap: after the Noise handshake and before any data, each side sends a greeting and a ready record.

use super::record::{HEADER, Kind, MAX_PLAIN, Opener, Sealer};
use super::session::Session;
use super::{Purpose, Refused, Secret};
use crate::MAX_SEND;

/// Size of a greeting's header in bytes.
const GREETING_HEADER: usize = 12;

/// The information that each side sends about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// Identifies one run of the sending transport.
    pub incarnation: u64,
    /// The payload of `connect`, delivered in the peer's `Accepted` event; at most [`MAX_SEND`] bytes.
    pub hello: Vec<u8>,
}

/// A complete bootstrap message from the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapEvent {
    /// The peer's greeting. It was encrypted with this session's keys, which proves that the peer has the cluster key
    /// and is not a replay. The responder must now [reply](Bootstrap::reply).
    Greeting(Greeting),
    /// The peer is ready to receive data.
    Ready,
}

/// One side of a bootstrap.
pub struct Bootstrap {
    session: Session,
    /// The local greeting, held until the session is established.
    greeting: Option<Greeting>,
    /// `ready` has been called; the ready record is sent after the greeting.
    ready: bool,
    sent_ready: bool,
    sent_greeting: bool,
    received_greeting: bool,
    received_ready: bool,
    /// The partially received encrypted record.
    record: Vec<u8>,
    /// The partially received greeting.
    peer_greeting: Vec<u8>,
    /// Encrypted records to send after the session's handshake output.
    out: Vec<u8>,
    closed: bool,
}

impl Bootstrap {
    /// Starts the connecting side (the Noise initiator). Fails if `greeting.hello` exceeds [`MAX_SEND`].
    pub fn connect(secret: &Secret, purpose: Purpose, greeting: Greeting) -> Result<Self, Refused> {
        check(&greeting)?;
        Ok(Self::new(Session::connect(secret, purpose)?, Some(greeting)))
    }

    /// Starts the accepting side (the Noise responder).
    pub fn accept(secret: &Secret, purpose: Purpose) -> Self {
        Self::new(Session::accept(secret, purpose), None)
    }

    fn new(session: Session, greeting: Option<Greeting>) -> Self {
        Self {
            session,
            greeting,
            ready: false,
            sent_ready: false,
            sent_greeting: false,
            received_greeting: false,
            received_ready: false,
            record: Vec::new(),
            peer_greeting: Vec::new(),
            out: Vec::new(),
            closed: false,
        }
    }

    /// Consumes a prefix of `bytes`, up to the end of the first complete message. Returns the number of bytes consumed,
    /// which is all of them unless a message was completed or the bootstrap is over. Any error is permanent.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(usize, Option<BootstrapEvent>), Refused> {
        if self.closed {
            return Err(Refused::Closed);
        }
        let fed = self.try_feed(bytes);
        if fed.is_err() {
            self.closed = true;
            self.session.close();
            self.record = Vec::new();
            self.peer_greeting = Vec::new();
        }
        fed
    }

    fn try_feed(&mut self, bytes: &[u8]) -> Result<(usize, Option<BootstrapEvent>), Refused> {
        let mut consumed = 0;
        if !self.session.is_established() {
            consumed = self.session.feed(bytes)?;
            if !self.session.is_established() {
                return Ok((consumed, None));
            }
            self.seal_pending()?;
        }
        while consumed < bytes.len() && !self.received_ready {
            let wanted = self.session.length(&self.record)?.unwrap_or(HEADER);
            let n = (wanted - self.record.len()).min(bytes.len() - consumed);
            self.record.extend_from_slice(&bytes[consumed..consumed + n]);
            consumed += n;
            if let Some(opened) = self.session.open(&mut self.record)? {
                let event = self.handle_record(opened.kind, opened.content)?;
                self.record.clear();
                if event.is_some() {
                    return Ok((consumed, event));
                }
            }
        }
        Ok((consumed, None))
    }

    fn handle_record(
        &mut self,
        kind: Kind,
        content: std::ops::Range<usize>,
    ) -> Result<Option<BootstrapEvent>, Refused> {
        match kind {
            Kind::Greeting if !self.received_greeting => self.peer_greeting.extend_from_slice(&self.record[content]),
            Kind::Ready if self.received_greeting => {
                self.received_ready = true;
                return Ok(Some(BootstrapEvent::Ready));
            }
            Kind::Ready => return Err(Refused::Protocol("ready record arrived before the greeting")),
            Kind::Greeting => return Err(Refused::Protocol("the greeting arrived twice")),
            Kind::Data => return Err(Refused::Protocol("data record arrived before the ready record")),
        }
        let Some((head, hello)) = self.peer_greeting.split_first_chunk::<GREETING_HEADER>() else {
            return Err(Refused::Protocol("greeting header is truncated"));
        };
        let [i0, i1, i2, i3, i4, i5, i6, i7, l0, l1, l2, l3] = *head;
        let len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        if len > MAX_SEND {
            return Err(Refused::Protocol("hello exceeds the size limit"));
        }
        if hello.len() > len {
            return Err(Refused::Protocol("greeting is longer than its declared length"));
        }
        if hello.len() < len {
            return Ok(None);
        }
        self.received_greeting = true;
        let incarnation = u64::from_le_bytes([i0, i1, i2, i3, i4, i5, i6, i7]);
        let hello = self.peer_greeting.split_off(GREETING_HEADER);
        self.peer_greeting = Vec::new();
        Ok(Some(BootstrapEvent::Greeting(Greeting { incarnation, hello })))
    }

    /// Sends the responder's greeting. Call once, after the initiator's greeting has been received.
    pub fn reply(&mut self, greeting: Greeting) -> Result<(), Refused> {
        check(&greeting)?;
        if !self.received_greeting || self.sent_greeting {
            return Err(Refused::Protocol("cannot reply twice or before the peer's greeting"));
        }
        self.greeting = Some(greeting);
        self.seal_pending()
    }

    /// Announces that this side can receive data. The ready record is sent after the greeting.
    pub fn ready(&mut self) -> Result<(), Refused> {
        self.ready = true;
        self.seal_pending()
    }

    /// Encrypts the pending greeting and ready record if the session is established.
    fn seal_pending(&mut self) -> Result<(), Refused> {
        if !self.session.is_established() {
            return Ok(());
        }
        if let Some(greeting) = self.greeting.take() {
            let mut head = [0; GREETING_HEADER];
            head[..8].copy_from_slice(&greeting.incarnation.to_le_bytes());
            head[8..].copy_from_slice(&(greeting.hello.len() as u32).to_le_bytes());
            let (first, rest) = greeting.hello.split_at(greeting.hello.len().min(MAX_PLAIN - GREETING_HEADER));
            self.session.seal(Kind::Greeting, &[&head, first], &mut self.out)?;
            for piece in rest.chunks(MAX_PLAIN) {
                self.session.seal(Kind::Greeting, &[piece], &mut self.out)?;
            }
            self.sent_greeting = true;
        }
        if self.ready && self.sent_greeting && !self.sent_ready {
            self.sent_ready = true;
            self.session.seal(Kind::Ready, &[], &mut self.out)?;
        }
        Ok(())
    }

    /// The next bytes to send. Call [`sent`](Self::sent) to consume them, after which more may be available.
    pub fn output(&self) -> &[u8] {
        if self.session.output().is_empty() { &self.out } else { self.session.output() }
    }

    /// Consumes the first `n` bytes of the output.
    pub fn sent(&mut self, n: usize) {
        if self.session.output().is_empty() {
            self.out.drain(..n.min(self.out.len()));
        } else {
            self.session.sent(n);
        }
    }

    /// Returns true if both sides have announced that they are ready. Output may remain to be sent.
    pub fn is_complete(&self) -> bool {
        !self.closed && self.sent_ready && self.received_ready
    }

    /// See [`Session::early_close_reason`].
    pub(crate) fn early_close_reason(&self) -> &'static str {
        self.session.early_close_reason()
    }

    /// Returns the keys for data records, or `None` if the bootstrap is incomplete or has unsent output.
    pub fn finish(self) -> Option<(Sealer, Opener)> {
        (self.is_complete() && self.output().is_empty()).then_some(self.session)?.split()
    }
}

fn check(greeting: &Greeting) -> Result<(), Refused> {
    if greeting.hello.len() > MAX_SEND { Err(Refused::Protocol("hello exceeds the size limit")) } else { Ok(()) }
}
