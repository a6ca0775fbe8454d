//! `/v1/completions`.

mod response;

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use distkv_node::TextModel;
use distkv_node::keys::Caller;
use distkv_node::model::Model;
use distkv_text::parser::ParserConfig;
use distkv_text::tokenizer::Purpose;
use response::CompletionFormatter;
use serde_json::Value;

use super::arrival::RequestArrival;
use super::body::TokenField;
use super::error::ApiError;
use super::fields::{Fields, token_ids, type_error};
use super::job::PreparedRequest;
use super::length::MaxTokens;
use super::request::{GenerationOptions, logprob_count};
use super::state::ServerState;
use super::tools::Tools;
use super::upload::BodyUpload;
use crate::error::tokenize_error;
use crate::offload::for_client;

/// OpenAI's default.
const DEFAULT_MAX_TOKENS: usize = 16;

/// A tokenized prompt, with its text for `echo`.
pub(super) struct TokenizedPrompt {
    tokens: Vec<u32>,
    text: String,
    /// Character offset of each token in `text`; only set for `echo`.
    offsets: Vec<usize>,
}

impl TokenizedPrompt {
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
    body: BodyUpload,
) -> Result<Response, ApiError> {
    let arrival = RequestArrival::now();
    let origin = arrival.origin;
    let fields = Fields::with_tokens(body, TokenField::Prompt).await?;
    let model = &crate::model::generating(&state, &fields).await?;
    let admitted = state.admit()?;
    let options = fields.aside(|| GenerationOptions::read(&fields, caller, model))?;
    let (job, echoed) = prepare(fields, options, model).await?;
    let formatter = Box::new(CompletionFormatter::new(origin, model, &job.options, echoed));
    job.run(&state, model, (arrival, admitted), formatter).await
}

/// Tokenizes the prompts. With `echo`, it also returns them.
pub(super) async fn prepare(
    fields: Fields,
    mut options: GenerationOptions,
    model: &Arc<Model>,
) -> Result<(PreparedRequest, Vec<TokenizedPrompt>), ApiError> {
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
    let served = model.clone();
    let reservation = fields.reservation();
    let (mut options, prompts, echoed) = for_client(move |checkpoint| {
        let sources = read_inputs(&fields, "prompt", &served)?;
        options.check_choices(sources.len())?;
        let mut prompts = Vec::new();
        let mut echoed = Vec::new();
        for source in sources {
            checkpoint.pass()?;
            let mut prompt =
                read_prompt(source, &*served.text, (&options, options.purpose(&served, checkpoint)), special, echo)
                    .map_err(|error| tokenize_error("prompt", &error))?;
            let max_tokens =
                options.resolve_max_tokens(prompt.tokens.len(), "prompt", Some(DEFAULT_MAX_TOKENS), &served)?;
            prompts.push((if echo { prompt.tokens.clone() } else { std::mem::take(&mut prompt.tokens) }, max_tokens));
            echoed.extend(echo.then_some(prompt));
        }
        Ok((options, prompts, echoed))
    })
    .await?;
    options.compile(&ParserConfig::default(), &Tools::default(), model).await?;
    let scores_echo = echo && options.sampling.logprobs.is_some();
    Ok((PreparedRequest { options, prompts, images: Vec::new(), scores_echo, reservation }, echoed))
}

/// A prompt or embedding input as the client sent it.
pub(super) enum GivenInput {
    Text(String),
    Tokens(Vec<u32>),
}

/// Reads `field` as a string, an array of strings, an array of token IDs, or an array of token ID arrays.
pub(super) fn read_inputs(fields: &Fields, field: &str, model: &Model) -> Result<Vec<GivenInput>, ApiError> {
    const EXPECTED: &str = "a string, an array of strings, an array of token ids or an array of such arrays";
    if let Some(lists) = fields.token_lists(field, model.input_vocab)? {
        return Ok(lists.iter().cloned().map(GivenInput::Tokens).collect());
    }
    let given = fields.get(field).ok_or_else(|| ApiError::field(field, format!("`{field}` is required")))?;
    let values = match given {
        Value::String(text) => return Ok(vec![GivenInput::Text(text.clone())]),
        Value::Array(values) if values.is_empty() => {
            return Err(ApiError::field(field, format!("`{field}` is an empty array")));
        }
        Value::Array(values) => values,
        other => return Err(type_error(field, EXPECTED, other)),
    };
    if values[0].is_number() {
        return Ok(vec![GivenInput::Tokens(token_ids(field, values, model.input_vocab)?)]);
    }
    values
        .iter()
        .map(|value| match value {
            Value::String(text) => Ok(GivenInput::Text(text.clone())),
            Value::Array(ids) => Ok(GivenInput::Tokens(token_ids(field, ids, model.input_vocab)?)),
            other => Err(type_error(field, EXPECTED, other)),
        })
        .collect()
}

fn read_prompt(
    source: GivenInput,
    text: &dyn TextModel,
    (options, purpose): (&GenerationOptions, Purpose),
    special: bool,
    echo: bool,
) -> anyhow::Result<TokenizedPrompt> {
    match source {
        GivenInput::Text(string) => {
            let mut prompt = TokenizedPrompt::new(text.encode_for(purpose, &string, special)?, string);
            // As in transformers, truncation spares the BOS token.
            let bos = if special && options.truncation.is_some() { text.encode("", true)? } else { Vec::new() };
            let spared = bos.iter().zip(&prompt.tokens).take_while(|(a, b)| a == b).count();
            if options.truncate(&mut prompt.tokens, spared) {
                return read_prompt(GivenInput::Tokens(prompt.tokens), text, (options, purpose), special, echo);
            }
            if echo {
                let plain = text.encode_for(purpose, &prompt.text, false)?;
                let added = (0..prompt.tokens.len()).find(|at| prompt.tokens[*at..].starts_with(&plain));
                prompt.compute_offsets(text, added.unwrap_or(0))?;
            }
            Ok(prompt)
        }
        GivenInput::Tokens(mut tokens) => {
            options.truncate(&mut tokens, 0);
            let mut prompt = TokenizedPrompt::new(tokens, String::new());
            if echo {
                prompt.text = text.decode(&prompt.tokens, false)?;
                prompt.compute_offsets(text, 0)?;
            }
            Ok(prompt)
        }
    }
}
