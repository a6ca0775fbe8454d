//! The bytes that each token stands for.

use std::ops::Range;

use serde_json::Value;

pub(super) struct Vocabulary {
    pub mapping: ByteMapping,
    bytes: Vec<u8>,
    /// By token id: its part of `bytes`.
    spans: Vec<Range<u32>>,
}

impl Vocabulary {
    /// Of several `tokens` with one id, the last counts.
    pub fn new<'a>(mapping: ByteMapping, tokens: impl Iterator<Item = (&'a str, usize)>) -> Self {
        let mut bytes = Vec::new();
        let mut spans = Vec::new();
        for (token, id) in tokens {
            let start = bytes.len() as u32;
            mapping.append_bytes(token, &mut bytes);
            spans.resize(spans.len().max(id + 1), 0..0);
            spans[id] = start..bytes.len() as u32;
        }
        Self { mapping, bytes, spans }
    }

    /// Empty for an id outside the vocabulary.
    pub fn bytes(&self, id: u32) -> &[u8] {
        self.spans.get(id as usize).map_or(&[], |span| &self.bytes[span.start as usize..span.end as usize])
    }
}

/// How token strings map to bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ByteMapping {
    /// GPT-2: each byte is one printable character.
    ByteLevel,
    /// SentencePiece: `▁` is a space and `<0xAB>` is a byte.
    SentencePiece {
        /// Leading spaces that the encoder adds to a text and decoding removes.
        strip: usize,
    },
    /// BERT: a token begins a word, and so follows a space, unless it starts with `##`.
    WordPiece,
}

impl ByteMapping {
    /// Recognizes the `decoder` of `tokenizer.json`. Returns `None` if it is not supported.
    pub fn from_decoder(decoder: &Value) -> Option<Self> {
        let parts: Vec<&Value> = match decoder["type"].as_str()? {
            "Sequence" => decoder["decoders"].as_array()?.iter().collect(),
            _ => vec![decoder],
        };
        let mut mapping = None;
        for part in parts {
            match (part["type"].as_str()?, &mut mapping) {
                ("ByteLevel", None) => mapping = Some(Self::ByteLevel),
                ("WordPiece", None) if part["prefix"] == "##" => mapping = Some(Self::WordPiece),
                ("Replace", None) if part["pattern"]["String"] == "▁" && part["content"] == " " => {
                    mapping = Some(Self::SentencePiece { strip: 0 });
                }
                ("Metaspace", None) if part["replacement"] == "▁" => {
                    let strip = usize::from(part["prepend_scheme"] != "never");
                    mapping = Some(Self::SentencePiece { strip });
                }
                ("ByteFallback" | "Fuse", _) => {}
                ("Strip", Some(Self::SentencePiece { strip })) if part["content"] == " " && part["stop"] == 0 => {
                    *strip = usize::try_from(part["start"].as_u64()?).ok()?;
                }
                _ => return None,
            }
        }
        mapping
    }

    fn append_bytes(self, token: &str, bytes: &mut Vec<u8>) {
        match self {
            Self::ByteLevel => {
                let from = bytes.len();
                for c in token.chars() {
                    match byte_of(c) {
                        Some(byte) => bytes.push(byte),
                        None => {
                            // Not in the byte-level alphabet, so this is an added token: use its string verbatim.
                            bytes.truncate(from);
                            bytes.extend_from_slice(token.as_bytes());
                            return;
                        }
                    }
                }
            }
            Self::WordPiece => match token.strip_prefix("##") {
                Some(rest) => bytes.extend_from_slice(rest.as_bytes()),
                None => bytes.extend([b" ", token.as_bytes()].concat()),
            },
            Self::SentencePiece { .. } => match byte_piece(token) {
                Some(byte) => bytes.push(byte),
                None => bytes.extend_from_slice(token.replace('▁', " ").as_bytes()),
            },
        }
    }
}

/// Parses a SentencePiece byte-fallback token such as `<0xAB>`.
fn byte_piece(token: &str) -> Option<u8> {
    let hex = token.strip_prefix("<0x")?.strip_suffix('>')?;
    (hex.len() == 2).then(|| u8::from_str_radix(hex, 16).ok()).flatten()
}

/// Maps a character of GPT-2's byte-level alphabet to its byte. Printable Latin-1 maps to itself; the other 68 bytes
/// start at U+0100.
pub(super) fn byte_of(c: char) -> Option<u8> {
    match u32::from(c) {
        n @ (0x21..=0x7e | 0xa1..=0xac | 0xae..=0xff) => Some(n as u8),
        n @ 0x100..=0x120 => Some((n - 0x100) as u8),
        n @ 0x121..=0x142 => Some((n - 0x121 + 0x7f) as u8),
        0x143 => Some(0xad),
        _ => None,
    }
}

/// Maps a byte to its character in GPT-2's byte-level alphabet.
pub fn char_of(byte: u8) -> char {
    let n = u32::from(byte);
    let code = match n {
        0x21..=0x7e | 0xa1..=0xac | 0xae..=0xff => n,
        0..=0x20 => n + 0x100,
        0x7f..=0xa0 => n - 0x7f + 0x121,
        _ => 0x143,
    };
    char::from_u32(code).unwrap_or('\u{fffd}')
}
