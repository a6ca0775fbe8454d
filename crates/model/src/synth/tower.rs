//! The random weights of a vision tower.

use distkv_compute::device::tensor::DType;

use super::Planned;
use crate::generator::of_tower;

pub(super) fn tensor(name: &str, shape: Vec<usize>, seed: u64, dtype: DType) -> Planned {
    let generator = of_tower(name, &shape, seed);
    Planned::unquantized(format!("model.{name}"), dtype, shape, generator)
}
