//! The indexer of grouped-query attention, whose keys stand for groups of tokens; see [`SparseKernels`](distkv_compute::device::SparseKernels).
//!
//! Every tensor-parallel rank has all of it, and so selects the same tokens for its own heads.

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{AttentionShape, Device, HeadNorms, IndexShape, KvLayer, Pooling};

use crate::blocks::latent::indexer::KeyPlace;
use crate::blocks::mixer::MixerPass;
use crate::buffers::{Buffers, Slot};
use crate::hook::LayerHook;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::weights::{LayerParam as P, Param};

pub struct PooledIndexer<D: Device> {
    shape: IndexShape,
    place: KeyPlace,
    q: D::Matrix,
    k: D::Matrix,
    q_norm: NormWeights<D>,
    k_norm: NormWeights<D>,
    /// The queries, the key, and the selected groups.
    slots: [Slot; 3],
    /// The selected tokens, among the scratch buffers.
    pub(crate) selection: Slot,
}

impl<D: Device> PooledIndexer<D> {
    pub(crate) fn load(
        loader: &mut Loader<'_, D>,
        layer: usize,
        shape: IndexShape,
        [slots @ .., selection]: [Slot; 4],
    ) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(layer, param);
        let place = KeyPlace::new(loader, layer);
        loader.device.find_sparse()?.reserve_index(loader.rows, &shape)?;
        Ok(Self {
            shape,
            place,
            slots,
            selection,
            q: loader.matrix(&[at(P::IndexQ)])?,
            k: loader.matrix(&[at(P::IndexK)])?,
            q_norm: loader.norm(at(P::IndexQueryNorm), 1.0)?,
            k_norm: loader.norm(at(P::IndexNorm), 1.0)?,
        })
    }

    /// Appends the index keys of the layer's input `x`.
    pub(crate) fn store(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        rope: usize,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
    ) {
        let layer = &self.place.layer(pass);
        let [_, k, _] = scratch.get(self.slots);
        pass.device.linear(x, pass.rows, &self.k, None, k);
        pass.device.sparse().append_pooled(
            &self.shape,
            Pooling::Mean { rope, norm: self.k_norm.view() },
            layer,
            pass.pool,
            k,
        );
    }

    /// Also fills the [selection](Self::selection).
    pub(crate) fn select(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        rope: usize,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
    ) {
        let _indexer = range(c"indexer");
        let layer = &self.place.layer(pass);
        let shape = &self.shape;
        self.store(pass, rope, x, scratch);
        let [q, groups, selection] = scratch.get([self.slots[0], self.slots[2], self.selection]);
        let device = &mut *pass.device;
        let NormWeights { weight, eps } = &self.q_norm;
        device.linear(x, pass.rows, &self.q, None, q);
        // Without KV heads, this only normalizes and rotates.
        let heads = AttentionShape { heads: shape.heads, kv_heads: 0, head_dim: shape.dim, scale: 1.0, latent: None };
        let norms = HeadNorms { q: weight, k: weight, v: None, eps: *eps };
        device.rope_append(&heads, rope, Some(norms), KvLayer::full(0), pass.pool, q);
        device.sparse().select_keys(shape, layer, pass.pool, q, None, groups);
        device.sparse().expand_selection(shape, layer, groups, selection);
        pass.hook.keys_selected(device, selection, pass.rows);
    }
}
