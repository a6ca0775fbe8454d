//! The kernels of [`NgramKernels`] on a GPU: see `cuda/ngrams.cu`.

#![allow(unsafe_code)]

use distkv_compute::device::tensor::DType;
use distkv_compute::device::{
    LoadedTable, NgramBuffers, NgramHash, NgramKernels, NgramState, NgramTable, Norm, Result, StateRows,
};
use distkv_kv::pool::KvPool;

use super::driver::kernels::Grid;
use super::driver::registered::Registered;
use super::streams::{grid, holds};
use super::{Buffer, CudaDevice, Vector, api};

const _: () = assert!(NgramHash::MAX_TOKENS == api::NGRAM_MAX_TOKENS as usize);
const _: () = assert!(NgramHash::MAX_HEADS == api::NGRAM_MAX_HEADS as usize);

/// A table that the GPU reads at its host address.
struct PinnedTable {
    table: NgramTable,
    _pinned: Registered,
}

/// `values`, followed by zeros.
fn padded<T: Copy + Default, const N: usize>(values: &[T]) -> [T; N] {
    std::array::from_fn(|index| values.get(index).copied().unwrap_or_default())
}

impl NgramKernels for CudaDevice {
    fn load_table(&mut self, table: NgramTable) -> Result<LoadedTable> {
        assert!(table.is_consistent(), "the n-gram table has wrong sizes");
        Ok(Box::new(PinnedTable { _pinned: Registered::exclusively(&self.context, &table.memory)?, table }))
    }

    fn embed_ngrams(&mut self, table: &LoadedTable, state: &NgramState, pool: &KvPool, out: &mut Buffer) {
        let table: &PinnedTable = table.downcast_ref().expect("a GPU has loaded the table");
        let NgramTable { hash, rows: held, dim, dtype, scale, memory } = &table.table;
        let rows = self.padded_rows();
        let heads = hash.head_rows.len();
        assert!(hash.tokens() <= state.row_len && holds(out, rows, heads * dim, true), "n-grams: shape mismatch");
        self.try_launch(|d| {
            let (state, seqs) =
                d.state_lines(StateRows { layer: state.layer, row_len: state.row_len }, state.rows(), pool)?;
            let arguments = api::NgramLookup {
                state,
                tokens: d.metadata.tokens,
                chosen: d.sampled.address(),
                table: memory.as_ptr() as u64,
                out: out.address(),
                first_row: held.start as u64,
                end_row: held.end as u64,
                multipliers: padded(&hash.multipliers),
                head_rows: padded(&hash.head_rows),
                length: hash.tokens() as u32,
                heads: heads as u32,
                dim: *dim as u32,
                boundary: hash.boundary,
                element: match dtype {
                    DType::F32 => api::NGRAM_F32,
                    DType::F16 => api::NGRAM_F16,
                    DType::Bf16 => api::NGRAM_BF16,
                    _ => api::NGRAM_FP8,
                },
                scale: *scale,
            };
            // SAFETY: sizes were checked, and the blocks were checked against the pool when the step was uploaded.
            unsafe {
                d.streams.ngram_lookup.launch_pdl(&d.stream, Grid { threads: 64, ..grid(rows, heads) }, &arguments)?;
                d.streams.ngram_remember.launch_pdl(&d.stream, Grid::new(seqs.div_ceil(32), 32), &arguments)
            }
        });
    }

    fn gate_ngrams(&mut self, rows: usize, norms: [Norm<'_, Vector>; 3], buffers: NgramBuffers<'_, Buffer>) {
        let NgramBuffers { keys, value, streams, gated } = buffers;
        gated.deferred_norm = None;
        let cols = value.cols();
        let count = streams.cols() / value.cols();
        let fits = holds(value, rows, cols, false)
            && holds(streams, rows, count * cols, true)
            && [keys, gated].iter().all(|x| holds(x, rows, count * cols, false))
            && norms.iter().all(|norm| norm.weight.len() == count * cols && norm.eps == norms[0].eps);
        assert!(fits, "n-gram gate: shape or dtype mismatch");
        let [key_norm, stream_norm, gated_norm] = norms.map(|norm| norm.weight.address());
        let arguments = api::NgramGate {
            keys: keys.address(),
            value: value.address(),
            streams: streams.address(),
            gated: gated.address(),
            key_norm,
            stream_norm,
            gated_norm,
            rows: self.counts(),
            cols: cols as u32,
            eps: norms[0].eps,
        };
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { d.streams.ngram_gate.launch_pdl(&d.stream, grid(rows, count), &arguments) });
    }

    fn convolve_ngrams(
        &mut self,
        weights: &Vector,
        state: &NgramState,
        pool: &KvPool,
        gated: &Buffer,
        streams: &mut Buffer,
    ) {
        let rows = self.padded_rows();
        let &NgramState { channels, taps, dilation, .. } = state;
        let fits = holds(gated, rows, channels, false) && holds(streams, rows, channels, true);
        assert!(fits && weights.len() == taps * channels, "n-gram convolution: shape or dtype mismatch");
        self.try_launch(|d| {
            let (state, seqs) =
                d.state_lines(StateRows { layer: state.layer, row_len: state.row_len }, state.rows(), pool)?;
            let arguments = api::NgramConvolve {
                state,
                gated: gated.address(),
                weights: weights.address(),
                streams: streams.address(),
                channels: channels as u32,
                taps: taps as u32,
                dilation: dilation as u32,
                reserved: 0,
            };
            let grid = grid(seqs, channels.div_ceil(api::NGRAM_THREADS as usize));
            // SAFETY: sizes were checked, and the blocks were checked against the pool when the step was uploaded.
            unsafe { d.streams.ngram_convolve.launch_pdl(&d.stream, grid, &arguments) }
        });
    }
}
