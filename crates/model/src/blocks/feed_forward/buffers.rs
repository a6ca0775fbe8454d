//! The activations of the feed-forward block.

use crate::buffers::{LayerBuffers, Slot};
use crate::weights::{LayerParam as P, Param};

/// A shared expert's gate has one output. It is repeated up to this many times, because GEMMs need aligned rows.
const GATE_COPIES: usize = 32;

#[derive(Clone, Copy, Default)]
pub(crate) struct Slots {
    /// The gate and up projections of the dense MLP or the shared expert, and their activation.
    pub dense: Option<[Slot; 2]>,
    /// The shared expert's gate, and the number of its copies.
    pub output_gate: Option<(Slot, usize)>,
    /// The experts' input and output in their latent space.
    pub latent: Option<[Slot; 2]>,
    /// The router's scores, and the experts' weighed input.
    pub weighed: Option<[Slot; 2]>,
    /// The block's output, if ranks reduce it in the compute dtype.
    pub sum: Option<Slot>,
    /// For experts in parallel with a dense MLP: the router's input, the experts' output, and the sum.
    pub parallel: Option<[Slot; 3]>,
}

pub(crate) fn declare(plan: &mut LayerBuffers<'_>, layer: usize) -> Slots {
    let has_gate = plan.has(Param::Layer(layer, P::SharedGate));
    let LayerBuffers { share, scratch, kept, reduces_in_compute_dtype, .. } = plan;
    let config = &share.config;
    let mut slots = Slots::default();
    let hidden = config.hidden;
    if let width @ 1.. = config.dense_ffn(layer) {
        let inputs = if config.extras.ungated.is_some() { 1 } else { 2 };
        let copies = GATE_COPIES.min(1 << width.trailing_zeros());
        slots.dense = Some([scratch.buffer("gate and up", inputs * width), scratch.buffer("activated", width)]);
        slots.output_gate = has_gate.then(|| (scratch.buffer("output gate", copies), copies));
    }
    let Some(mixture) = config.experts(layer) else { return slots };
    if mixture.parallel {
        let input = scratch.buffer("router input", hidden);
        return Slots {
            parallel: Some([input, scratch.buffer_f32("experts", hidden), scratch.buffer_f32("sum", hidden)]),
            ..slots
        };
    }
    Slots {
        latent: mixture
            .latent
            .map(|width| [scratch.buffer("expert latent", width), scratch.buffer_f32("expert latent", width)]),
        weighed: mixture
            .weighs_inputs
            .then(|| [scratch.buffer_f32("router scores", mixture.experts), scratch.buffer("expert input", hidden)]),
        sum: (share.tensor_rank().is_some() && *reduces_in_compute_dtype).then(|| kept.buffer_f32("experts", hidden)),
        ..slots
    }
}
