//! Reads text in UTF-8, UTF-16 or Windows-1252, and normalizes CRLF line endings.

use std::path::Path;

use anyhow::{Context, bail};
use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};

use crate::log::status_line;

pub fn read(path: &Path) -> anyhow::Result<String> {
    decode(&path.display().to_string(), &std::fs::read(path)?)
}

/// Decodes `bytes`, printing a notice that mentions `name` if they are not UTF-8.
pub fn decode(name: &str, bytes: &[u8]) -> anyhow::Result<String> {
    let (text, encoding) = detect_and_decode(bytes).context("the input is not a text file")?;
    if encoding != UTF_8 {
        status_line(format_args!("{name} is not UTF-8: read as {}", encoding.name()));
    }
    Ok(text)
}

fn detect_and_decode(bytes: &[u8]) -> anyhow::Result<(String, &'static Encoding)> {
    let (encoding, has_bom) = match Encoding::for_bom(bytes) {
        Some((encoding, _)) => (encoding, true),
        None if std::str::from_utf8(bytes).is_ok() => (UTF_8, false),
        None => (WINDOWS_1252, false),
    };
    let (text, malformed) = encoding.decode_with_bom_removal(bytes);
    if malformed {
        bail!("the input is not valid {}, the encoding that its byte order mark declares", encoding.name());
    }
    if text.contains('\0') {
        bail!("the input contains NUL bytes; UTF-16 text must begin with a byte order mark");
    }
    // Bytes that Windows-1252 leaves undefined decode to C1 control characters.
    if !has_bom && encoding == WINDOWS_1252 && text.contains(|c| ('\u{80}'..='\u{9f}').contains(&c)) {
        bail!("the encoding is neither UTF-8 nor Windows-1252; save it as UTF-8");
    }
    Ok((text.replace("\r\n", "\n"), encoding))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_decodes_to_the_same_text() {
        let text = "„Grüße“ – 5 €\nçà\n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| {
            "\u{feff}"
                .encode_utf16()
                .chain(text.replace('\n', "\r\n").encode_utf16().collect::<Vec<_>>())
                .flat_map(bytes)
                .collect()
        };
        let saved: [(&str, Vec<u8>); 6] = [
            ("UTF-8", text.into()),
            ("UTF-8", format!("\u{feff}{text}").into()),
            ("UTF-8", text.replace('\n', "\r\n").into()),
            ("UTF-16LE", utf16(u16::to_le_bytes)),
            ("UTF-16BE", utf16(u16::to_be_bytes)),
            ("windows-1252", WINDOWS_1252.encode(text).0.into()),
        ];
        for (encoding, bytes) in saved {
            let (read, found) = detect_and_decode(&bytes).unwrap();
            assert_eq!((read.as_str(), found.name()), (text, encoding));
        }
    }

    #[test]
    fn binary_input_is_rejected() {
        let refused = |bytes: &[u8]| detect_and_decode(bytes).unwrap_err().to_string();
        assert!(refused(b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR").contains("NUL bytes"));
        assert!(refused(b"h\0i\0").contains("byte order mark"));
        assert!(refused(b"\x81\x8d").contains("save it as UTF-8"));
        assert!(refused(b"\xff\xfeh\0\x00\xd8").contains("UTF-16LE"));
    }
}
