//! The indexer of sparse latent attention, which selects the keys that a layer attends to; see
//! [`SparseKernels`](distkv_compute::device::SparseKernels).
//!
//! Tensor-parallel ranks divide the index keys by tokens, like the latents. Each selects among its own, and the best of
//! all ranks are among those.

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{Device, IndexShape, Norm, Pooling};
use distkv_kv::index::{IndexKeys, IndexLayer};
use distkv_kv::step::TokenPart;

use super::buffers::IndexSlots;
use crate::blocks::divided::Exchange;
use crate::blocks::mixer::MixerPass;
use crate::buffers::{Buffers, Slot};
use crate::hook::LayerHook;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::share::StageRanks;
use crate::weights::{LayerParam as P, Param};

/// The epsilon of the LayerNorms.
const NORM_EPS: f32 = 1e-6;

/// Where an indexer's keys are.
pub(crate) struct KeyPlace {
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

/// What an indexer has if its keys stand for groups of tokens. It then has no RoPE.
struct Groups<D: Device> {
    gates: D::Matrix,
    bias: D::Vector,
    /// The gates, and the selected groups.
    slots: [Slot; 2],
}

impl<D: Device> Groups<D> {
    fn load(loader: &mut Loader<'_, D>, layer: usize, slots: [Slot; 2]) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(layer, param);
        Ok(Self {
            slots,
            gates: loader.matrix(&[at(P::IndexGates)])?,
            bias: loader.derived(at(P::IndexGateBias), |rows| rows)?,
        })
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
    groups: Option<Groups<D>>,
    /// Without a query bottleneck: the weights and the bias of the LayerNorm that takes its place, and its output.
    input_norm: Option<([D::Vector; 2], Slot)>,
    /// The slopes and biases by which the queries scale with their position.
    scaling: Option<[D::Vector; 2]>,
}

impl<D: Device> Indexer<D> {
    pub(crate) fn load(
        loader: &mut Loader<'_, D>,
        layer: usize,
        shape: IndexShape,
        slots: IndexSlots,
    ) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(layer, param);
        let place = KeyPlace::new(loader, layer);
        loader.device.find_sparse()?.reserve_index(loader.rows, &shape)?;
        Ok(Self {
            shape,
            place,
            slots: slots.inputs,
            all: slots.all,
            q: loader.matrix(&[at(P::IndexQ)])?,
            k: loader.matrix(&[at(P::IndexK)])?,
            weights: loader.matrix(&[at(P::IndexWeights)])?,
            norm: NormWeights { weight: loader.vector(&[at(P::IndexNorm)])?, eps: NORM_EPS },
            norm_bias: loader.vector(&[at(P::IndexNormBias)])?,
            groups: slots.groups.map(|slots| Groups::load(loader, layer, slots)).transpose()?,
            input_norm: loader
                .optional_pair([P::IndexInputNorm, P::IndexInputNormBias].map(at))?
                .zip(slots.normed_input),
            scaling: loader.optional_pair([P::IndexQuerySlopes, P::IndexQueryOffsets].map(at))?,
        })
    }

    /// Appends the index keys of the layer's input `x`, and selects nothing.
    pub(crate) fn store(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        rope: usize,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
    ) {
        pass.device.linear(x, pass.rows, &self.k, None, scratch.get([self.slots[1]])[0]);
        self.append(pass, rope, x, scratch);
    }

    /// Normalizes and stores the projected keys, and rotates the queries.
    fn append(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        rope: usize,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
    ) {
        let layer = &self.place.layer(pass);
        let [q, k, normed, _] = scratch.get(self.slots);
        pass.device.layer_norm(k, pass.rows, self.norm.view(), &self.norm_bias, normed);
        let Some(Groups { gates: projection, bias, slots }) = &self.groups else {
            return pass.device.sparse().index_append(&self.shape, rope, layer, pass.pool, q, normed);
        };
        let [gates, normed] = scratch.get([slots[0], self.slots[2]]);
        pass.device.linear(x, pass.rows, projection, None, gates);
        pass.device.sparse().append_pooled(&self.shape, Pooling::Gated { gates, bias }, layer, pass.pool, normed);
    }

    /// Appends the index keys of the layer's input `x`, and selects with the queries of the normalized `bottleneck`, if the
    /// layer has one.
    pub(crate) fn select(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        rope: usize,
        (x, bottleneck): (&D::Buffer, Option<Slot>),
        scratch: &mut Buffers<D>,
        selection: &mut D::Buffer,
    ) {
        let _indexer = range(c"indexer");
        let layer = &self.place.layer(pass);
        let rows = pass.rows;
        let [q, k, _, weights] = self.slots;
        let input = bottleneck.unwrap_or_else(|| {
            let ([weight, bias], slot) = self.input_norm.as_ref().expect("a norm takes the place of the bottleneck");
            pass.device.layer_norm(x, rows, Norm { weight, eps: NORM_EPS }, bias, scratch.get([*slot])[0]);
            *slot
        });
        let [input, queries, k, head_weights] = scratch.get([input, q, k, weights]);
        pass.device.linear(input, rows, &self.q, None, queries);
        self.scaling.iter().for_each(|[slope, bias]| pass.device.latent().scale_heads(slope, bias, queries));
        pass.device.linear(x, rows, &self.k, None, k);
        // The reference scales the weights by positive constants, which do not change the order of the scores.
        pass.device.linear(x, rows, &self.weights, None, head_weights);
        self.append(pass, rope, x, scratch);
        let device = &mut *pass.device;
        let pool = pass.pool;
        if let Some(Groups { slots: [_, groups], .. }) = self.groups {
            let [q, weights, selected] = scratch.get([q, weights, groups]);
            device.sparse().select_keys(&self.shape, layer, pool, q, Some(weights), selected);
            if let Some(((all, exchange), ranks)) = self.all.zip(ranks) {
                ranks.collectives.all_gather(device, exchange.parts(scratch, groups, all), rows);
                let [all, selected] = scratch.get([all, groups]);
                device.sparse().merge_selections(layer, all, rows, selected);
            }
            device.sparse().expand_selection(&self.shape, layer, scratch.get([groups])[0], selection);
        } else {
            let [q, weights] = scratch.get([q, weights]);
            device.sparse().select_keys(&self.shape, layer, pool, q, Some(weights), selection);
            if let Some(((all, exchange), ranks)) = self.all.zip(ranks) {
                ranks.collectives.all_gather(device, exchange.parts_of(scratch, selection, all), rows);
                device.sparse().merge_selections(layer, scratch.get([all])[0], rows, selection);
            }
        }
        pass.hook.keys_selected(device, selection, rows);
    }
}
