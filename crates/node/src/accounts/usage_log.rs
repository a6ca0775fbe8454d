//! Appends usage records to a node's file, on a thread of its own, so that no request waits for a file system.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use distkv_command::usage::UsageRecord;
use distkv_command::usage::files::EXTENSION;
use prometheus_client::metrics::gauge::Gauge;
use rustix::fs::Access;

use super::lock;

/// The records that wait while the file cannot be written.
const BACKLOG: usize = 100_000;
const RECORDS_PER_WRITE: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A write that takes longer counts as failing.
const STALL_TIME: Duration = Duration::from_secs(5);

enum Entry {
    Record(Box<UsageRecord>, Arc<()>),
    /// It gets a message once the earlier records are on the disk.
    Mark(SyncSender<()>),
}

pub struct UsageLog {
    sender: SyncSender<Entry>,
    /// The records in the backlog hold a clone each.
    waiting: Arc<()>,
    trouble: Arc<LogTrouble>,
}

/// It is empty while the file can be written.
#[derive(Default)]
struct LogTrouble {
    failure: Mutex<Option<String>>,
    writing_since: Mutex<Option<Instant>>,
    unwritten: Gauge,
}

impl UsageLog {
    /// `node` is the beginning of the file's name.
    pub fn open(dir: &Path, node: &str) -> io::Result<Self> {
        let path = std::path::absolute(dir)?.join(node.replace('/', "-") + EXTENSION);
        let (sender, entries) = mpsc::sync_channel(BACKLOG);
        let log = Self { sender, waiting: Arc::default(), trouble: Arc::default() };
        let file =
            LogFile { file: open(&path)?, path, waiting: Arc::downgrade(&log.waiting), trouble: log.trouble.clone() };
        std::thread::Builder::new().name("usage-log".into()).spawn(move || file.follow(&entries))?;
        Ok(log)
    }

    /// The number of records that have not been written yet.
    pub fn waiting(&self) -> usize {
        Arc::strong_count(&self.waiting) - 1
    }

    /// Why the file cannot be written.
    pub fn failure(&self) -> Option<String> {
        let is_stalled = lock(&self.trouble.writing_since).is_some_and(|since| since.elapsed() > STALL_TIME);
        lock(&self.trouble.failure).clone().or_else(|| is_stalled.then(|| "the file system does not respond".into()))
    }

    pub(super) fn unwritten(&self) -> Gauge {
        self.trouble.unwritten.clone()
    }

    /// Fails if a log in `dir` could not be created. Creates nothing.
    pub fn check(dir: &Path) -> io::Result<()> {
        let dir = std::path::absolute(dir)?;
        let existing = dir.ancestors().find(|it| it.exists()).unwrap_or(&dir);
        Ok(rustix::fs::access(existing.join("."), Access::WRITE_OK | Access::EXEC_OK)?)
    }

    /// Returns false if the record is lost. Refusals get only half of the backlog, so that a client that keeps trying
    /// cannot displace the records of others.
    pub fn add(&self, record: UsageRecord) -> bool {
        if self.failure().is_some() {
            self.trouble.unwritten.set(self.waiting() as i64 + 1);
        }
        let has_room = record.status != 429 || self.waiting() < BACKLOG / 2;
        has_room && self.sender.try_send(Entry::Record(record.into(), self.waiting.clone())).is_ok()
    }

    /// Returns whether all records have been written in time.
    pub fn flush(&self, limit: Duration) -> bool {
        let (mark, passed) = mpsc::sync_channel(1);
        self.sender.try_send(Entry::Mark(mark)).is_ok() && passed.recv_timeout(limit).is_ok()
    }
}

/// Creates what is missing, for this account only.
fn open(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    // In a shared directory, another account may have put a link or a file there.
    let no_link = rustix::fs::OFlags::NOFOLLOW.bits() as i32;
    let mut file =
        OpenOptions::new().read(true).append(true).create(true).mode(0o600).custom_flags(no_link).open(path)?;
    let meta = file.metadata()?;
    let mut last = *b"\n";
    if !meta.is_file() || meta.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other(format!("{} is not a file of this account", path.display())));
    }
    if meta.mode() & 0o077 != 0 {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    file.read_at(&mut last, meta.len().saturating_sub(1))?;
    // A crash or a full disk has cut a line short.
    if last != *b"\n" {
        file.write_all(b"\n")?;
    }
    Ok(file)
}

/// A JSON line in ASCII, of which any part is still text.
fn append_line(record: &UsageRecord, lines: &mut Vec<u8>) {
    for unit in serde_json::to_string(record).expect("a record is plain data").encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ ..0x7f) => lines.push(byte),
            _ => lines.extend(format!("\\u{unit:04x}").bytes()),
        }
    }
    lines.push(b'\n');
}

struct LogFile {
    path: PathBuf,
    file: File,
    waiting: Weak<()>,
    trouble: Arc<LogTrouble>,
}

impl LogFile {
    fn follow(mut self, entries: &Receiver<Entry>) {
        while let Ok(first) = entries.recv() {
            let mut lines = Vec::new();
            let mut held = Vec::new();
            let mut marks = Vec::new();
            for entry in std::iter::once(first).chain(entries.try_iter()).take(RECORDS_PER_WRITE) {
                match entry {
                    Entry::Record(record, waiting) => {
                        append_line(&record, &mut lines);
                        held.push(waiting);
                    }
                    Entry::Mark(mark) => marks.push(mark),
                }
            }
            if !lines.is_empty() {
                self.write_until_done(&lines);
            }
            drop(held);
            // A network file system may report a full disk only now.
            for mark in marks {
                match self.file.sync_data() {
                    Ok(()) => _ = mark.try_send(()),
                    Err(error) => self.fail(&error),
                }
            }
        }
    }

    fn write_until_done(&mut self, lines: &[u8]) {
        let mut written = 0;
        *lock(&self.trouble.writing_since) = Some(Instant::now());
        while let Err(error) = self.write(lines, &mut written) {
            self.fail(&error);
            std::thread::sleep(RETRY_INTERVAL);
        }
        *lock(&self.trouble.writing_since) = None;
        *lock(&self.trouble.failure) = None;
        self.trouble.unwritten.set(0);
    }

    fn fail(&self, error: &io::Error) {
        if lock(&self.trouble.failure).replace(error.to_string()).is_none() {
            tracing::error!(file = %self.path.display(), %error, "cannot write the usage log");
        }
        self.trouble.unwritten.set(self.waiting.strong_count().saturating_sub(1) as i64);
    }

    /// Writes `lines` from `written` on. It is the file at the path that counts, because a rotation renames the open one.
    fn write(&mut self, lines: &[u8], written: &mut usize) -> io::Result<()> {
        let open_one = self.file.metadata().map(|it| (it.dev(), it.ino())).ok();
        if !self.path.metadata().is_ok_and(|it| Some((it.dev(), it.ino())) == open_one) {
            self.file = open(&self.path)?;
            *written = lines[..*written].iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        }
        while *written < lines.len() {
            *written += self.file.write(&lines[*written..])?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_leave_room_for_other_records() {
        let (sender, _stalled) = mpsc::sync_channel(BACKLOG);
        let log = UsageLog { sender, waiting: Arc::default(), trouble: Arc::default() };
        let line = r#"{"time": "2027-01-01T00:00:00Z", "request_id": "", "key": "", "route": "", "status": 0,
            "prompt_tokens": 0, "cached_tokens": 0, "output_tokens": 0, "total_ms": 0}"#;
        let record = UsageRecord::parse(line).unwrap();
        let taken = |status| (0..BACKLOG).filter(|_| log.add(UsageRecord { status, ..record.clone() })).count();
        assert_eq!([429, 200].map(taken), [BACKLOG / 2; 2]);
    }
}
