//! Sums of products of 8-bit integers, four neighbours along k to a 32-bit
//! lane: AVX-512 and AVX2, with VNNI or without, and plain arrays as their oracle. The
//! sums are of integers, so all of them are the same ones.
#![allow(unsafe_code)]
// Every method states its contract once, at the trait.
#![allow(clippy::missing_safety_doc, clippy::undocumented_unsafe_blocks)]

#[cfg(test)]
use super::simd::Plain;
use super::simd::{Isa, Simd};

/// Instructions that there are integer kernels for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DotIsa {
    /// AVX-512 with its VNNI.
    Avx512Vnni,
    /// AVX-512 without it.
    Avx512,
    /// AVX2 with the VNNI of 256 bits.
    AvxVnni,
    /// AVX2 without it.
    Avx2,
    /// The oracle of tests: plain loops gain nothing over f32.
    #[cfg(test)]
    Plain,
}

impl DotIsa {
    /// The best one that goes with `isa`, if any does.
    pub fn of(isa: Isa) -> Option<Self> {
        let candidates: &[Self] = match isa {
            Isa::Avx512 => &[Self::Avx512Vnni, Self::Avx512],
            Isa::Avx2 => &[Self::AvxVnni, Self::Avx2],
            Isa::Portable => &[],
        };
        candidates.iter().copied().find(|d| d.available())
    }

    /// Whether pairs of products are added in 16 bits first.
    pub fn adds_pairs(self) -> bool {
        matches!(self, Self::Avx512 | Self::Avx2)
    }

    /// Whether this processor has it.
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

/// A vector of 32-bit lanes.
pub(super) type I<D> = <<D as Dot>::S as Simd>::I;
/// One of f32.
pub(super) type F<D> = <<D as Dot>::S as Simd>::F;

/// Products of a vector of four unsigned codes a lane and one of four signed
/// activations in −127 ..= 127 a lane.
///
/// # Safety
/// All methods: the instructions are available (a [`DotKernel`] runs under
/// [`dispatch_dot`], which sees to it).
pub(super) trait Dot: Copy + Send + Sync + 'static {
    /// The vectors.
    type S: Simd;
    /// Codes are better [spread out](super::spread) for many rows: with two instructions a product
    /// there is nothing left for what rows share.
    const SPREADS: bool = false;

    /// The table's entry for each byte, which is below 16.
    unsafe fn look_up(table: &[u8; 16], codes: I<Self>) -> I<Self>;
    /// As it is, but the compiler has to have it before it goes on. Else it makes one row's sums
    /// after another, and moves the codes that all rows need to memory and back: a third of the speed.
    #[inline(always)]
    unsafe fn now(a: I<Self>) -> I<Self> {
        a
    }
    /// What sums begin as whose codes are too large by `centre`: 128 for [`bytes`](Self::bytes), else 0 or a
    /// lesser power of two. `less`: see [`Block`](super::activations::Block).
    #[inline(always)]
    unsafe fn start(less: u32, centre: u8) -> I<Self> {
        unsafe { if centre == 0 { Self::S::splat_i(0) } else { Self::S::shl(Self::S::splat_i(less), centre.ilog2()) } }
    }
    /// Adds products of codes below 128 to `acc`, which means nothing before [`whole`](Self::whole). By then
    /// the sums of each two neighbours must fit 16 bits; on the way they may wrap around.
    unsafe fn small(acc: I<Self>, codes: I<Self>, x: I<Self>) -> I<Self>;
    /// The sums of [`small`](Self::small) as 32-bit integers.
    unsafe fn whole(acc: I<Self>) -> I<Self>;
    /// Adds products of codes less 128.
    unsafe fn bytes(acc: I<Self>, codes: I<Self>, x: I<Self>) -> I<Self>;
}

/// A loop to be compiled for each of [`DotIsa`].
pub(super) trait DotKernel {
    /// `V` vectors make a panel.
    ///
    /// # Safety
    /// As [`Dot`]; and what the kernel's own fields promise. Must be
    /// `#[inline(always)]`, or it is compiled without the instruction set.
    unsafe fn run<D: Dot, const V: usize>(self);
}

/// Runs `kernel` with `isa`.
///
/// # Safety
/// `isa` is available, and the kernel's own contract holds.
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
        _ => unreachable!("not available in this build"),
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

    /// Four products and the sum in one instruction, without saturation.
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
                unsafe fn small(acc: $i, codes: $i, x: $i) -> $i {
                    unsafe { $dot(acc, codes, x) }
                }
                #[inline(always)]
                unsafe fn whole(acc: $i) -> $i {
                    acc
                }
                #[inline(always)]
                unsafe fn bytes(acc: $i, codes: $i, x: $i) -> $i {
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
    fn now_512(mut a: __m512i) -> __m512i {
        // SAFETY: it has no instruction.
        unsafe { std::arch::asm!("/* {0} */", inout(zmm_reg) a, options(nomem, nostack, preserves_flags)) };
        a
    }

    impl Dot for Avx512Dot {
        type S = Avx512;
        const SPREADS: bool = true;

        #[inline(always)]
        unsafe fn now(a: __m512i) -> __m512i {
            unsafe { now_512(a) }
        }
        #[inline(always)]
        unsafe fn look_up(table: &[u8; 16], codes: __m512i) -> __m512i {
            unsafe { Avx512Vnni::look_up(table, codes) }
        }
        #[inline(always)]
        unsafe fn start(less: u32, centre: u8) -> __m512i {
            unsafe {
                match centre {
                    0 | 128 => _mm512_setzero_si512(),
                    _ => _mm512_mullo_epi16(_mm512_set1_epi32(less as i32), _mm512_set1_epi16(centre.into())),
                }
            }
        }
        #[inline(always)]
        unsafe fn small(acc: __m512i, codes: __m512i, x: __m512i) -> __m512i {
            unsafe { _mm512_add_epi16(acc, _mm512_maddubs_epi16(codes, x)) }
        }
        #[inline(always)]
        unsafe fn whole(acc: __m512i) -> __m512i {
            unsafe { _mm512_madd_epi16(acc, _mm512_set1_epi16(1)) }
        }
        #[inline(always)]
        unsafe fn bytes(acc: __m512i, codes: __m512i, x: __m512i) -> __m512i {
            unsafe {
                // As with AVX2; a mask gives x its sign.
                let w = _mm512_xor_si512(codes, _mm512_set1_epi8(-128));
                let signed = _mm512_mask_sub_epi8(x, _mm512_movepi8_mask(w), _mm512_setzero_si512(), x);
                _mm512_add_epi32(acc, Self::whole(_mm512_maddubs_epi16(_mm512_abs_epi8(w), signed)))
            }
        }
    }

    #[derive(Clone, Copy)]
    pub struct Avx2Dot;

    #[inline]
    #[target_feature(enable = "avx2")]
    fn now(mut a: __m256i) -> __m256i {
        // SAFETY: it has no instruction.
        unsafe { std::arch::asm!("/* {0} */", inout(ymm_reg) a, options(nomem, nostack, preserves_flags)) };
        a
    }

    impl Dot for Avx2Dot {
        type S = Avx2;
        const SPREADS: bool = true;

        #[inline(always)]
        unsafe fn now(a: __m256i) -> __m256i {
            unsafe { now(a) }
        }

        #[inline(always)]
        unsafe fn look_up(table: &[u8; 16], codes: __m256i) -> __m256i {
            unsafe { AvxVnni::look_up(table, codes) }
        }
        #[inline(always)]
        unsafe fn start(less: u32, centre: u8) -> __m256i {
            unsafe {
                match centre {
                    0 | 128 => _mm256_setzero_si256(),
                    _ => _mm256_mullo_epi16(_mm256_set1_epi32(less as i32), _mm256_set1_epi16(centre.into())),
                }
            }
        }
        #[inline(always)]
        unsafe fn small(acc: __m256i, codes: __m256i, x: __m256i) -> __m256i {
            unsafe { _mm256_add_epi16(acc, _mm256_maddubs_epi16(codes, x)) }
        }
        #[inline(always)]
        unsafe fn whole(acc: __m256i) -> __m256i {
            unsafe { _mm256_madd_epi16(acc, _mm256_set1_epi16(1)) }
        }
        #[inline(always)]
        unsafe fn bytes(acc: __m256i, codes: __m256i, x: __m256i) -> __m256i {
            unsafe {
                // |w| · (x with w's sign): 2 · 128 · 127 is below 2^15, where
                // 2 · 255 · 127 is not.
                let w = _mm256_xor_si256(codes, _mm256_set1_epi8(-128));
                let pairs = _mm256_maddubs_epi16(_mm256_abs_epi8(w), _mm256_sign_epi8(x, w));
                _mm256_add_epi32(acc, _mm256_madd_epi16(pairs, _mm256_set1_epi16(1)))
            }
        }
    }
}

/// Arrays of eight.
#[cfg(test)]
#[derive(Clone, Copy)]
pub(super) struct PlainDot;

/// Adds each lane's four products of `codes` and `x`.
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
    unsafe fn small(acc: [u32; 8], codes: [u32; 8], x: [u32; 8]) -> [u32; 8] {
        plain(acc, codes, x)
    }
    #[inline(always)]
    unsafe fn whole(acc: [u32; 8]) -> [u32; 8] {
        acc
    }
    #[inline(always)]
    unsafe fn bytes(acc: [u32; 8], codes: [u32; 8], x: [u32; 8]) -> [u32; 8] {
        plain(acc, codes, x)
    }
}
