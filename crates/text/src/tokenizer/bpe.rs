//! Parts of the [definitions](super::definition) of BPE tokenizers that are not read from a `tokenizer.json`.

use std::collections::HashMap;

use serde_json::{Map, Value, json};

/// Sanity limit on the tokens of [`merges_by_score`], whose time is quadratic in their length.
pub const MAX_TOKEN_BYTES: usize = 1024;

pub type Vocab<'a> = HashMap<&'a str, u32>;
/// Highest priority first.
pub type Merges<'a> = Vec<[&'a str; 2]>;

/// A token that is listed twice gets its last id.
pub fn vocab<'a>(tokens: &[&'a str]) -> Vocab<'a> {
    tokens.iter().copied().zip(0..).collect()
}

/// Adds the vocabulary and the merges to the `model` of `fields`.
pub fn define(mut fields: Value, tokens: &[&str], merges: &Merges<'_>) -> Value {
    let vocab: Map<_, _> = tokens.iter().enumerate().map(|(id, token)| ((*token).into(), id.into())).collect();
    fields["version"] = "2.0".into();
    fields["model"]["type"] = "BPE".into();
    fields["model"]["vocab"] = vocab.into();
    fields["model"]["merges"] = json!(merges);
    fields
}

/// The `fields` of a byte-level tokenizer. Each of `patterns` splits the pieces that the previous one produced.
pub fn byte_level(patterns: &[&str], ignore_merges: bool) -> Value {
    let split = |pattern| json!({"type": "Split", "pattern": {"Regex": {"pattern": pattern, "syntax": "fancy_regex"}}});
    json!({
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": Vec::from_iter(patterns.iter().map(split))},
        "decoder": {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false},
        "model": {"byte_level": true, "ignore_merges": ignore_merges}
    })
}

/// SentencePiece and tiktoken merge the adjacent pair whose result has the best score, so this lists every pair that
/// forms a token, ordered by that token's score. No merge produces a token without a score.
pub fn merges_by_score<'a>(tokens: &[&'a str], vocab: &Vocab<'_>, score: impl Fn(usize) -> Option<f64>) -> Merges<'a> {
    let mut joins: Vec<(f64, (usize, u32, u32))> = Vec::new();
    for (id, token) in tokens.iter().enumerate() {
        let Some(score) = score(id) else { continue };
        for (at, _) in token.char_indices().skip(1) {
            let (left, right) = token.split_at(at);
            if let (Some(left), Some(right)) = (vocab.get(left), vocab.get(right)) {
                joins.push((score, (id, *left, *right)));
            }
        }
    }
    joins.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    joins.into_iter().map(|(_, (_, left, right))| [left, right].map(|id| tokens[id as usize])).collect()
}
