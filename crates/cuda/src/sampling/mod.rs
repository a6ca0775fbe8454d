//! Sampling on the GPU. The kernels are in `cuda/sampling/`.

pub mod params;
pub mod sampler;
