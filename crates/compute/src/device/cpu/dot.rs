//! int8 dot products, four consecutive input features per 32-bit SIMD lane: AVX-512 and AVX2, with or without VNNI,
//! plus a scalar reference. The arithmetic is exact, so all variants give identical sums.
#![allow(unsafe_code)]
// The safety contract of all methods is stated once, on the trait.
#![allow(clippy::missing_safety_doc, clippy::undocumented_unsafe_blocks)]

#[cfg(test)]
use super::simd::Plain;
use super::simd::{Isa, Simd};

/// Instruction sets that have int8 kernels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DotIsa {
    Avx512Vnni,
    /// AVX-512 without VNNI.
    Avx512,
    /// AVX2 with 256-bit VNNI.
    AvxVnni,
    /// AVX2 without VNNI.
    Avx2,
    /// Scalar reference, for tests only: it is no faster than f32.
    #[cfg(test)]
    Plain,
}

impl DotIsa {
    /// The best available int8 variant of `isa`, if any.
    pub fn of(isa: Isa) -> Option<Self> {
        let candidates: &[Self] = match isa {
            Isa::Avx512 => &[Self::Avx512Vnni, Self::Avx512],
            Isa::Avx2 => &[Self::AvxVnni, Self::Avx2],
            Isa::Portable => &[],
        };
        candidates.iter().copied().find(|d| d.available())
    }

    /// Whether adjacent products are first summed in 16 bits (`pmaddubsw`).
    pub fn adds_pairs(self) -> bool {
        matches!(self, Self::Avx512 | Self::Avx2)
    }

    /// Whether this CPU and this build support the instruction set.
    pub fn available(self) -> bool {
        match self {
            Self::Avx512 => Isa::Avx512.available(),
            #[cfg(target_arch = "x86_64")]
            Self::Avx512Vnni => Isa::Avx512.available() && std::is_x86_feature_detected!("avx512vnni"),
            #[cfg(target_feature = "avx512bw")]
            Self::AvxVnni | Self::Avx2 => false,
            #[cfg(all(target_arch = "x86_64", not(target_feature = "avx512bw")))]
            Self::AvxVnni => Isa::Avx2.available() && std::is_x86_feature_detected!("avxvnni"),
            #[cfg(all(target_arch = "x86_64", not(target_feature = "avx512bw")))]
            Self::Avx2 => Isa::Avx2.available(),
            #[cfg(not(target_arch = "x86_64"))]
            Self::Avx512Vnni | Self::AvxVnni | Self::Avx2 => false,
            #[cfg(test)]
            Self::Plain => true,
        }
    }
}

/// A vector of 32-bit integer lanes.
pub(super) type I<D> = <<D as Dot>::S as Simd>::I;
/// A vector of f32 lanes.
pub(super) type F<D> = <<D as Dot>::S as Simd>::F;

/// Dot products, per SIMD lane, of four unsigned quantized weights (`codes`) and four activations in −127 ..= 127.
///
/// # Safety
/// All methods require the instruction set to be available. [`dispatch_dot`] ensures this for a [`DotKernel`].
pub(super) trait Dot: Copy + Send + Sync + 'static {
    type S: Simd;
    /// Whether large batches should [unpack the weights once](super::gemm_int8). Without VNNI a dot product takes two
    /// instructions, which leaves no spare issue slots for unpacking.
    const UNPACK_ONCE: bool = false;

    /// Maps each byte, which must be below 16, through `table`.
    unsafe fn look_up(table: &[u8; 16], codes: I<Self>) -> I<Self>;
    /// Optimization barrier that returns `a` unchanged. Without it the compiler computes one row after another and
    /// spills the weights that all rows share to memory, which runs at a third of the speed.
    #[inline(always)]
    unsafe fn materialize(a: I<Self>) -> I<Self> {
        a
    }
    /// Initial accumulator that cancels the bias `center` in the quantized weights: 128 for
    /// [`dot_full`](Self::dot_full), else 0 or a smaller power of two. `neg_sum` is from `Block::neg_sums`.
    #[inline(always)]
    unsafe fn init(neg_sum: u32, center: u8) -> I<Self> {
        unsafe {
            if center == 0 { Self::S::splat_i(0) } else { Self::S::shl(Self::S::splat_i(neg_sum), center.ilog2()) }
        }
    }
    /// Accumulates `x` times quantized weights below 128. `acc` is meaningful only after [`finish`](Self::finish); by
    /// then the sums of each adjacent pair must fit 16 bits, though they may wrap around before.
    unsafe fn dot_small(acc: I<Self>, codes: I<Self>, x: I<Self>) -> I<Self>;
    /// Converts the accumulator of [`dot_small`](Self::dot_small) to 32-bit sums.
    unsafe fn finish(acc: I<Self>) -> I<Self>;
    /// Accumulates `x` times full 8-bit quantized weights, which are biased by 128.
    unsafe fn dot_full(acc: I<Self>, codes: I<Self>, x: I<Self>) -> I<Self>;
}

/// A kernel that is compiled once for each [`DotIsa`].
pub(super) trait DotKernel {
    /// `V` is the number of SIMD vectors across one weight panel (32 output features).
    ///
    /// # Safety
    /// As for [`Dot`], and the kernel's fields must be valid. Implementations must be `#[inline(always)]`, or they are
    /// compiled without the target features.
    unsafe fn run<D: Dot, const V: usize>(self);
}

/// Runs `kernel` with `isa`.
///
/// # Safety
/// `isa` must be available, and the kernel's own safety contract must hold.
#[inline]
pub(super) unsafe fn dispatch_dot<K: DotKernel>(isa: DotIsa, kernel: K) {
    match isa {
        #[cfg(target_arch = "x86_64")]
        DotIsa::Avx512Vnni => unsafe { x86::run_avx512_vnni(kernel) },
        #[cfg(target_arch = "x86_64")]
        DotIsa::Avx512 => unsafe { x86::run_avx512(kernel) },
        #[cfg(all(target_arch = "x86_64", not(target_feature = "avx512bw")))]
        DotIsa::AvxVnni => unsafe { x86::run_avx_vnni(kernel) },
        #[cfg(all(target_arch = "x86_64", not(target_feature = "avx512bw")))]
        DotIsa::Avx2 => unsafe { x86::run_avx2(kernel) },
        #[cfg(test)]
        DotIsa::Plain => unsafe { kernel.run::<PlainDot, 4>() },
        #[cfg(any(not(target_arch = "x86_64"), target_feature = "avx512bw"))]
        _ => unreachable!("this build has no int8 kernels for {isa:?}"),
    }
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::*;

    use super::super::simd::x86::{Avx2, Avx512};
    use super::{Dot, DotKernel};

    #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx512vnni,avx2,fma,f16c,bmi2")]
    pub unsafe fn run_avx512_vnni<K: DotKernel>(kernel: K) {
        unsafe { kernel.run::<Avx512Vnni, 2>() }
    }

    #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c,bmi2")]
    pub unsafe fn run_avx512<K: DotKernel>(kernel: K) {
        unsafe { kernel.run::<Avx512Dot, 2>() }
    }

    #[cfg(not(target_feature = "avx512bw"))]
    #[target_feature(enable = "avx2,avxvnni,fma,f16c")]
    pub unsafe fn run_avx_vnni<K: DotKernel>(kernel: K) {
        unsafe { kernel.run::<AvxVnni, 4>() }
    }

    #[cfg(not(target_feature = "avx512bw"))]
    #[target_feature(enable = "avx2,fma,f16c")]
    pub unsafe fn run_avx2<K: DotKernel>(kernel: K) {
        unsafe { kernel.run::<Avx2Dot, 4>() }
    }

    /// VNNI does four multiplications and the accumulation in one instruction, without saturation.
    macro_rules! vnni {
        ($name:ident, $simd:ident, $i:ident, $everywhere:ident, $shuffle:ident, $dot:ident) => {
            #[derive(Clone, Copy)]
            pub struct $name;

            impl Dot for $name {
                type S = $simd;

                #[inline(always)]
                unsafe fn look_up(table: &[u8; 16], codes: $i) -> $i {
                    unsafe { $shuffle($everywhere(_mm_loadu_si128(table.as_ptr().cast())), codes) }
                }
                #[inline(always)]
                unsafe fn dot_small(acc: $i, codes: $i, x: $i) -> $i {
                    unsafe { $dot(acc, codes, x) }
                }
                #[inline(always)]
                unsafe fn finish(acc: $i) -> $i {
                    acc
                }
                #[inline(always)]
                unsafe fn dot_full(acc: $i, codes: $i, x: $i) -> $i {
                    unsafe { $dot(acc, codes, x) }
                }
            }
        };
    }

    vnni!(Avx512Vnni, Avx512, __m512i, _mm512_broadcast_i32x4, _mm512_shuffle_epi8, _mm512_dpbusd_epi32);
    vnni!(AvxVnni, Avx2, __m256i, _mm256_broadcastsi128_si256, _mm256_shuffle_epi8, _mm256_dpbusd_avx_epi32);

    #[derive(Clone, Copy)]
    pub struct Avx512Dot;

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn materialize_512(mut a: __m512i) -> __m512i {
        // SAFETY: the assembly block is empty.
        unsafe { std::arch::asm!("/* {0} */", inout(zmm_reg) a, options(nomem, nostack, preserves_flags)) };
        a
    }

    impl Dot for Avx512Dot {
        type S = Avx512;
        const UNPACK_ONCE: bool = true;

        #[inline(always)]
        unsafe fn materialize(a: __m512i) -> __m512i {
            unsafe { materialize_512(a) }
        }
        #[inline(always)]
        unsafe fn look_up(table: &[u8; 16], codes: __m512i) -> __m512i {
            unsafe { Avx512Vnni::look_up(table, codes) }
        }
        #[inline(always)]
        unsafe fn init(neg_sum: u32, center: u8) -> __m512i {
            unsafe {
                match center {
                    0 | 128 => _mm512_setzero_si512(),
                    _ => _mm512_mullo_epi16(_mm512_set1_epi32(neg_sum as i32), _mm512_set1_epi16(center.into())),
                }
            }
        }
        #[inline(always)]
        unsafe fn dot_small(acc: __m512i, codes: __m512i, x: __m512i) -> __m512i {
            unsafe { _mm512_add_epi16(acc, _mm512_maddubs_epi16(codes, x)) }
        }
        #[inline(always)]
        unsafe fn finish(acc: __m512i) -> __m512i {
            unsafe { _mm512_madd_epi16(acc, _mm512_set1_epi16(1)) }
        }
        #[inline(always)]
        unsafe fn dot_full(acc: __m512i, codes: __m512i, x: __m512i) -> __m512i {
            unsafe {
                // As in the AVX2 version, but AVX-512 has no `psignb`, so a mask applies the sign of w to x.
                let w = _mm512_xor_si512(codes, _mm512_set1_epi8(-128));
                let signed = _mm512_mask_sub_epi8(x, _mm512_movepi8_mask(w), _mm512_setzero_si512(), x);
                _mm512_add_epi32(acc, Self::finish(_mm512_maddubs_epi16(_mm512_abs_epi8(w), signed)))
            }
        }
    }

    #[derive(Clone, Copy)]
    pub struct Avx2Dot;

    #[inline]
    #[target_feature(enable = "avx2")]
    fn materialize(mut a: __m256i) -> __m256i {
        // SAFETY: the assembly block is empty.
        unsafe { std::arch::asm!("/* {0} */", inout(ymm_reg) a, options(nomem, nostack, preserves_flags)) };
        a
    }

    impl Dot for Avx2Dot {
        type S = Avx2;
        const UNPACK_ONCE: bool = true;

        #[inline(always)]
        unsafe fn materialize(a: __m256i) -> __m256i {
            unsafe { materialize(a) }
        }

        #[inline(always)]
        unsafe fn look_up(table: &[u8; 16], codes: __m256i) -> __m256i {
            unsafe { AvxVnni::look_up(table, codes) }
        }
        #[inline(always)]
        unsafe fn init(neg_sum: u32, center: u8) -> __m256i {
            unsafe {
                match center {
                    0 | 128 => _mm256_setzero_si256(),
                    _ => _mm256_mullo_epi16(_mm256_set1_epi32(neg_sum as i32), _mm256_set1_epi16(center.into())),
                }
            }
        }
        #[inline(always)]
        unsafe fn dot_small(acc: __m256i, codes: __m256i, x: __m256i) -> __m256i {
            unsafe { _mm256_add_epi16(acc, _mm256_maddubs_epi16(codes, x)) }
        }
        #[inline(always)]
        unsafe fn finish(acc: __m256i) -> __m256i {
            unsafe { _mm256_madd_epi16(acc, _mm256_set1_epi16(1)) }
        }
        #[inline(always)]
        unsafe fn dot_full(acc: __m256i, codes: __m256i, x: __m256i) -> __m256i {
            unsafe {
                // Compute |w| · (x with the sign of w) to avoid saturation: 2 · 128 · 127 < 2^15, but 2 · 255 · 127 is
                // not.
                let w = _mm256_xor_si256(codes, _mm256_set1_epi8(-128));
                let pairs = _mm256_maddubs_epi16(_mm256_abs_epi8(w), _mm256_sign_epi8(x, w));
                _mm256_add_epi32(acc, _mm256_madd_epi16(pairs, _mm256_set1_epi16(1)))
            }
        }
    }
}

/// Scalar reference implementation on arrays of eight lanes.
#[cfg(test)]
#[derive(Clone, Copy)]
pub(super) struct PlainDot;

/// Adds to each SIMD lane its four products of quantized weights (`codes`) and activations (`x`).
#[cfg(test)]
fn plain(acc: [u32; 8], codes: [u32; 8], x: [u32; 8]) -> [u32; 8] {
    std::array::from_fn(|i| {
        let products = codes[i].to_le_bytes().into_iter().zip(x[i].to_le_bytes());
        let sum: i32 = products.map(|(code, x)| i32::from(code) * i32::from(x as i8)).sum();
        acc[i].wrapping_add(sum as u32)
    })
}

#[cfg(test)]
impl Dot for PlainDot {
    type S = Plain;

    #[inline(always)]
    unsafe fn look_up(table: &[u8; 16], codes: [u32; 8]) -> [u32; 8] {
        codes.map(|four| u32::from_le_bytes(four.to_le_bytes().map(|code| table[usize::from(code)])))
    }
    #[inline(always)]
    unsafe fn dot_small(acc: [u32; 8], codes: [u32; 8], x: [u32; 8]) -> [u32; 8] {
        plain(acc, codes, x)
    }
    #[inline(always)]
    unsafe fn finish(acc: [u32; 8]) -> [u32; 8] {
        acc
    }
    #[inline(always)]
    unsafe fn dot_full(acc: [u32; 8], codes: [u32; 8], x: [u32; 8]) -> [u32; 8] {
        plain(acc, codes, x)
    }
}
