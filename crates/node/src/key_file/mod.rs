//! Follows a file with [one API key per line](distkv_command::key_line).

mod ring;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use distkv_command::cluster_key::WITHOUT_MODES;
use distkv_command::key_line::{KeyGrant, KeyLines};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;

use self::ring::{GRACE, KeyRing};

/// The grace begins when a change is found, which must not depend on requests.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Two changes within this time may leave the same timestamps.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);
const NO_KEY: &str = "the file contains no API key; write one key per line";

pub struct KeyFile {
    path: PathBuf,
    follower: Mutex<FileFollower>,
    /// These are for those who must not wait for the file system.
    valid: watch::Sender<HashSet<blake3::Hash>>,
    restricts_models: AtomicBool,
    problems: Mutex<KeyFileProblems>,
    pub problem_count: Gauge,
}

/// What has been wrong for longer than a copy takes.
#[derive(Clone, Default, PartialEq)]
pub struct KeyFileProblems {
    /// Why the whole file cannot be used.
    pub failure: Option<String>,
    pub lines: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
struct FileStamp {
    inode: (u64, u64),
    len: u64,
    /// Of the content, or of the owner or the mode.
    changed: (i64, i64),
}

impl FileStamp {
    fn of(meta: &Metadata) -> Self {
        Self { inode: (meta.dev(), meta.ino()), len: meta.len(), changed: (meta.ctime(), meta.ctime_nsec()) }
    }
}

struct FileFollower {
    ring: KeyRing,
    /// `None` after a failure.
    stamp: Option<FileStamp>,
    /// When that stamp was first seen.
    stamped: Instant,
    content: Result<Vec<u8>, String>,
    looked: Instant,
    /// The problems of `content`, and when they are to be reported.
    unreported: Option<(KeyFileProblems, Instant)>,
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    if path.metadata()?.mode() & 0o022 != 0 {
        return Err(io::Error::other(format!("other accounts may write it; run `chmod go-w` on it; {WITHOUT_MODES}")));
    }
    fs::read(path)
}

impl FileFollower {
    /// Returns true if the valid keys may have changed.
    fn look(&mut self, path: &Path, now: Instant) -> bool {
        // A change is dated to the last look before it, so that no removed key outlasts the grace.
        let changed = std::mem::replace(&mut self.looked, now).max(now - POLL_INTERVAL);
        let stamp = path.metadata().ok().as_ref().map(FileStamp::of);
        if stamp != self.stamp {
            self.stamp = stamp;
            self.stamped = now;
        }
        let may_differ = self.content.is_err() || now < self.stamped + TIMESTAMP_RESOLUTION;
        let content = may_differ.then(|| read(path).map_err(|error| error.to_string()));
        let Some(content) = content.filter(|content| *content != self.content) else { return self.ring.settle(now) };
        let mut lines = content.as_deref().map(KeyLines::parse).unwrap_or_default();
        let is_empty = lines.keys.is_empty() && lines.problems.is_empty();
        self.ring.reject_cut_line(&mut lines);
        let failure = content.as_ref().err().cloned().or_else(|| is_empty.then(|| NO_KEY.into()));
        let problems = KeyFileProblems { failure, lines: std::mem::take(&mut lines.problems) };
        let due = if problems == KeyFileProblems::default() { now } else { changed + GRACE };
        self.unreported = Some((problems, due));
        self.content = content;
        self.ring.update(lines, changed);
        self.ring.settle(now);
        true
    }
}

impl KeyFile {
    /// Fails if the file cannot be read, has a line that cannot be understood, or contains no key.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let now = Instant::now();
        let bytes = read(&path)?;
        let lines = KeyLines::parse(&bytes);
        if !lines.problems.is_empty() {
            return Err(io::Error::other(lines.problems.join("; ")));
        }
        if lines.keys.is_empty() {
            return Err(io::Error::other(NO_KEY));
        }
        let ring = KeyRing::new(lines, now);
        let valid = watch::Sender::new(ring.hashes().collect());
        let restricts_models = ring.restricts_models().into();
        let follower =
            FileFollower { ring, stamp: None, stamped: now, content: Ok(bytes), looked: now, unreported: None };
        Ok(Self {
            path,
            follower: follower.into(),
            valid,
            restricts_models,
            problems: Mutex::default(),
            problem_count: Gauge::default(),
        })
    }

    /// Blocks on the file system.
    pub fn find(&self, given: blake3::Hash) -> Option<Arc<KeyGrant>> {
        self.refresh(Instant::now).ring.find(&given)
    }

    /// True if a key may use only some models.
    pub fn restricts_models(&self) -> bool {
        self.restricts_models.load(Ordering::Relaxed)
    }

    pub fn problems(&self) -> KeyFileProblems {
        self.problems.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Resolves once the key is no longer valid.
    pub async fn revoked(&self, key: blake3::Hash) {
        // The sender outlives this call.
        drop(self.valid.subscribe().wait_for(|keys| !keys.contains(&key)).await);
    }

    /// Runs for as long as anything else has the file.
    pub async fn watch(self: Arc<Self>) {
        while Arc::strong_count(&self) > 1 {
            let file = self.clone();
            // It fails only while the runtime shuts down.
            let _ = tokio::task::spawn_blocking(move || drop(file.refresh(Instant::now))).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn refresh(&self, clock: impl Fn() -> Instant) -> MutexGuard<'_, FileFollower> {
        let mut follower = self.follower.lock().unwrap_or_else(PoisonError::into_inner);
        let _watched = distkv_engine::watchdog::watching("reading the API key file");
        let now = clock();
        if follower.look(&self.path, now) {
            self.restricts_models.store(follower.ring.restricts_models(), Ordering::Relaxed);
            let valid = HashSet::from_iter(follower.ring.hashes());
            if *self.valid.borrow() != valid {
                tracing::info!(keys = valid.len(), "the API keys have changed");
                self.valid.send_replace(valid);
            }
        }
        if let Some((problems, _)) = follower.unreported.take_if(|(_, due)| *due <= now) {
            self.report(problems);
        }
        follower
    }

    fn report(&self, problems: KeyFileProblems) {
        let file = self.path.display();
        if let Some(error) = &problems.failure {
            tracing::error!(%file, error, "the API key file cannot be used, so its keys are revoked");
        }
        for problem in &problems.lines {
            tracing::warn!(%file, problem, "a line of the API key file is invalid");
        }
        self.problem_count.set(problems.failure.iter().chain(&problems.lines).count() as i64);
        *self.problems.lock().unwrap_or_else(PoisonError::into_inner) = problems;
    }
}
