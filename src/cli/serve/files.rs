//! Opens the files of models side by side, whatever the device is doing. All downloads happen here, so that none of them
//! holds the device.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use distkv_model::hub;
use distkv_model::load::ModelFiles;
use distkv_server::{Opening, Order, Residence};
use tokio::sync::{mpsc, watch};

use super::Args;
use super::catalog::{Catalog, Entry};
use super::swapping::{failure, on_thread, outcome};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);

pub struct Opener {
    catalog: Arc<Catalog>,
    residence: Arc<Residence>,
    /// Set by a failure too, because that ends the first load.
    has_started: watch::Sender<bool>,
    opened: Mutex<BTreeMap<usize, (Entry, ModelFiles)>>,
}

impl Opener {
    pub fn new(catalog: Arc<Catalog>, residence: Arc<Residence>, has_started: watch::Sender<bool>) -> Arc<Self> {
        Arc::new(Self { catalog, residence, has_started, opened: Mutex::default() })
    }

    /// Carries out the orders for files in a task, and returns the others.
    pub fn intercept(self: &Arc<Self>, mut orders: mpsc::UnboundedReceiver<Order>) -> mpsc::UnboundedReceiver<Order> {
        let (opener, (sender, others)) = (self.clone(), mpsc::unbounded_channel());
        tokio::spawn(async move {
            while let Some(order) = orders.recv().await {
                match order {
                    Order::Open(opening) => drop(tokio::spawn(opener.clone().open(opening))),
                    Order::Discard(model) => drop(opener.take(model)),
                    // This fails only if the node is ending.
                    order => _ = sender.send(order),
                }
            }
        });
        others
    }

    /// With the entry that the files were opened for.
    pub fn take(&self, model: usize) -> Option<(Entry, ModelFiles)> {
        self.opened().remove(&model)
    }

    async fn open(self: Arc<Self>, opening: Opening) {
        let (opener, name) = (self.clone(), self.residence.name(opening.model));
        let entry = self.catalog.entries().iter().find(|entry| entry.known.name == name).cloned();
        let work = move || {
            let entry = entry.context("it is no longer listed")?;
            open(&entry.args, |bytes| opener.residence.downloaded(opening, bytes)).map(|files| (entry, files))
        };
        let files = outcome(on_thread("open", work)).await.map_err(|error| failure(&name, &error));
        let result = files.map(|files| || drop(self.opened().insert(opening.model, files)));
        self.has_started.send_if_modified(|has_started| result.is_err() && !std::mem::replace(has_started, true));
        self.residence.opened(opening, result);
    }

    fn opened(&self) -> MutexGuard<'_, BTreeMap<usize, (Entry, ModelFiles)>> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `report` gets the number of bytes that have been downloaded so far.
fn open(args: &Args, report: impl Fn(u64) + Sync) -> Result<ModelFiles> {
    let (draft, adapters) = (args.engine.speculation.hub_draft(), args.updates.hub_modules());
    let remote = Vec::from_iter(args.model.hub_model()?.into_iter().chain(draft.clone()).chain(adapters.clone()));
    let cached_bytes = || remote.iter().map(hub::cached_bytes).sum::<u64>();
    let (before, (opening, ended)) = (cached_bytes(), channel::<()>());
    std::thread::scope(|scope| {
        let (_opening, report) = (opening, &report);
        let watch = move || {
            while ended.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                report(cached_bytes().saturating_sub(before));
            }
        };
        std::thread::Builder::new().name("download".into()).spawn_scoped(scope, watch)?;
        draft.iter().try_for_each(|draft| hub::locate(draft).map(drop)).context("--draft-model")?;
        adapters.iter().try_for_each(|adapter| hub::locate_adapter(adapter).map(drop)).context("--lora-modules")?;
        args.tower.open(&args.model)
    })
}
