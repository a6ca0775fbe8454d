//! The kernels of [`CompressedKernels`] on the CPU.
//!
//! Sums run over tokens in the order of their positions, so no result depends on the batch or the chunks.
#![allow(unsafe_code)]

use std::ops::Range;

use distkv_kv::entries::EntryLayer;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun};
use distkv_kv::step::NOT_STORED;

use super::attention_plan::runs_of;
use super::buffer::Shared;
use super::index::sequence_of;
use super::kv_view::upcast;
use super::row_kernels::store_kv;
use super::rows::{for_each_row, merge_head, norm_in_place};
use super::simd::{Isa, Kernel, Simd, dispatch};
use super::state::State;
use super::{Buffer, CpuDevice, Vector};
use crate::device::{
    AttnSeq, CompressedKernels, Compressor, CompressorShape, EndRotation, MAX_COMPRESSED_DIM, Norm, SelectedSlots,
    StateLayer, StateRows, WindowAttention,
};

/// Heads per work item of attention.
const HEADS: usize = 8;

/// Rotates the last pairs of `head` by angles with these cosines and sines.
fn rotate_end(head: &mut [f32], angles: impl ExactSizeIterator<Item = (f32, f32)>) {
    let first = head.len() - 2 * angles.len();
    for ([x, y], (cos, sin)) in head[first..].as_chunks_mut().0.iter_mut().zip(angles) {
        (*x, *y) = (*x * cos - *y * sin, *x * sin + *y * cos);
    }
}

/// The address of the entry that the token at `position` completes in `block`.
fn entry_at(pool: &KvPool, layer: &EntryLayer, block: u32, position: usize) -> *mut u8 {
    let shape = pool.shape();
    let slot = layer.slot(position);
    let block_tokens = shape.block_tokens as usize;
    assert!(block < pool.blocks() && slot / block_tokens < shape.layers as usize, "an entry is outside the pool");
    let offset = pool.offset(slot / block_tokens, block) + slot % block_tokens * (shape.layer_bytes() / block_tokens);
    pool.memory().as_ptr().wrapping_add(offset)
}

fn check_entry_size(pool: &KvPool, dim: usize) {
    let fills_slot = dim == 2 * (pool.shape().kv_heads * pool.shape().head_dim) as usize;
    assert!(fills_slot && dim.is_multiple_of(16) && dim <= MAX_COMPRESSED_DIM, "entries do not fit the pool");
}

/// An incomplete entry: the rows that [`CompressorShape::ENTRY_ROWS`] describes.
struct Sums<'a>([&'a mut [f32]; CompressorShape::ENTRY_ROWS]);

impl Sums<'_> {
    fn clear(&mut self) {
        let [top, total, sum] = &mut self.0;
        top.fill(f32::NEG_INFINITY);
        total.fill(0.0);
        sum.fill(0.0);
    }

    /// The softmax is computed online.
    fn add(&mut self, values: &[f32], gates: &[f32], bias: &[f32]) {
        let [top, total, sum] = &mut self.0;
        for i in 0..sum.len() {
            let gate = gates[i] + bias[i];
            let new_top = top[i].max(gate);
            let kept = (top[i] - new_top).exp();
            let weight = (gate - new_top).exp();
            top[i] = new_top;
            total[i] = total[i] * kept + weight;
            sum[i] = sum[i] * kept + weight * values[i];
        }
    }

    /// Leaves the rows empty for a later entry.
    fn take_mean(&mut self, out: &mut [f32]) {
        let [_, total, sum] = &self.0;
        out.iter_mut().zip(sum.iter().zip(total.iter())).for_each(|(out, (sum, total))| *out = sum / total);
        self.clear();
    }
}

impl CompressedKernels for CpuDevice {
    fn rotate_ends(&mut self, rope: usize, how: EndRotation<'_, Vector>, dim: usize, x: &mut Buffer) {
        let step = &self.step;
        let isa = self.isa;
        let sign = if matches!(how, EndRotation::Backward) { -1.0 } else { 1.0 };
        assert!(x.cols().is_multiple_of(dim), "rotating heads: shape mismatch");
        for_each_row(&mut self.threads, step.rows(), x, |row, heads| {
            let rotation = step.rotation(rope, row);
            for head in heads.chunks_exact_mut(dim) {
                if let EndRotation::Normalized(norm) = how {
                    norm_in_place(isa, head, norm);
                }
                rotate_end(head, rotation.cos.iter().zip(rotation.sin).map(|(cos, sin)| (*cos, sign * sin)));
            }
        });
    }

    fn compress(
        &mut self,
        compressor: &Compressor<Vector>,
        rope: usize,
        state: StateRows,
        pool: &KvPool,
        x: &Buffer,
        entries: &mut Buffer,
    ) {
        let shape @ CompressorShape { dim, ratio, groups } = compressor.shape;
        let bias = compressor.bias.as_slice();
        let input = &self.step.groups[StateLayer::GROUP];
        let rope = self.step.rope(rope);
        let isa = self.isa;
        let width = shape.width();
        State::check(input, state.layer, pool, (shape.state_rows(), state.row_len));
        assert!(dim <= state.row_len && [x.cols(), entries.cols()] == [2 * width, dim], "compressing: shape mismatch");
        let entries = Shared::new(entries.as_mut_slice());
        self.threads.run(input.seqs.len(), 1, &|_, range| {
            for seq in &input.seqs[range] {
                let place = State::new(pool, input, seq, state.row_len, state.layer);
                // SAFETY: only this work item accesses the sequence's state.
                (0..shape.state_rows()).for_each(|row| _ = unsafe { place.begin_row(row) });
                // SAFETY: as above; the rows are distinct, and only one result is in use at a time.
                let sums = |entry: usize| unsafe {
                    let row = |part| place.row(entry % groups * CompressorShape::ENTRY_ROWS + part);
                    Sums(std::array::from_fn(|part| std::slice::from_raw_parts_mut(row(part), dim)))
                };
                for (row, position) in (seq.row as usize..).zip(seq.position as usize..).take(seq.rows as usize) {
                    let entry = position / ratio;
                    let member = position % ratio;
                    let (values, gates) = x.row(row).split_at(width);
                    for (part, first) in (0..groups).map(|part| (part, part * dim)) {
                        let mut sums = sums(entry + groups - 1 - part);
                        if position == 0 {
                            sums.clear();
                        }
                        sums.add(&values[first..], &gates[first..], &bias[member * width + first..]);
                    }
                    // SAFETY: the row belongs to this work item's sequence.
                    let out = unsafe { entries.range(row * dim..(row + 1) * dim) };
                    if member + 1 < ratio {
                        out.fill(0.0);
                        continue;
                    }
                    sums(entry).take_mean(out);
                    norm_in_place(isa, out, Norm { weight: &compressor.norm, eps: compressor.eps });
                    let angles = rope.inv_freq.iter().map(|frequency| ((entry * ratio) as f32 * frequency).sin_cos());
                    rotate_end(out, angles.map(|(sin, cos)| (cos * rope.magnitude, sin * rope.magnitude)));
                }
            }
        });
    }

    fn store_entries(&mut self, layer: &EntryLayer, pool: &KvPool, entries: &Buffer) {
        check_entry_size(pool, entries.cols());
        for (row, slot) in self.step.groups[layer.group].slots.iter().enumerate() {
            if slot.block != NOT_STORED && layer.completes(slot.position as usize) {
                let to = entry_at(pool, layer, slot.block, slot.position as usize);
                // SAFETY: the slot is inside the pool, is as large as the entry, and belongs to this step.
                unsafe { dispatch(self.isa, Store { entry: entries.row(row), to, dtype: pool.shape().dtype }) };
            }
        }
    }

    fn select_slots(&mut self, selected: SelectedSlots, selection: &mut Buffer) {
        let slots = self.step.slots();
        for_each_row(&mut self.threads, slots.len(), selection, |row, selection| {
            let (scores, positions) = selection.split_at_mut(selection.len() / 2);
            match selected {
                SelectedSlots::Entries { ratio, member } => {
                    for position in positions.iter_mut().filter(|position| **position > 0.0) {
                        *position = ((*position as usize - 1) * ratio + member + 1) as f32;
                    }
                }
                SelectedSlots::Recent(tokens) => {
                    assert!(tokens <= positions.len(), "the selection is shorter than the window");
                    let end = slots[row].position as usize + 1;
                    scores.fill(0.0);
                    positions.fill(0.0);
                    positions
                        .iter_mut()
                        .zip(end.saturating_sub(tokens)..end)
                        .for_each(|(to, at)| *to = (at + 1) as f32);
                }
            }
        });
    }

    fn attend_window(
        &mut self,
        attention: &WindowAttention,
        pool: &KvPool,
        q: &Buffer,
        keys: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let Self { threads, step, isa, .. } = self;
        let &WindowAttention { heads: shape, tokens, state, .. } = attention;
        let input = &step.groups[StateLayer::GROUP];
        let heads = shape.heads;
        let dim = shape.head_dim;
        State::check(input, state.layer, pool, (tokens, state.row_len));
        check_entry_size(pool, dim);
        let widths = [q.cols(), o.cols(), lse.cols(), keys.cols(), state.row_len];
        assert!(widths == [heads * dim, heads * dim, heads, dim, dim], "window attention: shape mismatch");
        let window_of = |seq| State::new(pool, input, seq, dim, state.layer);
        for window in input.seqs.iter().map(window_of) {
            // SAFETY: no other thread runs.
            (0..tokens).for_each(|row| _ = unsafe { window.begin_row(row) });
        }
        let o = Shared::new(o.as_mut_slice());
        let lse = Shared::new(lse.as_mut_slice());
        let parts = heads.div_ceil(HEADS);
        threads.run(step.rows() * parts, 1, &|_, range| {
            for (row, part) in range.map(|item| (item / parts, item % parts)) {
                let Range { start, end } = row * heads + part * HEADS..row * heads + heads.min((part + 1) * HEADS);
                let blocks = attention.entries.map_or(&[][..], |layer| {
                    let input = &step.groups[layer.group];
                    runs_of(sequence_of(&input.seqs, row), &input.runs)
                });
                let window = window_of(sequence_of(&input.seqs, row));
                let q = &q.as_slice()[start * dim..end * dim];
                // SAFETY: each work item has its own heads of its own row, and nothing writes to the pool. All sizes
                // were checked.
                unsafe {
                    let o = o.range(start * dim..end * dim);
                    let lse = lse.range(start..end);
                    dispatch(*isa, Attend { isa: *isa, attention, pool, window, blocks, keys, row, q, o, lse });
                }
            }
        });
        for window in input.seqs.iter().map(window_of) {
            let AttnSeq { row, rows, position, .. } = *window.seq;
            for index in rows.saturating_sub(tokens as u32)..rows {
                let key = keys.row((row + index) as usize).as_ptr();
                // SAFETY: no other thread runs, and a row of the state has `dim` elements.
                unsafe { window.row((position + index) as usize % tokens).copy_from(key, dim) };
            }
        }
    }
}

struct Store<'a> {
    entry: &'a [f32],
    to: *mut u8,
    dtype: KvDtype,
}

impl Kernel for Store<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        // SAFETY: guaranteed by the caller.
        unsafe { store_kv::<S>(self.entry.as_ptr(), self.entry.len(), self.to, self.dtype) };
    }
}

/// Some heads of one row attend to its window and its local entries.
struct Attend<'a> {
    isa: Isa,
    attention: &'a WindowAttention,
    pool: &'a KvPool,
    window: State<'a>,
    /// The sequence's index blocks.
    blocks: &'a [KvRun],
    /// The keys of the whole step.
    keys: &'a Buffer,
    row: usize,
    q: &'a [f32],
    o: &'a mut [f32],
    lse: &'a mut [f32],
}

impl Attend<'_> {
    /// Merges the partial of one `key`, which is the key itself and its score, into each head's.
    ///
    /// # Safety
    /// As for [`Simd`]; the key must consist of whole vectors.
    #[inline(always)]
    unsafe fn add<S: Simd>(&mut self, key: &[f32]) {
        let outputs = self.o.chunks_exact_mut(key.len()).zip(&mut *self.lse);
        for (q, (o, lse)) in self.q.chunks_exact(key.len()).zip(outputs) {
            // SAFETY: guaranteed by the caller.
            let product = unsafe {
                let mut sums = S::splat(0.0);
                for i in (0..key.len()).step_by(S::LANES) {
                    sums = S::fma(S::load(q.as_ptr().add(i)), S::load(key.as_ptr().add(i)), sums);
                }
                S::sum(sums)
            };
            merge_head(self.isa, o, lse, key, product * self.attention.heads.scale);
        }
    }
}

impl Kernel for Attend<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(mut self) {
        let WindowAttention { heads, tokens, entries, continues, .. } = *self.attention;
        let keys = self.keys;
        let first_row = self.window.seq.row as usize;
        let start = self.window.seq.position as usize;
        let end = start + self.row - first_row + 1;
        let mut entry = [0.0; MAX_COMPRESSED_DIM];
        if !continues {
            self.lse.fill(f32::NEG_INFINITY);
        }
        // SAFETY: a row of the state and an entry's slot each have `head_dim` elements, which are whole vectors.
        unsafe {
            for position in end.saturating_sub(tokens)..end {
                self.add::<S>(match position.checked_sub(start) {
                    Some(index) => keys.row(first_row + index),
                    None => std::slice::from_raw_parts(self.window.row(position % tokens), heads.head_dim),
                });
            }
            let Some(layer) = entries else { return };
            for position in (layer.ratio - 1..end).step_by(layer.ratio) {
                let stored = entry_at(self.pool, &layer, self.blocks[position / layer.covered_tokens].block, position);
                upcast::<S>(stored, heads.head_dim, self.pool.shape().dtype, stored, entry.as_mut_ptr(), S::LANES);
                self.add::<S>(&entry[..heads.head_dim]);
            }
        }
    }
}
