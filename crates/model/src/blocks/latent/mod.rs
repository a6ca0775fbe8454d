//! Multi-head latent attention (MLA); see [`LatentShape`].
//!
//! Creditors have no weights, so a step with remote keys uses the absorbed form: its queries are projected into the
//! latent space before they leave, and the merged partials are projected back. In a local step the device chooses,
//! unless attention is sparse: selected keys differ from row to row, so expanding them would not pay.
//!
//! Tensor-parallel ranks divide the latents by tokens. Each attends with all heads to its own, and they merge their
//! partials after the projection to values, which has a quarter of the elements of the latent space. For the
//! same reason they exchange queries, if they divide that projection, before these are absorbed.

pub(super) mod buffers;
pub(super) mod indexer;
pub(super) mod tensors;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::nvtx::range;
use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{Device, KvLayer, Latent, LatentBuffers, LatentOf, LatentShape};

use self::buffers::Slots;
use self::indexer::Indexer;
use crate::blocks::divided::{Exchange, RankMerge};
use crate::blocks::mixer::MixerPass;
use crate::buffers::{Buffers, Slot};
use crate::config::LatentKind;
use crate::hook::LayerHook;
use crate::linear::Linear;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::owned::OwnedTensor;
use crate::share::StageRanks;
use crate::weights::{LayerParam as P, Param};

pub struct LatentAttention<D: Device> {
    rope: usize,
    kv: KvLayer,
    pooled: Option<usize>,
    /// The queries' bottleneck, its norm, and the outputs of both.
    q_down: Option<(Linear<D>, NormWeights<D>, [Slot; 2])>,
    q: Linear<D>,
    /// The slopes and biases by which the queries scale with their position.
    scaling: Option<[D::Vector; 2]>,
    /// `None` if the layer attends to the latents of an earlier one. It then has no RoPE.
    kv_down: Option<Linear<D>>,
    latent: LatentOf<D>,
    /// For sparse attention: the selection, which stays in its buffer for the layers that share it.
    selection: Option<Slot>,
    indexer: Option<Indexer<D>>,
    /// The queries, the latent with the rotated key, and the absorbed queries.
    inputs: [Slot; 3],
    /// The output in the latent space, its log-sum-exp, and the values.
    outputs: [Slot; 3],
    /// Set if `q` has only this rank's heads: its output, from which the queries are gathered.
    own_queries: Option<(Slot, Exchange)>,
    /// Set if there are several ranks.
    merge: Option<RankMerge>,
}

impl<D: Device> LatentAttention<D> {
    pub(crate) fn load(
        loader: &mut Loader<'_, D>,
        layer: usize,
        kind @ LatentKind { shape, sparse, .. }: LatentKind,
        rope: usize,
    ) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(layer, param);
        let heads = shape.heads;
        let eps = loader.config.extras.bottleneck_eps;
        let Slots { q_down, inputs, outputs, own_queries, merge, selection, index } =
            buffers::declare(&mut loader.buffers, layer, kind);
        let q_down = q_down.map(|slots| {
            let norm = NormWeights { weight: loader.vector(&[at(P::QDownNorm)])?, eps };
            Ok::<_, LoadError>((loader.linear(&[at(P::QDown)])?, norm, slots))
        });
        let has_latents = !loader.config.shares_latents(layer);
        let norm = match has_latents {
            true => loader.vector(&[at(P::KvDownNorm)])?,
            false => loader.weightless_norm(at(P::KvDownNorm), shape.rank)?.weight,
        };
        let up: &[Param] = if loader.has(at(P::KvUp)) { &[at(P::KvUp)] } else { &[at(P::KeyUp), at(P::ValueUp)] };
        let latent = loader.load(up, |device, parts| {
            let joined = parts.get(1).map(|values| join_heads(&parts[0], values, &shape));
            let expand = joined.as_ref().map_or(parts[0], OwnedTensor::view);
            let [absorb, project] = split_heads(&expand, &shape);
            let absorb = device.find_latent()?.load_heads(heads, absorb.view())?;
            let project = device.find_latent()?.load_heads(heads, project.view())?;
            Ok(Latent { shape, norm, eps, expand: device.load_matrix(&[expand])?, absorb, project })
        })?;
        let indexer = sparse.zip(index).map(|(sparse, slots)| Indexer::load(loader, layer, sparse.index, slots));
        let indexer = indexer.transpose()?;
        loader.device.find_latent()?.reserve_latent(loader.rows, &latent)?;
        Ok(Self {
            own_queries,
            merge,
            selection,
            indexer,
            inputs,
            outputs,
            rope,
            kv: loader.groups.kv(layer),
            pooled: loader.groups.pooled_index(layer),
            q_down: q_down.transpose()?,
            q: loader.linear(&[at(P::Q)])?,
            scaling: loader.optional_pair([P::QuerySlopes, P::QueryOffsets].map(at))?,
            kv_down: has_latents.then(|| loader.linear(&[at(P::KvDown)])).transpose()?,
            latent,
        })
    }

    /// True if the device cannot choose the form.
    fn is_absorbed(&self, is_local: bool) -> bool {
        !is_local || self.selection.is_some()
    }

    pub(crate) fn start(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        mut ranks: Option<&mut StageRanks<'_, D>>,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
        kept: &mut Buffers<D>,
    ) {
        let rows = pass.rows;
        let pool = pass.pool;
        let projected = self.own_queries.map_or(self.inputs[0], |(own, _)| own);
        let [q, kv] = scratch.get([projected, self.inputs[1]]);
        self.kv_down.iter().for_each(|down| down.apply(pass.device, x, rows, None, kv));
        if let Some((linear, norm, [down, normed])) = &self.q_down {
            let [down, normed, q] = scratch.get([*down, *normed, projected]);
            linear.apply(pass.device, x, rows, None, down);
            pass.device.rms_norm(down, rows, norm.view(), normed);
            self.q.apply(pass.device, normed, rows, None, q);
        } else {
            self.q.apply(pass.device, x, rows, None, q);
        }
        if let Some(((own, exchange), ranks)) = self.own_queries.zip(ranks.as_mut()) {
            ranks.collectives.all_gather(pass.device, exchange.parts(scratch, own, self.inputs[0]), rows);
        }
        if let Some((indexer, selection)) = self.indexer.as_ref().zip(self.selection) {
            let bottleneck = self.q_down.as_ref().map(|(.., [_, normed])| *normed);
            indexer.select(pass, ranks, self.rope, (x, bottleneck), scratch, kept.get([selection])[0]);
        }
        let [q, kv, absorbed] = scratch.get(self.inputs);
        self.scaling.iter().for_each(|[slope, bias]| pass.device.latent().scale_heads(slope, bias, q));
        if self.kv_down.is_some() {
            pass.device.latent().latent_append(&self.latent, self.rope, self.kv, pool, q, kv);
        }
        if self.is_absorbed(pass.is_local) {
            pass.device.latent().absorb_queries(&self.latent, q, rows, absorbed);
        }
        // A local step sends no queries, but may send KV.
        pass.send(self.pooled, absorbed);
        let _attention = range(c"attention");
        let [o, lse, values] = kept.get(self.outputs);
        if let Some(selection) = self.selection {
            let [selection, o, lse] = kept.get([selection, self.outputs[0], self.outputs[1]]);
            pass.device.sparse().attend_selected(
                &self.latent.shape.absorbed(),
                self.kv,
                pool,
                absorbed,
                selection,
                o,
                lse,
            );
        } else if pass.is_local {
            pass.device.latent().latent_attention(
                &self.latent,
                self.kv,
                pool,
                q,
                rows,
                LatentBuffers { absorbed, o, lse, values },
            );
        } else {
            pass.device.attention(&self.latent.shape.absorbed(), None, self.kv, pool, absorbed, o, lse);
        }
    }

    /// The kernels also rotate whatever the buffers of the queries hold.
    pub(crate) fn store(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
    ) {
        let kv_down = self.kv_down.as_ref().expect("a prediction head has its own latents");
        kv_down.apply(pass.device, x, pass.rows, None, scratch.get([self.inputs[1]])[0]);
        self.indexer.iter().for_each(|indexer| indexer.store(pass, self.rope, x, scratch));
        let [q, kv, _] = scratch.get(self.inputs);
        pass.device.latent().latent_append(&self.latent, self.rope, self.kv, pass.pool, q, kv);
    }

    /// The layer's index among the pooled ones, and the buffers of its queries and of its partial.
    pub(crate) fn exchanged(&self) -> (Option<usize>, Slot, [Slot; 2]) {
        (self.pooled, self.inputs[2], [self.outputs[0], self.outputs[1]])
    }

    pub(crate) fn finish(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        kept: &mut Buffers<D>,
    ) -> Slot {
        let [o, lse, values] = kept.get(self.outputs);
        pass.merge(self.pooled, o, lse);
        if self.is_absorbed(pass.is_local) {
            pass.device.latent().project_values(&self.latent, o, pass.rows, values);
        }
        let Some((merge, ranks)) = self.merge.as_ref().zip(ranks) else { return self.outputs[2] };
        merge.run((pass.device, ranks), pass.rows, [self.outputs[2], self.outputs[1]], None, kept)
    }
}

/// Derives [`Latent::expand`] from [`KeyUp`](P::KeyUp) and [`ValueUp`](P::ValueUp).
fn join_heads(keys: &RawTensor<'_>, values: &RawTensor<'_>, shape: &LatentShape) -> OwnedTensor {
    let LatentShape { rank, nope_dim, value_dim, .. } = *shape;
    let mut expand = Vec::new();
    for (keys, values) in dequantize(keys).chunks(rank * nope_dim).zip(dequantize(values).chunks(value_dim * rank)) {
        expand.extend((0..nope_dim).flat_map(|row| keys[row..].iter().step_by(nope_dim)));
        expand.extend_from_slice(values);
    }
    OwnedTensor::dense(keys.dtype, rank, &expand)
}

/// Derives [`Latent::absorb`] and [`Latent::project`] from [`Latent::expand`].
fn split_heads(expand: &RawTensor<'_>, shape: &LatentShape) -> [OwnedTensor; 2] {
    let LatentShape { rank, nope_dim, value_dim, .. } = *shape;
    let mut absorb = Vec::new();
    let mut project = Vec::new();
    for head in dequantize(expand).chunks_exact((nope_dim + value_dim) * rank) {
        let (keys, values) = head.split_at(nope_dim * rank);
        absorb.extend((0..rank).flat_map(|column| keys[column..].iter().step_by(rank)));
        absorb.resize(absorb.len() + shape.padding * nope_dim, 0.0);
        project.extend_from_slice(values);
    }
    [OwnedTensor::dense(expand.dtype, nope_dim, &absorb), OwnedTensor::dense(expand.dtype, rank, &project)]
}
