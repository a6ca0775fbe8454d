//! How a request ends, or why it does not begin. The same values reach the client's node from wherever it ran.

use serde::{Deserialize, Serialize};

/// Why a generation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FinishReason {
    /// A stop token.
    Stop,
    /// It has reached `max_tokens`, the model's length, or the end of the KV memory of an intact cluster.
    Length,
    /// A trainer's pause has ended it.
    Abort,
}

/// Why an engine has rejected a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejected {
    /// Longer than this model or cluster can ever hold.
    #[error("the request needs {tokens} tokens of context (prompt + max_tokens at least 1); the limit is {limit}")]
    TooLong {
        /// Prompt tokens plus one.
        tokens: usize,
        /// Longest context.
        limit: usize,
    },
    /// The queue is full: try again later.
    #[error("overloaded: {waiting} requests are waiting")]
    Overloaded {
        /// Requests in the queue.
        waiting: usize,
    },
    /// The engine is shutting down.
    #[error("draining: this node takes no new requests")]
    Draining,
    /// The request needs the memory of a creditor that does not work at present. Has the message that names it.
    #[error("{0}")]
    Unavailable(String),
    /// See [`RequestError::MemoryAway`].
    #[error("{0}")]
    MemoryAway(String),
}

/// Why a request that was accepted has failed. Each variant has the message for the client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    /// The KV memory that the instance can reach does not hold the prompt.
    #[error("{0}")]
    TooLong(String),
    /// It needs the memory of a creditor that does not work at present.
    #[error("{0}")]
    MemoryUnavailable(String),
    /// It needs the memory of a node that is swapping, asleep or shutting down.
    #[error("{0}")]
    MemoryAway(String),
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
    /// The completion has outgrown the KV memory that remains after a node was lost.
    #[error("{0}")]
    MemoryLost(String),
    /// Its grammar exceeds a bound, or allows no continuation of its output.
    #[error("{0}")]
    Grammar(String),
}

impl RequestError {
    pub fn node_ends(cause: impl std::fmt::Display) -> Self {
        Self::NodeEnds(format!("{cause}; this node ends: send the request again"))
    }

    pub fn memory_lost() -> Self {
        let cause = "a node that could have held it has failed or left";
        Self::MemoryLost(format!("KV memory is unavailable: the completion does not fit any more, because {cause}"))
    }

    /// True if the same request may succeed on another instance, or later.
    pub fn may_retry(&self) -> bool {
        !matches!(self, Self::Image(_) | Self::Grammar(_))
    }

    /// True if the cluster has the memory that the request needs, but cannot use it at present.
    pub fn is_temporary_lack_of_memory(&self) -> bool {
        matches!(self, Self::MemoryUnavailable(_) | Self::MemoryAway(_))
    }

    pub fn message_mut(&mut self) -> &mut String {
        let (Self::TooLong(message)
        | Self::MemoryUnavailable(message)
        | Self::MemoryAway(message)
        | Self::MemoryLost(message)
        | Self::Image(message)
        | Self::Behind(message)
        | Self::Grammar(message)
        | Self::NodeEnds(message)
        | Self::Internal(message)) = self;
        message
    }
}
