//! Reads the files of `--usage-log`, also after they have been rotated and compressed.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use distkv_support::log::status_line;
use distkv_support::text_file;
use flate2::read::MultiGzDecoder;

use super::UsageRecord;

/// The names of a node's file contain this, also after a rotation.
pub const EXTENSION: &str = ".jsonl";

/// Gives `each` the records of the files, and of the directories' files. A record that an earlier file had
/// is left out, because collected copies may overlap.
pub fn read(paths: &[PathBuf], mut each: impl FnMut(UsageRecord)) -> Result<()> {
    let mut files = Vec::new();
    for path in paths {
        files.extend(files_at(path).with_context(|| path.display().to_string())?);
    }
    files.sort();
    files.dedup();
    let (hasher, mut earlier) = (RandomState::new(), HashSet::new());
    for file in files {
        let (mut own, mut repeated) = (Vec::new(), 0);
        let mut unless_repeated = |line: &str, record| match hasher.hash_one(line) {
            hash if earlier.contains(&hash) => repeated += 1,
            hash => {
                own.push(hash);
                each(record);
            }
        };
        read_file(&file, &mut unless_repeated).with_context(|| file.display().to_string())?;
        if repeated > 0 {
            status_line(format_args!(
                "{}: {repeated} records are also in another file, and count once",
                file.display()
            ));
        }
        earlier.extend(own);
    }
    Ok(())
}

/// True if `path` is a directory, or begins with a record.
pub fn has_records(path: &Path) -> bool {
    let first_line = || text_file::lines(open(path).ok()?).next()?.ok();
    path.is_dir() || path.is_file() && first_line().is_some_and(|line| UsageRecord::parse(&line).is_ok())
}

fn files_at(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![if path.is_file() { path.canonicalize()? } else { path.into() }]);
    }
    let mut files = Vec::new();
    for entry in path.canonicalize()?.read_dir()? {
        let (name, file) = entry.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))?;
        files.extend((name.contains(EXTENSION) && !name.starts_with('.')).then_some(file));
    }
    ensure!(!files.is_empty(), "the directory has no *{EXTENSION} file");
    Ok(files)
}

fn open(path: &Path) -> Result<Box<dyn BufRead>> {
    let file = File::open(path)?;
    Ok(match path.extension().is_some_and(|extension| extension == "gz") {
        true => Box::new(BufReader::new(MultiGzDecoder::new(file))),
        false => Box::new(BufReader::new(file)),
    })
}

fn read_file(path: &Path, each: &mut impl FnMut(&str, UsageRecord)) -> Result<()> {
    for (line, number) in text_file::lines(open(path)?).zip(1..) {
        let line = line?;
        match UsageRecord::parse(&line) {
            Ok(record) => each(&line, record),
            Err(_) if line.trim().is_empty() => {}
            // A node was killed while it wrote the line, or is still writing it.
            Err(_) if line.starts_with('{') && serde_json::from_str::<serde::de::IgnoredAny>(&line).is_err() => {
                status_line(format_args!("{}: line {number} is incomplete, and does not count", path.display()));
            }
            Err(problem) => anyhow::bail!("line {number} is not a usage record: {problem}"),
        }
    }
    Ok(())
}
