//! Adaptive rate limit for planned migrations, in rBlocks per step.
//!
//! The paper moves 16 tokens per step without a measurable slowdown and loses 8.6% with 32. The right rate depends on
//! the link and the machine, so it rises slowly while migrations do not slow steps down, and halves when they do.

/// Ratio of measured to predicted step time above which migrations are blamed.
const TOLERANCE: f64 = 1.1;
/// Minimum rate, so that every plan eventually finishes.
const MIN_RATE: f64 = 0.5;

#[derive(Debug, Default)]
pub struct Pace {
    max_rate: f64,
    rate: f64,
    credit: f64,
}

impl Pace {
    /// A maximum of 0 disables migrations.
    pub fn new(max_rate: usize) -> Self {
        let max_rate = max_rate as f64;
        Self { max_rate, rate: max_rate.min(1.0), credit: 0.0 }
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
        if took > expected * TOLERANCE {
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
        let mut pace = Pace::new(8);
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
    fn a_maximum_of_zero_disables_migrations() {
        let mut pace = Pace::new(0);
        assert_eq!((0..100).map(|_| pace.begin_step()).sum::<usize>(), 0);
        pace.observe(1.0, 100.0);
        assert_eq!(pace.begin_step(), 0);
    }
}
