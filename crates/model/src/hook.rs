//! The calls through which DistAttention takes part in a forward pass.

use distkv_compute::device::{self, Device, LaneRows};

/// What the transformer calls around each layer's local attention. Only the
/// [pooled layers](distkv_kv::groups::LayerGroups::pooled) take part, and `layer` is an index into those.
pub trait LayerHook<D: Device> {
    /// Called before the first layer. Registers the step's lanes with the device, and returns for each lane the rows
    /// that have keys at its creditor.
    fn begin(&mut self, device: &mut D) -> device::Result<Vec<LaneRows<'_>>>;

    /// The model's layer `index`, pooled or not, is about to read or write the pool.
    fn layer_begins(&mut self, _index: usize) {}

    /// Sparse attention has selected the keys of the following layers, up to the next call. The queries go only to the
    /// creditors that hold some of them.
    fn keys_selected(&mut self, device: &mut D, selection: &D::Buffer, rows: usize);

    /// The step's K and V of `layer` are in the pool and its queries are in `qkv`. Sends the queries to the creditors,
    /// along with the new KV that they store.
    fn queries_ready(&mut self, layer: usize, device: &mut D, qkv: &D::Buffer);

    /// The local partials of `layer` are in `o` and `lse`. Merges the creditors' partials into them.
    fn local_done(&mut self, layer: usize, device: &mut D, o: &mut D::Buffer, lse: &mut D::Buffer);

    /// The step's K and V of `layer` are in the pool, and nothing attends to them in this step.
    fn stored(&mut self, _layer: usize) {}

    /// Called last. `whole` is true if the entire step was launched, and false if an error interrupted it.
    fn launched(&mut self, whole: bool);
}

/// A hook that also supports split steps, whose two halves alternate so that one computes while the other waits.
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

    fn keys_selected(&mut self, _: &mut D, _: &D::Buffer, _: usize) {}
    fn queries_ready(&mut self, _: usize, _: &mut D, _: &D::Buffer) {}
    fn local_done(&mut self, _: usize, _: &mut D, _: &mut D::Buffer, _: &mut D::Buffer) {}
    fn launched(&mut self, _: bool) {}
}
