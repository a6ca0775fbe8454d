//! What computes: the devices with their kernels, and the rBlocks that they read
//! and write. A crate of its own, since the kernels are useless without
//! optimisation, and the engine above them is compiled more often.

// A build for one processor (`-C target-cpu=native`) has no kernels for lesser ones.
#![cfg_attr(target_feature = "avx512bw", allow(dead_code))]

/// As `debug_assert`, which is off here even in tests (`Cargo.toml` says why): holds in
/// tests and everyday builds, and costs a release nothing.
macro_rules! invariant {
    ($($condition:tt)*) => {
        if cfg!(invariants) {
            assert!($($condition)*);
        }
    };
}

pub mod device;
pub mod e4m3;

pub use distkv_kv as kv;
