//! Scheduler throughput and latency under load, without a GPU, using an H200's bf16 step times. For Llama-3-8B's shape
//! the results are within 10% of measurements, except that the median TTFT is up to 15% too low.

use std::collections::BTreeMap;

use distkv_workload::Synthetic;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::batch::BatchItem;
use crate::interface::{Event, SchedulerConfig, SharePrompts, StepTime};
use crate::tests::World;

/// A model's step times on an H200.
struct Model {
    /// `(batch rows, step time in ms)` with an empty context.
    steps: [(f64, f64); 10],
    /// Attention time in ms per context token: for a decode row (`read`) and for a prefill row (`attend`).
    read: f64,
    attend: f64,
    /// The scheduler settings that a node uses for this model.
    free_rows: usize,
    light_rows: Option<usize>,
}

/// Llama-3-8B's shape.
const LLAMA: Model = Model {
    steps: [
        (1.0, 3.55),
        (8.0, 3.67),
        (32.0, 3.9),
        (64.0, 4.2),
        (128.0, 4.9),
        (256.0, 7.73),
        (512.0, 13.6),
        (1024.0, 23.5),
        (2048.0, 45.5),
        (4096.0, 89.5),
    ],
    read: 29e-6,
    attend: 1.17e-6,
    free_rows: 256,
    light_rows: Some(128),
};

/// Qwen3-30B-A3B's shape. A few hundred batch rows activate all experts, and reading their weights dominates.
const QWEN: Model = Model {
    steps: [
        (1.0, 3.0),
        (8.0, 5.2),
        (32.0, 9.0),
        (64.0, 11.0),
        (128.0, 12.3),
        (256.0, 13.0),
        (512.0, 13.6),
        (1024.0, 21.0),
        (2048.0, 37.0),
        (4096.0, 76.0),
    ],
    read: 22e-6,
    attend: 1.17e-6,
    free_rows: 512,
    light_rows: None,
};

/// Host overhead between steps, in ms.
const HOST: f64 = 0.15;
/// Window in ms within which a benchmark's clients start.
const AT_ONCE: f64 = 3.0;

impl Model {
    /// Step time in ms for `rows` rows, after padding to the batch sizes that the device uses.
    fn step(&self, rows: usize) -> f64 {
        let rows = match rows {
            0..=128 => rows.next_power_of_two(),
            129..=512 => rows.next_multiple_of(64),
            513..=2048 => rows.next_multiple_of(256),
            _ => rows.next_multiple_of(512),
        } as f64;
        let steps = &self.steps;
        let next = steps.iter().position(|(of, _)| rows <= *of).unwrap_or(steps.len() - 1).max(1);
        let [(a, from), (b, to)] = [steps[next - 1], steps[next]];
        (from + (to - from) * (rows - a) / (b - a)).max(steps[0].1)
    }
}

/// Results of closed-loop clients that start within `spread` ms and send a new request soon after each response.
struct Results {
    clients: u64,
    tokens_per_s: f64,
    /// TTFTs and inter-token latencies in ms, sorted.
    ttft: Vec<f64>,
    inter_token: Vec<f64>,
}

impl Results {
    const SECONDS: f64 = 18.0;
    const OUTPUT_TOKENS: u32 = 256;

    fn of(model: &Model, clients: u64, spread: f64) -> Self {
        Self::with_prompts(model, clients, spread, (1000, 1000), SchedulerConfig::GPU.step_time)
    }

    /// Prompt lengths are drawn from `prompt` in the same way as in `distkv bench serve`.
    fn with_prompts(model: &Model, clients: u64, spread: f64, prompt: (u32, u32), step_time: StepTime) -> Self {
        let answer = (Self::OUTPUT_TOKENS, Self::OUTPUT_TOKENS);
        let jobs =
            Synthetic { requests: 1000, rate: 1.0, prompt, output: answer, long_share: 0.0, long: prompt }.jobs(1);
        let config = SchedulerConfig {
            max_rows: 4096 + 256,
            chunk_rows: 4096,
            step_time,
            free_rows: model.free_rows,
            light_rows: model.light_rows,
            max_logits: 256,
            scores_on_device: false,
            max_sequences: 256,
            replicas: 1,
            move_blocks: 0,
            share_prompts: SharePrompts::Off,
            split_steps: Default::default(),
        };
        let mut world = World::with(config, clients as u32 * (prompt.1 + Self::OUTPUT_TOKENS + 16).div_ceil(16), 0);
        let mut now = 0.0;
        let mut tokens = 0;
        let mut next = clients;
        let mut random = ChaCha8Rng::seed_from_u64(clients);
        // `pending`: the send time of each future request. `active`: each request's send time and last token time.
        let mut pending: Vec<(f64, u64)> = (0..clients).map(|id| (random.random_range(0.0..spread), id)).collect();
        let mut active: BTreeMap<u64, (f64, Option<f64>)> = BTreeMap::new();
        let mut ttft = Vec::new();
        let mut inter_token = Vec::new();
        while !active.is_empty() || !pending.is_empty() {
            if active.is_empty() {
                now = pending.iter().map(|(time, _)| *time).fold(f64::MAX, f64::min).max(now);
            }
            for (time, id) in pending.extract_if(.., |(time, _)| *time <= now) {
                active.insert(id, (time, None));
                world.add(id, jobs[id as usize].prompt as usize, Self::OUTPUT_TOKENS as usize);
            }
            let done = world.step();
            let items = &world.batch.items;
            let attended = |item: &BatchItem| {
                let rows = item.rows.len() as f64;
                let before = f64::from(item.position);
                if rows == 1.0 { model.read * before } else { model.attend * rows * (before + rows / 2.0) }
            };
            let time = |rows: usize| {
                let items = items.iter().filter(|item| (item.rows.start as usize) < rows);
                model.step(rows) + items.map(attended).sum::<f64>() + HOST
            };
            let [took_ns, decode_ns] =
                [world.batch.tokens.len(), world.batch.decoding as usize].map(|it| 1e6 * time(it));
            world.scheduler.handle(Event::StepTimed { prompts: world.batch.prompt_work(), took_ns, decode_ns });
            now += took_ns / 1e6;
            for item in items.iter().filter(|item| !item.logits.is_empty()) {
                let (begin, last) = active.get_mut(&item.seq).unwrap();
                match last.replace(now) {
                    None => ttft.push(now - *begin),
                    Some(last) => inter_token.push(now - last),
                }
                tokens += 1;
            }
            for id in done {
                active.remove(&id);
                if now < Self::SECONDS * 1e3 {
                    pending.push((now + random.random_range(0.3..1.8), next));
                    next += 1;
                }
            }
        }
        ttft.sort_by(f64::total_cmp);
        inter_token.sort_by(f64::total_cmp);
        Self { clients, tokens_per_s: f64::from(tokens) / now * 1e3, ttft, inter_token }
    }
}

/// Asserts a minimum throughput in tokens/s, and upper bounds in ms on p50 TTFT, p99 TTFT and p99 inter-token latency.
fn assert_bounds(results: Results, min_tokens_s: f64, [median, slowest, gap]: [f64; 3]) {
    let Results { clients, tokens_per_s, ttft, inter_token } = results;
    let at = |of: &[f64], share: f64| of[(of.len() as f64 * share) as usize];
    let results = (at(&ttft, 0.5), at(&ttft, 0.99), at(&inter_token, 0.99));
    println!("{clients} clients: {tokens_per_s:.0} tokens/s; TTFT p50, TTFT p99, inter-token p99 (ms): {results:.1?}");
    assert!(tokens_per_s > min_tokens_s, "{clients} clients: {tokens_per_s} tokens/s");
    assert!(results.0 < median && results.1 < slowest && results.2 < gap, "{clients} clients: {results:?}");
}

/// Throughput must stay near the device's limit without sacrificing TTFT. For comparison, vLLM 0.24 on the same GPU
/// gave 1,346, 3,482, 5,666 and 6,051 tokens/s, a p50 TTFT of 181, 410, 606 and 3,223 ms, and a p99 TTFT of 187, 754,
/// 3,081 and 6,312 ms.
#[test]
fn dense_model_meets_throughput_and_latency_bounds() {
    assert_bounds(Results::of(&LLAMA, 8, AT_ONCE), 1640.0, [120.0, 200.0, 5.9]);
    assert_bounds(Results::of(&LLAMA, 32, AT_ONCE), 3800.0, [250.0, 754.0, 12.5]);
    assert_bounds(Results::of(&LLAMA, 128, AT_ONCE), 5600.0, [1000.0, 3300.0, 120.0]);
    assert_bounds(Results::of(&LLAMA, 256, AT_ONCE), 5950.0, [2000.0, 6700.0, 120.0]);
}

/// vLLM gave 796 and 1,742 tokens/s, a p50 TTFT of 143 and 292 ms, and a p99 TTFT of 152 and 510 ms.
#[test]
fn moe_model_meets_throughput_and_latency_bounds() {
    assert_bounds(Results::of(&QWEN, 8, AT_ONCE), 1250.0, [100.0, 200.0, 15.0]);
    assert_bounds(Results::of(&QWEN, 32, AT_ONCE), 2450.0, [292.0, 700.0, 18.0]);
}

/// Synchronized clients rarely interrupt each other's decode with a prefill. Staggered clients must do as well.
#[test]
fn staggered_clients_meet_throughput_and_latency_bounds() {
    for spread in [30.0, 100.0, 300.0, 1200.0] {
        assert_bounds(Results::of(&LLAMA, 8, spread), 1550.0, [181.0, 200.0, 5.9]);
    }
}

/// A few long prompts must not stall decode. vLLM gave 2,561 tokens/s, a p50 TTFT of 747 ms, a p99 TTFT of 1,893 ms and
/// a p99 inter-token latency of 28 ms.
#[test]
fn mixed_prompt_lengths_meet_throughput_and_latency_bounds() {
    assert_bounds(
        Results::with_prompts(&LLAMA, 32, AT_ONCE, (64, 8000), SchedulerConfig::GPU.step_time),
        3000.0,
        [200.0, 1800.0, 25.0],
    );
}

#[test]
fn the_time_limit_costs_short_prompts_less_than_two_percent() {
    let mut ratios = Vec::new();
    for (model, clients) in [&LLAMA, &QWEN].into_iter().flat_map(|model| [8, 64, 256].map(|it| (model, it))) {
        let throughput = |rule| Results::with_prompts(model, clients, AT_ONCE, (500, 2000), rule).tokens_per_s;
        ratios.push(throughput(SchedulerConfig::GPU.step_time) / throughput(StepTime::Unlimited));
    }
    println!("{ratios:.3?}");
    assert!(ratios.iter().all(|ratio| *ratio > 0.98), "{ratios:.3?}");
}
