//! Aggregates request timings into latency, throughput and goodput.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::client::{Answer, Fault};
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
    pub wanted: u32,
    pub answer: Result<Answer, Fault>,
}

/// Metrics of one measurement.
pub struct Figures {
    limits: Limits,
    first: Histogram<u64>,
    between: Histogram<u64>,
    per_token: Histogram<u64>,
    whole: Histogram<u64>,
    lag: Histogram<u64>,
    answered: u64,
    good: u64,
    short: u64,
    uncounted: u64,
    texts: u64,
    prompt_tokens: u64,
    cached_tokens: u64,
    answer_tokens: u64,
    /// Count and first example of each kind of error.
    faults: BTreeMap<String, (u64, Fault)>,
    begin: Instant,
    end: Instant,
}

/// Event loop lag of the load generator (p99) from which the report includes a warning.
const LATE: Duration = Duration::from_millis(5);

impl Figures {
    pub fn new(limits: Limits, begin: Instant) -> Self {
        Self {
            limits,
            first: histogram(),
            between: histogram(),
            per_token: histogram(),
            whole: histogram(),
            lag: histogram(),
            answered: 0,
            good: 0,
            short: 0,
            uncounted: 0,
            texts: 0,
            prompt_tokens: 0,
            cached_tokens: 0,
            answer_tokens: 0,
            faults: BTreeMap::new(),
            begin,
            end: begin,
        }
    }

    pub fn add(&mut self, outcome: Outcome) {
        let Outcome { due, wanted, answer } = outcome;
        let answer = match answer {
            Ok(answer) => answer,
            Err(fault) => {
                self.faults.entry(fault.kind.clone()).or_insert((0, fault)).0 += 1;
                return;
            }
        };
        self.answered += 1;
        self.end = self.end.max(answer.end);
        let texts = answer.texts.len() as u64;
        // If the server reports no usage, count one token per chunk.
        let tokens = answer.usage.map_or(texts, |usage| usage.completion_tokens);
        self.uncounted += u64::from(answer.usage.is_none());
        self.texts += texts;
        self.answer_tokens += tokens;
        self.short += u64::from(tokens < wanted.into());
        self.prompt_tokens += answer.usage.map_or(0, |usage| usage.prompt_tokens);
        self.cached_tokens += answer.usage.map_or(0, |usage| usage.cached());
        let whole = answer.end.saturating_duration_since(due);
        let mut good = within(whole, self.limits.limit_e2e_ms);
        record(&mut self.whole, whole);
        // A response without text cannot meet a TTFT limit.
        good &= texts > 0 || self.limits.limit_ttft_ms.is_none();
        if let (Some(first), Some(last)) = (answer.texts.first(), answer.texts.last()) {
            let until_first = first.saturating_duration_since(due);
            good &= within(until_first, self.limits.limit_ttft_ms);
            record(&mut self.first, until_first);
            if tokens > 1 {
                let each = (*last - *first).div_f64((tokens - 1) as f64);
                good &= within(each, self.limits.limit_tpot_ms);
                record(&mut self.per_token, each);
            }
        }
        for pair in answer.texts.windows(2) {
            let pause = pair[1] - pair[0];
            good &= within(pause, self.limits.limit_itl_ms);
            record(&mut self.between, pause);
        }
        self.good += u64::from(good);
    }

    /// Records a sample of the event loop's lag.
    pub fn late(&mut self, by: Duration) {
        record(&mut self.lag, by);
    }

    /// Number of finished or failed requests.
    pub fn ended(&self) -> u64 {
        self.answered + self.failed()
    }

    pub fn failed(&self) -> u64 {
        self.faults.values().map(|(count, _)| count).sum()
    }

    /// Returns one of the errors if no request succeeded.
    pub fn all_failed(&self) -> Option<&Fault> {
        self.faults.values().next().filter(|_| self.answered == 0).map(|(_, fault)| fault)
    }

    /// Adds all metrics to `report`, prefixing their names with `load`.
    pub fn tell(self, load: &str, report: &mut Report) {
        let name = |what: &str| format!("{load}{what}");
        let seconds = (self.end - self.begin).as_secs_f64();
        let rate = |count: u64| if count == 0 { 0.0 } else { count as f64 / seconds.max(1e-9) };
        let lag = Duration::from_nanos(self.lag.value_at_quantile(0.99));
        self.notes(load, lag, report);
        report.figure(name("requests answered"), self.answered as f64, "");
        for (kind, (count, _)) in &self.faults {
            report.figure(name(&format!("failed, {kind}")), *count as f64, "");
        }
        report.figure(name("duration"), seconds, "s");
        report.figure(name("throughput"), rate(self.answered), "requests/s");
        if self.limits != Limits::default() {
            report.figure(name("goodput"), rate(self.good), "requests/s");
        }
        if self.uncounted == 0 {
            report.figure(name("input"), rate(self.prompt_tokens), "tokens/s");
        }
        report.figure(name("output"), rate(self.answer_tokens), "tokens/s");
        let mean = |sum: u64| sum as f64 / self.answered.max(1) as f64;
        if self.uncounted == 0 {
            report.figure(name("prompt, mean"), mean(self.prompt_tokens), "tokens");
            report.figure(name("of it in the prefix cache"), mean(self.cached_tokens), "tokens");
        }
        report.figure(name("answer, mean"), mean(self.answer_tokens), "tokens");
        report.figure(name("own event loop late, p99"), lag.as_secs_f64() * 1e3, "ms");
        report.latency(name("time to first token"), self.first);
        report.latency(name("time between tokens"), self.between);
        report.latency(name("time per output token"), self.per_token);
        report.latency(name("end to end"), self.whole);
    }

    fn notes(&self, load: &str, lag: Duration, report: &mut Report) {
        let mut note = |what: String| report.note(format!("{load}{what}"));
        for (count, fault) in self.faults.values() {
            note(format!("{count} failed; the first with {fault}"));
        }
        if self.short > 0 {
            let (short, all) = (self.short, self.answered);
            note(format!("{short} of {all} responses ended before the requested output length"));
        }
        if self.uncounted > 0 {
            note("the server does not report usage: assuming one token per event with text".into());
        } else if self.texts > 0 && self.answer_tokens as f64 > 1.02 * self.texts as f64 {
            let tokens = self.answer_tokens as f64 / self.texts as f64;
            note(format!(
                "an event carries {tokens:.2} tokens on average; time between tokens is measured between events"
            ));
        }
        if lag >= LATE {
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
        let answer = Answer { texts: texts.iter().map(at).collect(), end: at(texts.last().unwrap()), usage };
        Outcome { due: begin, wanted: 4, answer: Ok(answer) }
    }

    fn told(figures: Figures) -> serde_json::Value {
        let mut report = Report::new("");
        figures.tell("", &mut report);
        report.to_json()
    }

    fn value(told: &serde_json::Value, list: &str, name: &str, field: &str) -> f64 {
        let all = told[list].as_array().unwrap();
        let one = all.iter().find(|one| one["name"] == name).unwrap_or_else(|| panic!("no {name} in {told:#}"));
        one[field].as_f64().unwrap()
    }

    #[test]
    fn latencies_count_from_when_a_request_was_due() {
        let begin = Instant::now();
        let mut figures = Figures::new(Limits::default(), begin);
        figures.add(outcome(begin, &[100, 110, 130, 160], Some(4)));
        let told = told(figures);
        let ms = |name: &str, field: &str| (value(&told, "latencies", name, field) / 1e6).round();
        assert_eq!(ms("time to first token", "p50"), 100.0);
        assert_eq!((ms("time between tokens", "min"), ms("time between tokens", "max")), (10.0, 30.0));
        assert_eq!((ms("time per output token", "p50"), ms("end to end", "p50")), (20.0, 160.0));
        assert_eq!(value(&told, "figures", "output", "value"), 25.0);
        assert_eq!(value(&told, "figures", "input", "value"), 62.5);
        assert_eq!(told["notes"], serde_json::json!([]));
    }

    #[test]
    fn a_good_answer_keeps_all_limits() {
        let begin = Instant::now();
        let good = |limits: Limits| {
            let mut figures = Figures::new(limits, begin);
            figures.add(outcome(begin, &[100, 110, 130, 160], Some(4)));
            figures.add(outcome(begin, &[300, 301, 302, 500], Some(4)));
            value(&told(figures), "figures", "goodput", "value")
        };
        let (ttft, itl) = (
            Limits { limit_ttft_ms: Some(100.0), ..Limits::default() },
            Limits { limit_itl_ms: Some(29.0), ..Limits::default() },
        );
        assert_eq!((good(ttft), good(itl)), (2.0, 0.0));
        assert_eq!(good(Limits { limit_e2e_ms: Some(500.0), ..Limits::default() }), 4.0);
        assert_eq!(good(Limits { limit_tpot_ms: Some(50.0), limit_ttft_ms: Some(200.0), ..Limits::default() }), 2.0);
    }

    #[test]
    fn what_the_figures_hide_is_said() {
        let begin = Instant::now();
        let notes = |outcomes: Vec<Outcome>, lag: u64| {
            let mut figures = Figures::new(Limits::default(), begin);
            outcomes.into_iter().for_each(|outcome| figures.add(outcome));
            figures.late(Duration::from_millis(lag));
            told(figures)["notes"].to_string()
        };
        assert!(notes(vec![outcome(begin, &[1, 2], Some(8))], 0).contains("carries 4.00 tokens"));
        assert!(notes(vec![outcome(begin, &[1, 2, 3, 4], None)], 0).contains("does not report usage"));
        assert!(notes(vec![outcome(begin, &[1, 2], Some(2))], 0).contains("1 of 1 responses ended before"));
        assert!(notes(vec![outcome(begin, &[1, 2, 3, 4], Some(4))], 9).contains("9.0 ms of load generator lag"));
        let fault = Fault { kind: "HTTP 429".into(), detail: "later".into(), status: None };
        let fault = || Outcome { due: begin, wanted: 4, answer: Err(fault.clone()) };
        assert!(notes(vec![fault(), fault()], 0).contains("2 failed; the first with HTTP 429: later"));
    }
}
