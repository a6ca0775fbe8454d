//! One ofi connection: its control channel and the messages between the two endpoints.
//!
//! 1. *Offer*: the connecting side sends its endpoint address and its hello.
//! 2. *Reply*: the accepting side sends its own address, or refuses.
//! 3. *Ready*: the connecting side may now post. The accepting side emits `Accepted` on this control message or on the
//!    first data message, whichever arrives first.
//!
//! Flow control is credit-based: each side may have at most [`WINDOW`] unacknowledged messages, so it cannot exhaust
//! the peer's receive buffers. Messages carry sequence numbers, because short ones may overtake long ones.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::slots::Slots;
use super::wire::{End, HEADER, Header, WINDOW, Word};
use crate::inbox::Inbox;
use crate::key::Token;
use crate::link::Link;
use crate::queue::{Queue, Room};
use crate::regions::Regions;
use crate::{Address, Error, Event, PeerId, Result};

/// The time to wait for a peer's last messages after its `Bye`.
const LAST_MESSAGES: Duration = Duration::from_secs(2);
/// With this many credits owed, they are returned in a message of their own.
const RETURN: u16 = WINDOW / 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The handshake is in progress and times out at `until`.
    Greeting { until: Instant },
    /// The handshake is complete.
    Open,
    /// The peer disconnected after sending `messages` messages, which must arrive before `until`.
    Ending { messages: u64, until: Instant },
}

/// The remote end of the connection.
struct Far {
    /// The peer's entry in the address vector.
    address: u64,
    name: u64,
    token: Token,
}

pub struct Connection {
    pub link: Link<Word>,
    pub phase: Phase,
    /// The address of an outgoing connection; `None` for an incoming one.
    pub target: Option<Address>,
    /// The token that incoming messages must carry.
    pub token: Token,
    far: Option<Far>,
    pub queue: Queue,
    inbox: Inbox,
    /// The next sequence number, the remaining credits, and a filled slot (index, length) that the endpoint's send
    /// queue could not take yet.
    sent: u64,
    credits: u16,
    unsent: Option<(u32, usize)>,
    /// Sends that have not completed.
    pub under_way: usize,
    /// The number of messages consumed, the credits owed to the peer, and messages that arrived out of order.
    taken: u64,
    due: u16,
    early: BTreeMap<u64, (u32, usize)>,
    /// The connection is on the transport's active list.
    pub listed: bool,
    /// The control socket may be readable.
    pub ready: bool,
    /// An error that the next [`advance`](Self::advance) reports as the close reason.
    pub broken: Option<Error>,
    /// The control socket is registered with epoll for writability.
    pub told_writable: bool,
}

impl Connection {
    /// Creates a connection in the handshake phase. `target` is set for an outgoing connection.
    pub fn new(link: Link<Word>, target: Option<Address>, until: Instant) -> Result<Self> {
        Ok(Self {
            link,
            phase: Phase::Greeting { until },
            target,
            token: Token::random()?,
            far: None,
            queue: Queue::default(),
            inbox: Inbox::default(),
            sent: 0,
            credits: WINDOW,
            unsent: None,
            under_way: 0,
            taken: 0,
            due: 0,
            early: BTreeMap::new(),
            listed: true,
            ready: true,
            broken: None,
            told_writable: false,
        })
    }

    /// Returns true if the transport's caller knows this connection: it is outgoing, or its handshake is complete.
    pub fn is_known(&self) -> bool {
        self.target.is_some() || !matches!(self.phase, Phase::Greeting { .. })
    }

    /// Describes the local endpoint for the handshake.
    fn end(&self, peer: PeerId, slots: &Slots) -> Result<End> {
        let (info, address) = (slots.endpoint.info(), slots.endpoint.address()?);
        Ok(End { speaks: info.speaks(), provider: info.provider(), address, name: peer.0, token: self.token })
    }

    /// Starts the handshake of an outgoing connection.
    pub fn offer(&mut self, peer: PeerId, slots: &Slots, hello: &[u8]) -> Result<()> {
        let end = self.end(peer, slots)?;
        self.link.send(&Word::Offer { end, hello: hello.to_vec() })
    }

    /// Returns true if a poll could make progress right now.
    pub fn has_moves(&self) -> bool {
        let open = self.phase == Phase::Open;
        let posts = self.unsent.is_some() || self.due >= RETURN || (self.credits > 0 && !self.queue.is_empty());
        self.ready || self.broken.is_some() || (open && posts)
    }

    /// Returns true if there is work to do even without new input.
    pub fn needs_attention(&self) -> bool {
        self.has_moves() || self.link.has_output()
    }

    /// Handles control messages and sends queued posts. An error is the reason to close the connection.
    pub fn advance(&mut self, peer: PeerId, slots: &mut Slots, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        if let Some(broken) = self.broken.take() {
            return Err(broken);
        }
        if std::mem::take(&mut self.ready) {
            self.listen(peer, slots, sink)?;
        }
        match self.phase {
            Phase::Ending { messages, .. } if self.taken >= messages => return Err(Error::PeerGone),
            Phase::Open => self.post(peer, slots)?,
            // The peer is no longer, or not yet, receiving.
            Phase::Ending { .. } | Phase::Greeting { .. } => {}
        }
        self.link.flush()
    }

    /// Sends queued frames as far as the credits and the endpoint's send queue allow.
    pub fn post(&mut self, peer: PeerId, slots: &mut Slots) -> Result<()> {
        let Some(Far { address, name, token }) = self.far else { return Ok(()) };
        loop {
            if let Some((slot, len)) = self.unsent {
                if !slots.send(slot, len, (peer, address))? {
                    return Ok(());
                }
                self.unsent = None;
                self.under_way += 1;
            }
            let carries = self.credits > 0 && !self.queue.is_empty();
            if !carries && self.due < RETURN {
                return Ok(());
            }
            let slot = slots.begin()?;
            let number = carries.then_some(self.sent);
            let header = Header { name, token, number, returned: std::mem::take(&mut self.due) };
            slots.endpoint.fill(slot, 0).pour(&header.encode());
            let mut filling = slots.endpoint.fill(slot, HEADER);
            if carries {
                self.queue.pour(&mut filling).map_err(|e| Error::os("filling a message", e))?;
                self.sent += 1;
                self.credits -= 1;
            }
            self.unsent = Some((slot, filling.filled));
        }
    }

    /// Handles a message whose token has been verified. An error is the reason to close the connection.
    pub fn receive(
        &mut self,
        peer: PeerId,
        header: &Header,
        (slot, len): (u32, usize),
        (slots, regions): (&mut Slots, &Regions),
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        let returned = self.credits.checked_add(header.returned).filter(|credits| *credits <= WINDOW);
        let window = self.taken..self.taken + u64::from(WINDOW);
        let number = match (returned, header.number) {
            (Some(credits), number) if number.is_none_or(|n| window.contains(&n) && !self.early.contains_key(&n)) => {
                self.credits = credits;
                number
            }
            _ => {
                slots.give_back(slot);
                return Err(Error::Protocol("invalid sequence number or credit count".into()));
            }
        };
        if matches!(self.phase, Phase::Greeting { .. }) {
            // Data may overtake `Ready` on an incoming connection; in any other case it is a violation.
            if self.target.is_some() || self.far.is_none() {
                slots.give_back(slot);
                return Err(Error::Protocol("data message before the end of the handshake".into()));
            }
            self.start(peer, sink);
        }
        let Some(number) = number else {
            slots.give_back(slot);
            return Ok(());
        };
        self.early.insert(number, (slot, len));
        while let Some((slot, len)) = self.early.remove(&self.taken) {
            let frames = &slots.endpoint.bytes(slot, len)[HEADER..];
            let all = frames.len();
            let taken = self.inbox.take(peer, regions, frames, sink);
            slots.give_back(slot);
            if taken? < all {
                return Err(Error::Protocol("frame header is split across messages".into()));
            }
            self.taken += 1;
            self.due += 1;
        }
        Ok(())
    }

    /// Completes the handshake and emits `Connected` or `Accepted`.
    fn start(&mut self, peer: PeerId, sink: &mut dyn FnMut(Event<'_>)) {
        self.phase = Phase::Open;
        match &self.target {
            Some(_) => sink(Event::Connected { peer }),
            None => sink(Event::Accepted { peer, hello: &self.inbox.hello }),
        }
    }

    /// Reads and handles control messages.
    fn listen(&mut self, peer: PeerId, slots: &mut Slots, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        let mut words = Vec::new();
        let ended = self.link.receive(&mut words);
        for word in words {
            self.hear(peer, word, slots, sink)?;
        }
        match ended {
            Ok(more) => {
                self.ready = more;
                Ok(())
            }
            // After `Bye`, the control channel may close while the last messages are still in flight.
            Err(_) if matches!(self.phase, Phase::Ending { .. }) => Ok(()),
            Err(e) => Err(e),
        }
    }

    fn hear(&mut self, peer: PeerId, word: Word, slots: &mut Slots, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        let greeting = matches!(self.phase, Phase::Greeting { .. });
        let connecting = self.target.is_some();
        match word {
            Word::Offer { end, hello } if greeting && !connecting && self.far.is_none() => {
                if let Err(reason) = self.meet(&end, slots) {
                    self.link.send(&Word::Refuse(reason.clone()))?;
                    self.link.flush()?;
                    return Err(Error::Protocol(reason));
                }
                self.inbox.hello = hello;
                let end = self.end(peer, slots)?;
                self.link.send(&Word::Answer(end))
            }
            Word::Answer(end) if greeting && connecting => {
                self.meet(&end, slots).map_err(Error::Lost)?;
                self.link.send(&Word::Ready)?;
                self.start(peer, sink);
                Ok(())
            }
            Word::Refuse(reason) if greeting && connecting => Err(Error::Lost(reason)),
            Word::Ready if !connecting && self.far.is_some() => {
                if greeting {
                    self.start(peer, sink);
                }
                Ok(())
            }
            Word::Bye { messages } if self.phase == Phase::Open => {
                self.phase = Phase::Ending { messages, until: Instant::now() + LAST_MESSAGES };
                Ok(())
            }
            _ => Err(Error::Protocol("unexpected control message".into())),
        }
    }

    /// Adds the peer's endpoint to the address vector and posts receive buffers. The error is shown on both sides.
    fn meet(&mut self, end: &End, slots: &mut Slots) -> std::result::Result<(), String> {
        let ours = slots.endpoint.info();
        if ours.speaks() != end.speaks {
            let (ours, theirs) = (ours.provider(), &end.provider);
            return Err(format!("libfabric provider mismatch: one side uses {ours}, the other {theirs}"));
        }
        let address = slots.endpoint.peer(&end.address).map_err(|e| e.to_string())?;
        slots.expect().map_err(|e| e.to_string())?;
        self.far = Some(Far { address, name: end.name, token: end.token });
        Ok(())
    }

    /// Converts an error to the close reason: a failure during an outgoing handshake becomes `Unreachable`.
    pub fn gone(&self, reason: Error) -> Error {
        let (Some(address), Phase::Greeting { .. }) = (&self.target, self.phase) else { return reason };
        match reason {
            Error::Protocol(_) | Error::Refused(_) | Error::Os { .. } | Error::Unreachable(..) => reason,
            Error::PeerGone => Error::Unreachable(
                address.clone(),
                "closed during the handshake: the peer may have a different cluster key".into(),
            ),
            Error::Lost(because) => Error::Unreachable(address.clone(), because),
            _ => Error::Unreachable(address.clone(), reason.to_string()),
        }
    }

    /// Drops the queued posts and sends `Bye` with the number of messages sent.
    pub fn say_bye(&mut self) {
        self.queue = Queue::default();
        // If `Bye` cannot be sent, the peer sees the control channel close instead.
        let _ = self.link.send(&Word::Bye { messages: self.sent });
        let _ = self.link.flush();
    }

    /// Advances a disconnected connection. Returns true while output is still in flight to a live peer.
    pub fn is_leaving(&mut self, peer: PeerId, slots: &mut Slots) -> bool {
        let mut last_words = Vec::new();
        let ended = self.link.receive(&mut last_words).is_err();
        if ended || last_words.iter().any(|word| matches!(word, Word::Bye { .. })) {
            return false;
        }
        self.due = 0;
        let posted = self.post(peer, slots).is_ok() && self.link.flush().is_ok();
        posted && (self.under_way > 0 || self.unsent.is_some() || self.link.has_output())
    }

    /// Returns the connection's slots to the pool.
    pub fn leave(&mut self, slots: &mut Slots) {
        std::mem::take(&mut self.early).into_values().for_each(|(slot, _)| slots.give_back(slot));
        if let Some((slot, _)) = self.unsent.take() {
            slots.forget(slot);
        }
        if self.far.take().is_some() {
            slots.expect_less();
        }
    }
}

/// Hooks with which tests violate the protocol.
#[cfg(test)]
impl Connection {
    /// Replaces the token in outgoing messages and returns the previous one.
    pub fn show(&mut self, token: Token) -> Token {
        std::mem::replace(&mut self.far.as_mut().expect("the connection is open").token, token)
    }

    /// Resets the sequence number and the credits.
    pub fn begin_anew(&mut self) {
        (self.sent, self.credits) = (0, WINDOW);
    }

    pub fn skip_a_window(&mut self) {
        self.sent += u64::from(WINDOW);
    }

    pub fn return_too_much(&mut self) {
        self.due = 1;
    }
}
