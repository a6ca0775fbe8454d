//! The FP8 format E4M3 of the Open Compute Project (OFP8, 2023): a sign, four exponent bits (bias 7) and three mantissa
//! bits. The largest value is 448, there are no infinities, and all ones encode NaN.

pub const MAX: f32 = 448.0;

/// Corrects for the difference of the exponent biases after E4M3's exponent and mantissa have been shifted into an
/// f32's fields. The multiplication is exact, also for subnormals.
pub const SCALE: f32 = f32::from_bits((127 + 127 - 7) << 23);

pub fn to_f32(byte: u8) -> f32 {
    if byte & 0x7f == 0x7f {
        return f32::NAN.copysign(if byte & 0x80 == 0 { 1.0 } else { -1.0 });
    }
    let bits = u32::from(byte & 0x80) << 24 | u32::from(byte & 0x7f) << 20;
    f32::from_bits(bits) * SCALE
}

/// Rounds to nearest, ties to even, and saturates at [`MAX`].
pub fn from_f32(x: f32) -> u8 {
    let sign = (x.to_bits() >> 24) as u8 & 0x80;
    if x.is_nan() {
        return sign | 0x7f;
    }
    let x = x.abs().min(MAX);
    // Adding a number whose ulp equals the result's ulp makes the FPU do the rounding. Below 2^-6 the ulp is always
    // 2^-9.
    let exponent = (x.to_bits() >> 23).max(127 - 6);
    let big = f32::from_bits((exponent + 20) << 23);
    let rounded = (x + big) - big;
    // The inverse of `to_f32`; exact, because `rounded` has no further significant bits.
    sign | ((rounded * SCALE.recip()).to_bits() >> 20) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_round_trips() {
        for byte in 0..=255u8 {
            let value = to_f32(byte);
            assert_eq!(from_f32(value), byte, "{value}");
        }
        assert_eq!([to_f32(0x7e), to_f32(0x08), to_f32(0x01), to_f32(0xb8)], [448.0, 0.015625, 0.001953125, -1.0]);
    }

    #[test]
    fn rounds_to_nearest_even_and_saturates() {
        for byte in 0..0x7eu8 {
            let low = to_f32(byte);
            let high = to_f32(byte + 1);
            let middle = (low + high) / 2.0;
            assert_eq!(from_f32(middle), byte + (byte & 1), "{middle}");
            assert_eq!(from_f32(f32::from_bits(middle.to_bits() - 1)), byte);
            assert_eq!(from_f32(-f32::from_bits(middle.to_bits() + 1)), 0x80 | (byte + 1));
        }
        assert_eq!([from_f32(1e9), from_f32(f32::NEG_INFINITY), from_f32(464.0)], [0x7e, 0xfe, 0x7e]);
        assert_eq!([from_f32(1e-30), from_f32(-0.0)], [0, 0x80]);
    }
}
