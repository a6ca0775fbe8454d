//! Reads the files of `--usage-log`, also after they have been rotated and compressed.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use distkv_support::log::status_line;
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use walkdir::WalkDir;

use super::UsageRecord;

/// The names of a node's file contain this, also after a rotation.
pub const EXTENSION: &str = ".jsonl";
/// A record is far shorter.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Gives `each` the records of the files, and of all files below the directories. A record that an earlier file had
/// is left out, because collected copies may overlap.
pub fn read(paths: &[PathBuf], mut each: impl FnMut(UsageRecord)) -> Result<()> {
    let mut files = Vec::new();
    for path in paths {
        files.extend(files_at(path).with_context(|| path.display().to_string())?);
    }
    files.sort();
    files.dedup();
    let hasher = RandomState::new();
    let mut earlier = HashSet::new();
    let mut all_damaged = 0;
    for file in files {
        let mut own = Vec::new();
        let mut repeated = 0;
        let mut unless_repeated = |line: &str, record| match hasher.hash_one(line) {
            hash if earlier.contains(&hash) => repeated += 1,
            hash => {
                own.push(hash);
                each(record);
            }
        };
        let damage = read_file(&file, &mut unless_repeated).with_context(|| file.display().to_string())?;
        if let Some(Damage { lines, first }) = damage {
            all_damaged += lines;
            status_line(format_args!(
                "{}: skipped {lines} damaged lines, the first of which is {first}",
                file.display()
            ));
        }
        if repeated > 0 {
            status_line(format_args!(
                "{}: {repeated} records are also in another file, and count once",
                file.display()
            ));
        }
        earlier.extend(own);
    }
    ensure!(all_damaged == 0 || !earlier.is_empty(), "no line is a usage record");
    Ok(())
}

/// True if `path` is a directory, or begins with a record.
pub fn has_records(path: &Path) -> bool {
    let first_line = || next_line(&mut open(path).ok()?).ok()?;
    let is_record = |line: Vec<u8>| serde_json::from_slice::<UsageRecord>(&line).is_ok();
    path.is_dir() || path.is_file() && first_line().is_some_and(is_record)
}

fn files_at(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![if path.is_file() { path.canonicalize()? } else { path.into() }]);
    }
    let mut files = Vec::new();
    // Hidden directories hold snapshots and partial copies, and only root can read `lost+found`.
    let is_visible = |entry: &walkdir::DirEntry| {
        let name = entry.file_name().to_string_lossy();
        entry.depth() == 0 || !name.starts_with('.') && name != "lost+found"
    };
    for entry in WalkDir::new(path).follow_links(true).into_iter().filter_entry(is_visible) {
        match entry {
            Ok(entry) if entry.file_type().is_file() && entry.file_name().to_string_lossy().contains(EXTENSION) => {
                files.push(entry.path().canonicalize()?);
            }
            Ok(_) => {}
            Err(error) if error.loop_ancestor().is_some() => {}
            Err(error) => return Err(error.into()),
        }
    }
    ensure!(!files.is_empty(), "the directory has no *{EXTENSION} file");
    Ok(files)
}

fn open(path: &Path) -> Result<impl BufRead + use<>> {
    let is_unsupported =
        path.extension().is_some_and(|it| ["xz", "zst", "bz2", "lz4", "zip"].iter().any(|end| it == *end));
    ensure!(!is_unsupported, "only gzip is supported; decompress the file");
    let file = File::open(path)?;
    let bytes: Box<dyn Read> = match path.extension().is_some_and(|extension| extension == "gz") {
        true => Box::new(MultiGzDecoder::new(file)),
        false => Box::new(file),
    };
    Ok(BufReader::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(bytes)))
}

/// Only the beginning of a line that is too long.
fn next_line(reader: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    reader.take(MAX_LINE_BYTES as u64).read_until(b'\n', &mut line)?;
    if line.len() == MAX_LINE_BYTES && !line.ends_with(b"\n") {
        reader.skip_until(b'\n')?;
    }
    Ok(Some(line).filter(|line| !line.is_empty()))
}

/// The lines of a file that are no records, as after a crash or on a full disk.
struct Damage {
    lines: u64,
    first: u64,
}

fn read_file(path: &Path, each: &mut impl FnMut(&str, UsageRecord)) -> Result<Option<Damage>> {
    let mut reader = open(path)?;
    let mut damage = None;
    for number in 1.. {
        let line = next_line(&mut reader);
        // A compressed file has been cut off.
        if line.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof) {
            damage.get_or_insert(Damage { lines: 0, first: number }).lines += 1;
            break;
        }
        let Some(line) = line? else { break };
        // After a crash, zeros may stand where the last records were.
        let text = str::from_utf8(&line).map(|text| text.trim_start_matches('\0').trim());
        let record = text.ok().and_then(|text| Some((text, UsageRecord::parse(text).ok()?)));
        if line.starts_with(b"\0") || record.is_none() && text != Ok("") {
            damage.get_or_insert(Damage { lines: 0, first: number }).lines += 1;
        }
        if let Some((text, record)) = record {
            each(text, record);
        }
    }
    Ok(damage)
}
