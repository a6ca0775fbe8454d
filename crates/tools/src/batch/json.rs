//! JSON that is not one valid value per line: arrays, indented objects and damaged lines.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;

use anyhow::Context;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::lines::{BOM, content};

/// Follows the brackets and strings of JSON text.
#[derive(Default)]
struct Nesting {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    fn advance(&mut self, byte: u8) {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.in_string = !self.in_string,
            _ if self.in_string => self.is_escaped = byte == b'\\',
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
    }
}

/// Returns a scratch file with one request per line if `file` holds an array of requests or indented objects.
pub fn to_lines(file: &File, scratch: &Path) -> anyhow::Result<Option<File>> {
    let kind = match content(from_start(file)?.fill_buf()?) {
        [b'[', rest @ ..] if matches!(rest.trim_ascii_start(), [b'{' | b']', ..]) => "a JSON array",
        [b'{', b'\r' | b'\n', ..] => "indented JSON",
        _ => return Ok(None),
    };
    let mut values = serde_json::Deserializer::from_reader(from_start(file)?).into_iter::<IgnoredAny>();
    values.try_for_each(|value| value.map(drop)).with_context(|| format!("the file is {kind} with an error"))?;

    let mut lines = BufWriter::new(tempfile::tempfile_in(scratch)?);
    let mut nesting = Nesting::default();
    let mut in_array = false;
    let mut is_line_empty = true;
    for byte in from_start(file)?.bytes() {
        let byte = byte?;
        // Whether the byte is part of a request, and whether it ends one.
        let (is_kept, is_end) = match (byte, nesting.depth) {
            _ if nesting.in_string => (true, false),
            (b'[' | b'{', 0) => {
                in_array = byte == b'[';
                (!in_array, false)
            }
            (b',' | b']', 1) if in_array => (false, true),
            (b'}', 1) => (true, true),
            (_, depth) if byte.is_ascii_whitespace() => (false, depth == 0),
            _ => (true, false),
        };
        nesting.advance(byte);
        if is_kept {
            lines.write_all(&[byte])?;
            is_line_empty = false;
        }
        if is_end && !std::mem::replace(&mut is_line_empty, true) {
            lines.write_all(b"\n")?;
        }
    }
    Ok(Some(lines.into_inner()?))
}

fn from_start(mut file: &File) -> io::Result<BufReader<&File>> {
    file.rewind()?;
    let mut reader = BufReader::new(file);
    if reader.fill_buf()?.starts_with(BOM) {
        reader.consume(BOM.len());
    }
    Ok(reader)
}

/// The `custom_id` of an object that is cut off or otherwise invalid.
pub fn find_custom_id(line: &[u8]) -> Option<String> {
    let mut nesting = Nesting::default();
    let value = line.iter().enumerate().find_map(|(at, &byte)| {
        let is_in_object = nesting.depth == 1 && !nesting.in_string;
        nesting.advance(byte);
        line[at..].strip_prefix(b"\"custom_id\"").filter(|_| is_in_object)?.trim_ascii_start().strip_prefix(b":")
    })?;
    String::deserialize(&mut serde_json::Deserializer::from_slice(value)).ok().filter(|id| !id.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> anyhow::Result<Option<String>> {
        let mut file = tempfile::tempfile()?;
        file.write_all(text.as_bytes())?;
        to_lines(&file, &std::env::temp_dir())?.map(|file| Ok(io::read_to_string(from_start(&file)?)?)).transpose()
    }

    #[test]
    fn arrays_and_indented_objects_become_lines() {
        let first = r#"{"a":"], \"}\\","b":[1,{}]}"#;
        let second = r#"{"c":0.10}"#;
        let expected = Some(format!("{first}\n{second}\n"));
        assert_eq!(lines(&format!("\u{feff} [\r\n {first} ,\n{second}\n]\n")).unwrap(), expected);
        assert_eq!(lines(&format!("{{\n {}\n\n{second}", &first[1..])).unwrap(), expected);
        assert_eq!(lines("[ ]").unwrap().unwrap(), "");
        for jsonl in ["", "{}\n{}", "[1]\n{}", "[INFO] text\n{}"] {
            assert_eq!(lines(jsonl).unwrap(), None);
        }
        let error = format!("{:#}", lines("[{},\n{").unwrap_err());
        assert!(error.contains("a JSON array with an error") && error.contains("line 2"), "{error}");
    }

    #[test]
    fn only_the_objects_own_custom_id_is_found() {
        let line = br#"{"x": "custom_id", "body": {"custom_id": "inner", "t": NaN}, "custom_id" : "a\"b", "url"#;
        assert_eq!(find_custom_id(line).unwrap(), "a\"b");
        for line in [r#"{"custom_id": "cu"#, r#"{"body": {"custom_id": "inner"}"#, r#"{"custom_id": 12"#] {
            assert_eq!(find_custom_id(line.as_bytes()), None);
        }
    }
}
