//! Latency baseline: a bare ping-pong of the same size, with the same backoff as the transport under test.

use anyhow::Result;
use hdrhistogram::Histogram;

use super::{Lap, slots};

/// One end of a bare socket or bare NCCL connection, which a transport's latency is compared with.
pub(super) trait Baseline {
    /// Name used in the report.
    fn name(&self) -> &'static str;
    /// Allocates as much buffer memory as the transport's ping-pong cycles through, for equal CPU cache behavior.
    fn reserve(&mut self, size: usize);
    fn send(&mut self, at: usize, size: usize) -> Result<()>;
    fn receive(&mut self, at: usize, size: usize) -> Result<()>;
}

impl dyn Baseline {
    /// Records `rounds` round trips, after an untimed one that waits for the peer to start its `pong` loop.
    pub fn ping(&mut self, size: usize, rounds: u32, into: &mut Histogram<u64>) -> Result<()> {
        self.reserve(size);
        let mut lap = Lap::new();
        for i in 0..=rounds {
            let at = i as usize % slots(size) * size;
            self.send(at, size)?;
            lap.record(into);
            self.receive(at, size)?;
            if i == 0 {
                lap = Lap::new();
            } else {
                lap.end();
            }
        }
        lap.record(into);
        Ok(())
    }

    /// The other side of [`ping`](Self::ping).
    pub fn pong(&mut self, size: usize, rounds: u32) -> Result<()> {
        self.reserve(size);
        for i in 0..=rounds {
            let at = i as usize % slots(size) * size;
            self.receive(at, size)?;
            self.send(at, size)?;
        }
        Ok(())
    }
}
