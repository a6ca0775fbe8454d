//! The configuration of some of a model's layers.

use std::ops::Range;

use super::ModelConfig;

impl ModelConfig {
    /// The configuration of a model that has only these `layers`.
    pub(crate) fn of_layers(&self, layers: Range<usize>) -> Self {
        let mut config = self.clone();
        config.layers = layers.len();
        config.extras.head = self.extras.head.filter(|_| layers.end == self.layers);
        config.mixers = self.mixers[layers.clone()].to_vec();
        // These have an entry for each layer, or none.
        config.windows = self.windows.get(layers.clone()).unwrap_or_default().to_vec();
        config.kv_scales = self.kv_scales.get(layers.clone()).unwrap_or_default().to_vec();
        config.extras.feed_forwards = self.extras.feed_forwards.get(layers.clone()).unwrap_or_default().to_vec();
        config.extras.ngrams = self.extras.ngrams.get(layers.clone()).unwrap_or_default().to_vec();
        let sources = self.extras.latent_sources.get(layers.clone()).unwrap_or_default();
        config.extras.latent_sources = sources.iter().map(|source| source - layers.start).collect();
        if let Some(mixture) = &mut config.mixture {
            mixture.dense_layers = mixture.dense_layers.saturating_sub(layers.start);
            mixture.hashed_layers = mixture.hashed_layers.saturating_sub(layers.start);
        }
        config
    }
}
