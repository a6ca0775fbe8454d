//! Builds Kimi's tokenizer from `tiktoken.model`, which has one line per token: its bytes in base64, and its rank.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::definition::added_token;
use super::{bpe, char_of, patterns};
use distkv_error::model::{ModelError, Result};

/// The file has no pre-tokenizer pattern: that is in the model's Python code, which `auto_map` names.
const CLASSES: [&str; 2] = ["tokenization_kimi.TikTokenTokenizer", "tokenization_moonshot.TikTokenTokenizer"];
/// Token IDs after the file's tokens. `added_tokens_decoder` names some of them.
const RESERVED: usize = 256;

/// `config` is `tokenizer_config.json`.
pub(super) fn define(path: &Path, config: &Value) -> Result<Value> {
    let error = |problem: String| ModelError::path(path, problem);
    let class = config["auto_map"]["AutoTokenizer"][0].as_str().unwrap_or_default();
    if !CLASSES.iter().any(|known| class.ends_with(known)) {
        let problem =
            format!("the tokenizer class {class:?} is not supported; expected {}, or a tokenizer.json", CLASSES[0]);
        return Err(error(problem));
    }
    let mut tokens = Vec::new();
    for line in
        distkv_support::text_file::read(path).map_err(|e| ModelError::io(path, e))?.lines().filter(|l| !l.is_empty())
    {
        let token = line.split_once(' ').filter(|(_, rank)| rank.parse() == Ok(tokens.len()));
        let bytes = token
            .and_then(|(token, _)| STANDARD.decode(token).ok())
            .filter(|bytes| bytes.len() <= bpe::MAX_TOKEN_BYTES);
        let bytes = bytes.ok_or_else(|| error(format!("expected a base64 token of rank {}", tokens.len())))?;
        tokens.push(bytes.into_iter().map(char_of).collect::<String>());
    }
    let ranked = tokens.len();
    let added = |id: usize| &config["added_tokens_decoder"][id.to_string()];
    let name = |id: usize| added(id)["content"].as_str().map_or_else(|| format!("<|reserved_token_{id}|>"), Into::into);
    tokens.extend((ranked..ranked + RESERVED).map(name));
    let tokens: Vec<&str> = tokens.iter().map(String::as_str).collect();
    let vocab = bpe::vocab(&tokens);
    if vocab.len() != tokens.len() || !(0..=255).all(|byte| vocab.contains_key(&*char_of(byte).to_string())) {
        return Err(error("a token is listed twice, or a byte has no token".into()));
    }
    let merges = bpe::merges_by_score(&tokens, &vocab, |id| (id < ranked).then_some(-(id as f64)));
    let mut fields = bpe::define(bpe::byte_level(&[patterns::KIMI], true), &tokens, &merges);
    let token = |id: usize| added_token(tokens[id], added(id)["special"] != false);
    fields["added_tokens"] = (ranked..tokens.len()).map(token).collect();
    Ok(fields)
}
