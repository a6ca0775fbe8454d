//! Parts of the BPE tokenizers that are not read from a `tokenizer.json`.

use tokenizers::decoders::byte_level::ByteLevel;
use tokenizers::models::bpe::{BPE, Vocab};
use tokenizers::pre_tokenizers::PreTokenizerWrapper;
use tokenizers::pre_tokenizers::sequence::Sequence;
use tokenizers::pre_tokenizers::split::{Split, SplitPattern};
use tokenizers::{SplitDelimiterBehavior, Tokenizer as Inner};

use crate::error::{ModelError, Result};

/// Sanity limit on the tokens of [`merges_by_score`], whose time is quadratic in their length.
pub(super) const MAX_TOKEN_BYTES: usize = 1024;

pub(super) fn vocab(tokens: &[&str]) -> Vocab {
    tokens.iter().enumerate().map(|(id, text)| ((*text).to_owned(), id as u32)).collect()
}

/// A byte-level tokenizer. Each of `patterns` splits the pieces that the previous one produced.
pub(super) fn byte_level(model: BPE, patterns: &[&str]) -> Result<Inner> {
    let mut steps: Vec<PreTokenizerWrapper> = Vec::new();
    for pattern in patterns {
        let split = Split::new(SplitPattern::Regex((*pattern).to_owned()), SplitDelimiterBehavior::Isolated, false);
        steps.push(split.map_err(|e| ModelError::Tokenizer(format!("cannot build the pre-tokenizer: {e}")))?.into());
    }
    steps.push(ByteLevel::new(false, false, false).into());
    let mut inner = Inner::new(model);
    inner.with_pre_tokenizer(Some(Sequence::new(steps)));
    inner.with_decoder(Some(ByteLevel::new(false, false, false)));
    Ok(inner)
}

/// SentencePiece and tiktoken merge the adjacent pair whose result has the best score, so this lists every pair that
/// forms a token, ordered by that token's score. No merge produces a token without a score.
pub(super) fn merges_by_score(
    tokens: &[&str],
    vocab: &Vocab,
    score: impl Fn(usize) -> Option<f64>,
) -> Vec<(String, String)> {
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
    let text = |id: u32| tokens[id as usize].to_owned();
    joins.into_iter().map(|(_, (_, left, right))| (text(left), text(right))).collect()
}
