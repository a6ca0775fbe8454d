//! `/v1/chat/completions`.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use distkv_model::sampler::TokenLogprobs;
use serde_json::{Map, Value, json};

use super::arrival::Arrival;
use super::conversation::Conversation;
use super::conversation::images::Attachments;
use super::error::ApiError;
use super::fields::Fields;
use super::generation::{Finish, OutputToken};
use super::job::{ChoiceOutput, Envelope, Job, ResponseFormatter, SseEvent, Usage, blocking};
use super::keys::Caller;
use super::length::MaxTokens;
use super::model::Model;
use super::parser::{OutputParser, ParserConfig, Part, ToolCallFormat};
use super::request::{Options, logprob_json, top_logprobs};
use super::state::ServerState;
use super::text::TextModel;
use super::token_details::TokenDetails;
use super::token_names::TokenNames;
use super::tools::ToolExtensions;
use super::upload::Upload;

const CHUNK_OBJECT: &str = "chat.completion.chunk";
/// The fields that vLLM's replies have even if they are null.
const REPLY_FIELDS: [&str; 8] = [
    "service_tier",
    "system_fingerprint",
    "prompt_logprobs",
    "prompt_token_ids",
    "prompt_text",
    "kv_transfer_params",
    "ec_transfer_params",
    "metrics",
];
const CHOICE_FIELDS: [&str; 3] = ["token_ids", "routed_experts", "weight_versions"];
const MESSAGE_FIELDS: [&str; 4] = ["annotations", "audio", "function_call", "reasoning"];

/// Pairs of a chat field and its name in the client's API, for error messages.
pub(super) type FieldNames = Vec<(String, String)>;

/// A chat completion request, or the translation of a request to another API.
pub(super) struct ChatRequest {
    pub fields: Fields,
    pub names: FieldNames,
    pub tools: ToolExtensions,
    pub images: Attachments,
    /// A `max_tokens` beyond the context window is lowered instead of refused.
    pub clamps_max_tokens: bool,
    /// Why the request is refused if the model may reason.
    pub reasoning_refusal: Option<ApiError>,
}

pub(super) async fn chat_completions(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: Upload,
) -> Result<Response, ApiError> {
    let arrival = Arrival::now();
    let origin = arrival.origin;
    let fields = Fields::from_body(body).await?;
    let model = Model::generating(&state, &fields).await?;
    let names = TokenNames::read(&fields)?;
    let include_reasoning = fields.bool("include_reasoning")?.unwrap_or(true);
    let request = ChatRequest {
        fields,
        names: Vec::new(),
        tools: ToolExtensions::default(),
        images: model.attachments(),
        clamps_max_tokens: false,
        reasoning_refusal: None,
    };
    run(state, caller, model, request, arrival, |model, options, parser_config| {
        Box::new(ChatFormatter {
            envelope: Envelope::new("chatcmpl", origin, model, options),
            text: model.text.clone(),
            logprobs: options.sampling.logprobs,
            details: TokenDetails::new(options.details, options.n),
            names,
            include_reasoning,
            choices: (0..options.n)
                .map(|_| ChoiceState { parser: OutputParser::new(parser_config), calls: 0 })
                .collect(),
            parser_config: parser_config.clone(),
        })
    })
    .await
}

/// Runs a chat request; `formatter` creates the endpoint's response formatter.
pub(super) async fn run(
    state: Arc<ServerState>,
    caller: Caller,
    model: Arc<Model>,
    mut request: ChatRequest,
    arrival: Arrival,
    formatter: impl FnOnce(&Model, &Options, &ParserConfig) -> Box<dyn ResponseFormatter>,
) -> Result<Response, ApiError> {
    let names = std::mem::take(&mut request.names);
    generate(&state, caller, &model, request, arrival, formatter).await.map_err(|error| error.rename_fields(&names))
}

/// Its errors name chat fields.
async fn generate(
    state: &Arc<ServerState>,
    caller: Caller,
    model: &Arc<Model>,
    request: ChatRequest,
    arrival: Arrival,
    formatter: impl FnOnce(&Model, &Options, &ParserConfig) -> Box<dyn ResponseFormatter>,
) -> Result<Response, ApiError> {
    let fields = &request.fields;
    let mut admitted = state.admit()?;
    let mut options = Options::read(fields, caller, model)?;
    if options.max_tokens == MaxTokens::Tokens(0) {
        let field = options.max_tokens_field;
        return Err(ApiError::field(field, format!("`{field}` must be at least 1")));
    }
    if let (MaxTokens::Tokens(tokens), true) = (options.max_tokens, request.clamps_max_tokens) {
        options.max_tokens = MaxTokens::AtMost(tokens);
    }
    if fields.bool("echo")?.unwrap_or(false) {
        return Err(ApiError::unsupported("echo", "it is only implemented for /v1/completions"));
    }
    options.set_logprobs(logprobs(fields)?)?;
    options.details.routing.take_if(|_| options.stream);
    let mut conversation =
        Conversation::translated(fields, &*model.text, model.policy, &request.tools, request.images)?;
    admitted.reservation = fields.reservation();
    drop(request.fields);
    let image_bytes = conversation.load_images(state, caller, model, options.salt).await?;
    let text = model.text.clone();
    let (mut options, prompt, images, parser_config) = blocking(move || conversation.prepare(options, &*text)).await?;
    if let Some(refusal) = request.reasoning_refusal.filter(|_| parser_config.reasoning_end().is_some()) {
        return Err(refusal);
    }
    if let Some(reservation) = &admitted.reservation {
        reservation.shrink(image_bytes);
    }
    let max_tokens = options.resolve_max_tokens(prompt.len(), "messages", None, model)?;
    let mut formatter = formatter(model, &options, &parser_config);
    match formatter.details() {
        Some(details) => details.add_prompt(&prompt),
        None => {
            options.details.reject()?;
            options.details.routing = None;
        }
    }
    let job = Job {
        specs: options.specs(model, &prompt, &images, max_tokens, false)?,
        prompt_tokens: prompt.len(),
        n: options.n,
        stream: options.stream,
        arrival,
        formatter,
    };
    job.run(state, model, admitted).await
}

fn logprobs(fields: &Fields) -> Result<Option<u32>, ApiError> {
    let wanted = fields.bool("logprobs")?.unwrap_or(false);
    match fields.count("top_logprobs")? {
        Some(count) if !wanted && count > 0 => {
            Err(ApiError::field("top_logprobs", "`top_logprobs` needs `logprobs` to be true"))
        }
        Some(count) if wanted => Ok(Some(u32::try_from(count).unwrap_or(u32::MAX))),
        _ => Ok(wanted.then_some(0)),
    }
}

/// Formats chat completion responses.
struct ChatFormatter {
    envelope: Envelope,
    text: Arc<dyn TextModel>,
    /// The number of top logprobs.
    logprobs: Option<u32>,
    details: TokenDetails,
    names: TokenNames,
    /// Return `reasoning_content`.
    include_reasoning: bool,
    parser_config: ParserConfig,
    /// One per choice.
    choices: Vec<ChoiceState>,
}

/// Streaming state of one choice.
struct ChoiceState {
    parser: OutputParser,
    /// Number of tool calls started so far.
    calls: usize,
}

impl ChatFormatter {
    fn chunk(&mut self, index: usize, delta: Value, logprobs: Value, finish_reason: Option<&str>) -> Value {
        let mut choice = json!({"index": index, "delta": delta, "logprobs": logprobs, "finish_reason": finish_reason});
        self.details.write_generated(index, &mut choice);
        self.envelope.chunk(CHUNK_OBJECT, choice)
    }

    fn delta(&mut self, choice: usize, delta: Value, logprobs: Value, finish_reason: Option<&str>) -> SseEvent {
        SseEvent::data(&self.chunk(choice, delta, logprobs, finish_reason))
    }

    /// Converts parser output to a `delta` object; `None` if it would be empty.
    fn parts_to_delta(&mut self, choice: usize, new_parts: Vec<Part>) -> Option<Value> {
        let mut delta = Map::new();
        let append = |delta: &mut Map<String, Value>, name: &str, text: String| match delta.get_mut(name) {
            Some(Value::String(before)) => before.push_str(&text),
            _ => drop(delta.insert(name.to_owned(), text.into())),
        };
        let mut calls: Vec<Value> = Vec::new();
        for part in new_parts {
            match part {
                Part::Text(text) => append(&mut delta, "content", text),
                Part::Reasoning(text) if self.include_reasoning => append(&mut delta, "reasoning_content", text),
                Part::Reasoning(_) => {}
                Part::ToolCall(name) => {
                    let index = self.choices[choice].calls;
                    self.choices[choice].calls += 1;
                    let function = json!({"name": name, "arguments": ""});
                    calls.push(json!({"index": index, "id": self.call_id(), "type": "function", "function": function}));
                }
                Part::Arguments(more) => {
                    let index = self.choices[choice].calls.saturating_sub(1);
                    match calls.last_mut().map(|call| &mut call["function"]["arguments"]) {
                        Some(Value::String(arguments)) => arguments.push_str(&more),
                        _ => calls.push(json!({"index": index, "function": {"arguments": more}})),
                    }
                }
            }
        }
        if !calls.is_empty() {
            delta.insert("tool_calls".into(), calls.into());
        }
        (!delta.is_empty()).then_some(Value::Object(delta))
    }

    fn call_id(&self) -> String {
        call_id(self.parser_config.call_format, rand::random())
    }

    fn logprobs(&self, tokens: &[OutputToken]) -> Value {
        let Some(count) = self.logprobs else { return Value::Null };
        let content: Vec<Value> = tokens
            .iter()
            .map(|token| {
                let mut entry = self.entry(token.id, token.logprobs.sampled);
                let top = top_logprobs(token.id, &token.logprobs, count, false);
                let top: Vec<Value> = top.into_iter().map(|(id, lp)| self.entry(id, lp).into()).collect();
                entry.insert("top_logprobs".into(), top.into());
                entry.into()
            })
            .collect();
        json!({"content": content, "refusal": null})
    }

    /// The `token` field of a logprob entry. It may be lossy, because the entry also has the raw `bytes`.
    fn token(&self, id: u32) -> String {
        if self.names == TokenNames::Ids { self.names.name(&*self.text, id) } else { self.text.token_text(id) }
    }

    fn entry(&self, id: u32, logprob: f32) -> Map<String, Value> {
        Map::from_iter([
            ("token".to_owned(), self.token(id).into()),
            ("logprob".to_owned(), logprob_json(logprob)),
            ("bytes".to_owned(), self.text.token_bytes(id).into()),
        ])
    }

    /// The `message` and `finish_reason` of a complete choice.
    fn message(&self, choice: &ChoiceOutput) -> (Value, &'static str) {
        let parsed = super::parsed::ParsedOutput::parse(&self.parser_config, &choice.text);
        let mut message = json!({"role": "assistant", "content": parsed.text, "refusal": null});
        if self.include_reasoning && !parsed.reasoning.is_empty() {
            message["reasoning_content"] = parsed.reasoning.into();
        }
        if parsed.calls.is_empty() {
            return (message, choice.end.reason);
        }
        if parsed.text.is_empty() {
            message["content"] = Value::Null;
        }
        let call = |(name, arguments): &(String, String)| json!({"id": self.call_id(), "type": "function", "function": {"name": name, "arguments": arguments}});
        message["tool_calls"] = parsed.calls.iter().map(call).collect();
        (message, chat_finish_reason(choice.end.reason, true))
    }
}

/// Generates a tool call ID. Mistral's chat templates require nine alphanumeric characters in the IDs that clients send
/// back.
pub(super) fn call_id(format: Option<ToolCallFormat>, random: u128) -> String {
    match format {
        Some(ToolCallFormat::MistralList | ToolCallFormat::MistralNamed) => {
            format!("{:09x}", random & 0xf_ffff_ffff)
        }
        _ => format!("call_{:024x}", random >> 32),
    }
}

/// Maps `stop` to `tool_calls` if the choice called a tool.
fn chat_finish_reason(finish_reason: &str, called: bool) -> &'static str {
    match finish_reason {
        "length" => "length",
        "abort" => "abort",
        _ if called => "tool_calls",
        _ => "stop",
    }
}

impl ResponseFormatter for ChatFormatter {
    fn details(&mut self) -> Option<&mut TokenDetails> {
        Some(&mut self.details)
    }

    fn on_choice_usage(&mut self, usage: Usage) {
        self.envelope.choice_usage = usage;
    }

    fn on_start(&mut self, choice: usize, _: Option<&[TokenLogprobs]>) -> Vec<SseEvent> {
        let mut chunk = self.chunk(choice, json!({"role": "assistant", "content": ""}), Value::Null, None);
        self.details.write_prompt(choice, None, &*self.text, &mut chunk);
        vec![SseEvent::data(&chunk)]
    }

    fn on_text(&mut self, choice: usize, text: &str, tokens: &[OutputToken]) -> Vec<SseEvent> {
        let parts = self.choices[choice].parser.push(text);
        let delta = match self.parts_to_delta(choice, parts) {
            None if tokens.is_empty() => return Vec::new(),
            delta => delta.unwrap_or_else(|| json!({"content": ""})),
        };
        vec![self.delta(choice, delta, self.logprobs(tokens), None)]
    }

    fn on_finish(&mut self, choice: usize, end: &Finish) -> Vec<SseEvent> {
        let parts = self.choices[choice].parser.finish();
        let rest = self.parts_to_delta(choice, parts).map(|delta| self.delta(choice, delta, Value::Null, None));
        let reason = chat_finish_reason(end.reason, self.choices[choice].parser.has_called());
        let mut last = self.chunk(choice, json!({}), Value::Null, Some(reason));
        last["choices"][0]["stop_reason"] = end.stop_reason();
        rest.into_iter().chain([SseEvent::data(&last)]).collect()
    }

    fn on_done(&mut self, usage: &Usage) -> Vec<SseEvent> {
        self.envelope.done(CHUNK_OBJECT, usage)
    }

    fn full_response(&mut self, choices: &[ChoiceOutput], usage: &Usage) -> Value {
        let objects = choices.iter().enumerate().map(|(index, choice)| {
            let (mut message, reason) = self.message(choice);
            if let Some(reasoning) = message.get("reasoning_content").filter(|_| self.details.is_complete()).cloned() {
                message["reasoning"] = reasoning;
            }
            self.details.complete(&mut message, &MESSAGE_FIELDS);
            let logprobs = self.logprobs(&choice.tokens);
            let mut object = json!({"index": index, "message": message, "logprobs": logprobs, "finish_reason": reason});
            self.details.write_generated(index, &mut object);
            object["stop_reason"] = choice.end.stop_reason();
            self.details.complete(&mut object, &CHOICE_FIELDS);
            object
        });
        let objects = objects.collect();
        let mut body = self.envelope.body("chat.completion", objects);
        let prompt_logprobs = choices.first().and_then(|choice| choice.prompt_logprobs.as_deref());
        self.details.write_prompt(0, prompt_logprobs, &*self.text, &mut body);
        body["usage"] = usage.json();
        self.details.complete(&mut body, &REPLY_FIELDS);
        body
    }
}
