//! Random FP4 experts as DeepSeek V4 stores them: two E2M1 codes per byte, and a power of two for every 32 elements.

use safetensors::Dtype;

use super::{Generator, Planned};
use crate::splitmix::splitmix64;

pub(super) const GROUP: usize = 32;
/// About the standard deviation of a uniform code.
const CODE_SPREAD: f32 = 3.0;

/// Returns the codes and the scales of the `[rows, cols]` matrix `name`.
pub(super) fn tensors(name: &str, generator: Generator, rows: usize, cols: usize) -> Vec<Planned> {
    let random = move |index: u64| splitmix64(generator.key.wrapping_add(index));
    let exponent = (127.0 + (generator.amplitude / CODE_SPREAD).log2().floor()) as u8;
    let codes = move |first, out: &mut [u8]| out.iter_mut().zip(first..).for_each(|(out, at)| *out = random(at) as u8);
    let scales = move |first, out: &mut [u8]| {
        out.iter_mut().zip(first..).for_each(|(out, at)| *out = exponent - (random(at) >> 63) as u8);
    };
    vec![
        Planned::new(name.to_owned(), Dtype::I8, vec![rows, cols / 2], codes),
        Planned::new(format!("{name}_scale"), Dtype::F8_E8M0, vec![rows, cols / GROUP], scales),
    ]
}
