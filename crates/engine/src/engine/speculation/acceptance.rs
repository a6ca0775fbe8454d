//! Estimates of how often a proposed token is accepted, and the choice of the rows that are worth computing.

/// A sequence's own observations outweigh the engine's after about this many.
const PRIOR_WEIGHT: f32 = 4.0;
/// Observations that a sequence's estimate, and the engine's, remember.
const OWN_MEMORY: f32 = 64.0;
const SHARED_MEMORY: f32 = 256.0;
/// Speculation must promise this much more throughput, because estimates of step times are rough.
const MIN_GAIN: f64 = 1.05;

/// The engine's estimate for one kind of proposal.
#[derive(Clone, Copy)]
pub(super) struct SharedRate {
    pub rate: f32,
    observations: f32,
}

impl SharedRate {
    /// Starts from a `rate` that is typical of all models.
    pub fn known(rate: f32) -> Self {
        Self { rate, observations: SHARED_MEMORY }
    }

    /// Starts from a `rate` that the first few requests may overturn.
    pub fn guessed(rate: f32) -> Self {
        Self { rate, observations: 2.0 * PRIOR_WEIGHT }
    }
}

/// A sequence's observations of one kind of proposal.
#[derive(Clone, Copy, Default)]
pub(super) struct Rate {
    right: f32,
    all: f32,
}

impl Rate {
    pub fn observe(&mut self, is_right: bool, shared: &mut SharedRate) {
        let right = f32::from(u8::from(is_right));
        let keep = 1.0 - 1.0 / OWN_MEMORY;
        *self = Self { right: self.right * keep + right, all: self.all * keep + 1.0 };
        shared.observations = SHARED_MEMORY.min(shared.observations + 1.0);
        shared.rate += (right - shared.rate) / shared.observations;
    }

    pub fn estimate(self, shared: f32) -> f64 {
        f64::from((self.right + PRIOR_WEIGHT * shared) / (self.all + PRIOR_WEIGHT))
    }
}

/// The expected size and time of a decode step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outlook {
    pub tokens: f64,
    pub ns: f64,
    /// The time of one more row.
    pub row_ns: f64,
}

impl Outlook {
    /// True if `tokens` more are worth `ns` more.
    pub fn gains(&self, tokens: f64, ns: f64, margin: f64) -> bool {
        (self.tokens + tokens) * self.ns > margin * self.tokens * (self.ns + ns)
    }

    /// Adds the likeliest of the rows with these `chances` of acceptance, up to `most`, while that raises the throughput.
    /// Returns the lowest chance that it took.
    pub fn add_rows(&mut self, chances: &mut [f64], most: usize) -> Option<f64> {
        chances.sort_unstable_by(|a, b| b.total_cmp(a));
        let mut with = *self;
        let mut lowest = None;
        for &chance in chances.iter().take(most) {
            if !with.gains(chance, self.row_ns, 1.0) {
                break;
            }
            with.tokens += chance;
            with.ns += self.row_ns;
            lowest = Some(chance);
        }
        lowest.filter(|_| self.gains(with.tokens - self.tokens, with.ns - self.ns, MIN_GAIN)).inspect(|_| *self = with)
    }

    /// The best number of tokens, up to `most`, to draft for sequences with these acceptance `rates`, if drafting one
    /// token for all of them takes `draft_ns`.
    pub fn draft_length(&self, rates: &[f64], draft_ns: f64, most: usize) -> usize {
        let with = |length: usize| {
            let tokens: f64 = rates.iter().flat_map(|rate| (1..=length as i32).map(|power| rate.powi(power))).sum();
            (tokens, length as f64 * (draft_ns + rates.len() as f64 * self.row_ns))
        };
        let speed = |length: &usize| (self.tokens + with(*length).0) / (self.ns + with(*length).1);
        let best = (1..=most).max_by(|a, b| speed(a).total_cmp(&speed(b)));
        best.filter(|&length| self.gains(with(length).0, with(length).1, MIN_GAIN)).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A step of 4 ms, to which each row adds 20 µs.
    fn outlook(sequences: f64) -> Outlook {
        Outlook { tokens: sequences, ns: 4e6 + 2e4 * sequences, row_ns: 2e4 }
    }

    #[test]
    fn a_higher_load_needs_likelier_rows() {
        let lowest = |sequences: usize| {
            outlook(sequences as f64).add_rows(&mut [0.9, 0.6, 0.3, 0.05, 0.001].repeat(sequences), usize::MAX)
        };
        assert_eq!([1, 64, 512, 4096].map(lowest), [Some(0.05), Some(0.6), Some(0.9), None]);
        assert_eq!(outlook(1.0).add_rows(&mut [0.02, 0.01], 9), None);
        assert_eq!(outlook(1.0).add_rows(&mut [0.7, 0.9, 0.8], 2), Some(0.8));
    }

    #[test]
    fn drafts_are_longer_with_a_better_or_faster_model() {
        let length = |(rate, draft_ns)| outlook(1.0).draft_length(&[rate], draft_ns, 7);
        assert_eq!([(0.9, 2e5), (0.7, 4e5), (0.7, 2e6), (0.3, 2e6)].map(length), [7, 4, 1, 0]);
    }

    #[test]
    fn a_sequence_starts_from_the_shared_rate_and_soon_has_its_own() {
        let after_failures = |mut shared: SharedRate| {
            let mut rate = Rate::default();
            assert_eq!(rate.estimate(shared.rate), 0.75);
            (0..40).for_each(|_| rate.observe(false, &mut shared));
            assert!(rate.estimate(shared.rate) < 0.1);
            shared.rate
        };
        assert!(after_failures(SharedRate::known(0.75)) > 0.6 && after_failures(SharedRate::guessed(0.75)) < 0.2);
    }
}
