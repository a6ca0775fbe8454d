//! The bootstrap: the exchange of greetings and ready records that precedes data.

use super::record::{HEADER, Kind, MAX_PLAIN, Opener, Sealer};
use super::session::Session;
use super::{Purpose, Refused, Secret};
use crate::MAX_SEND;

/// Size of a greeting's header in bytes.
const HEAD: usize = 12;

/// The information that each side sends about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// Identifies one run of the sending transport.
    pub incarnation: u64,
    /// Delivered to the caller of the peer's transport; at most [`MAX_SEND`] bytes.
    pub hello: Vec<u8>,
}

/// A complete bootstrap message from the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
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
    said_ready: bool,
    said_greeting: bool,
    heard_greeting: bool,
    heard_ready: bool,
    /// The partially received record.
    record: Vec<u8>,
    /// The partially received greeting.
    got: Vec<u8>,
    /// Records to send after the session's handshake output.
    out: Vec<u8>,
    over: bool,
}

impl Bootstrap {
    /// Starts the initiator. Fails if the hello exceeds [`MAX_SEND`].
    pub fn connect(secret: &Secret, purpose: Purpose, greeting: Greeting) -> Result<Self, Refused> {
        check(&greeting)?;
        Ok(Self::new(Session::connect(secret, purpose)?, Some(greeting)))
    }

    /// Starts the responder.
    pub fn accept(secret: &Secret, purpose: Purpose) -> Self {
        Self::new(Session::accept(secret, purpose), None)
    }

    fn new(session: Session, greeting: Option<Greeting>) -> Self {
        Self {
            session,
            greeting,
            ready: false,
            said_ready: false,
            said_greeting: false,
            heard_greeting: false,
            heard_ready: false,
            record: Vec::new(),
            got: Vec::new(),
            out: Vec::new(),
            over: false,
        }
    }

    /// Consumes a prefix of `bytes`, up to the end of the first complete message. Returns the number of bytes consumed,
    /// which is all of them unless a message was completed or the bootstrap is over. Any error is permanent.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(usize, Option<Heard>), Refused> {
        if self.over {
            return Err(Refused::Over);
        }
        let fed = self.try_feed(bytes);
        if fed.is_err() {
            self.over = true;
            self.session.end();
            self.record = Vec::new();
            self.got = Vec::new();
        }
        fed
    }

    fn try_feed(&mut self, bytes: &[u8]) -> Result<(usize, Option<Heard>), Refused> {
        let mut taken = 0;
        if !self.session.is_established() {
            taken = self.session.feed(bytes)?;
            if !self.session.is_established() {
                return Ok((taken, None));
            }
            self.say()?;
        }
        while taken < bytes.len() && !self.heard_ready {
            let wanted = self.session.length(&self.record)?.unwrap_or(HEADER);
            let n = (wanted - self.record.len()).min(bytes.len() - taken);
            self.record.extend_from_slice(&bytes[taken..taken + n]);
            taken += n;
            if let Some(opened) = self.session.open(&mut self.record)? {
                let heard = self.hear(opened.kind, opened.content)?;
                self.record.clear();
                if heard.is_some() {
                    return Ok((taken, heard));
                }
            }
        }
        Ok((taken, None))
    }

    fn hear(&mut self, kind: Kind, content: std::ops::Range<usize>) -> Result<Option<Heard>, Refused> {
        match kind {
            Kind::Greeting if !self.heard_greeting => self.got.extend_from_slice(&self.record[content]),
            Kind::Ready if self.heard_greeting => {
                self.heard_ready = true;
                return Ok(Some(Heard::Ready));
            }
            Kind::Ready => return Err(Refused::Protocol("ready record before the greeting")),
            Kind::Greeting => return Err(Refused::Protocol("duplicate greeting")),
            Kind::Data => return Err(Refused::Protocol("data record before the ready record")),
        }
        let Some((head, hello)) = self.got.split_first_chunk::<HEAD>() else {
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
        self.heard_greeting = true;
        let incarnation = u64::from_le_bytes([i0, i1, i2, i3, i4, i5, i6, i7]);
        let hello = self.got.split_off(HEAD);
        self.got = Vec::new();
        Ok(Some(Heard::Greeting(Greeting { incarnation, hello })))
    }

    /// Sends the responder's greeting. Call once, after the initiator's greeting has been received.
    pub fn answer(&mut self, greeting: Greeting) -> Result<(), Refused> {
        check(&greeting)?;
        if !self.heard_greeting || self.said_greeting {
            return Err(Refused::Protocol("reply before the peer's greeting, or a second reply"));
        }
        self.greeting = Some(greeting);
        self.say()
    }

    /// Announces that this side can receive data. The ready record is sent after the greeting.
    pub fn ready(&mut self) -> Result<(), Refused> {
        self.ready = true;
        self.say()
    }

    /// Encrypts the pending greeting and ready record if the session is established.
    fn say(&mut self) -> Result<(), Refused> {
        if !self.session.is_established() {
            return Ok(());
        }
        if let Some(greeting) = self.greeting.take() {
            let mut head = [0; HEAD];
            head[..8].copy_from_slice(&greeting.incarnation.to_le_bytes());
            head[8..].copy_from_slice(&(greeting.hello.len() as u32).to_le_bytes());
            let (first, rest) = greeting.hello.split_at(greeting.hello.len().min(MAX_PLAIN - HEAD));
            self.session.seal(Kind::Greeting, &[&head, first], &mut self.out)?;
            for piece in rest.chunks(MAX_PLAIN) {
                self.session.seal(Kind::Greeting, &[piece], &mut self.out)?;
            }
            self.said_greeting = true;
        }
        if self.ready && self.said_greeting && !self.said_ready {
            self.said_ready = true;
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
        !self.over && self.said_ready && self.heard_ready
    }

    /// Returns the keys for data records, or `None` if the bootstrap is incomplete or has unsent output.
    pub fn finish(self) -> Option<(Sealer, Opener)> {
        (self.is_complete() && self.output().is_empty()).then_some(self.session)?.split()
    }
}

fn check(greeting: &Greeting) -> Result<(), Refused> {
    if greeting.hello.len() > MAX_SEND { Err(Refused::Protocol("hello exceeds the size limit")) } else { Ok(()) }
}
