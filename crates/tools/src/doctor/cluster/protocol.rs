//! What the coordinator and the agents tell each other, as JSON.

use std::fmt;

use distkv_error::Problem;
use distkv_fabric::select::Kind;
use serde::{Deserialize, Serialize};

/// Ranks of different releases refuse each other.
pub const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), " (protocol 3)");
pub const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// A transport, on one of a rank's adapters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Path {
    pub transport: String,
    /// The index among the rank's adapters for this transport; lanes use 0.
    pub adapter: usize,
}

impl Path {
    pub fn is(&self, kind: Kind) -> bool {
        self.transport == kind.name()
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.adapter {
            0 => f.write_str(&self.transport),
            index => write!(f, "{} (adapter {})", self.transport, index + 1),
        }
    }
}

/// A path that a rank has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Port {
    #[serde(flatten)]
    pub path: Path,
    /// The RDMA adapter with its speed and place, if the path has one.
    pub description: Option<String>,
}

/// A transport that a rank could not open.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Skipped {
    pub transport: String,
    pub reason: String,
    /// False if the machine merely lacks the hardware.
    pub is_fault: bool,
}

/// A rank's description of itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RankInfo {
    pub rank: u32,
    pub host: String,
    /// Equal on one physical or virtual machine.
    pub boot_id: Option<String>,
    /// Equal if shared memory connects two ranks.
    pub host_token: Option<String>,
    pub has_gpu: bool,
    /// In order of preference.
    pub ports: Vec<Port>,
    /// The verbs ports that are down or otherwise unusable, each with the reason.
    pub standby_ports: Vec<(String, String)>,
    pub skipped: Vec<Skipped>,
    /// Why the rank cannot run a model.
    pub device_error: Option<String>,
    /// The output of `distkv doctor --json`.
    pub machine: serde_json::Value,
}

impl RankInfo {
    pub fn port(&self, path: &Path) -> Option<&Port> {
        self.ports.iter().find(|port| port.path == *path)
    }

    pub fn shares_machine(&self, other: &Self) -> bool {
        self.boot_id.is_some() && self.boot_id == other.boot_id
    }

    pub fn shares_memory(&self, other: &Self) -> bool {
        self.host_token.is_some() && self.host_token == other.host_token
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Sends known bytes and compares their echo.
    Sender,
    Echo,
    /// Connects from each of its verbs ports to each of the listener's.
    Dialer,
    Listener,
    /// Runs a request whose KV is with the other rank, in host memory or on its GPU.
    Debtor {
        on_gpu: bool,
    },
    Creditor {
        on_gpu: bool,
    },
}

/// Relayed between the two ranks of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Signal {
    /// The address of the echo or the creditor.
    Listening(String),
    /// The name and the address of each of the listener's ports.
    Ports(Vec<(String, String)>),
    /// Asks the creditor to stop as if it had crashed.
    Stop,
    Stopped,
    /// The other rank has finished its part, or is lost.
    End,
}

/// From the coordinator. Messages of earlier checks are recognized by `check`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Order {
    Start { check: u64, role: Role, path: Path },
    Signal { check: u64, signal: Signal },
    Exit { error: Option<String> },
}

/// From an agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    Info(Box<RankInfo>),
    Signal { check: u64, signal: Signal },
    Done { check: u64, result: Result<Outcome, Problem> },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The round trip times of each of [`SERIES`](super::transfer::SERIES), in nanoseconds.
    Transfer([Vec<u64>; 3]),
    Attention(Attention),
    Reach(Vec<PortPair>),
    /// The result of an echo, a listener or a creditor.
    Served,
}

/// Whether a port of one rank reaches a port of another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortPair {
    /// The dialer's, then the listener's.
    pub ports: [String; 2],
    pub error: Option<String>,
}

/// The result of a request with remote KV that survived its creditor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attention {
    /// The greatest relative RMS difference between a row of logits and that of a local run.
    pub error: f64,
    /// Queries and partials went from one GPU's memory to the other's.
    pub device_memory: bool,
    /// Why they did not, if both ranks have GPUs and the transport can connect GPUs.
    pub fallback: Option<String>,
}

pub fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("messages have no maps with other keys than strings")
}
