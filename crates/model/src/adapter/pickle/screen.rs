//! Accepts only what `torch.save` writes for a flat dictionary of tensors.
//!
//! The reader runs no code, but it skips objects that it does not know, and a small file can make it take any amount of
//! memory: by compression, by nesting, or by copying long keys. A file that passes here has none of these.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use zip::{CompressionMethod, ZipArchive};

/// Enough for about 50,000 tensors.
const MAX_PICKLE_BYTES: u64 = 8 << 20;
const MAX_STRING_BYTES: usize = 256;
/// Python adds 1,000 keys and values to a dictionary at a time.
const MAX_STACK: usize = 4096;
/// The depth of a parameter, which contains a tensor, which contains a storage.
const MAX_DEPTH: u8 = 6;
const GLOBALS: [&str; 6] = [
    "collections.OrderedDict",
    "torch._utils._rebuild_tensor_v2",
    "torch._utils._rebuild_parameter",
    "torch.FloatStorage",
    "torch.HalfStorage",
    "torch.BFloat16Storage",
];

/// Returns the number of the dictionary's items.
pub(super) fn screen(path: &Path) -> Result<usize> {
    let mut file = BufReader::new(File::open(path)?);
    let mut magic = [0; 4];
    file.read_exact(&mut magic)?;
    // The reader chooses the format by these bytes, whereas a ZIP archive is found from its end.
    ensure!(magic == *b"PK\x03\x04", "it is not a ZIP archive, as PyTorch writes since version 1.6");
    let mut archive = ZipArchive::new(file)?;
    let names: Vec<String> = archive.file_names().map(|name| name.map(String::from)).collect::<Result<_, _>>()?;
    for (index, name) in names.iter().enumerate() {
        ensure!(archive.by_index_raw(index)?.compression() == CompressionMethod::Stored, "{name} is compressed");
    }
    let pickles: Vec<_> = (0..names.len()).filter(|&index| names[index].ends_with("data.pkl")).collect();
    let [index] = pickles[..] else { bail!("it has {} pickles instead of one", pickles.len()) };
    let mut pickle = Vec::new();
    archive.by_index_raw(index)?.take(MAX_PICKLE_BYTES + 1).read_to_end(&mut pickle)?;
    ensure!(pickle.len() as u64 <= MAX_PICKLE_BYTES, "its pickle has more than {MAX_PICKLE_BYTES} bytes");
    Machine { rest: &pickle, ..Machine::default() }.run()
}

/// Follows the opcodes of protocol 2 without building their objects.
#[derive(Default)]
struct Machine<'a> {
    rest: &'a [u8],
    /// For each object, how deeply it is nested. Strings, numbers and classes have 0.
    stack: Vec<u8>,
    marks: Vec<usize>,
    /// The memo's slots whose objects contain no others.
    flat_slots: HashSet<usize>,
    items: usize,
}

impl<'a> Machine<'a> {
    fn run(mut self) -> Result<usize> {
        loop {
            match self.bytes(1)?[0] {
                // PROTO
                0x80 => ensure!(self.number(1)? == 2, "its pickle does not use protocol 2"),
                // NEWTRUE, NEWFALSE
                0x88 | 0x89 => self.stack.push(0),
                // BININT1, BININT2, BININT
                b'K' => self.scalar(1)?,
                b'M' => self.scalar(2)?,
                b'J' => self.scalar(4)?,
                // BINUNICODE
                b'X' => {
                    let length = self.number(4)?;
                    ensure!(length <= MAX_STRING_BYTES, "it has a string of {length} bytes");
                    self.scalar(length)?;
                }
                // GLOBAL
                b'c' => {
                    let name = format!("{}.{}", self.line()?, self.line()?);
                    ensure!(GLOBALS.contains(&name.as_str()), "it refers to {name:?}");
                    self.stack.push(0);
                }
                // MARK
                b'(' => self.marks.push(self.stack.len()),
                // EMPTY_DICT, EMPTY_TUPLE
                b'}' | b')' => self.combine(0)?,
                // TUPLE1, BINPERSID
                0x85 | b'Q' => self.combine(1)?,
                // TUPLE2, REDUCE
                0x86 | b'R' => self.combine(2)?,
                // TUPLE3
                0x87 => self.combine(3)?,
                // TUPLE
                b't' => {
                    let count = self.marked()?;
                    self.combine(count)?;
                }
                // SETITEM, SETITEMS
                b's' => self.set_items(2)?,
                b'u' => {
                    let count = self.marked()?;
                    self.set_items(count)?;
                }
                // BINPUT, LONG_BINPUT, BINGET, LONG_BINGET
                b'q' => self.remember(1)?,
                b'r' => self.remember(4)?,
                b'h' => self.recall(1)?,
                b'j' => self.recall(4)?,
                // STOP
                b'.' => return Ok(self.items),
                other => bail!("its pickle has the opcode {other:#04x}"),
            }
            ensure!(self.stack.len() + self.marks.len() <= MAX_STACK, "its pickle builds too many objects at once");
        }
    }

    fn bytes(&mut self, count: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..count).context("its pickle is truncated")
    }

    fn number(&mut self, bytes: usize) -> Result<usize> {
        Ok(self.bytes(bytes)?.iter().rev().fold(0, |number, &byte| number << 8 | usize::from(byte)))
    }

    fn line(&mut self) -> Result<&'a str> {
        let end = self.rest.iter().take(MAX_STRING_BYTES).position(|&byte| byte == b'\n');
        let end = end.context("the name of a class has no end")?;
        Ok(str::from_utf8(&self.bytes(end + 1)?[..end])?)
    }

    fn scalar(&mut self, bytes: usize) -> Result<()> {
        self.bytes(bytes)?;
        self.stack.push(0);
        Ok(())
    }

    /// Removes the last mark, and returns the number of objects above it.
    fn marked(&mut self) -> Result<usize> {
        self.marks.pop().and_then(|mark| self.stack.len().checked_sub(mark)).context("its pickle lacks a mark")
    }

    /// Replaces the last `count` objects by one that contains them.
    fn combine(&mut self, count: usize) -> Result<()> {
        let first = self.stack.len().checked_sub(count).context("its pickle lacks an object")?;
        let depth = self.stack.drain(first..).max().unwrap_or(0) + 1;
        ensure!(depth <= MAX_DEPTH, "its objects are nested too deeply");
        self.stack.push(depth);
        Ok(())
    }

    /// Adds the last `count` objects, which are keys and values, to the outermost dictionary.
    fn set_items(&mut self, count: usize) -> Result<()> {
        ensure!(self.stack.len() == count + 1, "it has a dictionary within another object");
        self.items += count / 2;
        // No other object may contain this one.
        self.stack = vec![MAX_DEPTH];
        Ok(())
    }

    fn remember(&mut self, bytes: usize) -> Result<()> {
        let slot = self.number(bytes)?;
        match self.stack.last() {
            Some(0) => self.flat_slots.insert(slot),
            _ => self.flat_slots.remove(&slot),
        };
        Ok(())
    }

    fn recall(&mut self, bytes: usize) -> Result<()> {
        let slot = self.number(bytes)?;
        ensure!(self.flat_slots.contains(&slot), "it has the same object twice");
        self.stack.push(0);
        Ok(())
    }
}
