//! What a [`Residency`](super::Residency) is told, and what it asks for.

use std::time::Duration;

use crate::control::residency_row::{LendableRow, ModelId};

/// Identifies a request.
pub type Ticket = u64;

/// A model that the node may load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    pub id: ModelId,
    /// An estimate, until a swap has been measured.
    pub load: Duration,
    pub is_always_resident: bool,
}

/// Why a model could not be opened or loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LoadFailed(pub String);

/// What the ledger says about this node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Outlook {
    /// It is the node that keeps an always-resident model.
    pub is_pinned: bool,
    /// The position in the list of an always-resident model that this node is to load, because no node has it.
    pub missing: Option<usize>,
    /// It has lent memory that fits nowhere else.
    pub is_needed: bool,
    /// See [`Pressure::occupancy`](super::price::Pressure::occupancy).
    pub occupancy: f64,
    /// The part of the weights that a load has read, in percent.
    pub progress: u8,
    /// What the resident instance can lend, if there is one.
    pub lendable: Option<LendableRow>,
}

/// A request for a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub model: usize,
    pub tenant: u64,
    /// It has had a place in a queue before, so it is exempt from the limit.
    pub has_place: bool,
}

/// Models are named by an index. It is their position in the node's first list, or else follows the order in which they
/// have joined the list.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// Ends with [`ResidencyAction::Admit`] or [`ResidencyAction::Refuse`].
    Request(Ticket, Request),
    /// The same for an operator's update of this model, which needs only its weights. No limit applies to it.
    Update(Ticket, usize),
    /// The request was canceled, or the engine has it now.
    Release(Ticket),
    /// Gives a model a turn for which no request waits.
    Preload(usize),
    /// The bytes that an opening has downloaded so far.
    Downloaded(usize, u64),
    Opened(usize, Result<(), LoadFailed>),
    /// Has the time for which the device has been idle.
    Unloaded(Duration),
    Loaded(Result<(), LoadFailed>),
    /// The resident model goes once the loans that fit nowhere else have ended, or after this long.
    Sleep(Duration),
    /// A sleeping node may load weights for updates, but takes no memory for KV. The next request wakes it.
    WakeWeights,
    Wake,
    /// Replaces the list. Each model is marked if it is new or has changed; an instance of it is then replaced too.
    Relist(Vec<(Listed, bool)>),
    /// Must arrive a few times per second.
    Tick(Outlook),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResidencyAction {
    /// The request's model is resident, and stays so until [`Input::Release`].
    Admit(Ticket),
    Refuse(Ticket, Refusal),
    /// Opens a model's files. Ends with [`Input::Opened`].
    Open(usize),
    /// Closes the files of a model that has lost its turn.
    Discard(usize),
    /// The instance is to take no further requests from its peers, and to recall its loans.
    Close,
    /// Lets the running requests finish, and frees the device. Ends with [`Input::Unloaded`].
    Unload,
    /// Loads a model whose files are open, [perhaps](super::Residency::has_only_weights) without memory for KV. Ends with [`Input::Loaded`].
    Load(usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    Failed(LoadFailed),
    Asleep,
    /// The model has left the list.
    Unlisted,
    /// The node keeps this always-resident model.
    Pinned(usize),
    /// The node has lent memory that fits nowhere else.
    Needed,
    /// Too many requests wait for loads.
    Full,
    /// The opening of this model's files makes no progress.
    Unresponsive(usize),
    /// The load of this model makes no progress, and cannot be interrupted.
    Hung(usize),
}
