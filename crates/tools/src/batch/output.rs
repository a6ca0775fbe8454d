//! The output file: locked by one run, appended to one record at a time, and repaired after a crash.

use std::fs::{self, File, Metadata, TryLockError};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use distkv_support::terminal;
use serde::de::IgnoredAny;

use super::lines::{Lines, Span, content};
use super::record::{self, Stored};

/// Longest wait for the lock. A rank holds it for a moment after its launcher was killed.
const LOCK_WAIT: Duration = Duration::from_secs(10);
/// Bounds the memory used on a file that is not an output file.
const MAX_RECORD_BYTES: u64 = 1 << 30;

pub struct Output {
    path: PathBuf,
    file: File,
    /// False for a pipe, a device or a job's log, which is only written to.
    is_regular: bool,
    /// Bytes up to the end of the last complete record.
    len: u64,
}

impl Output {
    /// Opens or creates the file and locks it. Nothing in it changes before [`repair`](Self::repair).
    pub fn open(path: &Path, input: &Metadata, wait_limit: Duration) -> anyhow::Result<Self> {
        let context = || format!("--output {}", path.display());
        let stream = |file| Self { path: path.into(), file, is_regular: false, len: 0 };
        let duplicate = |descriptor: BorrowedFd<'_>| descriptor.try_clone_to_owned().map(File::from);
        let stdout = duplicate(io::stdout().as_fd())?;
        let stderr = duplicate(io::stderr().as_fd())?;
        let is_dash = path == Path::new("-");
        if let Ok(existing) = if is_dash { stdout.metadata() } else { fs::metadata(path) } {
            ensure!(!existing.is_file() || !is_same_file(&existing, input), "--input and --output are the same file");
            let is_output = |file: &File| file.metadata().is_ok_and(|it| is_same_file(&it, &existing));
            // A log is written through the inherited descriptor, whose position the job's other commands share.
            // `-o /dev/stdout >> out.jsonl` is not a log, and resumes.
            if is_dash || (is_output(&stdout) && !(existing.is_file() && has_only_records(path))) {
                return Ok(stream(stdout));
            } else if is_output(&stderr) {
                return Ok(stream(stderr));
            } else if !existing.is_file() {
                return Ok(stream(File::options().append(true).open(path).with_context(context)?));
            }
        }
        let deadline = Instant::now() + LOCK_WAIT.min(wait_limit);
        loop {
            let file =
                File::options().read(true).append(true).create(true).mode(0o600).open(path).with_context(context)?;
            let locked = lock(&file);
            let metadata = file.metadata().with_context(context)?;
            // The run that held the lock may have replaced the file.
            if locked && is_same_file(&metadata, &fs::metadata(path).with_context(context)?) {
                let path = path.canonicalize().with_context(context)?;
                return Ok(Self { path, file, is_regular: true, len: metadata.len() });
            }
            ensure!(Instant::now() < deadline, "another `distkv batch` is writing to {}", path.display());
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory for scratch files. The output's is preferred, since on compute nodes `/tmp` is often in memory.
    pub fn scratch(&self) -> PathBuf {
        self.path.parent().filter(|_| self.is_regular).map_or_else(std::env::temp_dir, Path::to_owned)
    }

    /// Calls `each` with every complete record.
    pub fn scan(&mut self, mut each: impl FnMut(Span, Stored) -> anyhow::Result<()>) -> anyhow::Result<()> {
        if !self.is_regular {
            return Ok(());
        }
        let path = self.path.display();
        let context = || format!("cannot read {path}");
        let mut lines = Lines::new(&self.file, MAX_RECORD_BYTES).with_context(context)?;
        while let Some((span, line)) = lines.next().with_context(context)? {
            match Stored::parse(content(line)) {
                Ok(stored) => each(span, stored)?,
                Err(_) if span.len < MAX_RECORD_BYTES && is_torn(span, line) => self.len = span.offset,
                Err(problem) => {
                    bail!(
                        "line {} of {path} is not a batch result ({problem}); remove it or use another --output",
                        span.number
                    )
                }
            }
        }
        Ok(())
    }

    /// Prepares the scanned file for appending: removes a torn last line and the `stale` lines, given in file order.
    pub fn repair(&mut self, stale: impl Iterator<Item = io::Result<Span>>) -> anyhow::Result<()> {
        let mut stale = stale.peekable();
        let mut repair = || {
            if stale.peek().is_some() {
                self.rewrite(&mut stale)?;
            } else if self.is_regular && self.file.metadata()?.len() > self.len {
                self.file.set_len(self.len)?;
            }
            let mut last = *b"\n";
            self.len.checked_sub(1).map_or(Ok(()), |at| self.file.read_exact_at(&mut last, at)).map(|()| last)
        };
        let last = repair().with_context(|| format!("cannot update {}", self.path.display()))?;
        if last == *b"\n" { Ok(()) } else { self.append("\n") }
    }

    /// Atomically replaces the file with a copy that lacks the `stale` lines.
    fn rewrite(&mut self, stale: impl Iterator<Item = io::Result<Span>>) -> io::Result<()> {
        let name = self.path.file_name().unwrap_or_default().display();
        let part = self.path.with_file_name(format!(".{name}.distkv-part"));
        let mut copy = File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(&part)?;
        let replace = || {
            lock(&copy);
            copy.set_permissions(self.file.metadata()?.permissions())?;
            let mut from = 0;
            for span in stale.chain([Ok(Span { offset: self.len, ..Span::default() })]) {
                let span = span?;
                (&self.file).seek(SeekFrom::Start(from))?;
                io::copy(&mut (&self.file).take(span.offset - from), &mut copy)?;
                from = span.offset + span.len;
            }
            copy.sync_all()?;
            fs::rename(&part, &self.path)
        };
        replace().inspect_err(|_| drop(fs::remove_file(&part)))?;
        self.len = copy.stream_position()?;
        self.file = copy;
        Ok(())
    }

    /// Writes a record through to the operating system, where it survives the death of this process.
    pub fn append(&mut self, record: &str) -> anyhow::Result<()> {
        // Some file systems have no locks, or locks that other hosts do not see.
        if self.is_regular {
            let now = self.file.metadata().with_context(|| format!("cannot write to {}", self.path.display()))?;
            let is_ours = now.len() == self.len && now.nlink() > 0;
            ensure!(is_ours, "another program has changed {} during this run", self.path.display());
        }
        if let Err(error) = terminal::write(&mut self.file, record.as_bytes()) {
            if self.is_regular {
                // If this fails too, the next run removes the partial record.
                let _ = self.file.set_len(self.len);
            }
            return Err(error).with_context(|| format!("cannot write to {}", self.path.display()));
        }
        self.len += record.len() as u64;
        Ok(())
    }

    /// Makes the records survive the death of this host. Network file systems may report a full disk only here.
    pub fn sync(&mut self) -> anyhow::Result<()> {
        let synced = if self.is_regular { self.file.sync_data() } else { Ok(()) };
        synced.with_context(|| format!("cannot write to {}", self.path.display()))
    }
}

/// Returns false if another process holds the lock. Lustre without the `flock` mount option has no locks; there,
/// [`Output::append`] finds a second run.
fn lock(file: &File) -> bool {
    !matches!(file.try_lock(), Err(TryLockError::WouldBlock))
}

/// True if the file has records and nothing else.
fn has_only_records(path: &Path) -> bool {
    let scan = || -> io::Result<bool> {
        let file = File::open(path)?;
        let mut lines = Lines::new(&file, MAX_RECORD_BYTES)?;
        let mut has_records = false;
        while let Some((span, line)) = lines.next()? {
            if Stored::parse(content(line)).is_err() && !is_torn(span, line) {
                return Ok(false);
            }
            has_records = true;
        }
        Ok(has_records)
    };
    scan().unwrap_or(false)
}

fn is_same_file(a: &Metadata, b: &Metadata) -> bool {
    (a.dev(), a.ino()) == (b.dev(), b.ino())
}

/// Whether `line` is the start of a record, or the zeros that a file system leaves after a power failure.
fn is_torn(span: Span, line: &[u8]) -> bool {
    // Without a record before it, only its start shows that the file is an output file.
    let written = &line[..line.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)];
    (span.offset > 0 || record::is_start(written))
        && !line.ends_with(b"\n")
        && matches!(line.first(), Some(b'{' | 0))
        && serde_json::from_slice::<IgnoredAny>(line).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_stops_if_another_has_written_or_replaced_its_output() {
        let changes: [fn(&Path); 2] = [
            |path| fs::write(path, "{}\n{}\n").unwrap(),
            |path| drop(tempfile::NamedTempFile::new_in(path.parent().unwrap()).unwrap().persist(path).unwrap()),
        ];
        for change in changes {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("out.jsonl");
            let mut output = Output::open(&path, &folder.path().metadata().unwrap(), Duration::ZERO).unwrap();
            output.append("{}\n").unwrap();
            change(&path);
            let theirs = fs::read(&path).unwrap();
            assert!(output.append("{}\n").unwrap_err().to_string().contains("another program"));
            assert_eq!(fs::read(&path).unwrap(), theirs);
        }
    }
}
