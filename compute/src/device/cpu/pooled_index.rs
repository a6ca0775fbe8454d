//! Index keys that stand for groups of tokens, on the CPU; see [`distkv_kv::index`].
#![allow(unsafe_code)]

use distkv_kv::index::IndexLayer;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;
use distkv_kv::step::NOT_STORED;

use super::index::{key_at, store_key};
use super::kv_view::upcast;
use super::simd::{Kernel, Simd};
use super::step::Step;
use super::{Buffer, Vector, reference};
use crate::device::{IndexShape, Norm, selected_positions};

/// See [`append_pooled`](crate::device::SparseKernels::append_pooled).
pub(super) struct AppendPooled<'a> {
    pub step: &'a Step,
    pub shape: &'a IndexShape,
    pub rope: usize,
    pub norm: Norm<'a, Vector>,
    pub layer: &'a IndexLayer,
    pub pool: &'a KvPool,
    pub k: &'a Buffer,
}

impl Kernel for AppendPooled<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let Self { step, shape: &IndexShape { dim, pooling, interleaved, .. }, rope, norm, layer, pool, k } = self;
        assert!(dim.is_multiple_of(16) && k.cols() == dim && layer.tile_bytes == (1 + pooling) * layer.plane_bytes);
        let (dtype, mut buffers) = (pool.shape().dtype, [[0.0; IndexShape::MAX_DIM]; 3]);
        let [key, sum, factors] = buffers.each_mut().map(|buffer| &mut buffer[..dim]);
        for (row, slot) in step.groups[layer.group].slots.iter().enumerate().filter(|(_, it)| it.block != NOT_STORED) {
            let (group, member) = (slot.position as usize / pooling, slot.position as usize % pooling);
            let (rotation, (entry, scale)) = (step.rotation(rope, row), key_at(pool, layer, dim, slot.block, group));
            let pairs = rotation.cos.len();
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
            if member == 0 {
                factors.fill(0.0);
                for (pair, factors) in factors.chunks_exact_mut(2).take(pairs).enumerate() {
                    factors.copy_from_slice(&[rotation.cos[pair], rotation.sin[pair]]);
                }
                store(pooling, factors);
            }
            sum.copy_from_slice(k.row(row));
            if member + 1 < pooling {
                store(1 + member, sum);
                continue;
            }
            for plane in 1..pooling {
                load(plane, key);
                sum.iter_mut().zip(&*key).for_each(|(sum, x)| *sum += x);
            }
            sum.iter_mut().for_each(|sum| *sum /= pooling as f32);
            reference::rms_norm(sum, norm.weight.as_slice(), norm.eps, key);
            load(pooling, factors);
            let (cos, sin) = sum[..2 * pairs].split_at_mut(pairs);
            (0..pairs).for_each(|pair| (cos[pair], sin[pair]) = (factors[2 * pair], factors[2 * pair + 1]));
            reference::rotate(&mut key[..2 * pairs], cos, sin, interleaved);
            store(0, key);
        }
    }
}

/// Fills one row of a selection of tokens from a selection of `groups` of `pooling` tokens, for the row at `position`.
pub(super) fn expand(groups: &[f32], pooling: usize, position: usize, row: &mut [f32]) {
    let members = |(group, score): (u32, &f32)| {
        (group as usize * pooling..(group as usize + 1) * pooling).zip(std::iter::repeat(*score))
    };
    let rest = ((position + 1) / pooling * pooling..=position).map(|position| (position, 0.0));
    row.fill(0.0);
    let (scores, positions) = row.split_at_mut(row.len() / 2);
    for (index, (position, score)) in selected_positions(groups).zip(groups).flat_map(members).chain(rest).enumerate() {
        (scores[index], positions[index]) = (score, (position + 1) as f32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_attends_to_its_groups_and_to_the_tokens_after_the_last_complete_one() {
        let tokens = |groups: [f32; 4], position| {
            let mut row = [f32::NAN; 2 * 8];
            expand(&groups, 3, position, &mut row);
            Vec::from_iter(selected_positions(&row))
        };
        assert_eq!(tokens([0.0; 4], 1), [0, 1]);
        assert_eq!(tokens([0.0, 0.0, 1.0, 0.0], 2), [0, 1, 2]);
        assert_eq!(tokens([0.5, 0.25, 1.0, 3.0], 13), [0, 1, 2, 6, 7, 8, 12, 13]);
    }
}
