//! Fits the engine's performance models to the measured step times.

use std::time::{Duration, Instant};

use distkv_cluster::control::perf::{Fit, PerfModel};
use distkv_schedule::batch::Batch;
use distkv_schedule::interface::Event;
use distkv_schedule::prompt_cost::PromptWork;
use distkv_schedule::scheduler::Scheduler;

/// A step is fitted only if it is predicted to wait for creditors for at most this part of its time.
const MAX_REMOTE_WAIT: f64 = 0.1;

/// The size of one step.
pub(super) struct Work {
    /// The engine had another step just before.
    follows: bool,
    /// Start of the step or, if rBlocks migrated, of its iteration. Later by the time that a turn has waited.
    begun: Instant,
    migrated: bool,
    decode_rows: u32,
    /// Keys that the decode rows attend to.
    keys: u64,
    prompts: PromptWork,
}

impl Work {
    fn of(batch: &Batch, follows: bool, begun: Instant, migrated: bool) -> Self {
        let decodes = batch.items.iter().filter(|item| item.rows.start < batch.decoding);
        let keys = decodes.map(|item| u64::from(item.position) + 1).sum();
        Self { follows, begun, migrated, decode_rows: batch.decoding, keys, prompts: batch.prompt_work() }
    }
}

#[derive(Default)]
pub(super) struct Timing {
    decode: Fit,
    prefill: Fit,
    /// When the previous step's tokens were delivered.
    last_end: Option<Instant>,
    /// The time of the last step without prefill.
    pub last_decode: Duration,
    /// When the current iteration began, and its step.
    begun: Option<(Instant, Instant)>,
    /// The engine has done nothing else since its last step.
    pub is_continuous: bool,
    /// See [`EngineStats::device_ns`](super::EngineStats::device_ns).
    pub device_ns: (u64, u64),
}

impl Timing {
    pub fn begin_iteration(&mut self) {
        self.begun = Some(Instant::now()).map(|now| (now, now));
    }

    pub fn begin_step(&mut self) {
        if let Some((_, step)) = &mut self.begun {
            *step = Instant::now();
        }
    }

    /// The current step has `waited` for another instance, which does not count as its time.
    pub fn exclude(&mut self, waited: Duration) {
        self.begun = self.begun.map(|(iteration, step)| (iteration + waited, step + waited));
    }

    /// Describes the current step, for [`observe`](Self::observe).
    pub fn work(&mut self, batch: &Batch, migrated: bool) -> Work {
        let (iteration, step) = self.begun.expect("an iteration has begun");
        let follows = std::mem::replace(&mut self.is_continuous, true);
        Work::of(batch, follows, if migrated { iteration } else { step }, migrated)
    }

    /// Records a step by the device's own clock: how long it has `computed`, and how long it was `idle` before.
    pub fn observe_device(&mut self, work: &Work, computed: Duration, idle: Duration) {
        self.device_ns.0 += computed.as_nanos() as u64;
        self.device_ns.1 += if work.follows { idle.as_nanos() as u64 } else { 0 };
    }

    pub fn decode_model(&self) -> Option<PerfModel> {
        self.decode.model()
    }

    /// `key_ns` of this model is the time per query-key pair.
    pub fn prefill_model(&self) -> Option<PerfModel> {
        self.prefill.model()
    }

    /// Records a step whose tokens have just been delivered.
    pub fn observe(&mut self, work: &Work, scheduler: &mut Scheduler) {
        let began = self.last_end.replace(Instant::now()).map_or(work.begun, |last| last.max(work.begun));
        let took = began.elapsed().as_nanos() as u64;
        let Work { decode_rows, keys, prompts, .. } = *work;
        let prefill_rows = prompts.rows as usize;
        let pairs = prompts.pairs as u64;
        tracing::trace!(decode_rows, keys, prefill_rows, pairs, ns = took, "step");
        if prefill_rows == 0 {
            self.last_decode = Duration::from_nanos(took);
        }
        let model = self.decode.model();
        let remote_wait_ns = scheduler.remote_wait_ns();
        let expected = model.map(|model| model.step_ns(f64::from(work.decode_rows), work.keys as f64));
        let decode_ns = expected.unwrap_or(self.last_decode.as_nanos() as f64);
        scheduler.handle(Event::StepTimed { prompts, took_ns: took as f64, decode_ns });
        // The models describe this device alone.
        let is_own_time = remote_wait_ns <= MAX_REMOTE_WAIT * took as f64;
        match (prefill_rows, work.migrated, expected) {
            (0, false, _) if work.decode_rows > 0 && is_own_time => self.decode.step(work.decode_rows, work.keys, took),
            (0, true, Some(expected)) => {
                scheduler.handle(Event::MigrationTimed { took_ns: took as f64, without_ns: expected + remote_wait_ns })
            }
            (0, ..) => {}
            (rows, ..) => {
                let decode_attention = model.map_or(0, |model| (f64::from(model.key_ns) * work.keys as f64) as u64);
                let time = took.saturating_sub(decode_attention).max(took / 10);
                if is_own_time {
                    self.prefill.step(rows as u32 + work.decode_rows, pairs, time);
                }
            }
        }
    }
}
