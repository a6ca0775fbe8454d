//! JSON as Python's `json.dumps` writes it.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

use super::python;
use crate::tokenizer::MARK;

/// Arguments of `json.dumps`.
#[derive(Default)]
pub(super) struct Json {
    pub ensure_ascii: bool,
    pub sort_keys: bool,
    pub indent: Option<String>,
    pub separators: Option<(String, String)>,
}

impl Json {
    pub fn dumps(&self, value: &impl Serialize) -> serde_json::Result<String> {
        let mut out = Vec::new();
        let mut serializer = Serializer::with_formatter(&mut out, Layout { options: self, depth: 0, is_empty: true });
        if self.sort_keys {
            let mut tree = serde_json::to_value(value)?;
            tree.sort_all_objects();
            tree.serialize(&mut serializer)?;
        } else {
            value.serialize(&mut serializer)?;
        }
        Ok(String::from_utf8(out).expect("JSON is UTF-8"))
    }
}

struct Layout<'a> {
    options: &'a Json,
    depth: usize,
    /// Whether the innermost open array or object has no item yet.
    is_empty: bool,
}

impl Layout<'_> {
    fn open<W: Write + ?Sized>(&mut self, out: &mut W, bracket: u8) -> io::Result<()> {
        self.depth += 1;
        self.is_empty = true;
        out.write_all(&[bracket])
    }

    fn item<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        let separator = match (&self.options.separators, &self.options.indent) {
            _ if std::mem::take(&mut self.is_empty) => "",
            (Some((item, _)), _) => item,
            (None, Some(_)) => ",",
            (None, None) => ", ",
        };
        out.write_all(separator.as_bytes())?;
        self.new_line(out)
    }

    fn close<W: Write + ?Sized>(&mut self, out: &mut W, bracket: u8) -> io::Result<()> {
        self.depth -= 1;
        if !std::mem::take(&mut self.is_empty) {
            self.new_line(out)?;
        }
        out.write_all(&[bracket])
    }

    fn new_line<W: Write + ?Sized>(&self, out: &mut W) -> io::Result<()> {
        self.options.indent.as_ref().map_or(Ok(()), |indent| write!(out, "\n{}", indent.repeat(self.depth)))
    }
}

impl Formatter for Layout<'_> {
    fn write_f64<W: Write + ?Sized>(&mut self, out: &mut W, value: f64) -> io::Result<()> {
        out.write_all(python::float(value).as_bytes())
    }

    fn write_string_fragment<W: Write + ?Sized>(&mut self, out: &mut W, text: &str) -> io::Result<()> {
        if !self.options.ensure_ascii {
            return out.write_all(text.as_bytes());
        }
        text.chars().try_for_each(|c| match c {
            // `MARK` keeps the special token string after it from being tokenized as a special token.
            '\0'..='~' | MARK => write!(out, "{c}"),
            _ => c.encode_utf16(&mut [0; 2]).iter().try_for_each(|unit| write!(out, "\\u{unit:04x}")),
        })
    }

    fn begin_array<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b'[')
    }

    fn begin_array_value<W: Write + ?Sized>(&mut self, out: &mut W, _is_first: bool) -> io::Result<()> {
        self.item(out)
    }

    fn end_array<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b']')
    }

    fn begin_object<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b'{')
    }

    fn begin_object_key<W: Write + ?Sized>(&mut self, out: &mut W, _is_first: bool) -> io::Result<()> {
        self.item(out)
    }

    fn begin_object_value<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        out.write_all(self.options.separators.as_ref().map_or(": ", |(_, key)| key).as_bytes())
    }

    fn end_object<W: Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b'}')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_matches_python_dumps() {
        let value = serde_json::json!({"b": [1, "é😀"], "a": {}, "c": []});
        assert_eq!(Json::default().dumps(&value).unwrap(), r#"{"b": [1, "é😀"], "a": {}, "c": []}"#);
        let all = Json { ensure_ascii: true, sort_keys: true, indent: Some("  ".into()), separators: None };
        let expected = "{\n  \"a\": {},\n  \"b\": [\n    1,\n    \"\\u00e9\\ud83d\\ude00\"\n  ],\n  \"c\": []\n}";
        assert_eq!(all.dumps(&value).unwrap(), expected);
    }
}
