//! The activations of attention with keys and values per head.

use crate::blocks::divided::RankMerge;
use crate::buffers::{LayerBuffers, Slot};
use crate::config::AttentionKind;

pub(crate) struct Slots {
    pub qkv: Slot,
    /// The output and its log-sum-exp.
    pub partial: [Slot; 2],
    /// Set if ranks divide the tokens.
    pub merge: Option<RankMerge>,
    /// Set if a norm spans heads that other ranks have.
    pub mean_squares: Option<Slot>,
    pub gate: Option<Slot>,
    /// The indexer's queries, its key, the selected groups, and the selected tokens.
    pub index: Option<[Slot; 4]>,
}

pub(crate) fn declare(plan: &mut LayerBuffers<'_>, layer: usize, kind: AttentionKind) -> Slots {
    let LayerBuffers { share, scratch, kept, .. } = plan;
    let heads = share.config.layer_attention(layer).heads;
    let qkv_width = if layer < share.config.kv_layers() { heads.qkv_width() } else { heads.q_width() };
    Slots {
        qkv: scratch.buffer("QKV", qkv_width),
        partial: [kept.buffer("attention", heads.q_width()), kept.buffer_f32("lse", heads.heads)],
        merge: RankMerge::new(kept, share.token_part(), heads.heads, heads.head_dim),
        mean_squares: (kind.norm_spans_heads && share.tensor_ranks() > 1)
            .then(|| scratch.buffer_f32("mean squares", 2)),
        gate: kind.gated.then(|| kept.buffer("attention gate", heads.q_width())),
        index: kind.index.map(|shape| {
            [
                scratch.buffer("index queries", shape.heads * shape.dim),
                scratch.buffer("index key", shape.dim),
                scratch.buffer_f32("selected groups", 2 * shape.top_k),
                scratch.buffer_f32("selection", shape.selection_width()),
            ]
        }),
    }
}
