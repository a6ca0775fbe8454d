//! A repository in the Hugging Face cache, in the layout of the Python client:
//!
//! ```text
//! models--org--name/blobs/ID                 a file's content; ID.incomplete during its download
//! models--org--name/snapshots/COMMIT/PATH    a relative link to a blob
//! models--org--name/refs/REVISION            a commit hash
//! models--org--name/.no_exist/COMMIT/PATH    records that the commit has no such file
//! .locks/models--org--name/ID.lock           held with flock while the blob is written
//! ```

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::client::{Listing, RemoteFile};
use super::name::is_hash;

/// Directory levels of a snapshot that are searched for files.
const MAX_DEPTH: usize = 8;

pub(super) struct Repository {
    pub root: PathBuf,
    locks: PathBuf,
}

impl Repository {
    pub fn new(cache: &Path, name: &str) -> Self {
        let folder = format!("models--{}", name.replace('/', "--"));
        Self { root: cache.join(&folder), locks: cache.join(".locks").join(folder) }
    }

    pub fn commit(&self, revision: &str) -> Option<String> {
        match fs::read_to_string(self.root.join("refs").join(revision)) {
            Ok(commit) => Some(commit.trim().to_owned()).filter(|commit| !commit.is_empty()),
            Err(_) => is_hash(revision, 40).then(|| revision.to_owned()),
        }
    }

    pub fn snapshot(&self, commit: &str) -> PathBuf {
        self.root.join("snapshots").join(commit)
    }

    /// The paths of the cached files of `commit`.
    pub fn files(&self, commit: &str) -> Vec<String> {
        let (snapshot, mut files, mut folders) = (self.snapshot(commit), Vec::new(), vec![String::new()]);
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(snapshot.join(&folder)).into_iter().flatten().flatten() {
                let path = format!("{folder}{}", entry.file_name().to_string_lossy());
                if entry.path().is_file() {
                    files.push(path);
                } else if path.matches('/').count() < MAX_DEPTH {
                    folders.push(path + "/");
                }
            }
        }
        files
    }

    pub fn is_known_absent(&self, commit: &str, path: &str) -> bool {
        self.root.join(".no_exist").join(commit).join(path).exists()
    }

    pub fn mark_absent(&self, commit: &str, path: &str) -> Result<()> {
        create(&self.root.join(".no_exist").join(commit).join(path), |path| fs::write(path, ""))
    }

    pub fn blob(&self, file: &RemoteFile) -> PathBuf {
        self.root.join("blobs").join(&file.id)
    }

    pub fn incomplete(&self, file: &RemoteFile) -> PathBuf {
        self.blob(file).with_extension("incomplete")
    }

    /// Takes the lock of the file's blob, and calls `waiting` first if another process holds it. The kernel releases
    /// the lock of a process that is killed.
    pub fn lock(&self, file: &RemoteFile, waiting: impl FnOnce()) -> Result<File> {
        let path = self.locks.join(format!("{}.lock", file.id));
        let lock = create(&path, |path| File::options().create(true).append(true).open(path))?;
        let locked = match lock.try_lock() {
            Ok(()) => Ok(()),
            Err(TryLockError::WouldBlock) => {
                waiting();
                lock.lock()
            }
            Err(TryLockError::Error(error)) => Err(error),
        };
        locked.with_context(|| format!("cannot lock {}; the cache needs a file system with flock", path.display()))?;
        Ok(lock)
    }

    /// Adds the file, whose blob is complete, to the snapshot of `commit`.
    pub fn link(&self, commit: &str, file: &RemoteFile) -> Result<()> {
        let target = format!("{}blobs/{}", "../".repeat(2 + file.path.matches('/').count()), file.id);
        create(&self.snapshot(commit).join(&file.path), |path| match std::os::unix::fs::symlink(target, path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && path.exists() => Ok(()),
            linked => linked,
        })
    }

    /// Points `revision` at the listed commit. Unchanged files of the previous commit, such as another quantization,
    /// stay available under the revision's name.
    pub fn set_revision(&self, revision: &str, listing: &Listing) -> Result<()> {
        if self.commit(revision).as_ref() == Some(&listing.commit) {
            return Ok(());
        }
        for file in listing.files.iter().filter(|file| self.blob(file).is_file()) {
            self.link(&listing.commit, file)?;
        }
        // Write and rename, so that other ranks never read a partial hash.
        let temporary = self.root.join(format!("blobs/{:016x}.incomplete", rand::random::<u64>()));
        create(&temporary, |path| fs::write(path, &listing.commit))?;
        create(&self.root.join("refs").join(revision), |path| fs::rename(&temporary, path))
    }
}

/// Creates the parent directories of `path`, and then calls `write`.
pub(super) fn create<T>(path: &Path, write: impl FnOnce(&Path) -> std::io::Result<T>) -> Result<T> {
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| write(path));
    written.with_context(|| format!("cannot write {}", path.display()))
}
