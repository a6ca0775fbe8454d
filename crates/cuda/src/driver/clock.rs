//! Step timing with CUDA events.

use std::time::Duration;

use distkv_compute::device::{Result, StepTime};

use crate::driver::{Context, Event, Stream};

/// Events are double-buffered: one step may be running while the previous one is read.
pub struct Clock {
    began: [Event; 2],
    /// Recorded at the end of the forward pass.
    forward_done: [Event; 2],
    ended: [Event; 2],
    /// An event recorded when sampling was last enqueued on an idle stream, and that step's number.
    late: (Event, usize),
    /// Number of steps begun.
    steps: usize,
    /// The numbers of the last two steps whose end was recorded.
    marked: [usize; 2],
}

impl Clock {
    pub fn new(context: &Context) -> Result<Self> {
        let event = || Event::new(context, true);
        let two = || -> Result<_> { Ok([event()?, event()?]) };
        Ok(Self { began: two()?, forward_done: two()?, ended: two()?, late: (event()?, 0), steps: 0, marked: [0; 2] })
    }

    /// Call before a step's first kernel.
    pub fn begin(&mut self, stream: &Stream) -> Result<()> {
        self.steps += 1;
        self.began[self.steps % 2].record(stream)
    }

    /// Call after the last kernel of the forward pass.
    pub fn end_forward(&mut self, stream: &Stream) -> Result<()> {
        self.forward_done[self.steps % 2].record(stream)
    }

    /// Call before the sampling kernels. If the stream is still busy, the GPU has not been idle and no event is needed.
    pub fn begin_sampling(&mut self, stream: &Stream) -> Result<()> {
        if stream.is_done()? {
            self.late.1 = self.steps;
            self.late.0.record(stream)?;
        }
        Ok(())
    }

    /// Call after the sampling kernels.
    pub fn end(&mut self, stream: &Stream) -> Result<()> {
        // A step samples once in each pass over its outputs.
        self.marked = [self.marked[usize::from(self.marked[1] != self.steps)], self.steps];
        self.ended[self.steps % 2].record(stream)
    }

    /// Waits for the last step whose end was recorded and returns its timing.
    pub fn last(&self) -> Result<Option<StepTime>> {
        let [before, step] = self.marked;
        if step == 0 {
            return Ok(None);
        }
        self.ended[step % 2].synchronize()?;
        let since = |later: &Event, earlier: &Event| {
            later.since(earlier).map(|ms| Duration::from_secs_f64(f64::from(ms.max(0.0)) / 1000.0))
        };
        let whole = since(&self.ended[step % 2], &self.began[step % 2])?;
        let within =
            if self.late.1 == step { since(&self.late.0, &self.forward_done[step % 2])? } else { Duration::ZERO };
        let between = match before > 0 && before + 1 == step {
            true => since(&self.began[step % 2], &self.ended[before % 2])?,
            false => Duration::ZERO,
        };
        Ok(Some(StepTime { computed: whole.saturating_sub(within), idle: between + within }))
    }
}
