//! Adds a prediction head to a configuration, and takes it away.
//!
//! transformers has no prediction head for Qwen3.8-Flash-Next, GLM-5.3-Flash or DeepSeek V4, so those heads follow
//! vLLM's code. The DSpark drafters of Mistral Large 4 and of some DeepSeek V4 checkpoints are not implemented.

use crate::config::{Assistant, FeedForwardKind, Head, History, LatentKind, Mixer, ModelConfig};

impl ModelConfig {
    /// The same model with its multi-token prediction (MTP) head, which has one more layer with full attention. `None` if
    /// the family has no head, or if the model has it already.
    pub fn with_head(&self) -> Option<Self> {
        super::of(self.family).head.filter(|_| !self.has_head() && self.windows.is_empty())?;
        let mut mixer = *self.mixers.iter().rfind(|mixer| !matches!(mixer, Mixer::Recurrent(_)))?;
        if let Mixer::Latent(LatentKind { sparse: Some(sparse), .. }) = &mut mixer {
            sparse.is_shared = false;
        }
        if let Mixer::Compressed(layer) = &mut mixer {
            // It attends to its window as to a selection.
            self.index_shape().filter(|index| layer.window <= index.top_k)?;
            layer.history = History::Tokens;
        }
        let mut config = Self { layers: self.layers + 1, ..self.clone() };
        config.mixers.push(mixer);
        if !config.extras.feed_forwards.is_empty() {
            self.mixture.as_ref()?;
            config.extras.feed_forwards.push(FeedForwardKind::Experts);
        }
        if !config.extras.ngrams.is_empty() {
            config.extras.ngrams.push(None);
        }
        config.extras.head = Some(Head::Layer);
        Some(config)
    }

    /// The same model with an `assistant`, for whose layers `is_sliding` says whether they have the model's sliding window.
    /// `None` if the model has a head already, or no KV for one of those layers.
    pub fn with_assistant(&self, assistant: Assistant, is_sliding: impl Fn(usize) -> bool) -> Option<Self> {
        let mut config = Self { layers: self.layers + assistant.layers, ..self.clone() };
        config.mixers.resize(config.layers, Mixer::ATTENTION);
        config.windows.resize(self.layers, None);
        for layer in 0..assistant.layers {
            let source = (0..self.kv_layers()).rfind(|&source| self.window(source).is_some() == is_sliding(layer))?;
            config.windows.push(self.window(source));
        }
        config.extras.head.replace(Head::Assistant(assistant)).is_none().then_some(config)
    }

    /// The inverse of [`with_head`](Self::with_head) and [`with_assistant`](Self::with_assistant).
    pub fn without_head(&self) -> Self {
        self.of_layers(0..self.model_layers())
    }
}
