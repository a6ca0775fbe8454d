//! The speeds that a search for a capacity tries. The caller runs each [`Bracket::next_speed`], and records the result.

use std::ops::RangeInclusive;

/// A search from a guess widens its steps up to this factor.
const WIDEST: f64 = 4.0;
/// A search from a ceiling descends by this factor, at most to this part of it.
const DESCENT: f64 = 0.6;
const LOWEST: f64 = 1e-3;

pub(crate) struct Bracket {
    /// The highest speed that has passed; 0 if none has.
    pub passed: f64,
    /// The lowest speed above it that has failed.
    pub failed: Option<f64>,
    speed: f64,
    /// The factor of the next step, and the largest.
    steps: (f64, f64),
    bounds: RangeInclusive<f64>,
    /// The search ends once `passed` and `failed` are within this ratio.
    precision: f64,
}

impl Bracket {
    /// The steps grow, so that a good guess saves runs and a bad one costs few.
    pub fn around(guess: f64, bounds: RangeInclusive<f64>, precision: f64) -> Self {
        Self { passed: 0.0, failed: None, speed: guess, steps: (precision - 1e-9, WIDEST), bounds, precision }
    }

    /// The steps are even, so that the search does not skip the speeds that pass if low ones fail too.
    pub fn below(ceiling: f64, precision: f64) -> Self {
        let steps = (1.0 / DESCENT, 1.0 / DESCENT);
        let bounds = LOWEST * ceiling..=ceiling;
        Self { passed: 0.0, failed: Some(ceiling), speed: DESCENT * ceiling, steps, bounds, precision }
    }

    pub fn next_speed(&self) -> Option<f64> {
        let is_narrow = self.failed.is_some_and(|failed| failed <= self.passed * self.precision);
        Some(self.speed).filter(|speed| !is_narrow && self.bounds.contains(speed))
    }

    pub fn record(&mut self, has_passed: bool) {
        let (step, widest) = self.steps;
        (self.passed, self.failed) =
            if has_passed { (self.speed, self.failed) } else { (self.passed, Some(self.speed)) };
        self.speed = match self.failed {
            None => self.speed * step,
            Some(failed) if self.passed == 0.0 && failed > *self.bounds.start() => {
                self.bounds.start().max(self.speed / step)
            }
            Some(_) if self.passed == 0.0 => self.speed / step,
            Some(failed) => (failed * self.passed).sqrt(),
        };
        self.steps.0 = (step * step).min(widest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_descent_tries_its_lower_bound_before_it_gives_up() {
        let find = |limit: f64| {
            let mut bracket = Bracket::around(13.0, 10.0..=13.0, 1.02);
            while let Some(speed) = bracket.next_speed() {
                bracket.record(speed <= limit);
            }
            bracket.passed
        };
        assert!((11.0 / 1.02..=11.0).contains(&find(11.0)), "{}", find(11.0));
        assert_eq!([9.9, 10.0, 20.0].map(find), [0.0, 10.0, 13.0]);
    }
}
