//! Why a request that was accepted has failed. The same value reaches the client's node from wherever the request ran.

use serde::{Deserialize, Serialize};

/// Each variant has the message for the client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    /// The KV memory that the instance can reach does not hold the prompt.
    #[error("{0}")]
    TooLong(String),
    /// It needs the memory of a creditor that does not work at present.
    #[error("{0}")]
    MemoryUnavailable(String),
    /// One of its images is damaged, or cannot be used as it asks.
    #[error("{0}")]
    Image(String),
    /// The instance cannot load the cluster's weights.
    #[error("{0}")]
    Behind(String),
    /// The node is stopping, or has lost its device.
    #[error("{0}")]
    NodeEnds(String),
    /// Any other failure of the engine, such as that of a step.
    #[error("{0}")]
    Internal(String),
}

impl RequestError {
    pub fn node_ends(cause: impl std::fmt::Display) -> Self {
        Self::NodeEnds(format!("{cause}; this node ends: send the request again"))
    }

    /// True if the same request may succeed on another instance, or later.
    pub fn may_retry(&self) -> bool {
        !matches!(self, Self::Image(_))
    }

    pub fn message_mut(&mut self) -> &mut String {
        let (Self::TooLong(message)
        | Self::MemoryUnavailable(message)
        | Self::Image(message)
        | Self::Behind(message)
        | Self::NodeEnds(message)
        | Self::Internal(message)) = self;
        message
    }
}
