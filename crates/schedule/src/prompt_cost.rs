//! Learns from measured steps what prompt tokens cost on this device.
//!
//! A token has a cost of its own, and one for each key that it attends to. A Kalman filter tracks the logarithms of both.
//! A least-squares fit would not do: steps that were sized to take equally long fit a constant just as well.

use std::ops::Range;

use crate::tuning::chunks::{DRIFT, NOISE, SHAPE_DRIFT, SURPRISE, TYPICAL_KEYS};

/// The prompt tokens of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PromptWork {
    pub rows: f64,
    /// Query-key pairs, including the rows that pad the device's tiles.
    pub pairs: f64,
}

impl PromptWork {
    /// Adds a chunk, whose attention is padded to a multiple of `attention_rows` rows.
    pub fn add(&mut self, positions: Range<usize>, attention_rows: usize) {
        let mean_keys = (positions.start + positions.end) as f64 / 2.0;
        self.rows += positions.len() as f64;
        self.pairs += positions.len().next_multiple_of(attention_rows) as f64 * mean_keys;
    }
}

/// All that prompt tokens add to a step, including that it cannot be a CUDA graph.
#[derive(Clone, Copy, Debug)]
pub struct PromptCost {
    pub row_ns: f64,
    pub pair_ns: f64,
    /// The covariance of the logarithms of `row_ns` and `pair_ns`.
    covariance: [[f64; 2]; 2],
    /// The last step took far longer than predicted.
    was_slow: bool,
}

impl PromptCost {
    /// The first steps replace the guess `row_ns`.
    pub fn new(row_ns: f64) -> Self {
        Self { row_ns, pair_ns: row_ns / TYPICAL_KEYS, covariance: [[9.0, 9.0], [9.0, 11.0]], was_slow: true }
    }

    pub fn ns(&self, work: PromptWork) -> f64 {
        self.row_ns * work.rows + self.pair_ns * work.pairs
    }

    /// A step with `work` took `took_ns`, and would have taken `decode_ns` without it.
    pub fn observe(&mut self, work: PromptWork, took_ns: f64, decode_ns: f64) {
        let parts = [self.row_ns * work.rows, self.pair_ns * work.pairs];
        let predicted = decode_ns + parts[0] + parts[1];
        let error = (took_ns.max(1.0) / predicted).ln();
        let shares = parts.map(|ns| ns / predicted);
        // One slow step is a pause. Any other large error means that the whole device has become faster or slower.
        if !std::mem::replace(&mut self.was_slow, error > SURPRISE) && self.was_slow {
            return;
        }
        let drift = if error.abs() > SURPRISE { error } else { DRIFT };
        let mut covariance = self.covariance.map(|row| row.map(|it| it + drift * drift));
        covariance[1][1] += SHAPE_DRIFT * SHAPE_DRIFT;
        let spread = covariance.map(|row| row[0] * shares[0] + row[1] * shares[1]);
        let variance = spread[0] * shares[0] + spread[1] * shares[1] + NOISE * NOISE;
        self.covariance = [0, 1].map(|i| [0, 1].map(|j| covariance[i][j] - spread[i] * spread[j] / variance));
        // Where the tokens are a small part of the step, the error says little about how far off their cost is.
        let [row, pair] = spread.map(|it| (it / variance * error).clamp(-SURPRISE, SURPRISE).exp());
        self.row_ns = (self.row_ns * row).clamp(1.0, 1e12);
        // A cost that is too small to matter would never be corrected.
        self.pair_ns = (self.pair_ns * pair).clamp(self.row_ns / 4e6, self.row_ns / 16.0);
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    /// Computes a prompt in steps that are predicted to take equally long. Returns the true time of each.
    fn steps(cost: &mut PromptCost, [row_ns, pair_ns]: [f64; 2], tokens: usize, seed: u64) -> Vec<f64> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut at = 0;
        let mut times = Vec::new();
        while at < tokens {
            let rows = 40e6 / (cost.row_ns + cost.pair_ns * at as f64);
            let mut work = PromptWork::default();
            work.add(at..at + (rows as usize).max(1), 1);
            times.push(5e6 + row_ns * work.rows + pair_ns * work.pairs);
            let pause = if times.len() % 97 == 50 { 20.0 } else { 1.0 };
            cost.observe(work, times[times.len() - 1] * rng.random_range(0.9..1.1) * pause, 5e6);
            at += work.rows as usize;
        }
        times
    }

    #[test]
    fn noisy_steps_are_sized_well_throughout_a_prompt() {
        for (seed, (guess, keys)) in (0..).zip([(1e5, 2e3), (1e7, 2e3), (1e6, 3e4), (1e6, 5e2)]) {
            let mut cost = PromptCost::new(guess);
            let truth = [1e6, 1e6 / keys];
            let mut times = steps(&mut cost, truth, 3 * keys as usize, seed).split_off(8);
            times.sort_by(f64::total_cmp);
            let low = times[times.len() / 8];
            let high = times[times.len() * 7 / 8];
            assert!(low > 36e6 && high < 54e6, "{guess}, {keys}: {low} to {high}");
        }
    }

    #[test]
    fn steps_at_different_positions_tell_both_costs_apart() {
        for keys in [1e3, 3e4, 1e6] {
            let mut cost = PromptCost::new(1e4);
            for position in [0.0, keys, 4.0 * keys].repeat(10) {
                let work = PromptWork { rows: 30.0, pairs: 30.0 * position };
                cost.observe(work, 5e6 + 1e6 * (work.rows + work.pairs / keys), 5e6);
            }
            let errors = [cost.row_ns / 1e6, cost.pair_ns * keys / 1e6];
            assert!(errors.iter().all(|error| (0.8..1.25).contains(error)), "{keys}: {errors:?}");
        }
    }

    #[test]
    fn a_few_tokens_beside_a_long_decode_step_change_little() {
        let mut cost = PromptCost::new(1e6);
        steps(&mut cost, [1e6, 100.0], 1500, 1);
        let before = cost.row_ns;
        cost.observe(PromptWork { rows: 1.0, pairs: 100.0 }, 130e6, 100e6);
        assert!((cost.row_ns / before - 1.0).abs() < 0.01, "{before} and {cost:?}");
    }
}
