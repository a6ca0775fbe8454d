//! The random weights of a vision tower.
//!
//! `u` is as for the language model, by the tensor's name without `model.`. An element is
//! - `∓2 + 0.5·u` for the lower and upper limits of a clipped matrix,
//! - `0.2·u` for biases, and `1 + 0.5·u` for other vectors,
//! - `0.5·u` for position embeddings,
//! - `√(3 / in)·u` for all other tensors, where `in` is the product of all dimensions but the first.

use distkv_compute::device::tensor::DType;

use super::{Generator, Planned, spread};

fn generator(name: &str, shape: &[usize], seed: u64) -> Generator {
    let (base, amplitude) = match shape {
        [] => (if name.ends_with("min") { -2.0 } else { 2.0 }, 0.5),
        [_] if name.ends_with("bias") => (0.0, 0.2),
        [_] => (1.0, 0.5),
        _ if name.contains("pos") => (0.0, 0.5),
        _ => (0.0, spread(1.0, shape[1..].iter().product())),
    };
    Generator { base, amplitude, ..Generator::new(seed, name, 1) }
}

pub(crate) fn random_values(name: &str, shape: &[usize]) -> Vec<f32> {
    let generator = generator(name, shape, 0);
    (0..shape.iter().product::<usize>() as u64).map(|index| generator.at(index)).collect()
}

pub(super) fn tensor(name: &str, shape: Vec<usize>, seed: u64, dtype: DType) -> Planned {
    let generator = generator(name, &shape, seed);
    Planned::unquantized(format!("model.{name}"), dtype, shape, generator)
}
