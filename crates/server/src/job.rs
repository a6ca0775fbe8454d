//! Runs all choices of a request and sends the response, as one JSON object or as server-sent events (SSE).

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use distkv_model::sampler::TokenLogprobs;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;

use super::arrival::{Arrival, Origin};
use super::dispatch::{Choice, Submission};
use super::error::ApiError;
use super::generation::{ChoiceSpec, Event, Finish, Generation, OutputParams, OutputToken};
use super::model::Model;
use super::request::Options;
use super::state::{InflightGuard, ServerState};
use super::text::TextModel;
use super::timings::Timings;
use super::token_details::TokenDetails;

/// Events buffered for a slow client before the server stops reading its choices.
const BACKLOG: usize = 64;

/// Formats the response of one endpoint. The `on_*` methods return SSE events.
pub(super) trait ResponseFormatter: Send {
    /// `None` if the endpoint returns no token details.
    fn details(&mut self) -> Option<&mut TokenDetails> {
        None
    }
    /// Called before `on_start`, with what is known of the usage by then.
    fn on_prompt_usage(&mut self, _: &Usage) {}
    /// Called before each event of a stream's choice, with the tokens of that choice so far.
    fn on_choice_usage(&mut self, _: Usage) {}
    /// Called before a choice's first text.
    fn on_start(&mut self, choice: usize, prompt_logprobs: Option<&[TokenLogprobs]>) -> Vec<SseEvent>;
    /// Called for each new piece of text.
    fn on_text(&mut self, choice: usize, text: &str, tokens: &[OutputToken]) -> Vec<SseEvent>;
    /// Called when a choice finishes.
    fn on_finish(&mut self, choice: usize, end: &Finish) -> Vec<SseEvent>;
    /// Called after all choices have finished.
    fn on_done(&mut self, usage: &Usage) -> Vec<SseEvent>;
    /// Called instead of `on_done` if the request fails mid-stream.
    fn on_error(&mut self, error: &ApiError) -> Vec<SseEvent> {
        vec![SseEvent::data(&error.body())]
    }
    /// Called when a stream has had no event for a while.
    fn on_idle(&mut self) -> Vec<SseEvent> {
        vec![SseEvent::waiting()]
    }
    /// Builds the non-streaming response body.
    fn full_response(&mut self, choices: &[ChoiceOutput], usage: &Usage) -> Value;
    /// Called after `on_done` or `full_response`. Their result is sent when the future has resolved.
    fn storing(&mut self) -> Option<BoxFuture<'static, ()>> {
        None
    }
}

/// One server-sent event.
pub(super) struct SseEvent(String);

impl SseEvent {
    pub(super) fn data(data: &Value) -> Self {
        Self(format!("data: {data}\n\n"))
    }

    /// An event named after the `type` field of `data`.
    pub(super) fn named(data: &Value) -> Self {
        Self(format!("event: {}\ndata: {data}\n\n", data["type"].as_str().unwrap_or_default()))
    }

    /// A comment, which keeps a stream alive.
    fn waiting() -> Self {
        Self(": waiting\n\n".into())
    }

    /// Like [`add_version`], for an event whose data is an object.
    fn with_version(self, version: Option<&str>) -> Self {
        match version.zip(self.0.strip_suffix("}\n\n")) {
            Some((version, open)) => Self(format!("{open},\"weight_version\":{}}}\n\n", Value::from(version))),
            None => self,
        }
    }
}

/// Names the last version of the weights that a response has used, if the engine has reported one.
pub(super) fn add_version(body: &mut Value, version: Option<&str>) {
    if let Some(version) = version {
        body["weight_version"] = version.into();
    }
}

/// Which chunks of a stream have a `usage`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamUsage {
    Never,
    /// An extra chunk at the end.
    AtEnd,
    /// Also every other chunk, for its own choice.
    Continuous,
}

/// The fields around `choices` that completions and chat completions have in common.
pub(super) struct Envelope {
    id: String,
    created: u64,
    model: String,
    include_usage: StreamUsage,
    /// Of the choice that the next chunk belongs to.
    pub choice_usage: Usage,
}

impl Envelope {
    /// The response's ID has `prefix`, e.g. `chatcmpl-…`.
    pub(super) fn new(prefix: &str, Origin { id, created }: Origin, model: &Model, options: &Options) -> Self {
        let id = options.request_id.clone().unwrap_or_else(|| format!("{id:032x}"));
        let (id, model, include_usage) = (format!("{prefix}-{id}"), model.name.clone(), options.include_usage);
        Self { id, created, model, include_usage, choice_usage: Usage::default() }
    }

    pub(super) fn body(&self, object: &str, choices: Vec<Value>) -> Value {
        json!({"id": self.id, "object": object, "created": self.created, "model": self.model, "choices": choices})
    }

    /// Wraps a choice in a stream chunk.
    pub(super) fn chunk(&self, object: &str, choice: Value) -> Value {
        let mut body = self.body(object, vec![choice]);
        match self.include_usage {
            StreamUsage::Never => {}
            StreamUsage::AtEnd => body["usage"] = Value::Null,
            StreamUsage::Continuous => body["usage"] = self.choice_usage.json(),
        }
        body
    }

    /// The events that end a stream.
    pub(super) fn done(&self, object: &str, usage: &Usage) -> Vec<SseEvent> {
        let mut frames = Vec::new();
        if self.include_usage != StreamUsage::Never {
            let mut body = self.body(object, Vec::new());
            body["usage"] = usage.json();
            frames.push(SseEvent::data(&body));
        }
        frames.push(SseEvent("data: [DONE]\n\n".into()));
        frames
    }
}

/// The complete output of a choice.
#[derive(Default)]
pub(super) struct ChoiceOutput {
    pub prompt_logprobs: Option<Vec<TokenLogprobs>>,
    pub text: String,
    pub tokens: Vec<OutputToken>,
    pub end: Finish,
}

/// A request that is ready to run.
pub(super) struct Job {
    pub specs: Vec<ChoiceSpec>,
    /// Total prompt tokens; each prompt counts once, regardless of `n`.
    pub prompt_tokens: usize,
    /// Choices per prompt.
    pub n: usize,
    pub stream: bool,
    pub arrival: Arrival,
    pub formatter: Box<dyn ResponseFormatter>,
}

impl Job {
    /// Submits the choices and returns the response. Nothing is sent until engines have accepted all of them, so that a
    /// refusal is an HTTP error. Only a stream that has to wait for a long time begins sooner.
    pub(super) async fn run(
        self,
        state: &Arc<ServerState>,
        model: &Arc<Model>,
        admitted: InflightGuard,
    ) -> Result<Response, ApiError> {
        let Self { specs, prompt_tokens, n, stream, arrival, mut formatter } = self;
        let usage = Usage { prompt_tokens, n, ..Usage::default() };
        let mut submitted = Box::pin(submit(state.clone(), model.clone(), specs, n, stream, arrival.at));
        if !stream {
            let choices = Choices::new(submitted.await?, &*model.text);
            let body = collect(choices, &mut *formatter, usage).await?;
            return Ok(model.provenances.label(axum::Json(body).into_response()));
        }
        let accepted = timeout(state.keep_alive, &mut submitted).await.ok().transpose()?;
        let ((pieces, body), state, text) = (mpsc::channel(BACKLOG), state.clone(), model.text.clone());
        tokio::spawn(async move {
            let (_admitted, mut writer) =
                (admitted, Writer { formatter, pieces: &pieces, keep_alive: state.keep_alive });
            let send = async {
                let accepted = match accepted {
                    Some(accepted) => accepted,
                    None => writer.wait_for(submitted).await?,
                };
                writer.send_all(Choices::new(accepted, &*text), usage).await
            };
            let sent = tokio::select! {
                // The client has disconnected, and dropping the choices cancels them.
                () = pieces.closed() => return,
                sent = state.unless_cut_off(send) => sent.flatten(),
            };
            // The error event ends the stream, without `on_done`.
            if let Err(error) = sent {
                let events = writer.formatter.on_error(&error);
                writer.send(events, None).await;
            }
        });
        Ok(event_stream(Body::from_stream(ReceiverStream::new(body).map(Ok::<_, Infallible>))))
    }
}

/// A choice that an engine has accepted.
type Accepted = (Choice, OutputParams, Timings);

/// The request has `n` choices for each prompt, and has `arrived` at that time.
async fn submit(
    state: Arc<ServerState>,
    model: Arc<Model>,
    specs: Vec<ChoiceSpec>,
    n: usize,
    is_stream: bool,
    arrived: Instant,
) -> Result<Vec<Accepted>, ApiError> {
    let routing_width = model.policy.routing.map_or(0, |shape| shape.width());
    let prepare = |ChoiceSpec { mut work, max_tokens, stop, prompt_only }| {
        work.sampling.seed.get_or_insert_with(|| state.next_seed());
        let params = OutputParams {
            stop,
            min_tokens: work.sampling.min_tokens,
            prompt_tokens: work.prompt.len(),
            prompt_logprobs: work.prompt_logprobs,
            prompt_only,
            kept_stop_tokens: work.sampling.keeps_stop_token.then(|| work.stop_tokens.clone()),
            routing_width,
        };
        let metrics = if work.is_timed_by_runner { Weak::new() } else { model.metrics.clone() };
        let timings = Timings::new(metrics, arrived, params.prompt_tokens);
        ((work, max_tokens), (params, timings))
    };
    let (choices, mut outputs): (_, Vec<_>) = specs.into_iter().map(prepare).unzip();
    let submitted = Submission { model, choices, n, is_stream, pin: None }.submit(&state).await;
    let (choices, _) = submitted.inspect_err(|_| outputs.iter_mut().for_each(|(_, timings)| timings.discard()))?;
    Ok(choices.into_iter().zip(outputs).map(|(choice, (params, timings))| (choice, params, timings)).collect())
}

/// Collects every choice. Dropping the future cancels them.
async fn collect(
    mut choices: Choices<'_>,
    formatter: &mut dyn ResponseFormatter,
    mut usage: Usage,
) -> Result<Value, ApiError> {
    let mut collected: Vec<ChoiceOutput> = (0..choices.pending.len()).map(|_| ChoiceOutput::default()).collect();
    while let Some((index, event)) = choices.next(&mut usage, formatter.details()).await {
        let choice = &mut collected[index];
        match event {
            Event::Started { prompt_logprobs } => choice.prompt_logprobs = prompt_logprobs,
            Event::Text { text, tokens } => {
                choice.text.push_str(&text);
                choice.tokens.extend(tokens);
            }
            Event::Finished(end) => choice.end = end,
            Event::Failed(error) => return Err(error),
        }
    }
    let mut body = formatter.full_response(&collected, &usage);
    OptionFuture::from(formatter.storing()).await;
    add_version(&mut body, choices.version.as_deref());
    Ok(body)
}

/// Sends server-sent events.
struct Writer<'a> {
    formatter: Box<dyn ResponseFormatter>,
    pieces: &'a mpsc::Sender<String>,
    keep_alive: Duration,
}

impl Writer<'_> {
    async fn send(&mut self, events: Vec<SseEvent>, version: Option<&str>) {
        // Sending fails only if the client has disconnected, which the caller notices.
        _ = self.pieces.send(events.into_iter().map(|event| event.with_version(version).0).collect()).await;
    }

    /// Keeps the stream alive with comments, because none of its choices has begun.
    async fn wait_for<T>(&mut self, mut work: impl Future<Output = T> + Unpin) -> T {
        loop {
            self.send(vec![SseEvent::waiting()], None).await;
            if let Ok(done) = timeout(self.keep_alive, &mut work).await {
                return done;
            }
        }
    }

    async fn send_all(&mut self, mut choices: Choices<'_>, mut usage: Usage) -> Result<(), ApiError> {
        let mut last_sent = tokio::time::Instant::now();
        loop {
            let next = choices.next(&mut usage, self.formatter.details());
            let (event, version) = match timeout_at(last_sent + self.keep_alive, next).await {
                Ok(Some(event)) => (Some(event), choices.version.as_deref()),
                Ok(None) => break,
                Err(_) => (None, None),
            };
            self.formatter.on_choice_usage(choices.usage);
            let events = format(&mut *self.formatter, event, &usage)?;
            if !events.is_empty() {
                self.send(events, version).await;
                last_sent = tokio::time::Instant::now();
            }
        }
        let events = self.formatter.on_done(&usage);
        OptionFuture::from(self.formatter.storing()).await;
        self.send(events, choices.version.as_deref()).await;
        Ok(())
    }
}

/// The events for a choice's event, or for an idle stream.
fn format(
    formatter: &mut dyn ResponseFormatter,
    event: Option<(usize, Event)>,
    usage: &Usage,
) -> Result<Vec<SseEvent>, ApiError> {
    Ok(match event {
        None => formatter.on_idle(),
        Some((index, Event::Started { prompt_logprobs })) => {
            formatter.on_prompt_usage(usage);
            formatter.on_start(index, prompt_logprobs.as_deref())
        }
        Some((index, Event::Text { text, tokens })) => formatter.on_text(index, &text, &tokens),
        Some((index, Event::Finished(end))) => formatter.on_finish(index, &end),
        Some((_, Event::Failed(error))) => return Err(error),
    })
}

fn event_stream(body: Body) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-cache"),
        // Stops nginx from buffering the events.
        (header::HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, body).into_response()
}

/// Resolves to a choice's index, its state and its next event.
type NextEvent<'a> = BoxFuture<'a, (usize, Generation<'a>, Event)>;

/// Merges the event streams of a request's choices.
struct Choices<'a> {
    pending: FuturesUnordered<NextEvent<'a>>,
    /// The version of the weights behind the latest event.
    version: Option<Arc<str>>,
    /// The tokens of the latest event's choice.
    usage: Usage,
}

impl<'a> Choices<'a> {
    fn new(accepted: Vec<Accepted>, text: &'a dyn TextModel) -> Self {
        let start =
            |(index, (choice, params, timings))| next_event(index, Generation::new(choice, text, params, timings));
        Self { pending: accepted.into_iter().enumerate().map(start).collect(), version: None, usage: Usage::default() }
    }

    /// The next event of any choice; `None` once all have ended.
    async fn next(&mut self, usage: &mut Usage, details: Option<&mut TokenDetails>) -> Option<(usize, Event)> {
        let (index, generation, event) = self.pending.next().await?;
        let running = self.account(index, generation, &event, usage, details);
        self.pending.extend(running.map(|generation| next_event(index, generation)));
        Some((index, event))
    }

    /// Returns the choice unless the event has ended it.
    fn account(
        &mut self,
        index: usize,
        mut generation: Generation<'a>,
        event: &Event,
        usage: &mut Usage,
        details: Option<&mut TokenDetails>,
    ) -> Option<Generation<'a>> {
        let tokens = std::mem::take(&mut generation.new_tokens);
        if let Some(details) = details {
            details.add_generated(index, tokens);
            if matches!(event, Event::Finished(_)) {
                details.add_versions(index, &generation.versions, generation.generated);
                details.add_routing(index, &generation.routing, generation.prompt_tokens + generation.generated);
            }
        }
        if let Some((version, _)) = generation.versions.last() {
            self.version = Some(version.clone());
        }
        self.usage = Usage {
            prompt_tokens: generation.prompt_tokens,
            completion_tokens: generation.generated,
            cached_tokens: generation.cached_tokens,
            reasoning_tokens: generation.reasoning_tokens,
            n: 1,
        };
        // Count only the first choice of each prompt: the others hit the prefix cache that the first one filled.
        if matches!(event, Event::Started { .. }) && index.is_multiple_of(usage.n.max(1)) {
            usage.cached_tokens += generation.cached_tokens;
        }
        if !matches!(event, Event::Finished(_) | Event::Failed(_)) {
            return Some(generation);
        }
        usage.completion_tokens += generation.generated;
        usage.reasoning_tokens += generation.reasoning_tokens;
        None
    }
}

fn next_event<'a>(index: usize, mut generation: Generation<'a>) -> NextEvent<'a> {
    Box::pin(async move {
        let event = generation.next().await;
        (index, generation, event)
    })
}

/// Token usage of a request.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub prompt_tokens: usize,
    pub completion_tokens: usize,
    pub cached_tokens: usize,
    /// Part of `completion_tokens`.
    pub reasoning_tokens: usize,
    n: usize,
}

impl Usage {
    /// The `usage` object of completions and chat completions.
    pub(super) fn json(&self) -> Value {
        let mut usage = json!({
            "prompt_tokens": self.prompt_tokens,
            "completion_tokens": self.completion_tokens,
            "total_tokens": self.prompt_tokens + self.completion_tokens,
            "prompt_tokens_details": {"cached_tokens": self.cached_tokens},
        });
        if self.reasoning_tokens > 0 {
            usage["completion_tokens_details"] = json!({"reasoning_tokens": self.reasoning_tokens});
        }
        usage
    }
}

/// Runs CPU-heavy work such as tokenization on the blocking pool, off the threads that serve connections.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(ApiError::internal(format!("request preprocessing failed: {error}"))),
    }
}

/// A random ID in the style of the Responses and Messages APIs, e.g. `msg_…`.
pub(super) fn item_id(prefix: &str) -> String {
    format!("{prefix}_{:032x}", rand::random::<u128>())
}
