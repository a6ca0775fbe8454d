//! What the routes of embeddings, scores and classes share. Each turns its texts into inputs (`tokens`), has a vector
//! computed for each input, and derives its response from the vectors.

pub(crate) mod inputs;
pub(crate) mod kind;
pub(crate) mod tokens;

use std::collections::VecDeque;
use std::sync::Arc;

use axum::Json;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use distkv_engine::engine::{InputSpan, Output};
use distkv_model::encoder::Input;
use serde::Serialize;
use serde_json::Value;

use crate::dispatch::work::{MAX_ELEMENTS, Work};
use crate::dispatch::{Choice, Submission};
use crate::error::ApiError;
use crate::fields::Fields;
use crate::job::blocking;
use crate::model::Model;
use crate::provenance::Provenances;
use crate::state::ServerState;

/// Maximum inputs per request, as in OpenAI's API.
const MAX_INPUTS: usize = 2048;
/// The most choices of a request that are submitted at once: enough to batch, few enough not to fill an engine's queue.
/// More follow when half of them have ended, so the engine does not wait for them. An encoder's choices grow instead, so
/// that its whole request has begun when a drain or a sleep does.
const WINDOW: usize = 32;
/// An encoder's inputs share a choice up to at least this many tokens. That spreads the cost of dispatching over short
/// inputs, and still divides a large request among replicas.
const PACK_TOKENS: usize = 1024;
/// A response with more numbers than this is written off the server's threads.
const MAX_INLINE_NUMBERS: usize = 32 << 10;

/// The vectors of a request's inputs.
pub(crate) struct Pooled {
    pub vectors: Vectors,
    pub summary: Summary,
}

pub(crate) struct Vectors {
    /// `[inputs, width]`.
    values: Vec<f32>,
    width: usize,
}

/// The fields that all responses have.
#[derive(Serialize)]
pub(crate) struct Summary {
    model: String,
    usage: Usage,
    /// Set if the engine names the version of its weights.
    #[serde(skip_serializing_if = "Option::is_none")]
    weight_version: Option<String>,
    #[serde(skip)]
    provenances: Arc<Provenances>,
}

#[derive(Serialize)]
struct Usage {
    prompt_tokens: usize,
    total_tokens: usize,
}

impl Vectors {
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut [f32]> {
        self.values.chunks_exact_mut(self.width)
    }
}

impl Summary {
    /// `body` must be an object.
    pub fn added_to(self, body: Value) -> impl Serialize {
        #[derive(Serialize)]
        struct Both {
            #[serde(flatten)]
            body: Value,
            #[serde(flatten)]
            summary: Summary,
        }
        Both { body, summary: self }
    }

    pub fn respond(self, body: Value) -> Response {
        self.provenances.clone().label(Json(self.added_to(body)).into_response())
    }
}

impl Pooled {
    /// The response whose JSON body `write` returns.
    pub async fn respond(
        self,
        write: impl FnOnce(Self) -> serde_json::Result<Vec<u8>> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let (is_small, provenances) =
            (self.vectors.values.len() <= MAX_INLINE_NUMBERS, self.summary.provenances.clone());
        let write = move || write(self).map_err(|error| ApiError::internal(format!("cannot write JSON: {error}")));
        let body = if is_small { write() } else { blocking(write).await }?;
        Ok(provenances.label(([(header::CONTENT_TYPE, "application/json")], body).into_response()))
    }
}

/// Whether vectors are normalized or logits activated, if the request or the node says so. vLLM's field has had several
/// names.
pub(crate) fn use_activation(fields: &Fields, model: &Model) -> Result<Option<bool>, ApiError> {
    let given = ["use_activation", "normalize", "activation", "softmax"].into_iter().map(|name| fields.bool(name));
    Ok(given.filter_map(Result::transpose).next().transpose()?.or(model.pooler.use_activation))
}

pub(crate) fn check_count(field: &str, inputs: usize) -> Result<(), ApiError> {
    match inputs > MAX_INPUTS {
        true => Err(ApiError::field(field, format!("too many inputs: {inputs}, the limit is {MAX_INPUTS}"))),
        false => Ok(()),
    }
}

/// Computes the vectors of `inputs`, all with the same weights. `work` has no prompt.
pub(crate) async fn compute(
    state: &Arc<ServerState>,
    model: &Arc<Model>,
    work: Work,
    inputs: Vec<Input>,
) -> Result<Pooled, ApiError> {
    let (width, tokens) = (model.hidden, inputs.iter().map(|input| input.tokens.len()).sum());
    let mut values = Vec::with_capacity(inputs.len() * width);
    let mut packs = pack(&work, inputs, model.pooler.is_encoder.then_some(MAX_ELEMENTS / width)).into_iter();
    let window = if model.pooler.is_encoder { usize::MAX } else { WINDOW };
    let (mut running, mut pin, mut version) = (VecDeque::new(), None, None);
    loop {
        if running.len() <= window / 2 && packs.len() > 0 {
            let choices = Vec::from_iter(packs.by_ref().take(window - running.len()).map(|work| (work, 0)));
            let lengths = Vec::from_iter(choices.iter().map(|(work, _)| work.inputs.len().max(1) * width));
            let submission = Submission { model: model.clone(), choices, n: 1, is_stream: false, pin };
            let (choices, source) = submission.submit(state).await?;
            running.extend(choices.into_iter().zip(lengths));
            pin = source;
        }
        let Some((choice, length)) = running.pop_front() else { break };
        let vectors = result(choice, &mut version).await?;
        if vectors.len() != length {
            let problem = format!("the model has returned {} numbers instead of {length}", vectors.len());
            return Err(ApiError::internal(problem));
        }
        values.extend(vectors);
    }
    let usage = Usage { prompt_tokens: tokens, total_tokens: tokens };
    let summary =
        Summary { model: model.name.clone(), usage, weight_version: version, provenances: model.provenances.clone() };
    Ok(Pooled { vectors: Vectors { values, width }, summary })
}

/// Divides `inputs` among choices. A choice of an encoder has at most `max_inputs`, and one of a decoder has one.
fn pack(work: &Work, inputs: Vec<Input>, max_inputs: Option<usize>) -> Vec<Work> {
    let lengths = || inputs.iter().map(|input| input.tokens.len());
    let max_tokens = PACK_TOKENS.max(lengths().sum::<usize>() / WINDOW + lengths().max().unwrap_or(0));
    let mut packs = Vec::<Work>::new();
    for input in inputs {
        let span = max_inputs.map(|_| InputSpan::of(&input));
        let fits = |pack: &&mut Work| {
            pack.inputs.len() < max_inputs.unwrap_or(0) && pack.prompt.len() + input.tokens.len() <= max_tokens
        };
        match packs.last_mut().filter(fits) {
            Some(pack) => {
                pack.prompt.extend(input.tokens);
                pack.inputs.extend(span);
            }
            None => packs.push(Work { prompt: input.tokens, inputs: Vec::from_iter(span), ..work.clone() }),
        }
    }
    packs
}

/// Sets `version` to the weights' version, if the engine names one.
async fn result(mut choice: Choice, version: &mut Option<String>) -> Result<Vec<f32>, ApiError> {
    let mut vectors = None;
    loop {
        match choice.next().await? {
            Output::Embedding(values) => vectors = Some(values),
            Output::Version(name) => *version = Some(name.to_string()),
            Output::Finished { .. } => {
                return vectors.ok_or_else(|| ApiError::not_ready("a pause has aborted the request"));
            }
            _ => {}
        }
    }
}

/// Never 0, so that it can divide.
pub(crate) fn norm(vector: &[f32]) -> f64 {
    vector.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>().sqrt().max(f64::MIN_POSITIVE.sqrt())
}
