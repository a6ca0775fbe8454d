//! Closed-loop sessions, and steps that are sized by time.

use std::time::Duration;

use distkv_error::Problem;
use distkv_schedule::interface::StepTime;
use distkv_schedule::planted::{Bug, with_bug};
use distkv_workload::Job;
use distkv_workload::sessions::{ClosedLoop, RecordedConversation};
use serde_json::json;

use super::{gpus, seeds};
use crate::report::Report;
use crate::world::{Config, World};

fn run(config: Config) -> Report {
    let report = World::new(config).run().report;
    assert_eq!((&report.violation, report.too_long, report.unfinished), (&None, 0, 0));
    report
}

/// Two turns 4 s apart, with two sub-agents between them. Each request has 10 output tokens.
fn conversation() -> Result<RecordedConversation, Problem> {
    let request = |think_time, ids: &[u64]| json!({"t": 0, "in": 512 * ids.len() + 1, "out": 10, "hash_ids": ids, "think_time": think_time});
    let agent = |id, think_time| json!({"t": 0, "requests": [request(0, &[id]), request(think_time, &[id, id + 1])]});
    let requests = [request(1, &[1]), agent(10, 1), agent(20, 3), request(1, &[1, 2])];
    RecordedConversation::parse(&json!({"block_size": 512, "requests": requests}).to_string(), u32::MAX)
}

#[test]
fn users_wait_for_their_turns_and_sub_agents_and_stop_at_the_end() {
    for users in [1, 4] {
        let load = ClosedLoop { users, time: Duration::from_secs(100), seed: 1 };
        let jobs = load.jobs(1, |_| conversation()).unwrap();
        let all = jobs.len();
        let report = run(Config { window: Some(load.window()), ..gpus(2, "h200", 512, jobs) });
        // A conversation has six requests, and takes 5 s and a little for each of four of them.
        let conversations_s = report.generated_s / 60.0 / users as f64;
        assert!((1.0 / 5.6..1.0 / 5.0).contains(&conversations_s), "{report:?}");
        assert!(report.finished < all / 2 && report.seconds < 101.0 && report.cached_tokens > 0, "{report:?}");
    }
}

#[test]
fn a_stream_keeps_its_pace_beside_a_long_prompt() {
    let long = Job { at: Duration::from_secs(1), prompt: 300_000, output: 1, ..Job::default() };
    let config = gpus(1, "h200", 512, vec![Job { prompt: 100, output: 3000, ..Job::default() }, long]);
    let mut unlimited = config.clone();
    unlimited.setup.schedule.step_time = StepTime::Unlimited;
    let timed = run(config);
    let unlimited = run(unlimited);
    assert!(timed.between_ms.max <= 20.0, "{:?}", timed.between_ms);
    assert!(timed.first_token_ms.max < 1.3 * unlimited.first_token_ms.max, "{:?}", timed.first_token_ms);
}

/// A prompt's seconds alone and beside a stream, and that stream's milliseconds per token meanwhile.
#[derive(Debug)]
struct Beside {
    alone_s: f64,
    beside_s: f64,
    token_ms: f64,
}

/// On an H200 whose attention takes `attention_rows` at a time.
fn prompt_beside_a_stream(cached: u32, new: u32, attention_rows: u32) -> Beside {
    let job = |at_s, prompt, output| Job { at: Duration::from_secs(at_s), prompt, output, ..Job::default() };
    let with_prefix = |job: Job| Job { shared: vec![1], shared_tokens: cached, ..job };
    let run = |jobs: Vec<Job>| {
        let earlier = (cached > 0).then(|| with_prefix(job(0, cached + 1, 1)));
        let mut config = gpus(1, "h200", 16, earlier.into_iter().chain(jobs).collect());
        config.setup.cost.attention_rows = Some(attention_rows);
        run(Config { window: Some(Duration::from_secs(50)..Duration::from_secs(200)), ..config })
    };
    let prompt = job(61, cached + new, 1);
    let prompt = if cached > 0 { with_prefix(prompt) } else { prompt };
    let alone = run(vec![prompt.clone()]);
    let stream = Job { at: Duration::from_millis(60_990), ..job(0, 20, 2500) };
    // The report has each request's mean time per token, so this one has all its tokens beside the prompt.
    let probe = Job { at: Duration::from_millis(61_100), ..job(0, 2, 6) };
    let beside = run(vec![stream, prompt, probe]);
    Beside {
        alone_s: alone.first_token_ms.max / 1e3,
        beside_s: beside.first_token_ms.max / 1e3,
        token_ms: beside.between_ms.max,
    }
}

/// Release 0.4.0 kept the keys whole and shrank chunks regardless. These are its times on an H200.
#[test]
fn whole_keys_and_tiny_chunks_take_as_long_as_was_measured() {
    let (turn, long) = with_bug(Bug::TinyChunks, || {
        (prompt_beside_a_stream(150_000, 4096, 512), prompt_beside_a_stream(0, 65_536, 512))
    });
    println!("{turn:?}\n{long:?}");
    let simulated = [turn.alone_s, turn.beside_s, turn.token_ms, long.alone_s, long.beside_s];
    for (simulated, measured) in simulated.into_iter().zip([0.66, 7.9, 63.0, 3.4, 20.6]) {
        assert!((simulated / measured - 1.0).abs() <= 0.25, "{simulated} instead of {measured}");
    }
}

#[test]
fn a_long_context_is_fast_beside_a_stream() {
    for (cached, new) in [(150_000, 4096), (0, 65_536)] {
        let split = prompt_beside_a_stream(cached, new, 32);
        let whole = prompt_beside_a_stream(cached, new, 512);
        println!("{split:?}\n{whole:?}");
        assert!(split.beside_s <= 1.5 * split.alone_s && split.token_ms <= 22.0, "{split:?}");
        // Without split keys, the stream must wait, but the prompt need not.
        assert!(whole.beside_s <= 2.0 * whole.alone_s, "{whole:?}");
    }
}

/// Chunks then end anywhere within a block, in every kind of layer group.
#[test]
fn steps_that_are_sized_by_time_compute_the_right_tokens_under_faults() {
    for seed in seeds(40, 400) {
        let mut config = Config::small(seed);
        config.setup.schedule.step_time = StepTime::AtMost(Duration::from_micros(2200 + 100 * (seed % 13)));
        let requests = config.jobs.len();
        let report = World::new(config).run().report;
        assert_eq!((report.violation, report.finished + report.too_long), (None, requests), "seed {seed}");
    }
}
