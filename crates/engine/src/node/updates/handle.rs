//! What the server reads of a node's updates, and the operations on its group. Each operation blocks until every live
//! member has carried it out.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::SystemTime;

use distkv_cluster::control::row::UpdateRow;
use distkv_cluster::updates::state::{Key, Register, State, Value};
use distkv_cluster::updates::{Change, Serving};
use distkv_kv::name::AdapterId;
use distkv_model::adapter::Adapter;
use tokio::sync::{oneshot, watch};

use super::worker::{Command, Inbox};
use crate::updates::{AdapterStore, PauseMode, Result, UpdateConfig, UpdateError, read_confined};

/// The maximum length in bytes of an adapter's name, and of a version.
const MAX_NAME: usize = 256;

/// The desired state as this instance knows it, and how much of it the instance has applied.
#[derive(Default)]
pub struct Snapshot {
    pub state: Arc<State>,
    /// The version of the weights that requests have used last.
    pub version: String,
    /// The keys whose target has not been applied, with the cause if that has failed.
    pub pending: BTreeMap<Key, Option<String>>,
    pub(super) serving: Option<Serving>,
    pub adapters: BTreeMap<AdapterId, Arc<Adapter>>,
    /// The instance has got its group's state.
    pub has_joined: bool,
    pub(in crate::node) row: UpdateRow,
}

impl Snapshot {
    /// Why the instance takes no requests, if it has failed to load the cluster's weights.
    pub fn refusal(&self) -> Option<&str> {
        if let Some(Serving::Refuse(cause)) = &self.serving { Some(cause) } else { None }
    }

    /// Why the instance has failed to apply a part of the state, if it has.
    pub fn failure(&self) -> Option<String> {
        let of_adapter = |(key, cause): (&Key, &Option<String>)| match key {
            Key::Adapter(name) => Some(format!("cannot serve the adapter `{name}`: {}", cause.as_ref()?)),
            _ => None,
        };
        self.refusal().map(String::from).or_else(|| self.pending.iter().find_map(of_adapter))
    }
}

/// A handle to the node's part in its group. Cheap to clone.
#[derive(Clone)]
pub struct Updates {
    pub config: Arc<UpdateConfig>,
    pub store: AdapterStore,
    pub(super) snapshots: watch::Receiver<Snapshot>,
    pub(super) inbox: Inbox,
    pub(super) group: u64,
    /// The name, path and content of each adapter of `--lora-modules`.
    pub(super) initial: Arc<[(String, String, AdapterId)]>,
}

impl Updates {
    /// The guard blocks all updates; drop it soon.
    pub fn snapshot(&self) -> watch::Ref<'_, Snapshot> {
        self.snapshots.borrow()
    }

    /// Waits while the adapter is being fetched. The error says why this instance cannot serve it.
    pub async fn adapter(&self, name: &str) -> Option<anyhow::Result<Arc<Adapter>>> {
        let key = Key::Adapter(name.into());
        let mut snapshots = self.snapshots.clone();
        let snapshot = snapshots.wait_for(|it| it.pending.get(&key) != Some(&None)).await.ok()?;
        let adapter = snapshot.adapters.get(&snapshot.state.get(&key).target().value.adapter()?).cloned();
        Some(
            adapter
                .ok_or_else(|| anyhow::Error::msg(snapshot.pending.get(&key).cloned().flatten().unwrap_or_default())),
        )
    }

    /// Resolves once the instance has got the group's state and applied it. It must not take requests before.
    pub async fn catch_up(&self) {
        self.inbox.send(Command::Join);
        self.applied().await;
    }

    /// The id of the instance's group.
    pub fn group(&self) -> u64 {
        self.group
    }

    /// Merges the node's [copy](distkv_cluster::updates::keeper) of the state, with its `adapters`. Resolves once the
    /// snapshot has the result.
    pub async fn restore(&self, state: State, adapters: Vec<Arc<Adapter>>) {
        let (done, is_merged) = oneshot::channel();
        self.inbox.send(Command::Restore(state, adapters, done));
        drop(is_merged.await);
    }

    /// `None` unless `bytes` are the adapter `id`, and that suits this instance.
    pub fn decode_adapter(&self, bytes: &[u8], id: AdapterId) -> Option<Arc<Adapter>> {
        self.config.adapters.as_ref()?.targets().decode(bytes).ok().filter(|it| it.id() == id).map(Arc::new)
    }

    /// Resolves once the instance has applied all of the state that it knows.
    pub async fn applied(&self) {
        let mut snapshots = self.snapshots.clone();
        let mut logged = None;
        let is_done = |snapshot: &Snapshot| {
            if let Some(cause) =
                snapshot.failure().filter(|cause| logged.replace(cause.clone()).as_ref() != Some(cause))
            {
                tracing::error!(cause, "this node is not ready until it has the cluster's adapters and weights");
            }
            snapshot.has_joined && snapshot.pending.is_empty()
        };
        // It fails only if the node is stopping.
        drop(snapshots.wait_for(is_done).await);
    }

    pub fn check_adapter_name(name: &str) -> Result<()> {
        check_name("an adapter's name", name)
    }

    pub fn check_version(name: &str) -> Result<()> {
        check_name("a version", name)
    }

    /// Loads an adapter under `name`. One that has the name is `replaced`, or else is an error. `locate` gives its path.
    pub fn load_adapter(&self, name: &str, replaces: bool, locate: impl FnOnce() -> Result<PathBuf>) -> Result<()> {
        Self::check_adapter_name(name)?;
        let key = Key::Adapter(name.into());
        let known = self.known(&key);
        let path = locate()?;
        let adapter = self.read_adapter(&path, self.config.root.clone())?;
        let value = entry_of(&adapter, path.display().to_string());
        self.propose(Change { key, value, replaces: known, must_be_new: !replaces }, Some(adapter)).map(drop)
    }

    /// Replaces each adapter that the cluster has from the same path as `--lora-modules`, if its files have changed since.
    /// They are read again, because a trainer may have saved and loaded a newer adapter while this instance started.
    pub fn replace_stale_adapters(&self) -> Result<()> {
        for (name, path, own) in self.initial.iter() {
            let key = Key::Adapter(name.clone());
            let known = self.known(&Key::Adapter(name.clone()));
            let Value::Adapter { id, path: served, .. } = &known.target().value else { continue };
            // A name on the Hub is no path.
            if id == own || served != path || !Path::new(path).exists() {
                continue;
            }
            let adapter = self.read_adapter(path.as_ref(), None)?;
            if adapter.id() != *id {
                let value = entry_of(&adapter, path.clone());
                self.propose(Change { key, value, replaces: known, must_be_new: false }, Some(adapter))?;
                tracing::info!(name, path, "replaced an adapter whose files have changed");
            }
        }
        Ok(())
    }

    fn read_adapter(&self, path: &Path, root: Option<PathBuf>) -> Result<Arc<Adapter>> {
        let reader = self.config.adapters.clone().expect("the node takes adapters");
        let read = move |path: PathBuf| reader.read(&path).map_err(|error| UpdateError::Invalid(error.to_string()));
        read_confined(path, root, read).map(Arc::new)
    }

    pub fn unload_adapter(&self, name: &str) -> Result<()> {
        self.set(Key::Adapter(name.into()), Value::None)
    }

    /// A pause returns when no request runs any more. `None` resumes.
    pub fn pause(&self, mode: Option<PauseMode>) -> Result<()> {
        self.set(Key::Pause, mode.map_or(Value::None, Value::Pause))
    }

    /// Replaces the weights by the checkpoint at `path`, or else by what the current checkpoint's path has now. Returns
    /// their version, which is the number of updates unless it is given.
    pub fn update_weights(&self, path: Option<&Path>, version: Option<&str>) -> Result<String> {
        version.map_or(Ok(()), Self::check_version)?;
        let key = Key::Weights;
        let replaces = self.known(&Key::Weights);
        let current = match &replaces.confirmed.value {
            Value::Weights { path, .. } => Path::new(path),
            _ => &self.config.checkpoint.as_ref().expect("the node takes weights").path,
        };
        let path = read_confined(path.unwrap_or(current), self.config.root.clone(), Ok)?.into_os_string().into_string();
        let path = path.map_err(|_| UpdateError::Invalid("the path is not UTF-8".into()))?;
        let value = Value::Weights { path, version: version.map(String::from), readers: Vec::new(), hash: None };
        self.propose(Change { key, value, replaces, must_be_new: false }, None)
    }

    /// Gives the current weights another version.
    pub fn rename_version(&self, name: &str) -> Result<()> {
        Self::check_version(name)?;
        self.set(
            Key::Version,
            Value::Version { name: name.into(), weights: self.known(&Key::Weights).confirmed.order.counter },
        )
    }

    fn known(&self, key: &Key) -> Register {
        self.snapshot().state.get(key).clone()
    }

    fn set(&self, key: Key, value: Value) -> Result<()> {
        self.propose(Change { replaces: self.known(&key), key, value, must_be_new: false }, None).map(drop)
    }

    fn propose(&self, change: Change, adapter: Option<Arc<Adapter>>) -> Result<String> {
        let (sender, result) = channel();
        self.inbox.send(Command::Propose(Box::new(change), adapter, sender));
        result.recv().map_err(|_| UpdateError::Unavailable("this node is stopping".into()))?
    }
}

pub(super) fn entry_of(adapter: &Adapter, path: String) -> Value {
    Value::Adapter {
        id: adapter.id(),
        path,
        loaded_at: SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs()),
    }
}

fn check_name(what: &str, name: &str) -> Result<()> {
    match name.len() {
        1..=MAX_NAME => Ok(()),
        _ => Err(UpdateError::Invalid(format!("{what} must have 1 to {MAX_NAME} bytes"))),
    }
}
