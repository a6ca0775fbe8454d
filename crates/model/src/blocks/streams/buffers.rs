//! The activations of several residual streams, and of n-gram embeddings.

use distkv_compute::device::stream_weights;

use crate::buffers::{LayerBuffers, Slot};
use crate::config::{Mixing, Streams};

/// The buffers of each kind of [`StreamReader`](super::StreamReader).
#[derive(Clone, Copy)]
pub(crate) enum ReaderSlots {
    Gated([Slot; 3]),
    Summed(Slot),
    /// With the normalized streams first.
    Weighed([Slot; 3]),
}

fn normalized(plan: &mut LayerBuffers<'_>) -> Slot {
    plan.scratch.buffer("normalized streams", plan.share.config.stream_width())
}

fn of_reader(plan: &mut LayerBuffers<'_>, streams: Streams) -> ReaderSlots {
    let config = &plan.share.config;
    match streams.mixing {
        Mixing::Gated { rank } => ReaderSlots::Gated([
            normalized(plan),
            plan.scratch.buffer("stream bottleneck", rank),
            plan.scratch.buffer("stream gates", config.stream_width()),
        ]),
        Mixing::Balanced { .. } => ReaderSlots::Summed(plan.scratch.buffer_f32("sum of streams", config.hidden)),
    }
}

/// For an LM head.
pub(crate) fn of_last_reader(plan: &mut LayerBuffers<'_>, streams: Streams) -> ReaderSlots {
    match (of_reader(plan, streams), streams.mixing) {
        (ReaderSlots::Summed(sum), Mixing::Balanced { weighs_last: true, .. }) => ReaderSlots::Weighed([
            normalized(plan),
            sum,
            plan.scratch.buffer_f32("last weights", stream_weights(streams.count)),
        ]),
        (slots, _) => slots,
    }
}

/// A block's reader, the normalized streams, and the gates or weights of its output. `None` if the layer has one stream.
pub(crate) fn of_connection(plan: &mut LayerBuffers<'_>, layer: usize) -> Option<(ReaderSlots, [Slot; 2])> {
    let streams = plan.share.config.streams_at(layer)?;
    let width =
        if matches!(streams.mixing, Mixing::Gated { .. }) { streams.count } else { stream_weights(streams.count) };
    Some((of_reader(plan, streams), [normalized(plan), plan.kept.buffer_f32("stream weights", width)]))
}

/// The embeddings in f32 and in the compute dtype, the keys, and the convolution's input.
pub(crate) fn of_ngrams(LayerBuffers { share, scratch, .. }: &mut LayerBuffers<'_>, layer: usize) -> Option<[Slot; 4]> {
    let width = share.config.ngrams(layer)?.width();
    let channels = share.config.ngram_state(layer)?.channels;
    Some([
        scratch.buffer_f32("n-grams", width),
        scratch.buffer("n-grams", width),
        scratch.buffer("normalized streams", channels),
        scratch.buffer("stream gates", channels),
    ])
}
