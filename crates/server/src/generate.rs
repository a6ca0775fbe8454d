//! `/inference/v1/generate`: vLLM's route for clients that tokenize themselves, such as trainers.

use std::io;
use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use distkv_model::sampler::TokenLogprobs;
use distkv_node::TextModel;
use distkv_node::keys::Caller;
use distkv_text::parser::ParserConfig;
use serde::Serialize;
use serde_json::Value;

use super::arrival::RequestArrival;
use super::body::TokenField;
use super::envelope::ReplyEnvelope;
use super::error::ApiError;
use super::fields::Fields;
use super::formatter::{CollectedOutput, Events, ResponseFormatter, TokenUsage};
use super::generation::{Finish, LastText, OutputToken};
use super::job::PreparedRequest;
use super::length::MaxTokens;
use super::reply::{LazyArray, ReplySink};
use super::request::{GenerationOptions, logprob_count, logprob_json, top_logprobs};
use super::state::ServerState;
use super::token_details::{Both, Generated, Nulls, TokenDetails};
use super::token_names::TokenNames;
use super::tools::Tools;
use super::unsupported;
use super::upload::BodyUpload;

const OBJECT: &str = "generate";
/// The fields outside `sampling_params` that are read as those of a completion are.
const COMMON_FIELDS: [&str; 7] =
    ["model", "stream", "stream_options", "cache_salt", "priority", "service_tier", "request_id"];
/// The fields that vLLM's replies have even if they are null.
const REPLY_FIELDS: [&str; 8] = [
    "prompt_token_id_logprobs",
    "mm_placeholders",
    "mm_hashes",
    "metrics",
    "features",
    "media_fragment",
    "kv_transfer_params",
    "ec_transfer_params",
];
const CHOICE_FIELDS: [&str; 2] = ["sampling_mask", "aux_objects"];

pub(super) async fn generate(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let arrival = RequestArrival::now();
    let origin = arrival.origin;
    let fields = Fields::with_tokens(body, TokenField::TokenIds).await?;
    let model = &crate::model::generating(&state, &fields).await?;
    let admitted = state.admit()?;
    unsupported::reject(&fields, unsupported::GENERATION)?;
    if fields.string("output_mode")?.is_some_and(|mode| mode != "tokens") {
        return Err(ApiError::unsupported("output_mode", "this route returns only tokens"));
    }
    let (mut prompt, flat, mut options) = fields.aside(|| {
        let prompt = fields.token_ids("token_ids", model.input_vocab)?;
        let missing = || ApiError::field("sampling_params", "`sampling_params` is required");
        let mut flat = fields.object("sampling_params")?.ok_or_else(missing)?.clone();
        flat.extend(COMMON_FIELDS.iter().filter_map(|field| Some((field.to_string(), fields.get(field)?.clone()))));
        flat.extend(["return_token_ids", "return_weight_versions"].map(|field| (field.into(), true.into())));
        let flat = fields.translated(flat);
        GenerationOptions::read(&flat, caller, model).map(|options| (prompt, flat, options))
    })?;
    options.set_logprobs(logprob_count(&flat)?)?;
    let reservation = fields.reservation();
    drop((fields, flat));
    options.sampling.keeps_stop_token = true;
    if options.max_tokens == MaxTokens::Tokens(0) {
        return Err(ApiError::field("max_tokens", "`max_tokens` must be at least 1"));
    }
    options.truncate(&mut prompt, 0);
    let max_tokens = options.resolve_max_tokens(prompt.len(), "token_ids", None, model)?;
    options.compile(&ParserConfig::default(), &Tools::default(), model).await?;
    let formatter = Box::new(Formatter {
        envelope: ReplyEnvelope::new("generate", origin, model, &options),
        request_id: options.request_id.clone(),
        text: model.text.clone(),
        logprobs: options.sampling.logprobs,
        details: TokenDetails::new(options.details, options.n),
    });
    let prompts = vec![(prompt, max_tokens)];
    let job = PreparedRequest { options, prompts, images: Vec::new(), scores_echo: false, reservation };
    job.run(&state, model, (arrival, admitted), formatter).await
}

struct Formatter {
    envelope: ReplyEnvelope,
    request_id: Option<String>,
    text: Arc<dyn TextModel>,
    /// The number of top logprobs.
    logprobs: Option<u32>,
    details: TokenDetails,
}

#[derive(Serialize)]
struct Choice<'a, C, N> {
    index: usize,
    logprobs: Option<Logprobs<C>>,
    finish_reason: Option<&'static str>,
    stop_reason: Option<Value>,
    #[serde(flatten)]
    rest: Both<&'a Generated, N>,
}

#[derive(Serialize)]
struct Logprobs<C> {
    content: C,
}

/// vLLM's releases differ in whether a token has `token` or `token_id`, and clients require one or the other.
#[derive(Serialize)]
struct Logprob<T> {
    token: String,
    token_id: u32,
    logprob: f64,
    rank: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    top_logprobs: Option<T>,
}

#[derive(Serialize)]
struct RequestFields<'a> {
    request_id: &'a str,
    output_mode: &'static str,
}

impl Formatter {
    fn logprob<T>(&self, (token_id, logprob): (u32, f32), of: &TokenLogprobs, top_logprobs: Option<T>) -> Logprob<T> {
        let rank = of.top.iter().position(|(other, _)| *other == token_id).map_or(of.rank, |at| at as u32 + 1);
        let token = TokenNames::Ids.name(&*self.text, token_id);
        Logprob { token, token_id, logprob: logprob_json(logprob), rank, top_logprobs }
    }

    fn choice<'a>(
        &'a self,
        index: usize,
        tokens: &'a [OutputToken],
        end: Option<&Finish>,
        generated: &'a Generated,
    ) -> impl Serialize + use<'a> {
        let logprobs = self.logprobs.map(|count| {
            let token = move |OutputToken { id, logprobs, .. }: &'a OutputToken| {
                let entry = move |it| self.logprob(it, logprobs, None::<()>);
                let top = LazyArray(move || top_logprobs(*id, logprobs, count, true).map(entry));
                self.logprob((*id, logprobs.sampled), logprobs, Some(top))
            };
            Logprobs { content: LazyArray(move || tokens.iter().map(token)) }
        });
        let rest = Both { first: generated, second: Nulls::PRESENT.of(&CHOICE_FIELDS) };
        Choice {
            index,
            logprobs,
            finish_reason: end.map(|end| end.reason),
            stop_reason: end.map(Finish::stop_reason),
            rest,
        }
    }

    fn request_fields(&self) -> RequestFields<'_> {
        RequestFields { request_id: self.request_id.as_ref().unwrap_or(&self.envelope.id), output_mode: "tokens" }
    }

    fn chunk(&mut self, index: usize, tokens: &[OutputToken], end: Option<&Finish>, events: &mut Events) {
        let generated = self.details.take_generated(index, Nulls::PRESENT);
        events.data(&self.envelope.chunk(OBJECT, self.choice(index, tokens, end, &generated), self.request_fields()));
    }
}

impl ResponseFormatter for Formatter {
    fn details(&mut self) -> Option<&mut TokenDetails> {
        Some(&mut self.details)
    }

    fn on_choice_usage(&mut self, usage: TokenUsage) {
        self.envelope.choice_usage = usage;
    }

    fn on_start(&mut self, _: usize, _: Option<&[TokenLogprobs]>, _: &mut Events) {}

    fn on_text(&mut self, index: usize, _: &str, tokens: &[OutputToken], events: &mut Events) {
        self.chunk(index, tokens, None, events);
    }

    fn on_finish(&mut self, index: usize, last: &LastText, end: &Finish, events: &mut Events) {
        self.chunk(index, &last.tokens, Some(end), events);
    }

    fn on_done(&mut self, usage: &TokenUsage, events: &mut Events) {
        self.envelope.done(OBJECT, usage, events);
    }

    fn write(
        &mut self,
        CollectedOutput { choices, usage, version }: &CollectedOutput,
        sink: &mut ReplySink,
    ) -> io::Result<()> {
        let nulls = Nulls::PRESENT;
        let generated = Vec::from_iter((0..choices.len()).map(|index| self.details.take_generated(index, nulls)));
        let whole = |at: usize| self.choice(at, &choices[at].tokens, Some(&choices[at].end), &generated[at]);
        let prompt_logprobs = choices.first().and_then(|choice| choice.prompt_logprobs.as_deref());
        let first = Both {
            first: self.request_fields(),
            second: self.details.of_prompt(0, prompt_logprobs, &*self.text, nulls),
        };
        let whole = LazyArray(|| (0..choices.len()).map(whole));
        let rest = Both { first, second: nulls.of(&REPLY_FIELDS) };
        sink.object(&self.envelope.whole(OBJECT, whole, *usage, rest), version.as_deref())
    }
}
