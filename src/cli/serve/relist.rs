//! Reads a node's list of models again when it gets SIGHUP.

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use distkv_server::ServerState;
use distkv_support::error_line;
use distkv_support::log::status_line;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::Args;
use super::catalog::{self, Catalog, Entry};
use super::swapping::{on_thread, outcome};

/// Call it in a runtime. From then on SIGHUP does not end a process that has a list of models.
pub fn watch(args: &Args) -> Result<Option<Signal>> {
    args.source.origin.as_ref().map(|_| signal(SignalKind::hangup())).transpose().context("cannot handle SIGHUP")
}

/// For a node that cannot swap.
pub async fn decline(mut hangups: Signal) {
    while hangups.recv().await.is_some() {
        status_line(format_args!(
            "the list of models is unchanged: this node has started with one model and cannot swap; restart it, with \
             --enable-sleep-mode if its list is to change while it runs"
        ));
    }
}

pub async fn follow(mut hangups: Signal, catalog: Arc<Catalog>, state: Arc<ServerState>) {
    while hangups.recv().await.is_some() {
        let before = catalog.entries();
        let earlier = before.clone();
        match outcome(on_thread("list", move || read(&earlier))).await {
            Ok(entries) => {
                let is_same = |entry: &Entry| before.iter().any(|other| other.is_like(entry));
                let models =
                    entries.iter().map(|it| (it.own.clone(), it.packed.clone(), it.known.clone(), !is_same(it)));
                let (models, summary) = (models.collect(), summary(&before, &entries));
                // The server may order a new model to be opened at once.
                catalog.replace(entries);
                state.relist(models);
                status_line(format_args!("read the list of models again: {summary}"));
            }
            Err(error) => status_line(format_args!("the list of models is unchanged: {}", error_line(&error))),
        }
    }
}

fn read(before: &[Entry]) -> Result<Vec<Entry>> {
    let mut models = crate::cli::read_again()?;
    if let Some(option) = models[0].source.changed_option(&before[0].args.source) {
        bail!("{option} applies to the whole node, and changes only with a restart");
    }
    let are_several = models.len() > 1;
    models.iter_mut().for_each(|args| args.is_one_of_several = are_several);
    catalog::check(&models, before)
}

fn summary(before: &[Entry], after: &[Entry]) -> String {
    let has_name = |entries: &[Entry], entry: &Entry| entries.iter().any(|it| it.known.name == entry.known.name);
    let new = after.iter().filter(|entry| !before.iter().any(|other| other.is_like(entry)));
    let new = new.map(|entry| (if has_name(before, entry) { "changed" } else { "added" }, entry));
    let removed = before.iter().filter(|entry| !has_name(after, entry)).map(|entry| ("removed", entry));
    let changes = Vec::from_iter(new.chain(removed).map(|(verb, entry)| format!("{verb} `{}`", entry.known.name)));
    if changes.is_empty() { "it has the same models".into() } else { changes.join(", ") }
}
