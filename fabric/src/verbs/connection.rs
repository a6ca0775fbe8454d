//! One verbs connection: its control channel and queue pair.
//!
//! It begins with a [`Handshake`]. It ends with a *bye* (which carries the number of posts sent, so that the last ones
//! are still delivered), the end of the control channel, a failed work request, or an async event from the device.

use std::os::fd::BorrowedFd;
use std::time::Instant;

use super::early::EarlyPosts;
use super::handshake::{Established, Handshake, Shared};
use super::pairing::{AFTER_LOSS, History, Pair};
use super::queue::{Failed, is_flush};
use super::rail::Rail;
use super::receiver::Receiver;
use super::receives::BUFFER;
use super::sender::Sender;
use super::sys::{
    IBV_WC_RECV, IBV_WC_RECV_RDMA_WITH_IMM, IBV_WC_REM_ACCESS_ERR, IBV_WC_RETRY_EXC_ERR, IBV_WC_SUCCESS,
    IBV_WC_WITH_IMM, ibv_wc,
};
use super::wire::{Control, SendImmediate, WriteImmediate};
use crate::connections::{self, Phase, State};
use crate::key::Token;
use crate::link::Link;
use crate::regions::Regions;
use crate::{Error, Event, PeerId, RegionId, Result};

/// The error text for a peer's RDMA operation that moved the local queue pair to the error state.
const DENIED: &str = "the local NIC rejected a malformed request or a write that its key does not allow";

pub struct Connection {
    pub link: Link<Control>,
    /// While draining, `posts` counts SENDs and WRITEs WITH IMMEDIATE.
    pub state: State,
    /// Index of the connection's RDMA port in the transport's `rails`, once it has a `sender`.
    pub rail: usize,
    /// Declared before `sender` so that memory windows are dropped before the queue pair they are bound to. Destroying
    /// a queue pair may wait for its windows (for a minute on rxe).
    pub receiver: Receiver,
    /// Exactly one of these two is set, until the connection is released.
    pub sender: Option<Sender>,
    handshake: Option<Box<Handshake>>,
    /// The ports of an outgoing connection.
    pair: Option<Pair>,
    /// The payload that the peer passed to `connect`, which identifies the peer.
    hello: Vec<u8>,
    /// No further `ReadyAck` is due. It can arrive after the peer's first post has ended the handshake.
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
        let posts = match &self.sender {
            Some(sender) => sender.needs_attention(),
            None => self.handshake.as_deref().is_some_and(Handshake::needs_attention),
        };
        posts || self.state.ready || self.state.broken.is_some() || self.receiver.is_opening() || self.link.has_output()
    }
}

impl Connection {
    pub fn new(link: Link<Control>, state: State, handshake: Handshake) -> Self {
        let handshake = Some(Box::new(handshake));
        let receiver = Receiver::default();
        let hello = Vec::new();
        Self { link, state, rail: 0, receiver, sender: None, handshake, pair: None, hello, acknowledged: false }
    }

    /// Releases the connection's memory windows, queue pair and receive buffers. `reason` is why it has ended.
    pub fn release(&mut self, rails: &mut [Rail], history: &mut History, reason: Option<&Error>) {
        self.receiver.close();
        if let Some(sender) = self.sender.take() {
            rails[self.rail].release(sender);
        }
        if let Some(handshake) = self.handshake.take() {
            handshake.release(rails, history);
        }
        if let (Some(target), Some(pair), Some(Error::Lost(_))) = (&self.state.target, self.pair.take(), reason) {
            history.record(target, pair, Instant::now(), AFTER_LOSS);
        }
    }

    /// Takes the caller's posts during the handshake.
    pub fn early_posts(&mut self, peer: PeerId) -> Result<&mut EarlyPosts> {
        self.handshake.as_mut().map(|handshake| &mut handshake.early).ok_or(Error::UnknownPeer(peer))
    }

    /// The number of writes whose source bytes are still in use.
    pub fn pending(&self) -> usize {
        match &self.sender {
            Some(sender) => sender.pending(),
            None => self.handshake.as_ref().map_or(0, |handshake| handshake.early.writes),
        }
    }

    /// Fails during the handshake.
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
    pub fn arm_completions(&mut self, rails: &[Rail]) -> Result<bool> {
        let Some(sender) = &mut self.sender else {
            return self.handshake.as_mut().map_or(Ok(false), |handshake| handshake.arm(rails));
        };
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
        if let Some(handshake) = &mut self.handshake {
            let established = handshake.handle_post()?;
            self.start(peer, established, rail, sink)?;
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
    pub fn advance(&mut self, peer: PeerId, shared: &mut Shared<'_>, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        if let Some(broken) = self.state.broken.take() {
            return Err(broken);
        }
        if self.state.ready {
            self.state.ready = false;
            self.read_control(peer, shared, sink)?;
        }
        if let Some(handshake) = &mut self.handshake {
            handshake.advance(peer, &mut self.link, shared)?;
            return self.link.flush();
        }
        match self.state.phase {
            Phase::Draining { posts, .. } if self.receiver.posts >= posts => Err(Error::PeerGone),
            // The peer is closing and accepts no more messages or writes.
            Phase::Draining { .. } => Ok(()),
            Phase::Handshake { .. } | Phase::Open => self.service_send_queue(&shared.ports.rails[self.rail]),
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
    fn read_control(&mut self, peer: PeerId, shared: &mut Shared<'_>, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        let mut messages = Vec::new();
        let ended = self.link.receive(&mut messages);
        for message in messages {
            self.handle_control(peer, message, shared, sink)?;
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
        shared: &mut Shared<'_>,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        if let Some(handshake) = &mut self.handshake {
            let Some(established) = handshake.handle(message, &mut self.link, shared)? else { return Ok(()) };
            if let (Some(target), Some(pair)) = (&self.state.target, &established.pair) {
                shared.history.clear(target, pair);
            }
            self.acknowledged = true;
            let rail = &shared.ports.rails[established.rail];
            return self.start(peer, established, rail, sink);
        }
        match message {
            Control::ReadyAck if !self.acknowledged => self.acknowledged = true,
            Control::Open { region, token } => {
                let rail = &shared.ports.rails[self.rail];
                let registered = rail.registered(RegionId(region));
                let device = (shared.regions, &rail.pd, rail.windows);
                self.receiver.open(region, Token(token), device, registered)?;
            }
            Control::Opened { region, target } => {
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

    /// Ends the handshake, and posts what the caller has queued during it.
    #[cold]
    fn start(
        &mut self,
        peer: PeerId,
        established: Established,
        rail: &Rail,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        let early = self.handshake.take().map(|handshake| handshake.early).unwrap_or_default();
        self.rail = established.rail;
        self.hello = established.hello;
        self.pair = established.pair;
        self.state.phase = Phase::Open;
        let sender = self.sender.insert(established.sender);
        if let Some(Pair { local, remote }) = &self.pair {
            tracing::debug!(local, remote, "connected two RDMA ports");
            sink(Event::Connected { peer });
            return early.post(peer, sender, rail);
        }
        sink(Event::Accepted { peer, hello: &self.hello });
        self.link.send(&Control::ReadyAck)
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

pub fn unexpected_message() -> Error {
    Error::Protocol("control message is invalid in this connection state".into())
}

/// Converts a failed work request into a close reason.
pub fn failure_reason(failed: Failed, rail: &Rail) -> Error {
    let text = super::objects::status_text(&rail.context, failed.0);
    match failed.0 {
        IBV_WC_RETRY_EXC_ERR => Error::Lost(format!("{}: the peer did not acknowledge a packet: {text}", rail.name)),
        IBV_WC_REM_ACCESS_ERR => Error::Lost(format!("{}: the peer's NIC rejected a write: {text}", rail.name)),
        _ if is_flush(failed) => Error::Lost(format!("{}: the queue pair entered the error state", rail.name)),
        _ => Error::Lost(format!("{}: a work request failed: {text}", rail.name)),
    }
}
