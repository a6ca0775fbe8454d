//! The parts of a sequence's memory that instances pass on while they compute one prompt together.
//!
//! A forward pass needs each part only from some point on, and stops writing it soon afterwards. The next instance can
//! therefore start its pass long before the previous one has finished.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::LayerGroups;
use crate::index::IndexLayer;
use crate::rblock::KvShape;
use crate::step::TokenPart;

/// A point in a forward pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point(usize);

impl Point {
    pub const START: Self = Self(0);
    pub const END: Self = Self(usize::MAX);

    /// All earlier layers have written their memory, and `layer` has not begun.
    pub const fn before(layer: usize) -> Self {
        Self(2 * layer)
    }

    /// `layer` has appended its KV to group 0, and has yet to attend.
    pub const fn appended(layer: usize) -> Self {
        Self(2 * layer + 1)
    }
}

/// Some bytes of each of a group's blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    /// A recurrent state counts as one group.
    pub group: usize,
    /// A layer of the pool, or `None` for whole blocks.
    pub layer: Option<u32>,
    /// Indices in the group. Only a recurrent state is divided this way.
    pub blocks: Range<usize>,
    /// The earlier tokens' part must be there at this point.
    pub needed_at: Point,
    /// The pass has added its own tokens by this point.
    pub complete_at: Point,
}

impl Slice {
    pub const ALL_BLOCKS: Range<usize> = 0..usize::MAX;
}

/// The slices of an instance whose `ranks` tensor ranks each have `slices`, in `layers` layers of its blocks.
///
/// Only the leader waits for slices and provides them. The ranks meet in an all-reduce in every layer, so the others
/// are never a whole layer ahead or behind. The leader therefore needs a slice one layer earlier, and has it complete
/// only after its layer.
pub fn of_tensor_ranks(slices: &[Slice], ranks: u32, layers: u32) -> Vec<Slice> {
    let of_ranks = |slice: &Slice| {
        let needed_at = Point::before((slice.needed_at.0 / 2).saturating_sub(1));
        let slice = Slice { needed_at, complete_at: Point::before(slice.complete_at.0.div_ceil(2)), ..slice.clone() };
        // A whole block includes the parts of all ranks.
        let parts = if slice.layer.is_some() { ranks } else { 1 };
        (0..parts).map(move |rank| Slice { layer: slice.layer.map(|layer| rank * layers + layer), ..slice.clone() })
    };
    slices.iter().flat_map(of_ranks).collect()
}

impl LayerGroups {
    /// All slices, in the order in which a pass needs them. The predicates tell the layers that write index keys, and those
    /// that write [local entries](crate::entries::LocalEntries).
    pub fn slices(
        &self,
        shape: &KvShape,
        has_indexer: impl Fn(usize) -> bool,
        has_local_entries: impl Fn(usize) -> bool,
    ) -> Vec<Slice> {
        let mut slices = BTreeMap::new();
        let mut written = BTreeSet::new();
        let mut indexers = 0..;
        let mut with_entries = 0..;
        let mut writes = |group, layer, blocks: Range<usize>, (needed_at, complete_at)| {
            let key = (group, layer, blocks.start);
            slices.entry(key).or_insert(Slice { group, layer, blocks, needed_at, complete_at }).complete_at =
                complete_at;
        };
        for (layer, (attention, kv)) in self.layers.iter().enumerate() {
            let whole_layer = (Point::before(layer), Point::before(layer + 1));
            self.state_blocks_of(layer, shape).for_each(|block| writes(1, None, block..block + 1, whole_layer));
            if let (Some(entries), Some(group)) = (self.index.and_then(|keys| keys.entries), self.local(shape).index())
                && has_local_entries(layer)
                && let Some(number) = with_entries.next()
            {
                for pool_layer in entries.layer(shape, number, group).pool_layers(shape) {
                    writes(group.number, Some(pool_layer as u32), Slice::ALL_BLOCKS, whole_layer);
                }
            }
            let Some(attention) = attention else { continue };
            // A layer that shares an earlier layer's KV only reads it.
            let (pool_layer, offset) = shape.locate(&attention.heads, kv.index).expect("the pool holds each layer");
            if written.insert((kv.group, pool_layer, offset, self.member(layer))) {
                let points = if kv.group == 0 { (Point::appended(layer), Point::appended(layer)) } else { whole_layer };
                writes(kv.group, Some(pool_layer as u32), Slice::ALL_BLOCKS, points);
            }
            if let (Some(keys), Some(group)) = (self.index, self.local(shape).index())
                && has_indexer(layer)
                && let Some(indexer) = indexers.next()
            {
                let IndexLayer { group, first_tile, span, page_tiles, .. } =
                    IndexLayer::new(shape, keys, indexer, group, TokenPart::ALL);
                let pool_layers = first_tile / page_tiles..(first_tile + span).div_ceil(page_tiles);
                pool_layers
                    .for_each(|pool_layer| writes(group, Some(pool_layer as u32), Slice::ALL_BLOCKS, whole_layer));
            }
        }
        let mut slices: Vec<Slice> = slices.into_values().collect();
        // The blocks that one recurrent layer is the first to use travel together.
        slices.dedup_by(|next, slice| {
            let is_joined = next.layer.is_none() && slice.layer.is_none() && next.needed_at == slice.needed_at;
            if is_joined {
                slice.blocks.end = next.blocks.end;
                slice.complete_at = next.complete_at;
            }
            is_joined
        });
        slices.sort_by_key(|slice| slice.needed_at);
        slices
    }

    /// The blocks of a state that have rows of `layer`.
    fn state_blocks_of(&self, layer: usize, shape: &KvShape) -> Range<usize> {
        let rows = self.state_rows(layer);
        if rows.is_empty() {
            return 0..0;
        }
        let block_rows = shape.layer_bytes() / self.state_row_bytes * shape.layers as usize;
        rows.start / block_rows..rows.end.div_ceil(block_rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::heads::{AttentionShape, LayerAttention, Window};
    use crate::rblock::KvDtype;

    fn attention(kv: usize, window: Option<u32>) -> LayerAttention {
        LayerAttention {
            heads: AttentionShape { heads: 2, kv_heads: 1, head_dim: 8, scale: 1.0, latent: None },
            window: window.map(Window::Sliding),
            kv,
        }
    }

    fn slices(groups: &LayerGroups) -> Vec<Slice> {
        groups.slices(&groups.shape(4, KvDtype::F32), |_| false, |_| false)
    }

    #[test]
    fn a_state_block_that_two_layers_share_is_complete_after_the_second() {
        // A block holds 8 rows, and each of the two recurrent layers has 12.
        let groups = LayerGroups::hybrid(&[None, Some(attention(1, None)), None], 12 * 32, 32);
        let state = |blocks, needed_at, complete_at| Slice { group: 1, layer: None, blocks, needed_at, complete_at };
        let at = Point::appended(1);
        let full = Slice { group: 0, layer: Some(0), blocks: Slice::ALL_BLOCKS, needed_at: at, complete_at: at };
        let expected =
            [state(0..2, Point::START, Point::before(3)), full, state(2..3, Point::before(2), Point::before(3))];
        assert_eq!(slices(&groups), expected);
    }

    #[test]
    fn a_pool_layer_of_entries_is_complete_after_the_last_layer_that_shares_it() {
        let layers = [0, 1, 2].map(|layer| Some(attention(layer, None)));
        let found = slices(&LayerGroups::hybrid(&layers, 0, 32).with_entries(|_| 2));
        let points = Vec::from_iter(found.iter().map(|slice| [slice.needed_at, slice.complete_at]));
        assert_eq!(points, [[0, 1].map(Point::appended), [2, 2].map(Point::appended)]);
    }

    #[test]
    fn a_leader_waits_for_the_slices_of_all_ranks_before_the_previous_layer() {
        let groups = LayerGroups::new(&[attention(0, None), attention(1, None), attention(2, None)]);
        let all = of_tensor_ranks(&slices(&groups), 2, 3);
        let last: Vec<_> = all[4..].iter().map(|slice| (slice.layer, slice.needed_at, slice.complete_at)).collect();
        assert_eq!(last, [2, 5].map(|layer| (Some(layer), Point::before(1), Point::before(3))));
    }

    #[test]
    fn a_window_is_complete_after_the_layer_that_writes_it() {
        let groups = LayerGroups::new(&[attention(0, Some(8)), attention(1, None), attention(0, Some(8))]);
        let found: Vec<_> =
            slices(&groups).iter().map(|slice| (slice.group, slice.needed_at, slice.complete_at)).collect();
        assert_eq!(found, [(1, Point::START, Point::before(1)), (0, Point::appended(1), Point::appended(1))]);
    }
}
