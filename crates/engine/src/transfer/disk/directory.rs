//! File operations in the cache's private directory. All are relative to its descriptor and follow no symlinks.

use std::collections::HashSet;
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;

use super::format::FileName;
use super::{DiskError, lock};

/// Created inside the configured directory, whose own permissions and files are left alone.
pub const SUBDIRECTORY: &str = "distkv-cache";

pub struct Directory {
    path: PathBuf,
    handle: Mutex<Arc<File>>,
    owner: u32,
}

impl Directory {
    /// Opens or creates the cache in `path`, which must belong to the user `owner`.
    pub fn open(path: &Path, owner: u32) -> Result<Self, DiskError> {
        // A trailing slash would make the kernel follow a symlink despite `O_NOFOLLOW`.
        let path: PathBuf = path.components().collect();
        let inner = path.join(SUBDIRECTORY);
        let failed = |path: &Path, cause: io::Error| match path.is_symlink() {
            true => DiskError::Symlink(path.to_owned()),
            false => DiskError::Io { path: path.to_owned(), cause },
        };
        let owned = |path: &Path, opened: rustix::io::Result<_>| {
            let handle = File::from(opened.map_err(|cause| failed(path, cause.into()))?);
            match handle.metadata().map_err(|cause| failed(path, cause))?.uid() {
                uid if uid == owner => Ok::<File, _>(handle),
                uid => Err(DiskError::Owner { path: path.to_owned(), uid }),
            }
        };
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(|cause| failed(&path, cause))?;
        let outer = owned(&path, rustix::fs::open(&path, flags, Mode::empty()))?;
        match rustix::fs::mkdirat(&outer, SUBDIRECTORY, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(cause) => return Err(failed(&inner, cause.into())),
        }
        let handle = owned(&inner, rustix::fs::openat(&outer, SUBDIRECTORY, flags, Mode::empty()))?;
        if handle.metadata().map_err(|cause| failed(&inner, cause))?.mode() & 0o077 != 0 {
            handle.set_permissions(Permissions::from_mode(0o700)).map_err(|cause| failed(&inner, cause))?;
        }
        Ok(Self { path, handle: Mutex::new(Arc::new(handle)), owner })
    }

    fn handle(&self) -> Arc<File> {
        lock(&self.handle).clone()
    }

    /// Opens or creates the directory again if it was deleted or moved, with the checks of [`open`](Self::open).
    /// Returns whether it did.
    pub fn restore(&self) -> io::Result<bool> {
        let identity = |metadata| unless_gone(metadata).map(|it| it.map(|it: Metadata| (it.dev(), it.ino())));
        let current = identity(self.path.join(SUBDIRECTORY).symlink_metadata())?;
        if current.is_some() && current == identity(self.handle().metadata())? {
            return Ok(false);
        }
        // The first attempt fails if `rm -r` removes the outer directory meanwhile.
        let open = || Self::open(&self.path, self.owner);
        let handle = open().or_else(|_| open()).map_err(io::Error::other)?.handle();
        *lock(&self.handle) = handle;
        tracing::warn!(dir = %self.path.display(), "the disk cache was deleted; it starts again empty");
        Ok(true)
    }

    pub fn free_bytes(&self) -> io::Result<u64> {
        let system = rustix::fs::fstatvfs(self.handle())?;
        Ok(system.f_bavail.saturating_mul(system.f_frsize))
    }

    /// When a file was last created, renamed or deleted.
    pub fn modified(&self) -> io::Result<SystemTime> {
        self.handle().metadata()?.modified()
    }

    /// Includes every file that exists throughout the call, under one of its names.
    pub fn list(&self) -> io::Result<HashSet<FileName>> {
        let mut names = HashSet::new();
        // A pass can miss both names of a file that is renamed meanwhile, but no file is renamed twice.
        for _ in 0..2 {
            for entry in Dir::read_from(self.handle())? {
                names.extend(entry?.file_name().to_str().ok().and_then(FileName::parse));
            }
        }
        let is_renamed = |name: &FileName| name.published().is_some_and(|pack| names.contains(&pack));
        Ok(names.iter().copied().filter(|name| !is_renamed(name)).collect())
    }

    /// Opens a file for reading. `None` if it is gone, or is not a regular file that this user owns and can read.
    pub fn open_file(&self, name: FileName) -> io::Result<Option<(File, Metadata)>> {
        // `O_NONBLOCK` keeps a FIFO from blocking the call.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match rustix::fs::openat(self.handle(), name.to_string(), flags, Mode::empty()) {
            Ok(file) => File::from(file),
            Err(Errno::NOENT | Errno::STALE | Errno::LOOP | Errno::ACCESS | Errno::NXIO) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let Some(metadata) = unless_gone(file.metadata())? else { return Ok(None) };
        Ok((metadata.is_file() && metadata.uid() == self.owner).then_some((file, metadata)))
    }

    pub fn create(&self, name: FileName) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(self.handle(), name.to_string(), flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    pub fn rename(&self, from: FileName, to: FileName) -> io::Result<()> {
        Ok(rustix::fs::renameat(self.handle(), from.to_string(), self.handle(), to.to_string())?)
    }

    /// Succeeds if the file is already gone.
    pub fn remove(&self, name: FileName) -> io::Result<()> {
        match rustix::fs::unlinkat(self.handle(), name.to_string(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT | Errno::STALE | Errno::ISDIR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Records a clear and deletes all packs, including those that other processes are writing.
    pub fn clear(&self, cleared_at: u64) -> io::Result<()> {
        self.restore()?;
        let record = || match self.create(FileName::Cleared(cleared_at)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        };
        // The record comes first: it invalidates the packs if this process dies now.
        let recorded = record();
        let mut removed = Ok(());
        for name in self.list()? {
            removed = removed.and(match name {
                FileName::Pack(_) => self.remove(name),
                // Its writer may have renamed it since the listing.
                FileName::Partial { id, .. } => self.remove(name).and(self.remove(FileName::Pack(id))),
                FileName::Cleared(time) if time < cleared_at => self.remove(name),
                FileName::Cleared(_) => Ok(()),
            });
        }
        // A disk that was full has space for the record now.
        recorded.or_else(|_| record())?;
        removed.and(self.handle().sync_all())
    }
}

/// Maps the errors for a file that another process has deleted to `None`.
pub fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::STALE)) => Ok(None),
        result => result.map(Some),
    }
}

/// Zero for a time in the future.
pub fn age(time: SystemTime) -> Duration {
    time.elapsed().unwrap_or_default()
}
