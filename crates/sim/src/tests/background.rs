//! Background requests on GPUs that interactive ones keep half busy.

use std::time::Duration;

use distkv_workload::{Job, Synthetic};

use super::{gpus, run};
use crate::report::Report;

const SECONDS: f64 = 120.0;

fn requests(count: usize, rate: f64, output: (u32, u32), seed: u64) -> Vec<Job> {
    Synthetic { requests: count, rate, prompt: (500, 4000), output, long_share: 0.0, long: (1, 1) }.jobs(seed)
}

/// Two GPUs with `interactive` requests, and with more `background` ones than they can finish meanwhile.
fn simulate(interactive: &[Job], background: usize) -> Report {
    let mut config = gpus(2, "h200", 256, interactive.to_vec());
    config.add_background(requests(background, 1.0, (50, 300), 2));
    config.window = Some(Duration::ZERO..Duration::from_secs_f64(SECONDS));
    run(config)
}

fn check(interactive: &[Job], alone: f64) {
    let without = simulate(interactive, 0);
    let with = simulate(interactive, 3500);
    let figures = |it: &Report| (it.first_token_ms.p90, it.between_ms.p90, it.busy, it.background_tokens_s / alone);
    println!("{} requests: {:?} {:?}", interactive.len(), figures(&without), figures(&with));
    assert!(with.background_tokens_s >= 0.8 * (1.0 - without.busy) * alone);
    assert!(with.first_token_ms.p90 <= 1.15 * without.first_token_ms.p90);
    assert!(with.between_ms.p90 <= 1.15 * without.between_ms.p90);
}

fn at_rate(rate: f64, output: (u32, u32)) -> Vec<Job> {
    requests((rate * SECONDS) as usize, rate, output, 1)
}

#[test]
fn background_work_takes_the_idle_time_and_delays_little() {
    let alone = simulate(&[], 3500).background_tokens_s;
    // Short answers leave the GPUs idle most of the time, and long ones never.
    check(&at_rate(4.0, (4, 32)), alone);
    check(&at_rate(10.0, (50, 300)), alone);
}

/// For `scripts/test --long`.
mod long {
    use super::*;
    use crate::capacity::{self, Objectives};

    #[test]
    fn background_work_delays_little_at_half_of_the_capacity() {
        let alone = simulate(&[], 3500).background_tokens_s;
        let objectives = Objectives { inter_token: Duration::from_millis(50), ..Objectives::INTERACTIVE };
        for output in [(4, 32), (50, 300)] {
            let config = |rate| gpus(2, "h200", 256, at_rate(rate, output));
            let probe = |rate, _| config(rate).run_within(Some(objectives));
            let capacity = capacity::best(&[config(1.0)], &[], 25.0, objectives, probe).speed;
            check(&at_rate(capacity / 2.0, output), alone);
        }
    }
}
