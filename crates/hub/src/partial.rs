//! Partial downloads, and how hosts take turns without locks.
//!
//! A process writes only to a file that it has created under a random name, so the file holds exactly the bytes that
//! the process hashed. To resume, it copies an abandoned file into its own.
//!
//! A writer keeps changing its file's modification time, and other processes wait while it does. This only saves
//! traffic and space: a writer that is wrongly given up loses its work, but cannot change the file of its successor.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;

use super::cache::create;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A partial file that does not change for this long has no writer.
const ABANDONED_AFTER: Duration = Duration::from_secs(5);

/// The partial files of `blob`. Current versions of the Python client name theirs differently, and remove them.
pub(super) fn list(blob: &Path) -> Vec<PathBuf> {
    let id = blob.file_name().unwrap_or_default().to_string_lossy();
    let is_partial = |name: &str| {
        let infix = name.strip_prefix(&*id).and_then(|rest| rest.strip_suffix(".incomplete"));
        infix.is_some_and(|infix| infix.is_empty() || infix.starts_with(".distkv-"))
    };
    let entries = fs::read_dir(blob.with_file_name("")).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_str().is_some_and(is_partial)).map(|entry| entry.path()).collect()
}

/// Observes the partial files of other processes. It compares no times of different hosts, whose clocks may differ.
#[derive(Default)]
pub(super) struct Watch {
    /// The length and modification time of each file, and when they were first seen.
    seen: HashMap<PathBuf, (Option<(u64, SystemTime)>, Instant)>,
}

impl Watch {
    /// Returns the partial files of `blob` if all of them are abandoned.
    pub fn abandoned(&mut self, blob: &Path) -> Option<Vec<PathBuf>> {
        let paths = list(blob);
        let mut has_writer = false;
        for path in &paths {
            // Unlike `stat`, `open` bypasses the attribute cache of NFS.
            let metadata = File::open(path).and_then(|file| file.metadata()).or_else(|_| fs::metadata(path));
            let state = metadata.and_then(|metadata| Ok((metadata.len(), metadata.modified()?))).ok();
            let seen = self.seen.entry(path.clone()).or_insert((state, Instant::now()));
            if seen.0 != state {
                *seen = (state, Instant::now());
            }
            has_writer |= seen.1.elapsed() < ABANDONED_AFTER;
        }
        (!has_writer).then_some(paths)
    }
}

/// This process's partial file.
pub(super) struct Partial {
    pub path: PathBuf,
    pub file: File,
}

impl Partial {
    /// Returns `None` if a partial file has appeared that is not among `abandoned`. Each process lists the files after
    /// creating its own, so at most one of several simultaneous claims succeeds.
    pub fn claim(blob: &Path, abandoned: &[PathBuf]) -> Result<Option<Self>> {
        let path = blob.with_extension(format!("distkv-{:016x}.incomplete", rand::random::<u64>()));
        let partial = Self { file: create(&path, |path| File::create_new(path))?, path };
        if list(blob).iter().all(|path| *path == partial.path || abandoned.contains(path)) {
            return Ok(Some(partial));
        }
        partial.remove();
        Ok(None)
    }

    /// Shows other processes that the file has a writer for as long as `work` runs.
    pub fn with_heartbeat<T>(&self, work: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let _ = self.file.set_modified(SystemTime::now());
                }
            });
            work()
        })
    }

    /// True if another process has removed the file.
    pub fn is_lost(&self) -> bool {
        let is_gone = |kind| matches!(kind, ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle);
        File::open(&self.path).is_err_and(|error| is_gone(error.kind()))
    }

    pub fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }
}
