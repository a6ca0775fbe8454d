//! One ofi connection: its control channel and the messages between the two endpoints.
//!
//! 1. *Offer*: the connecting side sends its endpoint address and its hello.
//! 2. *Reply*: the accepting side sends its own address, or refuses.
//! 3. *Ready*: the connecting side may now post. The accepting side emits `Accepted` on this control message or on the
//!    first data message, whichever arrives first.
//!
//! Each side uses its newest [endpoint](super::endpoints). The connecting side learns only from the reply whether the
//! endpoint that it offered is stalled for this peer. If so, it sends *Retry* with a new one, and gets another reply.
//!
//! Flow control is credit-based: each side may have at most [`WINDOW`] unacknowledged messages, so it cannot exhaust
//! the peer's receive buffers. Messages carry sequence numbers, because short ones may overtake long ones.

use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;

use super::endpoints::{EndpointId, Endpoints};
use super::slingshot;
use super::slots::Slots;
use super::wire::{Control, EndpointInfo, HEADER, Header, WINDOW};
use crate::connections::{self, Phase, State};
use crate::inbox::Inbox;
use crate::key::Token;
use crate::link::Link;
use crate::queue::{Queue, SendBuffer};
use crate::regions::Regions;
use crate::{Error, Event, PeerId, Result, Unusable};

/// Once this many flow-control credits are owed to the peer, a message is sent just to return them.
const CREDIT_RETURN_THRESHOLD: u16 = WINDOW / 2;

/// The remote end of the connection.
struct Remote {
    /// The peer's entry in the libfabric address vector.
    address: u64,
    name: u64,
    token: Token,
}

pub struct Connection {
    pub link: Link<Control>,
    pub state: State,
    /// The secret token that incoming data messages must carry to be accepted.
    pub token: Token,
    /// The local endpoint. It is open as long as `remote` is set.
    endpoint: EndpointId,
    remote: Option<Remote>,
    pub queue: Queue,
    inbox: Inbox,
    /// The next sequence number, the remaining flow-control credits, and a filled message buffer (slot index, length)
    /// that the endpoint's send queue could not take yet.
    sent: u64,
    credits: u16,
    unsent: Option<(u32, usize)>,
    /// Sends that have not completed.
    pub in_flight: usize,
    /// The number of messages consumed, the flow-control credits owed to the peer, and out-of-order messages.
    taken: u64,
    credits_owed: u16,
    out_of_order: BTreeMap<u64, (u32, usize)>,
}

impl connections::Connection for Connection {
    const TRANSPORT: &str = "ofi";
    const EXPECTED_ADDRESS: &str = "expected ofi://host:port";

    fn parts(&mut self) -> (&mut State, BorrowedFd<'_>) {
        (&mut self.state, self.link.socket())
    }

    fn has_output(&self) -> bool {
        self.link.has_output()
    }

    #[inline]
    fn needs_attention(&self) -> bool {
        self.has_work() || self.link.has_output()
    }
}

impl Connection {
    pub fn new(link: Link<Control>, state: State) -> Result<Self> {
        Ok(Self {
            link,
            state,
            token: Token::random()?,
            endpoint: 0,
            remote: None,
            queue: Queue::default(),
            inbox: Inbox::default(),
            sent: 0,
            credits: WINDOW,
            unsent: None,
            in_flight: 0,
            taken: 0,
            credits_owed: 0,
            out_of_order: BTreeMap::new(),
        })
    }

    /// Returns true if the connection is attached to this local endpoint, and to this entry of its address vector if
    /// one is given.
    pub fn uses(&self, endpoint: EndpointId, entry: Option<u64>) -> bool {
        let leads_there = |remote: &Remote| entry.is_none_or(|entry| entry == remote.address);
        self.endpoint == endpoint && self.remote.as_ref().is_some_and(leads_there)
    }

    /// Describes the local endpoint for the handshake.
    fn local_endpoint(&self, peer: PeerId, slots: &Slots) -> Result<EndpointInfo> {
        let info = slots.endpoint.info();
        let address = slots.endpoint.address()?;
        Ok(EndpointInfo {
            protocol: info.protocol(),
            provider: info.provider(),
            address,
            name: peer.0,
            token: self.token,
            vnis: slots.endpoint.vnis.clone(),
        })
    }

    /// Starts the handshake of an outgoing connection.
    pub fn offer(&mut self, peer: PeerId, slots: &Slots, hello: &[u8]) -> Result<()> {
        self.endpoint = slots.id;
        let end = self.local_endpoint(peer, slots)?;
        self.link.send(&Control::Offer { end, hello: hello.to_vec() })
    }

    /// Returns true if a poll could make progress right now.
    pub fn has_work(&self) -> bool {
        let open = self.state.phase == Phase::Open;
        let posts = self.unsent.is_some()
            || self.credits_owed >= CREDIT_RETURN_THRESHOLD
            || (self.credits > 0 && !self.queue.is_empty());
        self.state.ready || self.state.broken.is_some() || (open && posts)
    }

    /// Handles control messages and sends queued frames. An error is the reason to close the connection.
    pub fn advance(&mut self, peer: PeerId, endpoints: &mut Endpoints, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        if let Some(broken) = self.state.broken.take() {
            return Err(broken);
        }
        if std::mem::take(&mut self.state.ready) {
            self.read_control(peer, endpoints, sink)?;
        }
        match self.state.phase {
            Phase::Draining { posts, .. } if self.taken >= posts => return Err(Error::PeerGone),
            Phase::Open => self.post(peer, endpoints)?,
            // The peer is no longer, or not yet, receiving.
            Phase::Draining { .. } | Phase::Handshake { .. } => {}
        }
        self.link.flush()
    }

    /// Sends queued frames as far as the flow-control credits and the endpoint's send queue allow.
    pub fn post(&mut self, peer: PeerId, endpoints: &mut Endpoints) -> Result<()> {
        let Some(Remote { address, name, token }) = self.remote else { return Ok(()) };
        let slots = endpoints.get(self.endpoint);
        loop {
            if let Some((slot, len)) = self.unsent {
                if !slots.send(slot, len, (peer, address))? {
                    return Ok(());
                }
                self.unsent = None;
                self.in_flight += 1;
            }
            let carries = self.credits > 0 && !self.queue.is_empty();
            if !carries && self.credits_owed < CREDIT_RETURN_THRESHOLD {
                return Ok(());
            }
            let slot = slots.begin()?;
            let number = carries.then_some(self.sent);
            let header = Header { name, token, number, returned: std::mem::take(&mut self.credits_owed) };
            slots.endpoint.fill(slot, 0).append(&header.encode());
            let mut writer = slots.endpoint.fill(slot, HEADER);
            if carries {
                self.queue.drain_into(&mut writer).map_err(|e| Error::os("filling a message", e))?;
                self.sent += 1;
                self.credits -= 1;
            }
            self.unsent = Some((slot, writer.filled));
        }
    }

    /// Handles a data message whose connection token has been verified. An error is the reason to close the connection.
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
            (Some(credits), number)
                if number.is_none_or(|n| window.contains(&n) && !self.out_of_order.contains_key(&n)) =>
            {
                self.credits = credits;
                number
            }
            _ => {
                slots.repost(slot);
                return Err(Error::Protocol("message has an invalid sequence number or credit count".into()));
            }
        };
        if self.state.is_handshaking() {
            // Data may overtake `Ready` on an incoming connection; any other early data is a protocol violation.
            if self.state.target.is_some() {
                slots.repost(slot);
                return Err(Error::Protocol("data message arrived before the handshake ended".into()));
            }
            self.start(peer, sink);
        }
        let Some(number) = number else {
            slots.repost(slot);
            return Ok(());
        };
        self.out_of_order.insert(number, (slot, len));
        while let Some((slot, len)) = self.out_of_order.remove(&self.taken) {
            let frames = &slots.endpoint.bytes(slot, len)[HEADER..];
            let all = frames.len();
            let taken = self.inbox.take(peer, regions, frames, sink);
            slots.repost(slot);
            if taken? < all {
                return Err(Error::Protocol("frame header is split across messages".into()));
            }
            self.taken += 1;
            self.credits_owed += 1;
        }
        Ok(())
    }

    /// Completes the handshake and emits `Connected` or `Accepted`.
    fn start(&mut self, peer: PeerId, sink: &mut dyn FnMut(Event<'_>)) {
        self.state.phase = Phase::Open;
        match &self.state.target {
            Some(_) => sink(Event::Connected { peer }),
            None => sink(Event::Accepted { peer, hello: &self.inbox.hello }),
        }
    }

    /// Reads and handles control messages.
    fn read_control(&mut self, peer: PeerId, endpoints: &mut Endpoints, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        let mut messages = Vec::new();
        let ended = self.link.receive(&mut messages);
        for message in messages {
            self.handle_control(peer, message, endpoints, sink)?;
        }
        self.state.finish_read(ended)
    }

    fn handle_control(
        &mut self,
        peer: PeerId,
        message: Control,
        endpoints: &mut Endpoints,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        let in_handshake = self.state.is_handshaking();
        let connecting = self.state.target.is_some();
        match message {
            Control::Offer { end, hello } if in_handshake && !connecting && self.remote.is_none() => {
                self.inbox.hello = hello;
                self.reply(peer, &end, endpoints)
            }
            Control::Retry(end) if in_handshake && !connecting && self.remote.is_some() => {
                self.release(endpoints);
                self.reply(peer, &end, endpoints)
            }
            Control::Reply(end) if in_handshake && connecting => {
                let offered = self.endpoint;
                self.add_remote(&end, endpoints).map_err(|error| Error::Lost(error.0))?;
                if self.endpoint != offered {
                    let end = self.local_endpoint(peer, endpoints.get(self.endpoint))?;
                    self.release(endpoints);
                    return self.link.send(&Control::Retry(end));
                }
                self.link.send(&Control::Ready)?;
                self.start(peer, sink);
                Ok(())
            }
            Control::Refuse(reason) if in_handshake && connecting => Err(Error::Lost(reason)),
            Control::Ready if !connecting && self.remote.is_some() => {
                if in_handshake {
                    self.start(peer, sink);
                }
                Ok(())
            }
            Control::Bye { messages } if self.state.phase == Phase::Open => {
                self.state.begin_draining(messages);
                Ok(())
            }
            _ => Err(Error::Protocol("unexpected control message".into())),
        }
    }

    /// Accepts or refuses the endpoint that the connecting side has offered.
    fn reply(&mut self, peer: PeerId, end: &EndpointInfo, endpoints: &mut Endpoints) -> Result<()> {
        if let Err(reason) = self.add_remote(end, endpoints) {
            self.link.send(&Control::Refuse(reason.to_string()))?;
            self.link.flush()?;
            return Err(Error::Protocol(reason.to_string()));
        }
        let end = self.local_endpoint(peer, endpoints.get(self.endpoint))?;
        self.link.send(&Control::Reply(end))
    }

    /// Selects the local endpoint, adds the peer's endpoint to its address vector and posts receive buffers. The error
    /// is shown on both sides.
    fn add_remote(&mut self, end: &EndpointInfo, endpoints: &mut Endpoints) -> std::result::Result<(), Unusable> {
        let slots = endpoints.for_peer(&end.address).map_err(|e| e.to_string())?;
        let local = slots.endpoint.info();
        if local.protocol() != end.protocol {
            let local = local.provider();
            let remote = &end.provider;
            return Err(Unusable(format!("libfabric provider mismatch: one side uses {local}, the other {remote}")));
        }
        slingshot::check(&slots.endpoint.vnis, &end.vnis)?;
        let address = slots.endpoint.peer(&end.address).map_err(|e| e.to_string())?;
        slots.add_connection().map_err(|e| e.to_string())?;
        self.endpoint = slots.id;
        self.remote = Some(Remote { address, name: end.name, token: end.token });
        Ok(())
    }

    /// Drops the queued frames and sends the `Bye` control message with the number of data messages sent.
    pub fn send_bye(&mut self) {
        self.queue = Queue::default();
        // If `Bye` cannot be sent, the peer sees the control channel close instead.
        let _ = self.link.send(&Control::Bye { messages: self.sent });
        let _ = self.link.flush();
    }

    /// Advances a disconnected connection. Returns true while output is still in flight to a live peer.
    pub fn is_delivering(&mut self, peer: PeerId, endpoints: &mut Endpoints) -> bool {
        let mut messages = Vec::new();
        let ended = self.link.receive(&mut messages).is_err();
        if ended || messages.iter().any(|message| matches!(message, Control::Bye { .. })) {
            return false;
        }
        self.credits_owed = 0;
        let posted = self.post(peer, endpoints).is_ok() && self.link.flush().is_ok();
        posted && (self.in_flight > 0 || self.unsent.is_some() || self.link.has_output())
    }

    /// Returns the connection's message buffers to the endpoint's pool.
    pub fn release(&mut self, endpoints: &mut Endpoints) {
        if self.remote.take().is_none() {
            return;
        }
        let slots = endpoints.get(self.endpoint);
        std::mem::take(&mut self.out_of_order).into_values().for_each(|(slot, _)| slots.repost(slot));
        if let Some((slot, _)) = self.unsent.take() {
            slots.release(slot);
        }
        slots.remove_connection();
    }
}

/// Hooks with which tests violate the protocol.
#[cfg(test)]
impl Connection {
    /// Replaces the token in outgoing messages and returns the previous one.
    pub fn replace_token(&mut self, token: Token) -> Token {
        std::mem::replace(&mut self.remote.as_mut().expect("the connection is open").token, token)
    }

    /// Resets the send sequence number and the flow-control credits.
    pub fn reset_sequence(&mut self) {
        self.sent = 0;
        self.credits = WINDOW;
    }

    pub fn skip_a_window(&mut self) {
        self.sent += u64::from(WINDOW);
    }

    pub fn return_too_much(&mut self) {
        self.credits_owed = 1;
    }
}
