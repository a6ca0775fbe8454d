//! Appends usage records to a node's file, on a thread of its own, so that no request waits for a file system.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;

use distkv_command::usage_files::EXTENSION;
use distkv_workload::usage::UsageRecord;

/// The records that wait while the file cannot be written.
const BACKLOG: usize = 100_000;
const RECORDS_PER_WRITE: usize = 256;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

enum Entry {
    Record(Box<UsageRecord>),
    /// It is dropped once the earlier records have been written.
    Mark(SyncSender<()>),
}

pub struct UsageLog(SyncSender<Entry>);

impl UsageLog {
    /// `node` is the beginning of the file's name.
    pub fn open(dir: &Path, node: &str) -> io::Result<Self> {
        let path = std::path::absolute(dir)?.join(node.replace('/', "-") + EXTENSION);
        let (file, (sender, entries)) = (LogFile { file: open(&path)?, path }, mpsc::sync_channel(BACKLOG));
        std::thread::Builder::new().name("usage-log".into()).spawn(move || file.follow(&entries))?;
        Ok(Self(sender))
    }

    /// Returns false if the record is lost.
    pub fn add(&self, record: UsageRecord) -> bool {
        self.0.try_send(Entry::Record(record.into())).is_ok()
    }

    /// Returns whether all records have been written in time.
    pub fn flush(&self, limit: Duration) -> bool {
        let (mark, passed) = mpsc::sync_channel(0);
        self.0.try_send(Entry::Mark(mark)).is_ok() && passed.recv_timeout(limit) != Err(mpsc::RecvTimeoutError::Timeout)
    }
}

/// Creates what is missing, for this account only.
fn open(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    // In a shared directory, another account may have put a link or a file there.
    let no_link = rustix::fs::OFlags::NOFOLLOW.bits() as i32;
    let mut file =
        OpenOptions::new().read(true).append(true).create(true).mode(0o600).custom_flags(no_link).open(path)?;
    let (meta, mut last) = (file.metadata()?, *b"\n");
    if !meta.is_file() || meta.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other(format!("{} is not a file of this account", path.display())));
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
}

impl LogFile {
    fn follow(mut self, entries: &Receiver<Entry>) {
        while let Ok(first) = entries.recv() {
            let (mut lines, mut marks) = (Vec::new(), Vec::new());
            for entry in std::iter::once(first).chain(entries.try_iter()).take(RECORDS_PER_WRITE) {
                match entry {
                    Entry::Record(record) => append_line(&record, &mut lines),
                    Entry::Mark(mark) => marks.push(mark),
                }
            }
            let (mut written, mut has_failed) = (0, false);
            while let Err(error) = self.write(&lines, &mut written) {
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::error!(file = %self.path.display(), %error, "cannot write the usage log; trying again");
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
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
