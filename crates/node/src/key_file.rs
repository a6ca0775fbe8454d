//! A file with [one API key per line](distkv_command::key_line), which is reloaded when it changes.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use distkv_command::key_line::{self, KeyGrant};
use tokio::sync::watch;

/// An editor or a deployment tool may remove the file for a moment while it replaces it.
const MISSING_GRACE: Duration = Duration::from_secs(5);
/// A key's requests end once it has been gone for this long. An editor may empty the file before it writes it.
const REVOCATION_GRACE: Duration = Duration::from_secs(1);
/// The grace begins when the file is first found missing, which must not depend on requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The time of the last change, and the size.
type Stamp = (SystemTime, u64);

pub struct KeyFile {
    path: PathBuf,
    keys: Mutex<Keys>,
    /// The same keys, for those who must not wait for the file system.
    current: watch::Sender<Vec<blake3::Hash>>,
}

#[derive(Default)]
struct Keys {
    stamp: Option<Stamp>,
    /// Hashes compare in constant time.
    entries: Vec<(blake3::Hash, Arc<KeyGrant>)>,
    missing_since: Option<Instant>,
    is_unreadable: bool,
}

impl KeyFile {
    /// Fails if the file cannot be read, has a line that cannot be understood, or contains no key.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let mut keys = Keys::default();
        if let Some(problems) = keys.load(&path)?.filter(|problems| !problems.is_empty()) {
            return Err(io::Error::other(problems.join("; ")));
        }
        if keys.entries.is_empty() {
            return Err(io::Error::other("the file contains no API key; write one key per line"));
        }
        Ok(Self { path, current: watch::Sender::new(keys.hashes()), keys: Mutex::new(keys) })
    }

    /// Blocks on the file system.
    pub fn find(&self, given: blake3::Hash) -> Option<Arc<KeyGrant>> {
        let keys = self.refresh(Instant::now());
        // Without an early exit, so that timing does not reveal which key matched.
        keys.entries.iter().fold(None, |found, (hash, grant)| if *hash == given { Some(grant) } else { found }).cloned()
    }

    /// Resolves once the file lacks the key.
    pub async fn revoked(&self, key: blake3::Hash) {
        let mut current = self.current.subscribe();
        loop {
            // The sender outlives this call.
            drop(current.wait_for(|keys| !keys.contains(&key)).await);
            tokio::time::sleep(REVOCATION_GRACE).await;
            if !current.borrow().contains(&key) {
                return;
            }
        }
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
            Ok(None) => {}
            Ok(Some(problems)) => {
                problems
                    .iter()
                    .for_each(|problem| tracing::warn!(%file, problem, "ignoring a line of the API key file"));
                self.current.send_replace(keys.hashes());
                tracing::info!(keys = keys.entries.len(), "reloaded the API key file");
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let since = *keys.missing_since.insert(missing_since.unwrap_or(now));
                if now.saturating_duration_since(since) >= MISSING_GRACE && keys.stamp.take().is_some() {
                    keys.entries.clear();
                    self.current.send_replace(Vec::new());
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

/// A shorter key without a name may be a heading or a name that was not meant as a key.
const SHORT_KEY_BYTES: usize = 16;

impl Keys {
    fn hashes(&self) -> Vec<blake3::Hash> {
        self.entries.iter().map(|(hash, _)| *hash).collect()
    }

    /// If the file has changed, returns what is wrong with the lines that have been left out.
    fn load(&mut self, path: &Path) -> io::Result<Option<Vec<String>>> {
        let meta = std::fs::metadata(path)?;
        let stamp = Some((meta.modified()?, meta.len()));
        if stamp == self.stamp {
            return Ok(None);
        }
        let (text, mut problems, mut first_lines) =
            (distkv_support::text_file::read(path)?, Vec::new(), HashMap::new());
        (self.stamp, self.entries) = (stamp, Vec::new());
        for (line, number) in text.lines().zip(1..) {
            let parsed = key_line::parse(line);
            if matches!(&parsed, Ok(Some((key, grant))) if key.len() < SHORT_KEY_BYTES && grant.name.is_none()) {
                tracing::warn!("line {number} of --api-key-file is a short key; if it is a heading, begin it with #");
            }
            match parsed {
                Ok(None) => {}
                Ok(Some((key, grant))) => match first_lines.entry(key).or_insert_with(|| (number, grant.clone())) {
                    (first, _) if *first == number => self.entries.push((blake3::hash(key.as_bytes()), grant.into())),
                    (_, same) if *same == grant => {}
                    (first, _) => problems.push(format!("line {number}: line {first} has the same key")),
                },
                Err(problem) => problems.push(format!("line {number}: {problem}")),
            }
        }
        Ok(Some(problems))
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
        fs::write(&path, "alpha\nalpha\nalice beta\nalpha rpm=1\n").unwrap();
        let error = KeyFile::open(path.clone()).err().unwrap().to_string();
        assert!(error.starts_with("line 3: ") && error.ends_with("line 4: line 1 has the same key"), "{error}");
        fs::write(&path, "# two\nalpha\n beta \n").unwrap();
        let file = KeyFile::open(path.clone()).unwrap();
        let has = |second, keys: &[&str]| {
            let wanted = Vec::from_iter(keys.iter().map(|key| blake3::hash(key.as_bytes())));
            file.refresh(start + Duration::from_secs(second)).hashes() == wanted
        };
        fs::remove_file(&path).unwrap();
        assert!(has(10, &["alpha", "beta"]) && has(14, &["alpha", "beta"]));
        fs::write(&path, "\u{feff}gamma # delta\r\nepsilon zeta\r\n").unwrap();
        assert!(has(15, &["gamma"]));
        fs::write(&path, b"\xff").unwrap();
        assert!(has(20, &["gamma"]) && has(30, &["gamma"]));
        fs::remove_file(&path).unwrap();
        assert!(has(40, &["gamma"]) && has(44, &["gamma"]) && has(45, &[]));
        fs::write(&path, "alpha").unwrap();
        assert!(has(50, &["alpha"]));
    }
}
