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

#[test]
fn background_work_takes_the_idle_time_and_delays_little() {
    let alone = simulate(&[], 3500).background_tokens_s;
    // Short answers leave the GPUs idle most of the time, and long ones never.
    for (rate, output) in [(4.0, (4, 32)), (10.0, (50, 300))] {
        let interactive = requests((rate * SECONDS) as usize, rate, output, 1);
        let (without, with) = (simulate(&interactive, 0), simulate(&interactive, 3500));
        let figures = |it: &Report| (it.first_token_ms.p90, it.between_ms.p90, it.busy, it.background_tokens_s / alone);
        println!("{rate}: {:?} {:?}", figures(&without), figures(&with));
        assert!(with.background_tokens_s >= 0.8 * (1.0 - without.busy) * alone);
        assert!(with.first_token_ms.p90 <= 1.15 * without.first_token_ms.p90);
        assert!(with.between_ms.p90 <= 1.15 * without.between_ms.p90);
    }
}
