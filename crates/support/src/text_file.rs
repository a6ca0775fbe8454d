//! Reads text in UTF-8, or in UTF-16 with a byte order mark. CRLF line endings become LF.

use std::io;
use std::path::Path;

pub fn read(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?)
}

pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without a byte order mark is often valid UTF-8, with a NUL in every other byte.
    let Some(at) = text.find(|c| c == '\0' || (is_malformed && c == char::REPLACEMENT_CHARACTER)) else {
        return Ok(text.replace("\r\n", "\n"));
    };
    let (line, encoding) = (text[..at].matches('\n').count() + 1, encoding.name());
    let problem = format!("line {line} is not {encoding} text; save it as UTF-8, or as UTF-16 with a byte order mark");
    Err(io::Error::new(io::ErrorKind::InvalidData, problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_decodes_to_the_same_text() {
        let text = "„Grüße“ – 5 €\nçà \u{fffd}\n";
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect();
        let saved: [Vec<u8>; 4] =
            [text.into(), windows.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)];
        for bytes in saved {
            assert_eq!(decode(&bytes).unwrap(), text);
        }
    }

    #[test]
    fn other_encodings_are_refused_with_the_line() {
        let refused = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        for (encoding, text) in [(encoding_rs::WINDOWS_1252, "a\nGrüße"), (encoding_rs::WINDOWS_1251, "a\nПривет")]
        {
            assert!(refused(&encoding.encode(text).0).starts_with("line 2 is not UTF-8 text; save it as UTF-8"));
        }
        assert!(refused(b"h\0i\0").contains("UTF-16 with a byte order mark"));
        assert!(refused(b"\xff\xfeh\0\x00\xd8").starts_with("line 1 is not UTF-16LE text"));
        // The byte order mark of UTF-32 begins like UTF-16's.
        assert!(refused(b"\xff\xfe\0\0h\0\0\0").starts_with("line 1 is not UTF-16LE text"));
    }
}
