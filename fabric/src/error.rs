//! The fabric's error types.

use crate::{Address, PeerId, RegionId};

pub type Result<T> = std::result::Result<T, Error>;

/// A fabric error. Unless a variant says otherwise, nothing was sent or queued and no state changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("unknown connection {0:?}: it was closed or never opened")]
    UnknownPeer(PeerId),
    #[error("unknown region {0:?}: it was deregistered or never registered")]
    UnknownRegion(RegionId),
    #[error("range {offset}+{len} is outside a region of {size} bytes")]
    OutOfRange {
        offset: u64,
        len: u64,
        /// Size of the region in bytes.
        size: u64,
    },
    /// A message or a hello (the payload of `connect`) exceeds [`MAX_SEND`](crate::MAX_SEND).
    #[error("a message of {0} bytes is over the limit of {limit}", limit = crate::MAX_SEND)]
    TooLong(usize),
    /// The peer's send queue is full because the peer reads too slowly. Poll until the queue drains, then post again.
    #[error("send queue for {peer:?} is full ({queued} bytes): poll, then post again")]
    Full {
        peer: PeerId,
        /// Bytes of messages and write headers in the queue.
        queued: usize,
    },
    /// A remote key was requested for a local-only region.
    #[error("region {0:?} is not registered for remote writes")]
    NotExported(RegionId),
    /// The remote key is malformed or belongs to another kind of transport.
    #[error("malformed remote key")]
    BadKey,
    /// The address is malformed or belongs to another kind of transport.
    #[error("cannot use the address {0}: {1}")]
    BadAddress(Address, &'static str),
    /// A connection attempt failed; the connection is closed.
    #[error("cannot connect to {0}: {1}")]
    Unreachable(Address, String),
    /// A connection attempt failed because no local RDMA port has a route to one of the peer's. Both fields list ports.
    #[error(
        "no RDMA port shares a subnet with the peer's: this node has {local}, and the peer has {remote}; allow a port of a \
         common rail in --verbs-devices or NCCL_IB_HCA, or add routes between the rails"
    )]
    NoCommonRail { local: String, remote: String },
    /// The peer closed the connection or its process exited.
    #[error("the peer closed the connection")]
    PeerGone,
    /// The network or a device failed; the connection is closed.
    #[error("the connection was lost: {0}")]
    Lost(String),
    /// The peer violated the protocol; this side closed the connection.
    #[error("protocol violation by the peer: {0}")]
    Protocol(String),
    /// A [deadline](crate::call) has passed; this side closed the connection.
    #[error("the peer has been silent for {0:.1?}")]
    Silent(std::time::Duration),
    /// The peer began a longer [message](crate::call) than this side takes; this side closed the connection.
    #[error("the peer sent a message of {bytes} bytes; the limit is {limit}")]
    Oversized { bytes: usize, limit: usize },
    /// A GPU operation for a transfer failed.
    #[error("GPU copy failed: {0}")]
    Device(String),
    /// The transport, or the requested feature of it, is not available on this machine.
    #[error("{transport} cannot be used: {reason}")]
    Unavailable {
        transport: &'static str,
        /// The cause and, if known, the remedy.
        reason: String,
    },
    /// The handshake rejected the peer, or one of its records failed authentication; this side closed the connection.
    #[error("the peer was refused: {0}")]
    Refused(crate::secure::Refused),
    /// A local system or library call failed.
    #[error("{what} failed: {errno}")]
    Os {
        /// The operation that failed, as a gerund phrase such as "creating a socket".
        what: &'static str,
        /// The description of the error code.
        errno: String,
    },
}

/// What is wrong with a peer's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(pub &'static str);

impl From<Violation> for Error {
    fn from(Violation(what): Violation) -> Self {
        Self::Protocol(what.into())
    }
}

/// Why a library, a port or a kind of memory cannot be used on this machine, with the remedy if one is known.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unusable(pub String);

impl<S: Into<String>> From<S> for Unusable {
    fn from(message: S) -> Self {
        Self(message.into())
    }
}

/// A call to the GPU's driver or to NCCL has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GpuError(pub String);

impl<S: Into<String>> From<S> for GpuError {
    fn from(message: S) -> Self {
        Self(message.into())
    }
}

impl From<Unusable> for GpuError {
    fn from(Unusable(reason): Unusable) -> Self {
        Self(reason)
    }
}

impl From<GpuError> for Error {
    fn from(GpuError(reason): GpuError) -> Self {
        Self::Device(reason)
    }
}

impl Error {
    /// The close reason after a handshake timeout. `target` is set for outgoing connections.
    pub(crate) fn handshake_timeout(target: Option<&Address>) -> Self {
        match target {
            Some(address) => Self::Unreachable(address.clone(), "handshake timed out".into()),
            None => Self::PeerGone,
        }
    }

    pub(crate) fn os(what: &'static str, errno: impl std::fmt::Display) -> Self {
        Self::Os { what, errno: errno.to_string() }
    }
}
