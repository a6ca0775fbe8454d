//! The tokenizer, built from `tokenizer.json`, `tiktoken.model` or a [list of tokens](bpe).

pub mod bpe;
mod cache;
mod definition;
mod encoder;
mod gate;
mod pair;
mod patterns;
mod pieces;
mod special;
mod stream;
mod tiktoken;
mod vocabulary;

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use distkv_error::model::{ModelError, Result};
use distkv_support::json::{read_json, show};

use definition::Definition;
use encoder::{Encoder, Pipeline};
use special::{EscapingTokenizer, SpecialTokens};
use vocabulary::{ByteMapping, Vocabulary};

pub use definition::added_token;
pub use encoder::Purpose;
pub use pair::Joined;
pub use patterns::{PreTokenizer, pre_tokenizer};
pub use special::{Escaper, MARK};
pub use stream::DecodeStream;
pub use vocabulary::char_of;

/// The first of these that exists is the tokenizer.
pub const TOKENIZER_FILES: [&str; 3] = ["tokenizer.json", "tiktoken.model", "tekken.json"];

/// A model's tokenizer. Cheap to clone, usable from any thread.
#[derive(Clone)]
pub struct Tokenizer {
    shared: Arc<Shared>,
}

struct Shared {
    /// The [`Definition`], from which variants and copies are built.
    json: String,
    plain: Pipeline,
    encoder: Encoder,
    specials: SpecialTokens,
    /// Built the first time that a message contains a special token string.
    escaping: OnceLock<Result<EscapingTokenizer>>,
    vocabulary: Vocabulary,
    added_ids: HashMap<String, u32>,
    vocab_size: usize,
    /// The tokens that `add_special` puts before and after a text.
    affixes: [Vec<u32>; 2],
    bos: Option<u32>,
    eos: Option<u32>,
}

/// A tokenizer as data for another process. Tokenizers from equal files have equal data.
#[derive(Serialize, Deserialize)]
pub struct TokenizerData {
    /// In the format of `tokenizer.json`.
    json: String,
    affixes: [Vec<u32>; 2],
    bos: Option<u32>,
    eos: Option<u32>,
}

impl Tokenizer {
    /// Reads `tokenizer.json` or `tiktoken.model` in `dir`, and the BOS and EOS tokens from `tokenizer_config.json`.
    /// Returns `None` if there is neither.
    pub fn open(dir: &Path) -> Result<Option<Self>> {
        let [path, tiktoken, tekken] = TOKENIZER_FILES.map(|name| dir.join(name));
        let config = || read_json(&dir.join("tokenizer_config.json"));
        match distkv_support::text_file::read(&path) {
            Ok(text) => Self::from_json(&path.display().to_string(), text.as_bytes(), config()?.as_ref()).map(Some),
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(ModelError::io(&path, e)),
            Err(_) if tiktoken.exists() => {
                let config = config()?.unwrap_or_default();
                let definition = Definition::new(tiktoken::define(&tiktoken, &config)?);
                Ok(Some(Self::new(&tiktoken.display().to_string(), definition)?.with_config(Some(&config))))
            }
            Err(_) if tekken.exists() => {
                let problem = "the model's only tokenizer is Mistral's tekken.json, which is not supported; use a \
                               repository of this model that has a tokenizer.json, or a GGUF file";
                Err(ModelError::path(dir, problem))
            }
            Err(_) => Ok(None),
        }
    }

    /// Builds a tokenizer from the contents of `tokenizer.json` and `tokenizer_config.json`. `file` is used in error
    /// messages.
    pub fn from_json(file: &str, text: &[u8], config: Option<&Value>) -> Result<Self> {
        Ok(Self::new(file, Definition::parse(text, |_| {}))?.with_config(config))
    }

    fn with_config(self, config: Option<&Value>) -> Self {
        let [bos, eos] = ["bos_token", "eos_token"].map(|name| self.token_id(special_text(config?, name)?));
        self.with(|shared| (shared.bos, shared.eos) = (bos, eos))
    }

    fn with(mut self, change: impl FnOnce(&mut Shared)) -> Self {
        change(Arc::get_mut(&mut self.shared).expect("the tokenizer is new"));
        self
    }

    pub fn export(&self) -> TokenizerData {
        let Shared { json, affixes, bos, eos, .. } = &*self.shared;
        TokenizerData { json: json.clone(), affixes: affixes.clone(), bos: *bos, eos: *eos }
    }

    pub fn import(TokenizerData { json, affixes, bos, eos }: TokenizerData) -> Result<Self> {
        let tokenizer = Self::from_json("an exported tokenizer", json.as_bytes(), None)?;
        Ok(tokenizer.with(|shared| (shared.affixes, shared.bos, shared.eos) = (affixes, bos, eos)))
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

    /// Builds a tokenizer from the `fields` that [`bpe::define`] returns. `add_special` puts the `affixes` around a text.
    pub fn from_fields(
        file: &str,
        fields: Value,
        affixes: [Vec<u32>; 2],
        [bos, eos]: [Option<u32>; 2],
    ) -> Result<Self> {
        let tokenizer = Self::new(file, Definition::new(fields))?;
        Ok(tokenizer.with(|shared| (shared.affixes, shared.bos, shared.eos) = (affixes, bos, eos)))
    }

    fn new(file: &str, definition: tokenizers::Result<Definition>) -> Result<Self> {
        let invalid = |error| ModelError::file(file, format!("cannot parse the tokenizer: {error}"));
        let definition = definition.map_err(invalid)?;
        let plain = Pipeline::new(&definition, false).map_err(invalid)?;
        let Definition { json, fields } = definition;
        let mapping = ByteMapping::from_decoder(&fields["decoder"]).ok_or_else(|| {
            let problem = format!("{} is not supported", show(&fields["decoder"]));
            ModelError::field(file, "decoder", problem)
        })?;
        let added = plain.inner.get_added_vocabulary().get_added_tokens_decoder();
        let added_ids: HashMap<String, u32> = added.map(|(id, token)| (token.content, id)).collect();
        let tokens = definition::vocabulary(&fields).map(|(token, id)| (token, id as usize));
        let tokens = tokens.chain(added_ids.iter().map(|(token, id)| (token.as_str(), *id as usize)));
        let in_model = definition::vocabulary(&fields).filter(|(token, _)| !added_ids.contains_key(*token));
        let single = plain.inner.get_post_processor().single();
        let shared = Shared {
            json,
            encoder: Encoder::new(std::thread::available_parallelism().map_or(1, usize::from)),
            specials: SpecialTokens::new(&plain.inner)?,
            escaping: OnceLock::new(),
            vocabulary: Vocabulary::new(mapping, tokens),
            vocab_size: in_model.count() + added_ids.len(),
            added_ids,
            affixes: [&single.prefix, &single.suffix].map(|run| run.iter().map(|(token, _)| token.id()).collect()),
            bos: None,
            eos: None,
            plain,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Encodes `text`, parsing any special token strings in it. `add_special` also adds the special tokens that the
    /// model expects around a text, such as BOS.
    pub fn encode(&self, text: &str, add_special: bool) -> Result<Vec<u32>> {
        self.encode_for(Purpose::Local, text, add_special)
    }

    /// Like [`encode`](Self::encode), within the limits of `purpose`.
    pub fn encode_for(&self, purpose: Purpose, text: &str, add_special: bool) -> Result<Vec<u32>> {
        let Shared { plain, encoder, .. } = &*self.shared;
        Ok(self.with_affixes(encoder.encode(plain, text, purpose)?, add_special))
    }

    /// Like [`encode_for`](Self::encode_for), but special token strings preceded by [`MARK`] are encoded as plain text.
    pub fn encode_marked(&self, purpose: Purpose, text: &str, add_special: bool) -> Result<Vec<u32>> {
        let Shared { json, plain, specials, escaping, encoder, .. } = &*self.shared;
        let escaping = escaping.get_or_init(|| EscapingTokenizer::new(json, &plain.inner));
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
        let skip = match self.shared.vocabulary.mapping {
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
        String::from_utf8_lossy(self.shared.vocabulary.bytes(id)).into_owned()
    }

    /// Returns the bytes of one token, including special tokens. They may be an incomplete UTF-8 character, and are
    /// empty for an id outside the vocabulary.
    pub fn token_bytes(&self, id: u32) -> Vec<u8> {
        self.shared.vocabulary.bytes(id).to_vec()
    }

    /// The string of each token, as [`token_id`](Self::token_id) takes it.
    pub fn token_strings(&self) -> Vec<Option<String>> {
        let mut strings =
            Vec::from_iter((0..self.vocab_size() as u32).map(|id| self.shared.plain.inner.id_to_token(id)));
        for (string, id) in &self.shared.added_ids {
            strings.get_mut(*id as usize).into_iter().for_each(|it| *it = Some(string.clone()));
        }
        strings
    }

    /// Looks up a token by its string, e.g. `<|im_end|>`.
    pub fn token_id(&self, token: &str) -> Option<u32> {
        self.shared.added_ids.get(token).copied().or_else(|| self.shared.plain.inner.token_to_id(token))
    }

    /// Vocabulary size, including special tokens.
    pub fn vocab_size(&self) -> usize {
        self.shared.vocab_size
    }

    pub fn bos(&self) -> Option<u32> {
        self.shared.bos
    }

    pub fn eos(&self) -> Option<u32> {
        self.shared.eos
    }

    fn append_bytes(&self, id: u32, skip_special: bool, bytes: &mut Vec<u8>) {
        if !(skip_special && self.is_special(id)) {
            bytes.extend_from_slice(self.shared.vocabulary.bytes(id));
        }
    }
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
