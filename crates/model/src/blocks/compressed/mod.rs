//! Compressed attention; see [`CompressedKernels`](distkv_compute::device::CompressedKernels).
//!
//! A layer's attention has up to three kinds of partials: over the selected entries in its own pool, over those at
//! creditors, and over its window and its local entries. Keys are also values, so the output is rotated back to the query's
//! position once all are merged.
//!
//! Tensor-parallel ranks divide the heads by whole groups of the output projection. Each has all keys.

pub(super) mod buffers;
mod compressor;
pub(super) mod tensors;

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{AttentionShape, Device, EndRotation, KvLayer, SelectedSlots, WindowAttention};
use distkv_kv::entries::{EntryLayer, LocalEntries};

use self::buffers::Slots;
use self::compressor::{EntryIndexer, ProjectedCompressor, StatePlace};
use crate::blocks::mixer::MixerPass;
use crate::buffers::{Buffers, Slot};
use crate::config::{Compressed, History};
use crate::hook::LayerHook;
use crate::linear::Linear;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::owned::OwnedTensor;
use crate::weights::{LayerParam as P, Param};

/// Where a layer's entries are.
#[derive(Clone, Copy)]
enum EntryPlace {
    /// In group 0, with this many tokens for each. The rest is as in [`EntryLayer::pooled`].
    Pooled { kv: KvLayer, member: usize, ratio: usize },
    /// In the index blocks, with this number among such layers.
    Local(LocalEntries, usize),
}

impl EntryPlace {
    fn of<D: Device>(loader: &Loader<'_, D>, layer: usize, shape: &Compressed) -> Option<Self> {
        if let Some(ratio) = shape.pooled_ratio() {
            return Some(Self::Pooled { kv: loader.groups.kv(layer), member: loader.groups.member(layer), ratio });
        }
        let number = (0..layer).filter_map(|earlier| loader.config.local_ratio(earlier)).count();
        shape.local_ratio().and(loader.groups.index_keys()?.entries).map(|entries| Self::Local(entries, number))
    }

    fn layer<D: Device>(self, pass: &MixerPass<'_, D, impl LayerHook<D>>) -> EntryLayer {
        match self {
            Self::Pooled { kv, member, ratio } => EntryLayer::pooled(pass.pool.shape(), kv.index, member, ratio),
            Self::Local(entries, number) => {
                entries.layer(pass.pool.shape(), number, pass.local_groups.index().expect("there are index blocks"))
            }
        }
    }
}

pub struct CompressedAttention<D: Device> {
    shape: Compressed,
    heads: AttentionShape,
    rope: usize,
    pooled: Option<usize>,
    window: StatePlace,
    entries: Option<EntryPlace>,
    q_down: Linear<D>,
    q_down_norm: NormWeights<D>,
    q: Linear<D>,
    q_norm: NormWeights<D>,
    key: Linear<D>,
    key_norm: NormWeights<D>,
    compressor: Option<ProjectedCompressor<D>>,
    indexer: Option<EntryIndexer<D>>,
    sinks: D::Vector,
    /// For each group of heads, the projection to its bottleneck.
    output_down: Vec<D::Matrix>,
    /// The queries' bottleneck before and after its norm, the queries, the key, and the selection.
    inputs: [Slot; 5],
    /// The output and its log-sum-exp.
    partial: [Slot; 2],
    /// One group's output, its bottleneck, and the bottlenecks of all groups.
    outputs: [Slot; 3],
}

impl<D: Device> CompressedAttention<D> {
    pub(crate) fn load(
        loader: &mut Loader<'_, D>,
        layer: usize,
        shape: Compressed,
        rope: usize,
    ) -> Result<Self, LoadError> {
        loader.device.find_compressed()?;
        let at = |param| Param::Layer(layer, param);
        let heads = loader.config.attention;
        let first_row = loader.groups.state_rows(layer).start;
        let state_rows = shape.state_rows();
        let state = |part: usize| StatePlace {
            first_row: first_row + state_rows[..part].iter().sum::<usize>(),
            row_len: heads.head_dim,
        };
        let params = [P::CompressorValues, P::CompressorGates, P::CompressorBias, P::CompressorNorm].map(at);
        let Slots { inputs, partial, outputs, compressor, index } = buffers::declare(&mut loader.buffers, shape);
        let compressor = shape.compressor(heads.head_dim).zip(compressor);
        let compressor =
            compressor.map(|(it, slots)| ProjectedCompressor::load(loader, params, it, state(1), slots)).transpose()?;
        let indexer = shape.indexer().zip(shape.index_compressor()).zip(index);
        let indexer =
            indexer.map(|(shapes, slots)| EntryIndexer::load(loader, layer, shapes, state(2), slots)).transpose()?;
        let Compressed { output_groups, output_rank, .. } = shape;
        let output_down = loader.load(&[at(P::OutputDown)], |device, parts| {
            let rows = |group: usize| [std::ops::Range { start: group * output_rank, end: (group + 1) * output_rank }];
            let load = |group| device.load_matrix(&[OwnedTensor::gather(&parts[0], &rows(group)).view()]);
            (0..output_groups).map(load).collect()
        })?;
        Ok(Self {
            inputs,
            partial,
            outputs,
            shape,
            heads,
            rope,
            pooled: loader.groups.pooled_index(layer),
            window: state(0),
            entries: EntryPlace::of(loader, layer, &shape),
            q_down: loader.linear(&[at(P::QDown)])?,
            q_down_norm: loader.norm(at(P::QDownNorm), 1.0)?,
            q: loader.linear(&[at(P::Q)])?,
            q_norm: loader.weightless_norm(at(P::QNorm), heads.head_dim)?,
            key: loader.linear(&[at(P::KvDown)])?,
            key_norm: loader.norm(at(P::KvDownNorm), 1.0)?,
            compressor,
            indexer,
            sinks: loader.vector(&[at(P::Sinks)])?,
            output_down,
        })
    }

    /// Computes each row's key, and stores the entries that the rows complete.
    pub(crate) fn store(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
    ) {
        let [key] = scratch.get([self.inputs[3]]);
        self.key.apply(pass.device, x, pass.rows, None, key);
        pass.device.compressed().rotate_ends(
            self.rope,
            EndRotation::Normalized(self.key_norm.view()),
            self.heads.head_dim,
            key,
        );
        let Some(layer) = self.entries.map(|place| place.layer(pass)) else { return };
        let entries = match &self.compressor {
            Some(compressor) => compressor.run(pass, self.rope, x, scratch),
            None => scratch.get([self.inputs[3]])[0],
        };
        pass.device.compressed().store_entries(&layer, pass.pool, entries);
    }

    pub(crate) fn start(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
        kept: &mut Buffers<D>,
    ) {
        let [down, bottleneck, q, ..] = scratch.get(self.inputs);
        let rows = pass.rows;
        let pool = pass.pool;
        self.q_down.apply(pass.device, x, rows, None, down);
        pass.device.rms_norm(down, rows, self.q_down_norm.view(), bottleneck);
        self.q.apply(pass.device, bottleneck, rows, None, q);
        pass.device.compressed().rotate_ends(
            self.rope,
            EndRotation::Normalized(self.q_norm.view()),
            self.heads.head_dim,
            q,
        );
        self.store(pass, x, scratch);
        if let Some(indexer) = &self.indexer {
            indexer.select(pass, self.rope, (x, self.inputs[1]), scratch, self.inputs[4]);
        }
        let [.., q, key, selection] = scratch.get(self.inputs);
        let [o, lse] = kept.get(self.partial);
        let _attention = range(c"attention");
        let keeps_tokens = self.shape.history == History::Tokens;
        if let Some(EntryPlace::Pooled { kv, member, ratio }) = self.entries {
            let slots = match keeps_tokens {
                true => SelectedSlots::Recent(self.shape.window),
                false => SelectedSlots::Entries { ratio, member },
            };
            pass.device.compressed().select_slots(slots, selection);
            pass.hook.keys_selected(pass.device, selection, rows);
            pass.send(self.pooled, q);
            pass.device.sparse().attend_selected(&self.heads, kv, pool, q, selection, o, lse);
        }
        if !keeps_tokens {
            let attention = WindowAttention {
                heads: self.heads,
                tokens: self.shape.window,
                state: self.window.rows(pass),
                entries: self.entries.filter(|it| matches!(it, EntryPlace::Local(..))).map(|it| it.layer(pass)),
                continues: self.pooled.is_some(),
            };
            pass.device.compressed().attend_window(&attention, pool, q, key, o, lse);
        }
    }

    /// The layer's index among the pooled ones, and the buffers of its queries and of its partial.
    pub(crate) fn exchanged(&self) -> (Option<usize>, Slot, [Slot; 2]) {
        (self.pooled, self.inputs[2], self.partial)
    }

    pub(crate) fn finish(&self, pass: &mut MixerPass<'_, D, impl LayerHook<D>>, kept: &mut Buffers<D>) -> Slot {
        let [o, lse] = kept.get(self.partial);
        pass.merge(self.pooled, o, lse);
        let device = &mut *pass.device;
        let rows = pass.rows;
        device.apply_sinks(rows, &self.sinks, lse, o);
        device.compressed().rotate_ends(self.rope, EndRotation::Backward, self.heads.head_dim, o);
        let [o, heads, bottleneck, all] =
            kept.get([self.partial[0], self.outputs[0], self.outputs[1], self.outputs[2]]);
        for (group, projection) in self.output_down.iter().enumerate() {
            device.copy_slice(o, rows, group * self.heads.q_width() / self.shape.output_groups, heads);
            device.linear(heads, rows, projection, None, bottleneck);
            device.place_columns(bottleneck, rows, group * self.shape.output_rank, all);
        }
        self.outputs[2]
    }
}
