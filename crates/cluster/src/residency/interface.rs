//! What a [`Residency`](super::Residency) is told, and what it asks for.

use std::time::Duration;

use distkv_error::Problem;
use distkv_kv::rblock::NodeId;

use crate::control::residency_row::{Footprint, LendableRow, ModelId};

/// Identifies a request.
pub type Ticket = u64;

/// A model that the node may load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    pub id: ModelId,
    /// An estimate, until a swap has been measured.
    pub load: Duration,
    pub is_always_resident: bool,
    pub footprint: Footprint,
}

/// What the ledger says about this node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outlook {
    /// The always-resident models that it is the node to keep.
    pub pinned: Vec<ModelId>,
    /// The position in the list of an always-resident model that this node is to load, because no node has it.
    pub missing: Option<usize>,
    /// The part of the weights that a load has read, in percent.
    pub progress: u8,
    pub seats: Vec<SeatOutlook>,
}

/// What the ledger says about one of the node's seats.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SeatOutlook {
    pub seat: usize,
    /// See [`ResidentRow::seat`](crate::control::residency_row::ResidentRow::seat).
    pub member: Option<NodeId>,
    /// It has lent memory that fits nowhere else.
    pub is_needed: bool,
    /// The same if the node's other seats lend nothing either.
    pub is_needed_with_neighbors: bool,
    /// See [`Pressure::occupancy`](super::price::Pressure::occupancy).
    pub occupancy: f64,
    /// What its instance can lend, if it has one.
    pub lendable: Option<LendableRow>,
}

/// The place and the memory of a model that is to be loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The number of its [seat](crate::control::residency_row::SeatRow).
    pub seat: usize,
    /// Its part of the device's [bytes](crate::control::residency_row::Room::bytes), and the part that it must leave free.
    pub bytes: u64,
    pub unclaimed: u64,
    /// The number of other models with KV that are resident with it, or are loaded next.
    pub neighbors: usize,
    /// It will take only updates, so it needs hardly any memory for KV.
    pub has_only_weights: bool,
}

impl Grant {
    /// The fraction of its `pool` that the model lends. With neighbors that is all but its `floor`, and at least as much as it
    /// would lend `alone`.
    pub fn lend(&self, alone: f64, floor: u64, pool: u64) -> f64 {
        if self.neighbors > 0 { alone.max(1.0 - floor as f64 / pool as f64) } else { alone }
    }
}

/// A request for a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelRequest {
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
    Request(Ticket, ModelRequest),
    /// The same for an operator's update of this model, which needs only its weights. No limit applies to it.
    Update(Ticket, usize),
    /// The request was canceled, or the engine has it now.
    Release(Ticket),
    /// Gives turns to the models that this `node` among the `nodes` of a job starts with.
    Start {
        node: usize,
        nodes: usize,
    },
    /// Gives a model a turn for which no request waits.
    Preload(usize),
    /// The bytes that an opening has downloaded so far.
    Downloaded(usize, u64),
    Opened(usize, Result<(), Problem>),
    /// Has the time for which the device has been idle.
    Unloaded(Duration),
    Loaded(Result<(), Problem>),
    /// The resident models go once the loans that fit nowhere else have ended, or after this long.
    Sleep(Duration),
    /// A sleeping node may load weights for updates, but takes no memory for KV. The next request wakes it.
    WakeWeights,
    Wake,
    /// Replaces the list. Each model is marked if it is new or has changed; an instance of it is then replaced too.
    Relist(Vec<(Listed, bool)>),
    /// The node is shutting down. The resident models stay to the end, and no other is loaded.
    Drain,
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
    /// The model's instance is to take no further requests from its peers, and to recall its loans.
    Close(usize),
    /// Lets the running requests finish, and frees the model's memory. Ends with [`Input::Unloaded`].
    Unload(usize),
    /// Loads a model whose files are open. Ends with [`Input::Loaded`].
    Load(usize, Grant),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    Failed(Problem),
    Asleep,
    Draining,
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
