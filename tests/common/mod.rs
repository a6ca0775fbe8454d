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

/// The golden models for a test of how a feature treats layers and their KV: one for each kind of attention, state and
/// routing, and in a long run all of them.
pub fn kinds_of_models() -> Vec<golden::GoldenModel> {
    const KINDS: &str = "llama3-scaled-tied qwen3-moe gemma3 gemma4-e gpt-oss llama4-scout deepseek-v3 deepseek-v3.2 \
        deepseek-v4 mistral-large4 glm5-next granite4-h nemotron3 qwen3.5 qwen4-exp";
    if is_long() { golden::GoldenModel::all() } else { KINDS.split(' ').map(golden::GoldenModel::named).collect() }
}

/// The `usual` variants of a test, and in a long run the `further` ones too.
pub fn variants<T: Clone>(usual: &[T], further: &[T]) -> Vec<T> {
    [usual, if is_long() { further } else { &[] }].concat()
}
