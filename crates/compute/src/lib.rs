//! The traits of a compute device, and the CPU device with its kernels. This is a separate crate because the kernels must
//! be optimized even in dev builds. The CUDA device's host code, which need not be, is in `distkv-cuda`.

// A build for one processor (`-C target-cpu=native`) never calls the fallback kernels for older ones.
#![cfg_attr(target_feature = "avx512bw", allow(dead_code))]

pub mod device;
pub mod e2m1;
pub mod e4m3;
pub mod progress;
