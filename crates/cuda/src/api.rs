//! Kernel argument structs, generated from `cuda/api.h` by the build script.

include!(concat!(env!("OUT_DIR"), "/cuda_api.rs"));
