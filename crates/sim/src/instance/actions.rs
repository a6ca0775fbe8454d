//! What a simulated instance sends, and what it asks of the event loop.

use std::time::Duration;

use distkv_cluster::control::members::Relay;
use distkv_cluster::dispatch::message::RunnerOutput;
use distkv_error::Problem;
use distkv_kv::rblock::InstanceId;
use distkv_schedule::sequence::SeqId;
use distkv_schedule::waits::Waiter;

use super::scores::ScoreCounts;
use crate::network::{Port, Slot};
use crate::packet::Packet;
use crate::path::Weights;
use crate::transfers::{self, Timer};

/// A message on a simulated connection.
#[derive(Clone, Debug, Hash)]
pub enum SimPayload {
    /// An encoded control-plane message.
    Control(Vec<u8>),
    Lane(Packet),
    Transfer(transfers::Packet),
    /// An encoded message or frame of the [request path](crate::path).
    Link {
        bytes: Vec<u8>,
        is_large: bool,
    },
    /// An encoded call about updates, or its reply.
    Call(Vec<u8>),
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
        payload: SimPayload,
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
        payload: SimPayload,
        then: Wake,
    },
    /// Schedules a call to [`on_timer`](super::Instance::on_timer).
    Wake {
        at: Duration,
        what: Wake,
    },
    /// A step computed tokens of a request that it had not computed before; now it has `tokens`.
    Progress {
        request: usize,
        tokens: usize,
    },
    /// The engine has queued a request as this sequence.
    Received {
        seq: SeqId,
        request: usize,
    },
    Cancelled(SeqId),
    /// A request is about to get its first token, and this many of its prompt tokens came from a cache.
    Prefilled {
        request: usize,
        cached: usize,
    },
    /// A request's prompt logprobs are due, and have been checked.
    Scored {
        request: usize,
        counts: Result<ScoreCounts, Problem>,
    },
    Output {
        seq: SeqId,
        request: usize,
        output: RunnerOutput<Weights>,
    },
    /// The memory that this instance can reach cannot hold more than these tokens of a request. Its last output follows.
    Exhausted {
        request: usize,
        tokens: usize,
    },
    /// This instance avoids a creditor for this long.
    Avoided {
        time: Duration,
        reason: String,
    },
    /// For the other seats of its node.
    Relay(Relay),
    /// A member was declared dead. Lost datagrams can cause that without a fault.
    MemberDown,
    /// An instance ends although this many of its rBlocks are still on loan.
    GaveUp(u32),
    /// With the creditor and the reason.
    LaneFailed(InstanceId, String),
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
