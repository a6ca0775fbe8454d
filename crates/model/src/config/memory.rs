//! How a model's KV, recurrent state and index keys are laid out in the pool.

use distkv_compute::device::IndexShape;
use distkv_kv::entries::LocalEntries;
use distkv_kv::groups::LayerGroups;
use distkv_kv::groups::slices::Slice;
use distkv_kv::index::IndexKeys;
use distkv_kv::rblock::{KvDtype, KvShape};

use super::{Mixer, ModelConfig};

impl ModelConfig {
    /// True if a sequence has a recurrent state.
    pub fn has_state(&self) -> bool {
        self.mixers.iter().any(|mixer| matches!(mixer, Mixer::Recurrent(_) | Mixer::Compressed(_)))
    }

    /// True if tensor-parallel ranks always divide the tokens of the KV, as they do for latent attention.
    pub fn divides_latents(&self) -> bool {
        self.mixers.iter().any(|mixer| matches!(mixer, Mixer::Latent { .. }))
    }

    /// The tokens per entry, if `layer` has [local entries](LocalEntries).
    pub fn local_ratio(&self, layer: usize) -> Option<usize> {
        self.mixers[layer].compressed()?.local_ratio()
    }

    fn index_keys(&self) -> Option<IndexKeys> {
        let IndexShape { dim, pooling, pooler, .. } = self.index_shape()?;
        let ratios = || (0..self.layers).filter_map(|layer| self.local_ratio(layer));
        let entries = ratios().next().map(|ratio| LocalEntries { layers: ratios().count(), ratio });
        Some(IndexKeys { layers: self.mixers.iter().filter_map(Mixer::indexer).count(), dim, pooling, pooler, entries })
    }

    pub fn layer_groups(&self) -> LayerGroups {
        let index = self.index_keys();
        if self.has_state() {
            return self.groups_with_state().with_index(index);
        }
        let layers: Vec<_> = self.attention_layers().collect();
        match self.extras.keeps_all_kv || index.is_some() {
            true => LayerGroups::single(&layers).with_index(index),
            false => LayerGroups::new(&layers),
        }
    }

    fn groups_with_state(&self) -> LayerGroups {
        let layers: Vec<_> = self.attention_by_layer().collect();
        if let Some(shape) = self.delta_shape() {
            let mut groups = LayerGroups::hybrid(&layers, shape.state_len() * size_of::<f32>(), shape.row_bytes());
            for layer in 0..self.layers {
                self.ngram_state(layer).into_iter().for_each(|state| groups.extend_state(layer, state.rows()));
            }
            return groups;
        }
        let compressed = |layer: usize| self.mixers[layer].compressed().expect("all layers are compressed");
        let mut groups = LayerGroups::hybrid(&layers, 0, self.attention.head_dim * size_of::<f32>());
        (0..self.layers).for_each(|layer| groups.extend_state(layer, compressed(layer).state_rows().iter().sum()));
        groups.with_entries(|layer| compressed(layer).pooled_ratio().expect("the layer is in group 0"))
    }

    /// What a cooperative prefill passes on, in a pool of this shape.
    pub fn slices(&self, shape: &KvShape) -> Vec<Slice> {
        self.layer_groups().slices(
            shape,
            |layer| self.mixers[layer].indexer().is_some(),
            |layer| self.local_ratio(layer).is_some(),
        )
    }

    /// Shape of an rBlock.
    pub fn kv_shape(&self, block_tokens: usize, dtype: KvDtype) -> KvShape {
        self.layer_groups().shape(block_tokens, dtype)
    }

    /// Size of a pool that holds `tokens` tokens in all layers, so that any sequences of that total length fit. A
    /// hybrid model gets capacity for one sequence's state and checkpoint; further states take the place of tokens.
    pub fn kv_bytes(&self, tokens: usize, block_tokens: usize, dtype: KvDtype) -> usize {
        let shape = self.kv_shape(block_tokens, dtype);
        self.layer_groups().local(&shape).scheduled_blocks(shape.blocks_for(tokens), 2) * shape.block_bytes()
    }
}
