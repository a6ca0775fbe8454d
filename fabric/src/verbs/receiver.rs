//! The receiving half of a connection: reassembles messages, delivers notifications, applies staged writes, and manages
//! the peer's write access.

use std::sync::Arc;

use super::device::{Mr, Pd};
use super::objects::Window;
use super::sender::Sender;
use super::staging::StagingBuffer;
use super::wire::{Control, SendImmediate, StagedWrite, Target, WriteImmediate};
use crate::key::Token;
use crate::regions::Regions;
use crate::{Error, Event, MAX_SEND, Notify, PeerId, Result};

/// A region that the peer may write, directly or through the staging buffer.
struct Grant {
    region: u32,
    token: Token,
    /// The region has a write guard, so writes go through the staging buffer.
    guarded: bool,
    /// `None` for guarded regions, GPU memory, and devices without memory windows.
    window: Option<Window>,
    target: Target,
    bind_state: BindState,
    /// The `Opened` reply has been sent.
    replied: bool,
    /// The region was deregistered. This entry is kept until a pending memory window bind completes, because binding a
    /// freed window breaks the queue pair.
    revoked: bool,
}

/// The state of a memory window's bind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BindState {
    /// Waiting for space in the send queue.
    Pending,
    /// The bind work request is in flight.
    InFlight,
    /// The window is bound, or there is none to bind.
    Bound,
}

/// The pseudo region id of the staging buffer's memory window.
const STAGING_WINDOW: u32 = u32::MAX;

#[derive(Default)]
pub struct Receiver {
    message: Vec<u8>,
    /// Bytes still missing from the current message.
    rest: usize,
    grants: Vec<Grant>,
    staging: Option<StagingBuffer>,
    /// Total SENDs and WRITEs WITH IMMEDIATE received.
    pub posts: u64,
}

fn violation(what: &'static str) -> Error {
    Error::Protocol(what.into())
}

impl Receiver {
    /// Handles an RDMA WRITE WITH IMMEDIATE.
    #[inline]
    pub fn handle_write(
        &mut self,
        peer: PeerId,
        immediate: WriteImmediate,
        sender: &mut Sender,
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        self.consumed(sender, immediate.receives)?;
        self.notify(peer, immediate.notify, sink)
    }

    #[inline]
    fn notify(&mut self, peer: PeerId, notify: u32, sink: &mut dyn FnMut(Event<'_>)) -> Result<()> {
        if self.rest > 0 {
            return Err(violation("notification arrived between the fragments of a message"));
        }
        sink(Event::Notified { peer, notify: Notify(notify) });
        Ok(())
    }

    /// Handles a SEND. `hello` is the peer's handshake payload, by which write guards identify the peer.
    pub fn handle_send(
        &mut self,
        peer: PeerId,
        immediate: SendImmediate,
        payload: &[u8],
        (sender, regions, hello): (&mut Sender, &Regions, &[u8]),
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        match immediate {
            SendImmediate::Credits { receives, slots } => {
                self.posts += 1;
                if !payload.is_empty() {
                    return Err(violation("credit message has a payload"));
                }
                // Credit messages cost no credit, so empty ones could be sent without limit.
                if (receives, slots) == (0, 0) {
                    return Err(violation("credit message returns no credits"));
                }
                Ok(sender.add_credits(receives, slots)?)
            }
            SendImmediate::Fragment { rest, receives } => {
                self.consumed(sender, receives)?;
                self.handle_fragment(peer, rest as usize, payload, sink)
            }
            SendImmediate::Landed { receives } => {
                self.consumed(sender, receives)?;
                let write = StagedWrite::decode(payload)?;
                self.apply_staged_write(&write, regions, hello)?;
                sender.owed.slot();
                if let Some(notify) = write.notify {
                    sink(Event::Notified { peer, notify: Notify(notify) });
                }
                Ok(())
            }
            SendImmediate::Notified { receives } => {
                self.consumed(sender, receives)?;
                let notify = payload.try_into().map_err(|_| violation("notification payload is not 4 bytes"))?;
                self.notify(peer, u32::from_le_bytes(notify), sink)
            }
        }
    }

    /// Accounts for one consumed receive buffer, and for the credits that the peer piggybacked on its message or write.
    #[inline]
    fn consumed(&mut self, sender: &mut Sender, piggybacked: u16) -> Result<()> {
        self.posts += 1;
        sender.owed.receive()?;
        if piggybacked > 0 {
            sender.add_credits(piggybacked, 0)?;
        }
        Ok(())
    }

    fn handle_fragment(
        &mut self,
        peer: PeerId,
        rest: usize,
        bytes: &[u8],
        sink: &mut dyn FnMut(Event<'_>),
    ) -> Result<()> {
        if self.rest == 0 && rest == 0 {
            sink(Event::Message { peer, payload: bytes });
            return Ok(());
        }
        if self.rest == 0 && bytes.len() + rest > MAX_SEND {
            return Err(violation("message exceeds the size limit"));
        }
        // Empty fragments would let a message continue forever.
        if bytes.is_empty() || (self.rest > 0 && bytes.len() + rest != self.rest) {
            return Err(violation("message fragment lengths are inconsistent"));
        }
        self.message.extend(bytes);
        self.rest = rest;
        if rest == 0 {
            sink(Event::Message { peer, payload: &self.message });
            self.message.clear();
            // Do not retain the allocation of a large message.
            self.message.shrink_to(MAX_SEND / 16);
        }
        Ok(())
    }

    fn apply_staged_write(&mut self, write: &StagedWrite, regions: &Regions, hello: &[u8]) -> Result<()> {
        if self.rest > 0 {
            return Err(violation("write arrived between the fragments of a message"));
        }
        let Some(staging) = &mut self.staging else {
            return Err(violation("staged write arrived before a staging buffer was granted"));
        };
        if write.len > super::staging::SLOT {
            return Err(violation("staged write is longer than a staging buffer slot"));
        }
        let grant = self.grants.iter().find(|g| g.region == write.region && g.guarded && !g.revoked);
        let grant = grant.ok_or_else(|| violation("staged write targets a region that is not open to the peer"))?;
        let from = staging.take();
        let into = regions.target(grant.region, &grant.token, write.offset, u64::from(write.len), hello)?;
        staging.memory.copy_to(from, into, write.offset as usize, write.len as usize)?;
        Ok(())
    }

    /// Handles the peer's `Open` request. [`advance_grants`](Self::advance_grants) sends the reply once the memory
    /// window is bound.
    pub fn open(
        &mut self,
        region: u32,
        token: Token,
        (regions, pd, windows): (&Regions, &Arc<Pd>, bool),
        registered: Option<&Arc<Mr>>,
    ) -> Result<()> {
        let size = regions.exported_len(region, &token)?;
        if self.grants.iter().any(|g| g.region == region) {
            return Err(violation("access to a region was requested twice"));
        }
        let guarded = regions.is_guarded(region);
        let (window, target) = if guarded {
            let staging = match &mut self.staging {
                Some(staging) => staging,
                empty => empty.insert(StagingBuffer::new(pd, windows)?),
            };
            (None, staging.target())
        } else {
            let mr = registered.ok_or_else(|| violation("write to a region that is not registered with this NIC"))?;
            let window = if windows && !mr.is_on_gpu() { Some(Window::new(mr)?) } else { None };
            let rkey = window.as_ref().map_or(mr.rkey(), Window::rkey);
            (window, Target::Region { address: mr.address(), rkey, size })
        };
        let bind_state = if window.is_some() { BindState::Pending } else { BindState::Bound };
        self.grants.push(Grant { region, token, guarded, window, target, bind_state, replied: false, revoked: false });
        Ok(())
    }

    /// Posts pending memory window binds, and passes `reply` an `Opened` message for each region that became writable.
    pub fn advance_grants(&mut self, sender: &mut Sender, mut reply: impl FnMut(Control)) -> Result<()> {
        for region in std::mem::take(&mut sender.bound) {
            let grant = self.grants.iter_mut().find(|g| g.region == region);
            match grant {
                Some(grant) => grant.bind_state = BindState::Bound,
                // The staging buffer's memory window has no entry in `grants`.
                None => {
                    if let (STAGING_WINDOW, Some(staging)) = (region, &mut self.staging) {
                        staging.bind_state = BindState::Bound;
                    }
                }
            }
        }
        if let Some(staging) = &mut self.staging
            && staging.bind_state == BindState::Pending
            && let Some(window) = &staging.window
            && sender.bind(window, STAGING_WINDOW)?
        {
            staging.bind_state = BindState::InFlight;
        }
        self.grants.retain(|g| !g.revoked || g.bind_state == BindState::InFlight);
        let staging_ready = self.staging.as_ref().is_some_and(|staging| staging.bind_state == BindState::Bound);
        for grant in self.grants.iter_mut().filter(|g| !g.replied && !g.revoked) {
            if grant.bind_state == BindState::Pending
                && let Some(window) = &grant.window
                && sender.bind(window, grant.region)?
            {
                grant.bind_state = BindState::InFlight;
            }
            if grant.bind_state == BindState::Bound && (staging_ready || !grant.guarded) {
                reply(Control::Opened { region: grant.region, target: grant.target });
                grant.replied = true;
            }
        }
        Ok(())
    }

    /// Returns true if the peer still awaits the reply to an `Open` request for write access.
    pub fn is_opening(&self) -> bool {
        self.grants.iter().any(|g| !g.replied)
    }

    /// Revokes all of the peer's write access.
    pub fn close(&mut self) {
        self.grants.clear();
        self.staging = None;
    }

    /// Revokes the peer's access to a deregistered region.
    pub fn revoke(&mut self, region: u32) {
        self.grants.retain_mut(|g| {
            g.revoked |= g.region == region;
            !g.revoked || g.bind_state == BindState::InFlight
        });
    }
}
