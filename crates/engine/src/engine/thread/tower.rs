//! Gives the vision tower its turns between steps.

use std::time::Duration;

use distkv_cluster::step_loop::StepLoop;
use distkv_compute::device::DeviceError;
use distkv_schedule::interface::{Event, StepTime};

use super::Engine;
use crate::engine::RequestError;
use crate::engine::backend::Backend;
use crate::engine::images::Failure;
use crate::engine::worker::Worker;

/// The length of a turn without a given latency target, unless a decode step takes longer.
const DEFAULT_TURN: Duration = Duration::from_millis(25);
/// The part of the latency target that a turn and a decode step may take together. The rest is for variation.
const TARGET_SHARE: f64 = 0.75;

impl<B: Backend> Engine<B> {
    /// Returns false if the engine may wait. The iteration has had a step if `has_advanced`.
    pub(super) fn advance_images(&mut self, has_advanced: bool) -> bool {
        let Worker { images: Some(images), clients, .. } = &mut self.worker else { return false };
        let iteration = &mut self.steps.iteration;
        let config = &self.config;
        let has_news = images.assign(&mut iteration.scheduler, config.schedule.max_rows, |seq| clients.has(seq));
        let result = match images.poll() {
            Ok(false) => return has_news,
            Ok(true) if has_advanced && iteration.scheduler.owes_prefill() => return true,
            Ok(true) => self.encode_images(),
            Err(failure) => Err(failure),
        };
        let (failed, error) = match result {
            Ok(()) => return true,
            Err(Failure::Device(_, error @ DeviceError::Lost(_))) => {
                self.lose_device(&error.to_string());
                return true;
            }
            Err(Failure::Device(failed, error)) => {
                (failed, RequestError::Internal(format!("the vision tower failed: {error}")))
            }
            Err(Failure::File(failed, message)) => (failed, RequestError::Image(message)),
        };
        for seq in failed {
            self.steps.detach(seq);
            self.worker.clients.fail(seq, error.clone());
        }
        true
    }

    fn encode_images(&mut self) -> Result<(), Failure> {
        // The tower must not delay tokens that are already computed.
        self.drive(StepLoop::drain);
        // With several stages, a sequence takes part in only one step out of `stages`.
        let stages = self.worker.properties.stages as f64;
        let decode = self.worker.timing.last_decode;
        let turn = match self.config.schedule.step_time {
            StepTime::AtMost(target) => {
                let share = target.mul_f64(TARGET_SHARE / stages);
                share.saturating_sub(decode).max(share / 4)
            }
            StepTime::Auto { .. } | StepTime::Unlimited => DEFAULT_TURN.max(decode),
        };
        let (Worker { images: Some(images), clients, .. }, false) = (&mut self.worker, self.stopped) else {
            return Ok(());
        };
        let iteration = &mut self.steps.iteration;
        let config = &self.config;
        images.encode(turn)?;
        iteration.scheduler.handle(Event::EncodedImages);
        images.assign(&mut iteration.scheduler, config.schedule.max_rows, |seq| clients.has(seq));
        self.worker.timing.is_continuous = false;
        Ok(())
    }
}
