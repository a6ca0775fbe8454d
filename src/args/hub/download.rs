//! Downloads files into the cache: in parallel, resuming partial files, and verifying each against its hash.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, bail, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use ring::digest;

use super::HubModel;
use super::cache::{Repository, create};
use super::client::{Client, RemoteFile, Transient, with_retries};
use crate::args::options::Bytes;
use crate::log::status_line;

const PARALLEL_FILES: usize = 8;
const BUFFER_BYTES: usize = 1 << 20;

/// Says how much of `files` is left to download. Fails if the cache's file system has less space.
pub(super) fn announce(model: &HubModel, repository: &Repository, files: &[&RemoteFile]) -> Result<()> {
    let missing = || files.iter().filter(|file| !repository.blob(file).exists());
    let remaining = missing().map(|file| file.size.saturating_sub(length(&repository.incomplete(file))));
    let (remaining, root) = (Bytes(remaining.fold(0, u64::saturating_add) as usize), repository.root.display());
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

/// Makes `files` part of the snapshot of `commit`.
pub(super) fn fetch(client: &Client, repository: &Repository, commit: &str, files: &[&RemoteFile]) -> Result<()> {
    let bar = ProgressBar::new(files.iter().map(|file| file.size).fold(0, u64::saturating_add));
    if let Ok(style) = ProgressStyle::with_template("downloading {bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta}")
    {
        bar.set_style(style);
    }
    let next = AtomicUsize::new(0);
    let work = || -> Result<()> {
        while let Some(&file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
            let download = Download { client, repository, file, bar: &bar };
            if let Err(error) = download.run(commit) {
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
    bar: &'a ProgressBar,
}

impl Download<'_> {
    fn run(&self, commit: &str) -> Result<()> {
        let Self { repository, file, bar, .. } = *self;
        let (blob, incomplete) = (repository.blob(file), repository.incomplete(file));
        let is_cached = || blob.exists() || repository.snapshot(commit).join(&file.path).exists();
        let waiting = || self.report(format_args!("waiting for another process that is downloading {}", file.path));
        let _lock = (!is_cached()).then(|| repository.lock(file, waiting)).transpose()?;
        if is_cached() {
            bar.dec_length(file.size);
            return repository.link(commit, file);
        }
        let resumed = length(&incomplete);
        if resumed > 0 {
            self.report(format_args!("resuming {} at {}", file.path, Bytes(resumed as usize)));
            bar.dec_length(resumed.min(file.size));
        }
        let mut is_intact = self.complete(&incomplete)?;
        if !is_intact && resumed > 0 {
            // Other clients write their partial files out of order.
            self.report(format_args!("the partial {} was corrupt; starting again", file.path));
            bar.inc_length(file.size);
            is_intact = self.complete(&incomplete)?;
        }
        ensure!(is_intact, "the content does not match its hash {}", file.id);
        create(&blob, |blob| fs::rename(&incomplete, blob))?;
        repository.link(commit, file)
    }

    fn report(&self, message: std::fmt::Arguments<'_>) {
        self.bar.suspend(|| status_line(message));
    }

    /// Appends the missing bytes to `path`. Removes it and returns false if the result does not match the hash.
    fn complete(&self, path: &Path) -> Result<bool> {
        let context = || format!("cannot write {}", path.display());
        let mut output = create(path, |path| File::options().create(true).read(true).append(true).open(path))?;
        let (mut hasher, mut buffer) = (self.hasher(), vec![0; BUFFER_BYTES]);
        while let read @ 1.. = output.read(&mut buffer).with_context(context)? {
            hasher.update(&buffer[..read]);
        }
        let append = || -> Result<()> {
            let mut position = output.metadata().with_context(context)?.len();
            if position >= self.file.size {
                return Ok(());
            }
            let mut body = self.client.read(self.file, position..self.file.size)?;
            while position < self.file.size {
                let read = body.read(&mut buffer).map_err(|error| Transient(error.to_string()))?;
                if read == 0 {
                    bail!(Transient(format!("the response ended after {position} of {} bytes", self.file.size)));
                }
                output.write_all(&buffer[..read]).with_context(context)?;
                hasher.update(&buffer[..read]);
                self.bar.inc(read as u64);
                position += read as u64;
            }
            Ok(())
        };
        with_retries(|| length(path), append)?;
        let hash: String = hasher.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        let is_intact = hash == self.file.id;
        if is_intact { output.sync_data() } else { fs::remove_file(path) }.with_context(context)?;
        Ok(is_intact)
    }

    fn hasher(&self) -> digest::Context {
        if self.file.id.len() == 2 * digest::SHA256_OUTPUT_LEN {
            return digest::Context::new(&digest::SHA256);
        }
        let mut git = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
        git.update(format!("blob {}\0", self.file.size).as_bytes());
        git
    }
}

fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}
