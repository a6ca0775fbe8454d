//! Mixture-of-experts layers: routing and the grouped GEMMs. The kernels are in `cuda/moe/`.

pub mod experts;
pub mod fp8;
pub mod gemm_sm90;
pub mod gemv;
pub mod slabs;
pub mod tiled_gemv;
