//! The activations of per-layer input embeddings.

use crate::buffers::{LayerBuffers, Slot};

/// The input embeddings of all layers, `[rows, layers · width]`, and the projected token embedding.
pub(crate) fn of_model(LayerBuffers { share, scratch, kept, .. }: &mut LayerBuffers<'_>) -> Option<[Slot; 2]> {
    let width = share.config.model_layers() * share.config.extras.token_inputs?.width;
    Some([kept.buffer_f32("per-layer inputs", width), scratch.buffer("projected embedding", width)])
}

/// The input embeddings of all layers, the gate, and the gated input.
pub(crate) fn of_layer(plan: &mut LayerBuffers<'_>, layer: usize) -> Option<[Slot; 3]> {
    let config = &plan.share.config;
    let width = config.extras.token_inputs.filter(|_| layer < config.model_layers())?.width;
    let [inputs, _] = of_model(plan)?;
    Some([inputs, plan.scratch.buffer("input gate", width), plan.scratch.buffer("gated input", width)])
}
