//! Row-wise operations on the thread pool: RMSNorm, RoPE with KV cache append, SwiGLU, and the merge of partials. Small
//! batches run on the calling thread. The kernels are in `row_kernels`.
#![allow(unsafe_code)]

use std::ops::Range;

use distkv_kv::pool::KvPool;
use distkv_kv::step::{NOT_STORED, RowSlot};

use super::buffer::{Buffer, Shared, Vector};
use super::matmul::SendPtr;
use super::row_kernels::{Blend, Glu, RmsNorm, RopeAppend};
use super::simd::{Isa, dispatch};
use super::step::Step;
use super::threads::ThreadPool;
use crate::device::experts::Gating;
use crate::device::{AttentionShape, HeadNorms, KvLayer, Norm};

/// Minimum elements per chunk of a parallel loop that justify waking a thread.
const MIN_CHUNK: usize = 1 << 14;

/// Rows of `cols` elements that a thread claims at a time.
pub(super) fn grain(cols: usize) -> usize {
    MIN_CHUNK.div_ceil(cols.max(1))
}

/// Calls `update` with the index and the elements of each of the first `rows` rows of `x`.
pub(super) fn for_each_row(
    threads: &mut ThreadPool,
    rows: usize,
    x: &mut Buffer,
    update: impl Fn(usize, &mut [f32]) + Sync,
) {
    let cols = x.cols();
    let target = Shared::new(x.as_mut_slice());
    threads.run(rows, grain(cols), &|_, range| {
        // SAFETY: only this chunk of the parallel loop accesses row `r`.
        range.for_each(|r| update(r, unsafe { target.range(r * cols..(r + 1) * cols) }));
    });
}

/// `out (+)= rms_norm(x)`. If the weight is shorter than a row, each chunk of that length is normalized separately.
pub(super) fn rms_norm(
    threads: &mut ThreadPool,
    isa: Isa,
    x: &Buffer,
    rows: usize,
    norm: Norm<'_, Vector>,
    add: bool,
    out: &mut Buffer,
) {
    let weight = norm.weight.as_slice();
    let eps = norm.eps;
    let cols = weight.len();
    let width = x.cols();
    assert!(out.cols() == width && width.is_multiple_of(cols) && rows <= x.rows() && rows <= out.rows());
    let target = Shared::new(out.as_mut_slice());
    threads.run(rows, grain(width), &|_, range| {
        for r in range {
            // SAFETY: only this chunk of the parallel loop accesses row `r`.
            let out = unsafe { target.range(r * width..(r + 1) * width) };
            for (x, out) in x.row(r).chunks_exact(cols).zip(out.chunks_exact_mut(cols)) {
                let kernel = RmsNorm { x: x.as_ptr(), weight: weight.as_ptr(), cols, eps, add, out: out.as_mut_ptr() };
                // SAFETY: each pointer is valid for `cols` elements.
                unsafe { dispatch(isa, kernel) };
            }
        }
    });
}

pub(super) fn norm_in_place(isa: Isa, x: &mut [f32], norm: Norm<'_, Vector>) {
    let weight = norm.weight.as_slice();
    let cols = x.len();
    let out = x.as_mut_ptr();
    assert!(weight.len() == cols, "norm length differs from its input");
    // SAFETY: each pointer is valid for `cols` elements.
    unsafe { dispatch(isa, RmsNorm { x: out, weight: weight.as_ptr(), cols, eps: norm.eps, add: false, out }) };
}

pub(super) fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + (-x).exp())
}

/// See [`LayerKernels::sigmoid_gate`](crate::device::LayerKernels::sigmoid_gate).
pub(super) fn sigmoid_gate(threads: &mut ThreadPool, gate: &Buffer, rows: usize, x: &mut Buffer) {
    let cols = x.cols();
    assert!(cols.is_multiple_of(gate.cols()) && rows <= gate.rows() && rows <= x.rows());
    let target = Shared::new(x.as_mut_slice());
    threads.run(rows, grain(8 * cols), &|_, range| {
        for r in range {
            // SAFETY: only this chunk of the parallel loop accesses row `r`.
            let row = unsafe { target.range(r * cols..(r + 1) * cols) };
            for (slice, &gate) in row.chunks_exact_mut(cols / gate.cols()).zip(gate.row(r)) {
                let factor = sigmoid(gate);
                slice.iter_mut().for_each(|x| *x *= factor);
            }
        }
    });
}

/// See [`ExpertKernels::weigh_by_best`](crate::device::ExpertKernels::weigh_by_best).
pub(super) fn weigh_by_best(scores: &Buffer, x: &Buffer, rows: usize, out: &mut Buffer) {
    assert!(x.cols() == out.cols() && rows <= out.rows());
    for (r, out) in out.as_mut_slice().chunks_exact_mut(x.cols()).take(rows).enumerate() {
        let weight = sigmoid(scores.row(r).iter().copied().fold(f32::NEG_INFINITY, f32::max));
        out.iter_mut().zip(x.row(r)).for_each(|(out, x)| *out = weight * x);
    }
}

/// See [`LayerKernels::glu`](crate::device::LayerKernels::glu).
pub(super) fn glu(threads: &mut ThreadPool, isa: Isa, gate_up: &Buffer, rows: usize, gating: Gating, out: &mut Buffer) {
    let cols = gate_up.cols() / gating.inputs();
    assert!(out.cols() >= cols && rows <= gate_up.rows() && rows <= out.rows());
    let stride = out.cols();
    let target = Shared::new(out.as_mut_slice());
    threads.run(rows, grain(4 * cols), &|_, range| {
        for r in range {
            let gate = gate_up.row(r);
            let up = &gate_up.row(r)[gate_up.cols() - cols..];
            // SAFETY: only this chunk of the parallel loop accesses row `r`.
            let out = unsafe { target.range(r * stride..r * stride + cols) };
            let kernel = Glu { gate: gate.as_ptr(), up: up.as_ptr(), cols, gating, out: out.as_mut_ptr() };
            // SAFETY: each pointer is valid for `cols` elements.
            unsafe { dispatch(isa, kernel) };
        }
    });
}

/// Like [`glu`] with GELU, but with gate and up in separate buffers; `part` selects the slice of each `up` row.
pub(super) fn gate_by(
    threads: &mut ThreadPool,
    isa: Isa,
    gate: &Buffer,
    rows: usize,
    up: &Buffer,
    part: usize,
    out: &mut Buffer,
) {
    let cols = gate.cols();
    assert!(out.cols() == cols && rows <= gate.rows() && rows <= up.rows() && rows <= out.rows());
    let target = Shared::new(out.as_mut_slice());
    threads.run(rows, grain(4 * cols), &|_, range| {
        for r in range {
            let up = &up.row(r)[part * cols..(part + 1) * cols];
            // SAFETY: only this chunk of the parallel loop accesses row `r`.
            let out = unsafe { target.range(r * cols..(r + 1) * cols) };
            let gate = gate.row(r).as_ptr();
            let up = up.as_ptr();
            let out = out.as_mut_ptr();
            // SAFETY: each pointer is valid for `cols` elements.
            unsafe { dispatch(isa, Glu { gate, up, cols, gating: Gating::Gelu, out }) };
        }
    });
}

/// See [`MixerKernels::qk_mean_squares`](crate::device::MixerKernels::qk_mean_squares).
pub(super) fn qk_mean_squares(shape: &AttentionShape, qkv: &Buffer, rows: usize, factor: f32, out: &mut Buffer) {
    let mean_square = |x: &[f32]| factor * x.iter().map(|x| x * x).sum::<f32>() / x.len() as f32;
    for (r, out) in out.as_mut_slice().as_chunks_mut().0.iter_mut().take(rows).enumerate() {
        let (queries, keys) = qkv.row(r).split_at(shape.q_width());
        *out = [queries, &keys[..shape.kv_width()]].map(mean_square);
    }
}

/// See [`MixerKernels::qk_norm`](crate::device::MixerKernels::qk_norm).
pub(super) fn qk_norm(
    threads: &mut ThreadPool,
    isa: Isa,
    shape: &AttentionShape,
    rows: usize,
    [q, k]: [Norm<'_, Vector>; 2],
    mean_squares: Option<&Buffer>,
    qkv: &mut Buffer,
) {
    let stride = qkv.cols();
    let target = Shared::new(qkv.as_mut_slice());
    threads.run(rows, grain(stride), &|_, range| {
        for r in range {
            // SAFETY: only this chunk of the parallel loop accesses row `r`.
            let (queries, keys) = unsafe { target.range(r * stride..(r + 1) * stride) }.split_at_mut(shape.q_width());
            for (index, (x, norm)) in [(queries, q), (&mut keys[..shape.kv_width()], k)].into_iter().enumerate() {
                match mean_squares.map(|all| (all.row(r)[index] + norm.eps).sqrt().recip()) {
                    Some(factor) => x.iter_mut().zip(norm.weight.as_slice()).for_each(|(x, w)| *x *= factor * w),
                    None => norm_in_place(isa, x, norm),
                }
            }
        }
    });
}

#[allow(clippy::too_many_arguments)]
pub(super) fn rope_append(
    threads: &mut ThreadPool,
    isa: Isa,
    step: &Step,
    shape: &AttentionShape,
    rope: usize,
    norms: Option<HeadNorms<'_, Vector>>,
    layer: KvLayer,
    (pool, is_by_token): (&KvPool, bool),
    qkv: &mut Buffer,
) {
    let d = shape.head_dim;
    let stride = qkv.cols();
    let kv = pool.shape().with_heads(shape.kv_heads, d).expect("the KV pool fits the attention heads of the layer").0;
    assert!(stride >= shape.qkv_width() && step.rows() <= qkv.rows());
    let slots = &step.groups[layer.group].slots;
    let (layer, part) = pool.shape().locate(shape, layer.index).expect("the KV pool has the layer");
    let is_slot = |s: &RowSlot| (s.block < pool.blocks() || s.block == NOT_STORED) && s.offset < kv.block_tokens;
    assert!(slots.iter().all(is_slot), "KV slot is outside the pool");
    let eps = norms.map_or(0.0, |norms| norms.eps);
    let norms = norms.map_or([None; 3], |HeadNorms { q, k, v, .. }| [Some(q), Some(k), v]).map(|weight| {
        let weight = weight.map(Vector::as_slice);
        assert!(weight.is_none_or(|weight| weight.len() == d), "norm length differs from head_dim");
        SendPtr(weight.map_or(std::ptr::null(), <[f32]>::as_ptr))
    });
    let key_bytes = d * kv.dtype.size();
    let (token_bytes, head_stride) =
        if is_by_token { (2 * shape.kv_heads * key_bytes, key_bytes) } else { (key_bytes, kv.head_bytes()) };
    let target = Shared::new(qkv.as_mut_slice());
    threads.run(step.rows(), grain(4 * shape.qkv_width()), &|_, range| {
        for r in range {
            let slot = slots[r];
            // SAFETY: only this chunk of the parallel loop accesses row `r`.
            let row = unsafe { target.range(r * stride..r * stride + shape.qkv_width()) };
            let kernel = RopeAppend {
                qkv: row.as_mut_ptr(),
                heads: shape.heads,
                kv_heads: shape.kv_heads,
                head_dim: d,
                norms: (norms.map(SendPtr::get), eps),
                rotation: step.rotation(rope, r),
                // SAFETY: layer, block and offset were checked above.
                kv: (slot.block != NOT_STORED).then(|| unsafe {
                    pool.memory()
                        .as_ptr()
                        .add(pool.offset(layer, slot.block) + part + slot.offset as usize * token_bytes)
                }),
                head_stride,
                dtype: kv.dtype,
            };
            // SAFETY: as above; the destination KV block belongs to this step.
            unsafe { dispatch(isa, kernel) };
            step.scale_queries(rope, r, &mut row[..shape.q_width()]);
        }
    });
}

#[allow(clippy::too_many_arguments)]
pub(super) fn merge(
    threads: &mut ThreadPool,
    isa: Isa,
    shape: &AttentionShape,
    rows: &[Range<u32>],
    remote_o: &[f32],
    remote_lse: &[f32],
    o: &mut Buffer,
    lse: &mut Buffer,
) {
    let d = shape.head_dim;
    let heads = shape.heads;
    let width = shape.q_width();
    let o_stride = o.cols();
    let lse_stride = lse.cols();
    let total: usize = rows.iter().map(|r| r.len()).sum();
    assert!(remote_o.len() >= total * width && remote_lse.len() >= total * heads);
    assert!(o_stride >= width && lse_stride >= heads);
    let o = Shared::new(o.as_mut_slice());
    let lse = Shared::new(lse.as_mut_slice());
    threads.run(total, grain(2 * width), &|_, range| {
        let mut before = 0;
        for part in rows {
            let start = range.start.clamp(before, before + part.len());
            let end = range.end.clamp(before, before + part.len());
            for i in start..end {
                let row = part.start as usize + i - before;
                for h in 0..heads {
                    // SAFETY: the row ranges do not overlap, and only this chunk accesses row `row`.
                    let (a, a_lse) = unsafe {
                        let a = o.range(row * o_stride + h * d..row * o_stride + (h + 1) * d);
                        (a, &mut lse.range(row * lse_stride + h..row * lse_stride + h + 1)[0])
                    };
                    let b = &remote_o[i * width + h * d..][..d];
                    merge_head(isa, a, a_lse, b, remote_lse[i * heads + h]);
                }
            }
            before += part.len();
        }
    });
}

/// Merges the partial `(b, b_lse)` into `(a, a_lse)`. If one is empty, the result is bitwise the other.
pub(super) fn merge_head(isa: Isa, a: &mut [f32], a_lse: &mut f32, b: &[f32], b_lse: f32) {
    if b_lse == f32::NEG_INFINITY {
        return;
    }
    if *a_lse == f32::NEG_INFINITY {
        a.copy_from_slice(b);
        *a_lse = b_lse;
        return;
    }
    let max = a_lse.max(b_lse);
    let wa = (*a_lse - max).exp();
    let wb = (b_lse - max).exp();
    let sum = wa + wb;
    let kernel = Blend { into: a.as_mut_ptr(), from: b.as_ptr(), len: a.len(), a: wa / sum, b: wb / sum };
    // SAFETY: both slices have `len` elements.
    unsafe { dispatch(isa, kernel) };
    *a_lse = max + sum.ln();
}

/// `out[r] = table[tokens[r]]`. With `first`, the table begins at that token, and tokens outside it get zeros.
pub(super) fn embed(table: &super::Matrix, first: Option<usize>, tokens: &[u32], out: &mut Buffer) {
    let stride = out.cols();
    let cols = table.cols();
    for (row, &token) in out.as_mut_slice().chunks_exact_mut(stride).zip(tokens) {
        match (token as usize).checked_sub(first.unwrap_or(0)).filter(|index| *index < table.outs()) {
            Some(index) => table.read_row(index, &mut row[..cols]),
            None if first.is_some() => row.fill(0.0),
            None => panic!("token {token} is outside a vocabulary of {}", table.outs()),
        }
    }
}
