//! The kernels of [`ImageKernels`] on the CPU.
#![allow(unsafe_code)]

use std::ops::Range;

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};
use distkv_kv::step::{NOT_STORED, RowSlot, StepImages};

use super::buffer::Shared;
use super::encoder::{activate, layer_norm};
use super::rows::{grain, merge_head};
use super::threads::ThreadPool;
use super::{Buffer, CpuDevice, Vector, reference};
use crate::device::{Activation, AttentionShape, DeviceError, Gelu, ImageKernels, KvLayer, Norm, Result};

/// Independent sums in a reduction, so that the compiler can vectorize it.
const SUMS: usize = 16;

impl ImageKernels for CpuDevice {
    fn place_images(&mut self, images: &StepImages, level: usize, residual: &mut Buffer) {
        let cols = residual.cols();
        let stride = images.levels(cols) * cols;
        for (&row, levels) in images.rows.iter().zip(images.embeddings.chunks_exact(stride)) {
            let to = &mut residual.as_mut_slice()[row as usize * cols..][..cols];
            match level {
                0 => to.copy_from_slice(&levels[..cols]),
                _ => to.iter_mut().zip(&levels[level * cols..]).for_each(|(to, value)| *to += value),
            }
        }
    }

    fn attend_ahead(
        &mut self,
        shape: &AttentionShape,
        span: Range<u32>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let span = span.start as usize..span.end as usize;
        let d = shape.head_dim;
        let isa = self.isa;
        let slots = &self.step.groups[layer.group].slots[span.clone()];
        let stored: Vec<_> = slots.iter().copied().enumerate().filter(|(_, slot)| slot.block != NOT_STORED).collect();
        let group = shape.heads / shape.kv_heads;
        let o_cols = o.cols();
        let lse_cols = lse.cols();
        let o = Shared::new(o.as_mut_slice());
        let lse = Shared::new(lse.as_mut_slice());
        self.threads.run(shape.heads, group.min(2), &|_, heads| {
            let mut scores = Vec::new();
            let mut sum = vec![0.0; d];
            for head in heads {
                let read = |is_value| -> Vec<f32> {
                    let element = |RowSlot { block, offset, .. }, index| {
                        reference::kv_at(
                            pool,
                            shape,
                            layer.index,
                            block,
                            is_value,
                            head / group,
                            offset as usize,
                            index,
                        )
                    };
                    stored.iter().flat_map(|&(_, slot)| (0..d).map(move |index| element(slot, index))).collect()
                };
                let keys = read(false);
                let values = read(true);
                for (index, row) in span.clone().enumerate().take(stored.last().map_or(0, |(last, _)| *last)) {
                    let query = &qkv.row(row)[head * d..][..d];
                    let later = stored.partition_point(|it| it.0 <= index) * d;
                    scores.clear();
                    scores.extend(keys[later..].chunks_exact(d).map(|key| dot(query, key) * shape.scale));
                    let own_lse = weighted_sum(&scores, &values[later..], &mut sum);
                    let o_at = row * o_cols + head * d;
                    let lse_at = row * lse_cols + head;
                    // SAFETY: only this chunk of the parallel loop accesses this head's columns.
                    let (o, lse) = unsafe { (o.range(o_at..o_at + d), lse.range(lse_at..lse_at + 1)) };
                    merge_head(isa, o, &mut lse[0], &sum, own_lse);
                }
            }
        });
    }

    fn layer_norm(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, bias: &Vector, out: &mut Buffer) {
        let isa = self.isa;
        for_each_row(&mut self.threads, rows, out, &|row, out| {
            out.copy_from_slice(x.row(row));
            layer_norm(isa, out, norm, bias);
        });
    }

    fn gelu(&mut self, x: &mut Buffer, rows: usize, kind: Gelu) {
        let isa = self.isa;
        let activation = if kind == Gelu::Exact { Activation::Gelu } else { Activation::GeluTanh };
        for_each_row(&mut self.threads, rows, x, &|_, x| activate(isa, activation, x, None));
    }

    fn clamp(&mut self, x: &Buffer, rows: usize, [min, max]: [f32; 2], first: usize, out: &mut Buffer) {
        for_each_row(&mut self.threads, rows, out, &|row, out| {
            out[first..first + x.cols()].iter_mut().zip(x.row(row)).for_each(|(out, x)| *out = x.max(min).min(max));
        });
    }

    fn tower_pool(&mut self, heads: &AttentionShape, patches: usize) -> Result<KvPool> {
        let shape = KvShape::of_one_layer(heads, KvDtype::F32);
        KvPool::new(shape, shape.blocks_for(patches) as u32)
            .map_err(|error| DeviceError::OutOfMemory(error.to_string()))
    }
}

/// Calls `compute` in parallel with the index and the elements of each of the first `rows` rows of `out`.
pub(super) fn for_each_row(
    threads: &mut ThreadPool,
    rows: usize,
    out: &mut Buffer,
    compute: &(dyn Fn(usize, &mut [f32]) + Sync),
) {
    assert!(rows <= out.rows(), "too many rows");
    let cols = out.cols();
    let target = Shared::new(out.as_mut_slice());
    threads.run(rows, grain(cols), &|_, range| {
        for row in range {
            // SAFETY: only this chunk of the parallel loop accesses the row.
            compute(row, unsafe { target.range(row * cols..(row + 1) * cols) });
        }
    });
}

fn dot(a: &[f32], b: &[f32]) -> f32 {
    let (a, a_rest) = a.as_chunks::<SUMS>();
    let (b, b_rest) = b.as_chunks::<SUMS>();
    let sums = a.iter().zip(b).fold([0.0; SUMS], |sums, (a, b)| std::array::from_fn(|i| sums[i] + a[i] * b[i]));
    sums.iter().sum::<f32>() + a_rest.iter().zip(b_rest).map(|(a, b)| a * b).sum::<f32>()
}

/// Sets `sum` to the rows of `values` weighted by the softmax of `scores`, and returns their log-sum-exp.
fn weighted_sum(scores: &[f32], values: &[f32], sum: &mut [f32]) -> f32 {
    let max = scores.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let lse = max + scores.iter().map(|score| (score - max).exp()).sum::<f32>().ln();
    sum.fill(0.0);
    for (score, value) in scores.iter().zip(values.chunks_exact(sum.len())) {
        let weight = (score - lse).exp();
        sum.iter_mut().zip(value).for_each(|(sum, value)| *sum += weight * value);
    }
    lse
}
