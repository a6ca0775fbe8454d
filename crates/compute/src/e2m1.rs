//! Reorders FP4 (E2M1) values from the layout of checkpoints to the layout of the devices.
//!
//! A checkpoint may have tens of billions of blocks, so these loops belong to the crate that is always optimized.

/// The bytes of a block of 32 values, without its scales.
pub const BLOCK_BYTES: usize = 16;

/// Reorders a block from adjacent pairs per byte to values 0 to 15 in the low nibbles and 16 to 31 in the high nibbles.
pub fn deinterleave(pairs: &[u8; BLOCK_BYTES]) -> [u8; BLOCK_BYTES] {
    let mut out = [0; BLOCK_BYTES];
    for i in 0..BLOCK_BYTES / 2 {
        let low = pairs[i];
        let high = pairs[i + BLOCK_BYTES / 2];
        out[2 * i] = low & 0x0f | high << 4;
        out[2 * i + 1] = low >> 4 | high & 0xf0;
    }
    out
}

/// Fills `out` with MXFP4 blocks, from the first of `pairs` and `exponents` on.
///
/// # Panics
///
/// If `pairs` or `exponents` has fewer blocks than `out`.
pub fn fill_mxfp4(pairs: &[u8], exponents: &[u8], out: &mut [u8]) {
    let out = out.as_chunks_mut::<{ 1 + BLOCK_BYTES }>().0;
    let pairs = &pairs.as_chunks().0[..out.len()];
    let exponents = &exponents[..out.len()];
    for ((out, pairs), exponent) in out.iter_mut().zip(pairs).zip(exponents) {
        out[0] = *exponent;
        out[1..].copy_from_slice(&deinterleave(pairs));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn byte_i_gets_the_values_i_and_i_plus_16(pairs: [u8; 16]) {
            let value = |i: usize| pairs[i / 2] >> (4 * (i % 2)) & 15;
            prop_assert_eq!(super::deinterleave(&pairs), std::array::from_fn(|i| value(i) | value(i + 16) << 4));
        }
    }
}
