//! Progress and time left: a bar on a terminal, status lines in a log file.

use std::time::{Duration, Instant};

use distkv_support::log::status_line;
use distkv_support::progress_style;
use indicatif::ProgressBar;
use serde_json::Value;

use super::record::Outcome;

/// Status lines are a tenth of the elapsed time apart, within these bounds.
const LOG_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

pub struct Progress {
    total: u64,
    /// From this run or an earlier one.
    records: RecordCounts,
    /// Lines that had a record when this run started.
    resumed: u64,
    /// Responses in this run. Unlike invalid lines they take time, so the time left is extrapolated from them.
    responses: u64,
    tokens: Tokens,
    started: Instant,
    logged: Instant,
    bar: ProgressBar,
    has_reported_error: bool,
}

#[derive(Clone, Copy, Default)]
pub struct RecordCounts {
    /// Includes the others.
    done: u64,
    failed: u64,
    cut_off: u64,
}

impl RecordCounts {
    pub fn add(&mut self, outcome: Outcome) {
        self.done += 1;
        self.failed += u64::from(outcome == Outcome::Failed);
        self.cut_off += u64::from(outcome == Outcome::CutOff);
    }
}

/// Token counts of responses.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Tokens {
    /// Includes `cached`.
    prompt: u64,
    cached: u64,
    output: u64,
}

impl Tokens {
    /// Reads the `usage` object of any of the APIs.
    pub fn from_usage(usage: &Value) -> Self {
        let count = |value: &Value| value.as_u64().unwrap_or(0);
        // Anthropic's `input_tokens` excludes the tokens read from and written to the cache.
        let read = count(&usage["cache_read_input_tokens"]);
        let written = count(&usage["cache_creation_input_tokens"]);
        let cached = |details: &str| count(&usage[details]["cached_tokens"]);
        Self {
            prompt: count(&usage["prompt_tokens"]).max(count(&usage["input_tokens"]) + read + written),
            cached: cached("prompt_tokens_details").max(cached("input_tokens_details")).max(read),
            output: count(&usage["completion_tokens"]).max(count(&usage["output_tokens"])),
        }
    }
}

impl Progress {
    pub fn new(total: u64, records: RecordCounts) -> Self {
        let now = Instant::now();
        let tokens = Tokens::default();
        let bar = ProgressBar::hidden();
        Self {
            total,
            records,
            resumed: records.done,
            responses: 0,
            tokens,
            started: now,
            logged: now,
            bar,
            has_reported_error: false,
        }
    }

    pub fn remaining(&self) -> u64 {
        self.total - self.records.done
    }

    pub fn have_all_failed(&self) -> bool {
        self.total > 0 && self.records.failed == self.total
    }

    /// Prints the run's first error. The others are only in their records.
    pub fn report_error(&mut self, line: u64, message: &str) {
        if !std::mem::replace(&mut self.has_reported_error, true) {
            self.note(format_args!("the first error is in line {line}: {message}"));
        }
    }

    /// Starts the clock.
    pub fn start(&mut self) {
        let Self { total, records: RecordCounts { done, .. }, .. } = *self;
        match done {
            0 => status_line(format_args!("running {total} requests")),
            _ => status_line(format_args!("resuming: {done} of {total} requests are done")),
        }
        self.started = Instant::now();
        self.logged = Instant::now();
        self.bar = ProgressBar::new(total).with_style(progress_style("{bar:20} {wide_msg}"));
    }

    /// Counts a record; `tokens` is `None` for a line that was not sent.
    pub fn count(&mut self, outcome: Outcome, tokens: Option<Tokens>) {
        self.records.add(outcome);
        if let Some(Tokens { prompt, cached, output }) = tokens {
            self.responses += 1;
            self.tokens.prompt += prompt;
            self.tokens.cached += cached;
            self.tokens.output += output;
        }
    }

    /// Updates the bar, or prints a status line if one is due.
    pub fn show(&mut self) {
        let elapsed = self.started.elapsed();
        if !self.bar.is_hidden() {
            self.bar.set_position(self.records.done);
            self.bar.set_message(self.describe(elapsed));
        } else if self.logged.elapsed() >= (elapsed / 10).clamp(LOG_INTERVAL.0, LOG_INTERVAL.1) {
            self.logged = Instant::now();
            status_line(format_args!("{}", self.describe(elapsed)));
        }
    }

    /// Prints a status line above the bar.
    pub fn note(&self, message: std::fmt::Arguments<'_>) {
        self.bar.suspend(|| status_line(message));
    }

    fn describe(&self, elapsed: Duration) -> String {
        let Self { total, records: RecordCounts { done, failed, .. }, responses, .. } = *self;
        let seconds = elapsed.as_secs_f64().max(1e-3);
        let percent = done * 100 / total.max(1);
        let rate = responses as f64 / seconds;
        let left = if responses == 0 { "?".into() } else { clock(self.remaining() as f64 / rate) };
        let speed = self.tokens.output as f64 / seconds;
        format!(
            "{done}/{total} done ({percent}%), {failed} failed, {left} left, {rate:.1} requests/s, {speed:.0} output tokens/s"
        )
    }

    pub fn summarize(self) {
        let Self { total, resumed, tokens: Tokens { prompt, cached, output }, .. } = self;
        let RecordCounts { done, failed, cut_off } = self.records;
        self.bar.finish_and_clear();
        let this_run = match done - resumed {
            0 => "none in this run".into(),
            count => format!(
                "{count} in this run, in {}, with {prompt} prompt tokens ({}% cached) and {output} output tokens",
                clock(self.started.elapsed().as_secs_f64()),
                cached * 100 / prompt.max(1),
            ),
        };
        let cut_off = match cut_off {
            0 => String::new(),
            count => format!("; a token limit has cut off {count} (raise max_tokens, and add --retry-failed)"),
        };
        status_line(format_args!("{done}/{total} done, {failed} failed; {this_run}{cut_off}"));
    }
}

/// Formats seconds as `H:MM:SS`.
fn clock(seconds: f64) -> String {
    let seconds = seconds.round() as u64;
    format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn time_left_is_extrapolated_from_the_responses_of_this_run() {
        let mut progress = Progress::new(10_000, RecordCounts { done: 2_400, failed: 3, cut_off: 0 });
        let minute = Duration::from_secs(60);
        assert!(progress.describe(minute).contains("? left"));
        (0..40).for_each(|_| progress.count(Outcome::Failed, None));
        (0..120).for_each(|_| progress.count(Outcome::Complete, Some(Tokens { output: 50, ..Tokens::default() })));
        let expected = "2560/10000 done (25%), 43 failed, 1:02:00 left, 2.0 requests/s, 100 output tokens/s";
        assert_eq!(progress.describe(minute), expected);
    }

    #[test]
    fn the_usage_of_every_api_is_read() {
        for usage in [
            json!({"prompt_tokens": 40, "completion_tokens": 5, "prompt_tokens_details": {"cached_tokens": 32}}),
            json!({"input_tokens": 40, "output_tokens": 5, "input_tokens_details": {"cached_tokens": 32}}),
            json!({"input_tokens": 8, "output_tokens": 5, "cache_read_input_tokens": 32}),
        ] {
            assert_eq!(Tokens::from_usage(&usage), Tokens { prompt: 40, cached: 32, output: 5 });
        }
    }
}
