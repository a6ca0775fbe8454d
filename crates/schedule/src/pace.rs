//! Adaptive rate limit for planned migrations, in rBlocks per step.
//!
//! The paper moves 16 tokens per step without a measurable slowdown and loses 8.6% with 32. The right rate depends on
//! the link and the machine, so it rises slowly while migrations do not slow steps down, and halves when they do.
//!
//! How much slowdown is too much follows from the price. Doubling the rate halves the steps for which the waiting requests
//! lack the memory, and slows the running ones. While no request waits, nothing is gained by a rate above [`CALM_TOKENS`].

use crate::tuning::migration::{CALM_TOKENS, MAX_SLOWDOWN, MIN_RATE, MIN_SLOWDOWN};

#[derive(Debug, Default)]
pub struct Pace {
    /// The highest rates while no request waits, and while some do.
    limits: [usize; 2],
    /// The one that applies.
    max_rate: f64,
    tolerance: f64,
    rate: f64,
    credit: f64,
}

impl Pace {
    /// A maximum of 0 disables migrations.
    pub fn new(max_rate: usize, block_tokens: usize) -> Self {
        let limits = [Self::calm_rate(max_rate, block_tokens), max_rate];
        Self { limits, max_rate: limits[0] as f64, tolerance: MIN_SLOWDOWN, rate: max_rate.min(1) as f64, credit: 0.0 }
    }

    pub fn calm_rate(max_rate: usize, block_tokens: usize) -> usize {
        max_rate.min(CALM_TOKENS.div_ceil(block_tokens))
    }

    /// Sets the numbers of requests that would gain from a faster migration, and of those that it would slow.
    pub fn weigh(&mut self, waiting: usize, running: usize) {
        self.max_rate = self.limits[usize::from(waiting > 0)] as f64;
        self.tolerance = (waiting as f64 / (2 * running.max(1)) as f64).clamp(MIN_SLOWDOWN, MAX_SLOWDOWN);
    }

    /// The present rate, but at least the highest calm one.
    pub fn planning_rate(&self) -> usize {
        self.limits[0].max(self.rate.min(self.max_rate) as usize)
    }

    /// Returns how many rBlocks may move now. Unspent credit carries over, up to one step at the maximum rate.
    pub fn begin_step(&mut self) -> usize {
        self.credit = (self.credit + self.rate).min(self.max_rate);
        self.left()
    }

    /// rBlocks that may still move in this step.
    pub fn left(&self) -> usize {
        self.credit as usize
    }

    pub fn spend(&mut self, blocks: usize) {
        self.credit -= blocks as f64;
    }

    /// A step with migrations took `took` ns, where `expected` was predicted without them.
    pub fn observe(&mut self, took: f64, expected: f64) {
        if took > expected * (1.0 + self.tolerance) {
            self.rate = (self.rate / 2.0).max(MIN_RATE.min(self.max_rate));
        } else {
            self.rate = (self.rate * 1.25).min(self.max_rate);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_rises_while_steps_stay_short_and_is_halved_when_they_do_not() {
        let mut pace = Pace::new(8, 16);
        assert_eq!(pace.begin_step(), 1, "16 tokens at first");
        pace.spend(1);
        (0..20).for_each(|_| pace.observe(100.0, 100.0));
        assert_eq!(pace.begin_step(), 8);
        assert_eq!(pace.begin_step(), 8, "unused credit is capped");
        pace.spend(8);
        (0..20).for_each(|_| pace.observe(130.0, 100.0));
        let steps: usize = (0..64)
            .map(|_| {
                let moved = pace.begin_step();
                pace.spend(moved);
                moved
            })
            .sum();
        assert_eq!(steps, 32, "the minimum is one rBlock every other step");
    }

    #[test]
    fn waiting_requests_pay_for_a_higher_rate() {
        let rate = |waiting, took| {
            let mut pace = Pace::new(128, 16);
            pace.weigh(waiting, 100);
            (0..40).for_each(|_| pace.observe(took, 100.0));
            pace.begin_step()
        };
        assert_eq!([rate(0, 100.0), rate(1, 100.0)], [16, 128]);
        assert_eq!([rate(1, 120.0), rate(50, 120.0), rate(1000, 160.0)], [0, 128, 0]);
    }

    #[test]
    fn a_maximum_of_zero_disables_migrations() {
        let mut pace = Pace::new(0, 16);
        assert_eq!((0..100).map(|_| pace.begin_step()).sum::<usize>(), 0);
        pace.observe(1.0, 100.0);
        assert_eq!(pace.begin_step(), 0);
    }
}
