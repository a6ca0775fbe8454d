//! Runs all choices of a request within the node's memory budget, and sends the response.

use std::sync::{Arc, Weak};
use std::time::Instant;

use axum::response::Response;
use distkv_model::sampler::TokenLogprobs;
use distkv_model::vision::ImageFile;
use distkv_node::budget::{RequestBudget, Reservation};
use distkv_node::dispatch::work::TokenizedRequest;
use distkv_node::dispatch::{Choice, MIN_BUFFER_BYTES};
use distkv_node::model::Model;
use distkv_node::node::InflightGuard;
use distkv_node::timings::Timings;
use futures_util::future::OptionFuture;
use tokio::time::timeout;

use super::arrival::RequestArrival;
use super::choices::Choices;
use super::error::ApiError;
use super::formatter::{ChoiceOutput, CollectedOutput, ResponseFormatter};
use super::generation::{ChoiceEvent, Generation, OutputParams, OutputToken};
use super::length::MaxTokens;
use super::reply;
use super::request::GenerationOptions;
use super::streaming::StreamWriter;
use crate::offload::aside;
use crate::state::ServerState;

/// What a choice takes in the server, the dispatcher and the engine, whatever its request.
const CHOICE_BYTES: usize = 8 << 10;
/// The server, the dispatcher and the engine each hold a prompt and a choice's parameters, and may hold them once more
/// while they pass them on.
const COPIES: usize = 4;
/// The choices share their prompt, but each has tables of its blocks.
const TABLE_BYTES_PER_TOKEN: usize = 4;
/// Few tokens have a longer text.
const TEXT_BYTES: usize = 8;
/// The JSON of one logprob has about this size.
const LOGPROB_JSON_BYTES: usize = 80;
/// The reservation for a request's output grows in steps of this size.
const OUTPUT_STEP: usize = 256 << 10;
const LESS_OUTPUT: &str = "set `stream`, or lower `n` or `max_tokens`";

/// A request that is ready to run.
pub(super) struct PreparedRequest {
    pub options: GenerationOptions,
    /// The tokens of each prompt, with its `max_tokens`.
    pub prompts: Vec<(Vec<u32>, usize)>,
    pub images: Vec<ImageFile>,
    /// The response repeats the prompts, with their logprobs.
    pub scores_echo: bool,
    /// It has covered the body so far, and covers the choices from now on.
    pub reservation: Arc<Reservation>,
}

/// The memory that a request takes.
#[derive(Clone, Copy)]
struct Sizes {
    /// Before it has any output.
    choices: usize,
    /// The part of `choices` that is for the first output.
    output: usize,
    /// The JSON that the prompts cause in the response.
    repeated: usize,
    /// The top logprobs of a token, if it has any logprobs.
    logprobs: Option<usize>,
    /// The routed experts of a token.
    routing: usize,
}

impl Sizes {
    /// What a collected token takes, if its text has the usual length.
    fn token(self) -> usize {
        let logprobs = self.logprobs.map_or(0, |top| size_of::<OutputToken>() + size_of::<(u32, f32)>() * top);
        // An array may have twice the capacity that it needs.
        2 * (size_of::<u32>() + TEXT_BYTES + self.routing) + logprobs
    }

    fn logprobs_json(self) -> usize {
        self.logprobs.map_or(0, |top| (top + 1) * LOGPROB_JSON_BYTES)
    }
}

impl PreparedRequest {
    /// The formatter repeats this many bytes of the prompts.
    fn sizes(&self, formatted: usize) -> Sizes {
        let Self { options: GenerationOptions { n, sampling, details, stream, rules, .. }, prompts, .. } = self;
        let logprobs = sampling.logprobs.map(|top| top as usize).max(details.prompt_logprobs);
        let routing = details.routing.map_or(0, |(_, shape)| size_of::<u16>() * shape.width());
        let mut sizes = Sizes { choices: 0, output: 0, repeated: formatted, logprobs, routing };
        let scored = logprobs.filter(|_| self.scores_echo || details.prompt_logprobs.is_some());
        let scores = scored.map_or(0, |top| size_of::<TokenLogprobs>() + size_of::<(u32, f32)>() * top);
        let json = scored.map_or(0, |_| sizes.logprobs_json()) + 2 * routing + details.id_bytes();
        let parameters = size_of_val(&*sampling.logit_bias) + size_of_val(&*self.options.stop_tokens) + rules.bytes();
        for (prompt, max_tokens) in prompts {
            let output = if *stream { MIN_BUFFER_BYTES } else { MIN_BUFFER_BYTES.min(max_tokens * sizes.token()) };
            let per_token = TABLE_BYTES_PER_TOKEN + 2 * (scores + routing);
            sizes.choices += n * (CHOICE_BYTES + COPIES * parameters + prompt.len() * per_token + output);
            sizes.choices += COPIES * size_of_val(&**prompt);
            sizes.output += n * output;
            sizes.repeated += n * prompt.len() * json;
        }
        // A stream's events are written whole, and the others' JSON only as it is read.
        let kept = if *stream { COPIES * sizes.repeated / n } else { COPIES * formatted / n };
        let later = self.options.intent_grammars.iter().flat_map(|it| [&it.call, &it.reply]);
        let grammars = sampling.constraint.iter().chain(later).map(|it| it.bytes(n * prompts.len()));
        sizes.choices += kept + grammars.sum::<usize>();
        sizes
    }

    /// The tokens of all choices, if nothing but their `max_tokens` can end them. Otherwise 0.
    fn certain_tokens(&self) -> usize {
        let GenerationOptions { n, max_tokens, stop, stop_tokens, sampling, .. } = &self.options;
        let may_stop = !stop_tokens.is_empty() || !stop.strings.is_empty() || sampling.constraint.is_some();
        match max_tokens {
            MaxTokens::Tokens(tokens) if !may_stop => tokens.saturating_mul(n * self.prompts.len()),
            _ => 0,
        }
    }

    /// Submits a request with one choice, whose caller reads the events itself.
    pub(super) async fn start<'a>(
        self,
        state: &Arc<ServerState>,
        model: &'a Arc<Model>,
    ) -> Result<Generation<'a>, ApiError> {
        let (prompt, max_tokens) = &self.prompts[0];
        let specs = self.options.specs(model, prompt, &self.images, *max_tokens, self.scores_echo)?;
        let (choice, params, timings) =
            submit(state.clone(), model.clone(), specs, 1, true, Instant::now()).await?.remove(0);
        Ok(Generation::new(choice, &*model.text, params, timings))
    }

    /// Submits the choices and returns the response. Nothing is sent until engines have accepted all of them, so that a
    /// refusal is an HTTP error. Only a stream that has to wait for a long time begins sooner.
    pub(super) async fn run(
        self,
        state: &Arc<ServerState>,
        model: &Arc<Model>,
        (arrival, admitted): (RequestArrival, InflightGuard),
        mut formatter: Box<dyn ResponseFormatter>,
    ) -> Result<Response, ApiError> {
        let sizes = self.sizes(formatter.repeated_bytes());
        let certain_output = self.certain_tokens().saturating_mul(sizes.token());
        let Self { options, prompts, images, scores_echo, reservation } = self;
        if !options.stream && certain_output > state.budget.per_request() {
            return Err(too_much("output needs", certain_output, &state.budget, LESS_OUTPUT));
        }
        if sizes.choices > state.budget.per_request() {
            let advice = "lower `n`, or send fewer prompts or logprobs";
            return Err(too_much("choices need", sizes.choices, &state.budget, advice));
        }
        let bytes = sizes.choices + images.iter().map(|image| image.bytes().len()).sum::<usize>();
        reservation.shrink(bytes);
        reservation.grow(bytes).await?;
        let n = options.n;
        let stream = options.stream;
        let prompt_tokens = prompts.iter().map(|(it, _)| it.len()).sum();
        model.record.charge(prompt_tokens)?;
        let specs = aside((sizes.choices - sizes.output) / COPIES, || {
            let mut specs = Vec::new();
            for (prompt, max_tokens) in prompts {
                formatter.details().into_iter().for_each(|details| details.add_prompt(&prompt));
                specs.extend(options.specs(model, &prompt, &images, max_tokens, scores_echo)?);
            }
            Ok::<_, ApiError>(specs)
        })?;
        let mut submitted = Box::pin(submit(state.clone(), model.clone(), specs, n, stream, arrival.at));
        if !stream {
            let choices = start(submitted.await?, model, n, prompt_tokens);
            let unread = state.budget_for(model.record.is_background()).open_for_output();
            let output = collect(choices, &mut *formatter, sizes, &unread, &state.budget).await?;
            let text: usize = output.choices.iter().map(|choice| choice.text.len()).sum();
            aside(text + sizes.repeated, || formatter.conclude(&output));
            OptionFuture::from(formatter.storing()).await;
            let per_token = sizes.logprobs_json() + 2 * sizes.routing + options.details.id_bytes();
            let bytes = 512 * output.choices.len() + text + sizes.repeated + output.usage.completion_tokens * per_token;
            let write = move |sink: &mut _| formatter.write(&output, sink).inspect(|()| drop(unread));
            return Ok(reply::label(&model.provenances, reply::respond(bytes, reservation, write)?));
        }
        let accepted = timeout(state.keep_alive, &mut submitted).await.ok().transpose()?;
        let (mut writer, response) = StreamWriter::open(formatter, state.keep_alive, sizes.repeated / n);
        let state = state.clone();
        let model = model.clone();
        let closed = writer.closed();
        tokio::spawn(async move {
            let _held = (admitted, reservation);
            let send = async {
                let accepted = match accepted {
                    Some(accepted) => accepted,
                    None => writer.wait_for(submitted).await?,
                };
                writer.send_all(start(accepted, &model, n, prompt_tokens)).await
            };
            let send = async { state.unless_revoked(model.record.holder().caller.key, send).await? };
            let sent = tokio::select! {
                biased;
                // The client has disconnected, and dropping the choices cancels them.
                () = closed => return,
                sent = state.unless_cut_off(send) => sent.unwrap_or_else(|cut_off| Err(cut_off.into())),
            };
            let record = model.record.clone();
            drop(model);
            if let Err(error) = sent {
                record.end(error.status.as_u16(), Some(error.code));
                writer.fail(&error).await;
            }
        });
        Ok(response)
    }
}

fn too_much(what: &str, bytes: usize, budget: &RequestBudget, advice: &str) -> ApiError {
    let [needed, limit] = [bytes.div_ceil(1 << 20), budget.per_request() >> 20];
    ApiError::invalid(format!(
        "this request's {what} {needed} MiB of memory, and this node's limit is {limit} MiB; {advice}"
    ))
}

/// A choice that an engine has accepted.
type Accepted = (Choice, OutputParams, Timings);

/// The request has `n` choices for each prompt, and has `arrived` at that time.
async fn submit(
    state: Arc<ServerState>,
    model: Arc<Model>,
    specs: Vec<(TokenizedRequest, usize, OutputParams)>,
    n: usize,
    is_stream: bool,
    arrived: Instant,
) -> Result<Vec<Accepted>, ApiError> {
    let prepare = |(mut work, max_tokens, params): (TokenizedRequest, usize, OutputParams)| {
        work.sampling.seed.get_or_insert_with(|| state.next_seed());
        let metrics = if work.is_timed_by_runner { Weak::new() } else { model.metrics.clone() };
        let timings = Timings::new(metrics, arrived, params.prompt_tokens);
        ((work, max_tokens), (params, timings))
    };
    let (choices, mut outputs): (_, Vec<_>) = specs.into_iter().map(prepare).unzip();
    let submitted = Choice::submit_all(&state, &model, (choices, n), is_stream, None).await;
    let (choices, _) = submitted.inspect_err(|_| outputs.iter_mut().for_each(|(_, timings)| timings.discard()))?;
    Ok(choices.into_iter().zip(outputs).map(|(choice, (params, timings))| (choice, params, timings)).collect())
}

fn start(accepted: Vec<Accepted>, model: &Model, n: usize, prompt_tokens: usize) -> Choices<'_> {
    let start = |(choice, params, timings)| Generation::new(choice, &*model.text, params, timings);
    Choices::new(accepted.into_iter().map(start), n, prompt_tokens, &model.record)
}

/// Collects every choice, and has `unread` cover what exceeds the `sizes`. Dropping the future cancels the choices.
async fn collect(
    mut choices: Choices<'_>,
    formatter: &mut dyn ResponseFormatter,
    sizes: Sizes,
    unread: &Reservation,
    budget: &RequestBudget,
) -> Result<CollectedOutput, ApiError> {
    let mut collected = Vec::from_iter((0..choices.running()).map(|_| ChoiceOutput::default()));
    let mut bytes = 0;
    while let Some((index, event)) = choices.next(formatter.details()).await {
        let choice = &mut collected[index];
        match event {
            ChoiceEvent::Started { prompt_logprobs } => choice.prompt_logprobs = prompt_logprobs,
            ChoiceEvent::Text { text, tokens } => {
                bytes += 2 * text.len().saturating_sub(TEXT_BYTES) + sizes.token() * tokens.len().max(1);
                choice.text.push_str(&text);
                choice.tokens.extend(tokens);
            }
            ChoiceEvent::Finished(end, last) => {
                choice.text.push_str(&last.text);
                choice.tokens.extend(last.tokens);
                choice.end = end;
            }
            ChoiceEvent::Failed(error) => return Err(error),
        }
        if bytes > budget.per_request() {
            return Err(too_much("output needs over", bytes, budget, LESS_OUTPUT));
        }
        if bytes > sizes.output + unread.bytes() {
            unread.grow(bytes - sizes.output + OUTPUT_STEP).await?;
        }
    }
    Ok(CollectedOutput { choices: collected, usage: choices.usage, version: choices.version })
}
