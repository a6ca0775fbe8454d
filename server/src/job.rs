//! Runs all choices of a request and sends the response, as one JSON object or as server-sent events (SSE).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use distkv_model::sampler::TokenLogprobs;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::arrival::{Arrival, Origin};
use super::error::ApiError;
use super::generation::{ChoiceSpec, Event, Finish, Generation, OutputParams, OutputToken};
use super::metrics::Metrics;
use super::relay::transcript::{End, Journal, Past, Piece, Source, Turn, invalid_journal};
use super::state::{InflightGuard, Model, ServerState, TextModel};
use super::token_details::TokenDetails;

/// Events buffered for a slow client before the server stops reading from the engine streams.
pub(super) const BACKLOG: usize = 64;
pub(super) const EVENT_STREAM: &str = "text/event-stream";

/// Formats the response of one endpoint. The `on_*` methods return SSE events.
pub(super) trait ResponseFormatter: Send + Sync {
    /// `None` if the endpoint returns no token details.
    fn details(&mut self) -> Option<&mut TokenDetails> {
        None
    }
    /// Called before `on_start`, with what is known of the usage by then.
    fn on_prompt_usage(&mut self, _: &Usage) {}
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
        vec![SseEvent(": waiting\n\n".into())]
    }
    /// Builds the non-streaming response body.
    fn full_response(&mut self, choices: &[ChoiceOutput], usage: &Usage) -> Value;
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

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0.into_bytes()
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

/// The fields around `choices` that completions and chat completions have in common.
pub(super) struct Envelope {
    id: String,
    created: u64,
    model: String,
    /// A stream ends with a chunk that has the usage.
    include_usage: bool,
}

impl Envelope {
    /// The response's ID has `prefix`, e.g. `chatcmpl-…`.
    pub(super) fn new(prefix: &str, Origin { id, created }: Origin, model: &Model, include_usage: bool) -> Self {
        Self { id: format!("{prefix}-{id:032x}"), created, model: model.name.clone(), include_usage }
    }

    pub(super) fn body(&self, object: &str, choices: Vec<Value>) -> Value {
        json!({"id": self.id, "object": object, "created": self.created, "model": self.model, "choices": choices})
    }

    /// Wraps a choice in a stream chunk.
    pub(super) fn chunk(&self, object: &str, choice: Value) -> Value {
        let mut body = self.body(object, vec![choice]);
        if self.include_usage {
            body["usage"] = Value::Null;
        }
        body
    }

    /// The events that end a stream.
    pub(super) fn done(&self, object: &str, usage: &Usage) -> Vec<SseEvent> {
        let mut frames = Vec::new();
        if self.include_usage {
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
    /// Submits the choices and returns the response. Nothing is sent until the engine has accepted all of them.
    pub(super) async fn run(
        mut self,
        state: &Arc<ServerState>,
        model: &Model,
        admitted: InflightGuard,
    ) -> Result<Response, ApiError> {
        let mut streams = Vec::with_capacity(self.specs.len());
        let routing_width = state.policy.routing.map_or(0, |shape| shape.width());
        let transcript = self.arrival.transcript.filter(|_| self.stream);
        // A journal that has the prompt's logprobs takes that wish out of the request.
        let wishes: Vec<_> = self.specs.iter().map(|spec| spec.request.prompt_logprobs).collect();
        let mut requests: Vec<_> = self.specs.iter_mut().map(|spec| &mut spec.request).collect();
        let (past, sources) = Past::read(transcript.as_ref().map(|it| &*it.journal), &mut requests, model.vocab)?;
        for ((spec, source), prompt_logprobs) in self.specs.into_iter().zip(sources).zip(wishes) {
            let ChoiceSpec { mut request, stop, prompt_only } = spec;
            request.salt = state.salt(request.salt);
            request.sampling.seed = request.sampling.seed.or_else(|| state.next_seed());
            let min_tokens = request.sampling.min_tokens;
            let (prompt_tokens, kept_stop_tokens) =
                (request.prompt.len(), request.sampling.keeps_stop_token.then(|| request.stop_tokens.clone()));
            let params = OutputParams {
                stop,
                min_tokens,
                prompt_tokens,
                prompt_logprobs,
                prompt_only,
                kept_stop_tokens,
                routing_width,
            };
            // If the engine rejects this choice, the streams of the earlier choices are dropped, which cancels them.
            streams.push((source.start(&model.engine, request).await?, params));
        }
        let running = Running {
            text: model.text.clone(),
            metrics: state.metrics.clone(),
            arrived: self.arrival.at,
            keep_alive: state.keep_alive,
            streams,
            usage: Usage { prompt_tokens: self.prompt_tokens, n: self.n, ..Usage::default() },
        };
        if self.stream {
            let (pieces, body) = transcript.map_or_else(client_channel, |it| (it.pieces, Body::empty()));
            tokio::spawn(running.stream(self.formatter, (past, pieces), state.clone(), admitted));
            Ok(event_stream(body))
        } else {
            running.collect(self.formatter).await.map(|body| axum::Json(body).into_response())
        }
    }
}

/// The choices of a request that the engine has accepted.
struct Running {
    text: Arc<dyn TextModel>,
    metrics: Arc<Metrics>,
    arrived: Instant,
    keep_alive: Duration,
    streams: Vec<(Source, OutputParams)>,
    usage: Usage,
}

impl Running {
    /// Collects every choice. Dropping the future cancels them.
    async fn collect(self, mut formatter: Box<dyn ResponseFormatter>) -> Result<Value, ApiError> {
        let Self { text, metrics, arrived, streams, mut usage, .. } = self;
        let mut collected: Vec<ChoiceOutput> = streams.iter().map(|_| ChoiceOutput::default()).collect();
        let mut choices = Choices::new(streams, &*text, arrived, &metrics);
        while let Some((index, event)) = choices.next(&mut usage, formatter.details()).await {
            let choice = &mut collected[index];
            match event {
                Event::Started { prompt_logprobs } => choice.prompt_logprobs = prompt_logprobs,
                Event::Text { text, tokens } => {
                    choice.text.push_str(&text);
                    choice.tokens.extend(tokens);
                }
                Event::Finished(end) => choice.end = end,
                Event::Failed(error) => return Err(error.into()),
            }
        }
        let mut body = formatter.full_response(&collected, &usage);
        add_version(&mut body, choices.version.as_deref());
        Ok(body)
    }

    /// Sends server-sent events. A client that disconnects ends this, which cancels the choices.
    async fn stream(
        self,
        mut formatter: Box<dyn ResponseFormatter>,
        (past, pieces): (Past, mpsc::Sender<Piece>),
        state: Arc<ServerState>,
        _admitted: InflightGuard,
    ) {
        let last = tokio::select! {
            () = pieces.closed() => return,
            last = state.unless_cut_off(self.send(&mut *formatter, past, &pieces, &state)) => last.flatten(),
        };
        // The error event ends the stream, without `on_done`.
        let failed = |error: ApiError| {
            let end = if error.status.is_server_error() { End::Failure } else { End::Last };
            piece(Vec::new(), formatter.on_error(&error), None, end)
        };
        state.unless_stalled(pieces.send(last.unwrap_or_else(failed))).await;
    }

    /// Returns the last piece.
    async fn send(
        self,
        formatter: &mut dyn ResponseFormatter,
        Past { turns, journal }: Past,
        pieces: &mpsc::Sender<Piece>,
        state: &ServerState,
    ) -> Result<Piece, ApiError> {
        let Self { text, metrics, arrived, keep_alive, streams, mut usage } = self;
        let mut choices = Choices { journal, ..Choices::new(streams, &*text, arrived, &metrics) };
        for turn in turns {
            let event = match turn {
                Turn::Choice(index) => Some((index, choices.replay(index, &mut usage, formatter.details()).await?)),
                Turn::KeepAlive => None,
            };
            format(formatter, event, &usage)?;
        }
        let mut last_sent = tokio::time::Instant::now();
        loop {
            let next = choices.next(&mut usage, formatter.details());
            let (event, version) = match tokio::time::timeout_at(last_sent + keep_alive, next).await {
                Ok(Some(event)) => (Some(event), choices.version.as_deref()),
                Ok(None) => {
                    return Ok(piece(Vec::new(), formatter.on_done(&usage), choices.version.as_deref(), End::Last));
                }
                Err(_) => {
                    choices.journal.add_keep_alive();
                    (None, None)
                }
            };
            let events = format(formatter, event, &usage)?;
            if !events.is_empty() {
                let sent = state.unless_stalled(pieces.send(piece(choices.journal.take(), events, version, End::More)));
                // Sending fails only if the client has disconnected, which the caller notices.
                _ = sent.await.ok_or_else(ApiError::cut_off)?;
                last_sent = tokio::time::Instant::now();
            }
        }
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
        Some((_, Event::Failed(error))) => return Err(error.into()),
    })
}

fn piece(journal: Vec<u8>, events: Vec<SseEvent>, version: Option<&str>, end: End) -> Piece {
    let body: String = events.into_iter().map(|event| event.with_version(version).0).collect();
    Piece { journal, body: body.into_bytes(), end }
}

/// For a stream that goes straight to its client.
fn client_channel() -> (mpsc::Sender<Piece>, Body) {
    let (pieces, body) = mpsc::channel(BACKLOG);
    (pieces, Body::from_stream(ReceiverStream::new(body).map(|piece: Piece| Ok::<_, Infallible>(piece.body))))
}

pub(super) fn event_stream(body: Body) -> Response {
    let headers = [
        (header::CONTENT_TYPE, EVENT_STREAM),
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
    /// The choices that have not ended, until the first live event is asked for.
    parked: Vec<Option<Generation<'a>>>,
    pending: FuturesUnordered<NextEvent<'a>>,
    /// The version of the weights behind the latest event.
    version: Option<Arc<str>>,
    journal: Journal,
}

impl<'a> Choices<'a> {
    fn new(
        streams: Vec<(Source, OutputParams)>,
        text: &'a dyn TextModel,
        arrived: Instant,
        metrics: &Arc<Metrics>,
    ) -> Self {
        let generation = |(source, params)| Some(Generation::new(source, text, params, arrived, metrics.clone()));
        let parked = streams.into_iter().map(generation).collect();
        Self { parked, pending: FuturesUnordered::new(), version: None, journal: Journal::default() }
    }

    /// The next event of one choice, which its client has got from another node.
    async fn replay(
        &mut self,
        index: usize,
        usage: &mut Usage,
        details: Option<&mut TokenDetails>,
    ) -> Result<Event, ApiError> {
        let mut generation = self.parked.get_mut(index).and_then(Option::take).ok_or_else(invalid_journal)?;
        let event = generation.next().await;
        self.parked[index] = self.account(index, generation, &event, usage, details);
        Ok(event)
    }

    /// The next event of any choice; `None` once all have ended.
    async fn next(&mut self, usage: &mut Usage, details: Option<&mut TokenDetails>) -> Option<(usize, Event)> {
        self.pending.extend(self.parked.drain(..).enumerate().filter_map(|(index, it)| Some(next_event(index, it?))));
        let (index, mut generation, event) = self.pending.next().await?;
        self.journal.add_event(index, &mut generation.source);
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
