//! What an engine, its ranks and its [node](crate::node::Updates) need to know about updates: changes of the adapters or
//! the weights, and pauses.

mod files;
mod store;

use std::path::PathBuf;
use std::sync::Arc;

use distkv_model::adapter::{Adapter, AdapterReader};
use distkv_model::config::ModelConfig;
use distkv_model::hf::Overrides;
use distkv_model::params::OptionalParams;

pub use distkv_cluster::updates::message::{Result, UpdateError};
pub use distkv_cluster::updates::state::PauseMode;

pub use self::files::{Fit, read_confined};
pub use self::store::{AdapterStore, KeptAdapters};

/// What a node lets its operator change.
#[derive(Clone)]
pub struct UpdateConfig {
    /// Set if the node takes adapters.
    pub adapters: Option<Arc<AdapterReader>>,
    pub initial_adapters: Vec<InitialAdapter>,
    /// Set if the node can be paused and takes new weights.
    pub checkpoint: Option<Checkpoint>,
    /// The model records the experts that it selects.
    pub records_routing: bool,
    /// If set, the files of updates must be below this directory. It is canonical.
    pub root: Option<PathBuf>,
}

/// The files that a node has started with.
#[derive(Clone)]
pub struct Checkpoint {
    pub path: PathBuf,
    /// As the files have it, without the changes by options.
    pub config: ModelConfig,
    /// The name that the operator has given the model, if any. It tells apart models of one architecture.
    pub name: Option<String>,
    /// They apply to later checkpoints too.
    pub overrides: Overrides,
    /// What a later checkpoint without `config.json` must contain; `None` for a GGUF model.
    pub params: Option<OptionalParams>,
}

/// An adapter of `--lora-modules`.
#[derive(Clone)]
pub struct InitialAdapter {
    pub name: String,
    pub path: String,
    pub adapter: Arc<Adapter>,
}

pub(crate) fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
