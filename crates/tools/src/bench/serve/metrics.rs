//! Aggregates request timings into latency, throughput and goodput.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::client::{Completion, RequestError};
use crate::bench::curves::CurvePoint;
use crate::bench::report::{Report, histogram};

/// Latency limits (SLOs) that a request must meet to count toward goodput.
#[derive(Clone, Copy, Debug, Default, PartialEq, clap::Args)]
pub struct Limits {
    /// Goodput limit on the time to first token, in milliseconds.
    #[arg(long, value_name = "MS", help_heading = "Goodput")]
    pub limit_ttft_ms: Option<f64>,
    /// Goodput limit on a request's longest inter-token latency, in milliseconds.
    #[arg(long, value_name = "MS", help_heading = "Goodput")]
    pub limit_itl_ms: Option<f64>,
    /// Goodput limit on a request's mean time per output token after the first, in milliseconds.
    #[arg(long, value_name = "MS", help_heading = "Goodput")]
    pub limit_tpot_ms: Option<f64>,
    /// Goodput limit on the end-to-end latency, in milliseconds.
    #[arg(long, value_name = "MS", help_heading = "Goodput")]
    pub limit_e2e_ms: Option<f64>,
}

/// A finished or failed request.
#[derive(Debug)]
pub struct Outcome {
    /// Scheduled send time, from which latencies are measured.
    pub due: Instant,
    /// Requested output tokens.
    pub max_tokens: u32,
    pub completion: Result<Completion, RequestError>,
}

/// Metrics of one measurement.
pub struct ServerMetrics {
    limits: Limits,
    ttft: Histogram<u64>,
    itl: Histogram<u64>,
    tpot: Histogram<u64>,
    e2e: Histogram<u64>,
    lag: Histogram<u64>,
    completed: u64,
    good: u64,
    short: u64,
    without_usage: u64,
    texts: u64,
    prompt_tokens: u64,
    cached_tokens: u64,
    output_tokens: u64,
    /// Count and first example of each kind of error.
    errors: BTreeMap<String, (u64, RequestError)>,
    begin: Instant,
    end: Instant,
    /// If set, only the requests from its start on count. It has the output tokens that have arrived within it.
    window: Option<(Range<Instant>, f64)>,
}

/// Event loop lag of the load generator (p99) from which the report includes a warning.
const LAG_WARNING: Duration = Duration::from_millis(5);

impl ServerMetrics {
    pub fn new(limits: Limits, begin: Instant) -> Self {
        Self {
            limits,
            ttft: histogram(),
            itl: histogram(),
            tpot: histogram(),
            e2e: histogram(),
            lag: histogram(),
            completed: 0,
            good: 0,
            short: 0,
            without_usage: 0,
            texts: 0,
            prompt_tokens: 0,
            cached_tokens: 0,
            output_tokens: 0,
            errors: BTreeMap::new(),
            begin,
            end: begin,
            window: None,
        }
    }

    /// For sessions, which are measured in this `window`.
    pub fn within(limits: Limits, window: Range<Instant>) -> Self {
        Self { window: Some((window.clone(), 0.0)), ..Self::new(limits, window.start) }
    }

    /// `None` without a window.
    pub fn point(&self, system: &str, users: usize, gpus: u32) -> Option<CurvePoint> {
        let tokens_s = self.window_tokens_s()?;
        let ms = |of: &Histogram<u64>, quantile| of.value_at_quantile(quantile) as f64 / 1e6;
        Some(CurvePoint {
            system: system.into(),
            users,
            user_tokens_s: CurvePoint::speed(ms(&self.tpot, 0.9)),
            requests: self.completed,
            gpu_tokens_s: tokens_s / f64::from(gpus),
            ttft_p90_ms: ms(&self.ttft, 0.9),
            ttft_p99_ms: ms(&self.ttft, 0.99),
        })
    }

    fn window_tokens_s(&self) -> Option<f64> {
        self.window.as_ref().map(|(window, tokens)| tokens / (window.end - window.start).as_secs_f64())
    }

    pub fn add(&mut self, outcome: Outcome) {
        let Outcome { due, max_tokens, completion } = outcome;
        let completion = match completion {
            Ok(completion) => completion,
            Err(error) => {
                self.errors.entry(error.kind.clone()).or_insert((0, error)).0 += 1;
                return;
            }
        };
        let texts = completion.chunk_times.len() as u64;
        // If the server reports no usage, count one token per chunk.
        let tokens = completion.usage.map_or(texts, |usage| usage.completion_tokens);
        if let Some((window, sum)) = &mut self.window {
            let within = completion.chunk_times.iter().filter(|time| window.contains(time)).count();
            *sum += tokens as f64 * within as f64 / texts.max(1) as f64;
            if due < window.start {
                return;
            }
        }
        self.completed += 1;
        self.end = self.end.max(completion.end);
        self.without_usage += u64::from(completion.usage.is_none());
        self.texts += texts;
        self.output_tokens += tokens;
        self.short += u64::from(tokens < max_tokens.into());
        self.prompt_tokens += completion.usage.map_or(0, |usage| usage.prompt_tokens);
        self.cached_tokens += completion.usage.map_or(0, |usage| usage.cached());
        let e2e = completion.end.saturating_duration_since(due);
        let mut good = within(e2e, self.limits.limit_e2e_ms);
        record(&mut self.e2e, e2e);
        // A response without text cannot meet a TTFT limit.
        good &= texts > 0 || self.limits.limit_ttft_ms.is_none();
        if let (Some(first), Some(last)) = (completion.chunk_times.first(), completion.chunk_times.last()) {
            let until_first = first.saturating_duration_since(due);
            good &= within(until_first, self.limits.limit_ttft_ms);
            record(&mut self.ttft, until_first);
            if tokens > 1 {
                let each = (*last - *first).div_f64((tokens - 1) as f64);
                good &= within(each, self.limits.limit_tpot_ms);
                record(&mut self.tpot, each);
            }
        }
        for pair in completion.chunk_times.windows(2) {
            let pause = pair[1] - pair[0];
            good &= within(pause, self.limits.limit_itl_ms);
            record(&mut self.itl, pause);
        }
        self.good += u64::from(good);
    }

    /// Records a sample of the event loop's lag.
    pub fn record_lag(&mut self, by: Duration) {
        record(&mut self.lag, by);
    }

    /// Number of finished or failed requests.
    pub fn ended(&self) -> u64 {
        self.completed + self.failed()
    }

    pub fn failed(&self) -> u64 {
        self.errors.values().map(|(count, _)| count).sum()
    }

    /// Returns one of the errors if no request succeeded.
    pub fn all_failed(&self) -> Option<&RequestError> {
        self.errors.values().next().filter(|_| self.completed == 0).map(|(_, error)| error)
    }

    /// Adds all metrics to `report`, prefixing their names with `load`.
    pub fn add_to_report(self, load: &str, report: &mut Report) {
        let name = |what: &str| format!("{load}{what}");
        let seconds = (self.end - self.begin).as_secs_f64();
        let rate = |count: u64| if count == 0 { 0.0 } else { count as f64 / seconds.max(1e-9) };
        let lag = Duration::from_nanos(self.lag.value_at_quantile(0.99));
        self.notes(load, lag, report);
        report.row(self.row(load, rate));
        report.figure(name("requests answered"), self.completed as f64, "");
        for (kind, (count, _)) in &self.errors {
            report.figure(name(&format!("failed, {kind}")), *count as f64, "");
        }
        report.figure(name("duration"), seconds, "s");
        report.figure(name("throughput"), rate(self.completed), "requests/s");
        if self.limits != Limits::default() {
            report.figure(name("goodput"), rate(self.good), "requests/s");
        }
        if self.without_usage == 0 {
            report.figure(name("input"), rate(self.prompt_tokens), "tokens/s");
        }
        report.figure(name("output"), self.window_tokens_s().unwrap_or(rate(self.output_tokens)), "tokens/s");
        let mean = |sum: u64| sum as f64 / self.completed.max(1) as f64;
        if self.without_usage == 0 {
            report.figure(name("prompt, mean"), mean(self.prompt_tokens), "tokens");
            report.figure(name("of it in the prefix cache"), mean(self.cached_tokens), "tokens");
        }
        report.figure(name("answer, mean"), mean(self.output_tokens), "tokens");
        report.figure(name("own event loop late, p99"), lag.as_secs_f64() * 1e3, "ms");
        report.latency(name("time to first token"), self.ttft);
        report.latency(name("time between tokens"), self.itl);
        report.latency(name("time per output token"), self.tpot);
        report.latency(name("end to end"), self.e2e);
    }

    fn row(&self, load: &str, rate: impl Fn(u64) -> f64) -> Vec<(&'static str, Option<String>)> {
        let ms = |of: &Histogram<u64>, quantile| {
            (!of.is_empty()).then(|| format!("{:.1}", of.value_at_quantile(quantile) as f64 / 1e6))
        };
        let per_second = |count: u64| (count > 0).then(|| format!("{:.1}", rate(count)));
        let cached = || format!("{}%", 100 * self.cached_tokens / self.prompt_tokens.max(1));
        vec![
            ("LOAD", Some(load.strip_suffix(": ").unwrap_or("all").into())),
            ("REQUESTS", Some(self.completed.to_string())),
            ("FAILED", (self.failed() > 0).then(|| self.failed().to_string())),
            ("REQ/S", Some(format!("{:.2}", rate(self.completed)))),
            ("GOOD/S", (self.limits != Limits::default()).then(|| format!("{:.2}", rate(self.good)))),
            ("IN TOK/S", per_second(self.prompt_tokens)),
            ("CACHED", (self.cached_tokens > 0).then(cached)),
            ("OUT TOK/S", self.window_tokens_s().map(|it| format!("{it:.1}")).or(per_second(self.output_tokens))),
            ("TTFT P50", ms(&self.ttft, 0.5)),
            ("TTFT P99", ms(&self.ttft, 0.99)),
            ("TPOT P50", ms(&self.tpot, 0.5)),
            ("TPOT P99", ms(&self.tpot, 0.99)),
            ("ITL P99", ms(&self.itl, 0.99)),
            ("E2E P50", ms(&self.e2e, 0.5)),
            ("E2E P99", ms(&self.e2e, 0.99)),
        ]
    }

    fn notes(&self, load: &str, lag: Duration, report: &mut Report) {
        let mut note = |what: String| report.note(format!("{load}{what}"));
        for (count, error) in self.errors.values() {
            note(format!("{count} failed; the first with {error}"));
        }
        if self.short > 0 {
            let short = self.short;
            let all = self.completed;
            note(format!("{short} of {all} responses ended before the requested output length"));
        }
        if self.without_usage > 0 {
            note("the server does not report usage: assuming one token per event with text".into());
        } else if self.texts > 0 && self.output_tokens as f64 > 1.02 * self.texts as f64 {
            let tokens = self.output_tokens as f64 / self.texts as f64;
            note(format!(
                "an event carries {tokens:.2} tokens on average; time between tokens is measured between events"
            ));
        }
        if lag >= LAG_WARNING {
            let ms = lag.as_secs_f64() * 1e3;
            note(format!("latencies include {ms:.1} ms of load generator lag at p99; give it a dedicated core"));
        }
    }
}

fn record(into: &mut Histogram<u64>, time: Duration) {
    into.saturating_record(time.as_nanos() as u64);
}

fn within(time: Duration, limit_ms: Option<f64>) -> bool {
    limit_ms.is_none_or(|limit| time.as_secs_f64() * 1e3 <= limit)
}

#[cfg(test)]
mod tests {
    use super::super::events::Usage;
    use super::*;

    /// A response whose chunks arrive the given milliseconds after its scheduled send time.
    fn outcome(begin: Instant, texts: &[u64], tokens: Option<u64>) -> Outcome {
        let at = |ms: &u64| begin + Duration::from_millis(*ms);
        let usage = tokens.map(|completion_tokens| Usage { prompt_tokens: 10, completion_tokens, ..Usage::default() });
        let completion =
            Completion { chunk_times: texts.iter().map(at).collect(), end: at(texts.last().unwrap()), usage };
        Outcome { due: begin, max_tokens: 4, completion: Ok(completion) }
    }

    fn report_json(metrics: ServerMetrics) -> serde_json::Value {
        let mut report = Report::new("");
        metrics.add_to_report("", &mut report);
        report.to_json()
    }

    fn value(report_json: &serde_json::Value, list: &str, name: &str, field: &str) -> f64 {
        let all = report_json[list].as_array().unwrap();
        let one = all.iter().find(|one| one["name"] == name).unwrap_or_else(|| panic!("no {name} in {report_json:#}"));
        one[field].as_f64().unwrap()
    }

    #[test]
    fn latencies_count_from_when_a_request_was_due() {
        let begin = Instant::now();
        let mut metrics = ServerMetrics::new(Limits::default(), begin);
        metrics.add(outcome(begin, &[100, 110, 130, 160], Some(4)));
        let report_json = report_json(metrics);
        let ms = |name: &str, field: &str| (value(&report_json, "latencies", name, field) / 1e6).round();
        assert_eq!(ms("time to first token", "p50"), 100.0);
        assert_eq!((ms("time between tokens", "min"), ms("time between tokens", "max")), (10.0, 30.0));
        assert_eq!((ms("time per output token", "p50"), ms("end to end", "p50")), (20.0, 160.0));
        assert_eq!(value(&report_json, "figures", "output", "value"), 25.0);
        assert_eq!(value(&report_json, "figures", "input", "value"), 62.5);
        assert_eq!(report_json["notes"], serde_json::json!([]));
    }

    #[test]
    fn goodput_counts_requests_within_all_limits() {
        let begin = Instant::now();
        let good = |limits: Limits| {
            let mut metrics = ServerMetrics::new(limits, begin);
            metrics.add(outcome(begin, &[100, 110, 130, 160], Some(4)));
            metrics.add(outcome(begin, &[300, 301, 302, 500], Some(4)));
            value(&report_json(metrics), "figures", "goodput", "value")
        };
        let ttft = Limits { limit_ttft_ms: Some(100.0), ..Limits::default() };
        let itl = Limits { limit_itl_ms: Some(29.0), ..Limits::default() };
        assert_eq!((good(ttft), good(itl)), (2.0, 0.0));
        assert_eq!(good(Limits { limit_e2e_ms: Some(500.0), ..Limits::default() }), 4.0);
        assert_eq!(good(Limits { limit_tpot_ms: Some(50.0), limit_ttft_ms: Some(200.0), ..Limits::default() }), 2.0);
    }

    #[test]
    fn caveats_are_reported_as_notes() {
        let begin = Instant::now();
        let notes = |outcomes: Vec<Outcome>, lag: u64| {
            let mut metrics = ServerMetrics::new(Limits::default(), begin);
            outcomes.into_iter().for_each(|outcome| metrics.add(outcome));
            metrics.record_lag(Duration::from_millis(lag));
            report_json(metrics)["notes"].to_string()
        };
        assert!(notes(vec![outcome(begin, &[1, 2], Some(8))], 0).contains("carries 4.00 tokens"));
        assert!(notes(vec![outcome(begin, &[1, 2, 3, 4], None)], 0).contains("does not report usage"));
        assert!(notes(vec![outcome(begin, &[1, 2], Some(2))], 0).contains("1 of 1 responses ended before"));
        assert!(notes(vec![outcome(begin, &[1, 2, 3, 4], Some(4))], 9).contains("9.0 ms of load generator lag"));
        let error = RequestError { kind: "HTTP 429".into(), detail: "later".into(), status: None };
        let error = || Outcome { due: begin, max_tokens: 4, completion: Err(error.clone()) };
        assert!(notes(vec![error(), error()], 0).contains("2 failed; the first with HTTP 429: later"));
    }
}
