//! Searches for the highest load at which a cluster meets its latency objectives.

use std::time::Duration;

use distkv_schedule::interface::StepTime;
use serde::Serialize;

use super::bracket::Bracket;
use super::config::Config;
use super::report::{Latencies, Report};

/// The search ends once a passing and a failing speed are within this ratio.
const PRECISION: f64 = 1.02;
/// The search gives up at this multiple or fraction of its first speed.
const RANGE: f64 = 1000.0;

/// Limits on percentiles over the completed requests.
#[derive(Clone, Copy, Debug)]
pub struct Objectives {
    /// For the p90.
    pub ttft: Duration,
    /// Without this, it would pay to starve long prompts.
    pub ttft_p99: Duration,
    /// For the p90 of a request's mean inter-token latency.
    pub inter_token: Duration,
}

impl Objectives {
    /// For people who read, and whose models may have to be loaded first.
    pub const INTERACTIVE: Self =
        Self { ttft: Duration::from_secs(10), ttft_p99: Duration::MAX, inter_token: Duration::from_millis(100) };

    /// True if every model meets them.
    pub fn are_met(&self, report: &Report) -> bool {
        let within = |ms: f64, limit: Duration| ms <= limit.as_secs_f64() * 1e3;
        let complete = report.finished > 0 && report.unfinished == 0;
        let first = Latencies { first_token_ms: report.first_token_ms, between_ms: report.between_ms };
        let meets = |it: &Latencies| {
            within(it.first_token_ms.p90, self.ttft)
                && within(it.first_token_ms.p99, self.ttft_p99)
                && within(it.between_ms.p90, self.inter_token)
        };
        complete && meets(&first) && report.other_models.iter().all(meets)
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Capacity {
    pub mode: String,
    pub router: Option<String>,
    /// The fixed chunk that has replaced the configuration's own steps.
    pub chunk: Option<usize>,
    /// The highest speed that met the objectives; 0 if none did.
    pub speed: f64,
    /// The lowest speed above it that missed them; `None` if there are too few requests to overload the cluster.
    pub failed_at: Option<f64>,
    /// The run at `speed`, or else the last one, which may have violated an invariant.
    #[serde(skip)]
    pub report: Report,
}

/// The highest capacity of any of `configs`, or of the best of them with one of the fixed `chunks`. Their jobs arrive at the speed `first`, and `run` simulates one speed.
///
/// A candidate is dropped if it fails at the lowest speed at which the best so far has failed, so most take one run.
pub fn best(
    configs: &[Config],
    chunks: &[usize],
    first: f64,
    objectives: Objectives,
    mut run: impl FnMut(f64, Config) -> Report,
) -> Capacity {
    let mut best = search(&configs[0], [first; 2], (objectives, PRECISION), true, &mut run);
    let mut leader = configs[0].clone();
    let others = configs[1..].iter().map(|config| (Some(config), None));
    for (other, chunk) in others.chain(chunks.iter().map(|chunk| (None, Some(*chunk)))) {
        let Some(failed_at) = best.failed_at.filter(|_| best.report.violation.is_none()) else { break };
        let mut config = other.unwrap_or(&leader).clone();
        if let Some(chunk) = chunk {
            let schedule = &mut config.setup.schedule;
            *schedule = schedule.sized(chunk, schedule.max_sequences);
            schedule.step_time = StepTime::Unlimited;
        }
        let found = match best.speed > 0.0 {
            true => search(&config, [first, failed_at], (objectives, PRECISION), false, &mut run),
            false => search(&config, [first; 2], (objectives, PRECISION), true, &mut run),
        };
        if found.speed > best.speed || found.report.violation.is_some() {
            best = Capacity { chunk, ..found };
            leader = other.cloned().unwrap_or(leader);
        }
    }
    best
}

/// Starts at `guess`, and tries lower speeds only if it `descends`. `precision` is a ratio like [`PRECISION`].
pub(crate) fn search(
    config: &Config,
    [first, guess]: [f64; 2],
    (objectives, precision): (Objectives, f64),
    descends: bool,
    mut run: impl FnMut(f64, Config) -> Report,
) -> Capacity {
    let mut found = Capacity {
        mode: config.mode.clone(),
        router: config.router(),
        chunk: None,
        speed: 0.0,
        failed_at: None,
        report: Report::default(),
    };
    let mut bracket = Bracket::around(guess, if descends { first / RANGE } else { guess }..=first * RANGE, precision);
    while let Some(speed) = bracket.next_speed() {
        let mut probe = Config { objectives: Some(objectives), ..config.clone() };
        probe.jobs.iter_mut().for_each(|job| job.at = job.at.mul_f64(first / speed));
        let report = run(speed, probe);
        if report.violation.is_some() {
            return Capacity { report, ..found };
        }
        let passed = objectives.are_met(&report);
        if passed || found.speed == 0.0 {
            found.report = report;
        }
        bracket.record(passed);
        found.speed = bracket.passed;
        found.failed_at = bracket.failed;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::report::Times;
    use super::super::world::World;
    use super::*;

    #[test]
    fn the_search_brackets_the_limit_from_either_side() {
        let find = |limit: f64| {
            let run = |speed: f64, _| {
                let first_token_ms = Times { p90: 10_000.0 * speed / limit, ..Times::default() };
                Report { finished: 1, first_token_ms, ..Report::default() }
            };
            best(&[Config::small(1)], &[], 2.0, Objectives::INTERACTIVE, run)
        };
        for limit in [0.03, 1.9, 2.1, 77.0] {
            let found = find(limit);
            assert!(found.speed <= limit && limit < found.speed * PRECISION, "{found:?}");
            assert_eq!(found.report.first_token_ms.p90, 10_000.0 * found.speed / limit);
        }
        assert_eq!((find(1e-9).speed, find(1e9).failed_at), (0.0, None));
    }

    #[test]
    fn a_few_starved_prompts_miss_the_objectives() {
        let objectives = Objectives { ttft_p99: Duration::from_secs(60), ..Objectives::INTERACTIVE };
        let report =
            |p99| Report { finished: 1, first_token_ms: Times { p99, ..Times::default() }, ..Report::default() };
        assert_eq!([59e3, 61e3].map(|p99| objectives.are_met(&report(p99))), [true, false]);
    }

    #[test]
    fn a_candidate_that_is_no_better_takes_one_run() {
        let limits = [2.0, 1.0, 3.0, 2.9];
        let configs = [0, 1, 2, 3].map(|seed| Config { seed, ..Config::small(1) });
        let mut runs = [0; 4];
        let found = best(&configs, &[], 2.0, Objectives::INTERACTIVE, |speed, Config { seed, .. }| {
            runs[seed as usize] += 1;
            let first_token_ms = Times { p90: 10_000.0 * speed / limits[seed as usize], ..Times::default() };
            Report { seed, finished: 1, first_token_ms, ..Report::default() }
        });
        assert!(found.report.seed == 2 && (3.0 / PRECISION..=3.0).contains(&found.speed), "{found:?}");
        assert_eq!((runs[1], runs[3]), (1, 1));
    }

    #[test]
    fn the_best_candidate_is_tried_with_each_chunk() {
        let configs = [1, 2, 0].map(|seed| Config { seed, ..Config::small(1) });
        let found = best(&configs, &[1000, 3000, 2000], 2.0, Objectives::INTERACTIVE, |speed, config| {
            let limit = (1 + config.seed) as f64 * config.setup.schedule.chunk_rows.max(1000) as f64 / 1000.0;
            let first_token_ms = Times { p90: 10_000.0 * speed / limit, ..Times::default() };
            Report { seed: config.seed, finished: 1, first_token_ms, ..Report::default() }
        });
        assert_eq!((found.report.seed, found.chunk), (2, Some(3000)));
        assert!((9.0 / PRECISION..=9.0).contains(&found.speed), "{found:?}");
    }

    #[test]
    fn a_run_stops_early_only_if_it_cannot_pass() {
        let config = Config { faults: Vec::new(), ..Config::small(1) };
        let whole = World::new(config.clone()).run().report;
        let run = |ms: f64| {
            let objectives = Objectives {
                ttft: Duration::from_secs_f64(ms / 1e3),
                inter_token: Duration::MAX,
                ..Objectives::INTERACTIVE
            };
            World::new(Config { objectives: Some(objectives), ..config.clone() }).run().report
        };
        assert_eq!(run(whole.first_token_ms.p90), whole);
        let stopped = run(1.0);
        assert!(stopped.unfinished > 0 && stopped.violation.is_none(), "{stopped:?}");
    }
}
