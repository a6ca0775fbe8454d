//! The latencies of one choice. They are recorded at its ingress if that has an instance of the model, and otherwise at
//! its runner.

use std::sync::Weak;
use std::time::Instant;

use distkv_engine::engine::FinishReason;

use crate::metrics::Metrics;

/// A choice that is dropped before its end counts as aborted.
pub struct Timings {
    /// Empty if another node records the choice, and after the end. An instance's metrics would keep it loaded.
    metrics: Weak<Metrics>,
    arrived: Instant,
    submitted: Instant,
    started: Option<Instant>,
    first: Option<Instant>,
    last: Option<Instant>,
    prompt_tokens: usize,
    tokens: usize,
    /// Those of `tokens` that an earlier runner has timed.
    resumed: usize,
}

/// OpenAI's `finish_reason`.
pub fn reason_name(reason: FinishReason) -> &'static str {
    match reason {
        FinishReason::Stop => "stop",
        FinishReason::Length => "length",
        FinishReason::Abort => "abort",
    }
}

impl Timings {
    /// `arrived` is the arrival time of the HTTP request.
    pub fn new(metrics: Weak<Metrics>, arrived: Instant, prompt_tokens: usize) -> Self {
        let submitted = Instant::now();
        Self {
            metrics,
            arrived,
            submitted,
            started: Default::default(),
            first: Default::default(),
            last: Default::default(),
            prompt_tokens,
            tokens: 0,
            resumed: 0,
        }
    }

    /// For a runner, at which the choice may have waited elsewhere, and may have got this many `tokens`.
    pub(crate) fn resuming(mut self, tokens: usize) -> Self {
        self.submitted = self.arrived;
        self.tokens = tokens;
        self.resumed = tokens;
        self
    }

    /// When the first token came.
    pub fn first(&self) -> Option<Instant> {
        self.first
    }

    pub fn tokens(&self) -> usize {
        self.tokens
    }

    pub fn started(&mut self) {
        self.started = Some(Instant::now());
        if let Some(metrics) = self.metrics.upgrade().filter(|_| self.resumed == 0) {
            metrics.queue.observe(self.submitted.elapsed());
        }
    }

    pub fn token(&mut self) {
        self.tokens += 1;
        let (Some(metrics), now) = (self.metrics.upgrade(), Instant::now()) else { return };
        match self.last.replace(now) {
            Some(last) => metrics.inter_token.observe(now - last),
            None if self.resumed == 0 => metrics.time_to_first_token.observe(now - self.arrived),
            None => {}
        }
        self.first.get_or_insert(now);
    }

    pub fn finished(&mut self, reason: FinishReason) {
        let Some(metrics) = std::mem::take(&mut self.metrics).upgrade() else { return };
        metrics.succeeded(reason_name(reason));
        metrics.prompt_length.observe(self.prompt_tokens as f64);
        metrics.completion_length.observe(self.tokens as f64);
        metrics.e2e.observe(self.arrived.elapsed());
        let (Some(started), Some(first), Some(last)) = (self.started, self.first, self.last) else { return };
        metrics.prefill.observe(first.saturating_duration_since(started));
        metrics.decode.observe(last - first);
        metrics.inference.observe(last.saturating_duration_since(started));
        if let timed @ 2.. = self.tokens - self.resumed {
            metrics.time_per_output_token.observe((last - first).div_f64((timed - 1) as f64));
        }
    }

    pub fn failed(&mut self) {
        if let Some(metrics) = std::mem::take(&mut self.metrics).upgrade() {
            metrics.failed();
        }
    }

    /// Records no end, because the choice has been refused, or goes on at another runner.
    pub fn discard(&mut self) {
        self.metrics = Weak::new();
    }
}

impl Drop for Timings {
    fn drop(&mut self) {
        if let Some(metrics) = self.metrics.upgrade() {
            metrics.succeeded("abort");
        }
    }
}
