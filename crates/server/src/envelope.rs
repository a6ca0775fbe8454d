//! The fields around `choices` that completions and chat completions have in common.

use distkv_node::model::Model;
use serde::Serialize;

use super::arrival::ResponseOrigin;
use super::formatter::{Events, TokenUsage};
use super::request::GenerationOptions;

/// Which chunks of a stream have a `usage`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamUsage {
    Never,
    /// An extra chunk at the end.
    AtEnd,
    /// Also every other chunk, for its own choice.
    Continuous,
}

pub(super) struct ReplyEnvelope {
    pub id: String,
    created: u64,
    model: String,
    service_tier: &'static str,
    include_usage: StreamUsage,
    /// Of the choice that the next chunk belongs to.
    pub choice_usage: TokenUsage,
}

#[derive(Serialize)]
struct Body<'a, C, R> {
    id: &'a str,
    object: &'static str,
    created: u64,
    model: &'a str,
    service_tier: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    system_fingerprint: Option<&'static str>,
    choices: C,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<Option<UsageFields>>,
    #[serde(flatten)]
    rest: R,
}

#[derive(Serialize)]
struct UsageFields {
    prompt_tokens: usize,
    completion_tokens: usize,
    total_tokens: usize,
    prompt_tokens_details: PromptDetails,
    #[serde(skip_serializing_if = "Option::is_none")]
    completion_tokens_details: Option<CompletionDetails>,
}

#[derive(Serialize)]
struct PromptDetails {
    cached_tokens: usize,
}

#[derive(Serialize)]
struct CompletionDetails {
    reasoning_tokens: usize,
}

impl From<TokenUsage> for UsageFields {
    fn from(TokenUsage { prompt_tokens, completion_tokens, cached_tokens, reasoning_tokens }: TokenUsage) -> Self {
        Self {
            prompt_tokens,
            completion_tokens,
            total_tokens: prompt_tokens + completion_tokens,
            prompt_tokens_details: PromptDetails { cached_tokens },
            completion_tokens_details: (reasoning_tokens > 0).then_some(CompletionDetails { reasoning_tokens }),
        }
    }
}

/// The tier that serves the request, whichever it has asked for.
pub(super) fn service_tier(model: &Model) -> &'static str {
    if model.record.is_background() { "flex" } else { "default" }
}

impl ReplyEnvelope {
    /// The response's ID has `prefix`, e.g. `chatcmpl-…`.
    pub fn new(
        prefix: &str,
        ResponseOrigin { id, created }: ResponseOrigin,
        model: &Model,
        options: &GenerationOptions,
    ) -> Self {
        let id = options.request_id.clone().unwrap_or_else(|| format!("{id:032x}"));
        Self {
            id: format!("{prefix}-{id}"),
            created,
            model: model.name.clone(),
            service_tier: service_tier(model),
            include_usage: options.include_usage,
            choice_usage: TokenUsage::default(),
        }
    }

    fn body<C, R>(
        &self,
        object: &'static str,
        choices: C,
        usage: Option<Option<TokenUsage>>,
        rest: R,
    ) -> Body<'_, C, R> {
        let usage = usage.map(|usage| usage.map(Into::into));
        Body {
            id: &self.id,
            object,
            created: self.created,
            model: &self.model,
            service_tier: self.service_tier,
            system_fingerprint: None,
            choices,
            usage,
            rest,
        }
    }

    /// A whole response, to which `rest` adds its fields.
    pub fn whole(
        &self,
        object: &'static str,
        choices: impl Serialize,
        usage: TokenUsage,
        rest: impl Serialize,
    ) -> impl Serialize {
        let system_fingerprint = Some(concat!("distkv-", env!("CARGO_PKG_VERSION")));
        Body { system_fingerprint, ..self.body(object, choices, Some(Some(usage)), rest) }
    }

    /// Wraps a choice in a stream chunk, to which `rest` adds its fields.
    pub fn chunk(&self, object: &'static str, choice: impl Serialize, rest: impl Serialize) -> impl Serialize {
        let usage = match self.include_usage {
            StreamUsage::Never => None,
            StreamUsage::AtEnd => Some(None),
            StreamUsage::Continuous => Some(Some(self.choice_usage)),
        };
        self.body(object, [choice], usage, rest)
    }

    /// Ends a stream.
    pub fn done(&self, object: &'static str, usage: &TokenUsage, events: &mut Events) {
        if self.include_usage != StreamUsage::Never {
            events.data(&self.whole(object, [(); 0], *usage, ()));
        }
        events.text("data: [DONE]\n\n");
    }
}
