//! The indexer of sparse attention on the CPU; see [`SparseKernels`].
//!
//! A key's score is summed in the same order in every step, so a selection does not depend on the batch or the chunks.
#![allow(unsafe_code)]

use std::ops::Range;

use distkv_kv::index::IndexLayer;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun};
use distkv_kv::step::{NOT_STORED, TokenLists};

use super::attention::Attend;
use super::attention_plan::runs_of;
use super::buffer::{Aligned, Buffer, Shared, Vector};
use super::gemm::micro;
use super::kv_view::upcast;
use super::pooled_index::{AppendPooled, expand};
use super::row_kernels::{Rotation, store_kv};
use super::simd::{Kernel, PANEL, Simd, dispatch};
use super::{CpuDevice, rows};
use crate::device::{
    AttentionShape, AttnSeq, HeadNorms, IndexShape, KvLayer, Pooling, Result, SparseKernels, selected_positions,
};

/// Keys per work item.
const CHUNK: usize = 1024;
/// Keys that are scored at a time.
const GROUP: usize = 8;
/// Rows whose selected keys are listed and attended to at a time.
const ATTENDED_ROWS: usize = 32;
const FP8_MAX: f32 = 448.0;

#[derive(Default)]
pub(super) struct IndexScratch {
    /// The [candidates](candidate) of as many rows as there are threads.
    candidates: Aligned,
    /// The [panels](pack_queries) of those rows.
    panels: Aligned,
    tokens: TokenLists,
}

/// A key as a number that is larger if the key is preferred.
fn candidate(score: f32, position: usize) -> u64 {
    // Adding 0 turns −0 into 0.
    let bits = (score + 0.0).to_bits();
    u64::from(if bits >> 31 == 0 { bits | 1 << 31 } else { !bits }) << 32 | u64::from(!(position as u32))
}

/// Fills one row of a selection with the best of `candidates` whose position is `kept`.
fn select(candidates: &mut [u64], is_kept: impl Fn(usize) -> bool, row: &mut [f32]) {
    let top_k = row.len() / 2;
    let position = |candidate: &u64| !(*candidate as u32) as usize;
    let first = candidates.len().saturating_sub(top_k);
    if first > 0 {
        candidates.select_nth_unstable(first);
    }
    candidates[first..].sort_unstable_by_key(position);
    row.fill(0.0);
    for (index, best) in candidates[first..].iter().filter(|best| is_kept(position(best))).enumerate() {
        let bits = (best >> 32) as u32;
        row[index] = f32::from_bits(if bits >> 31 == 1 { bits & !(1 << 31) } else { !bits });
        row[top_k + index] = (position(best) + 1) as f32;
    }
}

/// The addresses of a key in `block` of the pool, and of its scale.
pub(super) fn key_at(pool: &KvPool, layer: &IndexLayer, dim: usize, block: u32, key: usize) -> (*mut u8, *mut f32) {
    assert!(block < pool.blocks(), "an index block is outside the pool");
    let (_, page, offset) = layer.locate(key / layer.tokens);
    let key_bytes = dim * pool.shape().dtype.size();
    let tile = pool.memory().as_ptr().wrapping_add(pool.offset(page, block) + offset);
    let scales = tile.wrapping_add(layer.tokens * key_bytes).cast::<f32>();
    (tile.wrapping_add(key % layer.tokens * key_bytes), scales.wrapping_add(key % layer.tokens))
}

pub(super) fn sequence_of(seqs: &[AttnSeq], row: usize) -> &AttnSeq {
    &seqs[seqs.partition_point(|seq| seq.row as usize <= row) - 1]
}

/// Arranges each [`PANEL`] heads as `[dim + 1, PANEL]`: their queries, and then their weights. Missing heads are 0.
fn pack_queries(shape: &IndexShape, q: &[f32], weights: Option<&[f32]>, panels: &mut [f32]) {
    panels.fill(0.0);
    for (head, q) in q.chunks_exact(shape.dim).enumerate() {
        let weight = weights.map_or(&1.0, |weights| &weights[head]);
        let column = panels[head / PANEL * (shape.dim + 1) * PANEL + head % PANEL..].iter_mut().step_by(PANEL);
        q.iter().chain([weight]).zip(column).for_each(|(from, to)| *to = *from);
    }
}

impl SparseKernels for CpuDevice {
    fn reserve_index(&mut self, _: usize, shape: &IndexShape) -> Result<()> {
        self.index.tokens.runs.reserve(ATTENDED_ROWS * shape.selected_tokens());
        Ok(())
    }

    fn index_append(
        &mut self,
        shape: &IndexShape,
        rope: usize,
        layer: &IndexLayer,
        pool: &KvPool,
        q: &mut Buffer,
        k: &Buffer,
    ) {
        let step = &self.step;
        let isa = self.isa;
        let width = q.cols();
        let dim = shape.dim;
        assert!(width == shape.heads * dim && k.cols() == dim && dim <= IndexShape::MAX_DIM);
        let q = Shared::new(q.as_mut_slice());
        let dtype = pool.shape().dtype;
        self.threads.run(step.rows(), rows::grain(width), &|_, range| {
            for r in range {
                let slot = step.groups[layer.group].slots[r];
                let mut key = [0.0; IndexShape::MAX_DIM];
                key[..dim].copy_from_slice(k.row(r));
                let position = slot.position as usize;
                let to = (slot.block != NOT_STORED && layer.holds(position))
                    .then(|| key_at(pool, layer, dim, slot.block, layer.keys_before(position)));
                let rotation = Rotation { interleaved: shape.interleaved, ..step.rotation(rope, r) };
                // SAFETY: only this chunk of the parallel loop accesses row `r`. Its slot is inside the pool, and belongs
                // to this step.
                unsafe {
                    let q = q.range(r * width..(r + 1) * width);
                    dispatch(isa, RotateAndStore { rotation, q, key: &mut key[..dim], to, dtype });
                }
            }
        });
    }

    fn append_pooled(
        &mut self,
        shape: &IndexShape,
        pooling: Pooling<'_, Vector, Buffer>,
        layer: &IndexLayer,
        pool: &KvPool,
        k: &Buffer,
    ) {
        // SAFETY: the kernel checks its sizes, and the step owns the slots of its rows.
        unsafe { dispatch(self.isa, AppendPooled { step: &self.step, shape, how: pooling, layer, pool, k }) };
    }

    fn select_keys(
        &mut self,
        shape: &IndexShape,
        layer: &IndexLayer,
        pool: &KvPool,
        q: &Buffer,
        weights: Option<&Buffer>,
        selection: &mut Buffer,
    ) {
        let Self { threads, isa, step, index: scratch, .. } = self;
        let input = &step.groups[layer.group];
        let isa = *isa;
        let batch = threads.threads();
        let keys_of_all_ranks = |row: usize| (input.slots[row].position as usize + 1) / shape.pooling;
        let keys = |row: usize| layer.keys_before(keys_of_all_ranks(row));
        let panel_len = shape.heads.div_ceil(PANEL) * (shape.dim + 1) * PANEL;
        let width = selection.cols();
        let selection = Shared::new(selection.as_mut_slice());
        assert!(width == 2 * shape.top_k && shape.dim.is_multiple_of(16) && shape.dim <= IndexShape::MAX_DIM);
        for first in (0..step.rows()).step_by(batch) {
            let rows = batch.min(step.rows() - first);
            let most = (first..first + rows).map(keys).max().unwrap_or(0);
            for (memory, bytes) in
                [(&mut scratch.candidates, rows * most * 8), (&mut scratch.panels, rows * panel_len * 4)]
            {
                memory.grow(bytes).unwrap_or_else(|error| panic!("cannot allocate the indexer's scratch: {error}"));
            }
            for (r, panels) in scratch.panels.f32s_mut().chunks_exact_mut(panel_len).take(rows).enumerate() {
                pack_queries(shape, q.row(first + r), weights.map(|weights| weights.row(first + r)), panels);
            }
            let panels = scratch.panels.f32s();
            let chunks = most.div_ceil(CHUNK);
            let candidates = Shared::new(bytemuck::cast_slice_mut::<u8, u64>(scratch.candidates.bytes_mut()));
            threads.run(rows * chunks, 1, &|_, range| {
                for (r, start) in range.map(|item| (item / chunks, item % chunks * CHUNK)) {
                    let row = first + r;
                    let end = keys(first + r).clamp(start, start + CHUNK);
                    let keys = start.min(most)..end.min(most);
                    // SAFETY: each work item has its own keys of its own row.
                    let out = unsafe { candidates.range(r * most + keys.start..r * most + keys.end) };
                    if keys_of_all_ranks(row) <= shape.top_k {
                        out.iter_mut().zip(keys).for_each(|(out, key)| *out = candidate(0.0, layer.position_of(key)));
                        continue;
                    }
                    let blocks = runs_of(sequence_of(&input.seqs, row), &input.runs);
                    let panels = &panels[r * panel_len..][..panel_len];
                    let dim = shape.dim;
                    // SAFETY: `dim` was checked above, and the panels were packed for it.
                    unsafe { dispatch(isa, Score { pool, layer, blocks, dim, panels, keys, out }) };
                }
            });
            threads.run(rows, 1, &|_, range| {
                for (r, row) in range.map(|r| (r, first + r)) {
                    // SAFETY: only this chunk of the parallel loop accesses the row, in both arrays.
                    let (from, to) = unsafe {
                        (
                            candidates.range(r * most..r * most + keys(row)),
                            selection.range(row * width..(row + 1) * width),
                        )
                    };
                    select(from, |_| true, to);
                }
            });
        }
    }

    fn merge_selections(&mut self, layer: &IndexLayer, all: &Buffer, rows: usize, selection: &mut Buffer) {
        let width = selection.cols();
        let scratch = &mut self.index.candidates;
        scratch.grow(all.cols() * 4).unwrap_or_else(|error| panic!("cannot allocate the indexer's scratch: {error}"));
        let candidates = bytemuck::cast_slice_mut::<u8, u64>(scratch.bytes_mut());
        for (row, to) in selection.as_mut_slice().chunks_exact_mut(width).take(rows).enumerate() {
            let entries = all.row(row).chunks_exact(width).flat_map(|part| part.iter().zip(selected_positions(part)));
            let fill = |((score, position), to): ((&f32, u32), &mut u64)| *to = candidate(*score, position as usize);
            let count = entries.zip(&mut *candidates).map(fill).count();
            select(&mut candidates[..count], |position| layer.holds(position), to);
        }
    }

    fn expand_selection(&mut self, shape: &IndexShape, layer: &IndexLayer, groups: &Buffer, selection: &mut Buffer) {
        assert!([groups.cols(), selection.cols()] == [2 * shape.top_k, shape.selection_width()], "wrong selections");
        let slots = self.step.slots();
        rows::for_each_row(&mut self.threads, slots.len(), selection, |row, to| {
            let tokens = slots[row].position as usize + 1;
            let rest = tokens / shape.pooling * shape.pooling..tokens;
            expand(groups.row(row), shape.pooling, if layer.holds(tokens / shape.pooling) { rest } else { 0..0 }, to);
        });
    }

    fn append_by_token(
        &mut self,
        shape: &AttentionShape,
        rope: usize,
        norms: Option<HeadNorms<'_, Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Buffer,
    ) {
        rows::rope_append(&mut self.threads, self.isa, &self.step, shape, rope, norms, layer, (pool, true), qkv);
    }

    fn attend_selected(
        &mut self,
        shape: &AttentionShape,
        layer: KvLayer,
        pool: &KvPool,
        q: &Buffer,
        selection: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let Self { threads, step, attention, index: IndexScratch { tokens, .. }, .. } = self;
        let input = &step.groups[layer.group];
        let by_token = pool.by_token().expect("the pool's tokens can be numbered");
        for first in (0..step.rows()).step_by(ATTENDED_ROWS) {
            tokens.clear();
            for row in first..step.rows().min(first + ATTENDED_ROWS) {
                let runs = runs_of(sequence_of(&input.seqs, row), &input.runs);
                tokens.add_row(row as u32, runs, pool.shape().block_tokens, selected_positions(selection.row(row)));
            }
            let o_stride = o.cols();
            let lse_stride = lse.cols();
            let job = Attend {
                shape,
                window: None,
                layer: layer.index,
                pool: &by_token,
                q: q.as_slice(),
                q_stride: q.cols(),
                seqs: &tokens.seqs,
                runs: &tokens.runs,
                decoding: None,
                o: o.as_mut_slice(),
                o_stride,
                lse: lse.as_mut_slice(),
                lse_stride,
            };
            attention.run_sequences(threads, job);
        }
    }
}

struct RotateAndStore<'a> {
    rotation: Rotation<'a>,
    q: &'a mut [f32],
    key: &'a mut [f32],
    /// The key's place in the pool, and its scale's.
    to: Option<(*mut u8, *mut f32)>,
    dtype: KvDtype,
}

impl Kernel for RotateAndStore<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let Self { rotation, q, key, to, dtype } = self;
        let dim = key.len();
        // SAFETY: each rotated slice has `dim` elements; the caller guarantees `to`.
        unsafe {
            for head in q.chunks_exact_mut(dim) {
                rotation.apply::<S>(head.as_mut_ptr(), dim);
            }
            rotation.apply::<S>(key.as_mut_ptr(), dim);
            to.into_iter().for_each(|to| store_key::<S>(key, to, dtype));
        }
    }
}

/// Stores a key, which it may change, and in FP8 its scale.
///
/// # Safety
/// The caller must have exclusive access to both places.
#[inline(always)]
pub(super) unsafe fn store_key<S: Simd>(key: &mut [f32], (to, scale_at): (*mut u8, *mut f32), dtype: KvDtype) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if dtype == KvDtype::Fp8 {
            let scale = key.iter().fold(f32::MIN_POSITIVE * FP8_MAX, |most, x| most.max(x.abs())) / FP8_MAX;
            key.iter_mut().for_each(|x| *x /= scale);
            scale_at.write(scale);
        }
        store_kv::<S>(key.as_ptr(), key.len(), to, dtype);
    }
}

/// Scores some keys for one row.
struct Score<'a> {
    pool: &'a KvPool,
    layer: &'a IndexLayer,
    /// The sequence's index blocks.
    blocks: &'a [KvRun],
    dim: usize,
    panels: &'a [f32],
    keys: Range<usize>,
    /// One for each key.
    out: &'a mut [u64],
}

impl Kernel for Score<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let Self { pool, layer, blocks, dim, panels, keys, out } = self;
        let dtype = pool.shape().dtype;
        let key_bytes = dim * pool.shape().dtype.size();
        let mut wide = [0f32; GROUP * IndexShape::MAX_DIM];
        let mut products = [0f32; GROUP * PANEL];
        let mut first = keys.start;
        // SAFETY: `key_at` checks the block, and the keys of a group lie in one tile. `wide` holds a group, because `dim`
        // is a multiple of the vector width and at most `MAX_DIM`. The panels have `dim + 1` rows.
        unsafe {
            while first < keys.end {
                let count = GROUP.min(keys.end - first).min(layer.tokens - first % layer.tokens);
                let (stored, scales) = key_at(pool, layer, dim, blocks[first / layer.tokens / layer.span].block, first);
                for i in 0..count {
                    let key = stored.add(i * key_bytes);
                    let ahead = key.wrapping_add(GROUP * key_bytes);
                    upcast::<S>(key, dim, dtype, ahead, wide.as_mut_ptr().add(i * dim), S::LANES);
                }
                let mut sums = [S::splat(0.0); GROUP];
                for panel in panels.chunks_exact((dim + 1) * PANEL) {
                    let x = wide.as_ptr();
                    let w = panel.as_ptr();
                    let c = products.as_mut_ptr();
                    if V == 2 {
                        micro::<S, GROUP, V>(x, dim, 1, w, dim, count, c, PANEL, false, None);
                    } else {
                        for i in (0..count).step_by(2) {
                            micro::<S, 2, V>(x.add(i * dim), dim, 1, w, dim, 2, c.add(i * PANEL), PANEL, false, None);
                        }
                    }
                    for i in 0..count {
                        for lane in (0..PANEL).step_by(S::LANES) {
                            let product = S::max(S::splat(0.0), S::load(c.add(i * PANEL + lane)));
                            sums[i] = S::fma(product, S::load(w.add(dim * PANEL + lane)), sums[i]);
                        }
                    }
                }
                for i in 0..count {
                    let score = S::sum(sums[i]) * if dtype == KvDtype::Fp8 { scales.add(i).read() } else { 1.0 };
                    out[first + i - keys.start] = candidate(score, layer.position_of(first + i));
                }
                first += count;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_best_scores_are_selected_and_ties_go_to_earlier_positions(
            scores in prop::collection::vec(prop::sample::select(vec![-2.5f32, -0.0, 0.0, 1e-30, 3.0]), 0..40),
            top_k in 1usize..12,
        ) {
            let mut expected: Vec<u32> = (0..scores.len() as u32).collect();
            expected.sort_by(|&a, &b| scores[b as usize].partial_cmp(&scores[a as usize]).unwrap());
            expected.truncate(top_k);
            expected.sort_unstable();
            let mut candidates: Vec<_> = scores.iter().enumerate().rev().map(|(at, &score)| candidate(score, at)).collect();
            let mut row = vec![f32::NAN; 2 * top_k];
            select(&mut candidates, |_| true, &mut row);
            prop_assert_eq!(selected_positions(&row).collect::<Vec<_>>(), expected.clone());
            prop_assert!(expected.iter().zip(&row).all(|(&at, score)| scores[at as usize] == *score));
        }
    }
}
