//! Output files that a command replaces only if it has written them, so that a mistyped path destroys nothing.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

/// The most bytes that are read to recognize a file.
const START_BYTES: u64 = 1 << 20;

/// A kind of output file.
#[derive(Clone, Copy)]
pub struct OwnFile {
    /// With its article, as in "a benchmark's plot".
    pub what: &'static str,
    /// Recognizes the start of such a file.
    pub is_start: fn(&str) -> bool,
}

impl OwnFile {
    /// Fails if `path` is a regular file that is neither empty nor of this kind.
    pub fn check(self, path: &Path) -> anyhow::Result<()> {
        if !path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0) {
            return Ok(());
        }
        let shown = path.display();
        let mut start = Vec::new();
        let read = File::open(path).and_then(|file| file.take(START_BYTES).read_to_end(&mut start));
        read.with_context(|| format!("cannot read {shown}"))?;
        let is_own = (self.is_start)(&String::from_utf8_lossy(&start));
        ensure!(is_own, "{shown} exists and is not {}; remove it or choose another file", self.what);
        Ok(())
    }

    pub fn write(self, path: &Path, text: &str) -> anyhow::Result<()> {
        self.check(path)?;
        fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    /// A value parser for clap, so that a long run does not begin in vain. `-` stands for stdout.
    pub fn parser(self) -> impl Fn(&str) -> anyhow::Result<PathBuf> + Clone + Send + Sync + 'static {
        move |path| if path == "-" { Ok(path.into()) } else { self.check(path.as_ref()).map(|()| path.into()) }
    }
}
