//! The activations of compressed attention.

use distkv_compute::device::CompressorShape;

use crate::buffers::{BufferPlan, LayerBuffers, Slot};
use crate::config::Compressed;

pub(crate) struct Slots {
    /// The queries' bottleneck before and after its norm, the queries, the key, and the selection.
    pub inputs: [Slot; 5],
    /// The output and its log-sum-exp.
    pub partial: [Slot; 2],
    /// One group's output, its bottleneck, and the bottlenecks of all groups.
    pub outputs: [Slot; 3],
    /// The values and gates, and the entries.
    pub compressor: Option<[Slot; 2]>,
    /// For the indexer: its compressor's two buffers, then its queries and the heads' weights.
    pub index: Option<[[Slot; 2]; 2]>,
}

pub(crate) fn declare(LayerBuffers { share, scratch, kept, .. }: &mut LayerBuffers<'_>, shape: Compressed) -> Slots {
    let heads = share.config.attention;
    let Compressed { query_rank, output_groups, output_rank, .. } = shape;
    let selection_width = share.config.index_shape().expect("every stage has an indexer").selection_width();
    Slots {
        inputs: [
            scratch.buffer_f32("query latent", query_rank),
            scratch.buffer("query latent", query_rank),
            scratch.buffer("queries", heads.q_width()),
            scratch.buffer("key", heads.head_dim),
            scratch.buffer_f32("selection", selection_width),
        ],
        partial: [kept.buffer("attention", heads.q_width()), kept.buffer_f32("lse", heads.heads)],
        outputs: [
            kept.buffer("output of a group", heads.q_width() / output_groups),
            kept.buffer("bottleneck of a group", output_rank),
            kept.buffer("bottlenecks", output_groups * output_rank),
        ],
        compressor: shape.compressor(heads.head_dim).map(|shape| of_compressor(scratch, shape)),
        index: shape.indexer().zip(shape.index_compressor()).map(|(index, compressor)| {
            let queries = scratch.buffer("index queries", index.heads * index.dim);
            [of_compressor(scratch, compressor), [queries, scratch.buffer_f32("index weights", index.heads)]]
        }),
    }
}

fn of_compressor(scratch: &mut BufferPlan, shape: CompressorShape) -> [Slot; 2] {
    [scratch.buffer_f32("values and gates", 2 * shape.width()), scratch.buffer("entries", shape.dim)]
}
