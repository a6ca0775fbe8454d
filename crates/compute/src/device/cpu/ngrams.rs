//! The kernels of [`NgramKernels`] on the CPU.
#![allow(unsafe_code)]

use distkv_kv::pool::KvPool;
use half::{bf16, f16};

use super::buffer::Shared;
use super::rows::{for_each_row, sigmoid};
use super::state::State;
use super::{Buffer, CpuDevice, Vector};
use crate::device::tensor::DType;
use crate::device::{
    LoadedTable, NgramBuffers, NgramHash, NgramKernels, NgramState, NgramTable, Norm, Result, StateLayer,
};
use crate::e4m3;

/// Scores below this size count as this size, as in the reference.
const MIN_SCORE: f32 = 1e-6;

/// Sets `out` to a `row` of the whole table.
fn read_row(table: &NgramTable, row: usize, out: &mut [f32]) {
    if !table.rows.contains(&row) {
        return out.fill(0.0);
    }
    let size = table.dtype.block_bytes();
    let len = table.dim * table.dtype.block_bytes();
    // SAFETY: the table is consistent, so the row is inside its memory, which nothing writes once it is loaded.
    let bytes = unsafe { std::slice::from_raw_parts(table.memory.as_ptr().add((row - table.rows.start) * len), len) };
    for (out, element) in out.iter_mut().zip(bytes.chunks_exact(size)) {
        *out = table.scale
            * match *element {
                [a, b, c, d] => f32::from_le_bytes([a, b, c, d]),
                [a, b] if table.dtype == DType::F16 => f16::from_le_bytes([a, b]).to_f32(),
                [a, b] => bf16::from_le_bytes([a, b]).to_f32(),
                _ => e4m3::to_f32(element[0]),
            };
    }
}

fn inverse_rms(x: &[f32], eps: f32) -> f32 {
    (x.iter().map(|x| x * x).sum::<f32>() / x.len() as f32 + eps).sqrt().recip()
}

impl NgramKernels for CpuDevice {
    fn load_table(&mut self, table: NgramTable) -> Result<LoadedTable> {
        assert!(table.is_consistent(), "the n-gram table has wrong sizes");
        Ok(Box::new(table))
    }

    fn embed_ngrams(&mut self, table: &LoadedTable, state: &NgramState, pool: &KvPool, out: &mut Buffer) {
        let table: &NgramTable = table.downcast_ref().expect("the CPU has loaded the table");
        let input = &self.step.groups[StateLayer::GROUP];
        let tokens = &self.step.tokens;
        let hash = &table.hash;
        let kept = hash.tokens() - 1;
        State::check(input, state.layer, pool, (state.rows(), state.row_len));
        assert!(kept <= state.row_len && out.cols() == hash.head_rows.len() * table.dim, "n-grams: shape mismatch");
        let cols = out.cols();
        for seq in &input.seqs {
            let place = State::new(pool, input, seq, state.row_len, state.layer);
            // SAFETY: no other thread runs, and the row has at least `kept` elements.
            let stored = unsafe { std::slice::from_raw_parts_mut(place.begin_row(0), kept) };
            let mut recent = [hash.boundary; NgramHash::MAX_TOKENS];
            let known = recent.iter_mut().zip(&*stored).take(seq.position as usize);
            known.for_each(|(token, stored)| *token = *stored as u32);
            for row in seq.row as usize..(seq.row + seq.rows) as usize {
                recent.rotate_right(1);
                recent[0] = tokens[row];
                let heads = out.as_mut_slice()[row * cols..][..cols].chunks_exact_mut(table.dim);
                hash.select(recent).zip(heads).for_each(|(row, out)| read_row(table, row, out));
            }
            stored.iter_mut().zip(recent).for_each(|(stored, token)| *stored = token as f32);
        }
    }

    fn gate_ngrams(&mut self, rows: usize, norms: [Norm<'_, Vector>; 3], buffers: NgramBuffers<'_, Buffer>) {
        let NgramBuffers { keys, value, streams, gated } = buffers;
        let [of_keys, of_streams, of_gated] = norms;
        let cols = value.cols();
        let width = streams.cols();
        let are_alike =
            [keys.cols(), gated.cols()] == [width; 2] && norms.map(|it| it.weight.as_slice().len()) == [width; 3];
        assert!(width.is_multiple_of(cols) && are_alike, "n-gram gate: shape mismatch");
        let gated = Shared::new(gated.as_mut_slice());
        for_each_row(&mut self.threads, rows, streams, |row, streams| {
            for (first, stream) in (0..).step_by(cols).zip(streams.chunks_exact_mut(cols)) {
                let weights = |norm: Norm<'_, Vector>, i: usize| norm.weight.as_slice()[first + i];
                let key = &keys.row(row)[first..][..cols];
                let product: f32 =
                    (0..cols).map(|i| key[i] * weights(of_keys, i) * stream[i] * weights(of_streams, i)).sum();
                let score = product * inverse_rms(key, of_keys.eps) * inverse_rms(stream, of_streams.eps);
                let score = score / (cols as f32).sqrt();
                let gate = sigmoid(score.abs().max(MIN_SCORE).sqrt().copysign(score));
                stream.iter_mut().zip(value.row(row)).for_each(|(stream, value)| *stream += gate * value);
                // SAFETY: only this call accesses the row.
                let out = unsafe { gated.range(row * width + first..row * width + first + cols) };
                out.iter_mut().zip(value.row(row)).for_each(|(out, value)| *out = gate * value);
                let factor = inverse_rms(out, of_gated.eps);
                out.iter_mut().enumerate().for_each(|(i, out)| *out *= factor * weights(of_gated, i));
            }
        });
    }

    fn convolve_ngrams(
        &mut self,
        weights: &Vector,
        state: &NgramState,
        pool: &KvPool,
        gated: &Buffer,
        streams: &mut Buffer,
    ) {
        let input = &self.step.groups[StateLayer::GROUP];
        let weights = weights.as_slice();
        let channels = state.channels;
        State::check(input, state.layer, pool, (state.rows(), state.row_len));
        let widths = [gated.cols(), streams.cols(), weights.len() / state.taps];
        assert!(
            widths == [channels; 3] && state.history() <= NgramState::MAX_HISTORY,
            "n-gram convolution: wrong shape"
        );
        let pieces = state.input_rows();
        let streams = Shared::new(streams.as_mut_slice());
        self.threads.run(input.seqs.len() * pieces, (64 / input.slots.len().max(1)).max(1), &|_, range| {
            for (seq, piece) in range.map(|item| (&input.seqs[item / pieces], item % pieces)) {
                let place = State::new(pool, input, seq, state.row_len, state.layer);
                // SAFETY: each work item has its own channels of its own sequence.
                unsafe { convolve(weights, state, (&place, piece), gated, &streams) };
            }
        });
    }
}

/// Convolves one sequence's rows in the channels of one row of its state.
///
/// # Safety
/// No other thread may access these channels of the sequence, in the state or in `streams`.
unsafe fn convolve(
    weights: &[f32],
    state: &NgramState,
    (place, piece): (&State<'_>, usize),
    x: &Buffer,
    streams: &Shared<'_, f32>,
) {
    let first_row = place.seq.row as usize;
    let rows = place.seq.rows as usize;
    let kept = state.history();
    let channels = state.channels;
    let first = piece * state.row_len;
    let len = state.row_len.min(channels - first);
    let mut history = [std::ptr::null_mut(); NgramState::MAX_HISTORY];
    for (age, history) in history[..kept].iter_mut().enumerate() {
        // SAFETY: guaranteed by the caller.
        *history = unsafe { place.begin_row(1 + age * state.input_rows() + piece) };
    }
    // The history, followed by the step's rows.
    let input = |index: usize| match index.checked_sub(kept) {
        // SAFETY: the row has at least `len` elements, and is written only after its last use.
        None => unsafe { std::slice::from_raw_parts(history[index].cast_const(), len) },
        Some(row) => &x.row(first_row + row)[first..first + len],
    };
    for row in 0..rows {
        let at = (first_row + row) * channels + first;
        // SAFETY: guaranteed by the caller.
        for (i, stream) in unsafe { streams.range(at..at + len) }.iter_mut().enumerate() {
            let term = |tap: usize| weights[tap * channels + first + i] * input(row + tap * state.dilation)[i];
            let sum: f32 = (0..state.taps).map(term).sum();
            *stream += sum * sigmoid(sum);
        }
    }
    for (age, to) in history[..kept].iter().enumerate() {
        // SAFETY: the source is a later row of the history or a row of `x`; the caller has exclusive access.
        unsafe { to.copy_from(input(rows + age).as_ptr(), len) };
    }
}
