//! Index keys that stand for groups of tokens, on the CPU; see [`distkv_kv::index`].
#![allow(unsafe_code)]

use std::ops::Range;

use distkv_kv::index::IndexLayer;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;
use distkv_kv::step::NOT_STORED;

use super::index::{key_at, store_key};
use super::kv_view::upcast;
use super::simd::{Kernel, Simd};
use super::step::Step;
use super::{Buffer, Vector, reference};
use crate::device::{IndexShape, Pooling, selected_positions};

/// See [`append_pooled`](crate::device::SparseKernels::append_pooled).
pub(super) struct AppendPooled<'a> {
    pub step: &'a Step,
    pub shape: &'a IndexShape,
    pub how: Pooling<'a, Vector, Buffer>,
    pub layer: &'a IndexLayer,
    pub pool: &'a KvPool,
    pub k: &'a Buffer,
}

impl Kernel for AppendPooled<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let Self { step, shape: shape @ &IndexShape { dim, pooling, interleaved, .. }, how, layer, pool, k } = self;
        assert!(dim.is_multiple_of(16) && k.cols() == dim && shape.fits(layer));
        assert!(shape.has_gates() == matches!(how, Pooling::Gated { .. }));
        let dtype = pool.shape().dtype;
        let mut buffers = [[0.0; IndexShape::MAX_DIM]; 5];
        let [key, sum, factors, top, total] = buffers.each_mut().map(|buffer| &mut buffer[..dim]);
        for (row, slot) in step.groups[layer.group].slots.iter().enumerate() {
            let group = slot.position as usize / pooling;
            let member = slot.position as usize % pooling;
            if slot.block == NOT_STORED || !layer.holds(group) {
                continue;
            }
            let (entry, scale) = key_at(pool, layer, dim, slot.block, layer.keys_before(group));
            let at = |plane: usize| {
                (entry.wrapping_add(plane * layer.plane_bytes), scale.wrapping_byte_add(plane * layer.plane_bytes))
            };
            // SAFETY: `key_at` has checked the block, whose tile has all planes and belongs to this step.
            let store = |plane: usize, values: &mut [f32]| unsafe { store_key::<S>(values, at(plane), dtype) };
            // SAFETY: as above; `values` has `dim` elements, which are whole vectors.
            let load = |plane: usize, values: &mut [f32]| unsafe {
                let (entry, scale) = at(plane);
                upcast::<S>(entry, dim, dtype, entry, values.as_mut_ptr(), S::LANES);
                let scale = if dtype == KvDtype::Fp8 { scale.read() } else { 1.0 };
                values.iter_mut().for_each(|x| *x *= scale);
            };
            match how {
                Pooling::Mean { rope, .. } if member == 0 => {
                    let rotation = step.rotation(rope, row);
                    factors.fill(0.0);
                    for (pair, factors) in
                        factors.as_chunks_mut::<2>().0.iter_mut().take(rotation.cos.len()).enumerate()
                    {
                        factors.copy_from_slice(&[rotation.cos[pair], rotation.sin[pair]]);
                    }
                    store(pooling, factors);
                }
                Pooling::Gated { gates, .. } if member + 1 < pooling => {
                    factors.copy_from_slice(gates.row(row));
                    store(pooling + member, factors);
                }
                _ => {}
            }
            sum.copy_from_slice(k.row(row));
            if member + 1 < pooling {
                if !matches!(how, Pooling::Compressed) {
                    store(1 + member, sum);
                }
                continue;
            }
            match how {
                Pooling::Compressed => key.copy_from_slice(sum),
                Pooling::Mean { rope, norm } => {
                    for plane in 1..pooling {
                        load(plane, key);
                        sum.iter_mut().zip(&*key).for_each(|(sum, x)| *sum += x);
                    }
                    sum.iter_mut().for_each(|sum| *sum /= pooling as f32);
                    reference::rms_norm(sum, norm.weight.as_slice(), norm.eps, key);
                    load(pooling, factors);
                    let pairs = step.rotation(rope, row).cos.len();
                    let (cos, sin) = sum[..2 * pairs].split_at_mut(pairs);
                    (0..pairs).for_each(|pair| (cos[pair], sin[pair]) = (factors[2 * pair], factors[2 * pair + 1]));
                    reference::rotate(&mut key[..2 * pairs], cos, sin, interleaved);
                }
                // The softmax is computed online, beginning with this row.
                Pooling::Gated { gates, bias } => {
                    let bias = |member: usize, i: usize| bias.as_slice()[member * dim + i];
                    (0..dim).for_each(|i| (top[i], total[i]) = (gates.row(row)[i] + bias(member, i), 1.0));
                    for earlier in 0..member {
                        load(1 + earlier, key);
                        load(pooling + earlier, factors);
                        for i in 0..dim {
                            let gate = factors[i] + bias(earlier, i);
                            let new_top = top[i].max(gate);
                            let kept = (top[i] - new_top).exp();
                            let weight = (gate - new_top).exp();
                            sum[i] = sum[i] * kept + weight * key[i];
                            total[i] = total[i] * kept + weight;
                            top[i] = new_top;
                        }
                    }
                    (0..dim).for_each(|i| key[i] = sum[i] / total[i]);
                }
            }
            store(0, key);
        }
    }
}

/// Fills one row of a selection of tokens from a selection of `groups` of `pooling` tokens, and the `rest`.
pub(super) fn expand(groups: &[f32], pooling: usize, rest: Range<usize>, row: &mut [f32]) {
    let members = |(group, score): (u32, &f32)| {
        (group as usize * pooling..(group as usize + 1) * pooling).zip(std::iter::repeat(*score))
    };
    let rest = rest.map(|position| (position, 0.0));
    row.fill(0.0);
    let (scores, positions) = row.split_at_mut(row.len() / 2);
    for (index, (position, score)) in selected_positions(groups).zip(groups).flat_map(members).chain(rest).enumerate() {
        scores[index] = score;
        positions[index] = (position + 1) as f32;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_attends_to_its_groups_and_to_the_tokens_after_the_last_complete_one() {
        let tokens = |groups: [f32; 4], rest| {
            let mut row = [f32::NAN; 2 * 8];
            expand(&groups, 3, rest, &mut row);
            Vec::from_iter(selected_positions(&row))
        };
        assert_eq!(tokens([0.0; 4], 0..2), [0, 1]);
        assert_eq!(tokens([0.0, 0.0, 1.0, 0.0], 3..3), [0, 1, 2]);
        assert_eq!(tokens([0.5, 0.25, 1.0, 3.0], 12..14), [0, 1, 2, 6, 7, 8, 12, 13]);
    }
}
