//! One verbs connection: its control channel, queue pair and state machine.
//!
//! 1. *Offer*: the connecting side creates a queue pair and sends its parameters with the hello.
//! 2. *Reply*: the accepting side creates and connects its own queue pair and sends its parameters.
//! 3. *Ready*: the connecting side connects its queue pair. The accepting side emits `Accepted` and may post.
//! 4. *Ready-ack*: the connecting side emits `Connected` and starts posting.
//!
//! A connection ends with a *bye* (which carries the number of posts sent, so that the last ones are still delivered),
//! the end of the control channel, a failed work request, or an async event from the device.

use std::os::fd::BorrowedFd;

use super::queue::{Failed, is_flush};
use super::rail::Rail;
use super::receiver::Receiver;
use super::receives::BUFFER;
use super::sender::Sender;
use super::sys::{
    IBV_WC_RECV, IBV_WC_RECV_RDMA_WITH_IMM, IBV_WC_REM_ACCESS_ERR, IBV_WC_RETRY_EXC_ERR, IBV_WC_SUCCESS,
    IBV_WC_WITH_IMM, ibv_wc,
};
use super::wire::{Control, Endpoint, SendImmediate, WriteImmediate};
use crate::connections::{self, Phase, State};
use crate::key::Token;
use crate::link::Link;
use crate::regions::Regions;
use crate::{Error, Event, PeerId, RegionId, Result, Unusable};

/// The error text for a peer's RDMA operation that moved the local queue pair to the error state.
const DENIED: &str = "the local NIC rejected a malformed request or a write that its key does not allow";

pub struct Connection {
    pub link: Link<Control>,
    /// While draining, `posts` counts SENDs and WRITEs WITH IMMEDIATE.
    pub state: State,
    /// Index of the connection's RDMA port in the transport's `rails`.
    pub rail: usize,
    /// Declared before `sender` so that memory windows are dropped before the queue pair they are bound to. Destroying
    /// a queue pair may wait for its windows (for a minute on rxe).
    pub receiver: Receiver,
    /// `None` until the queue pair is created.
    pub sender: Option<Sender>,
    /// The initial packet sequence number (PSN) sent to the peer.
    first_psn: u32,
    /// `Rail::changes` when the port's address was sent to the peer; detects a port change during the handshake.
    changes: u32,
    /// The random id of the peer's transport, which changes when the peer restarts; `None` until received.
    pub incarnation: Option<u64>,
    /// The payload that the peer passed to `connect`, which identifies the peer.
    hello: Vec<u8>,
    /// The peer's `ReadyAck`, the last handshake message, has been received.
    acknowledged: bool,
}

impl connections::Connection for Connection {
    const TRANSPORT: &str = "verbs";
    const EXPECTED_ADDRESS: &str = "expected verbs://host:port";

    fn parts(&mut self) -> (&mut State, BorrowedFd<'_>) {
        (&mut self.state, self.link.socket())
    }

    fn has_output(&self) -> bool {
        self.link.has_output()
    }

    #[inline]
    fn needs_attention(&self) -> bool {
        let posts = self.sender.as_ref().is_some_and(Sender::needs_attention);
        posts || self.state.ready || self.state.broken.is_some() || self.receiver.is_opening() || self.link.has_output()
    }
}

impl Connection {
    pub fn new(link: Link<Control>, state: State, rail: usize) -> Self {
        Self {
            link,
            state,
            rail,
            sender: None,
            receiver: Receiver::default(),
            first_psn: 0,
            changes: 0,
            incarnation: None,
            hello: Vec::new(),
            acknowledged: false,
        }
    }

    /// Creates the queue pair and queues `Offer`, the first handshake message.
    pub fn offer(&mut self, peer: PeerId, rail: &mut Rail, attempt: u32, hello: &[u8]) -> Result<()> {
        let endpoint = self.create_queue_pair(peer, rail)?;
        self.link.send(&Control::Offer { endpoint, attempt, hello: hello.to_vec() })
    }

    fn create_queue_pair(&mut self, peer: PeerId, rail: &mut Rail) -> Result<Endpoint> {
        self.first_psn = random_psn()?;
        let (sender, endpoint) = rail.create_sender(self.first_psn)?;
        rail.add_peer(endpoint.queue_pair, peer);
        self.changes = rail.changes;
        self.sender = Some(sender);
        Ok(endpoint)
    }

    /// Releases the connection's memory windows, queue pair and receive buffers.
    pub fn release(&mut self, rail: &mut Rail) {
        self.receiver.close();
        if let Some(sender) = self.sender.take() {
            rail.release(sender);
        }
    }

    /// Fails if the queue pair does not exist yet.
    #[inline]
    pub fn sender(&mut self, peer: PeerId) -> Result<&mut Sender> {
        match &mut self.sender {
            Some(sender) => Ok(sender),
            None => Err(Error::UnknownPeer(peer)),
        }
    }

    /// Handles the outcome of a send or write: errors that the caller can fix are returned, and all others break the
    /// connection. Adds the connection to `active_list` if it has work left for the next poll.
    #[inline]
    pub fn after_post(&mut self, peer: PeerId, outcome: Result<()>, active_list: &mut Vec<PeerId>) -> Result<()> {
        match outcome {
            Ok(()) => {}
            Err(e @ (Error::Full { .. } | Error::UnknownPeer(_))) => return Err(e),
            Err(e) => drop(self.state.broken.get_or_insert(e)),
        }
        let needs_service = self.state.broken.is_some() || self.sender.as_ref().is_some_and(Sender::needs_attention);
        if needs_service {
            self.state.mark_active(peer, active_list);
        }
        Ok(())
    }

    /// Returns true if a poll would make progress immediately, so the transport must not sleep.
    pub fn has_work(&self) -> bool {
        let posts = self
            .sender
            .as_ref()
            .is_some_and(|s| !s.open_requests.is_empty() || !s.bound.is_empty() || s.owed.is_deferred());
        posts || self.state.ready || self.state.broken.is_some()
    }

    /// Arms the send completion queue if work requests are in flight. Returns true if completions have already arrived.
    pub fn arm_completions(&mut self) -> Result<bool> {
        let Some(sender) = &mut self.sender else { return Ok(false) };
        if !sender.queue.busy() {
            return Ok(false);
        }
        sender.queue.arm()?;
        let free_before = sender.queue.free_entries();
        // The next poll finds a failed work request again and reports it.
        let failed = sender.reap()?.is_err();
        Ok(failed || sender.queue.free_entries() != free_before)
    }

    /// Handles a receive completion. An error is the reason to close the connection.
    #[inline]
    pub fn receive(
        &mut self,
        peer: PeerId,
        completion: &ibv_wc,
        rail: &Rail,
        regions: &Regions,
        buffer: &mut [u8; BUFFER],
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        if completion.status != IBV_WC_SUCCESS {
            let text = super::objects::status_text(&rail.context, completion.status);
            return Err(Error::Lost(format!("{}: a receive failed: {text}", rail.name)));
        }
        if self.open_on_early_post()? {
            sink(Event::Connected { peer });
        }
        let immediate = u32::from_be(completion.imm_data);
        match completion.opcode {
            IBV_WC_RECV_RDMA_WITH_IMM => {
                let sender = self.sender.as_mut().ok_or_else(unexpected_message)?;
                self.receiver.handle_write(peer, WriteImmediate::decode(immediate), sender, sink)
            }
            IBV_WC_RECV if completion.wc_flags & IBV_WC_WITH_IMM != 0 => {
                let kind = SendImmediate::decode(immediate)?;
                let payload = rail.receives.read(completion.wr_id, completion.byte_len, buffer);
                let absent = || Error::Lost("receive completion has an invalid buffer id or length".into());
                let sender = self.sender.as_mut().ok_or_else(unexpected_message)?;
                let context = (sender, regions, &self.hello[..]);
                self.receiver.handle_send(peer, kind, payload.ok_or_else(absent)?, context, sink)
            }
            _ => Err(Error::Protocol("received a SEND without immediate data".into())),
        }
    }

    /// Services the control channel and the send queue. An error is the reason to close the connection.
    pub fn advance(
        &mut self,
        peer: PeerId,
        rails: &mut [Rail],
        regions: &Regions,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        if let Some(broken) = self.state.broken.take() {
            return Err(broken);
        }
        if self.state.ready {
            self.state.ready = false;
            self.read_control(peer, rails, regions, sink)?;
        }
        match self.state.phase {
            Phase::Draining { posts, .. } if self.receiver.posts >= posts => Err(Error::PeerGone),
            // The peer is closing and accepts no more messages or writes.
            Phase::Draining { .. } => Ok(()),
            Phase::Handshake { .. } | Phase::Open => self.service_send_queue(&rails[self.rail]),
        }
    }

    /// Reaps send completions, posts queued work, returns credits and binds memory windows.
    pub fn service_send_queue(&mut self, rail: &Rail) -> Result<()> {
        let Some(sender) = &mut self.sender else { return self.link.flush() };
        if let Err(failed) = sender.reap()? {
            return Err(failure_reason(failed, rail));
        }
        if sender.has_output() {
            sender.flush()?;
        }
        for (region, token) in sender.open_requests.drain(..) {
            self.link.send(&Control::Open { region, token: token.0 })?;
        }
        sender.return_credits()?;
        if self.receiver.is_opening() {
            let mut replies = Vec::new();
            self.receiver.advance_grants(sender, |message| replies.push(message))?;
            for message in replies {
                self.link.send(&message)?;
            }
        }
        self.link.flush()
    }

    /// Reads and handles control messages.
    fn read_control(
        &mut self,
        peer: PeerId,
        rails: &mut [Rail],
        regions: &Regions,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        let mut messages = Vec::new();
        let ended = self.link.receive(&mut messages);
        for message in messages {
            self.handle_control(peer, message, rails, regions, sink)?;
        }
        match self.state.finish_read(ended) {
            Err(Error::PeerGone) if self.is_broken_by_peer() => Err(Error::Protocol(DENIED.into())),
            outcome => outcome,
        }
    }

    /// Returns true if a request from the peer moved the queue pair to the error state. Not every device raises an
    /// async event for this (rxe does not).
    fn is_broken_by_peer(&mut self) -> bool {
        let Some(sender) = self.sender.as_mut().filter(|_| self.state.phase == Phase::Open) else { return false };
        matches!(sender.reap(), Ok(Ok(()))) && sender.queue.was_broken_by_peer()
    }

    fn handle_control(
        &mut self,
        peer: PeerId,
        message: Control,
        rails: &mut [Rail],
        regions: &Regions,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        let in_handshake = self.state.is_handshaking();
        let connecting = self.state.target.is_some();
        match message {
            Control::Offer { endpoint, attempt, hello } if in_handshake && !connecting && self.sender.is_none() => {
                self.rail = select_rail(rails, attempt).map_err(|why| Error::os("accepting a peer", why))?;
                let rail = &mut rails[self.rail];
                let local = self.create_queue_pair(peer, rail)?;
                if let Some(sender) = &mut self.sender {
                    rail.connect(sender, &endpoint, self.first_psn)?;
                }
                self.hello = hello;
                self.incarnation = Some(endpoint.incarnation);
                self.link.send(&Control::Reply(local))?;
            }
            Control::Reply(endpoint) if in_handshake && connecting => {
                let Some(sender) = &mut self.sender else { return Err(unexpected_message()) };
                let rail = &mut rails[self.rail];
                if !rail.is_usable() || rail.changes != self.changes {
                    return Err(Error::Lost(format!("{}: the port changed during the handshake", rail.name)));
                }
                rail.connect(sender, &endpoint, self.first_psn)?;
                self.incarnation = Some(endpoint.incarnation);
                self.link.send(&Control::Ready)?;
            }
            Control::Ready if in_handshake && !connecting && self.sender.is_some() => {
                self.link.send(&Control::ReadyAck)?;
                self.start()?;
                sink(Event::Accepted { peer, hello: &self.hello });
            }
            Control::ReadyAck if connecting && !self.acknowledged => {
                self.acknowledged = true;
                if in_handshake {
                    self.start()?;
                    sink(Event::Connected { peer });
                }
            }
            Control::Open { region, token } if !in_handshake => {
                let rail = &rails[self.rail];
                let registered = rail.registered(RegionId(region));
                let device = (regions, &rail.pd, rail.windows);
                self.receiver.open(region, Token(token), device, registered)?;
            }
            Control::Opened { region, target } if !in_handshake => {
                let Some(sender) = &mut self.sender else { return Err(unexpected_message()) };
                sender.opened(region, target)?;
            }
            Control::Bye { posts } if self.state.phase == Phase::Open => {
                self.state.begin_draining(posts);
            }
            _ => return Err(unexpected_message()),
        }
        Ok(())
    }

    /// Ends the handshake and allows messages and writes to be posted.
    fn start(&mut self) -> Result<()> {
        self.state.phase = Phase::Open;
        self.sender.as_mut().ok_or_else(unexpected_message)?.open = true;
        Ok(())
    }

    /// Opens an outgoing connection if the peer's first data overtakes its `ReadyAck` handshake message, and returns
    /// true in that case. This is safe because the peer sends data only after receiving `Ready`.
    #[inline]
    pub fn open_on_early_post(&mut self) -> Result<bool> {
        if !self.state.is_handshaking() || self.state.target.is_none() {
            return Ok(false);
        }
        self.start()?;
        Ok(true)
    }

    /// Drops queued messages and writes, and sends `Bye` with the number already posted, which stay in flight.
    pub fn send_bye(&mut self) {
        let Some(sender) = &mut self.sender else { return };
        sender.drop_queued();
        let posts = sender.posts;
        // Errors can be ignored: a peer that misses the `Bye` message sees the control channel close.
        let _ = sender.queue.signal_last();
        let _ = self.link.send(&Control::Bye { posts });
        let _ = self.link.flush();
    }

    /// Returns true if output is still in flight and the peer is still connected.
    pub fn is_delivering(&mut self) -> bool {
        let mut messages = Vec::new();
        let ended = self.link.receive(&mut messages).is_err();
        if ended || messages.iter().any(|message| matches!(message, Control::Bye { .. })) {
            return false;
        }
        let link = self.link.has_output() && self.link.flush().is_ok() && self.link.has_output();
        let Some(sender) = &mut self.sender else { return false };
        link || (matches!(sender.reap(), Ok(Ok(()))) && sender.queue.signal_last().is_ok() && sender.queue.busy())
    }
}

fn unexpected_message() -> Error {
    Error::Protocol("control message is invalid in this connection state".into())
}

/// Selects a usable RDMA port, round-robin by `attempt`. The error explains why no port is usable.
pub fn select_rail(rails: &mut [Rail], attempt: u32) -> std::result::Result<usize, Unusable> {
    if rails.is_empty() {
        return Err("no RDMA port has come up yet".into());
    }
    let up: Vec<usize> = (0..rails.len()).filter(|i| rails[*i].is_usable()).collect();
    if up.is_empty() {
        let faults: Vec<String> = rails.iter().map(|rail| format!("{}: {}", rail.name, rail.fault())).collect();
        return Err(Unusable(format!("no RDMA port can be used ({})", faults.join("; "))));
    }
    Ok(up[attempt as usize % up.len()])
}

/// Converts a failed work request into a close reason.
fn failure_reason(failed: Failed, rail: &Rail) -> Error {
    let text = super::objects::status_text(&rail.context, failed.0);
    match failed.0 {
        IBV_WC_RETRY_EXC_ERR => Error::Lost(format!("{}: the peer did not acknowledge a packet: {text}", rail.name)),
        IBV_WC_REM_ACCESS_ERR => Error::Lost(format!("{}: the peer's NIC rejected a write: {text}", rail.name)),
        _ if is_flush(failed) => Error::Lost(format!("{}: the queue pair entered the error state", rail.name)),
        _ => Error::Lost(format!("{}: a work request failed: {text}", rail.name)),
    }
}

/// A random 24-bit packet sequence number.
fn random_psn() -> Result<u32> {
    let [a, b, c, ..] = Token::random()?.0;
    Ok(u32::from_le_bytes([a, b, c, 0]))
}
