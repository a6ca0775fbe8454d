//! A layer's hashed n-gram embeddings; see [`NgramKernels`](distkv_compute::device::NgramKernels).
//!
//! Tensor-parallel ranks divide the table. Each looks up the rows that it has, and they add their results.

use distkv_compute::device::nvtx::range;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{
    self, Device, DeviceError, LoadedTable, NgramBuffers, NgramState, NgramTable, StateLayer,
};
use distkv_fabric::Memory;
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;

use crate::buffers::{Buffers, Slot};
use crate::config::Ngrams;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::residual::Stream;
use crate::weights::{LayerParam as P, Param};

pub(crate) struct NgramBlock<D: Device> {
    table: LoadedTable,
    state: NgramState,
    keys: D::Matrix,
    value: D::Matrix,
    norms: [NormWeights<D>; 3],
    conv: D::Vector,
    /// The elements of all heads.
    width: usize,
    /// The embeddings in f32 and in the compute dtype, the keys, and the convolution's input.
    slots: [Slot; 4],
}

impl<D: Device> NgramBlock<D> {
    pub fn load(loader: &mut Loader<'_, D>, layer: usize) -> Result<Option<Self>, LoadError> {
        let config = loader.config;
        let at = |param| Param::Layer(layer, param);
        let found = config
            .ngrams(layer)
            .zip(config.ngram_state(layer))
            .zip(super::buffers::of_ngrams(&mut loader.buffers, layer));
        let Some(((ngrams, mut state), slots)) = found else { return Ok(None) };
        state.layer.first_row = loader.groups.state_rows(layer).end - state.rows();
        let NgramState { channels, taps, .. } = state;
        let width = ngrams.width();
        let by_tap =
            |weights: Vec<f32>| (0..taps * channels).map(|i| weights[i % channels * taps + i / channels]).collect();
        let mut norm = |param| loader.norm(at(param), 1.0);
        Ok(Some(Self {
            norms: [norm(P::NgramKeyNorm)?, norm(P::NgramStreamNorm)?, norm(P::NgramConvNorm)?],
            keys: loader.matrix(&[at(P::NgramKeys)])?,
            value: loader.matrix(&[at(P::NgramValue)])?,
            conv: loader.derived(at(P::NgramConv), by_tap)?,
            table: load_table(loader, layer, ngrams)?,
            state,
            width,
            slots,
        }))
    }

    /// Adds the embeddings to the `streams`.
    pub fn run(
        &self,
        device: &mut D,
        (pool, groups): (&KvPool, LocalGroups),
        streams: &mut Stream<'_, D>,
        scratch: &mut Buffers<D>,
    ) {
        let _ngrams = range(c"n-grams");
        let blocks = groups.state_blocks().expect("a hybrid model has a state");
        let state = &NgramState { layer: StateLayer { blocks, ..self.state.layer }, ..self.state };
        let [sum, embedded, keys, gated] = scratch.get(self.slots);
        let rows = streams.rows;
        device.ngrams().embed_ngrams(&self.table, state, pool, sum);
        if let Some(ranks) = &mut streams.ranks {
            ranks.collectives.all_reduce(device, sum, rows, Some(self.width));
        }
        device.copy(sum, rows, embedded);
        device.linear(embedded, rows, &self.keys, None, keys);
        device.linear(embedded, rows, &self.value, None, streams.normed);
        let buffers =
            NgramBuffers { keys: &*keys, value: &*streams.normed, streams: &mut *streams.residual, gated: &mut *gated };
        device.ngrams().gate_ngrams(rows, self.norms.each_ref().map(NormWeights::view), buffers);
        device.ngrams().convolve_ngrams(&self.conv, state, pool, gated, streams.residual);
    }
}

/// Copies the rank's shards into host memory, as they are stored.
fn load_table<D: Device>(loader: &mut Loader<'_, D>, layer: usize, ngrams: &Ngrams) -> Result<LoadedTable, LoadError> {
    let shards = loader.share.shards(loader.share.layers.start + layer);
    let rows = ngrams.rows_of(shards.clone());
    let dim = ngrams.dim;
    let mut table = None::<NgramTable>;
    let allocate = |dtype: DType, scale| {
        let bytes = rows.len() * dim * dtype.block_bytes();
        let memory = Memory::new(bytes.max(1))
            .map_err(|error| DeviceError::OutOfMemory(format!("{bytes} bytes of host memory for n-grams: {error}")))?;
        Ok::<_, DeviceError>(NgramTable { hash: ngrams.hash.clone(), rows: rows.clone(), dim, dtype, scale, memory })
    };
    for shard in shards {
        loader.load(&[Param::Layer(layer, P::NgramShard(shard as u32))], |_, parts| {
            let dtype = parts[0].dtype;
            let scale = one_scale(&parts[0])?;
            let table = match &mut table {
                Some(table) => table,
                None => table.insert(allocate(dtype, scale)?),
            };
            if (table.dtype, table.scale) != (dtype, scale) {
                return Err(DeviceError::Unsupported("the shards of the n-gram table differ in type or scale".into()));
            }
            let offset = (shard * ngrams.shard_rows - rows.start) * dim * dtype.block_bytes();
            table.memory.write(offset, parts[0].bytes).map_err(|error| DeviceError::System(error.to_string()))
        })?;
    }
    let failed = |source| LoadError::Device { param: Param::Layer(layer, P::NgramShard(0)), source };
    let table = table.map_or_else(|| allocate(DType::Bf16, 1.0), Ok).map_err(failed)?;
    loader.device.find_ngrams()?.load_table(table).map_err(failed)
}

fn one_scale(shard: &RawTensor<'_>) -> device::Result<f32> {
    match shard.scales.map(|scales| scales.values) {
        None => Ok(1.0),
        Some(&[scale]) => Ok(scale),
        Some(_) => Err(DeviceError::Unsupported("an FP8 n-gram table with more than one scale".into())),
    }
}
