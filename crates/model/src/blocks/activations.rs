//! The activations of all blocks, before any is loaded.

use super::{attention, compressed, feed_forward, latent, per_layer_inputs, recurrent, streams};
use crate::buffers::LayerBuffers;
use crate::config::Mixer;

pub(crate) fn declare(plan: &mut LayerBuffers<'_>) {
    let share = plan.share;
    let config = &plan.share.config;
    for layer in 0..config.layers {
        match config.mixers[layer] {
            Mixer::Attention(kind) => _ = attention::buffers::declare(plan, layer, kind),
            Mixer::Latent(kind) => _ = latent::buffers::declare(plan, layer, kind),
            Mixer::Recurrent(shape) => _ = recurrent::buffers::declare(plan, shape),
            Mixer::Compressed(shape) => _ = compressed::buffers::declare(plan, shape),
        }
        feed_forward::buffers::declare(plan, layer);
        per_layer_inputs::buffers::of_layer(plan, layer);
        streams::buffers::of_connection(plan, layer);
        streams::buffers::of_ngrams(plan, layer);
    }
    per_layer_inputs::buffers::of_model(plan);
    if let Some(streams) = config.extras.streams.filter(|_| share.is_last_stage()) {
        streams::buffers::of_last_reader(plan, streams);
    }
}
