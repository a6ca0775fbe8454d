//! Inputs and outputs of the controller.

use core::net::SocketAddr;
use std::time::Duration;

use distkv_kv::name::BlockHash;
use distkv_kv::rblock::{InstanceId, LoanId, NodeId};
use serde::{Deserialize, Serialize};

use super::debts::{BorrowError, Loan};
use super::members::Relay;
use super::message::Refusal;
use super::offers::Exchanges;
use super::perf::PerfModel;
use super::plan::Move;
use super::residency_row::{ResidencyRow, SeatRow};
use super::row::{Backlog, LinkRow, ListingRow, UpdateRow};
use distkv_schedule::lendable::Claim;
use distkv_schedule::market::Demand;

/// The part of the instance's ledger row that the engine supplies.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LocalStats {
    /// Requests in the running batch.
    pub running: u32,
    /// Requests in the waiting queue.
    pub waiting: u32,
    /// Smoothed output tokens per second.
    pub tokens_s: u32,
    /// Fitted step-time model; `None` until enough steps have run.
    pub perf: Option<PerfModel>,
    pub backlog: Backlog,
    /// Measured attention time per key in the host tier, in ns over all layers.
    pub host_key_ns: Option<f32>,
    pub updates: Option<UpdateRow>,
}

/// What an engine tells the controller a few times per second while it has requests.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub demand: Demand,
    pub exchanges: Vec<(InstanceId, Exchanges)>,
}

/// An event for the controller. The driver assigns connection ids (`conn`) and never reuses one.
#[derive(Clone, Debug)]
pub enum Input<'a> {
    /// An untrusted datagram was received.
    Datagram {
        /// Source address, to which replies are sent.
        from: SocketAddr,
        bytes: &'a [u8],
    },
    /// An outgoing connection requested by [`ControlAction::Connect`] is established.
    PeerConnected {
        conn: u64,
        /// The address given in `ControlAction::Connect`.
        address: &'a str,
    },
    /// A connection requested by [`ControlAction::Connect`] failed.
    ConnectFailed {
        address: &'a str,
    },
    /// An incoming connection was accepted.
    PeerAccepted {
        conn: u64,
    },
    /// An untrusted message was received on a connection.
    PeerMessage {
        conn: u64,
        bytes: &'a [u8],
    },
    /// A connection was closed. Optional for connections closed by [`ControlAction::Disconnect`].
    PeerClosed {
        conn: u64,
    },
    /// The engine needs to borrow blocks. Results in [`ControlAction::Granted`] or [`ControlAction::Refused`].
    Borrow {
        request: u64,
        blocks: u32,
        /// Creditors that must not be used.
        avoid: &'a [InstanceId],
        /// If set, the only creditor that may be used.
        only: Option<InstanceId>,
        /// Allows host tiers, where attention is slow, as creditors. One that `only` names is always allowed.
        host_tiers: bool,
    },
    /// Pins cached blocks at creditors. Results in exactly one [`ControlAction::Granted`], which may have no loans.
    Pin {
        request: u64,
        /// `(index in the sequence, hash)`, ascending.
        wanted: Vec<(u32, BlockHash)>,
        /// Asked in this order, each for the blocks that are still missing.
        creditors: Vec<InstanceId>,
    },
    /// Replaces the claim in this instance's row.
    Claim(Option<Claim>),
    /// The engine has stopped borrowing after a refusal. [`poll_slack`](super::controller::Controller::poll_slack) soon
    /// returns a summary, even if nothing has changed.
    RepeatSlack,
    /// Triggers migration planning. Results in [`ControlAction::Moves`] if anything should move.
    Report(Report),
    /// Only the first `keep` blocks of a loan (at least 1) are still needed.
    ShrinkLoan {
        creditor: InstanceId,
        loan: LoanId,
        keep: u32,
    },
    /// The lane to a creditor has failed.
    CreditorFailed {
        creditor: InstanceId,
        reason: String,
        /// No lane opens over any transport, so trying again at once is pointless.
        is_final: bool,
    },
    /// Repays one loan.
    RepayLoan {
        creditor: InstanceId,
        loan: LoanId,
    },
    /// A [`ControlAction::Relay`] of another seat of this node.
    Relay(Relay),
    /// Adds a seed address for joining the cluster.
    Join(SocketAddr),
    /// Asks a member for its list of members. Repeat it until the controller
    /// [knows all members](super::controller::Controller::knows_all_members).
    AskForMembers,
    /// Updates the engine's statistics in this instance's ledger row.
    LocalRow(LocalStats),
    /// Replaces what the row says about the models that this node can load.
    Residency(Box<ResidencyRow>),
    Seat(SeatRow),
    /// The node's models, or their adapters, have changed.
    Listing(ListingRow),
    /// Measured latency and bandwidth of the fastest transport to a creditor.
    LaneMeasured(LinkRow),
    /// Sends new prefix hints before the next gossip round, if the traffic budget is mostly unused.
    Advertise,
    /// Clears the cache of the whole cluster. `at_ms` must exceed `Controller::latest_clear`, or nothing happens.
    ClearCache {
        at_ms: u64,
    },
    /// An [`ControlAction::ClearCache`] has been carried out.
    CacheCleared {
        at_ms: u64,
    },
    /// Runs due timers.
    Tick,
    /// The instance stops granting loans; see [`is_drained`](super::controller::Controller::is_drained). Its node stays.
    Retire,
    /// The same for a node that is about to leave.
    Drain,
    /// Leaves the cluster and closes every connection.
    Leave,
}

/// An action for the driver or a notification for the engine.
#[derive(Clone, Debug, PartialEq)]
pub enum ControlAction {
    /// Send a datagram, best effort.
    Datagram {
        to: SocketAddr,
        /// The datagram, already encrypted.
        bytes: Vec<u8>,
    },
    /// Pass this from a node to all its further seats, or from such a seat to its node.
    Relay(Relay),
    /// Connect to a peer's control address.
    Connect {
        address: String,
    },
    /// Send a message on a connection, preserving order.
    Send {
        conn: u64,
        bytes: Vec<u8>,
    },
    Disconnect {
        conn: u64,
    },
    /// A borrow succeeded, or a pin has ended.
    Granted {
        request: u64,
        /// For a borrow, they add up to the requested number of blocks. For a pin, no block is in two of them.
        loans: Vec<Loan>,
    },
    /// A borrow failed; none of its blocks are held.
    Refused {
        request: u64,
        reason: BorrowError,
    },
    /// The current migration plan, which replaces the previous one.
    Moves(Vec<Move>),
    /// The loans from `creditor` are guaranteed valid until `until`; after that only the creditor knows. Emitted before
    /// the first grant and on each renewal. The debtor must check the deadline before every write, because its process
    /// may have been paused.
    LeaseUntil {
        creditor: InstanceId,
        /// Lease deadline, on the same clock as the `now` passed to `Controller::handle`.
        until: Duration,
    },
    /// A creditor of this instance is shutting down, so borrowed blocks that are still unused should be returned.
    /// Repeated with each migration plan while the creditor is draining.
    CreditorLeaves {
        creditor: InstanceId,
    },
    /// Loans that were [granted](Self::Granted) are lost, together with the KV stored in their blocks.
    LoansLost {
        loans: Vec<Loan>,
    },
    /// A member or host tier whose memory this instance can borrow is up. Emitted again when the member rejoins.
    CreditorUp {
        instance: InstanceId,
        host: u64,
        /// Addresses at which to open lanes (data connections) to the creditor, in order of preference.
        endpoints: Vec<String>,
    },
    /// A creditor is down. [`ControlAction::LoansLost`] follows for its loans.
    CreditorDown {
        instance: InstanceId,
    },
    /// Clear all tiers of the prefix cache, then send [`Input::CacheCleared`].
    ClearCache {
        at_ms: u64,
    },
    Note(Note),
}

/// An event for the driver to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// A member joined.
    Up(NodeId, SocketAddr),
    /// A member went down unannounced. The ledger has forgotten it, so this has its host's name, or else its address.
    Down(NodeId, String),
    /// A member runs the same model with rBlocks of another shape, and it or this instance has several ranks.
    OtherShape(InstanceId),
    /// A member runs the same model, but its stages end at other layers, so at least one cannot lend to the other.
    OtherStages(InstanceId),
    /// A member left after draining.
    Left(NodeId, String),
    /// This instance was wrongly declared dead and rejoined with the given incarnation.
    Rejoined(u32),
    /// Datagrams from a host are being rejected.
    DatagramsRejected {
        /// Source of the first rejected datagram.
        from: SocketAddr,
        reason: String,
    },
    /// A connection was closed because of a malformed or unexpected message.
    Dropped { conn: u64, reason: String },
    /// A member has cleared its cache, but has not proved the authority to have this one cleared.
    ClearRefused(InstanceId),
    /// A creditor refused a loan request.
    CreditorRefused(InstanceId, Refusal),
    /// A creditor has failed too often, and its memory does not count for this long.
    CreditorAvoided { creditor: InstanceId, time: Duration, reason: String },
    /// A loan granted by this instance ended without being repaid.
    Lapsed {
        debtor: InstanceId,
        loan: LoanId,
        /// Number of blocks freed.
        blocks: u32,
    },
}

/// Counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlStats {
    /// Malformed or unexpected messages and datagrams. Such a message closes its connection.
    pub garbage: u64,
    /// Handshakes received from nodes of a different cluster.
    pub foreign: u64,
    /// Datagrams that could not be decrypted with the cluster key.
    pub unsealed: u64,
    pub datagrams: u64,
    /// Total size of the datagrams sent.
    pub datagram_bytes: u64,
    /// Loans granted as a creditor.
    pub granted: u64,
    /// Loan requests refused as a creditor.
    pub refused: u64,
    /// Granted loans that ended without being repaid.
    pub lapsed: u64,
    /// Loans lost as a debtor.
    pub lost: u64,
    /// Migrations planned because they lower the predicted delay.
    pub planned_throughput: u64,
    /// Always 0, and kept for programs that read it.
    pub planned_circles: u64,
    /// Migrations planned because a creditor was low on memory.
    pub planned_short: u64,
    /// Migrations planned because a creditor was draining.
    pub planned_leaves: u64,
}
