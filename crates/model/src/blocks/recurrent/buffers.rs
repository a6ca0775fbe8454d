//! The activations of the recurrent mixers.

use distkv_compute::device::{DeltaShape, UpdateRule};

use crate::buffers::{LayerBuffers, Slot};

pub(crate) struct Slots {
    /// The outputs of both input projections, and of the convolution.
    pub inputs: [Slot; 3],
    /// With a decay by channel: the bottleneck and the output of the projections to `a` and to `z`.
    pub by_channel: Option<[[Slot; 2]; 2]>,
    pub out: Slot,
}

pub(crate) fn declare(LayerBuffers { scratch, kept, .. }: &mut LayerBuffers<'_>, shape: DeltaShape) -> Slots {
    Slots {
        inputs: [
            scratch.buffer("QKVZ", shape.inputs()),
            scratch.buffer_f32("delta gates", shape.gates()),
            scratch.buffer("convolved", shape.channels()),
        ],
        by_channel: (shape.rule == UpdateRule::DeltaByChannel).then(|| {
            let outputs =
                [scratch.buffer_f32("decays", shape.decays()), scratch.buffer("output gate", shape.value_width())];
            outputs.map(|out| [scratch.buffer("delta bottleneck", shape.key_dim), out])
        }),
        out: kept.buffer("attention", shape.value_width()),
    }
}
