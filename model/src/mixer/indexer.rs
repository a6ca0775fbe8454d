//! The indexer of sparse attention, which selects the keys that a layer attends to; see
//! [`SparseKernels`](distkv_compute::device::SparseKernels).
//!
//! Tensor-parallel ranks divide the index keys by tokens, like the latents. Each selects among its own, and the best of
//! all ranks are among those.

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{Device, IndexShape};
use distkv_kv::index::{IndexKeys, IndexLayer};
use distkv_kv::step::TokenPart;

use super::MixerPass;
use super::divided::Exchange;
use crate::buffers::{Buffers, Slot};
use crate::hook::LayerHook;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::share::StageRanks;
use crate::weights::{LayerParam as P, Param};

/// The epsilon of the key's LayerNorm.
const NORM_EPS: f32 = 1e-6;

/// Where an indexer's keys are.
pub(super) struct KeyPlace {
    keys: IndexKeys,
    /// Its number among the indexers of the share.
    index: usize,
    part: TokenPart,
}

impl KeyPlace {
    pub fn new<D: Device>(loader: &Loader<'_, D>, layer: usize) -> Self {
        let index = loader.config.mixers[..layer].iter().filter(|mixer| mixer.indexer().is_some()).count();
        Self { keys: loader.groups.index_keys().expect("the model is sparse"), index, part: loader.share.token_part() }
    }

    pub fn layer<D: Device>(&self, pass: &MixerPass<'_, D, impl LayerHook<D>>) -> IndexLayer {
        let group = pass.local_groups.index().expect("a sparse model has index blocks");
        IndexLayer::new(pass.pool.shape(), self.keys, self.index, group, self.part)
    }
}

pub struct Indexer<D: Device> {
    shape: IndexShape,
    place: KeyPlace,
    q: D::Matrix,
    k: D::Matrix,
    weights: D::Matrix,
    norm: NormWeights<D>,
    norm_bias: D::Vector,
    /// The queries, the key before and after its norm, and the heads' weights.
    slots: [Slot; 4],
    /// With several ranks: the selections of all.
    all: Option<(Slot, Exchange)>,
}

impl<D: Device> Indexer<D> {
    pub(super) fn load(loader: &mut Loader<'_, D>, layer: usize, shape: IndexShape) -> Result<Self, LoadError> {
        let (at, part) = (|param| Param::Layer(layer, param), loader.share.token_part());
        loader.device.reserve_index(loader.rows, &shape)?;
        let (place, plan) = (KeyPlace::new(loader, layer), &mut loader.scratch);
        Ok(Self {
            shape,
            place,
            slots: [
                plan.buffer("index queries", shape.heads * shape.dim),
                plan.buffer_f32("index key", shape.dim),
                plan.buffer("index key", shape.dim),
                plan.buffer_f32("index weights", shape.heads),
            ],
            all: (part.count > 1).then(|| {
                let width = shape.selection_width();
                (plan.buffer_f32("selections", part.count as usize * width), Exchange::new_f32(plan, part, width))
            }),
            q: loader.matrix(&[at(P::IndexQ)])?,
            k: loader.matrix(&[at(P::IndexK)])?,
            weights: loader.matrix(&[at(P::IndexWeights)])?,
            norm: NormWeights { weight: loader.vector(&[at(P::IndexNorm)])?, eps: NORM_EPS },
            norm_bias: loader.vector(&[at(P::IndexNormBias)])?,
        })
    }

    /// Appends the index keys of the layer's input `x`, and selects nothing.
    pub(super) fn store(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        rope: usize,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
    ) {
        let (layer, [q, k, normed, _]) = (&self.place.layer(pass), scratch.get(self.slots));
        pass.device.linear(x, pass.rows, &self.k, None, k);
        pass.device.layer_norm(k, pass.rows, self.norm.view(), &self.norm_bias, normed);
        pass.device.index_append(&self.shape, rope, layer, pass.pool, q, normed);
    }

    /// Appends the index keys of the layer's input `x`, and selects with the queries of the normalized `bottleneck`.
    pub(super) fn select(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        rope: usize,
        (x, bottleneck): (&D::Buffer, Slot),
        scratch: &mut Buffers<D>,
        selection: &mut D::Buffer,
    ) {
        let (_indexer, layer) = (range(c"indexer"), &self.place.layer(pass));
        let (device, rows, pool) = (&mut *pass.device, pass.rows, pass.pool);
        let [q, k, normed, weights] = self.slots;
        let [bottleneck, q, k, normed, weights] = scratch.get([bottleneck, q, k, normed, weights]);
        device.linear(bottleneck, rows, &self.q, None, q);
        device.linear(x, rows, &self.k, None, k);
        // The reference scales the weights by positive constants, which do not change the order of the scores.
        device.linear(x, rows, &self.weights, None, weights);
        device.layer_norm(k, rows, self.norm.view(), &self.norm_bias, normed);
        device.index_append(&self.shape, rope, layer, pool, q, normed);
        device.select_keys(&self.shape, layer, pool, q, Some(weights), selection);
        if let Some(((all, exchange), ranks)) = self.all.zip(ranks) {
            ranks.collectives.all_gather(device, exchange.parts_of(scratch, selection, all), rows);
            device.merge_selections(layer, scratch.get([all])[0], rows, selection);
        }
        pass.hook.keys_selected(device, selection, rows);
    }
}
