//! The compressors of compressed attention, and its indexer, which has one of its own.

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{
    Compressor, CompressorShape, Device, EndRotation, IndexShape, Pooling, StateLayer, StateRows,
};

use crate::blocks::latent::indexer::KeyPlace;
use crate::blocks::mixer::MixerPass;
use crate::buffers::{Buffers, Slot};
use crate::hook::LayerHook;
use crate::loader::{LoadError, Loader};
use crate::weights::{LayerParam as P, Param};

/// Where a part of a layer has its rows of the recurrent state.
#[derive(Clone, Copy)]
pub(crate) struct StatePlace {
    pub first_row: usize,
    pub row_len: usize,
}

impl StatePlace {
    pub fn rows<D: Device>(self, pass: &MixerPass<'_, D, impl LayerHook<D>>) -> StateRows {
        let blocks = pass.local_groups.state_blocks().expect("compressed attention has a state");
        StateRows { layer: StateLayer { first_row: self.first_row, blocks }, row_len: self.row_len }
    }
}

/// A [`Compressor`] with the projection of its input.
pub(crate) struct ProjectedCompressor<D: Device> {
    projection: D::Matrix,
    compressor: Compressor<D::Vector>,
    state: StatePlace,
    /// The values and gates, and the entries.
    slots: [Slot; 2],
}

impl<D: Device> ProjectedCompressor<D> {
    pub fn load(
        loader: &mut Loader<'_, D>,
        [values, gates, bias, norm]: [Param; 4],
        shape: CompressorShape,
        state: StatePlace,
        slots: [Slot; 2],
    ) -> Result<Self, LoadError> {
        let bias = loader.derived(bias, |rows| rows)?;
        let norm = loader.vector(&[norm])?;
        Ok(Self {
            slots,
            projection: loader.matrix(&[values, gates])?,
            compressor: Compressor { shape, bias, norm, eps: loader.config.norm_eps },
            state,
        })
    }

    /// Returns the entries that the rows of the layer's input `x` complete.
    pub fn run<'a>(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        rope: usize,
        x: &D::Buffer,
        scratch: &'a mut Buffers<D>,
    ) -> &'a D::Buffer {
        let state = self.state.rows(pass);
        let [projected, entries] = scratch.get(self.slots);
        pass.device.linear(x, pass.rows, &self.projection, None, projected);
        pass.device.compressed().compress(&self.compressor, rope, state, pass.pool, projected, entries);
        entries
    }
}

/// Selects among a layer's entries. Every tensor-parallel rank has all of it.
pub(crate) struct EntryIndexer<D: Device> {
    shape: IndexShape,
    place: KeyPlace,
    keys: ProjectedCompressor<D>,
    q: D::Matrix,
    weights: D::Matrix,
    /// The queries, and the heads' weights.
    slots: [Slot; 2],
}

impl<D: Device> EntryIndexer<D> {
    pub fn load(
        loader: &mut Loader<'_, D>,
        layer: usize,
        (shape, compressor): (IndexShape, CompressorShape),
        state: StatePlace,
        [of_keys, slots]: [[Slot; 2]; 2],
    ) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(layer, param);
        let place = KeyPlace::new(loader, layer);
        loader.device.find_sparse()?.reserve_index(loader.rows, &shape)?;
        let params = [P::IndexK, P::IndexCompressorGates, P::IndexGateBias, P::IndexNorm];
        Ok(Self {
            shape,
            place,
            slots,
            keys: ProjectedCompressor::load(loader, params.map(at), compressor, state, of_keys)?,
            q: loader.matrix(&[at(P::IndexQ)])?,
            weights: loader.matrix(&[at(P::IndexWeights)])?,
        })
    }

    /// Appends the index keys of the layer's input `x`, and selects groups with the queries of the normalized `bottleneck`.
    pub fn select(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        rope: usize,
        (x, bottleneck): (&D::Buffer, Slot),
        scratch: &mut Buffers<D>,
        selection: Slot,
    ) {
        let _indexer = range(c"indexer");
        let layer = &self.place.layer(pass);
        let shape = &self.shape;
        let keys = self.keys.run(pass, rope, x, scratch);
        let device = &mut *pass.device;
        let pool = pass.pool;
        let rows = pass.rows;
        device.sparse().append_pooled(shape, Pooling::Compressed, layer, pool, keys);
        let [bottleneck, q, weights, selection] = scratch.get([bottleneck, self.slots[0], self.slots[1], selection]);
        device.linear(bottleneck, rows, &self.q, None, q);
        // The reference scales the weights by positive constants, which do not change the order of the scores.
        device.linear(x, rows, &self.weights, None, weights);
        device.compressed().rotate_ends(rope, EndRotation::Forward, shape.dim, q);
        device.sparse().select_keys(shape, layer, pool, q, Some(weights), selection);
    }
}
