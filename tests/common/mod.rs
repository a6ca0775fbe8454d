//! Helpers that several test modules share. `tests/gpu/check.rs` includes some of them too.

pub mod cluster;
pub mod crowd;
pub mod golden;
#[path = "../../fabric/tests/common/hca_path.rs"]
pub mod hca_path;
pub mod hooked;
pub mod server;
#[allow(dead_code)] // one field is read by the GPU checks only
pub mod smollm2;
pub mod tensors;
pub mod tiers;
pub mod vision;
