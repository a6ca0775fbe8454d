//! Attention with keys and values per head: MHA and GQA, over the whole context, a window, or selected tokens.

pub(super) mod buffers;
mod pooled_indexer;
pub(super) mod tensors;

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{AttentionShape, Device, HeadNorms, KvLayer, LayerAttention, Window};

use self::pooled_indexer::PooledIndexer;
use crate::blocks::divided::RankMerge;
use crate::blocks::mixer::MixerPass;
use crate::buffers::{Buffers, Slot};
use crate::config::AttentionKind;
use crate::hook::LayerHook;
use crate::linear::Linear;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::owned::OwnedTensor;
use crate::share::StageRanks;
use crate::weights::{LayerParam as P, Param};

pub struct Attention<D: Device> {
    heads: AttentionShape,
    /// Layout of the fused QKV row. A KV-sharing layer has no KV heads.
    row: AttentionShape,
    window: Option<Window>,
    /// See [`Bidirectional`](crate::config::Bidirectional).
    is_bidirectional: bool,
    rope: usize,
    kv: KvLayer,
    pooled: Option<usize>,
    qkv: Linear<D>,
    qkv_bias: Option<D::Vector>,
    q_norm: Option<NormWeights<D>>,
    k_norm: Option<NormWeights<D>>,
    /// The two norms each span all heads.
    norm_spans_heads: bool,
    /// If other ranks have some of those heads: the number of ranks, and the buffer for the mean squares.
    mean_squares: Option<(usize, Slot)>,
    v_norm: Option<D::Vector>,
    /// Attention sinks: per head, the score of an extra key whose value is zero.
    sinks: Option<D::Vector>,
    /// A sigmoid gate on the output, and its buffer.
    gate: Option<(Linear<D>, Slot)>,
    indexer: Option<PooledIndexer<D>>,
    qkv_slot: Slot,
    /// The output and its log-sum-exp.
    partial: [Slot; 2],
    /// Set if ranks divide the tokens.
    merge: Option<RankMerge>,
}

impl<D: Device> Attention<D> {
    pub(crate) fn load(
        loader: &mut Loader<'_, D>,
        layer: usize,
        kind: AttentionKind,
        rope: usize,
    ) -> Result<Self, LoadError> {
        let config = loader.config;
        let at = |param| Param::Layer(layer, param);
        let LayerAttention { heads, window, .. } = config.layer_attention(layer);
        let has_kv = layer < config.kv_layers();
        let (row, parts) = if has_kv { (heads, 3) } else { (AttentionShape { kv_heads: 0, ..heads }, 1) };
        let projections = &[P::Q, P::K, P::V].map(at)[..parts];
        let (qkv, gate) = match kind.gated {
            true => load_gated(loader, projections, &heads).map(|(qkv, gate)| (qkv, Some(gate)))?,
            false => (loader.linear(projections)?, None),
        };
        let ones = OwnedTensor::vector(&vec![1.0; heads.head_dim]);
        let norm = |loader: &mut Loader<'_, D>, param| match kind.weightless_norm {
            true => loader.weightless_norm(at(param), heads.head_dim).map(Some),
            false => loader.optional_norm(at(param)),
        };
        let v_norm = (has_kv && config.extras.normed_values).then(|| loader.device.load_vector(&[ones.view()]));
        let slots = buffers::declare(&mut loader.buffers, layer, kind);
        Ok(Self {
            heads,
            row,
            window,
            is_bidirectional: config.is_bidirectional(layer),
            rope,
            kv: loader.groups.kv(layer),
            pooled: loader.groups.pooled_index(layer),
            qkv,
            qkv_bias: loader.optional(&[P::QBias, P::KBias, P::VBias].map(at)[..parts])?,
            q_norm: norm(loader, P::QNorm)?,
            k_norm: norm(loader, P::KNorm)?,
            norm_spans_heads: kind.norm_spans_heads,
            mean_squares: slots.mean_squares.map(|slot| (loader.share.tensor_ranks(), slot)),
            v_norm: v_norm.transpose()?,
            sinks: loader.optional(&[at(P::Sinks)])?,
            gate: gate.zip(slots.gate),
            indexer: kind
                .index
                .zip(slots.index)
                .map(|(shape, slots)| PooledIndexer::load(loader, layer, shape, slots))
                .transpose()?,
            qkv_slot: slots.qkv,
            partial: slots.partial,
            merge: slots.merge,
        })
    }

    /// True if only the QKV projection reads the layer's input.
    pub(crate) fn has_one_reader(&self) -> bool {
        self.gate.is_none() && self.indexer.is_none()
    }

    fn norms(&self) -> Option<HeadNorms<'_, D::Vector>> {
        let q = self.q_norm.as_ref().filter(|_| !self.norm_spans_heads)?;
        Some(HeadNorms {
            q: &q.weight,
            k: &self.k_norm.as_ref().unwrap_or(q).weight,
            v: self.v_norm.as_ref(),
            eps: q.eps,
        })
    }

    /// Ranks have equally many heads, even where they replicate some, so the mean square is the mean of theirs.
    fn normalize_all_heads(
        &self,
        device: &mut D,
        ranks: Option<&mut StageRanks<'_, D>>,
        rows: usize,
        scratch: &mut Buffers<D>,
    ) {
        let Some((q, k)) = self.q_norm.as_ref().zip(self.k_norm.as_ref()) else { return };
        let norms = [q.view(), k.view()];
        let Some(((count, slot), ranks)) = self.mean_squares.zip(ranks) else {
            return device.qk_norm(&self.row, rows, norms, None, scratch.get([self.qkv_slot])[0]);
        };
        let [qkv, mean_squares] = scratch.get([self.qkv_slot, slot]);
        device.qk_mean_squares(&self.row, qkv, rows, (count as f32).recip(), mean_squares);
        ranks.collectives.all_reduce(device, mean_squares, rows, Some(2));
        device.qk_norm(&self.row, rows, norms, Some(mean_squares), qkv);
    }

    pub(crate) fn start(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
        kept: &mut Buffers<D>,
    ) {
        self.qkv.apply(pass.device, x, pass.rows, self.qkv_bias.as_ref(), scratch.get([self.qkv_slot])[0]);
        if let Some((linear, slot)) = &self.gate {
            let [gate] = kept.get([*slot]);
            linear.apply(pass.device, x, pass.rows, None, gate);
        }
        self.indexer.iter().for_each(|indexer| indexer.select(pass, self.rope, x, scratch));
        self.append(pass, ranks, scratch);
        let [qkv] = scratch.get([self.qkv_slot]);
        pass.send(self.pooled, qkv);
        let _attention = range(c"attention");
        let [o, lse] = kept.get(self.partial);
        if let Some(indexer) = &self.indexer {
            let [qkv, selection] = scratch.get([self.qkv_slot, indexer.selection]);
            return pass.device.sparse().attend_selected(&self.heads, self.kv, pass.pool, qkv, selection, o, lse);
        }
        pass.device.attention(&self.heads, self.window, self.kv, pass.pool, qkv, o, lse);
        for span in pass.images.spans.iter().filter(|_| self.is_bidirectional) {
            pass.device.attend_ahead(&self.heads, span.clone(), self.kv, pass.pool, qkv, o, lse);
        }
    }

    pub(crate) fn store(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        x: &D::Buffer,
        [scratch, kept]: [&mut Buffers<D>; 2],
    ) {
        self.qkv.apply(pass.device, x, pass.rows, self.qkv_bias.as_ref(), scratch.get([self.qkv_slot])[0]);
        self.indexer.iter().for_each(|indexer| indexer.store(pass, self.rope, x, scratch));
        self.append(pass, ranks, scratch);
        if pass.device.appends_in_attention() {
            let [qkv] = scratch.get([self.qkv_slot]);
            let [o, lse] = kept.get(self.partial);
            pass.device.attention(&self.heads, self.window, self.kv, pass.pool, qkv, o, lse);
        }
    }

    /// Normalizes and rotates the projected heads, and puts K and V into the pool.
    fn append(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        scratch: &mut Buffers<D>,
    ) {
        if self.norm_spans_heads {
            self.normalize_all_heads(pass.device, ranks, pass.rows, scratch);
        }
        let [qkv] = scratch.get([self.qkv_slot]);
        if self.indexer.is_some() {
            return pass.device.sparse().append_by_token(&self.row, self.rope, self.norms(), self.kv, pass.pool, qkv);
        }
        // A KV-sharing layer appends nothing.
        let appended = if self.row.kv_heads > 0 { self.kv } else { KvLayer::full(0) };
        pass.device.rope_append(&self.row, self.rope, self.norms(), appended, pass.pool, qkv);
    }

    /// The layer's index among the pooled ones, and the buffers of its queries and of its partial.
    pub(crate) fn exchanged(&self) -> (Option<usize>, Slot, [Slot; 2]) {
        (self.pooled, self.qkv_slot, self.partial)
    }

    pub(crate) fn finish(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        ranks: Option<&mut StageRanks<'_, D>>,
        kept: &mut Buffers<D>,
    ) -> Slot {
        let [o, lse] = kept.get(self.partial);
        pass.merge(self.pooled, o, lse);
        if let Some(sinks) = self.sinks.as_ref().filter(|_| self.merge.is_none()) {
            pass.device.apply_sinks(pass.rows, sinks, lse, o);
        }
        if let Some((_, slot)) = &self.gate {
            let [gate, o] = kept.get([*slot, self.partial[0]]);
            pass.device.sigmoid_gate(gate, pass.rows, o);
        }
        let Some((merge, ranks)) = self.merge.as_ref().zip(ranks) else { return self.partial[0] };
        merge.run((pass.device, ranks), pass.rows, self.partial, self.sinks.as_ref(), kept)
    }
}

/// Loads the QKV projection and the output gate. In the first of `projections`, each head's query rows are followed by
/// its gate rows.
fn load_gated<D: Device>(
    loader: &mut Loader<'_, D>,
    projections: &[Param],
    heads: &AttentionShape,
) -> Result<(Linear<D>, Linear<D>), LoadError> {
    let [query_rows, gate_rows] = [0, 1].map(|half| {
        let rows = |head: usize| (2 * head + half) * heads.head_dim..(2 * head + half + 1) * heads.head_dim;
        (0..heads.heads).map(rows).collect::<Vec<_>>()
    });
    let (qkv, gate) = loader.load(projections, |device, parts| {
        let [q, gate] = [&query_rows, &gate_rows].map(|rows| OwnedTensor::gather(&parts[0], rows));
        Ok((device.load_matrix(&[&[q.view()], &parts[1..]].concat())?, device.load_matrix(&[gate.view()])?))
    })?;
    let qkv = Linear { weight: qkv, site: loader.site(projections, Some(query_rows)) };
    Ok((qkv, Linear { weight: gate, site: loader.site(&projections[..1], Some(gate_rows)) }))
}
