//! Builds a tokenizer from GGUF metadata: byte-level BPE ("gpt2") with the pre-tokenizer named by `tokenizer.ggml.pre`,
//! or SentencePiece BPE ("llama", "gemma4").

use serde_json::{Value, json};

use crate::gguf::{Array, Gguf, token_type};
use distkv_error::model::{ModelError, Result};
use distkv_text::tokenizer::bpe::{self, Merges};
use distkv_text::tokenizer::{Tokenizer, added_token, pre_tokenizer};

const TOKENS: &str = "tokenizer.ggml.tokens";
/// Gemma 4's tokenizer model: SentencePiece with explicit merges instead of scores.
const GEMMA4: &str = "gemma4";

/// Builds the tokenizer. Returns `None` if the file has none.
pub fn read_tokenizer(gguf: &Gguf<'_>) -> Result<Option<Tokenizer>> {
    let Some(model) = gguf.get("tokenizer.ggml.model") else { return Ok(None) };
    let field = |name: &str, problem: String| ModelError::field(gguf.file, name, problem);
    let tokens = array(gguf, TOKENS)?.ok_or_else(|| field(TOKENS, "the key is missing".into()))?;
    let tokens: Vec<&str> = match tokens.strings() {
        Some(strings) => strings.collect(),
        None => return Err(field(TOKENS, "the value is not an array of strings".into())),
    };
    let kinds: Vec<u64> = match array(gguf, "tokenizer.ggml.token_type")? {
        Some(kinds) => kinds.iter().map(|v| v.as_u64().unwrap_or(0)).collect(),
        None => vec![1; tokens.len()],
    };
    if kinds.len() != tokens.len() {
        let problem = format!("the array has {} entries for {} tokens", kinds.len(), tokens.len());
        return Err(field("tokenizer.ggml.token_type", problem));
    }

    let (mut fields, add_bos) = match model.as_str() {
        Some("gpt2") => byte_level(gguf, &tokens)?,
        Some("llama" | GEMMA4) => sentence_piece(gguf, &tokens, &kinds)?,
        _ => {
            let known = format!("\"gpt2\", \"llama\" or \"{GEMMA4}\"");
            let problem = format!("{:?} is not supported; expected {known}", model.as_str().unwrap_or("?"));
            return Err(field("tokenizer.ggml.model", problem));
        }
    };
    let is_gemma4 = model.as_str() == Some(GEMMA4);
    let added = |(text, kind): (&&str, &u64)| {
        // Gemma 4's reasoning and tool call markers are typed as user-defined, but are special tokens.
        let is_marker = is_gemma4 && (text.starts_with("<|") || text.ends_with("|>"));
        match *kind {
            token_type::CONTROL | token_type::UNKNOWN => Some(added_token(text, true)),
            token_type::USER_DEFINED => Some(added_token(text, is_marker)),
            _ => None,
        }
    };
    fields["added_tokens"] = tokens.iter().zip(&kinds).filter_map(added).collect();
    let id = |name: &str| crate::gguf::token_id(gguf, name, tokens.len());
    let bos = id("bos")?;
    let eos = id("eos")?;
    let prefix = bos.filter(|_| flag(gguf, "tokenizer.ggml.add_bos_token").unwrap_or(add_bos));
    let suffix = eos.filter(|_| flag(gguf, "tokenizer.ggml.add_eos_token").unwrap_or(false));
    Tokenizer::from_fields(gguf.file, fields, [prefix, suffix].map(Vec::from_iter), [bos, eos]).map(Some)
}

fn array<'a>(gguf: &Gguf<'a>, name: &str) -> Result<Option<Array<'a>>> {
    let error = || ModelError::field(gguf.file, name, "the value is not an array");
    gguf.get(name).map(|value| value.as_array().ok_or_else(error)).transpose()
}

fn flag(gguf: &Gguf<'_>, name: &str) -> Option<bool> {
    gguf.get(name)?.as_bool()
}

fn merges<'a>(gguf: &Gguf<'a>, tokens: &[&str]) -> Result<Merges<'a>> {
    let error = |problem: String| ModelError::field(gguf.file, "tokenizer.ggml.merges", problem);
    let list = array(gguf, "tokenizer.ggml.merges")?.and_then(|a| a.strings());
    let vocab = bpe::vocab(tokens);
    let mut merges = Vec::new();
    for merge in list.ok_or_else(|| error("the key is missing or not an array of strings".into()))? {
        // Tokens encode spaces as Ġ or ▁, so the first space after the first character is the separator.
        let pair = merge.char_indices().nth(1).and_then(|(from, _)| {
            let at = from + merge[from..].find(' ')?;
            Some([&merge[..at], &merge[at + 1..]])
        });
        let pair = pair.filter(|pair| pair.iter().all(|token| vocab.contains_key(token)));
        merges.push(pair.ok_or_else(|| error(format!("merge {merge:?} is not a pair of tokens")))?);
    }
    Ok(merges)
}

fn byte_level(gguf: &Gguf<'_>, tokens: &[&str]) -> Result<(Value, bool)> {
    // A guess would split text differently than the model was trained.
    let missing = || ModelError::field(gguf.file, "tokenizer.ggml.pre", "it is missing; convert the model again");
    let name = gguf.get("tokenizer.ggml.pre").and_then(|v| v.as_str()).ok_or_else(missing)?;
    let pre = pre_tokenizer(name)
        .ok_or_else(|| ModelError::field(gguf.file, "tokenizer.ggml.pre", format!("\"{name}\" is not supported")))?;
    Ok((bpe::define(bpe::byte_level(pre.splits, pre.ignore_merges), tokens, &merges(gguf, tokens)?), pre.add_bos))
}

fn sentence_piece(gguf: &Gguf<'_>, tokens: &[&str], kinds: &[u64]) -> Result<(Value, bool)> {
    let unknown = crate::gguf::token_id(gguf, "unknown", tokens.len())?;
    let unknown = unknown.map(|id| tokens[id as usize]).or_else(|| {
        let at = kinds.iter().position(|kind| *kind == token_type::UNKNOWN)?;
        Some(tokens[at])
    });
    if let Some(token) = tokens.iter().find(|token| token.len() > bpe::MAX_TOKEN_BYTES) {
        return Err(ModelError::field(gguf.file, TOKENS, format!("a token is too long ({} bytes)", token.len())));
    }
    let merges = match gguf.get("tokenizer.ggml.model").and_then(|model| model.as_str()) {
        Some(GEMMA4) => merges(gguf, tokens)?,
        _ => {
            let scores = scores(gguf, tokens.len())?;
            let score =
                |id: usize| (!matches!(kinds[id], token_type::CONTROL | token_type::UNKNOWN)).then(|| scores[id]);
            bpe::merges_by_score(tokens, &bpe::vocab(tokens), score)
        }
    };
    let replace = |old: &str, new: &str| json!({"type": "Replace", "pattern": {"String": old}, "content": new});
    let mut normalizers = vec![replace(" ", "▁")];
    let mut decoders = vec![replace("▁", " "), json!({"type": "ByteFallback"}), json!({"type": "Fuse"})];
    if flag(gguf, "tokenizer.ggml.add_space_prefix").unwrap_or(true) {
        normalizers.insert(0, json!({"type": "Prepend", "prepend": "▁"}));
        decoders.push(json!({"type": "Strip", "content": " ", "start": 1, "stop": 0}));
    }
    let has_bytes = tokens.contains(&"<0x80>");
    let fields = json!({
        "normalizer": {"type": "Sequence", "normalizers": normalizers},
        "decoder": {"type": "Sequence", "decoders": decoders},
        "model": {"byte_level": false, "byte_fallback": has_bytes, "fuse_unk": true, "unk_token": unknown}
    });
    Ok((bpe::define(fields, tokens, &merges), true))
}

fn scores(gguf: &Gguf<'_>, tokens: usize) -> Result<Vec<f64>> {
    let error = |problem: String| ModelError::field(gguf.file, "tokenizer.ggml.scores", problem);
    let scores = array(gguf, "tokenizer.ggml.scores")?.ok_or_else(|| error("the key is missing".into()))?;
    let scores: Vec<f64> = scores.iter().map_while(|v| v.as_f64().filter(|x| !x.is_nan())).collect();
    if scores.len() == tokens {
        Ok(scores)
    } else {
        Err(error(format!("found {} scores for {tokens} tokens", scores.len())))
    }
}
