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

use crate::device::{self, Device, LaneRows};

/// What DistAttention does inside a step, seen from the transformer. Only the
/// [pooled layers](crate::kv::groups::LayerGroups::pooled) take part, and `layer` is an index into those.
pub trait LayerHook<D: Device> {
    /// A step begins: which of its rows have keys with creditors, whose lanes the
    /// device knows from now on.
    fn begin(&mut self, device: &mut D) -> device::Result<Vec<LaneRows<'_>>>;

    /// The step's K and V of `layer` are in the pool and the queries are ready
    /// in `qkv`: send queries out, and KV that is to lie elsewhere.
    fn queries_ready(&mut self, layer: usize, device: &mut D, qkv: &D::Buffer);

    /// The local partials of `layer` are in `o` and `lse`: merge the others'.
    fn local_done(&mut self, layer: usize, device: &mut D, o: &mut D::Buffer, lse: &mut D::Buffer);

    /// All of the step was given to the device; or, if it is not `whole`, an error has
    /// broken it off.
    fn given(&mut self, whole: bool);
}

/// A hook that also supports [split steps](crate::schedule::halves).
pub trait SplitHook<D: Device>: LayerHook<D> {
    /// Makes the calls that follow apply to `half`, and returns its rows that have keys with creditors. The first call
    /// precedes [`begin`](LayerHook::begin).
    fn select_half(&mut self, half: u8) -> Vec<LaneRows<'_>>;
}

/// All keys are local.
pub struct LocalOnly;

impl<D: Device> LayerHook<D> for LocalOnly {
    fn begin(&mut self, _: &mut D) -> device::Result<Vec<LaneRows<'_>>> {
        Ok(Vec::new())
    }

    fn queries_ready(&mut self, _: usize, _: &mut D, _: &D::Buffer) {}
    fn local_done(&mut self, _: usize, _: &mut D, _: &mut D::Buffer, _: &mut D::Buffer) {}
    fn given(&mut self, _: bool) {}
}
