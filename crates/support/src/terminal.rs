//! Output that may reach a terminal. A model's output, a server's reply or a file could otherwise send escape sequences,
//! which rewrite the screen or set the clipboard.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

/// Escapes control characters other than newlines and tabs, and drops carriage returns. The escapes are JSON's
/// (`\u001b`), so JSON text keeps its value.
pub fn printable(text: &str) -> Cow<'_, str> {
    let is_unprintable = |c: char| c.is_control() && c != '\n' && c != '\t';
    if !text.contains(is_unprintable) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars().filter(|c| *c != '\r') {
        match is_unprintable(c) {
            true => escaped += &format!("\\u{:04x}", u32::from(c)),
            false => escaped.push(c),
        }
    }
    escaped.into()
}

/// Writes and flushes. A terminal gets [`printable`] text, and a file or a pipe gets the exact bytes.
pub fn write(out: &mut (impl Write + IsTerminal), bytes: &[u8]) -> io::Result<()> {
    match out.is_terminal() {
        true => out.write_all(printable(&String::from_utf8_lossy(bytes)).as_bytes())?,
        false => out.write_all(bytes)?,
    }
    out.flush()
}

/// Replaces the contents of the screen. It overwrites them, because clearing the screen first would flicker.
pub fn redraw(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    write!(stdout, "\x1b[H{}\x1b[J", printable(text).replace('\n', "\x1b[K\n"))?;
    stdout.flush()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_newlines_and_tabs_remain_and_json_keeps_its_value() {
        let text = "a\x1b[2J\x07\x7f\u{9b}\r\n\tü";
        assert_eq!(printable(text), "a\\u001b[2J\\u0007\\u007f\\u009b\n\tü");
        assert_eq!(serde_json::from_str::<Value>(&printable(&json!(text).to_string())).unwrap(), text);
    }
}
