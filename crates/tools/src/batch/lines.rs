//! Reads the lines of a JSONL file with their positions.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};

use bytemuck::{Pod, Zeroable};

/// The byte order mark of UTF-8.
pub const BOM: &[u8] = b"\xef\xbb\xbf";

/// The position of a line in its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct Span {
    /// Counted from 1, including blank lines.
    pub number: u64,
    pub offset: u64,
    /// Bytes, including the line ending.
    pub len: u64,
}

pub struct Lines<'a> {
    reader: BufReader<&'a File>,
    last: Span,
    limit: u64,
    bytes: Vec<u8>,
}

impl<'a> Lines<'a> {
    /// Reads `file` from its start, keeping at most `limit` bytes of a line.
    pub fn new(mut file: &'a File, limit: u64) -> io::Result<Self> {
        file.rewind()?;
        Ok(Self { reader: BufReader::with_capacity(256 << 10, file), last: Span::default(), limit, bytes: Vec::new() })
    }

    /// The next line that is not blank.
    pub fn next(&mut self) -> io::Result<Option<(Span, &[u8])>> {
        loop {
            self.bytes.clear();
            let mut len = (&mut self.reader).take(self.limit).read_until(b'\n', &mut self.bytes)?;
            if len == 0 {
                return Ok(None);
            }
            if !self.bytes.ends_with(b"\n") {
                len += self.reader.skip_until(b'\n')?;
            }
            self.last =
                Span { number: self.last.number + 1, offset: self.last.offset + self.last.len, len: len as u64 };
            if len > self.bytes.len() || !content(&self.bytes).is_empty() {
                return Ok(Some((self.last, &self.bytes)));
            }
        }
    }
}

/// A line without surrounding whitespace and byte order mark; concatenated files have one on later lines too.
pub fn content(line: &[u8]) -> &[u8] {
    line.strip_prefix(BOM).unwrap_or(line).trim_ascii()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn blank_lines_are_counted_and_long_lines_are_not_kept() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"\xef\xbb\xbf\r\na\r\n \n0123456789\n\xef\xbb\xbfb").unwrap();
        let mut lines = Lines::new(&file, 8).unwrap();
        let mut found = Vec::new();
        while let Some((Span { number, offset, len }, line)) = lines.next().unwrap() {
            found.push(format!("{number} {offset}+{len} {}", String::from_utf8_lossy(content(line))));
        }
        assert_eq!(found, ["2 5+3 a", "4 10+11 01234567", "5 21+4 b"]);
    }
}
