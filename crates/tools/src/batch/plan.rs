//! Determines which lines still have to run, and in which order.
//!
//! The input's lines and the output's records are sorted by [key](record::Key) and joined. Lines that cannot be matched
//! by `custom_id`, which includes the duplicates that this join finds, are matched by line number in a second join.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use bytemuck::{Pod, Zeroable};
use distkv_support::log::status_line;

use super::input::{BatchRequest, Input};
use super::lines::Span;
use super::output::Output;
use super::prefix;
use super::progress::{Progress, RecordCounts};
use super::provenance::RecordedProvenances;
use super::record::{self, Key, Outcome};
use super::sort::{Entry, Sorted, Sorter};

/// Most distinct model names that are counted.
const MAX_MODELS: usize = 64;
/// A larger input takes long enough to plan that the user is told.
const LARGE_INPUT_BYTES: u64 = 100 << 20;

pub struct Options {
    pub input: PathBuf,
    pub output: PathBuf,
    pub retry_failed: bool,
    /// Bounds the wait for the output's lock.
    pub wait_limit: Duration,
}

pub struct BatchPlan {
    pub input: Input,
    pub output: Output,
    /// The lines without a record. Those with a common prompt prefix are adjacent.
    pub pending: Sorted<InputLine>,
    /// The model that more than half of the requests name.
    pub usual_model: Option<String>,
    pub(super) provenances: RecordedProvenances,
    /// The records that have failed or were cut off are among the stale ones.
    pub(super) retries_failed: bool,
    /// The `model` of each result that was cut off.
    pub(super) cut_off_models: BTreeSet<Option<String>>,
    /// The records to remove, until the output is repaired.
    stale: Option<Sorted<Span>>,
    pub progress: Progress,
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub struct InputLine {
    pub span: Span,
    pub digest: u64,
    /// The number of the line that owns this line's `custom_id`, or 0.
    pub duplicate_of: u64,
}

impl InputLine {
    /// The digest in this line's record.
    pub fn record_digest(&self) -> u64 {
        self.digest ^ self.duplicate_of
    }
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct OutputLine {
    span: Span,
    digest: u64,
    has_digest: u32,
    has_failed: u16,
    is_cut_off: u16,
}

impl OutputLine {
    fn outcome(&self) -> Outcome {
        match (self.has_failed, self.is_cut_off) {
            (0, 0) => Outcome::Complete,
            (0, _) => Outcome::CutOff,
            _ => Outcome::Failed,
        }
    }
}

impl BatchPlan {
    /// Reads both files, and changes neither.
    pub fn new(options: &Options) -> anyhow::Result<Self> {
        let context = || format!("--input {}", options.input.display());
        let file = match options.input == Path::new("-") {
            true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(&options.input),
        };
        let file = file.with_context(context)?;
        let metadata = file.metadata().with_context(context)?;
        let mut output = Output::open(&options.output, &metadata, options.wait_limit)?;
        if metadata.len() > LARGE_INPUT_BYTES {
            status_line(format_args!("reading and sorting {}", options.input.display()));
        }
        let scratch = output.scratch();
        let input = Input::new(&options.input, file, &scratch).with_context(context)?;

        let mut records_by_id = Sorter::new(&scratch);
        let mut records_by_number = Sorter::new(&scratch);
        let mut provenances = RecordedProvenances::default();
        let mut cut_off_models = BTreeSet::new();
        output.scan(|span, stored| {
            let has_failed = (stored.outcome == Outcome::Failed).into();
            let is_cut_off = stored.outcome == Outcome::CutOff;
            cut_off_models.extend(stored.provenance.iter().filter(|_| is_cut_off).map(|it| it.model.clone()));
            let added = stored.provenance.iter().try_for_each(|provenance| provenances.add(provenance));
            added.with_context(|| format!("line {} of {}", span.number, options.output.display()))?;
            let digest = stored.digest.unwrap_or(0);
            let has_digest = stored.digest.is_some().into();
            let line = OutputLine { span, digest, has_digest, has_failed, is_cut_off: is_cut_off.into() };
            let sorter = if stored.has_custom_id { &mut records_by_id } else { &mut records_by_number };
            Ok(stored.key.map_or(Ok(()), |key| sorter.push(entry(key, line, Vec::new())))?)
        })?;
        let records_by_id = records_by_id.finish()?;
        let records_by_number = records_by_number.finish()?;

        let mut lines_by_id = Sorter::new(&scratch);
        let mut lines_by_number = Sorter::new(&scratch);
        let mut total = 0;
        let mut models = ModelCounts::default();
        input.scan(|span, line| {
            total += 1;
            let value = InputLine { span, digest: line.digest, duplicate_of: 0 };
            let request = line.request.as_ref().inspect(|request| models.add(request));
            let prefix = request.map(|request| prefix::key(&request.body)).unwrap_or_default();
            match (&line.custom_id, &line.unusable_id) {
                (Some(id), _) => lines_by_id.push(entry(record::key_of_custom_id(&id.text), value, prefix)),
                (None, Some(id)) => {
                    let id = id.as_str().map_or_else(|| id.to_string(), str::to_owned);
                    let mut entry = entry(record::key_of_custom_id(&id), value, prefix);
                    // The longer key sorts after the lines that can use this ID.
                    entry.key.push(0);
                    lines_by_id.push(entry)
                }
                (None, None) => lines_by_number.push(entry(record::key_of_line(span.number), value, prefix)),
            }
        })?;

        let mut join = Join::new(options, &scratch);
        join.by_custom_id(lines_by_id.finish()?, records_by_id, &mut lines_by_number)?;
        join.by_line_number(lines_by_number.finish()?, records_by_number)?;
        let shown = output.path().display();
        if join.unrelated > 0 {
            status_line(format_args!(
                "keeping {} records in {shown} whose custom_id is not in the input",
                join.unrelated
            ));
        }
        let progress = Progress::new(total, join.kept);
        Ok(Self {
            input,
            output,
            pending: join.pending.finish()?,
            usual_model: models.majority(),
            provenances,
            retries_failed: options.retry_failed,
            cut_off_models,
            stale: Some(join.stale.finish()?),
            progress,
        })
    }

    /// Removes the records that the run replaces, and leaves the output ready for appending. Call it once the server has
    /// proved to be the right one, because results that were cut off are among them.
    pub(super) fn repair_output(&mut self) -> anyhow::Result<()> {
        let Some(stale) = self.stale.take() else { return Ok(()) };
        let mut removed = 0;
        let stale = stale.inspect(|_| removed += 1);
        self.output.repair(stale.map(|entry| entry.map(|entry| entry.value)))?;
        if removed > 0 {
            let path = self.output.path().display();
            status_line(format_args!("removed {removed} records of failed or cut-off requests from {path}"));
        }
        Ok(())
    }
}

fn entry<T>(key: Key, value: T, tail: Vec<u8>) -> Entry<T> {
    Entry { key: key.to_be_bytes().into(), value, tail }
}

#[derive(Default)]
struct ModelCounts {
    requests: u64,
    by_name: BTreeMap<String, u64>,
}

impl ModelCounts {
    fn add(&mut self, request: &BatchRequest) {
        self.requests += 1;
        let Some(name) = request.model() else { return };
        if let Some(count) = self.by_name.get_mut(name) {
            *count += 1;
        } else if self.by_name.len() < MAX_MODELS {
            self.by_name.insert(name.into(), 1);
        }
    }

    fn majority(self) -> Option<String> {
        self.by_name.into_iter().find(|(_, count)| 2 * count > self.requests).map(|(name, _)| name)
    }
}

struct Join<'a> {
    options: &'a Options,
    pending: Sorter<InputLine>,
    /// The records to remove, by offset.
    stale: Sorter<Span>,
    /// The records that lines of the input have.
    kept: RecordCounts,
    /// Records whose `custom_id` is not in the input.
    unrelated: u64,
}

impl<'a> Join<'a> {
    fn new(options: &'a Options, scratch: &Path) -> Self {
        let pending = Sorter::new(scratch);
        let stale = Sorter::new(scratch);
        Self { options, pending, stale, kept: RecordCounts::default(), unrelated: 0 }
    }

    fn by_custom_id(
        &mut self,
        mut lines: Sorted<InputLine>,
        mut records: Sorted<OutputLine>,
        duplicates: &mut Sorter<InputLine>,
    ) -> anyhow::Result<()> {
        // The last ID that a line had, and the number of that line.
        let mut owner: Option<(Vec<u8>, u64)> = None;
        while let Some(key) = next_key(&lines, &records) {
            // A line with an unusable ID is matched by number. Its record shows the ID unless another line has it.
            if key.len() > size_of::<Key>() {
                let id = &key[..size_of::<Key>()];
                while let Some(Entry { value, .. }) = lines.next_with(&key)? {
                    let duplicate_of = owner.as_ref().filter(|owner| owner.0 == id).map_or(0, |owner| owner.1);
                    if duplicate_of == 0 {
                        owner = Some((id.to_vec(), value.span.number));
                    }
                    let line = InputLine { duplicate_of, ..value };
                    duplicates.push(entry(record::key_of_line(value.span.number), line, Vec::new()))?;
                }
                continue;
            }
            let record = records.next_with(&key)?.map(|record| record.value);
            if let (Some(first), Some(second)) = (record, records.next_with(&key)?) {
                let first = first.span.number;
                let second = second.value.span.number;
                let path = self.options.output.display();
                bail!("lines {first} and {second} of {path} have the same custom_id; remove one of them");
            }
            let Some(line) = lines.next_with(&key)? else {
                self.unrelated += 1;
                continue;
            };
            while let Some(Entry { value, .. }) = lines.next_with(&key)? {
                let duplicate = InputLine { duplicate_of: line.value.span.number, ..value };
                duplicates.push(entry(record::key_of_line(value.span.number), duplicate, Vec::new()))?;
            }
            owner = Some((key, line.value.span.number));
            self.resolve(line, record)?;
        }
        Ok(())
    }

    fn by_line_number(&mut self, mut lines: Sorted<InputLine>, mut records: Sorted<OutputLine>) -> anyhow::Result<()> {
        while let Some(key) = next_key(&lines, &records) {
            match (lines.next_with(&key)?, records.next_with(&key)?.map(|record| record.value)) {
                (Some(line), record) => self.resolve(line, record)?,
                // The line was corrected, or has moved.
                (None, Some(record)) if record.outcome() == Outcome::Failed => self.remove(record)?,
                (None, _) => {}
            }
        }
        Ok(())
    }

    /// Counts `line` as done, or makes it pending.
    fn resolve(&mut self, line: Entry<InputLine>, record: Option<OutputLine>) -> anyhow::Result<()> {
        let Entry { value: line, tail: mut key, .. } = line;
        if let Some(record) = record {
            let changed = record.has_digest != 0 && record.digest != line.record_digest();
            match record.outcome() {
                Outcome::Failed | Outcome::CutOff if self.options.retry_failed => self.remove(record)?,
                Outcome::Failed if changed => self.remove(record)?,
                outcome if changed => bail!(
                    "line {} of {} has changed since its result was written to line {} of {}; {} or use another \
                     --output",
                    line.span.number,
                    self.options.input.display(),
                    record.span.number,
                    self.options.output.display(),
                    if outcome == Outcome::CutOff { "replace it with --retry-failed" } else { "remove that result" },
                ),
                outcome => {
                    self.kept.add(outcome);
                    return Ok(());
                }
            }
        }
        key.extend_from_slice(&line.span.number.to_be_bytes());
        Ok(self.pending.push(Entry { key, value: line, tail: Vec::new() })?)
    }

    fn remove(&mut self, record: OutputLine) -> io::Result<()> {
        self.stale.push(entry(record.span.offset.into(), record.span, Vec::new()))
    }
}

fn next_key(lines: &Sorted<InputLine>, records: &Sorted<OutputLine>) -> Option<Vec<u8>> {
    lines.peek_key().into_iter().chain(records.peek_key()).min().map(<[u8]>::to_vec)
}
