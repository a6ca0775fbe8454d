//! What a simulated instance sends, and what it asks of the event loop.

use std::time::Duration;

use distkv_schedule::waits::Waiter;

use crate::network::{Port, Slot};
use crate::packet::Packet;
use crate::transfers::{self, Timer};

/// A message on a simulated connection.
#[derive(Clone, Debug, Hash)]
pub enum Payload {
    /// An encoded control-plane message.
    Control(Vec<u8>),
    Lane(Packet),
    Transfer(transfers::Packet),
}

/// An action or notification from an instance to the event loop.
#[derive(Clone, Debug)]
pub enum SimAction {
    /// Opens a connection.
    Dial {
        /// `None` if no instance has the address.
        to: Option<Slot>,
        port: Port,
        /// Id of this connection attempt.
        ask: u64,
    },
    Send {
        conn: u64,
        /// Simulated size on the wire.
        bytes: u64,
        /// Start of the transmission, if it overlapped earlier work.
        since: Option<Duration>,
        payload: Payload,
    },
    Datagram {
        to: Slot,
        bytes: Vec<u8>,
    },
    Close {
        conn: u64,
    },
    /// Like `Send`, and schedules a timer for when the last byte has left.
    Write {
        conn: u64,
        bytes: u64,
        payload: Payload,
        then: Wake,
    },
    /// Schedules a call to [`on_timer`](super::Instance::on_timer).
    Wake {
        at: Duration,
        what: Wake,
    },
    /// A step computed tokens of a request that it had not computed before; now it has `tokens`.
    Progress {
        request: u64,
        tokens: usize,
    },
    /// A request produced its first token.
    Started {
        request: u64,
    },
    /// A request completed.
    Finished {
        request: u64,
        output: Vec<u32>,
        /// Prompt tokens that came from a cache.
        cached: usize,
    },
    /// The memory that this instance can reach cannot hold another token of a request.
    Exhausted {
        request: u64,
        output: Vec<u32>,
        cached: usize,
        reason: String,
    },
    /// A request needs the memory of an avoided creditor, so its client gets a 503.
    Unavailable {
        request: u64,
        reason: String,
    },
    /// This instance avoids a creditor for this long.
    Avoided {
        time: Duration,
        reason: String,
    },
    /// A member was declared dead. Lost datagrams can cause that without a fault.
    MemberDown,
    LaneFailed(String),
    /// A real node would fail its health check.
    Stuck(Waiter),
    Log(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Wake {
    /// The step with this number finishes.
    StepEnd(u64),
    /// The engine step with this number times out waiting for partial attention results.
    StepDeadline(u64),
    /// Attention for the debtor on this connection finishes.
    Answer(u64),
    /// The timeout of a lane (connection to a creditor) or a poll is due.
    Lanes,
    Transfer(Timer),
    /// A layer of a turn in a cooperative prefill finishes.
    Layer,
    /// The tower has finished an image.
    Encoded,
    /// A step has passed the last stage.
    Returned,
}
