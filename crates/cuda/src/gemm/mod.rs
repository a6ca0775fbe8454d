//! Linear layers: weight loading, our GEMV and GEMM kernels, and cuBLASLt. The kernels are in `cuda/gemm/`.

pub mod chain;
pub mod cublaslt;
pub mod fp8;
pub mod fp8_trial;
pub mod grouped;
pub mod job;
pub mod linear;
pub mod load;
pub mod quantized;
pub mod quantized_tiling;
pub mod repack;
pub mod repack_gpu;
pub mod sm90;
pub mod tiling;
pub mod weights;
