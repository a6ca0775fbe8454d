//! When steps began and ended, by the GPU's own clock.

use std::time::Duration;

use crate::device::cuda::driver::{Context, Event, Stream};
use crate::device::{Result, StepTime};

/// Marks in the stream, for two steps each: one may be under way while the other is read.
pub struct Clock {
    began: [Event; 2],
    /// The logits are there.
    passed: [Event; 2],
    ended: [Event; 2],
    /// The last choice of tokens that the GPU had to wait for, and its step.
    late: (Event, usize),
    /// Steps that have begun.
    steps: usize,
    /// The last two whose end was marked.
    marked: [usize; 2],
}

impl Clock {
    /// No step has begun.
    pub fn new(context: &Context) -> Result<Self> {
        let event = || Event::new(context, true);
        let two = || -> Result<_> { Ok([event()?, event()?]) };
        Ok(Self { began: two()?, passed: two()?, ended: two()?, late: (event()?, 0), steps: 0, marked: [0; 2] })
    }

    /// A step's kernels come next.
    pub fn begin(&mut self, stream: &Stream) -> Result<()> {
        self.steps += 1;
        self.began[self.steps % 2].record(stream)
    }

    /// Those of the model were all given to the stream.
    pub fn pass(&mut self, stream: &Stream) -> Result<()> {
        self.passed[self.steps % 2].record(stream)
    }

    /// Those that choose tokens come next. A stream that is still busy has not waited, and is spared a mark.
    pub fn choose(&mut self, stream: &Stream) -> Result<()> {
        if stream.is_done()? {
            self.late.1 = self.steps;
            self.late.0.record(stream)?;
        }
        Ok(())
    }

    /// They were given to the stream too.
    pub fn end(&mut self, stream: &Stream) -> Result<()> {
        self.marked = [self.marked[1], self.steps];
        self.ended[self.steps % 2].record(stream)
    }

    /// Of the last step whose end was marked, which it waits for.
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
        let within = if self.late.1 == step { since(&self.late.0, &self.passed[step % 2])? } else { Duration::ZERO };
        let between = match before > 0 && before + 1 == step {
            true => since(&self.began[step % 2], &self.ended[before % 2])?,
            false => Duration::ZERO,
        };
        Ok(Some(StepTime { computed: whole.saturating_sub(within), idle: between + within }))
    }
}
