//! vLLM's `prompt_logprobs`, `return_token_ids`, `return_weight_versions` and `routed_experts`.

use std::sync::Arc;

use distkv_model::routing::RoutingShape;
use distkv_model::sampler::TokenLogprobs;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::fields::Fields;
use super::policy::Policy;
use super::request::logprob_json;
use super::routed_experts;
use super::text::TextModel;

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
    /// The reply has all of vLLM's fields.
    pub is_complete: bool,
}

impl DetailOptions {
    pub(super) fn read(fields: &Fields, stream: bool, policy: Policy) -> Result<Self, ApiError> {
        let (limit, from) = (policy.max_logprobs as usize, fields.count(ROUTING_START)?.unwrap_or(0));
        let invalid = |problem: &str| Err(ApiError::field("prompt_logprobs", format!("`prompt_logprobs` {problem}")));
        match fields.count("prompt_logprobs")? {
            Some(_) if stream => invalid("needs `stream` to be false"),
            Some(count) if count > limit => invalid(&format!("must be at most {limit}; see --max-logprobs")),
            prompt_logprobs => Ok(Self {
                prompt_logprobs,
                token_ids: fields.bool("return_token_ids")?.unwrap_or(false),
                versions: fields.bool("return_weight_versions")?.unwrap_or(false),
                routing: policy.routing.map(|shape| (from, shape)),
                is_complete: policy.is_for_training,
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

    /// For the APIs whose responses have no place for the details.
    pub(super) fn reject(self) -> Result<(), ApiError> {
        let asked = [("prompt_logprobs", self.prompt_logprobs.is_some()), ("return_token_ids", self.token_ids)];
        match asked.into_iter().find(|(_, is_set)| *is_set) {
            Some((field, _)) => Err(ApiError::unsupported(field, "only completions and chat completions return it")),
            None => Ok(()),
        }
    }
}

/// Collects the details of a response, and writes them into its JSON objects.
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

    pub(super) fn add_generated(&mut self, choice: usize, tokens: Vec<u32>) {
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

    pub(super) fn is_complete(&self) -> bool {
        self.options.is_complete
    }

    /// Adds the `fields` that `object` lacks as nulls, for clients that index vLLM's replies without checking.
    pub(super) fn complete(&self, object: &mut Value, fields: &[&str]) {
        if let Some(object) = object.as_object_mut().filter(|_| self.options.is_complete) {
            fields.iter().for_each(|field| _ = object.entry(*field).or_insert(Value::Null));
        }
    }

    pub(super) fn has_token_ids(&self) -> bool {
        self.options.token_ids
    }

    /// Writes the tokens that were generated since the last call, and the versions and experts once the choice has finished.
    pub(super) fn write_generated(&mut self, choice: usize, object: &mut Value) {
        if let Some(index) = self.versions.iter().position(|(of, _)| *of == choice) {
            object["weight_versions"] = self.versions.swap_remove(index).1;
        }
        if let Some(index) = self.routing.iter().position(|(of, _)| *of == choice) {
            object["routed_experts"] = self.routing.swap_remove(index).1.into();
        }
        if self.options.token_ids {
            object["token_ids"] = std::mem::take(&mut self.generated[choice]).into();
        }
    }

    pub(super) fn write_prompt(
        &self,
        choice: usize,
        logprobs: Option<&[TokenLogprobs]>,
        text: &dyn TextModel,
        object: &mut Value,
    ) {
        let Some(prompt) = self.prompts.get(choice / self.n) else { return };
        if self.options.token_ids {
            object["prompt_token_ids"] = prompt.as_slice().into();
        }
        if let (Some(count), Some(logprobs)) = (self.options.prompt_logprobs, logprobs) {
            let positions = prompt.iter().skip(1).zip(logprobs).map(|(id, it)| position(*id, it, count, text));
            // The first token has no context, so it has no logprobs.
            object["prompt_logprobs"] = [Value::Null].into_iter().chain(positions).collect();
        }
    }
}

/// The prompt's token and the `count` most likely ones, by ID.
fn position(id: u32, logprobs: &TokenLogprobs, count: usize, text: &dyn TextModel) -> Value {
    let entry = |((id, logprob), rank): ((u32, f32), Option<u32>)| {
        (id.to_string(), json!({"logprob": logprob_json(logprob), "rank": rank, "decoded_token": text.token_text(id)}))
    };
    let top = logprobs.top.iter().copied().take(count).zip((1..).map(Some));
    [((id, logprobs.sampled), logprobs.rank)].into_iter().chain(top).map(entry).collect::<Map<_, _>>().into()
}
