//! How a model's KV, recurrent state and index keys are laid out in the pool.

use distkv_compute::device::IndexShape;
use distkv_kv::entries::LocalEntries;
use distkv_kv::groups::LayerGroups;
use distkv_kv::groups::slices::Slice;
use distkv_kv::index::IndexKeys;
use distkv_kv::rblock::{KvDtype, KvShape};

use crate::config::{Mixer, ModelConfig};
use crate::spec::State;

impl ModelConfig {
    /// True if a sequence has a recurrent state.
    pub fn has_state(&self) -> bool {
        self.mixers.iter().any(|mixer| mixer.spec().state(self).is_some())
    }

    /// True if tensor-parallel ranks always divide the tokens of the KV, as they do for latent attention.
    pub fn divides_latents(&self) -> bool {
        self.mixers.iter().any(|mixer| matches!(mixer, Mixer::Latent(_)))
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
        if let Some(State { row_len, .. }) = self.mixers.iter().find_map(|mixer| mixer.spec().state(self)) {
            return self.groups_with_state(row_len).with_index(index);
        }
        let layers: Vec<_> = self.attention_layers().collect();
        match self.extras.keeps_all_kv || index.is_some() {
            true => LayerGroups::single(&layers).with_index(index),
            false => LayerGroups::new(&layers),
        }
    }

    fn groups_with_state(&self, row_len: usize) -> LayerGroups {
        let mut groups = LayerGroups::hybrid(&Vec::from_iter(self.attention_by_layer()), 0, row_len * size_of::<f32>());
        for (layer, mixer) in self.mixers.iter().enumerate() {
            let rows = [mixer.spec().state(self).map(|it| it.rows), self.ngram_state(layer).map(|it| it.rows())];
            groups.extend_state(layer, rows.into_iter().flatten().sum());
        }
        let ratios: Option<Vec<_>> = self.mixers.iter().map(|mixer| Some(mixer.compressed()?.pooled_ratio())).collect();
        match ratios {
            Some(ratios) => groups.with_entries(|layer| ratios[layer].expect("the layer is in group 0")),
            None => groups,
        }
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
