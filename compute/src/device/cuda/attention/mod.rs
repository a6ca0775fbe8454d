//! Paged MicroAttention for prefill and decode. The kernels are in `cuda/attention/`.

pub mod dequantize_kv;
pub mod expansion;
pub mod head512;
pub mod index;
pub mod kernel_set;
pub mod latent;
pub mod paged;
pub mod pools;
pub mod qk_norm;
pub mod shared_prefixes;
pub mod short;
pub mod tiles;
