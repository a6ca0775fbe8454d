//! DistAttention: attention over a KV cache whose rBlocks are stored at several instances.
//!
//! Each instance attends to the keys that it holds. This MicroAttention yields a *partial* `(o, lse)` for each query row
//! and head: `o` is the attention output over those keys alone, and `lse` is the logarithm of the sum of their
//! exponentiated scores, or −∞ if there are none. Two partials merge into the partial of both sets of keys:
//!
//! ```text
//! lse = ln(e^lse₁ + e^lse₂)      o = e^(lse₁ − lse) · o₁ + e^(lse₂ − lse) · o₂
//! ```
//!
//! The merge is exact, associative and commutative up to rounding, and is computed in f32 by
//! [`Exchange::merge_partials`](distkv_compute::device::Exchange::merge_partials).
//!
//! To follow one query, read [`debtor`] and then [`creditor`]. Their submodules open lanes and store KV. Both drive the
//! state machines of [`lane`](distkv_cluster::lane), which make the decisions; the code here moves bytes and launches
//! kernels.

pub mod creditor;
pub mod debtor;
pub mod fallback;
#[cfg(test)]
mod gap_tests;
pub mod paths;
mod peer_mapping;
pub mod probe;
mod slots;
pub mod stats;
