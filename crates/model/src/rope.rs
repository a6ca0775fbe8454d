//! RoPE: computes the inverse frequencies from the base (theta) and the scaling method.

use std::f64::consts::PI;

use distkv_compute::device::Rope;

/// RoPE scaling method for context extension. In all variants `original` is `original_max_position_embeddings`, the
/// context length before the extension.
#[derive(Clone, Debug, PartialEq)]
pub enum RopeScaling {
    /// No scaling.
    Default,
    /// All frequencies are divided by `factor`.
    Linear {
        /// ≥ 1 in practice, > 0 always.
        factor: f64,
    },
    /// Only the highest-frequency dimension pairs of each head are rotated (Gemma 4).
    Proportional {
        /// Divisor of the frequencies.
        factor: f64,
        /// Fraction of the dimension pairs that is rotated (`partial_rotary_factor`).
        fraction: f64,
    },
    /// Llama 3.1: low frequencies are divided by `factor`, high ones are kept, and the band between is interpolated.
    Llama3 {
        factor: f64,
        /// `original / low` is the shortest wavelength that is fully scaled.
        low: f64,
        /// `original / high` is the longest wavelength that is not scaled.
        high: f64,
        original: f64,
    },
    /// YaRN (arXiv 2309.00071): a linear ramp over the dimensions, from unscaled to fully scaled.
    Yarn {
        /// Divisor of the interpolated frequencies.
        factor: f64,
        /// Multiplier of cos and sin.
        attention_factor: f64,
        /// A dimension with more rotations than this over `original` positions is not scaled.
        beta_fast: f64,
        /// A dimension with fewer rotations than this over `original` positions is fully scaled.
        beta_slow: f64,
        original: f64,
        /// Round the ends of YaRN's interpolation ramp to whole dimensions.
        truncate: bool,
    },
    /// Each frequency is divided by its own factor (GGUF's `rope_freqs`).
    Factors(Vec<f32>),
    /// LongRoPE (arXiv 2402.13753): two sets of per-frequency divisors.
    LongRope {
        /// Frequency divisors for contexts longer than `original`.
        long: Vec<f32>,
        /// Frequency divisors for contexts of up to `original` tokens.
        short: Vec<f32>,
        /// Multiplier of cos and sin.
        attention_factor: f64,
        original: usize,
    },
}

/// LongRoPE's default attention factor for a context `factor` times as long as `original`.
pub fn longrope_attention_factor(factor: f64, original: f64) -> f64 {
    if factor <= 1.0 { 1.0 } else { (1.0 + factor.ln() / original.ln()).sqrt() }
}

/// For LongRoPE, returns the original context length and the RoPE to use within it; otherwise `None`.
pub fn resolve_short(theta: f64, head_dim: usize, scaling: &RopeScaling) -> Option<(usize, Rope)> {
    let RopeScaling::LongRope { short, attention_factor, original, .. } = scaling else { return None };
    let rope = resolve(theta, head_dim, &RopeScaling::Factors(short.clone()), false);
    Some((*original, Rope { magnitude: *attention_factor as f32, ..rope }))
}

/// YaRN's attention factor (the multiplier of cos and sin) for the scaling factor `factor`.
pub fn yarn_mscale(factor: f64, mscale: f64) -> f64 {
    if factor <= 1.0 { 1.0 } else { 0.1 * mscale * factor.ln() + 1.0 }
}

/// Computes RoPE's `head_dim / 2` inverse frequencies in f64, and rounds them to f32 once.
pub fn resolve(theta: f64, head_dim: usize, scaling: &RopeScaling, interleaved: bool) -> Rope {
    let dim = head_dim as f64;
    let unscaled = (0..head_dim / 2).map(|i| theta.powf(-2.0 * i as f64 / dim));
    let mut magnitude = 1.0;
    let inv_freq: Vec<f64> = match scaling {
        RopeScaling::Default => unscaled.collect(),
        RopeScaling::Linear { factor } => unscaled.map(|f| f / factor).collect(),
        RopeScaling::Proportional { factor, fraction } => {
            let rotated = (fraction * dim / 2.0) as usize;
            unscaled.enumerate().map(|(i, f)| if i < rotated { f / factor } else { 0.0 }).collect()
        }
        RopeScaling::Factors(factors) => unscaled.zip(factors).map(|(f, factor)| f / f64::from(*factor)).collect(),
        RopeScaling::LongRope { long, attention_factor, .. } => {
            magnitude = *attention_factor;
            unscaled.zip(long).map(|(f, factor)| f / f64::from(*factor)).collect()
        }
        &RopeScaling::Llama3 { factor, low, high, original } => unscaled
            .map(|f| {
                let wavelength = 2.0 * PI / f;
                if wavelength < original / high {
                    f
                } else if wavelength > original / low || high == low {
                    f / factor
                } else {
                    let smooth = (original / wavelength - low) / (high - low);
                    (1.0 - smooth) * f / factor + smooth * f
                }
            })
            .collect(),
        &RopeScaling::Yarn { factor, attention_factor, beta_fast, beta_slow, original, truncate } => {
            magnitude = attention_factor;
            // The dimension that completes `rotations` rotations over the original context.
            let dimension = |rotations: f64| dim * (original / (rotations * 2.0 * PI)).ln() / (2.0 * theta.ln());
            let mut start = dimension(beta_fast);
            let mut end = dimension(beta_slow);
            if truncate {
                start = start.floor();
                end = end.ceil();
            }
            let start = start.max(0.0);
            let mut end = end.min(dim - 1.0);
            if start == end {
                end += 0.001;
            }
            unscaled
                .enumerate()
                .map(|(i, f)| {
                    let ramp = ((i as f64 - start) / (end - start)).clamp(0.0, 1.0);
                    f / factor * ramp + f * (1.0 - ramp)
                })
                .collect()
        }
    };
    Rope { inv_freq: inv_freq.into_iter().map(|f| f as f32).collect(), magnitude: magnitude as f32, interleaved }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_a_geometric_series() {
        let rope = resolve(10_000.0, 8, &RopeScaling::Default, false);
        assert_eq!(rope.inv_freq, [1.0, 0.1, 0.01, 0.001]);
        assert_eq!(rope.magnitude, 1.0);
    }

    #[test]
    fn llama3_scales_only_low_frequencies() {
        let scaling = RopeScaling::Llama3 { factor: 8.0, low: 1.0, high: 4.0, original: 8192.0 };
        let unscaled = resolve(500_000.0, 128, &RopeScaling::Default, false).inv_freq;
        let scaled = resolve(500_000.0, 128, &scaling, false).inv_freq;
        assert_eq!(scaled[0], unscaled[0]);
        assert_eq!(scaled[63], unscaled[63] / 8.0);
        for (s, p) in scaled.iter().zip(&unscaled) {
            assert!(*s <= *p && *s >= p / 8.0);
        }
    }

    #[test]
    fn yarn_ramps_from_unscaled_to_fully_scaled() {
        let scaling = RopeScaling::Yarn {
            factor: 4.0,
            attention_factor: yarn_mscale(4.0, 1.0),
            beta_fast: 32.0,
            beta_slow: 1.0,
            original: 32768.0,
            truncate: true,
        };
        let unscaled = resolve(1e6, 128, &RopeScaling::Default, false).inv_freq;
        let rope = resolve(1e6, 128, &scaling, false);
        assert_eq!(rope.inv_freq[0], unscaled[0]);
        assert_eq!(rope.inv_freq[63], unscaled[63] / 4.0);
        assert!((rope.magnitude - 1.138_629_4).abs() < 1e-6);
    }

    #[test]
    fn longrope_has_separate_long_and_short_factors() {
        let magnitude = longrope_attention_factor(32.0, 4096.0);
        assert!((magnitude - 1.190_238_1).abs() < 1e-6);
        let long = vec![1.0, 4.0];
        let short = vec![1.0, 2.0];
        let scaling = RopeScaling::LongRope { long, short, attention_factor: magnitude, original: 4096 };
        let rope = resolve(10_000.0, 4, &scaling, false);
        assert_eq!((rope.inv_freq, rope.magnitude), (vec![1.0, 0.0025], magnitude as f32));
        let (original, rope) = resolve_short(10_000.0, 4, &scaling).unwrap();
        assert_eq!((original, rope.inv_freq, rope.magnitude), (4096, vec![1.0, 0.005], magnitude as f32));
    }

    #[test]
    fn factors_scale_each_frequency() {
        let rope = resolve(10_000.0, 4, &RopeScaling::Factors(vec![1.0, 2.0]), true);
        assert_eq!(rope.inv_freq, [1.0, 0.005]);
        assert!(rope.interleaved);
    }
}
