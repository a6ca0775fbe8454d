//! `/inference/v1/generate`: vLLM's route for clients that tokenize themselves, such as trainers.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use distkv_model::sampler::TokenLogprobs;
use serde_json::{Value, json};

use super::arrival::Arrival;
use super::error::ApiError;
use super::fields::{Fields, token_ids};
use super::generation::{Finish, OutputToken};
use super::job::{ChoiceOutput, Envelope, Job, ResponseFormatter, SseEvent, Usage, blocking};
use super::keys::Caller;
use super::length::MaxTokens;
use super::model::Model;
use super::parser::ParserConfig;
use super::request::{Options, logprob_count, logprob_json, top_logprobs};
use super::state::ServerState;
use super::text::TextModel;
use super::token_details::TokenDetails;
use super::token_names::TokenNames;
use super::unsupported;
use super::upload::Upload;

const OBJECT: &str = "generate";
/// The fields outside `sampling_params` that are read as those of a completion are.
const COMMON_FIELDS: [&str; 6] = ["model", "stream", "stream_options", "cache_salt", "priority", "request_id"];
/// The fields that vLLM's replies have even if they are null.
const REPLY_FIELDS: [&str; 9] = [
    "prompt_logprobs",
    "prompt_token_id_logprobs",
    "mm_placeholders",
    "mm_hashes",
    "metrics",
    "features",
    "media_fragment",
    "kv_transfer_params",
    "ec_transfer_params",
];
const CHOICE_FIELDS: [&str; 4] = ["routed_experts", "sampling_mask", "weight_versions", "aux_objects"];

pub(super) async fn generate(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: Upload,
) -> Result<Response, ApiError> {
    let arrival = Arrival::now();
    let origin = arrival.origin;
    let fields = Fields::from_body(body).await?;
    let model = &Model::generating(&state, &fields).await?;
    let admitted = state.admit()?;
    unsupported::reject(&fields, unsupported::GENERATION)?;
    if fields.string("output_mode")?.is_some_and(|mode| mode != "tokens") {
        return Err(ApiError::unsupported("output_mode", "this route returns only tokens"));
    }
    let missing = |field| ApiError::field(field, format!("`{field}` is required"));
    let prompt = token_ids("token_ids", fields.array("token_ids")?.ok_or(missing("token_ids"))?, model.input_vocab)?;
    let mut flat = fields.object("sampling_params")?.ok_or(missing("sampling_params"))?.clone();
    flat.extend(COMMON_FIELDS.iter().filter_map(|field| Some((field.to_string(), fields.get(field)?.clone()))));
    flat.extend(["return_token_ids", "return_weight_versions"].map(|field| (field.into(), true.into())));
    let flat = fields.translated(flat);
    let mut options = Options::read(&flat, caller, model)?;
    options.set_logprobs(logprob_count(&flat)?)?;
    (options.sampling.keeps_stop_token, options.details.is_complete) = (true, true);
    if options.max_tokens == MaxTokens::Tokens(0) {
        return Err(ApiError::field("max_tokens", "`max_tokens` must be at least 1"));
    }
    let max_tokens = options.resolve_max_tokens(prompt.len(), "token_ids", None, model)?;
    if options.structured_output.is_some() {
        let text = model.text.clone();
        options = blocking(move || options.compile(&ParserConfig::default(), false, &*text).map(|()| options)).await?;
    }
    let (mut details, envelope) =
        (TokenDetails::new(options.details, options.n), Envelope::new("generate", origin, model, &options));
    details.add_prompt(&prompt);
    let job = Job {
        specs: options.specs(model, &prompt, &[], max_tokens, false)?,
        prompt_tokens: prompt.len(),
        n: options.n,
        stream: options.stream,
        arrival,
        formatter: Box::new(Formatter {
            envelope,
            request_id: options.request_id.clone(),
            text: model.text.clone(),
            logprobs: options.sampling.logprobs,
            details,
        }),
    };
    job.run(&state, model, admitted).await
}

struct Formatter {
    envelope: Envelope,
    request_id: Option<String>,
    text: Arc<dyn TextModel>,
    /// The number of top logprobs.
    logprobs: Option<u32>,
    details: TokenDetails,
}

impl Formatter {
    /// vLLM's releases differ in whether a token has `token` or `token_id`, and clients require one or the other.
    fn token(&self, OutputToken { id, logprobs, .. }: &OutputToken, count: u32) -> Value {
        let entry = |(token, logprob): (u32, f32)| {
            let rank = logprobs.top.iter().position(|(other, _)| *other == token).map(|at| at as u32 + 1);
            let (name, rank) = (TokenNames::Ids.name(&*self.text, token), rank.or(logprobs.rank));
            json!({"token": name, "token_id": token, "logprob": logprob_json(logprob), "rank": rank})
        };
        let mut token = entry((*id, logprobs.sampled));
        token["top_logprobs"] = top_logprobs(*id, logprobs, count, true).into_iter().map(entry).collect();
        token
    }

    fn choice(&mut self, index: usize, tokens: &[OutputToken], end: Option<&Finish>) -> Value {
        let content =
            |count| json!({"content": tokens.iter().map(|token| self.token(token, count)).collect::<Value>()});
        let (logprobs, stop) = (self.logprobs.map(content), end.map(Finish::stop_reason));
        let mut choice = json!({"index": index, "logprobs": logprobs, "finish_reason": end.map(|end| end.reason), "stop_reason": stop});
        self.details.write_generated(index, &mut choice);
        self.details.complete(&mut choice, &CHOICE_FIELDS);
        choice
    }

    fn with_request_id(&self, mut body: Value) -> Value {
        body["request_id"] = self.request_id.clone().map_or_else(|| body["id"].clone(), Value::from);
        body["output_mode"] = "tokens".into();
        body
    }

    fn chunk(&mut self, index: usize, tokens: &[OutputToken], end: Option<&Finish>) -> Vec<SseEvent> {
        let choice = self.choice(index, tokens, end);
        vec![SseEvent::data(&self.with_request_id(self.envelope.chunk(OBJECT, choice)))]
    }
}

impl ResponseFormatter for Formatter {
    fn details(&mut self) -> Option<&mut TokenDetails> {
        Some(&mut self.details)
    }

    fn on_choice_usage(&mut self, usage: Usage) {
        self.envelope.choice_usage = usage;
    }

    fn on_start(&mut self, _: usize, _: Option<&[TokenLogprobs]>) -> Vec<SseEvent> {
        Vec::new()
    }

    fn on_text(&mut self, index: usize, _: &str, tokens: &[OutputToken]) -> Vec<SseEvent> {
        self.chunk(index, tokens, None)
    }

    fn on_finish(&mut self, index: usize, end: &Finish) -> Vec<SseEvent> {
        self.chunk(index, &[], Some(end))
    }

    fn on_done(&mut self, usage: &Usage) -> Vec<SseEvent> {
        self.envelope.done(OBJECT, usage)
    }

    fn full_response(&mut self, choices: &[ChoiceOutput], usage: &Usage) -> Value {
        let objects =
            choices.iter().enumerate().map(|(index, it)| self.choice(index, &it.tokens, Some(&it.end))).collect();
        let mut body = self.with_request_id(self.envelope.body(OBJECT, objects));
        let prompt_logprobs = choices.first().and_then(|choice| choice.prompt_logprobs.as_deref());
        self.details.write_prompt(0, prompt_logprobs, &*self.text, &mut body);
        body["usage"] = usage.json();
        self.details.complete(&mut body, &REPLY_FIELDS);
        body
    }
}
