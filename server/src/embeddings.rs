//! `/v1/embeddings`.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, State};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use distkv_engine::engine::Output;
use distkv_kv::name::Salt;
use distkv_model::load::EmbeddingConfig;
use distkv_model::tokenizer::Purpose;
use serde_json::{Value, json};

use super::completions::{Input, read_inputs};
use super::dispatch::work::Work;
use super::dispatch::{Choice, Submission};
use super::error::ApiError;
use super::fields::Fields;
use super::job::{add_version, blocking};
use super::keys::Caller;
use super::model::Model;
use super::request::common_work;
use super::state::ServerState;
use super::text::TextModel;
use super::text::tokenize_error;
use super::upload::Upload;

/// Maximum inputs per request, as in OpenAI's API.
const MAX_INPUTS: usize = 2048;
/// Inputs submitted to the engine at once: enough to batch, few enough not to fill its queue.
const BATCH_SIZE: usize = 32;

pub(super) async fn embeddings(
    State(state): State<Arc<ServerState>>,
    Extension(caller): Extension<Caller>,
    body: Upload,
) -> Result<Response, ApiError> {
    let fields = Fields::from_body(body).await?;
    let model = &Model::of(&state, &fields).await?;
    let Some(config) = model.embedding.clone() else {
        return Err(ApiError::unsupported("model", "the served model is not an embedding model"));
    };
    let _admitted = state.admit()?;
    let use_base64 = match fields.string("encoding_format")? {
        None | Some("float") => false,
        Some("base64") => true,
        Some(other) => {
            let message = format!("`encoding_format` must be \"float\" or \"base64\", not \"{other}\"");
            return Err(ApiError::field("encoding_format", message));
        }
    };
    let work = common_work(&fields, caller, model)?;
    let salt = work.salts.of(model.isolates_keys);
    let (dimensions, keeps_length) = (fields.count("dimensions")?.or(config.dimensions), config.keeps_length);
    let is_wrong = |dimensions: &usize| !(1..=model.hidden).contains(dimensions);
    if let Some(dimensions) = dimensions.filter(is_wrong) {
        let message = format!("`dimensions` must be from 1 to {}, not {dimensions}", model.hidden);
        return Err(ApiError::field("dimensions", message));
    }
    let sources = read_inputs(&fields, "input", model)?;
    if sources.len() > MAX_INPUTS {
        return Err(ApiError::field("input", format!("too many inputs: {}, the limit is {MAX_INPUTS}", sources.len())));
    }
    let (text, context) = (model.text.clone(), model.max_len.min(config.max_tokens.unwrap_or(usize::MAX)));
    let inputs: Vec<Vec<u32>> = blocking(move || {
        // Keeps the reservation until the texts are tokenized.
        let _fields = fields;
        sources.into_iter().map(|source| tokens(source, &*text, &config, context, salt)).collect()
    })
    .await?;
    let prompt_tokens: usize = inputs.iter().map(Vec::len).sum();
    let (mut embeddings, mut version, mut pin) = (Vec::with_capacity(inputs.len()), None, None);
    for inputs in inputs.chunks(BATCH_SIZE) {
        let choices = inputs.iter().map(|input| (Work { prompt: input.clone(), ..work.clone() }, 0)).collect();
        let submitted;
        (submitted, pin) =
            Submission { model: model.clone(), choices, n: 1, is_stream: false, pin }.submit(&state).await?;
        for choice in submitted {
            embeddings.push(embedding(choice, &mut version).await?);
        }
    }
    let mut data = Vec::with_capacity(embeddings.len());
    for (index, mut embedding) in embeddings.into_iter().enumerate() {
        embedding.truncate(dimensions.unwrap_or(usize::MAX));
        if !keeps_length {
            normalize(&mut embedding);
        }
        let embedding =
            if use_base64 { STANDARD.encode(bytemuck::cast_slice(&embedding)).into() } else { json!(embedding) };
        data.push(json!({"object": "embedding", "index": index, "embedding": embedding}));
    }
    let usage = json!({"prompt_tokens": prompt_tokens, "total_tokens": prompt_tokens});
    let mut response: Value = json!({"object": "list", "model": model.name, "data": data, "usage": usage});
    add_version(&mut response, version.as_deref());
    Ok(Json(response).into_response())
}

fn tokens(
    source: Input,
    text: &dyn TextModel,
    config: &EmbeddingConfig,
    context: usize,
    salt: Salt,
) -> Result<Vec<u32>, ApiError> {
    let purpose = Purpose::Prompt { context, salt };
    let tokens = match source {
        Input::Text(input) => match config.conversation(&input) {
            Some(chat) => text.prompt(&chat, None, false, purpose).map(|prompt| prompt.tokens),
            None if config.prompt.is_empty() => text.encode_for(purpose, &input, true),
            None => text.encode_for(purpose, &(config.prompt.clone() + &input), true),
        }
        .map_err(|error| tokenize_error("input", &error))?,
        Input::Tokens(tokens) => tokens,
    };
    match tokens.len() {
        0 => Err(ApiError::field("input", "an entry of `input` is empty")),
        long if long > context => {
            Err(ApiError::too_long(format!("an input has {long} tokens; the model's limit is {context}"), "input"))
        }
        _ => Ok(tokens),
    }
}

/// Sets `version` to the weights' version, if the engine names one.
async fn embedding(mut choice: Choice, version: &mut Option<Arc<str>>) -> Result<Vec<f32>, ApiError> {
    loop {
        match choice.next().await? {
            Output::Embedding(embedding) => return Ok(embedding),
            Output::Version(name) => *version = Some(name),
            Output::Finished { .. } => return Err(ApiError::not_ready("a pause has aborted the request")),
            _ => {}
        }
    }
}

/// Scales to unit length, which clients that compare by dot product expect.
fn normalize(embedding: &mut [f32]) {
    let length = embedding.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>().sqrt().max(f64::MIN_POSITIVE);
    embedding.iter_mut().for_each(|x| *x = (f64::from(*x) / length) as f32);
}
