//! One choice of a request: detokenizes the engine's output, applies stop strings and records latencies.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use super::metrics::Metrics;
use super::state::{TextModel, TextStream};
use super::stop::{Passed, StopMatcher};
use crate::engine::{self, FinishReason, Output, Request};
use crate::model::sampler::TokenLogprobs;

/// A choice before it is submitted.
pub(super) struct Spec {
    pub request: Request,
    pub stop: Stop,
    /// Only prompt logprobs were requested. The engine always generates one token, which is discarded.
    pub prompt_only: bool,
}

/// Stop strings and the options that control which output text is returned.
#[derive(Clone, Debug, Default)]
pub(super) struct Stop {
    /// Stop strings, none empty.
    pub strings: Vec<String>,
    /// Include the matched stop string in the output.
    pub included: bool,
    /// Include control tokens in the output.
    pub with_control: bool,
    /// Control tokens that are always included, because the output parser needs them.
    pub marks: Vec<u32>,
}

/// An output token with its logprobs and text offset.
#[derive(Clone, Debug)]
pub(super) struct Piece {
    pub id: u32,
    pub logprobs: TokenLogprobs,
    /// Offset in the generated text, in characters.
    pub offset: usize,
}

/// Why a choice ended.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct End {
    /// OpenAI's finish_reason.
    pub reason: &'static str,
    /// The stop string that matched, if any.
    pub stop: Option<String>,
}

/// The events of a choice, in order: `Started`, any number of `Text`, then `Finished` or `Failed`.
#[derive(Debug)]
pub(super) enum Event {
    Started {
        /// Logprobs of every prompt token but the first, if requested.
        prompt_logprobs: Option<Vec<TokenLogprobs>>,
    },
    Text {
        text: String,
        /// Empty unless logprobs were requested.
        tokens: Vec<Piece>,
    },
    Finished(End),
    Failed(String),
}

/// A running choice. Dropping it cancels the engine request.
pub(super) struct Generation<'a> {
    stream: engine::Stream,
    model: &'a dyn TextModel,
    text: Box<dyn TextStream + 'a>,
    stop: StopMatcher,
    /// Stop strings are ignored within the first `min_tokens` tokens.
    min_tokens: usize,
    with_control: bool,
    marks: Vec<u32>,
    wants_prompt_logprobs: bool,
    prompt_only: bool,
    /// Tokens whose text has not been emitted yet.
    pending: VecDeque<Piece>,
    /// Characters decoded so far; `emitted` counts those that were also emitted.
    decoded: usize,
    passed: usize,
    /// Events to return before polling the engine again.
    due: VecDeque<Event>,
    clock: Clock,
    prompt_tokens: usize,
    /// Prompt tokens found in the prefix cache.
    pub cached_tokens: usize,
    /// Tokens generated.
    pub generated: usize,
}

impl<'a> Generation<'a> {
    /// Wraps the stream of a submitted request. `arrived` is the arrival time of the HTTP request.
    pub(super) fn new(
        stream: engine::Stream,
        text: &'a dyn TextModel,
        plan: Plan,
        arrived: Instant,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            stream,
            model: text,
            text: text.stream(!plan.stop.with_control),
            stop: StopMatcher::new(plan.stop.strings, plan.stop.included),
            min_tokens: plan.min_tokens,
            with_control: plan.stop.with_control,
            marks: plan.stop.marks,
            wants_prompt_logprobs: plan.prompt_logprobs,
            prompt_only: plan.prompt_only,
            pending: VecDeque::new(),
            decoded: 0,
            passed: 0,
            due: VecDeque::new(),
            clock: Clock {
                metrics,
                arrived,
                submitted: Instant::now(),
                started: None,
                first: None,
                last: None,
                ended: false,
            },
            prompt_tokens: plan.prompt_tokens,
            cached_tokens: 0,
            generated: 0,
        }
    }

    /// Returns the next event. Must not be called after `Finished` or `Failed`.
    pub(super) async fn next(&mut self) -> Event {
        loop {
            if let Some(event) = self.due.pop_front() {
                return event;
            }
            match self.stream.next().await {
                Some(output) => self.take(output),
                None => self.fail("the engine dropped the request before it finished; try again".into()),
            }
        }
    }

    fn take(&mut self, output: Output) {
        match output {
            Output::Started { cached_tokens } => {
                self.cached_tokens = cached_tokens;
                self.clock.started();
                if !self.wants_prompt_logprobs {
                    self.due.push_back(Event::Started { prompt_logprobs: None });
                }
            }
            Output::PromptLogprobs(logprobs) => {
                if self.wants_prompt_logprobs {
                    self.due.push_back(Event::Started { prompt_logprobs: Some(logprobs) });
                }
            }
            // Only sent for embedding requests.
            Output::Embedding(_) => {}
            Output::Token { .. } if self.prompt_only => self.finish("length"),
            Output::Token { id, logprobs } => self.token(id, logprobs),
            Output::Finished { reason } => {
                let rest = self.text.finish();
                let passed = self.stop.push(&rest);
                if passed.stopped {
                    return self.stopped(passed.text);
                }
                let held = self.stop.finish();
                self.pass(passed.text + &held, true);
                self.finish(match reason {
                    FinishReason::Stop => "stop",
                    FinishReason::Length => "length",
                });
            }
            Output::Failed { message } => self.fail(message),
        }
    }

    fn token(&mut self, id: u32, logprobs: Option<TokenLogprobs>) {
        self.generated += 1;
        self.clock.token();
        if let Some(logprobs) = logprobs {
            self.pending.push_back(Piece { id, logprobs, offset: self.decoded });
        }
        let text = match self.text.push(id) {
            Ok(None) if !self.with_control && self.marks.contains(&id) => self.model.token_text(id),
            Ok(text) => text.unwrap_or_default(),
            Err(error) => return self.fail(format!("cannot detokenize token {id}: {error:#}")),
        };
        self.decoded += text.chars().count();
        let passed = if self.generated <= self.min_tokens {
            Passed { text, stopped: false }
        } else if text.is_empty() && !self.with_control && !self.stop.is_idle() && self.model.is_control(id) {
            self.stop.push_hidden(&self.model.token_text(id))
        } else if text.is_empty() {
            return;
        } else {
            self.stop.push(&text)
        };
        if passed.stopped {
            self.stopped(passed.text);
        } else {
            self.pass(passed.text, false);
        }
    }

    /// Emits the text before a stop string and finishes the choice. The stop string's own tokens are dropped.
    fn stopped(&mut self, text: String) {
        self.pass(text, false);
        self.pending.clear();
        self.finish("stop");
    }

    /// Emits `text` with the tokens that start in it, or with all pending tokens if `all` is set.
    fn pass(&mut self, text: String, all: bool) {
        self.passed += text.chars().count();
        let count = if all {
            self.pending.len()
        } else {
            self.pending.iter().take_while(|piece| piece.offset < self.passed).count()
        };
        if !text.is_empty() || count > 0 {
            let tokens = self.pending.drain(..count).collect();
            self.due.push_back(Event::Text { text, tokens });
        }
    }

    fn finish(&mut self, reason: &'static str) {
        self.clock.finished(reason, self.prompt_tokens, self.generated);
        self.due.push_back(Event::Finished(End { reason, stop: self.stop.found().map(str::to_owned) }));
    }

    fn fail(&mut self, message: String) {
        tracing::warn!(%message, tokens = self.generated, "request failed");
        self.clock.failed();
        self.due.push_back(Event::Failed(message));
    }
}

/// The parts of a [`ChoiceSpec`] that the server keeps after submitting the request.
pub(super) struct Plan {
    pub stop: Stop,
    pub min_tokens: usize,
    pub prompt_tokens: usize,
    pub prompt_logprobs: bool,
    pub prompt_only: bool,
}

/// Timestamps of a choice, for the latency metrics.
struct Clock {
    metrics: Arc<Metrics>,
    arrived: Instant,
    submitted: Instant,
    started: Option<Instant>,
    first: Option<Instant>,
    last: Option<Instant>,
    ended: bool,
}

impl Clock {
    fn started(&mut self) {
        self.started = Some(Instant::now());
        self.metrics.queue.observe(self.submitted.elapsed());
    }

    fn token(&mut self) {
        let now = Instant::now();
        match self.last {
            None => self.metrics.time_to_first_token.observe(now - self.arrived),
            Some(last) => self.metrics.inter_token.observe(now - last),
        }
        self.first.get_or_insert(now);
        self.last = Some(now);
    }

    fn finished(&mut self, reason: &'static str, prompt: usize, tokens: usize) {
        self.ended = true;
        self.metrics.prompt_length.observe(prompt as f64);
        self.metrics.answer_length.observe(tokens as f64);
        if let (Some(started), Some(first), Some(last)) = (self.started, self.first, self.last) {
            self.metrics.prefill.observe(first.saturating_duration_since(started));
            self.metrics.decode.observe(last - first);
            self.metrics.inference.observe(last.saturating_duration_since(started));
        }
        self.metrics.e2e.observe(self.arrived.elapsed());
        if let (Some(first), Some(last), 2..) = (self.first, self.last, tokens) {
            self.metrics.time_per_output_token.observe((last - first).div_f64((tokens - 1) as f64));
        }
        self.metrics.succeeded(reason);
    }

    fn failed(&mut self) {
        self.ended = true;
        self.metrics.failed();
    }
}

impl Drop for Clock {
    fn drop(&mut self) {
        if !self.ended {
            self.metrics.succeeded("abort");
        }
    }
}
