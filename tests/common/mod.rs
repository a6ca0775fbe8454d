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

/// True under nextest's profile `long`, which adds the exhaustive variants of a test.
pub fn is_long() -> bool {
    std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "long")
}

/// The `usual` variants of a test, and in a long run the `further` ones too.
pub fn variants<T: Clone>(usual: &[T], further: &[T]) -> Vec<T> {
    [usual, if is_long() { further } else { &[] }].concat()
}
