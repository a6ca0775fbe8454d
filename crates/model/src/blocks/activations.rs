//! The activations of all blocks, before any is loaded.

use super::{attention, compressed, feed_forward, latent, per_layer_inputs, recurrent, streams};
use crate::buffers::LayerBuffers;
use crate::config::Mixer;
use crate::share::Share;
use crate::weights::WeightSource;

/// What the blocks of `share` take for each row of a step, if the compute dtype has 16 bits. For the last argument, see
/// [`reduces_in_compute_dtype`](distkv_compute::device::LayerKernels::reduces_in_compute_dtype).
pub fn row_bytes(share: &Share, source: &dyn WeightSource, reduces_in_compute_dtype: bool) -> usize {
    let (config, plan) = (&share.config, &mut LayerBuffers::new(share, source, reduces_in_compute_dtype));
    for layer in 0..config.layers {
        match config.mixers[layer] {
            Mixer::Attention(kind) => _ = attention::buffers::declare(plan, layer, kind),
            Mixer::Latent { shape, query_rank, sparse } => {
                _ = latent::buffers::declare(plan, layer, shape, query_rank, sparse)
            }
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
    plan.row_bytes()
}
