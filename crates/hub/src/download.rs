//! Downloads files into the cache: in parallel, resuming partial files, and verifying each against its hash.

use std::cell::Cell;
use std::fs;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use distkv_support::Bytes;
use distkv_support::log::status_line;
use distkv_support::progress_style;
use indicatif::ProgressBar;

use super::HubModel;
use super::cache::{BUFFER_BYTES, Check, Hasher, Repository, create, for_each_chunk};
use super::client::{Client, RemoteFile, Transient, with_retries};
use super::partial::{self, Partial, Watch};

const PARALLEL_FILES: usize = 8;
/// Mean interval between checks of another process's download.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Says how much of `files` is left to download. Fails if the cache's file system has less space.
pub(super) fn announce(model: &HubModel, repository: &Repository, files: &[&RemoteFile]) -> Result<()> {
    let missing = files.iter().filter(|file| {
        !repository.has(file, Check::Size) && !repository.is_intact(&repository.blob(file), file, Check::Size)
    });
    let resumed = |file| partial::list(&repository.blob(file)).iter().map(|path| length(path)).max().unwrap_or(0);
    let remaining = missing.map(|&file| file.size.saturating_sub(resumed(file)));
    let remaining = Bytes(remaining.fold(0, u64::saturating_add) as usize);
    let root = repository.root.display();
    fs::create_dir_all(&repository.root).with_context(|| format!("cannot create {root}"))?;
    // Some network file systems report no sizes.
    if let Some(system) = rustix::fs::statvfs(&repository.root).ok().filter(|system| system.f_blocks > 0) {
        let free = Bytes(system.f_bavail.saturating_mul(system.f_frsize) as usize);
        ensure!(remaining.0 <= free.0, "the download needs {remaining}, but {root} has {free} free; set HF_HUB_CACHE");
    }
    if remaining.0 > 0 {
        status_line(format_args!("downloading {remaining} of {model} to {root}"));
    }
    Ok(())
}

/// Makes `files` part of their snapshot. Cached files that fail `check` are replaced.
pub(super) fn fetch(client: &Client, repository: &Repository, files: &[&RemoteFile], check: Check) -> Result<()> {
    let bar = ProgressBar::new(files.iter().map(|file| file.size).fold(0, u64::saturating_add));
    bar.set_style(progress_style("downloading {bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta}"));
    let next = AtomicUsize::new(0);
    let work = || -> Result<()> {
        while let Some(&file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
            let download = Download { client, repository, file, check, bar: &bar };
            if let Err(error) = download.run() {
                next.store(files.len(), Ordering::Relaxed);
                return Err(error.context(format!("cannot download {}", file.path)));
            }
        }
        Ok(())
    };
    let results: Vec<Result<()>> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..files.len().min(PARALLEL_FILES)).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join().unwrap_or_else(|e| std::panic::resume_unwind(e))).collect()
    });
    bar.finish_and_clear();
    results.into_iter().collect()
}

struct Download<'a> {
    client: &'a Client,
    repository: &'a Repository,
    file: &'a RemoteFile,
    check: Check,
    bar: &'a ProgressBar,
}

impl Download<'_> {
    fn run(&self) -> Result<()> {
        let Self { repository, file, check, bar, .. } = *self;
        if repository.has(file, check) {
            bar.dec_length(file.size);
            return Ok(());
        }
        let blob = repository.blob(file);
        let has_waited = Cell::new(false);
        let is_cached = || repository.is_intact(&blob, file, check);
        let waiting = || {
            if !has_waited.replace(true) {
                self.report(format_args!("waiting for another process that is downloading {}", file.path));
            }
        };
        if [&repository.in_snapshot(file), &blob].iter().any(|it| it.exists() && !repository.is_intact(it, file, check))
        {
            self.report(format_args!("the cached {} is damaged; replacing it", file.path));
        }
        let _lock = if is_cached() { None } else { repository.lock(file, waiting) };
        let mut watch = Watch::default();
        let mut was_displaced = false;
        while !is_cached() {
            let abandoned = watch.abandoned(&blob);
            let claimed = abandoned.as_ref().map(|abandoned| Partial::claim(&blob, abandoned)).transpose()?;
            let (Some(abandoned), Some(own)) = (abandoned, claimed.flatten()) else {
                waiting();
                // Jitter separates the processes whose claims collided.
                std::thread::sleep(POLL_INTERVAL.mul_f64(rand::random_range(0.5..1.5)));
                continue;
            };
            // The previous writer may have finished just before the claim.
            if is_cached() {
                own.remove();
                break;
            }
            // A displaced process removes no file in turn, so that two processes cannot undo each other's work forever.
            match own.with_heartbeat(|| self.write_blob(&own, &abandoned, !was_displaced)) {
                Ok(true) => return repository.link(file),
                Ok(false) => {
                    own.remove();
                    bail!("the content does not match its hash {}", file.id);
                }
                Err(_) if own.is_lost() => was_displaced = true,
                Err(error) => {
                    if length(&own.path) == 0 {
                        own.remove();
                    }
                    return Err(error);
                }
            }
            bar.inc_length(file.size);
        }
        bar.dec_length(file.size);
        repository.link(file)
    }

    fn report(&self, message: std::fmt::Arguments<'_>) {
        self.bar.suspend(|| status_line(message));
    }

    /// Fills `own`, starting from the longest of the `abandoned` files, and publishes it if it matches the hash.
    fn write_blob(&self, own: &Partial, abandoned: &[PathBuf], may_remove: bool) -> Result<bool> {
        let Self { repository, file, bar, .. } = *self;
        let remove_abandoned = || abandoned.iter().for_each(|path| drop(fs::remove_file(path)));
        let mut output = Output::new(own, file);
        let longest = abandoned.iter().max_by_key(|path| length(path));
        if let Some(source) = longest.filter(|path| (1..=file.size).contains(&length(path))) {
            match for_each_chunk(source, |chunk| output.append(chunk)) {
                Ok(()) => self.report(format_args!("resuming {} at {}", file.path, Bytes(output.len as usize))),
                Err(error) => {
                    self.report(format_args!("cannot copy the partial {} ({error}); starting again", file.path));
                    output = Output::restart(own, file)?;
                }
            }
        }
        if may_remove {
            remove_abandoned();
        }
        let resumed = output.len;
        bar.dec_length(resumed.min(file.size));
        let mut is_intact = self.complete(output)?;
        if !is_intact && resumed > 0 {
            self.report(format_args!("the partial {} was corrupt; starting again", file.path));
            bar.inc_length(file.size);
            is_intact = self.complete(Output::restart(own, file)?)?;
        }
        if is_intact {
            // An intact blob is not replaced: on NFS, that would fail the reads of other hosts.
            create(&repository.blob(file), |blob| {
                match own.file.sync_data().map(|()| fs::hard_link(&own.path, blob))? {
                    Ok(()) => Ok(()),
                    Err(e) if e.kind() == ErrorKind::AlreadyExists && repository.is_intact(blob, file, self.check) => {
                        Ok(())
                    }
                    Err(_) => fs::rename(&own.path, blob),
                }
            })?;
            own.remove();
            remove_abandoned();
        }
        Ok(is_intact)
    }

    /// Appends the missing bytes, and returns whether the result matches the hash.
    fn complete(&self, mut output: Output<'_>) -> Result<bool> {
        let size = self.file.size;
        let mut buffer = vec![0; BUFFER_BYTES];
        let path = output.partial.path.clone();
        let progress = || length(&path);
        while output.len < size {
            with_retries(progress, || {
                let mut part = self.client.read_part(self.file, output.len)?;
                while part.limit() > 0 {
                    let read = part.read(&mut buffer).map_err(|error| Transient(error.to_string()))?;
                    if read == 0 {
                        bail!(Transient(format!("the response ended after {} of {size} bytes", output.len)));
                    }
                    output.append(&buffer[..read]).with_context(|| format!("cannot write {}", path.display()))?;
                    self.bar.inc(read as u64);
                }
                Ok(())
            })?;
        }
        Ok(output.hasher.matches(self.file))
    }
}

/// Writes a partial file, and hashes what it writes.
struct Output<'a> {
    partial: &'a Partial,
    hasher: Hasher,
    len: u64,
}

impl<'a> Output<'a> {
    fn new(partial: &'a Partial, file: &RemoteFile) -> Self {
        Self { partial, hasher: Hasher::new(file), len: 0 }
    }

    fn restart(partial: &'a Partial, file: &RemoteFile) -> Result<Self> {
        partial.file.set_len(0).with_context(|| format!("cannot write {}", partial.path.display()))?;
        Ok(Self::new(partial, file))
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.partial.file.write_all_at(bytes, self.len)?;
        self.hasher.update(bytes);
        self.len += bytes.len() as u64;
        Ok(())
    }
}

fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}
