//! vLLM's `prompt_logprobs`, `return_token_ids`, `return_weight_versions` and `routed_experts`.

use std::sync::Arc;

use distkv_model::routing::RoutingShape;
use distkv_model::sampler::TokenLogprobs;
use distkv_node::TextModel;
use distkv_node::policy::RequestPolicy;
use serde::Serialize;
use serde_json::{Value, json};

use super::error::ApiError;
use super::fields::Fields;
use super::reply::{LazyArray, Object};
use super::request::logprob_json;
use super::routed_experts;

const ROUTING_START: &str = "routed_experts_prompt_start";

/// The details that a request asks for.
#[derive(Clone, Copy)]
pub(super) struct DetailOptions {
    /// The number of top logprobs per prompt token.
    pub prompt_logprobs: Option<usize>,
    token_ids: bool,
    versions: bool,
    /// Set if the reply has `routed_experts`: the position of its first token, and the shape of a row.
    pub routing: Option<(usize, RoutingShape)>,
}

impl DetailOptions {
    pub(super) fn read(fields: &Fields, stream: bool, policy: RequestPolicy) -> Result<Self, ApiError> {
        let limit = policy.max_logprobs as usize;
        let from = fields.count(ROUTING_START)?.unwrap_or(0);
        let invalid = |problem: &str| Err(ApiError::field("prompt_logprobs", format!("`prompt_logprobs` {problem}")));
        match fields.count("prompt_logprobs")? {
            Some(_) if stream => invalid("needs `stream` to be false"),
            Some(count) if count > limit => invalid(&format!("must be at most {limit}; see --max-logprobs")),
            prompt_logprobs => Ok(Self {
                prompt_logprobs,
                token_ids: fields.bool("return_token_ids")?.unwrap_or(false),
                versions: fields.bool("return_weight_versions")?.unwrap_or(false),
                routing: policy.routing.map(|shape| (from, shape)),
            }),
        }
    }

    pub(super) fn check_prompt(self, tokens: usize) -> Result<(), ApiError> {
        match self.routing {
            Some((from, _)) if from >= tokens => Err(ApiError::field(
                ROUTING_START,
                format!("`{ROUTING_START}` is {from}, but the prompt has {tokens} tokens"),
            )),
            _ => Ok(()),
        }
    }

    /// About what a token's ID adds to the JSON.
    pub(super) fn id_bytes(self) -> usize {
        if self.token_ids { 7 } else { 0 }
    }

    /// For the APIs whose responses have no place for the details.
    pub(super) fn reject(self) -> Result<(), ApiError> {
        let asked = [("prompt_logprobs", self.prompt_logprobs.is_some()), ("return_token_ids", self.token_ids)];
        match asked.into_iter().find(|(_, is_set)| *is_set) {
            Some((field, _)) => Err(ApiError::unsupported(field, "only completions and chat completions return it")),
            None => Ok(()),
        }
    }
}

/// A field that is left out if it is `None`, and null if it is `Some(None)`.
type Optional<T> = Option<Option<T>>;

/// The details of a choice's output.
#[derive(Serialize)]
pub(super) struct Generated {
    #[serde(skip_serializing_if = "Option::is_none")]
    weight_versions: Optional<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    routed_experts: Optional<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token_ids: Optional<Vec<u32>>,
}

/// The details of a prompt.
#[derive(Serialize)]
struct OfPrompt<'a, L> {
    #[serde(skip_serializing_if = "Option::is_none")]
    prompt_token_ids: Optional<&'a [u32]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prompt_logprobs: Optional<L>,
}

/// Whether a field without a value is null instead of absent, for clients that index vLLM's replies without checking.
#[derive(Clone, Copy)]
pub(super) struct Nulls(bool);

impl Nulls {
    /// In a whole response.
    pub const PRESENT: Self = Self(true);
    /// In the chunks of a stream.
    pub const ABSENT: Self = Self(false);

    pub fn or<T>(self, value: Option<T>) -> Optional<T> {
        (self.0 || value.is_some()).then_some(value)
    }

    /// The fields that never have a value.
    pub fn of(self, fields: &'static [&'static str]) -> impl Serialize + use<> {
        Object(move || fields.iter().filter(move |_| self.0).map(|field| (field, ())))
    }
}

/// The fields of two objects.
#[derive(Serialize)]
pub(super) struct Both<A, B> {
    #[serde(flatten)]
    pub first: A,
    #[serde(flatten)]
    pub second: B,
}

/// Collects the details of a response.
pub(super) struct TokenDetails {
    options: DetailOptions,
    /// Choices per prompt.
    n: usize,
    prompts: Vec<Vec<u32>>,
    /// For each choice, the generated tokens that have not been written yet.
    generated: Vec<Vec<u32>>,
    /// For each finished choice, the ranges of its tokens by the version of the weights.
    versions: Vec<(usize, Value)>,
    /// For each finished choice, its `routed_experts`.
    routing: Vec<(usize, String)>,
}

impl TokenDetails {
    pub(super) fn new(options: DetailOptions, n: usize) -> Self {
        Self { options, n, prompts: Vec::new(), generated: Vec::new(), versions: Vec::new(), routing: Vec::new() }
    }

    pub(super) fn add_prompt(&mut self, tokens: &[u32]) {
        if self.options.token_ids || self.options.prompt_logprobs.is_some() {
            self.prompts.push(tokens.to_vec());
            self.generated.resize(self.prompts.len() * self.n, Vec::new());
        }
    }

    pub(super) fn add_generated(&mut self, choice: usize, tokens: &[u32]) {
        if self.options.token_ids {
            self.generated[choice].extend(tokens);
        }
    }

    /// A choice has finished with `tokens` tokens. Each of `versions` comes with the first that it has computed.
    pub(super) fn add_versions(&mut self, choice: usize, versions: &[(Arc<str>, usize)], tokens: usize) {
        let mut ranges: Vec<(&str, usize, usize)> = Vec::new();
        let ends = versions.iter().skip(1).map(|(_, start)| *start).chain([tokens]);
        for ((version, start), end) in versions.iter().zip(ends).filter(|((_, start), end)| start < end) {
            match ranges.last_mut().filter(|last| last.0 == &**version) {
                Some(last) => last.2 = end,
                None => ranges.push((version, *start, end)),
            }
        }
        if self.options.versions && !versions.is_empty() {
            let range = |(version, start, end)| json!({"version": version, "start": start, "end": end});
            self.versions.push((choice, ranges.into_iter().map(range).collect()));
        }
    }

    /// A choice has finished after `tokens` tokens, prompt included. No step has computed the last one.
    pub(super) fn add_routing(&mut self, choice: usize, experts: &[u16], tokens: usize) {
        // A request that a pause has aborted may have none.
        if let Some((from, shape)) = self.options.routing.filter(|_| !experts.is_empty()) {
            let len = experts.len().min((tokens - 1 - from) * shape.width());
            self.routing.push((choice, routed_experts::encode(&experts[..len], shape)));
        }
    }

    pub(super) fn has_token_ids(&self) -> bool {
        self.options.token_ids
    }

    /// The tokens that were generated since the last call, and the versions and experts once the choice has finished.
    pub(super) fn take_generated(&mut self, choice: usize, nulls: Nulls) -> Generated {
        fn take<T>(all: &mut Vec<(usize, T)>, choice: usize) -> Option<T> {
            all.iter().position(|(of, _)| *of == choice).map(|index| all.swap_remove(index).1)
        }
        Generated {
            weight_versions: nulls.or(take(&mut self.versions, choice)),
            routed_experts: nulls.or(take(&mut self.routing, choice)),
            token_ids: nulls.or(self.options.token_ids.then(|| std::mem::take(&mut self.generated[choice]))),
        }
    }

    pub(super) fn of_prompt<'a>(
        &'a self,
        choice: usize,
        logprobs: Option<&'a [TokenLogprobs]>,
        text: &'a dyn TextModel,
        nulls: Nulls,
    ) -> impl Serialize + use<'a> {
        let prompt = self.prompts.get(choice / self.n).map(Vec::as_slice);
        let scored = prompt.zip(logprobs).zip(self.options.prompt_logprobs).map(|((prompt, logprobs), count)| {
            LazyArray(move || {
                let positions = prompt.iter().skip(1).zip(logprobs).map(move |(id, it)| position(*id, it, count, text));
                // The first token has no context, so it has no logprobs.
                [None].into_iter().chain(positions.map(Some))
            })
        });
        OfPrompt {
            prompt_token_ids: nulls.or(prompt.filter(|_| self.options.token_ids)),
            prompt_logprobs: nulls.or(scored),
        }
    }
}

/// The prompt's token and the `count` most likely ones, by ID.
fn position<'a>(id: u32, logprobs: &'a TokenLogprobs, count: usize, text: &'a dyn TextModel) -> impl Serialize + 'a {
    #[derive(Serialize)]
    struct Entry {
        logprob: f64,
        rank: u32,
        decoded_token: String,
    }
    let entry = move |((id, logprob), rank): ((u32, f32), u32)| {
        (id, Entry { logprob: logprob_json(logprob), rank, decoded_token: text.token_text(id) })
    };
    Object(move || {
        let top = logprobs.top.iter().copied().take(count).zip(1..);
        let own = top.clone().find(|((token, _), _)| *token == id).unwrap_or(((id, logprobs.sampled), logprobs.rank));
        [own].into_iter().chain(top.filter(move |((token, _), _)| *token != id)).map(entry)
    })
}
