//! Traffic on a simulated lane: the real wire format for messages and headers, with toy KV and toy partials as the
//! payload of remote writes.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::time::Duration;

use distkv_cluster::lane::wire::{LaneMessage, SlotHeader};
use distkv_fabric::Notify;
use distkv_workload::mix;

use super::toy::{Block, Partial};

/// A message or a remote write.
#[derive(Clone, Debug)]
pub enum Packet {
    /// The debtor's encoded handshake.
    Hello(Vec<u8>),
    /// An encoded [`LaneMessage`].
    Message(Vec<u8>),
    /// An rBlock written into the creditor's pool.
    Block {
        /// Byte offset in the pool.
        offset: u64,
        /// Simulated KV, one hash per token.
        values: Block,
    },
    /// An attention query or its partial results, written into a mailbox slot (a fixed receive buffer of the peer).
    Slot {
        /// Identifies the mailbox slot and the direction of the write.
        notify: Notify,
        header: [u8; SlotHeader::BYTES],
        /// One partial attention result per sequence in the step; empty in a query.
        partials: Vec<Partial>,
    },
    /// Stands for the partials of the earlier layers, which show a real debtor that a slow creditor is making progress.
    Busy {
        /// When the partial results will be sent.
        until: Duration,
    },
}

impl Hash for Packet {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self {
            Self::Hello(bytes) | Self::Message(bytes) => bytes.hash(state),
            Self::Block { offset, values } => (offset, values).hash(state),
            Self::Slot { header, partials, .. } => (header, partials).hash(state),
            Self::Busy { until } => until.hash(state),
        }
    }
}

impl fmt::Display for Packet {
    /// A one-line summary for the event log, with a hash of the payload.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hello(bytes) => write!(f, "hello of {} bytes", bytes.len()),
            Self::Message(bytes) => match LaneMessage::decode(bytes) {
                Ok(message) => write!(f, "{message:?}"),
                Err(error) => write!(f, "{error}: {bytes:?}"),
            },
            Self::Block { offset, values } => write!(f, "write {offset} {:x}", values.sum()),
            Self::Slot { notify, header, partials } => {
                let sums = partials.iter().fold(0, |all, partial| mix(all, partial.before));
                write!(f, "slot {:x} {:?} {sums:x}", notify.0, SlotHeader::decode(header))
            }
            Self::Busy { until } => write!(f, "busy until {until:?}"),
        }
    }
}
