//! What instances ask of each other about updates. Every call is answered at once; the caller repeats it until the work
//! that it waits for is done.

use std::collections::BTreeMap;

use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Serialize};

use super::state::{Hash, Key, Reader, State};

/// What must succeed at every instance before a change is published.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Check {
    /// The checkpoint at this path fits the running model.
    Checkpoint(String),
    /// The adapter can be fetched from `holder`, and fits.
    Adapter { id: AdapterId, holder: InstanceId },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Call {
    /// Counts the changes at the caller, which thereby knows what a reply is about.
    pub serial: u64,
    pub digest: u64,
    /// Left out if the callee is known to have it.
    pub state: Option<State>,
    /// By the id of the proposal.
    pub checks: Vec<(u64, Check)>,
}

/// Describes an instance after it has merged the caller's state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    pub digest: u64,
    /// Left out if it is the caller's.
    pub state: Option<State>,
    /// Its later changes will wait for the caller too.
    pub knows_caller: bool,
    /// The keys whose target it has not applied, with the cause if that has failed.
    pub pending: BTreeMap<Key, Option<String>>,
    pub weights: Option<Hash>,
    /// No request runs in spite of a pause.
    pub is_quiet: bool,
    /// Set while its engine hangs.
    pub stalled: Option<String>,
    /// The results of the checks that have ended.
    pub checks: BTreeMap<u64, Result<Vec<Reader>>>,
}

/// Why an update was not made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum UpdateError {
    /// The request or its files are at fault.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    /// A path is outside the directory that the node may read.
    #[error("{0}")]
    Forbidden(String),
    /// Another change is in progress, or has overtaken this one.
    #[error("{0}")]
    Conflict(String),
    /// A change that had passed its checks could not be applied, and has been undone.
    #[error("{0}")]
    Failed(String),
    /// An instance or a file system does not respond. Trying again may help.
    #[error("{0}")]
    Unavailable(String),
}

/// The messages are vLLM's.
impl UpdateError {
    pub fn already_loaded(name: &str) -> Self {
        Self::Invalid(format!(
            "The lora adapter '{name}' has already been loaded. To replace it, set 'load_inplace' to true."
        ))
    }

    pub fn no_adapter(name: &str) -> Self {
        Self::NotFound(format!("The lora adapter '{name}' cannot be found."))
    }
}

impl UpdateError {
    /// Names the instance at which the error has occurred.
    pub(super) fn at(mut self, instance: InstanceId) -> Self {
        let (Self::Invalid(message)
        | Self::NotFound(message)
        | Self::Forbidden(message)
        | Self::Conflict(message)
        | Self::Failed(message)
        | Self::Unavailable(message)) = &mut self;
        message.insert_str(0, &format!("instance {instance}: "));
        self
    }
}

pub type Result<T> = std::result::Result<T, UpdateError>;
