//! A stable external merge sort with bounded memory. Its scratch files have no names, so `kill -9` leaves none behind.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};

use bytemuck::Pod;

/// Bytes of entries that are sorted in memory to form one run.
const RUN_BYTES: usize = 1 << 20;
/// Number of runs of the same size that are merged into one.
const FAN_IN: usize = 64;

/// A `value` and a `tail` of any length, ordered by `key`.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry<T> {
    pub key: Vec<u8>,
    pub value: T,
    pub tail: Vec<u8>,
}

impl<T: Pod> Entry<T> {
    fn write(&self, to: &mut impl Write) -> io::Result<()> {
        to.write_all(bytemuck::bytes_of(&[self.key.len(), self.tail.len()]))?;
        to.write_all(&self.key)?;
        to.write_all(bytemuck::bytes_of(&self.value))?;
        to.write_all(&self.tail)
    }

    fn read(from: &mut BufReader<File>) -> io::Result<Option<Self>> {
        if from.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut lengths = [0usize; 2];
        from.read_exact(bytemuck::bytes_of_mut(&mut lengths))?;
        let mut entry = Self { key: vec![0; lengths[0]], value: T::zeroed(), tail: vec![0; lengths[1]] };
        from.read_exact(&mut entry.key)?;
        from.read_exact(bytemuck::bytes_of_mut(&mut entry.value))?;
        from.read_exact(&mut entry.tail)?;
        Ok(Some(entry))
    }
}

pub struct Sorter<T> {
    scratch: PathBuf,
    buffer: Vec<Entry<T>>,
    buffer_bytes: usize,
    run_bytes: usize,
    /// Sorted runs, oldest first, each with the number of merges that it has been through.
    runs: Vec<(u32, File)>,
}

impl<T: Pod> Sorter<T> {
    /// Creates a sorter that keeps its files in the directory `scratch`.
    pub fn new(scratch: &Path) -> Self {
        Self { scratch: scratch.into(), buffer: Vec::new(), buffer_bytes: 0, run_bytes: RUN_BYTES, runs: Vec::new() }
    }

    pub fn push(&mut self, entry: Entry<T>) -> io::Result<()> {
        self.buffer_bytes += size_of::<Entry<T>>() + entry.key.capacity() + entry.tail.capacity();
        self.buffer.push(entry);
        if self.buffer_bytes >= self.run_bytes { self.spill() } else { Ok(()) }
    }

    pub fn finish(mut self) -> io::Result<Sorted<T>> {
        if !self.buffer.is_empty() {
            self.spill()?;
        }
        Sorted::merge(self.runs)
    }

    fn spill(&mut self) -> io::Result<()> {
        self.buffer.sort_by(|a, b| a.key.cmp(&b.key));
        self.buffer_bytes = 0;
        self.runs.push((0, write_run(&self.scratch, self.buffer.drain(..).map(Ok))?));
        while let Some(first) = self.runs.len().checked_sub(FAN_IN)
            && self.runs[first].0 == self.runs[first + FAN_IN - 1].0
        {
            let level = self.runs[first].0;
            let merged = Sorted::<T>::merge(self.runs.split_off(first))?;
            self.runs.push((level + 1, write_run(&self.scratch, merged)?));
        }
        Ok(())
    }
}

fn write_run<T: Pod>(scratch: &Path, entries: impl Iterator<Item = io::Result<Entry<T>>>) -> io::Result<File> {
    let write = || {
        let mut writer = BufWriter::new(tempfile::tempfile_in(scratch)?);
        for entry in entries {
            entry?.write(&mut writer)?;
        }
        let mut file = writer.into_inner()?;
        file.rewind().map(|()| file)
    };
    write().map_err(|error: io::Error| {
        io::Error::new(error.kind(), format!("cannot write a scratch file in {}: {error}", scratch.display()))
    })
}

/// The entries in the order of their keys; those with equal keys are in the order in which they were pushed.
pub struct Sorted<T> {
    runs: Vec<Run<T>>,
    /// The next key of each run that has one, and the run's index.
    heads: BinaryHeap<Reverse<(Vec<u8>, usize)>>,
}

struct Run<T> {
    reader: BufReader<File>,
    /// The value and tail that belong to this run's key in `heads`.
    head: (T, Vec<u8>),
}

impl<T: Pod> Sorted<T> {
    fn merge(runs: Vec<(u32, File)>) -> io::Result<Self> {
        let run = |(_, file)| Run { reader: BufReader::new(file), head: (T::zeroed(), Vec::new()) };
        let mut sorted = Self { runs: runs.into_iter().map(run).collect(), heads: BinaryHeap::new() };
        (0..sorted.runs.len()).try_for_each(|index| sorted.advance(index))?;
        Ok(sorted)
    }

    fn advance(&mut self, index: usize) -> io::Result<()> {
        let run = &mut self.runs[index];
        if let Some(Entry { key, value, tail }) = Entry::read(&mut run.reader)? {
            run.head = (value, tail);
            self.heads.push(Reverse((key, index)));
        }
        Ok(())
    }

    pub fn peek_key(&self) -> Option<&[u8]> {
        self.heads.peek().map(|Reverse((key, _))| key.as_slice())
    }

    /// Takes the next entry if it has this key.
    pub fn next_with(&mut self, key: &[u8]) -> io::Result<Option<Entry<T>>> {
        if self.peek_key() == Some(key) { self.next().transpose() } else { Ok(None) }
    }
}

impl<T: Pod> Iterator for Sorted<T> {
    type Item = io::Result<Entry<T>>;

    fn next(&mut self) -> Option<Self::Item> {
        let Reverse((key, index)) = self.heads.pop()?;
        let (value, tail) = &mut self.runs[index].head;
        let entry = Entry { key, value: *value, tail: std::mem::take(tail) };
        Some(self.advance(index).map(|()| entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_merged_stably_and_few_files_stay_open() {
        let scratch = tempfile::tempdir().unwrap();
        for count in [0, 1, FAN_IN * 3, FAN_IN * 10 + 7] {
            let entry =
                |n: usize| Entry { key: vec![(n * 37 % 11) as u8; n % 3], value: n, tail: vec![n as u8; n % 5] };
            let mut entries: Vec<_> = (0..count).map(entry).collect();
            // Three entries per run.
            let mut sorter = Sorter { run_bytes: 3 * size_of::<Entry<usize>>(), ..Sorter::new(scratch.path()) };
            for entry in &entries {
                sorter.push(entry.clone()).unwrap();
                assert!(sorter.runs.len() < 2 * FAN_IN && sorter.buffer.len() < 3);
            }
            assert_eq!(scratch.path().read_dir().unwrap().count(), 0);
            entries.sort_by(|a, b| a.key.cmp(&b.key));
            assert_eq!(sorter.finish().unwrap().map(Result::unwrap).collect::<Vec<_>>(), entries);
        }
    }
}
