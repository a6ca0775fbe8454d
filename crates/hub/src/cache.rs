//! A repository in the Hugging Face cache, in the layout of the Python client:
//!
//! ```text
//! models--org--name/blobs/ID                 a file's content; ID.*.incomplete during its download
//! models--org--name/snapshots/COMMIT/PATH    a relative link to a blob
//! models--org--name/refs/REVISION            a commit hash
//! models--org--name/trees/COMMIT.json        the sizes and hashes of the commit's files
//! .locks/models--org--name/ID.lock           held with flock while the blob is written
//! ```

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};
use ring::digest;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::client::{Listing, RemoteFile};
use super::name::{is_git_id, is_safe_path, is_sha256};

pub(super) const BUFFER_BYTES: usize = 1 << 20;
const TREE_VERSION: u32 = 1;
/// Our listings have their own name: with one under its name, the Python client refuses to work offline unless the
/// snapshot has every file, including those that serving does not need.
const OWN_TREE: &str = "distkv.json";
/// Directory levels of a snapshot that are searched for files.
const MAX_DEPTH: usize = 8;

/// How a cached file is compared with the published one.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Check {
    Size,
    Hash,
}

#[derive(Serialize, Deserialize)]
struct Tree {
    format_version: u32,
    files: BTreeMap<String, TreeEntry>,
}

#[derive(Serialize, Deserialize)]
struct TreeEntry {
    size: u64,
    blob_id: String,
    lfs_sha256: Option<String>,
    lfs_size: Option<u64>,
}

pub(super) struct Repository {
    pub root: PathBuf,
    locks: PathBuf,
    /// Whether a file matched its hash, by expected hash, inode and modification time.
    hashed: Mutex<HashMap<(String, u64, i64, i64), bool>>,
}

impl Repository {
    pub fn new(cache: &Path, name: &str) -> Self {
        let folder = format!("models--{}", name.replace('/', "--"));
        Self { root: cache.join(&folder), locks: cache.join(".locks").join(folder), hashed: Mutex::default() }
    }

    pub fn commit(&self, revision: &str) -> Option<String> {
        match fs::read_to_string(self.root.join("refs").join(revision)) {
            Ok(commit) => Some(commit.trim().to_owned()).filter(|commit| !commit.is_empty()),
            Err(_) => is_git_id(revision).then(|| revision.to_owned()),
        }
    }

    pub fn snapshot(&self, commit: &str) -> PathBuf {
        self.root.join("snapshots").join(commit)
    }

    /// The paths of the cached files of `commit`.
    pub fn files(&self, commit: &str) -> Vec<String> {
        let snapshot = self.snapshot(commit);
        let mut files = Vec::new();
        let mut folders = vec![String::new()];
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

    /// The published files of `commit`, if this program or the Python client has stored a valid list of them.
    pub fn listing(&self, commit: &str) -> Option<Listing> {
        let remote_file = |(path, entry): (String, TreeEntry)| {
            let is_lfs = entry.lfs_sha256.is_some();
            let id = entry.lfs_sha256.unwrap_or(entry.blob_id);
            let size = entry.lfs_size.unwrap_or(entry.size);
            Some(RemoteFile { path, size, id, is_lfs, commit: commit.to_owned() }).filter(RemoteFile::has_valid_id)
        };
        [OWN_TREE, "json"].into_iter().find_map(|extension| {
            let tree: Tree = serde_json::from_slice(&fs::read(self.tree(commit, extension)).ok()?).ok()?;
            let files = tree.files.into_iter().filter(|(path, _)| is_safe_path(path)).map(remote_file);
            let files = files.collect::<Option<_>>().filter(|_| tree.format_version == TREE_VERSION)?;
            Some(Listing { commit: commit.to_owned(), files })
        })
    }

    pub fn store_listing(&self, listing: &Listing) -> Result<()> {
        let entry = |file: &RemoteFile| {
            let (lfs_sha256, lfs_size) = file.is_lfs.then(|| (file.id.clone(), file.size)).unzip();
            let blob_id = if file.is_lfs { String::new() } else { file.id.clone() };
            (file.path.clone(), TreeEntry { size: file.size, blob_id, lfs_sha256, lfs_size })
        };
        let tree = Tree { format_version: TREE_VERSION, files: listing.files.iter().map(entry).collect() };
        let path = self.tree(&listing.commit, OWN_TREE);
        let json = serde_json::to_vec(&tree)?;
        if fs::read(&path).is_ok_and(|stored| stored == json) {
            return Ok(());
        }
        self.replace(&path, |path| write_synced(path, &json))
    }

    fn tree(&self, commit: &str, extension: &str) -> PathBuf {
        self.root.join(format!("trees/{commit}.{extension}"))
    }

    pub fn blob(&self, file: &RemoteFile) -> PathBuf {
        self.root.join("blobs").join(&file.id)
    }

    pub fn in_snapshot(&self, file: &RemoteFile) -> PathBuf {
        self.snapshot(&file.commit).join(&file.path)
    }

    /// True if the snapshot has the file, as it was published or as a user has edited it.
    pub fn has(&self, file: &RemoteFile, check: Check) -> bool {
        self.is_intact(&self.in_snapshot(file), file, check) || self.is_edited(file, check)
    }

    /// True for a setting that differs from the published one but is well-formed, such as a `config.json` to which a
    /// user has added RoPE scaling. Downloading it again would destroy the edit.
    pub fn is_edited(&self, file: &RemoteFile, check: Check) -> bool {
        let path = self.in_snapshot(file);
        let is_well_formed = match path.extension().and_then(|extension| extension.to_str()) {
            Some("json") => |text: String| serde_json::from_str::<IgnoredAny>(&text).is_ok(),
            Some("jinja") => |text: String| !text.is_empty(),
            _ => return false,
        };
        !self.is_intact(&path, file, check) && distkv_support::text_file::read(&path).is_ok_and(is_well_formed)
    }

    /// True if `path` has the content of `file`.
    pub fn is_intact(&self, path: &Path, file: &RemoteFile, check: Check) -> bool {
        let Some(metadata) = fs::metadata(path).ok().filter(|it| it.is_file() && it.len() == file.size) else {
            return false;
        };
        if check == Check::Size {
            return true;
        }
        let hashed = || self.hashed.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (file.id.clone(), metadata.ino(), metadata.mtime(), metadata.mtime_nsec());
        let known = hashed().get(&key).copied();
        let is_intact = known.unwrap_or_else(|| {
            let mut hasher = Hasher::new(file);
            let read = for_each_chunk(path, |chunk| {
                hasher.update(chunk);
                Ok(())
            });
            read.is_ok() && hasher.matches(file)
        });
        hashed().insert(key, is_intact);
        is_intact
    }

    /// Takes the lock of the file's blob, and calls `waiting` first if another process holds it. The Python client
    /// waits for this lock too. Nothing depends on it, so `None` is no error: a file system may have no locks.
    pub fn lock(&self, file: &RemoteFile, waiting: impl FnOnce()) -> Option<File> {
        let path = self.locks.join(format!("{}.lock", file.id));
        let writable = create(&path, |path| File::options().create(true).append(true).open(path));
        // The Python client of another user needs write access.
        let writable = writable.inspect(|lock| drop(lock.set_permissions(Permissions::from_mode(0o664))));
        let locked = writable.or_else(|_| File::open(&path)).and_then(|lock| {
            match lock.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => {
                    waiting();
                    lock.lock()?;
                }
                Err(TryLockError::Error(error)) => return Err(error),
            }
            Ok(lock)
        });
        locked.inspect_err(|error| tracing::debug!(%error, "cannot lock {}", path.display())).ok()
    }

    /// Adds the file, whose blob is intact, to its snapshot. Replaces a damaged copy or a link to another blob.
    pub fn link(&self, file: &RemoteFile) -> Result<()> {
        let target = format!("{}blobs/{}", "../".repeat(2 + file.path.matches('/').count()), file.id);
        let path = self.in_snapshot(file);
        let is_linked = || fs::read_link(&path).is_ok_and(|existing| existing == Path::new(&target));
        if create(&path, |path| symlink(&target, path)).is_ok() || is_linked() {
            return Ok(());
        }
        self.replace(&path, |path| symlink(&target, path))
    }

    /// Points `revision` at the listed commit. Unchanged files of the previous commit, such as another quantization,
    /// stay available under the revision's name.
    pub fn set_revision(&self, revision: &str, listing: &Listing) -> Result<()> {
        if self.commit(revision).as_ref() == Some(&listing.commit) {
            return Ok(());
        }
        for file in &listing.files {
            if self.is_intact(&self.blob(file), file, Check::Size) && !self.in_snapshot(file).exists() {
                self.link(file)?;
            }
        }
        self.replace(&self.root.join("refs").join(revision), |path| write_synced(path, listing.commit.as_bytes()))
    }

    /// Writes under another name and renames, so that other processes never read a partial file.
    fn replace(&self, path: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> Result<()> {
        let temporary = self.root.join(format!("blobs/{:016x}.incomplete", rand::random::<u64>()));
        let replaced = create(&temporary, write).and_then(|()| create(path, |path| fs::rename(&temporary, path)));
        replaced.inspect_err(|_| drop(fs::remove_file(&temporary)))
    }
}

/// Computes the hash that names a blob.
pub(super) struct Hasher(digest::Context);

impl Hasher {
    pub fn new(file: &RemoteFile) -> Self {
        let algorithm = if is_sha256(&file.id) { &digest::SHA256 } else { &digest::SHA1_FOR_LEGACY_USE_ONLY };
        let mut context = digest::Context::new(algorithm);
        if !file.is_lfs {
            context.update(format!("blob {}\0", file.size).as_bytes());
        }
        Self(context)
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn matches(self, file: &RemoteFile) -> bool {
        self.0.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>() == file.id
    }
}

pub(super) fn for_each_chunk(path: &Path, mut each: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, File::open(path)?);
    while let chunk @ [_, ..] = reader.fill_buf()? {
        each(chunk)?;
        let len = chunk.len();
        reader.consume(len);
    }
    Ok(())
}

fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    file.write_all(bytes).and_then(|()| file.sync_data())
}

/// Creates the parent directories of `path`, and then calls `write`.
pub(super) fn create<T>(path: &Path, write: impl FnOnce(&Path) -> io::Result<T>) -> Result<T> {
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| write(path));
    written.with_context(|| format!("cannot write {}", path.display()))
}
