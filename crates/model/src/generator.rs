//! The values of [synthetic](crate::synth) tensors.

use distkv_compute::device::tensor::DType;
use half::bf16;

use crate::splitmix::splitmix64;

/// Name suffixes of tensors that hold scale factors.
const FACTORS: [&str; 3] = ["scale", "layer_scalar", ".D"];

/// Generates `base + amplitude · u` for each element of one tensor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Generator {
    pub key: u64,
    pub base: f32,
    pub amplitude: f32,
}

impl Generator {
    pub fn new(seed: u64, tensor: &str, cols: usize) -> Self {
        let (base, amplitude) = match tensor {
            _ if tensor.ends_with("softmax_scaling.scale") => (0.25, 0.125),
            _ if tensor.contains("norm") || FACTORS.iter().any(|name| tensor.ends_with(name)) => (1.0, 0.5),
            _ if tensor.ends_with("A_log") => (-3.0, 2.0),
            _ if tensor.ends_with("bias") || tensor.contains(".act_fn.") => (0.0, 0.2),
            _ if tensor.contains("embed_tokens")
                || tensor == "model.embeddings.weight"
                || ["sinks", "attn_sink", "_base", ".alpha", ".ape"].iter().any(|end| tensor.ends_with(end)) =>
            {
                (0.0, 0.5)
            }
            _ if [".q_proj.", ".k_proj."].iter().any(|part| tensor.contains(part)) => (0.0, spread(4.0, cols)),
            _ => (0.0, spread(1.0, cols)),
        };
        Self { key: splitmix64(seed ^ fnv1a64(tensor)), base, amplitude }
    }

    pub fn at(&self, index: u64) -> f32 {
        let bits = splitmix64(self.key.wrapping_add(index)) >> 40;
        let u = bits as f32 * (1.0 / 8_388_608.0) - 1.0;
        self.base + self.amplitude * u
    }

    /// Element `index` of a table of experts whose rows have `cols` entries. A row's experts are consecutive.
    pub fn expert(&self, index: u64, cols: usize, experts: usize) -> u64 {
        (splitmix64(self.key.wrapping_add(index / cols as u64)) % experts as u64 + index % cols as u64) % experts as u64
    }

    /// Returns the quantization scale with index `number`, for quantized values of magnitude up to `largest`.
    pub fn scale(&self, largest: f32, number: u64) -> bf16 {
        let quarters = (splitmix64(self.key ^ number) >> 62) as f32;
        let min_scale = self.amplitude / largest * (1.0 + 0.25 * quarters);
        let nearest = bf16::from_f32(min_scale);
        if nearest.to_f32() < min_scale { bf16::from_bits(nearest.to_bits() + 1) } else { nearest }
    }

    /// Fills `out` with little-endian elements, starting at element `first`.
    pub fn fill(&self, dtype: DType, first: u64, out: &mut [u8]) {
        match dtype {
            DType::F16 => self.fill_as(first, out, |x| half::f16::from_f32(x).to_le_bytes()),
            DType::Bf16 => self.fill_as(first, out, |x| half::bf16::from_f32(x).to_le_bytes()),
            _ => self.fill_as(first, out, f32::to_le_bytes),
        }
    }

    fn fill_as<const N: usize>(&self, first: u64, out: &mut [u8], bytes: impl Fn(f32) -> [u8; N]) {
        for (element, index) in out.as_chunks_mut::<N>().0.iter_mut().zip(first..) {
            *element = bytes(self.at(index));
        }
    }
}

/// Half-width of a uniform distribution with variance `gain / cols`.
pub(crate) fn spread(gain: f64, cols: usize) -> f32 {
    (3.0 * gain / cols as f64).sqrt() as f32
}

pub(crate) fn fnv1a64(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// For a vision tower. `u` is by the tensor's name without `model.`. An element is
/// - `∓2 + 0.5·u` for the lower and upper limits of a clipped matrix,
/// - `0.2·u` for biases, and `1 + 0.5·u` for other vectors,
/// - `0.5·u` for position embeddings,
/// - `√(3 / in)·u` for all other tensors, where `in` is the product of all dimensions but the first.
pub(crate) fn of_tower(name: &str, shape: &[usize], seed: u64) -> Generator {
    let (base, amplitude) = match shape {
        [] => (if name.ends_with("min") { -2.0 } else { 2.0 }, 0.5),
        [_] if name.ends_with("bias") => (0.0, 0.2),
        [_] => (1.0, 0.5),
        _ if name.contains("pos") => (0.0, 0.5),
        _ => (0.0, spread(1.0, shape[1..].iter().product())),
    };
    Generator { base, amplitude, ..Generator::new(seed, name, 1) }
}
