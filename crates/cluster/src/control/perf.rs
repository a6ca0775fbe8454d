//! An instance's performance model (paper, section on planning): step time as a function of batch size and attended
//! keys, fitted online.

use serde::{Deserialize, Serialize};

/// Step time in nanoseconds for β batch rows that attend to S keys in total: `T(β, S) = (fixed + row · β) + key · S`.
///
/// The first two terms are the paper's W(β) / f(β), which is nearly affine because the weights are read once and each
/// row adds compute. The last term is Σ S_r / g(S).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PerfModel {
    /// Fixed cost per engine step.
    pub fixed_ns: f32,
    /// Cost per batch row (one token in the step).
    pub row_ns: f32,
    /// Cost per key that a batch row attends to, over all layers.
    pub key_ns: f32,
}

impl PerfModel {
    /// The performance model of a memory-only lender whose attention takes `key_ns` per key.
    pub fn of_memory(key_ns: f32) -> Self {
        // `fixed_ns` must not be 0, because the planner divides by the step time.
        Self { fixed_ns: 1.0, row_ns: 0.0, key_ns }
    }

    /// Rounds to three significant digits, so that the ledger row does not change on every step.
    pub fn rounded(self) -> Self {
        let round = |ns: f32| {
            let unit = 10f32.powi(ns.max(1e-3).log10().floor() as i32 - 2);
            (ns / unit).round() * unit
        };
        Self { fixed_ns: round(self.fixed_ns), row_ns: round(self.row_ns), key_ns: round(self.key_ns) }
    }

    /// Predicted time in ns of a step with `rows` batch rows that attend to `keys` keys in total.
    pub fn step_ns(&self, rows: f64, keys: f64) -> f64 {
        f64::from(self.fixed_ns) + f64::from(self.row_ns) * rows + f64::from(self.key_ns) * keys
    }
}

/// Exponential forgetting factor of the step-time fit, per step; roughly the last 500 steps count.
const FORGET: f64 = 1.0 - 1.0 / 512.0;
/// Minimum number of timed steps before a performance model is reported.
const MIN_STEPS: u64 = 32;
/// Residuals are clipped to this multiple of the typical residual, so that a process pause does not skew the fit.
const OUTLIER: f64 = 4.0;
/// Relative ridge regularization, which pulls undetermined coefficients toward zero.
const RIDGE: f64 = 1e-9;

/// Fits a [`PerfModel`] online by non-negative least squares on the relative error, with exponential forgetting.
///
/// It keeps the normal equations rather than their inverse (information form), so a run of identical steps is harmless:
/// time that cannot be attributed is shared among the coefficients.
///
/// Feed it only decode steps (one row per sequence). Keys are cheaper in prefill, where many rows read them together.
#[derive(Clone, Debug, Default)]
pub struct Fit {
    /// Normal-equation matrix Σ w x xᵀ, where x = (1, batch rows, keys) and w is the sample's weight.
    xx: [[f64; 3]; 3],
    /// Normal-equation right-hand side Σ w x y, where y is the step time.
    xy: [f64; 3],
    /// Weighted sum of squared step times, Σ w y².
    yy: f64,
    /// Moving average of the absolute relative residual.
    spread: f64,
    steps: u64,
    theta: [f64; 3],
}

impl Fit {
    /// Adds a sample: a step with `rows` rows attended to `keys` keys in total and took `ns` nanoseconds.
    pub fn step(&mut self, rows: u32, keys: u64, ns: u64) {
        let x = [1.0, f64::from(rows), keys as f64];
        let mut y = (ns as f64).max(1.0);
        let predicted = dot(self.theta, x);
        if self.steps >= MIN_STEPS && predicted > 0.0 {
            // The outlier bound has a floor and clipped samples raise it, so the fit still follows a lasting change.
            let bound = OUTLIER * self.spread.max(1e-3);
            let distance = ((y - predicted) / predicted).clamp(-bound, bound);
            y = predicted * (1.0 + distance);
            self.spread += (distance.abs() - self.spread) / 32.0;
        }
        // Minimize the relative error, so that long steps do not dominate.
        let weight = 1.0 / (y * y);
        for i in 0..3 {
            for j in 0..3 {
                self.xx[i][j] = self.xx[i][j] * FORGET + weight * x[i] * x[j];
            }
            self.xy[i] = self.xy[i] * FORGET + weight * x[i] * y;
        }
        self.yy = self.yy * FORGET + weight * y * y;
        self.steps += 1;
        self.theta = self.solve();
        if self.steps == MIN_STEPS {
            self.spread = 0.1;
        }
    }

    /// Number of samples so far.
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// The fitted model; `None` until there are enough samples.
    pub fn model(&self) -> Option<PerfModel> {
        let [fixed, row, key] = self.theta;
        let model = PerfModel { fixed_ns: fixed as f32, row_ns: row as f32, key_ns: key as f32 };
        (self.steps >= MIN_STEPS).then_some(model)
    }

    /// Solves the non-negative least-squares problem exactly by trying every subset of the three coefficients.
    fn solve(&self) -> [f64; 3] {
        let mut best = ([0.0; 3], f64::INFINITY);
        for theta in (1..8).rev().filter_map(|set| self.solve_set(set)) {
            let error = self.yy + (0..3).map(|i| theta[i] * (dot(self.xx[i], theta) - 2.0 * self.xy[i])).sum::<f64>();
            // On a tie, keep the subset of coefficients that was tried first; the full set comes first.
            if theta.iter().all(|t| *t >= 0.0) && error < best.1 - 1e-12 * self.yy {
                best = (theta, error);
            }
        }
        best.0
    }

    /// Least squares over the coefficients in the bitmask `set`, with the others fixed at zero. Returns `None` if the
    /// system is singular, for example if an input has always been zero.
    fn solve_set(&self, set: usize) -> Option<[f64; 3]> {
        let used = || (0..3).filter(|i| set >> i & 1 == 1);
        let mut a = self.xx;
        let mut b = self.xy;
        used().for_each(|i| a[i][i] *= 1.0 + RIDGE);
        // Gauss-Jordan elimination. The matrix is positive definite, so it needs no pivoting.
        for pivot in used() {
            if !a[pivot][pivot].is_normal() || a[pivot][pivot] < RIDGE / 2.0 * self.xx[pivot][pivot] {
                return None;
            }
            for row in used().filter(|row| *row != pivot) {
                let factor = a[row][pivot] / a[pivot][pivot];
                a[row] = std::array::from_fn(|k| a[row][k] - factor * a[pivot][k]);
                b[row] -= factor * b[pivot];
            }
        }
        let mut theta = [0.0; 3];
        used().for_each(|i| theta[i] = b[i] / a[i][i]);
        Some(theta)
    }
}

fn dot(a: [f64; 3], b: [f64; 3]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    const TRUTH: PerfModel = PerfModel { fixed_ns: 6.0e6, row_ns: 4.0e4, key_ns: 110.0 };

    fn within(got: f32, truth: f32, share: f32) -> bool {
        (got - truth).abs() <= share * truth
    }

    /// A random step and its duration under `model`, with relative `noise`.
    fn step(rng: &mut ChaCha8Rng, model: &PerfModel, noise: f64) -> (u32, u64, u64) {
        let rows = rng.random_range(1..=64);
        let keys = u64::from(rows) * rng.random_range(100..8000);
        let factor = 1.0 + rng.random_range(-noise..=noise);
        (rows, keys, (model.step_ns(f64::from(rows), keys as f64) * factor) as u64)
    }

    #[test]
    fn recovers_the_model_from_noisy_samples() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut fit = Fit::default();
        assert_eq!(fit.model(), None);
        for _ in 0..2000 {
            let (rows, keys, ns) = step(&mut rng, &TRUTH, 0.05);
            fit.step(rows, keys, ns);
        }
        let got = fit.model().unwrap();
        assert!(within(got.fixed_ns, TRUTH.fixed_ns, 0.05), "{got:?}");
        assert!(within(got.row_ns, TRUTH.row_ns, 0.3), "{got:?}");
        assert!(within(got.key_ns, TRUTH.key_ns, 0.03), "{got:?}");
    }

    #[test]
    fn degenerate_samples_still_give_accurate_predictions() {
        let mut fit = Fit::default();
        for _ in 0..5000 {
            fit.step(8, 4000, 7_000_000);
        }
        let got = fit.model().unwrap();
        assert!((got.step_ns(8.0, 4000.0) - 7e6).abs() < 7e4, "{got:?}");
        assert!(got.fixed_ns >= 0.0 && got.row_ns >= 0.0 && got.key_ns >= 0.0);
        // With zero keys in every sample, `key_ns` is undetermined.
        let mut fit = Fit::default();
        for rows in 0..500u32 {
            fit.step(rows % 7 + 1, 0, 1_000_000 + u64::from(rows % 7 + 1) * 1000);
        }
        let got = fit.model().unwrap();
        assert!(within(got.fixed_ns, 1e6, 0.01) && got.key_ns == 0.0, "{got:?}");
    }

    #[test]
    fn no_coefficient_is_negative() {
        // Step time decreases with the row count, so the unconstrained fit has a negative slope.
        let mut fit = Fit::default();
        for i in 0..400u32 {
            let rows = i % 30 + 1;
            fit.step(rows, u64::from(rows), 2_000_000 - u64::from(rows) * 10_000);
        }
        let got = fit.model().unwrap();
        assert!(got.fixed_ns > 0.0 && got.row_ns >= 0.0 && got.key_ns >= 0.0, "{got:?}");
    }

    #[test]
    fn ignores_pauses_but_tracks_lasting_changes() {
        let mut rng = ChaCha8Rng::seed_from_u64(2);
        let mut fit = Fit::default();
        for i in 0..1000 {
            let (rows, keys, ns) = step(&mut rng, &TRUTH, 0.02);
            // The process occasionally pauses for one second.
            fit.step(rows, keys, if i % 100 == 50 { 1_000_000_000 } else { ns });
        }
        let got = fit.model().unwrap();
        let at = got.step_ns(32.0, 64_000.0);
        let truth = TRUTH.step_ns(32.0, 64_000.0);
        assert!((at - truth).abs() < 0.1 * truth, "{got:?}");
        let slower = PerfModel { key_ns: TRUTH.key_ns * 2.0, ..TRUTH };
        for _ in 0..3000 {
            let (rows, keys, ns) = step(&mut rng, &slower, 0.02);
            fit.step(rows, keys, ns);
        }
        assert!(within(fit.model().unwrap().key_ns, slower.key_ns, 0.1), "{:?}", fit.model());
    }
}
