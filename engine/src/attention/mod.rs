//! DistAttention: attention over a KV cache whose rBlocks lie at several
//! instances.
//!
//! A sequence's keys are cut into parts by where they lie. Each holder computes
//! its MicroAttention, a *partial* `(o, lse)` a query row and head: `o` the
//! attention over that part alone, `lse` the natural logarithm of the sum of
//! exponentiated scores, −∞ where the part has no key. Partials merge (paper,
//! equations of section "DistAttention", in the (o, lse) form):
//!
//! ```text
//! lse = ln(e^lse₁ + e^lse₂)      o = e^(lse₁ − lse) · o₁ + e^(lse₂ − lse) · o₂
//! ```
//!
//! which is exact, associative and commutative up to rounding; it is done in
//! f32 by [`Exchange::merge_partials`](crate::device::Exchange::merge_partials).
//!
//! The **debtor** ([`debtor::Debtor`], owned by the engine thread) sends each
//! layer's queries to the **creditors** ([`creditor::Creditor`], a thread of
//! its own at each instance that lends), attends to its own keys meanwhile, and
//! merges what comes back. Both drive the values of [`lane`](crate::lane), which
//! decide; here are the transports and the devices, which meet in a lane's memory
//! ([`mailbox`](crate::device::mailbox)).

mod config;
pub mod creditor;
pub mod debtor;
pub mod event;
pub mod exchange;
pub mod fallback;
#[cfg(test)]
mod gap_tests;
mod landing;
mod meeting;
pub mod paths;
pub mod probe;
mod rooms;
mod source;
