//! Steps that are sized by time, on modeled devices.

use std::time::Duration;

use crate::interface::{Event, SchedulerConfig, SharePrompts, StepTime};
use crate::prompt_cost::PromptWork;
use crate::step_time::StepTimer;
use crate::tests::World;

/// Times in ns: of a decode step, of a prompt token, and of a query-key pair.
#[derive(Clone, Copy)]
struct Device(f64, f64, f64);

const GPU: Device = Device(4e6, 29e3, 0.95);
const CPU: Device = Device(6e6, 1e6, 500.0);
const STREAM: u64 = 0;
const LONG: u64 = 1;

struct Rig {
    world: World,
    device: Device,
}

impl Rig {
    /// A sequence is decoding.
    fn new(config: SchedulerConfig, device: Device) -> Self {
        let config = SchedulerConfig { share_prompts: SharePrompts::Off, move_blocks: 0, ..config };
        let mut rig = Self { world: World::with(config, 20_000, 0), device };
        rig.world.add(STREAM, 20, 20_000);
        (0..3).for_each(|_| _ = rig.step());
        rig
    }

    /// The step's time in ms, and the sequences that it has ended.
    fn step(&mut self) -> (f64, Vec<u64>) {
        let done = self.world.step();
        let Device(decode_ns, row_ns, pair_ns) = self.device;
        let prompts = self.world.batch.prompt_work();
        let took_ns = decode_ns + row_ns * prompts.rows + pair_ns * prompts.pairs;
        self.world.scheduler.handle(Event::StepTimed { prompts, took_ns, decode_ns });
        (took_ns / 1e6, done)
    }

    /// The time in ms of each step of a prompt, without the first few and the last.
    fn prompt(&mut self, tokens: usize) -> Vec<f64> {
        self.world.add(LONG, tokens, 1);
        let steps = std::iter::repeat_with(|| self.step()).take_while(|(_, done)| done.is_empty());
        steps.map(|(ms, _)| ms).skip(8).collect()
    }
}

fn assert_near(times: &[f64], ms: f64) {
    let far = times.iter().position(|time| !(0.7 * ms..1.15 * ms).contains(time));
    assert!(times.len() > 20 && far.is_none(), "step {far:?} of {times:.1?}");
}

/// The steps in which only the time limits the chunk: near its end, a prompt is a small backlog.
fn early(times: &[f64]) -> &[f64] {
    &times[..times.len() * 2 / 3]
}

#[test]
fn a_step_takes_20_ms_wherever_the_prompt_is() {
    assert_near(&Rig::new(SchedulerConfig::GPU, GPU).prompt(120_000), 19.0);
}

#[test]
fn a_decode_step_far_beyond_the_target_is_nearly_doubled() {
    assert_near(early(&Rig::new(SchedulerConfig::GPU, Device(60e6, GPU.1, GPU.2)).prompt(150_000)), 101.0);
}

#[test]
fn a_cpu_takes_as_long_at_the_end_of_a_prompt_as_for_an_efficient_chunk_at_its_start() {
    let times = Rig::new(SchedulerConfig::CPU, CPU).prompt(6000);
    // 64 rows in the middle of the first 512.
    assert_near(&times[..100], (CPU.0 + 64.0 * (CPU.1 + 256.0 * CPU.2)) / 1e6);
    assert!(times.iter().all(|ms| (0.8..1.25).contains(&(ms / times[0]))), "{times:.1?}");
}

#[test]
fn a_given_limit_replaces_the_rule() {
    let limited = |ms| {
        let config = SchedulerConfig { step_time: StepTime::AtMost(Duration::from_millis(ms)), ..SchedulerConfig::GPU };
        Rig::new(config, GPU).prompt(100_000)
    };
    assert_near(&limited(10), 10.0);
    assert!(limited(1).len() <= 100_000 / 32, "a prompt progresses under any limit");
    let unlimited = SchedulerConfig { step_time: StepTime::Unlimited, ..SchedulerConfig::GPU };
    assert!(Rig::new(unlimited, GPU).prompt(120_000).iter().any(|ms| *ms > 100.0));
}

#[test]
fn a_step_that_nobody_waits_for_takes_a_whole_chunk() {
    let mut rig = Rig::new(SchedulerConfig::GPU, GPU);
    rig.world.scheduler.remove(STREAM);
    rig.world.add(LONG, 50_000, 1);
    rig.step();
    assert_eq!(rig.world.batch.tokens.len(), 4096);
}

#[test]
fn short_prompts_leave_a_long_one_a_quarter_of_the_time() {
    let alone: f64 = Rig::new(SchedulerConfig::GPU, GPU).prompt(60_000).iter().map(|ms| ms - GPU.0 / 1e6).sum();
    let mut rig = Rig::new(SchedulerConfig::GPU, GPU);
    rig.world.add(LONG, 60_000, 1);
    (2..6).for_each(|seq| rig.world.add(seq, 900, 1));
    let mut next = 6..;
    let mut time = 0.0;
    while let (ms, done) = rig.step()
        && !done.contains(&LONG)
    {
        done.iter().zip(&mut next).for_each(|(_, seq)| rig.world.add(seq, 900, 1));
        time += ms - GPU.0 / 1e6;
        assert!(time < 4.5 * alone, "the long prompt starves");
    }
    assert!(time > 2.5 * alone, "short prompts go first: {time} ms against {alone}");
}

#[test]
fn the_oldest_prompt_gets_its_share_of_steps_that_rows_limit() {
    let step_time = StepTime::AtMost(Duration::from_millis(100));
    let mut rig = Rig::new(SchedulerConfig { step_time, ..SchedulerConfig::GPU.sized(256, 64) }, GPU);
    rig.world.add(LONG, 2560, 1);
    (2..6).for_each(|seq| rig.world.add(seq, 900, 1));
    let mut next = 6..;
    let has_ended = (0..50).any(|_| {
        let (_, done) = rig.step();
        done.iter().zip(&mut next).for_each(|(_, seq)| rig.world.add(seq, 900, 1));
        done.contains(&LONG)
    });
    assert!(has_ended);
}

#[test]
fn a_slow_cpu_takes_efficient_chunks_although_every_prompt_has_a_cached_prefix() {
    let mut timer = StepTimer::new(SchedulerConfig::CPU.free_rows);
    let row_ns = 30e6;
    for position in (2000..).step_by(32).take(20) {
        let mut work = PromptWork::default();
        work.add(position..position + 32, 1);
        timer.observe(work, 100e6 + row_ns * work.rows, 100e6);
    }
    let allowance = timer.allowance(SchedulerConfig::CPU.step_time, PromptWork::default()).unwrap();
    let rows = allowance.rows(2640..9000, true);
    assert!((32..=64).contains(&rows), "{rows}");
}

/// The rows and the time in ms of the next step at `position`, on a GPU whose attention has tiles of `tile` rows.
fn settled_chunk(tile: usize, position: usize) -> (usize, f64) {
    let Device(decode_ns, row_ns, pair_ns) = GPU;
    let mut timer = StepTimer::new(SchedulerConfig::GPU.free_rows);
    timer.attention_rows = tile;
    let mut start = 0;
    loop {
        let allowance = timer.allowance(SchedulerConfig::GPU.step_time, PromptWork::default()).unwrap();
        let rows = allowance.rows(start..usize::MAX / 2, true);
        let mut work = PromptWork::default();
        work.add(start..start + rows, tile);
        let took_ns = decode_ns + row_ns * work.rows + pair_ns * work.pairs;
        if start >= position {
            return (rows, took_ns / 1e6);
        }
        timer.observe(work, took_ns, decode_ns);
        start += rows;
    }
}

#[test]
fn a_chunk_ends_with_a_tile_of_attention() {
    for position in [60_000, 150_000, 300_000] {
        let (rows, ms) = settled_chunk(32, position);
        assert!(rows % 32 == 0 && (12.0..20.0).contains(&ms), "{rows} rows take {ms} ms at {position}");
    }
}

#[test]
fn a_tile_that_just_exceeds_the_target_is_completed() {
    let Device(decode_ns, row_ns, pair_ns) = GPU;
    let position = ((19.4e6 - decode_ns) / 96.0 - row_ns) / pair_ns;
    assert_eq!(settled_chunk(32, position as usize).0, 96);
}

#[test]
fn a_chunk_does_not_shrink_where_the_step_would_not() {
    for position in [40_000, 150_000, 900_000] {
        let (rows, ms) = settled_chunk(512, position);
        let Device(decode_ns, row_ns, pair_ns) = GPU;
        let least_ms = (decode_ns + row_ns + pair_ns * 512.0 * position as f64) / 1e6;
        assert!(rows >= (position / 300).min(512) && ms < 1.3 * least_ms, "{rows} rows take {ms} ms at {position}");
    }
    // At a short context the rows themselves take most of the time.
    assert!(settled_chunk(512, 8000).1 < 19.5);
}

#[test]
fn options_replace_the_rule_but_cannot_make_debtors_wait_longer() {
    let auto = SchedulerConfig::GPU.step_time;
    let ms = Duration::from_millis;
    let given = |limit: Option<u64>, has_chunk_size| auto.overridden(limit.map(ms), has_chunk_size);
    assert_eq!([given(None, false), given(Some(5), true)], [auto, StepTime::AtMost(ms(5))]);
    assert_eq!([given(None, true), given(Some(0), false)], [StepTime::Unlimited; 2]);
    for rule in [auto, StepTime::AtMost(ms(200)), StepTime::Unlimited] {
        assert_eq!([rule.of_step(true, false), rule.of_step(false, false)], [rule, StepTime::Unlimited]);
        assert!(matches!(rule.of_step(false, true), StepTime::Auto { .. }), "{rule:?}");
    }
    assert_eq!(StepTime::AtMost(ms(5)).of_step(false, true), StepTime::AtMost(ms(5)));
}
