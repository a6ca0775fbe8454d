//! `/v1/completions`.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use distkv_model::sampler::TokenLogprobs;
use distkv_model::tokenizer::Purpose;
use serde_json::{Map, Value, json};

use super::arrival::Arrival;
use super::error::ApiError;
use super::fields::{Fields, token_ids, type_error};
use super::generation::{Finish, OutputToken};
use super::job::{ChoiceOutput, Envelope, Job, ResponseFormatter, SseEvent, Usage, blocking};
use super::keys::Caller;
use super::length::MaxTokens;
use super::model::Model;
use super::parser::ParserConfig;
use super::request::{Options, logprob_count, logprob_json, top_logprobs};
use super::state::ServerState;
use super::text::TextModel;
use super::text::tokenize_error;
use super::token_details::TokenDetails;
use super::token_names::TokenNames;
use super::upload::Upload;

/// OpenAI's default.
const DEFAULT_MAX_TOKENS: usize = 16;
const OBJECT: &str = "text_completion";
/// The fields that vLLM's replies have even if they are null.
const REPLY_FIELDS: [&str; 5] =
    ["service_tier", "system_fingerprint", "kv_transfer_params", "ec_transfer_params", "metrics"];
const CHOICE_FIELDS: [&str; 5] =
    ["token_ids", "prompt_logprobs", "prompt_token_ids", "routed_experts", "weight_versions"];

/// A tokenized prompt, with its text for `echo`.
struct Prompt {
    tokens: Vec<u32>,
    text: String,
    /// Character offset of each token in `text`; only set for `echo`.
    offsets: Vec<usize>,
}

impl Prompt {
    fn new(tokens: Vec<u32>, text: String) -> Self {
        Self { tokens, text, offsets: Vec::new() }
    }

    /// Fills in `offsets`. The first `added` tokens were added by the tokenizer and are not part of the text.
    fn compute_offsets(&mut self, model: &dyn TextModel, added: usize) -> anyhow::Result<()> {
        let mut stream = model.stream(false);
        let mut decoded = 0;
        for (i, &id) in self.tokens.iter().enumerate() {
            self.offsets.push(decoded);
            if i >= added {
                decoded += stream.push(id)?.map_or(0, |text| text.chars().count());
            }
        }
        decoded += stream.finish().chars().count();
        // The decoded tokens can be longer than the prompt text, because some tokenizers prepend a space.
        let text_len = self.text.chars().count();
        let before = decoded.saturating_sub(text_len);
        self.offsets.iter_mut().for_each(|offset| *offset = offset.saturating_sub(before).min(text_len));
        Ok(())
    }
}

pub(super) async fn completions(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: Upload,
) -> Result<Response, ApiError> {
    let arrival = Arrival::now();
    let origin = arrival.origin;
    let fields = Fields::from_body(body).await?;
    let model = &Model::generating(&state, &fields).await?;
    let admitted = state.admit()?;
    let mut options = Options::read(&fields, caller, model)?;
    if fields.string("suffix")?.is_some_and(|suffix| !suffix.is_empty()) {
        return Err(ApiError::unsupported("suffix", "fill-in-the-middle is not implemented"));
    }
    if let Some(best_of) = fields.count("best_of")?
        && best_of != options.n
    {
        return Err(ApiError::unsupported("best_of", "every choice is returned; omit it or set it to n"));
    }
    let echo = fields.bool("echo")?.unwrap_or(false);
    options.set_logprobs(logprob_count(&fields)?)?;
    options.details.routing.take_if(|_| options.stream);
    if options.max_tokens == MaxTokens::Tokens(0) && !echo {
        return Err(ApiError::field(
            options.max_tokens_field,
            format!("`{}` must be at least 1 unless `echo` is true", options.max_tokens_field),
        ));
    }
    let special = fields.bool("add_special_tokens")?.unwrap_or(true);
    let sources = read_inputs(&fields, "prompt", model)?;
    options.check_choices(sources.len())?;
    let names = TokenNames::read(&fields)?;
    let (served, logprobs) = (model.clone(), options.sampling.logprobs.is_some());
    let (options, prompts, specs) = blocking(move || {
        // Keeps the reservation until the texts are tokenized.
        let _fields = fields;
        options.compile(&ParserConfig::default(), false, &*served.text)?;
        let (mut prompts, mut specs) = (Vec::new(), Vec::new());
        for source in sources {
            let prompt = read_prompt(source, &*served.text, options.purpose, special, echo)
                .map_err(|error| tokenize_error("prompt", &error))?;
            let max_tokens =
                options.resolve_max_tokens(prompt.tokens.len(), "prompt", Some(DEFAULT_MAX_TOKENS), &served)?;
            specs.extend(options.specs(&served, &prompt.tokens, &[], max_tokens, echo && logprobs)?);
            prompts.push(prompt);
        }
        Ok((options, prompts, specs))
    })
    .await?;
    let mut details = TokenDetails::new(options.details, options.n);
    prompts.iter().for_each(|prompt| details.add_prompt(&prompt.tokens));
    let job = Job {
        specs,
        prompt_tokens: prompts.iter().map(|prompt| prompt.tokens.len()).sum(),
        n: options.n,
        stream: options.stream,
        arrival,
        formatter: Box::new(CompletionFormatter {
            envelope: Envelope::new("cmpl", origin, model, &options),
            text: model.text.clone(),
            prompts: if echo { prompts } else { Vec::new() },
            n: options.n,
            logprobs: options.sampling.logprobs,
            details,
            names,
        }),
    };
    job.run(&state, model, admitted).await
}

/// A prompt or embedding input as the client sent it.
pub(super) enum Input {
    Text(String),
    Tokens(Vec<u32>),
}

/// Reads `field` as a string, an array of strings, an array of token IDs, or an array of token ID arrays.
pub(super) fn read_inputs(fields: &Fields, field: &str, model: &Model) -> Result<Vec<Input>, ApiError> {
    const EXPECTED: &str = "a string, an array of strings, an array of token ids or an array of such arrays";
    let given = fields.get(field).ok_or_else(|| ApiError::field(field, format!("`{field}` is required")))?;
    let values = match given {
        Value::String(text) => return Ok(vec![Input::Text(text.clone())]),
        Value::Array(values) if values.is_empty() => {
            return Err(ApiError::field(field, format!("`{field}` is an empty array")));
        }
        Value::Array(values) => values,
        other => return Err(type_error(field, EXPECTED, other)),
    };
    if values[0].is_number() {
        return Ok(vec![Input::Tokens(token_ids(field, values, model.input_vocab)?)]);
    }
    values
        .iter()
        .map(|value| match value {
            Value::String(text) => Ok(Input::Text(text.clone())),
            Value::Array(ids) => Ok(Input::Tokens(token_ids(field, ids, model.input_vocab)?)),
            other => Err(type_error(field, EXPECTED, other)),
        })
        .collect()
}

fn read_prompt(
    source: Input,
    text: &dyn TextModel,
    purpose: Purpose,
    special: bool,
    echo: bool,
) -> anyhow::Result<Prompt> {
    match source {
        Input::Text(string) => {
            let mut prompt = Prompt::new(text.encode_for(purpose, &string, special)?, string);
            if echo {
                let plain = text.encode_for(purpose, &prompt.text, false)?;
                let added = (0..prompt.tokens.len()).find(|at| prompt.tokens[*at..].starts_with(&plain));
                prompt.compute_offsets(text, added.unwrap_or(0))?;
            }
            Ok(prompt)
        }
        Input::Tokens(tokens) => {
            let mut prompt = Prompt::new(tokens, String::new());
            if echo {
                prompt.text = text.decode(&prompt.tokens, false)?;
                prompt.compute_offsets(text, 0)?;
            }
            Ok(prompt)
        }
    }
}

/// Formats completion responses.
struct CompletionFormatter {
    envelope: Envelope,
    text: Arc<dyn TextModel>,
    /// Empty unless `echo` is set.
    prompts: Vec<Prompt>,
    n: usize,
    /// The number of top logprobs.
    logprobs: Option<u32>,
    details: TokenDetails,
    names: TokenNames,
}

impl CompletionFormatter {
    /// Wraps a choice in a stream chunk.
    fn frame(&self, choice: Value) -> SseEvent {
        SseEvent::data(&self.envelope.chunk(OBJECT, choice))
    }

    fn choice(&mut self, index: usize, text: &str, logprobs: Value, finish_reason: Option<&str>) -> Value {
        let mut choice = json!({"index": index, "text": text, "logprobs": logprobs, "finish_reason": finish_reason});
        self.details.write_generated(index, &mut choice);
        choice
    }

    fn prompt(&self, choice: usize) -> Option<&Prompt> {
        self.prompts.get(choice / self.n)
    }

    /// Builds the `logprobs` object: OpenAI's four parallel arrays.
    fn logprobs(&self, choice: usize, echoed: Option<&[TokenLogprobs]>, tokens: &[OutputToken]) -> Value {
        let Some(count) = self.logprobs else { return Value::Null };
        let mut arrays = LogprobArrays { count, ..LogprobArrays::default() };
        if let (Some(echoed), Some(prompt)) = (echoed, self.prompt(choice)) {
            // The first token has no context, so it has no logprobs.
            let logprobs = std::iter::once(None).chain(echoed.iter().map(Some));
            for ((&id, &offset), logprobs) in prompt.tokens.iter().zip(&prompt.offsets).zip(logprobs) {
                arrays.push(&*self.text, self.names, id, logprobs, offset);
            }
        }
        let base = self.prompt(choice).map_or(0, |prompt| prompt.text.chars().count());
        for token in tokens {
            arrays.push(&*self.text, self.names, token.id, Some(&token.logprobs), base + token.offset);
        }
        arrays.json()
    }
}

/// The arrays of a completion's `logprobs`.
#[derive(Default)]
struct LogprobArrays {
    /// The number of top logprobs per token.
    count: u32,
    tokens: Vec<Value>,
    token_logprobs: Vec<Value>,
    top: Vec<Value>,
    offsets: Vec<usize>,
}

impl LogprobArrays {
    fn push(
        &mut self,
        text: &dyn TextModel,
        names: TokenNames,
        id: u32,
        logprobs: Option<&TokenLogprobs>,
        offset: usize,
    ) {
        self.offsets.push(offset);
        self.tokens.push(names.name(text, id).into());
        self.token_logprobs.push(logprobs.map_or(Value::Null, |logprobs| logprob_json(logprobs.sampled)));
        self.top.push(logprobs.map_or(Value::Null, |logprobs| {
            let mut top = Map::new();
            for (id, logprob) in top_logprobs(id, logprobs, self.count, true) {
                let name = names.name(text, id);
                // If two tokens have the same text, the less likely one is listed by ID.
                let name = if top.contains_key(&name) { TokenNames::Ids.name(text, id) } else { name };
                top.insert(name, logprob_json(logprob));
            }
            top.into()
        }));
    }

    fn json(self) -> Value {
        json!({
            "tokens": self.tokens,
            "token_logprobs": self.token_logprobs,
            "top_logprobs": self.top,
            "text_offset": self.offsets,
        })
    }
}

impl ResponseFormatter for CompletionFormatter {
    fn details(&mut self) -> Option<&mut TokenDetails> {
        Some(&mut self.details)
    }

    fn on_choice_usage(&mut self, usage: Usage) {
        self.envelope.choice_usage = usage;
    }

    fn on_start(&mut self, index: usize, prompt_logprobs: Option<&[TokenLogprobs]>) -> Vec<SseEvent> {
        let mut choice = match self.prompt(index).map(|prompt| prompt.text.clone()) {
            Some(echo) => self.choice(index, &echo, self.logprobs(index, prompt_logprobs, &[]), None),
            None if self.details.has_token_ids() => self.choice(index, "", Value::Null, None),
            None => return Vec::new(),
        };
        self.details.write_prompt(index, None, &*self.text, &mut choice);
        vec![self.frame(choice)]
    }

    fn on_text(&mut self, index: usize, text: &str, tokens: &[OutputToken]) -> Vec<SseEvent> {
        let choice = self.choice(index, text, self.logprobs(index, None, tokens), None);
        vec![self.frame(choice)]
    }

    fn on_finish(&mut self, index: usize, end: &Finish) -> Vec<SseEvent> {
        let mut choice = self.choice(index, "", Value::Null, Some(end.reason));
        choice["stop_reason"] = end.stop_reason();
        vec![self.frame(choice)]
    }

    fn on_done(&mut self, usage: &Usage) -> Vec<SseEvent> {
        self.envelope.done(OBJECT, usage)
    }

    fn full_response(&mut self, choices: &[ChoiceOutput], usage: &Usage) -> Value {
        let choices = choices.iter().enumerate().map(|(index, choice)| {
            let echo = self.prompt(index).map_or("", |prompt| prompt.text.as_str());
            let logprobs = self.logprobs(index, choice.prompt_logprobs.as_deref(), &choice.tokens);
            let text = format!("{echo}{}", choice.text);
            let mut object = self.choice(index, &text, logprobs, Some(choice.end.reason));
            self.details.write_prompt(index, choice.prompt_logprobs.as_deref(), &*self.text, &mut object);
            object["stop_reason"] = choice.end.stop_reason();
            self.details.complete(&mut object, &CHOICE_FIELDS);
            object
        });
        let choices = choices.collect();
        let mut body = self.envelope.body(OBJECT, choices);
        body["usage"] = usage.json();
        self.details.complete(&mut body, &REPLY_FIELDS);
        body
    }
}
