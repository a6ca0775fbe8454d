//! A transport's events, kept until its poll is over.

use distkv_fabric::{Event, Notify, PeerId};

/// An [`Event`] that owns what it says.
#[derive(Debug)]
pub enum OwnedEvent {
    /// A connection we asked for is usable.
    Connected(PeerId),
    /// A peer connected to us, with this hello.
    Accepted(PeerId, Vec<u8>),
    /// A message.
    Message(PeerId, Vec<u8>),
    /// A peer's write has landed.
    Notified(PeerId, Notify),
    /// The connection is gone, and why.
    Closed(PeerId, String),
}

impl OwnedEvent {
    /// Whose it is.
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
