//! Sends a response as server-sent events.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::OptionFuture;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::choices::Choices;
use super::error::ApiError;
use super::formatter::{Events, ResponseFormatter};
use super::generation::ChoiceEvent;
use crate::offload::aside;

/// The writes that wait for a slow client before the server stops reading its choices.
const BACKLOG: usize = 2;
/// Events that are ready at the same time share a write of about this size.
const WRITE_BYTES: usize = 8 << 10;

pub(super) struct StreamWriter {
    formatter: Box<dyn ResponseFormatter>,
    events: Events,
    pieces: mpsc::Sender<Vec<u8>>,
    keep_alive: Duration,
    /// About how much of the request the first and the last events of a choice repeat.
    repeated_bytes: usize,
}

impl StreamWriter {
    pub fn open(
        formatter: Box<dyn ResponseFormatter>,
        keep_alive: Duration,
        repeated_bytes: usize,
    ) -> (Self, Response) {
        let (pieces, body) = mpsc::channel(BACKLOG);
        let body = ReceiverStream::new(body).map(Ok::<_, Infallible>);
        let headers = [
            (header::CONTENT_TYPE, "text/event-stream"),
            (header::CACHE_CONTROL, "no-cache"),
            // Stops nginx from buffering the events.
            (header::HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        let writer = Self { formatter, events: Events::default(), pieces, keep_alive, repeated_bytes };
        (writer, (headers, Body::from_stream(body)).into_response())
    }

    /// Resolves when the client has disconnected.
    pub fn closed(&self) -> impl Future<Output = ()> + use<> {
        let pieces = self.pieces.clone();
        async move { pieces.closed().await }
    }

    /// Cancel-safe.
    async fn send(&mut self) {
        // Reserving fails only if the client has disconnected, which the caller notices.
        if let Ok(room) = self.pieces.reserve().await {
            room.send(self.events.take());
        }
    }

    /// Keeps the stream alive with comments, because none of its choices has begun.
    pub async fn wait_for<T>(&mut self, mut work: impl Future<Output = T> + Unpin) -> T {
        loop {
            self.events.waiting();
            self.send().await;
            if let Ok(done) = timeout(self.keep_alive, &mut work).await {
                return done;
            }
        }
    }

    pub async fn send_all(&mut self, mut choices: Choices<'_>) -> Result<(), ApiError> {
        let mut idle_at = Instant::now() + self.keep_alive;
        // It is set again only when it fires, because that takes a lock of the runtime.
        let mut timer = pin!(sleep_until(idle_at));
        while choices.running() > 0 {
            let mut next = tokio::select! {
                biased;
                next = choices.next(self.formatter.details()) => next,
                () = &mut timer => None,
            };
            while let Some((index, event)) = next {
                self.format(index, event, &choices)?;
                let has_room = self.events.len() < WRITE_BYTES;
                next = has_room.then(|| choices.next(self.formatter.details()).now_or_never()?).flatten();
            }
            if timer.is_elapsed() && self.events.len() == 0 && idle_at <= Instant::now() {
                self.events.version = None;
                aside(self.repeated_bytes, || self.formatter.on_idle(&mut self.events));
                idle_at = Instant::now() + self.keep_alive;
            }
            if self.events.len() > 0 {
                self.send().await;
                idle_at = Instant::now() + self.keep_alive;
            }
            if timer.is_elapsed() {
                timer.as_mut().reset(idle_at);
            }
        }
        let mut last = Events::default();
        last.version = choices.version.take();
        aside(self.repeated_bytes, || self.formatter.on_done(&choices.usage, &mut last));
        OptionFuture::from(self.formatter.storing()).await;
        choices.record.end(StatusCode::OK.as_u16(), None);
        self.events = last;
        self.send().await;
        Ok(())
    }

    /// The error event ends the stream.
    pub async fn fail(&mut self, error: &ApiError) {
        self.events.version = None;
        self.formatter.on_error(error, &mut self.events);
        self.send().await;
    }

    fn format(&mut self, index: usize, event: ChoiceEvent, choices: &Choices) -> Result<(), ApiError> {
        let Self { formatter, events, .. } = self;
        events.version.clone_from(&choices.version);
        formatter.on_choice_usage(choices.choice_usage);
        match event {
            ChoiceEvent::Started { prompt_logprobs } => {
                formatter.on_prompt_usage(&choices.usage);
                aside(self.repeated_bytes, || formatter.on_start(index, prompt_logprobs.as_deref(), events));
            }
            ChoiceEvent::Text { text, tokens } => formatter.on_text(index, &text, &tokens, events),
            ChoiceEvent::Finished(end, last) => formatter.on_finish(index, &last, &end, events),
            ChoiceEvent::Failed(error) => return Err(error),
        }
        Ok(())
    }
}
