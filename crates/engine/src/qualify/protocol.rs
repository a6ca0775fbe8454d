//! The messages between a node and the child process that runs its checks, one line of JSON each.
//!
//! The node sends a [`CheckJob`] and then one [`Task`] at a time. The child ends when its input does.

use distkv_cuda::{Feature, Features};
use distkv_error::Problem;
use serde::{Deserialize, Serialize};

use super::{Subject, Verdict};

/// The hidden subcommand that runs the child.
pub const SUBCOMMAND: &str = "check-gpu";
/// Precedes each [`Reply`], because libraries write to the same output.
pub const MARKER: &str = "distkv-reply: ";

#[derive(Serialize, Deserialize)]
pub struct CheckJob {
    pub ordinal: usize,
    pub subject: Subject,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Check `feature`, with the features of `base` on.
    Check { feature: Feature, base: Features },
    /// Check NCCL as the rank with this index, together with the other ranks' children.
    Nccl { index: usize },
    /// Measure steps with these features.
    Benchmark { features: Features },
}

impl Task {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Check { feature, .. } => feature.name(),
            Self::Nccl { .. } => Feature::Nccl.name(),
            Self::Benchmark { .. } => "benchmark",
        }
    }

    /// Whether a failure stops the node.
    pub fn is_required(&self) -> bool {
        match self {
            Self::Check { feature, .. } => feature.fallback().is_none(),
            Self::Nccl { .. } => true,
            Self::Benchmark { .. } => false,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The GPU is open and the kernels are loaded, or why not.
    Opened(Result<(), Problem>),
    /// During [`Task::Nccl`]: the id that the first rank has created, or no bytes. The node answers with that id.
    NcclId(Vec<u8>),
    Done(Verdict),
}
