//! What the routes of embeddings, scores and classes share. Each turns its texts into inputs (`tokens`), has a vector
//! computed for each input, and derives its response from the vectors.

pub(crate) mod inputs;
pub(crate) mod tokens;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use axum::response::Response;
use distkv_cluster::dispatch::message::RunnerOutput;
use distkv_engine::engine::InputSpan;
use distkv_model::encoder::Input;
use distkv_node::accounts::TokenCounts;
use distkv_node::budget::Reservation;
use distkv_node::dispatch::Choice;
use distkv_node::dispatch::work::{Detail, MAX_ELEMENTS, TokenizedRequest};
use distkv_node::model::Model;
use distkv_node::provenance::Provenances;
use serde::Serialize;

use crate::error::ApiError;
use crate::fields::Fields;
use crate::offload::aside;
use crate::reply::{self, ReplySink};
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
    /// Covers the vectors.
    #[serde(skip)]
    reservation: Arc<Reservation>,
}

#[derive(Serialize)]
struct Usage {
    prompt_tokens: usize,
    total_tokens: usize,
}

impl Vectors {
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[f32]> {
        self.values.chunks_exact(self.width)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut [f32]> {
        self.values.chunks_exact_mut(self.width)
    }

    pub fn bytes(&self) -> usize {
        size_of_val(&*self.values)
    }
}

impl Summary {
    /// The response of about `bytes` that `write` produces. It must include the summary's fields.
    pub fn respond(
        self,
        bytes: usize,
        write: impl FnOnce(&Self, &mut ReplySink) -> io::Result<()> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let provenances = self.provenances.clone();
        let reservation = self.reservation.clone();
        Ok(reply::label(&provenances, reply::respond(bytes, reservation, move |sink| write(&self, sink))?))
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

/// Computes the vectors of `inputs`, all with the same weights. `work` has no prompt. The caller keeps `kept_bytes`
/// of the request for its response.
pub(crate) async fn compute(
    state: &Arc<ServerState>,
    model: &Arc<Model>,
    work: TokenizedRequest,
    inputs: Vec<Input>,
    kept_bytes: usize,
) -> Result<Pooled, ApiError> {
    let width = model.hidden;
    let tokens: usize = inputs.iter().map(|input| input.tokens.len()).sum();
    model.record.charge(tokens)?;
    // The tokens are here and in the engine, and the vectors in their choices and in `values`.
    let reservation = state.budget_for(model.record.is_background()).open();
    let bytes = 3 * size_of::<u32>() * tokens;
    reservation.grow(bytes + 2 * size_of::<f32>() * inputs.len() * width + kept_bytes).await?;
    let mut values = Vec::with_capacity(inputs.len() * width);
    let max_inputs = model.pooler.is_encoder.then_some(MAX_ELEMENTS / width);
    let mut packs = aside(tokens, || pack(&work, inputs, max_inputs)).into_iter();
    let window = if model.pooler.is_encoder { usize::MAX } else { WINDOW };
    let mut running = VecDeque::new();
    let mut pin = None;
    let mut version = None;
    loop {
        if running.len() <= window / 2 && packs.len() > 0 {
            let choices = Vec::from_iter(packs.by_ref().take(window - running.len()).map(|work| (work, 0)));
            let lengths = |(work, _): &(TokenizedRequest, _)| (work.prompt.len(), work.inputs.len().max(1) * width);
            let lengths = Vec::from_iter(choices.iter().map(lengths));
            let (choices, source) = Choice::submit_all(state, model, (choices, 1), false, pin).await?;
            running.extend(choices.into_iter().zip(lengths));
            pin = source;
        }
        let Some((choice, (prompt, length))) = running.pop_front() else { break };
        let vectors = result(choice, &mut version).await?;
        if vectors.len() != length {
            let problem = format!("the model has returned {} numbers instead of {length}", vectors.len());
            return Err(ApiError::internal(problem));
        }
        model.record.count(TokenCounts { prompt, ..TokenCounts::default() });
        values.extend(vectors);
    }
    let usage = Usage { prompt_tokens: tokens, total_tokens: tokens };
    let provenances = model.provenances.clone();
    let summary = Summary { model: model.name.clone(), usage, weight_version: version, provenances, reservation };
    Ok(Pooled { vectors: Vectors { values, width }, summary })
}

/// Divides `inputs` among choices. A choice of an encoder has at most `max_inputs`, and one of a decoder has one.
fn pack(work: &TokenizedRequest, inputs: Vec<Input>, max_inputs: Option<usize>) -> Vec<TokenizedRequest> {
    let lengths = || inputs.iter().map(|input| input.tokens.len());
    let max_tokens = PACK_TOKENS.max(lengths().sum::<usize>() / WINDOW + lengths().max().unwrap_or(0));
    let mut packs = Vec::<(Vec<u32>, Vec<InputSpan>)>::new();
    for input in inputs {
        let span = max_inputs.map(|_| InputSpan::of(&input));
        match packs.last_mut() {
            Some((tokens, spans))
                if spans.len() < max_inputs.unwrap_or(0) && tokens.len() + input.tokens.len() <= max_tokens =>
            {
                tokens.extend(input.tokens);
                spans.extend(span);
            }
            _ => packs.push((input.tokens, Vec::from_iter(span))),
        }
    }
    packs
        .into_iter()
        .map(|(tokens, inputs)| TokenizedRequest { prompt: tokens.into(), inputs, ..work.clone() })
        .collect()
}

/// Sets `version` to the weights' version, if the engine names one.
async fn result(mut choice: Choice, version: &mut Option<String>) -> Result<Vec<f32>, ApiError> {
    let mut vectors = None;
    loop {
        match choice.next().await? {
            RunnerOutput::Detail(Detail::Embedding(values)) => vectors = Some(values),
            RunnerOutput::Detail(Detail::Version(name)) => *version = Some(name),
            RunnerOutput::Finished(_) => {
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
