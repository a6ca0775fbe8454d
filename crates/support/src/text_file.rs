//! Reads text in UTF-8, or in UTF-16 with a byte order mark. CRLF line endings become LF.

use std::io::{self, BufRead};
use std::path::Path;

pub fn read(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?)
}

/// Each line as soon as it has arrived. UTF-16 is read to its end first, because other characters contain a newline's byte.
pub fn lines(mut reader: impl BufRead) -> impl Iterator<Item = io::Result<String>> {
    let pieces = (1..).map_while(move |number| {
        let mut bytes = Vec::new();
        let read = reader.read_until(b'\n', &mut bytes).and_then(|count| match bytes[..] {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Ok(count + reader.read_to_end(&mut bytes)?),
            _ => Ok(count),
        });
        read.and_then(|count| (count > 0).then(|| decode_from(number, &bytes)).transpose()).transpose()
    });
    pieces.flat_map(|piece| match piece {
        Ok(text) => text.lines().map(|line| Ok(line.to_owned())).collect(),
        Err(error) => vec![Err(error)],
    })
}

pub fn decode(bytes: &[u8]) -> io::Result<String> {
    decode_from(1, bytes)
}

fn decode_from(first_line: usize, bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without a byte order mark is often valid UTF-8, with a NUL in every other byte.
    let Some(at) = text.find(|c| c == '\0' || (is_malformed && c == char::REPLACEMENT_CHARACTER)) else {
        return Ok(text.replace("\r\n", "\n"));
    };
    let line = text[..at].matches('\n').count() + first_line;
    let encoding = encoding.name();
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
            assert!(lines(&bytes[..]).map(Result::unwrap).eq(text.lines()));
        }
    }

    #[test]
    fn other_encodings_are_refused_with_the_line() {
        let refused = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        for (encoding, text) in [(encoding_rs::WINDOWS_1252, "a\nGrüße"), (encoding_rs::WINDOWS_1251, "a\nПривет")]
        {
            assert!(refused(&encoding.encode(text).0).starts_with("line 2 is not UTF-8 text; save it as UTF-8"));
        }
        let third = lines(&b"a\n\nGr\xfc\xdfe\n"[..]).nth(2).unwrap();
        assert!(third.unwrap_err().to_string().starts_with("line 3 is not UTF-8"));
        assert!(refused(b"h\0i\0").contains("UTF-16 with a byte order mark"));
        assert!(refused(b"\xff\xfeh\0\x00\xd8").starts_with("line 1 is not UTF-16LE text"));
        // The byte order mark of UTF-32 begins like UTF-16's.
        assert!(refused(b"\xff\xfe\0\0h\0\0\0").starts_with("line 1 is not UTF-16LE text"));
    }
}
