//! SIMD kernels for one row of an encoder or a vision tower: LayerNorm and activations.
#![allow(unsafe_code)]

use std::f32::consts::{FRAC_1_SQRT_2, LOG2_E};

use super::row_kernels::gated;
use super::simd::{Kernel, Simd};
use crate::device::Activation;
use crate::device::experts::Gating;

/// `x = (x − mean(x)) / std(x) · weight + bias`. All slices have one length.
pub(super) struct LayerNorm<'a> {
    pub x: &'a mut [f32],
    pub weight: &'a [f32],
    pub bias: &'a [f32],
    pub eps: f32,
}

impl Kernel for LayerNorm<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let Self { x, weight, bias, eps } = self;
        let len = x.len();
        let whole = x.len() - x.len() % (V * S::LANES);
        // SAFETY: every vector ends within the first `whole` elements.
        unsafe {
            let mut sums = [S::splat(0.0); V];
            for i in (0..whole).step_by(V * S::LANES) {
                for v in 0..V {
                    sums[v] = S::add(sums[v], S::load(x.as_ptr().add(i + v * S::LANES)));
                }
            }
            let mean = (total::<S, V>(sums) + x[whole..].iter().sum::<f32>()) / len as f32;
            let mut sums = [S::splat(0.0); V];
            for i in (0..whole).step_by(V * S::LANES) {
                for v in 0..V {
                    let centered = S::sub(S::load(x.as_ptr().add(i + v * S::LANES)), S::splat(mean));
                    sums[v] = S::fma(centered, centered, sums[v]);
                }
            }
            let squares = total::<S, V>(sums) + x[whole..].iter().map(|x| (x - mean) * (x - mean)).sum::<f32>();
            let factor = 1.0 / (squares / len as f32 + eps).sqrt();
            for i in (0..whole).step_by(S::LANES) {
                let scaled = S::mul(S::sub(S::load(x.as_ptr().add(i)), S::splat(mean)), S::splat(factor));
                let result = S::fma(scaled, S::load(weight.as_ptr().add(i)), S::load(bias.as_ptr().add(i)));
                S::store(x.as_mut_ptr().add(i), result);
            }
            for i in whole..len {
                x[i] = (x[i] - mean) * factor * weight[i] + bias[i];
            }
        }
    }
}

#[inline(always)]
unsafe fn total<S: Simd, const V: usize>(mut sums: [S::F; V]) -> f32 {
    // SAFETY: the caller guarantees that the instruction set is available.
    unsafe {
        for v in 1..V {
            sums[0] = S::add(sums[0], sums[v]);
        }
        S::sum(sums[0])
    }
}

/// `x = activation(x) (· factors)`. Both slices have one length.
pub(super) struct Activate<'a> {
    pub x: &'a mut [f32],
    pub factors: Option<&'a [f32]>,
    pub activation: Activation,
}

impl Kernel for Activate<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let Self { x, factors, activation } = self;
        let whole = x.len() - x.len() % S::LANES;
        let rest = x.len() % S::LANES;
        // SAFETY: every vector ends within the first `whole` elements, or within `last`.
        unsafe {
            for i in (0..whole).step_by(S::LANES) {
                S::store(x.as_mut_ptr().add(i), activated::<S>(S::load(x.as_ptr().add(i)), activation));
            }
            if rest > 0 {
                let mut last = [0.0; 16];
                last[..rest].copy_from_slice(&x[whole..]);
                S::store(last.as_mut_ptr(), activated::<S>(S::load(last.as_ptr()), activation));
                x[whole..].copy_from_slice(&last[..rest]);
            }
        }
        for (x, factor) in x.iter_mut().zip(factors.unwrap_or_default()) {
            *x *= factor;
        }
    }
}

#[inline(always)]
unsafe fn activated<S: Simd>(x: S::F, activation: Activation) -> S::F {
    // SAFETY: the caller guarantees that the instruction set is available.
    unsafe {
        match activation {
            Activation::Gelu => gelu::<S>(x),
            Activation::GeluTanh => gated::<S>(x, S::splat(1.0), Gating::Gelu),
            Activation::Silu => gated::<S>(x, S::splat(1.0), Gating::Silu),
            Activation::Relu => S::max(S::splat(0.0), x),
        }
    }
}

/// `max(x, 0) − |x| · Φ(−|x|)`, with the normal distribution function Φ within 1e-7 (Abramowitz and Stegun, formula
/// 7.1.26).
#[inline(always)]
unsafe fn gelu<S: Simd>(x: S::F) -> S::F {
    const COEFFICIENTS: [f32; 5] = [1.061_405_4, -1.453_152_1, 1.421_413_8, -0.284_496_72, 0.254_829_6];
    /// Beyond this, the second term is negligible, and would soon be a slow subnormal number.
    const LIMIT: f32 = 10.0;
    // SAFETY: the caller guarantees that the instruction set is available.
    unsafe {
        let size = S::min(S::max(x, S::sub(S::splat(0.0), x)), S::splat(LIMIT));
        let t = S::div(S::splat(1.0), S::fma(size, S::splat(0.327_591_1 * FRAC_1_SQRT_2), S::splat(1.0)));
        let mut sum = S::splat(-0.5 * COEFFICIENTS[0]);
        for coefficient in &COEFFICIENTS[1..] {
            sum = S::fma(sum, t, S::splat(-0.5 * coefficient));
        }
        let density = S::exp2(S::mul(S::mul(size, size), S::splat(-0.5 * LOG2_E)));
        S::fma(S::mul(sum, S::mul(t, size)), density, S::max(S::splat(0.0), x))
    }
}
