//! SIMD kernels for one row: RMSNorm, RoPE with KV cache append, SwiGLU, and the merge of partials.
#![allow(unsafe_code)]

use distkv_kv::rblock::KvDtype;

use super::simd::{Kernel, Simd};
use crate::device::experts::Gating;
use crate::e4m3;

/// `out (+)= x / rms(x) · weight`. `out` may alias `x`.
pub(super) struct RmsNorm {
    pub x: *const f32,
    pub weight: *const f32,
    pub cols: usize,
    pub eps: f32,
    pub add: bool,
    pub out: *mut f32,
}

impl Kernel for RmsNorm {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        // SAFETY: each pointer is valid for `cols` elements.
        unsafe {
            let whole = self.cols - self.cols % S::LANES;
            let mut acc = [S::splat(0.0); 4];
            let mut i = 0;
            while i + 4 * S::LANES <= whole {
                for (j, acc) in acc.iter_mut().enumerate() {
                    let x = S::load(self.x.add(i + j * S::LANES));
                    *acc = S::fma(x, x, *acc);
                }
                i += 4 * S::LANES;
            }
            while i < whole {
                let x = S::load(self.x.add(i));
                acc[0] = S::fma(x, x, acc[0]);
                i += S::LANES;
            }
            let mut sum = S::sum(S::add(S::add(acc[0], acc[1]), S::add(acc[2], acc[3])));
            for i in whole..self.cols {
                sum += *self.x.add(i) * *self.x.add(i);
            }
            let factor = 1.0 / (sum / self.cols as f32 + self.eps).sqrt();
            let factors = S::splat(factor);
            for i in (0..whole).step_by(S::LANES) {
                let x = S::mul(S::mul(S::load(self.x.add(i)), factors), S::load(self.weight.add(i)));
                S::store(self.out.add(i), if self.add { S::add(S::load(self.out.add(i)), x) } else { x });
            }
            for i in whole..self.cols {
                let x = *self.x.add(i) * factor * *self.weight.add(i);
                *self.out.add(i) = if self.add { *self.out.add(i) + x } else { x };
            }
        }
    }
}

/// `out = activation(gate, up)`. An activation without a gate ignores `gate`.
pub(super) struct Glu {
    pub gate: *const f32,
    pub up: *const f32,
    pub cols: usize,
    pub gating: Gating,
    pub out: *mut f32,
}

impl Kernel for Glu {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        // SAFETY: each pointer is valid for `cols` elements.
        unsafe {
            let whole = self.cols - self.cols % S::LANES;
            for i in (0..whole).step_by(S::LANES) {
                let gate = S::load(self.gate.add(i));
                let up = S::load(self.up.add(i));
                S::store(self.out.add(i), gated::<S>(gate, up, self.gating));
            }
            if whole < self.cols {
                let mut g = [0.0; 16];
                let mut u = [0.0; 16];
                let mut o = [0.0; 16];
                for i in whole..self.cols {
                    g[i - whole] = *self.gate.add(i);
                    u[i - whole] = *self.up.add(i);
                }
                S::store(o.as_mut_ptr(), gated::<S>(S::load(g.as_ptr()), S::load(u.as_ptr()), self.gating));
                for i in whole..self.cols {
                    *self.out.add(i) = o[i - whole];
                }
            }
        }
    }
}

/// Clamp limit of [`Gating::Clamped`].
const CLAMP: f32 = 7.0;
/// √(8/π).
const SQRT_8_BY_PI: f32 = std::f32::consts::FRAC_2_SQRT_PI * std::f32::consts::SQRT_2;

/// Every gated activation is `gate · sigmoid(z) · up`. SiLU has `z = gate`; GELU (tanh approximation) has `z = √(8/π) ·
/// (gate + 0.044715 · gate³)`.
#[inline(always)]
pub(super) unsafe fn gated<S: Simd>(gate: S::F, up: S::F, gating: Gating) -> S::F {
    // SAFETY: the caller guarantees that the instruction set is available.
    unsafe {
        let (mut gate, mut up, mut z) = (gate, up, gate);
        match gating {
            Gating::Silu => {}
            Gating::Gelu => {
                let slope = S::fma(S::mul(gate, gate), S::splat(0.044_715 * SQRT_8_BY_PI), S::splat(SQRT_8_BY_PI));
                z = S::mul(gate, slope);
            }
            Gating::Clamped => {
                gate = S::min(gate, S::splat(CLAMP));
                up = S::add(S::max(S::min(up, S::splat(CLAMP)), S::splat(-CLAMP)), S::splat(1.0));
                z = S::mul(gate, S::splat(1.702));
            }
            Gating::Limited(limit) => {
                gate = S::min(gate, S::splat(limit));
                z = gate;
                up = S::max(S::min(up, S::splat(limit)), S::splat(-limit));
            }
            Gating::SquaredRelu => return S::mul(S::max(S::splat(0.0), up), up),
            Gating::Xielu { positive, negative, beta, eps } => {
                let above = S::max(S::splat(0.0), up);
                let below = S::min(S::splat(0.0), up);
                let exp = S::exp2(S::mul(S::min(below, S::splat(eps)), S::splat(std::f32::consts::LOG2_E)));
                // There is no selection among the SIMD operations. This factor is 0 above 0, and 1 otherwise.
                let is_below = S::max(S::fma(above, S::splat(-f32::MAX), S::splat(1.0)), S::splat(0.0));
                let curve = S::mul(S::sub(S::sub(exp, S::splat(1.0)), below), is_below);
                let linear = S::fma(curve, S::splat(negative), S::mul(up, S::splat(beta)));
                return S::fma(S::mul(above, above), S::splat(positive), linear);
            }
        }
        let e = S::exp2(S::mul(z, S::splat(-std::f32::consts::LOG2_E)));
        S::mul(S::div(gate, S::add(S::splat(1.0), e)), up)
    }
}

/// `into = into · a + from · b`.
pub(super) struct Blend {
    pub into: *mut f32,
    pub from: *const f32,
    pub len: usize,
    pub a: f32,
    pub b: f32,
}

impl Kernel for Blend {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        // SAFETY: each pointer is valid for `len` elements.
        unsafe {
            let whole = self.len - self.len % S::LANES;
            for i in (0..whole).step_by(S::LANES) {
                let x = S::mul(S::load(self.into.add(i)), S::splat(self.a));
                S::store(self.into.add(i), S::fma(S::load(self.from.add(i)), S::splat(self.b), x));
            }
            for i in whole..self.len {
                *self.into.add(i) = *self.into.add(i) * self.a + *self.from.add(i) * self.b;
            }
        }
    }
}

/// Applies the head norms and RoPE in place to one row's fused QKV, then writes K and V to the KV cache.
pub(super) struct RopeAppend<'a> {
    /// `[heads + 2 · kv_heads, head_dim]`.
    pub qkv: *mut f32,
    pub heads: usize,
    pub kv_heads: usize,
    pub head_dim: usize,
    /// Norm weights for q, k and v (each `[head_dim]`, or null for no norm), and epsilon.
    pub norms: ([*const f32; 3], f32),
    pub rotation: Rotation<'a>,
    /// This token's KV cache address in the first K head. Heads are `head_stride` bytes apart; V heads follow K heads.
    /// `None` if another rank stores the token.
    pub kv: Option<*mut u8>,
    pub head_stride: usize,
    pub dtype: KvDtype,
}

impl Kernel for RopeAppend<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let d = self.head_dim;
        let ([q, k, v], eps) = self.norms;
        for h in 0..self.heads + 2 * self.kv_heads {
            let is_value = h >= self.heads + self.kv_heads;
            // SAFETY: head `h` is inside the QKV row, and its destination is inside the KV block.
            unsafe {
                let head = self.qkv.add(h * d);
                let weight = if h < self.heads { q } else { [k, v][usize::from(is_value)] };
                if !weight.is_null() {
                    RmsNorm { x: head, weight, cols: d, eps, add: false, out: head }.run::<S, V>();
                }
                if !is_value {
                    self.rotation.apply::<S>(head, d);
                }
                if let Some(kv) = self.kv.filter(|_| h >= self.heads) {
                    store_kv::<S>(head, d, kv.add((h - self.heads) * self.head_stride), self.dtype);
                }
            }
        }
    }
}

/// RoPE at one position.
#[derive(Clone, Copy)]
pub(super) struct Rotation<'a> {
    /// One per rotated pair. Dimensions beyond them are not rotated (partial RoPE).
    pub cos: &'a [f32],
    pub sin: &'a [f32],
    pub interleaved: bool,
}

impl Rotation<'_> {
    #[inline(always)]
    pub unsafe fn apply<S: Simd>(&self, head: *mut f32, head_dim: usize) {
        let half = self.cos.len();
        assert!(2 * half <= head_dim && self.sin.len() == half, "RoPE dimension exceeds the head dimension");
        // SAFETY: `head` is valid for `head_dim` elements.
        unsafe {
            let mut i = 0;
            if !self.interleaved {
                while i + S::LANES <= half {
                    let x = S::load(head.add(i));
                    let y = S::load(head.add(i + half));
                    let cos = S::load(self.cos.as_ptr().add(i));
                    let sin = S::load(self.sin.as_ptr().add(i));
                    S::store(head.add(i), S::sub(S::mul(x, cos), S::mul(y, sin)));
                    S::store(head.add(i + half), S::add(S::mul(x, sin), S::mul(y, cos)));
                    i += S::LANES;
                }
            }
            while i < half {
                let (a, b) = if self.interleaved { (2 * i, 2 * i + 1) } else { (i, i + half) };
                let x = *head.add(a);
                let y = *head.add(b);
                let cos = *self.cos.get_unchecked(i);
                let sin = *self.sin.get_unchecked(i);
                *head.add(a) = x * cos - y * sin;
                *head.add(b) = x * sin + y * cos;
                i += 1;
            }
        }
    }
}

/// Stores `len` elements in the KV cache dtype, rounded to nearest even.
#[inline(always)]
pub(super) unsafe fn store_kv<S: Simd>(from: *const f32, len: usize, to: *mut u8, dtype: KvDtype) {
    // SAFETY: both pointers are valid for `len` elements. Rows of a block are element-aligned, since head_dim is even
    // and the pool is page-aligned.
    unsafe {
        match dtype {
            KvDtype::F32 => std::ptr::copy_nonoverlapping(from, to.cast::<f32>(), len),
            KvDtype::Bf16 => {
                for i in 0..len {
                    to.cast::<u16>().add(i).write(to_bf16(*from.add(i)));
                }
            }
            KvDtype::Fp8 => {
                for i in 0..len {
                    to.add(i).write(e4m3::from_f32(*from.add(i)));
                }
            }
            KvDtype::F16 => {
                let whole = len - len % S::LANES;
                for i in (0..whole).step_by(S::LANES) {
                    S::store_f16(to.cast::<u16>().add(i), S::load(from.add(i)));
                }
                for i in whole..len {
                    to.cast::<u16>().add(i).write(half::f16::from_f32(*from.add(i)).to_bits());
                }
            }
        }
    }
}

/// Converts to bf16, rounding to nearest even and preserving NaN.
#[inline(always)]
pub(super) fn to_bf16(x: f32) -> u16 {
    let bits = x.to_bits();
    let rounded = (bits.wrapping_add(0x7fff + (bits >> 16 & 1)) >> 16) as u16;
    if bits & 0x7fff_ffff > 0x7f80_0000 { (bits >> 16) as u16 | 0x40 } else { rounded }
}
