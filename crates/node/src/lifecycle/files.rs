//! Opens the files of models side by side, whatever the device is doing. All downloads happen here, so that none of them
//! holds the device.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use distkv_command::serve::ServeOptions;
use distkv_hub as hub;
use distkv_model::load::ModelFiles;
use tokio::sync::mpsc;

use super::ModelEntry;
use super::list::List;
use super::load::failure;
use super::threads::{on_thread, outcome};
use crate::setup::{self};
use crate::{Opening, Residence, ResidenceOrder};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// A model's files, with the entry that they were opened for.
pub struct OpenedFiles {
    pub entry: ModelEntry,
    pub files: ModelFiles,
    /// The entry's description is from these files.
    pub is_described: bool,
}

pub struct FileOpener {
    list: Arc<List>,
    residence: Arc<Residence>,
    /// The files that the first model was described from.
    first: Mutex<Option<ModelFiles>>,
    opened: Mutex<BTreeMap<usize, OpenedFiles>>,
}

impl FileOpener {
    pub fn new(list: Arc<List>, residence: Arc<Residence>, first: Option<ModelFiles>) -> Arc<Self> {
        Arc::new(Self { list, residence, first: first.into(), opened: Mutex::default() })
    }

    /// Carries out the orders for files in a task, and returns the others.
    pub fn intercept(
        self: &Arc<Self>,
        mut orders: mpsc::UnboundedReceiver<ResidenceOrder>,
    ) -> mpsc::UnboundedReceiver<ResidenceOrder> {
        let opener = self.clone();
        let (sender, others) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(order) = orders.recv().await {
                match order {
                    ResidenceOrder::Open(opening) => drop(tokio::spawn(opener.clone().open(opening))),
                    ResidenceOrder::Discard(model) => drop(opener.take(model)),
                    // This fails only if the node is ending.
                    order => _ = sender.send(order),
                }
            }
        });
        others
    }

    pub fn take(&self, model: usize) -> Option<OpenedFiles> {
        self.opened().remove(&model)
    }

    async fn open(self: Arc<Self>, opening: Opening) {
        let opener = self.clone();
        let name = self.residence.name(opening.model);
        let entry = self.list.entries().iter().find(|entry| entry.known.name == name).cloned();
        let work = move || {
            let entry = entry.context("it is no longer listed")?;
            let first = opener.first.lock().unwrap_or_else(PoisonError::into_inner).take();
            let is_described = first.is_some();
            let report = |bytes| opener.residence.downloaded(opening, bytes);
            let files = first.map_or_else(|| open(&entry.options, report), Ok)?;
            Ok(OpenedFiles { entry, files, is_described })
        };
        let files = outcome(on_thread("open", work)).await.map_err(|error| failure(&name, &error));
        let result = files.map(|files| || drop(self.opened().insert(opening.model, files)));
        self.residence.opened(opening, result);
    }

    fn opened(&self) -> MutexGuard<'_, BTreeMap<usize, OpenedFiles>> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `report` gets the number of bytes that have been downloaded so far.
fn open(options: &ServeOptions, report: impl Fn(u64) + Sync) -> Result<ModelFiles> {
    let remote = setup::downloads(options)?;
    let cached_bytes = || remote.iter().map(hub::cached_bytes).sum::<u64>();
    let before = cached_bytes();
    let (opening, ended) = channel::<()>();
    std::thread::scope(|scope| {
        let _opening = opening;
        let report = &report;
        let watch = move || {
            while ended.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                report(cached_bytes().saturating_sub(before));
            }
        };
        std::thread::Builder::new().name("download".into()).spawn_scoped(scope, watch)?;
        setup::download_companions(options)?;
        setup::open(options)
    })
}
