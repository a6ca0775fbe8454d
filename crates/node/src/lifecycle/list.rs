//! The models that a node may load. SIGHUP makes it read their list again.

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use distkv_cluster::residency::Kind;
use distkv_command::serve::ServeOptions;
use distkv_model::load::ModelFiles;
use distkv_support::error_line;
use distkv_support::log::status_line;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::threads::{on_thread, outcome};
use crate::key_file::KeyFile;
use crate::setup::memory::ModelSizes;
use crate::setup::{self, entries};
use crate::{Node, OwnModel, PackedDescription, ResidenceModel};

/// A model that the node may load.
#[derive(Clone)]
pub struct ModelEntry {
    /// Its index among the models that the node has started with, if it is one of them.
    pub index: Option<usize>,
    pub options: ServeOptions,
    pub own: OwnModel,
    pub packed: PackedDescription,
    pub known: ResidenceModel,
    pub sizes: ModelSizes,
}

impl ModelEntry {
    /// True if an instance of one is an instance of the other.
    fn is_like(&self, other: &Self) -> bool {
        self.options.source.model == other.options.source.model
    }
}

/// Describes the `models` that a node starts with. A fixed model is loaded in any case, so its files are opened only once,
/// and returned.
pub fn describe(models: &[ServeOptions]) -> Result<(Vec<ModelEntry>, Option<ModelFiles>)> {
    let options = &models[0];
    if options.no_model {
        return Ok((Vec::new(), None));
    }
    if options.can_unload() {
        return Ok((entries::check(models, &[])?, None));
    }
    let describe = |files| Ok((vec![entries::entry(options, &files, setup::images(&files))?], Some(files)));
    setup::open(options).and_then(describe).map_err(|error| options.blame(error))
}

/// Checks a node's options, its keys and the descriptions of its `models`, and returns their names. Unlike a start, it
/// fails if any model would be left out.
pub fn check(models: &[ServeOptions]) -> Result<Vec<String>> {
    models.iter().try_for_each(|options| setup::check(options).map_err(|error| options.blame(error)))?;
    let options = &models[0];
    options.fabric.key()?;
    if let Some(path) = &options.access.api_key_file {
        KeyFile::open(path.clone()).with_context(|| format!("--api-key-file {}", path.display()))?;
    }
    let entries = if options.no_model { Vec::new() } else { entries::check(models, &[])? };
    anyhow::ensure!(options.no_model || entries.len() == models.len(), "the node would not serve all its models");
    Ok(entries.into_iter().map(|entry| entry.known.name).collect())
}

/// Call it in a runtime. From then on SIGHUP does not end a process that has a list of models or a certificate.
/// Returns the signals if there is a list.
pub fn watch(options: &ServeOptions) -> Result<Option<Signal>> {
    let has_list = options.source.origin.is_some();
    let hangups = (has_list || options.clients.tls_cert.is_some()).then(|| signal(SignalKind::hangup()));
    Ok(hangups.transpose().context("cannot handle SIGHUP")?.filter(|_| has_list))
}

pub struct List(Mutex<Arc<[ModelEntry]>>);

impl List {
    pub fn new(entries: Vec<ModelEntry>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(entries.into())))
    }

    pub fn entries(&self) -> Arc<[ModelEntry]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub async fn follow(self: Arc<Self>, mut hangups: Signal, state: Arc<Node>, is_fixed: bool) {
        while hangups.recv().await.is_some() {
            match self.read_again(&state, is_fixed).await {
                Ok(summary) => status_line(format_args!("read the list of models again: {summary}")),
                Err(error) => status_line(format_args!("the list of models is unchanged: {}", error_line(&error))),
            }
        }
    }

    /// Returns what has changed.
    async fn read_again(&self, state: &Arc<Node>, is_fixed: bool) -> Result<String> {
        anyhow::ensure!(
            !is_fixed,
            "this node has started with one model and cannot swap; restart it, with --enable-sleep-mode if its list is \
             to change while it runs"
        );
        let before = self.entries();
        let earlier = before.clone();
        let entries =
            outcome(on_thread("list", move || entries::check(&earlier[0].options.read_list_again()?, &earlier)))
                .await?;
        let is_same = |entry: &ModelEntry| before.iter().any(|other| other.is_like(entry));
        let models = entries.iter().map(|it| (it.own.clone(), it.packed.clone(), it.known.clone(), !is_same(it)));
        let models = models.collect();
        let summary = summary(&before, &entries);
        // The server may order a new model to be opened at once.
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = entries.into();
        state.relist(models);
        Ok(summary)
    }
}

fn summary(before: &[ModelEntry], after: &[ModelEntry]) -> String {
    let has_name =
        |entries: &[ModelEntry], entry: &ModelEntry| entries.iter().any(|it| it.known.name == entry.known.name);
    let is_same =
        |a: &ModelEntry, b: &ModelEntry| a.is_like(b) && a.known.is_always_resident == b.known.is_always_resident;
    let new = after.iter().filter(|entry| !before.iter().any(|other| is_same(other, entry)));
    let new = new.map(|entry| (if has_name(before, entry) { "changed" } else { "added" }, entry));
    let removed = before.iter().filter(|entry| !has_name(after, entry)).map(|entry| ("removed", entry));
    let changes = Vec::from_iter(new.chain(removed).map(|(verb, entry)| format!("{verb} `{}`", entry.known.name)));
    if changes.is_empty() { "it has the same models".into() } else { changes.join(", ") }
}

/// Warns if always-resident models would take all the seats of a job's `nodes`, so that some other model cannot be loaded.
pub fn check_room(known: &[ResidenceModel], nodes: usize, max_resident: usize) {
    let seats = nodes * max_resident;
    let with_kv = known.iter().filter(|model| model.footprint.kind != Kind::Encoder);
    let (resident, others): (Vec<_>, Vec<_>) = with_kv.partition(|model| model.is_always_resident);
    let homeless = resident.iter().skip(seats).chain(others.iter().filter(|_| resident.len() >= seats));
    let names = Vec::from_iter(homeless.map(|model| model.name.as_str())).join("`, `");
    if !names.is_empty() {
        status_line(format_args!(
            "--always-resident leaves no node for `{names}`: the cluster has {nodes}, and needs {} for all its models",
            (resident.len() + usize::from(!others.is_empty())).div_ceil(max_resident)
        ));
    }
}
