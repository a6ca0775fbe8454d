//! The request fields that forbid or force tokens: `allowed_token_ids`, `bad_words` and the budget of the reasoning.

use distkv_model::sampler::{MAX_RULE_TOKENS, ReasoningBudget, TokenRules};
use distkv_node::TextModel;
use distkv_node::model::Model;
use distkv_text::parser::{ParserConfig, ReasoningMode, has_channels};

use super::error::ApiError;
use super::fields::{Fields, token_ids, type_error};
use crate::error::tokenize_error;

/// vLLM's name, and llama-server's.
const BUDGET_FIELDS: [&str; 3] = ["thinking_token_budget", "thinking_budget_tokens", "reasoning_budget_tokens"];
/// Of all bad words, each with a space. A word has two spellings, so this leaves room for the reasoning's markers.
const MAX_WORD_BYTES: usize = MAX_RULE_TOKENS / 4;
/// The end of a prompt that tells whether it has opened the reasoning.
const ENDING_TOKENS: usize = 16;

/// The rules that do not depend on the prompt. They must always leave a token, also while some are `suppressed`.
pub(super) fn read(fields: &Fields, model: &Model, suppressed: &[u32]) -> Result<TokenRules, ApiError> {
    let banned = bad_words(fields, &*model.text)?;
    let Some(ids) = fields.array("allowed_token_ids")?.filter(|ids| !ids.is_empty()) else {
        return Ok(TokenRules { banned, ..Default::default() });
    };
    let mut allowed = vec![0; model.vocab.div_ceil(32)];
    for id in token_ids("allowed_token_ids", ids, model.vocab)? {
        allowed[id as usize / 32] |= 1 << (id % 32);
    }
    let mut left = allowed.clone();
    for id in banned.iter().filter_map(|word| word.last()).chain(suppressed).copied() {
        left.get_mut(id as usize / 32).into_iter().for_each(|bits| *bits &= !(1 << (id % 32)));
    }
    if left.iter().all(|bits| *bits == 0) {
        let message =
            "`allowed_token_ids` needs a token that ends no bad word, and that `min_tokens` does not suppress";
        return Err(ApiError::field("allowed_token_ids", message));
    }
    Ok(TokenRules { allowed: Some(allowed), banned, reasoning: None })
}

/// As in vLLM, a word is also banned after a space, if that only changes its tokens and adds none.
fn bad_words(fields: &Fields, text: &dyn TextModel) -> Result<Vec<Vec<u32>>, ApiError> {
    const FIELD: &str = "bad_words";
    let mut banned = Vec::new();
    let mut bytes = 0;
    for word in fields.array(FIELD)?.into_iter().flatten() {
        let word = word.as_str().ok_or_else(|| type_error(FIELD, "an array of strings", word))?.trim_start();
        bytes += word.len() + 1;
        if bytes > MAX_WORD_BYTES {
            return Err(ApiError::field(FIELD, format!("`{FIELD}` may have at most {MAX_WORD_BYTES} bytes in all")));
        }
        let encode = |word: &str| text.encode(word, false).map_err(|error| tokenize_error(FIELD, &error));
        let plain = encode(word)?;
        let spaced = encode(&format!(" {word}"))?;
        if plain.is_empty() {
            return Err(ApiError::field(FIELD, format!("`{FIELD}` must not contain an empty or blank string")));
        }
        banned.extend((spaced.len() == plain.len() && spaced[0] != plain[0]).then_some(spaced));
        banned.push(plain);
    }
    Ok(banned)
}

/// The most tokens of reasoning. A negative number means no limit.
pub(super) fn budget(fields: &Fields) -> Result<Option<usize>, ApiError> {
    let given = BUDGET_FIELDS.into_iter().find_map(|field| fields.i64(field).transpose()).transpose()?;
    Ok(given.and_then(|tokens| usize::try_from(tokens).ok()))
}

/// The format of the output that follows a prompt which the client has rendered itself.
pub(super) fn format_after(prompt: &[u32], text: &dyn TextModel) -> anyhow::Result<ParserConfig> {
    let template = text.template().unwrap_or_default();
    let ending = text.decode(&prompt[prompt.len().saturating_sub(ENDING_TOKENS)..], false)?;
    let reasoning_mode = text.parsers().reasoning_mode(template, &ending, "");
    let call_format = Some(text.parsers().call_format(template));
    Ok(ParserConfig { reasoning_mode, call_format, channels: has_channels(template), ..ParserConfig::default() })
}

/// `None` if an output of this `format` has no reasoning.
pub(super) fn reasoning(
    tokens: usize,
    format: &ParserConfig,
    text: &dyn TextModel,
) -> anyhow::Result<Option<ReasoningBudget>> {
    let (Some(end), (start, label)) = (format.reasoning_end(), format.reasoning_start()) else { return Ok(None) };
    let encode = |marker: &str| text.encode(marker, false);
    // A marker of several tokens can share its first and its last one with the text around it.
    let spellings = |marker: &str| ["", "\n", "\n\n"].map(|after| encode(&format!("{marker}{after}")));
    let mut budget = ReasoningBudget { forced: encode(end)?, tokens, ..ReasoningBudget::default() };
    if format.channels || matches!(format.reasoning_mode, ReasoningMode::Optional(_)) {
        let starts = ["", "\n"].into_iter().flat_map(|before| spellings(&format!("{before}{start}")));
        budget.starts = starts.collect::<anyhow::Result<_>>()?;
        budget.tokens = tokens.saturating_add(encode(label)?.len());
    }
    // A call may begin before the reasoning is closed, and must not be interrupted.
    let call = format.call_format.filter(|_| !format.channels).map(|format| format.opening());
    for marker in [end].into_iter().chain(call).filter(|marker| marker.len() > 2) {
        let shared = usize::from(encode(marker)?.len() > 2);
        for spelling in spellings(marker) {
            budget.ends.push(spelling?.split_off(shared));
        }
    }
    Ok(Some(budget))
}
