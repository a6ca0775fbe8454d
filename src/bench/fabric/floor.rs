//! The least that can be done: as many bytes sent and received, nothing else, with as much patience.

use anyhow::Result;
use hdrhistogram::Histogram;

use super::{Lap, slots};

/// One side of it.
pub(super) trait Floor {
    /// What it is called in results.
    fn name(&self) -> &'static str;
    /// As much memory as the transport's slots: the cache helps both alike.
    fn make_room(&mut self, size: usize);
    fn send(&mut self, at: usize, size: usize) -> Result<()>;
    fn receive(&mut self, at: usize, size: usize) -> Result<()>;
}

impl dyn Floor {
    /// Round trips, the first of which waits for the order to arrive and is not
    /// counted.
    pub fn ping(&mut self, size: usize, rounds: u32, into: &mut Histogram<u64>) -> Result<()> {
        self.make_room(size);
        let mut lap = Lap::new();
        for i in 0..=rounds {
            let at = i as usize % slots(size) * size;
            self.send(at, size)?;
            lap.note(into);
            self.receive(at, size)?;
            if i == 0 {
                lap = Lap::new();
            } else {
                lap.end();
            }
        }
        lap.note(into);
        Ok(())
    }

    /// The other side of [`ping`](Self::ping).
    pub fn pong(&mut self, size: usize, rounds: u32) -> Result<()> {
        self.make_room(size);
        for i in 0..=rounds {
            let at = i as usize % slots(size) * size;
            self.receive(at, size)?;
            self.send(at, size)?;
        }
        Ok(())
    }
}
