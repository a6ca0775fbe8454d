//! Length limits of a request, and their errors.
//!
//! Agents and proxies match the wording of these errors to decide between compacting the conversation and asking for
//! fewer tokens, so it follows Anthropic's ("prompt is too long") and OpenAI's ("maximum context length").

use super::error::ApiError;
use super::fields::Fields;

/// The requested completion length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MaxTokens {
    /// An error unless that many tokens fit in the context window.
    Tokens(usize),
    /// Fewer if the context window ends first.
    AtMost(usize),
    /// Not set in the request; each endpoint has its own default.
    Unset,
}

impl MaxTokens {
    /// The same limit, but without an error if the context window ends first.
    pub(super) fn clamped(self) -> Self {
        if let Self::Tokens(tokens) = self { Self::AtMost(tokens) } else { self }
    }

    /// Reads the limit and the field that set it. The precedence is llama-server's and vLLM's. `own` is the field of the request's API.
    pub(super) fn read(fields: &Fields, own: &'static str) -> Result<(&'static str, Self), ApiError> {
        for field in ["n_predict", "max_completion_tokens", own, "max_tokens"] {
            // llama-server clients send -1 for "no limit".
            if fields.i64(field) == Ok(Some(-1)) {
                return Ok((field, Self::AtMost(usize::MAX)));
            }
            if let Some(tokens) = fields.count(field)? {
                return Ok((field, Self::Tokens(tokens)));
            }
        }
        Ok((own, Self::Unset))
    }
}

/// A prompt of `tokens` tokens leaves no room for output in a context of `limit`. `field` holds the prompt.
pub(super) fn prompt_too_long(field: &str, tokens: usize, limit: usize) -> ApiError {
    let message = format!(
        "prompt is too long: {tokens} tokens > {} maximum. This model's maximum context length is {limit} tokens, and \
         at least one must be generated; shorten the prompt",
        limit.saturating_sub(1)
    );
    ApiError::too_long(message, field)
}

/// The prompt fits in a context of `limit`, but the `requested` output, which `field` sets, does not.
pub(super) fn output_too_long(field: &str, prompt: usize, requested: usize, limit: usize) -> ApiError {
    let message = format!(
        "This model's maximum context length is {limit} tokens. However, you requested {} tokens ({prompt} in the \
         messages, {requested} in the completion). Set `{field}` to at most {}",
        prompt.saturating_add(requested),
        limit - prompt
    );
    ApiError::too_long(message, field)
}
