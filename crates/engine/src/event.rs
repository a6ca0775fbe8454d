//! A transport's events, copied so that they can be handled after its poll has returned.

use distkv_fabric::{Event, Notify, PeerId};

/// An [`Event`] that owns its payload.
#[derive(Debug)]
pub enum OwnedEvent {
    /// An outgoing connection is established.
    Connected(PeerId),
    /// A peer has connected, with this hello.
    Accepted(PeerId, Vec<u8>),
    Message(PeerId, Vec<u8>),
    /// A peer's write has arrived.
    Notified(PeerId, Notify),
    /// The connection has closed, for this reason.
    Closed(PeerId, String),
}

impl OwnedEvent {
    pub fn peer(&self) -> PeerId {
        let (Self::Connected(peer)
        | Self::Accepted(peer, _)
        | Self::Message(peer, _)
        | Self::Notified(peer, _)
        | Self::Closed(peer, _)) = self;
        *peer
    }
}

impl From<Event<'_>> for OwnedEvent {
    fn from(event: Event<'_>) -> Self {
        match event {
            Event::Connected { peer } => Self::Connected(peer),
            Event::Accepted { peer, hello } => Self::Accepted(peer, hello.to_vec()),
            Event::Message { peer, payload } => Self::Message(peer, payload.to_vec()),
            Event::Notified { peer, notify } => Self::Notified(peer, notify),
            Event::Closed { peer, reason } => Self::Closed(peer, reason.to_string()),
        }
    }
}
