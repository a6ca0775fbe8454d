//! The tokenizer, built from `tokenizer.json`, `tiktoken.model` or GGUF metadata.

mod bpe;
mod cache;
mod encoder;
mod gate;
mod gguf;
mod pair;
mod patterns;
mod pieces;
mod special;
mod stream;
mod tiktoken;

use std::path::Path;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokenizers::{Encoding, Token, Tokenizer as Inner};

use crate::error::{ModelError, Result};
use crate::gguf::Gguf;
use crate::load::{TOKENIZER_FILES, read_json};

use encoder::Encoder;
use pieces::Splitter;
use special::{EscapingTokenizer, SpecialTokens};

pub use encoder::Purpose;
pub use pair::Joined;
pub use special::{Escaper, MARK};
pub use stream::DecodeStream;

/// A model's tokenizer. Cheap to clone, usable from any thread.
#[derive(Clone)]
pub struct Tokenizer {
    shared: Arc<Shared>,
}

struct Shared {
    inner: Inner,
    splitter: Splitter,
    encoder: Encoder,
    specials: SpecialTokens,
    /// Built the first time that a message contains a special token string.
    escaping: OnceLock<Result<EscapingTokenizer>>,
    mapping: ByteMapping,
    /// The tokens that `add_special` puts before and after a text.
    affixes: [Vec<u32>; 2],
    bos: Option<u32>,
    eos: Option<u32>,
}

/// A tokenizer as data for another process. Equal tokenizers have equal data.
#[derive(Serialize, Deserialize)]
pub struct TokenizerData {
    /// In the format of `tokenizer.json`.
    json: String,
    affixes: [Vec<u32>; 2],
    bos: Option<u32>,
    eos: Option<u32>,
}

/// How token strings map to bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ByteMapping {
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

impl Tokenizer {
    /// Reads `tokenizer.json` or `tiktoken.model` in `dir`, and the BOS and EOS tokens from `tokenizer_config.json`.
    /// Returns `None` if there is neither.
    pub fn open(dir: &Path) -> Result<Option<Self>> {
        let [path, tiktoken] = TOKENIZER_FILES.map(|name| dir.join(name));
        let config = || read_json(&dir.join("tokenizer_config.json"));
        match distkv_support::text_file::read(&path) {
            Ok(text) => Self::from_json(&path.display().to_string(), text.as_bytes(), config()?.as_ref()).map(Some),
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(ModelError::io(&path, e)),
            Err(_) if tiktoken.exists() => {
                let config = config()?.unwrap_or_default();
                let inner = tiktoken::build(&tiktoken, &config)?;
                Self::with_config(&tiktoken.display().to_string(), inner, Some(&config)).map(Some)
            }
            Err(_) => Ok(None),
        }
    }

    /// Builds a tokenizer from the contents of `tokenizer.json` and `tokenizer_config.json`. `file` is used in error
    /// messages.
    pub fn from_json(file: &str, text: &[u8], config: Option<&Value>) -> Result<Self> {
        // The library panics if some sections, such as `decoder`, are malformed.
        let parsed =
            std::panic::catch_unwind(|| Inner::from_bytes(text)).unwrap_or_else(|_| Err("it is malformed".into()));
        let inner = parsed.map_err(|e| ModelError::file(file, format!("cannot parse the tokenizer: {e}")))?;
        Self::with_config(file, inner, config)
    }

    fn with_config(file: &str, inner: Inner, config: Option<&Value>) -> Result<Self> {
        let id = |name: &str| special_text(config?, name).and_then(|token| inner.token_to_id(token));
        let (bos, eos) = (id("bos_token"), id("eos_token"));
        Self::new(file, inner, None, None, bos, eos)
    }

    pub fn export(&self) -> Result<TokenizerData> {
        let Shared { inner, affixes, bos, eos, .. } = &*self.shared;
        let json = inner.to_string(false).map_err(|error| ModelError::Tokenizer(error.to_string()))?;
        Ok(TokenizerData { json, affixes: affixes.clone(), bos: *bos, eos: *eos })
    }

    pub fn import(TokenizerData { json, affixes, bos, eos }: TokenizerData) -> Result<Self> {
        let mut tokenizer = Self::from_json("an exported tokenizer", json.as_bytes(), None)?;
        let shared = Arc::get_mut(&mut tokenizer.shared).expect("the tokenizer is new");
        (shared.affixes, shared.bos, shared.eos) = (affixes, bos, eos);
        Ok(tokenizer)
    }

    /// Equal for tokenizers whose first `vocab` token IDs have the same meaning, however they split a text.
    pub fn hash_vocabulary(&self, vocab: usize) -> [u8; 32] {
        let mut bytes = Vec::new();
        for id in 0..vocab as u32 {
            self.append_bytes(id, false, &mut bytes);
            bytes.extend((bytes.len() as u32).to_le_bytes());
        }
        blake3::derive_key("distkv vocabulary v1", &bytes)
    }

    /// The memory of the recently encoded pieces.
    pub fn cache_bytes(&self) -> usize {
        self.shared.encoder.cache_bytes()
    }

    /// Builds a tokenizer from GGUF metadata. Returns `None` if the file has no tokenizer.
    pub fn from_gguf(gguf: &Gguf<'_>) -> Result<Option<Self>> {
        gguf::build(gguf)
    }

    fn new(
        file: &str,
        mut inner: Inner,
        prefix: Option<u32>,
        suffix: Option<u32>,
        bos: Option<u32>,
        eos: Option<u32>,
    ) -> Result<Self> {
        // The engine enforces length limits, so disable padding and truncation.
        inner.with_padding(None);
        inner.with_truncation(None).map_err(|e| ModelError::Tokenizer(e.to_string()))?;
        let decoder = serde_json::to_value(inner.get_decoder())
            .map_err(|e| ModelError::file(file, format!("cannot read the decoder: {e}")))?;
        let mapping = ByteMapping::from_decoder(&decoder).ok_or_else(|| {
            let problem = format!("{} is not supported", crate::fields::show(&decoder));
            ModelError::field(file, "decoder", problem)
        })?;
        let (specials, escaping) = (SpecialTokens::new(&inner)?, OnceLock::new());
        let (splitter, encoder) = (Splitter::new(&inner)?, Encoder::new());
        let [mut before, mut after] = post_processor_tokens(&inner)
            .map_err(|problem| ModelError::field(file, "post_processor", problem.to_string()))?;
        before.extend(prefix);
        after.extend(suffix);
        let shared =
            Shared { inner, splitter, encoder, specials, escaping, mapping, affixes: [before, after], bos, eos };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Encodes `text`, parsing any special token strings in it. `add_special` also adds the special tokens that the
    /// model expects around a text, such as BOS.
    pub fn encode(&self, text: &str, add_special: bool) -> Result<Vec<u32>> {
        self.encode_for(Purpose::Local, text, add_special)
    }

    /// Like [`encode`](Self::encode), within the limits of `purpose`.
    pub fn encode_for(&self, purpose: Purpose, text: &str, add_special: bool) -> Result<Vec<u32>> {
        let Shared { inner, splitter, encoder, .. } = &*self.shared;
        Ok(self.with_affixes(encoder.encode(inner, splitter, text, purpose)?, add_special))
    }

    /// Like [`encode_for`](Self::encode_for), but special token strings preceded by [`MARK`] are encoded as plain text.
    pub fn encode_marked(&self, purpose: Purpose, text: &str, add_special: bool) -> Result<Vec<u32>> {
        let Shared { inner, specials, escaping, encoder, .. } = &*self.shared;
        let escaping = escaping.get_or_init(|| EscapingTokenizer::new(inner));
        let escaping = escaping.as_ref().map_err(|error| ModelError::Tokenizer(error.to_string()))?;
        Ok(self.with_affixes(escaping.encode(specials, encoder, text, purpose)?, add_special))
    }

    fn with_affixes(&self, mut ids: Vec<u32>, add_special: bool) -> Vec<u32> {
        if add_special {
            let [before, after] = &self.shared.affixes;
            ids.splice(..0, before.iter().copied());
            ids.extend(after);
        }
        ids
    }

    /// Marks texts for [`encode_marked`](Self::encode_marked). `separators` are the texts that the chat template writes
    /// between messages.
    pub fn escaper(&self, separators: &[String]) -> Escaper<'_> {
        self.shared.specials.escaper(separators)
    }

    /// Returns true for special tokens, which are omitted from output text.
    pub fn is_special(&self, id: u32) -> bool {
        self.shared.specials.contains(id)
    }

    /// Decodes `ids` as the start of a text. Invalid UTF-8 becomes U+FFFD; ids outside the vocabulary are skipped.
    pub fn decode(&self, ids: &[u32], skip_special: bool) -> Result<String> {
        let mut bytes = Vec::new();
        for id in ids {
            self.append_bytes(*id, skip_special, &mut bytes);
        }
        let skip = match self.shared.mapping {
            ByteMapping::ByteLevel => 0,
            ByteMapping::WordPiece => usize::from(bytes.first() == Some(&b' ')),
            ByteMapping::SentencePiece { strip } => bytes.iter().take(strip).take_while(|b| **b == b' ').count(),
        };
        Ok(String::from_utf8_lossy(&bytes[skip..]).into_owned())
    }

    /// Returns an incremental decoder that skips special tokens. It decodes a continuation, so it keeps a leading
    /// space.
    pub fn stream(&self) -> DecodeStream {
        DecodeStream::new(self.clone(), true)
    }

    /// Like [`stream`](Self::stream), but includes special tokens in the text.
    pub fn stream_with_special(&self) -> DecodeStream {
        DecodeStream::new(self.clone(), false)
    }

    /// Returns the text of one token, including special tokens.
    pub fn token_text(&self, id: u32) -> String {
        String::from_utf8_lossy(&self.token_bytes(id)).into_owned()
    }

    /// Returns the bytes of one token, including special tokens. They may be an incomplete UTF-8 character, and are
    /// empty for an id outside the vocabulary.
    pub fn token_bytes(&self, id: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.append_bytes(id, false, &mut bytes);
        bytes
    }

    /// Looks up a token by its string, e.g. `<|im_end|>`.
    pub fn token_id(&self, token: &str) -> Option<u32> {
        self.shared.inner.token_to_id(token)
    }

    /// Vocabulary size, including special tokens.
    pub fn vocab_size(&self) -> usize {
        self.shared.inner.get_vocab_size(true)
    }

    pub fn bos(&self) -> Option<u32> {
        self.shared.bos
    }

    pub fn eos(&self) -> Option<u32> {
        self.shared.eos
    }

    fn append_bytes(&self, id: u32, skip_special: bool, bytes: &mut Vec<u8>) {
        let added = self.shared.inner.get_added_vocabulary();
        let Some(token) = added.simple_id_to_token(id).or_else(|| self.shared.inner.id_to_token(id)) else { return };
        if skip_special && added.is_special_token(&token) {
            return;
        }
        self.shared.mapping.append_bytes(&token, bytes);
    }
}

impl ByteMapping {
    /// Recognizes the `decoder` of `tokenizer.json`. Returns `None` if it is not supported.
    fn from_decoder(decoder: &Value) -> Option<Self> {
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

/// The tokens that the post-processor puts before and after a text, such as BOS.
fn post_processor_tokens(inner: &Inner) -> tokenizers::Result<[Vec<u32>; 2]> {
    const TEXT: u32 = u32::MAX;
    let text = Encoding::from_tokens(vec![Token::new(TEXT, "a".into(), (0, 1))], 0);
    let processed = inner.post_process(text, None, true)?;
    let parts: Vec<Vec<u32>> = processed.get_ids().split(|id| *id == TEXT).map(<[u32]>::to_vec).collect();
    parts.try_into().map_err(|_| "the template must contain the text exactly once".into())
}

/// Parses a SentencePiece byte-fallback token such as `<0xAB>`.
fn byte_piece(token: &str) -> Option<u8> {
    let hex = token.strip_prefix("<0x")?.strip_suffix('>')?;
    (hex.len() == 2).then(|| u8::from_str_radix(hex, 16).ok()).flatten()
}

/// Maps a character of GPT-2's byte-level alphabet to its byte. Printable Latin-1 maps to itself; the other 68 bytes
/// start at U+0100.
fn byte_of(c: char) -> Option<u8> {
    match u32::from(c) {
        n @ (0x21..=0x7e | 0xa1..=0xac | 0xae..=0xff) => Some(n as u8),
        n @ 0x100..=0x120 => Some((n - 0x100) as u8),
        n @ 0x121..=0x142 => Some((n - 0x121 + 0x7f) as u8),
        0x143 => Some(0xad),
        _ => None,
    }
}

/// Maps a byte to its character in GPT-2's byte-level alphabet.
pub(crate) fn char_of(byte: u8) -> char {
    let n = u32::from(byte);
    let code = match n {
        0x21..=0x7e | 0xa1..=0xac | 0xae..=0xff => n,
        0..=0x20 => n + 0x100,
        0x7f..=0xa0 => n - 0x7f + 0x121,
        _ => 0x143,
    };
    char::from_u32(code).unwrap_or('\u{fffd}')
}

/// Reads a special token such as `bos_token` from `tokenizer_config.json`: a string, or an object with `content`.
pub(crate) fn special_text<'a>(config: &'a Value, name: &str) -> Option<&'a str> {
    let token = config.get(name)?;
    token.as_str().or_else(|| token.get("content")?.as_str())
}

#[cfg(test)]
mod piece_tests;
#[cfg(test)]
mod tests;
