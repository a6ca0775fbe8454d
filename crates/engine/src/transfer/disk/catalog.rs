//! This process's view of the directory's files: discovers other processes' packs and clears, and evicts.
//!
//! Processes share a directory without locks, which cluster file systems often lack. A writer first creates its partial
//! file and then lists the directory, so of two concurrent writers at least one counts the other's bytes, and a
//! concurrent clear either deletes the partial file or is noticed. A pack's modification time is its last use.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use super::Shared;
use super::directory::{age, unless_gone};
use super::format::{FileName, FormatError, Header, MAX_BLOCKS};

/// A partial file of this age was left by a process that died.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);
/// Upper bound on the granularity of file timestamps.
const TIMESTAMP_GRANULARITY: Duration = Duration::from_secs(2);
/// Bounds the listing cost per written pack: a larger directory is listed only before every n-th pack.
const FILES_LISTED_PER_WRITE: usize = 1024;

pub struct Catalog {
    shared: Arc<Shared>,
    /// Size and last use of each pack and partial file, readable or not.
    files: HashMap<FileName, (u64, SystemTime)>,
    by_use: BTreeSet<(SystemTime, FileName)>,
    bytes: u128,
    /// The directory's modification time at the last scan, if any later change must alter it.
    scanned_version: Option<SystemTime>,
    next_scan: Instant,
    writes_since_scan: usize,
}

impl Catalog {
    pub fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            files: Default::default(),
            by_use: Default::default(),
            bytes: 0,
            scanned_version: None,
            next_scan: Instant::now(),
            writes_since_scan: 0,
        }
    }

    /// Publishes recent uses and picks up other processes' changes, unless that was done recently.
    pub fn refresh(&mut self) -> io::Result<()> {
        if Instant::now() < self.next_scan {
            return Ok(());
        }
        self.next_scan = Instant::now() + self.shared.tuning.scan_interval;
        self.restore()?;
        self.publish_uses()?;
        if self.scanned_version != Some(self.shared.directory.modified()?) {
            self.scan()?;
        }
        Ok(())
    }

    /// Creates the directory again if it was deleted, and returns whether it did.
    pub fn restore(&mut self) -> io::Result<bool> {
        let restored = self.shared.directory.restore()?;
        if restored {
            self.forget_all();
        }
        Ok(restored)
    }

    pub fn scan(&mut self) -> io::Result<()> {
        let shared = self.shared.clone();
        let started = Instant::now();
        let version = Some(shared.directory.modified()?).filter(|&time| age(time) > TIMESTAMP_GRANULARITY);
        let listed = shared.directory.list()?;
        self.next_scan = Instant::now() + shared.tuning.scan_interval.max(20 * started.elapsed());
        for name in &listed {
            if let FileName::Cleared(time) = *name
                && shared.cleared_at.fetch_max(time, Relaxed) < time
            {
                self.forget_all();
            }
        }
        for name in self.files.keys().filter(|name| !listed.contains(name)).copied().collect::<Vec<_>>() {
            self.forget(name);
        }
        for name in listed {
            match (name, self.files.get(&name)) {
                (FileName::Partial { .. }, Some(&(_, used))) if age(used) > ABANDONED_AFTER => self.remove(name)?,
                (FileName::Pack(_) | FileName::Partial { .. }, None) => self.discover(name)?,
                _ => {}
            }
        }
        self.scanned_version = version;
        self.writes_since_scan = 0;
        Ok(())
    }

    fn discover(&mut self, name: FileName) -> io::Result<()> {
        let Some((file, metadata)) = self.shared.directory.open_file(name)? else {
            // Its writer may have renamed it since the listing.
            return name.published().map_or(Ok(()), |pack| self.discover(pack));
        };
        let mut bytes = metadata.len();
        let used = metadata.modified()?;
        match name {
            FileName::Partial { .. } if age(used) > ABANDONED_AFTER => return self.remove(name),
            FileName::Partial { bytes: reserved, .. } => bytes = reserved,
            FileName::Pack(id) => match unless_gone(read_header(&file))? {
                None => return Ok(()),
                Some(Ok(header)) if header.cleared_at < self.shared.cleared_at.load(Relaxed) => {
                    return self.remove(name);
                }
                Some(Ok(header)) => {
                    let truncated = self.shared.add_pack(id, &header, bytes);
                    self.shared.corrupt_blocks.fetch_add(truncated as u64, Relaxed);
                }
                // Another version may be using the file, so it stays until it is evicted.
                Some(Err(error)) => {
                    tracing::debug!(file = %name, %error, "ignoring a file in the disk cache");
                    self.shared.corrupt_blocks.fetch_add(u64::from(error == FormatError::Corrupt), Relaxed);
                }
            },
            FileName::Cleared(_) => return Ok(()),
        }
        self.record(name, bytes, used);
        Ok(())
    }

    /// Counts a partial file that this process has just created, and evicts until it fits.
    pub fn reserve(&mut self, partial: FileName, bytes: u64) -> io::Result<()> {
        self.record(partial, bytes, SystemTime::now());
        self.writes_since_scan += 1;
        if self.writes_since_scan * FILES_LISTED_PER_WRITE >= self.files.len() {
            self.scan()?;
        }
        self.evict(Some(partial))
    }

    /// Deletes the least recently used files, other than `keep`, until the directory is within the limit.
    pub fn evict(&mut self, keep: Option<FileName>) -> io::Result<()> {
        self.publish_uses()?;
        while self.bytes > u128::from(self.shared.limit_bytes.load(Relaxed)) {
            let Some(&(used, name)) = self.by_use.iter().find(|(_, name)| Some(*name) != keep) else { break };
            match self.shared.directory.open_file(name)?.map(|(_, metadata)| metadata.modified()).transpose()? {
                // Another process has used the pack since.
                Some(modified) if modified > used => self.record(name, self.files[&name].0, modified),
                _ => self.remove(name)?,
            }
        }
        Ok(())
    }

    pub fn publish_uses(&mut self) -> io::Result<()> {
        let used = self.shared.index().take_used();
        for name in used.into_iter().map(FileName::Pack) {
            if let Some(&(bytes, _)) = self.files.get(&name)
                && let Some((file, _)) = self.shared.directory.open_file(name)?
            {
                let now = SystemTime::now();
                unless_gone(file.set_modified(now))?;
                self.record(name, bytes, now);
            }
        }
        Ok(())
    }

    pub fn record(&mut self, name: FileName, bytes: u64, used: SystemTime) {
        self.uncount(name);
        self.files.insert(name, (bytes, used));
        self.by_use.insert((used, name));
        self.set_bytes(self.bytes + u128::from(bytes));
    }

    pub fn remove(&mut self, name: FileName) -> io::Result<()> {
        self.forget(name);
        self.shared.directory.remove(name)
    }

    pub fn forget(&mut self, name: FileName) {
        self.uncount(name);
        if let FileName::Pack(id) = name {
            self.shared.index().remove_pack(id);
        }
    }

    pub fn forget_all(&mut self) {
        self.shared.index().clear();
        self.files.clear();
        self.by_use.clear();
        self.set_bytes(0);
        self.scanned_version = None;
    }

    fn uncount(&mut self, name: FileName) {
        if let Some((bytes, used)) = self.files.remove(&name) {
            self.by_use.remove(&(used, name));
            self.set_bytes(self.bytes - u128::from(bytes));
        }
    }

    fn set_bytes(&mut self, bytes: u128) {
        self.bytes = bytes;
        self.shared.used_bytes.store(u64::try_from(bytes).unwrap_or(u64::MAX), Relaxed);
    }
}

fn read_header(file: &File) -> io::Result<Result<Header, FormatError>> {
    let mut bytes = Vec::with_capacity(Header::padded_len(MAX_BLOCKS));
    file.take(Header::padded_len(MAX_BLOCKS) as u64).read_to_end(&mut bytes)?;
    Ok(Header::decode(&bytes))
}
