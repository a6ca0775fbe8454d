//! Chooses where the selected keys of sparse attention are attended to, if they are in host memory: by the CPU that has
//! them, or by a GPU after they were gathered and sent there.
//!
//! Both cost about the same for every key, but which is cheaper depends on the cores, the link and the load. So each is
//! measured, and the slower one is tried again now and then.

/// A creditor returns the keys of at most this many rows. With more, the same keys would be sent many times over.
pub const MAX_GATHERED_ROWS: usize = 64;

/// Each way is measured this often at first. The first time includes allocations and the loading of kernels.
const FIRST_TRIALS: u64 = 2;
/// One in this many exchanges measures the slower way.
const RETRIAL_INTERVAL: u64 = 512;
/// An estimate falls to a faster measurement at once, but rises by at most this factor, which ignores stalls.
const MAX_RISE: f64 = 1.1;

#[derive(Clone, Copy, Debug, Default)]
pub struct GatherChoice {
    /// Nanoseconds per key in place, and if gathered.
    key_ns: [Option<f64>; 2],
    exchanges: u64,
}

impl GatherChoice {
    /// True if the next exchange should gather. Call [`record`](Self::record) after it.
    pub fn gathers(&self) -> bool {
        match self.key_ns {
            [Some(in_place), Some(gathered)] if self.exchanges >= 2 * FIRST_TRIALS => {
                (gathered < in_place) != self.exchanges.is_multiple_of(RETRIAL_INTERVAL)
            }
            _ => self.exchanges % 2 == 1,
        }
    }

    pub fn record(&mut self, gathered: bool, keys: usize, ns: u64) {
        let estimate = &mut self.key_ns[usize::from(gathered)];
        let measured = ns as f64 / keys.max(1) as f64;
        // A retrial is rare, so it replaces the estimate.
        let is_retrial = self.exchanges.is_multiple_of(RETRIAL_INTERVAL);
        *estimate = Some(estimate.filter(|_| !is_retrial).map_or(measured, |known| measured.min(known * MAX_RISE)));
        self.exchanges += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of `exchanges` gather, if a key takes these times in place and gathered.
    fn run(choice: &mut GatherChoice, exchanges: usize, key_ns: [u64; 2]) -> usize {
        let exchange = |_: &usize| {
            let gathers = choice.gathers();
            choice.record(gathers, 100, 100 * key_ns[usize::from(gathers)]);
            gathers
        };
        (0..exchanges).filter(exchange).count()
    }

    #[test]
    fn the_faster_way_is_used_and_follows_a_change() {
        let choice = &mut GatherChoice::default();
        assert_eq!(run(choice, 2, [300, 1_000_000]), 1, "the first gather is slow");
        assert_eq!(run(choice, 1022, [300, 100]), 1020);
        assert_eq!(run(choice, 1, [300, 1_000_000]), 0, "a retrial");
        assert_eq!(run(choice, 1, [300, 1_000_000]) + run(choice, 10, [300, 100]), 11, "one stall changes nothing");
        run(choice, 20, [300, 900]);
        assert_eq!(run(choice, 1024, [300, 900]), 2);
    }
}
