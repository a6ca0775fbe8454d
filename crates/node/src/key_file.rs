//! A file with one API key per line, which is reloaded when it changes.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

/// An editor or a deployment tool may remove the file for a moment while it replaces it.
const MISSING_GRACE: Duration = Duration::from_secs(5);
/// The grace begins when the file is first found missing, which must not depend on requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The time of the last change, and the size.
type Stamp = (SystemTime, u64);

pub struct KeyFile {
    path: PathBuf,
    keys: Mutex<Keys>,
}

#[derive(Default)]
struct Keys {
    stamp: Option<Stamp>,
    /// Hashes compare in constant time.
    hashes: Vec<blake3::Hash>,
    missing_since: Option<Instant>,
    is_unreadable: bool,
}

impl KeyFile {
    /// Fails if the file cannot be read or contains no key.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let mut keys = Keys::default();
        keys.load(&path)?;
        if keys.hashes.is_empty() {
            return Err(io::Error::other("the file contains no API key; write one key per line"));
        }
        Ok(Self { path, keys: Mutex::new(keys) })
    }

    /// Blocks on the file system.
    pub fn contains(&self, given: blake3::Hash) -> bool {
        // Without an early exit, so that timing does not reveal which key matched.
        self.refresh(Instant::now()).hashes.iter().fold(false, |found, hash| found | (*hash == given))
    }

    /// Runs for as long as anything else has the file.
    pub async fn watch(self: Arc<Self>) {
        while Arc::strong_count(&self) > 1 {
            let file = self.clone();
            // It fails only while the runtime shuts down.
            let _ = tokio::task::spawn_blocking(move || drop(file.refresh(Instant::now()))).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn refresh(&self, now: Instant) -> MutexGuard<'_, Keys> {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        let _watched = distkv_engine::watchdog::watching("reading the API key file");
        let (file, missing_since) = (self.path.display(), keys.missing_since.take());
        let was_unreadable = std::mem::take(&mut keys.is_unreadable);
        match keys.load(&self.path) {
            Ok(false) => {}
            Ok(true) => tracing::info!(keys = keys.hashes.len(), "reloaded the API key file"),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let since = *keys.missing_since.insert(missing_since.unwrap_or(now));
                if now.saturating_duration_since(since) >= MISSING_GRACE && keys.stamp.take().is_some() {
                    keys.hashes.clear();
                    tracing::warn!(%file, "the API key file is missing, so its keys are revoked");
                }
            }
            Err(error) => {
                keys.is_unreadable = true;
                if !was_unreadable {
                    tracing::warn!(%file, %error, "cannot reload the API key file; keeping the old keys");
                }
            }
        }
        keys
    }
}

impl Keys {
    /// Returns whether the file has changed.
    fn load(&mut self, path: &Path) -> io::Result<bool> {
        let meta = std::fs::metadata(path)?;
        let stamp = Some((meta.modified()?, meta.len()));
        if stamp == self.stamp {
            return Ok(false);
        }
        let text = distkv_support::text_file::read(path)?;
        let keys = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        (self.stamp, self.hashes) = (stamp, keys.map(|key| blake3::hash(key.as_bytes())).collect());
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_missing_file_revokes_its_keys_but_an_unreadable_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let (path, start) = (dir.path().join("keys"), Instant::now());
        assert!(KeyFile::open(path.clone()).is_err());
        fs::write(&path, "# nobody\n\n").unwrap();
        assert!(KeyFile::open(path.clone()).is_err());
        fs::write(&path, "# two\nalpha\n beta \n").unwrap();
        let file = KeyFile::open(path.clone()).unwrap();
        let has = |second, keys: &[&str]| {
            let wanted = Vec::from_iter(keys.iter().map(|key| blake3::hash(key.as_bytes())));
            file.refresh(start + Duration::from_secs(second)).hashes == wanted
        };
        fs::remove_file(&path).unwrap();
        assert!(has(10, &["alpha", "beta"]) && has(14, &["alpha", "beta"]));
        fs::write(&path, "\u{feff}gamma delta\r\n").unwrap();
        assert!(has(15, &["gamma delta"]));
        fs::write(&path, b"\xff").unwrap();
        assert!(has(20, &["gamma delta"]) && has(30, &["gamma delta"]));
        fs::remove_file(&path).unwrap();
        assert!(has(40, &["gamma delta"]) && has(44, &["gamma delta"]) && has(45, &[]));
        fs::write(&path, "alpha").unwrap();
        assert!(has(50, &["alpha"]));
    }
}
