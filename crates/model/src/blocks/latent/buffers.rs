//! The activations of latent attention.

use distkv_compute::device::IndexShape;

use crate::blocks::divided::{Exchange, RankMerge};
use crate::buffers::{LayerBuffers, Slot};
use crate::config::LatentKind;
use crate::weights::{LayerParam as P, Param};

pub(crate) struct Slots {
    /// The queries' bottleneck, before and after its norm.
    pub q_down: Option<[Slot; 2]>,
    /// The queries, the latent with the rotated key, and the absorbed queries.
    pub inputs: [Slot; 3],
    /// The output in the latent space, its log-sum-exp, and the values.
    pub outputs: [Slot; 3],
    pub own_queries: Option<(Slot, Exchange)>,
    pub merge: Option<RankMerge>,
    pub selection: Option<Slot>,
    pub index: Option<IndexSlots>,
}

pub(crate) struct IndexSlots {
    /// The queries, the key before and after its norm, and the heads' weights.
    pub inputs: [Slot; 4],
    /// With several ranks: the selections of all.
    pub all: Option<(Slot, Exchange)>,
    /// The gates, and the selected groups.
    pub groups: Option<[Slot; 2]>,
    pub normed_input: Option<Slot>,
}

pub(crate) fn declare(
    plan: &mut LayerBuffers<'_>,
    layer: usize,
    LatentKind { shape, query_rank, sparse }: LatentKind,
) -> Slots {
    let index = sparse.filter(|sparse| !sparse.is_shared).map(|sparse| of_indexer(plan, layer, sparse.index));
    let LayerBuffers { share, scratch, kept, .. } = plan;
    let place = share.token_part();
    let heads = shape.heads;
    let absorbed = shape.absorbed();
    let own_width = heads / place.count as usize * shape.qk_dim();
    Slots {
        q_down: query_rank.map(|rank| [scratch.buffer_f32("query latent", rank), scratch.buffer("query latent", rank)]),
        inputs: [
            scratch.buffer("queries", heads * shape.qk_dim()),
            scratch.buffer("latent", shape.rank + shape.rope_dim),
            scratch.buffer("absorbed queries", absorbed.q_width()),
        ],
        outputs: [
            kept.buffer("attention", absorbed.q_width()),
            kept.buffer_f32("lse", heads),
            kept.buffer("values", heads * shape.value_dim),
        ],
        own_queries: share
            .divides_queries()
            .then(|| (scratch.buffer("own queries", own_width), Exchange::new(scratch, place, own_width))),
        merge: RankMerge::new(kept, place, heads, shape.value_dim),
        selection: sparse.map(|sparse| kept.buffer_f32("selection", sparse.index.selection_width())),
        index,
    }
}

fn of_indexer(plan: &mut LayerBuffers<'_>, layer: usize, shape: IndexShape) -> IndexSlots {
    let normalizes_input = plan.has(Param::Layer(layer, P::IndexInputNorm));
    let LayerBuffers { share, scratch, .. } = plan;
    let part = share.token_part();
    let width = 2 * shape.top_k;
    IndexSlots {
        inputs: [
            scratch.buffer("index queries", shape.heads * shape.dim),
            scratch.buffer_f32("index key", shape.dim),
            scratch.buffer("index key", shape.dim),
            scratch.buffer_f32("index weights", shape.heads),
        ],
        all: (part.count > 1).then(|| {
            (scratch.buffer_f32("selections", part.count as usize * width), Exchange::new_f32(scratch, part, width))
        }),
        groups: shape
            .has_gates()
            .then(|| [scratch.buffer("index gates", shape.dim), scratch.buffer_f32("selected groups", width)]),
        normed_input: normalizes_input.then(|| scratch.buffer("index input", share.config.hidden)),
    }
}
