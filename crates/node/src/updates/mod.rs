//! The updates that a node's models take: adapters, pauses and new weights.

pub mod keeping;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use distkv_engine::node::Updates;
use serde_json::{Value, json};

use crate::LoadedModel;

/// Finds the files of an adapter that is given by a name on a model hub. Returns `None` for a path.
pub type LocateAdapter = Arc<dyn Fn(&Path) -> anyhow::Result<Option<PathBuf>> + Send + Sync>;

/// What the options of a model allow. It is known before the model is loaded.
#[derive(Clone, Default)]
pub struct UpdateRoutes {
    pub takes_adapters: bool,
    /// Without it, there are no routes that load or unload adapters.
    pub locate_adapter: Option<LocateAdapter>,
    pub is_for_training: bool,
    /// The routes read files only below this directory.
    pub root: Option<PathBuf>,
}

impl UpdateRoutes {
    pub(crate) fn takes_updates(&self) -> bool {
        self.takes_adapters || self.is_for_training
    }
}

/// What the routes need of an instance that takes updates.
#[derive(Clone)]
pub struct UpdateApi {
    pub updates: Updates,
    /// The number of this instance's processes.
    pub ranks: u32,
    /// PyTorch's name for the type that the model computes in.
    pub dtype: &'static str,
}

impl UpdateApi {
    /// For `/cluster`.
    pub fn status(&self) -> Value {
        let snapshot = self.updates.snapshot();
        json!({
            "adapters": Vec::from_iter(snapshot.state.adapters().map(|(name, _)| name)),
            "is_paused": snapshot.state.pause().is_some(),
            "weight_version": snapshot.version,
            "is_catching_up": !snapshot.pending.is_empty(),
            "failure": snapshot.failure(),
        })
    }
}

/// What trainers ask about an instance. The node remembers it while it sleeps.
#[derive(Clone, Copy)]
pub struct TrainerSetup {
    pub ranks: u32,
    pub dtype: &'static str,
    pub max_len: usize,
    pub processes_logprobs: bool,
    /// The highest rank of an adapter, and the most adapters in a batch.
    pub adapters: Option<(usize, usize)>,
}

impl TrainerSetup {
    /// `None` unless the instance takes updates.
    pub fn of(instance: &LoadedModel) -> Option<Self> {
        let UpdateApi { updates, ranks, dtype } = instance.updates.as_ref()?;
        let model = &instance.description.settings;
        Some(Self {
            ranks: *ranks,
            dtype,
            max_len: model.max_len,
            processes_logprobs: model.defaults.processed_logprobs,
            adapters: updates
                .config
                .adapters
                .as_ref()
                .map(|reader| reader.targets().limits())
                .map(|it| (it.rank, it.slots)),
        })
    }
}
