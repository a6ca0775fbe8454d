//! The kinds of block that a layer consists of, each in its folder.
//!
//! A folder's `tensors.rs` declares the block's tensors: their shapes, their names in both file formats, how ranks divide
//! them, and whether adapters update them. A mixer also declares its state and its work there. Checking a file, cutting it
//! for ranks, writing synthetic weights, the layout of the pool and the simulator's step times follow from that. Its
//! `buffers.rs` declares the activations, for the load and the memory plan.
//! The other files load the block onto a device and run it.

pub(crate) mod activations;
mod attention;
mod compressed;
mod divided;
pub(crate) mod feed_forward;
mod latent;
mod memory;
pub(crate) mod mixer;
mod outer;
pub(crate) mod per_layer_inputs;
mod recurrent;
pub(crate) mod streams;

use crate::config::{Mixer, ModelConfig};
use crate::order::possible_params;
use crate::params::OptionalParams;
use crate::spec::{MixerSpec, TensorKind, TensorSpec};
use crate::weights::Param;

impl Mixer {
    pub(crate) fn spec(&self) -> &dyn MixerSpec {
        match self {
            Self::Attention(it) => it,
            Self::Latent(it) => it,
            Self::Recurrent(it) => it,
            Self::Compressed(it) => it,
        }
    }

    pub(crate) fn spec_mut(&mut self) -> &mut dyn MixerSpec {
        match self {
            Self::Attention(it) => it,
            Self::Latent(it) => it,
            Self::Recurrent(it) => it,
            Self::Compressed(it) => it,
        }
    }

    /// Shortens spans of tokens, so that the short sequences of a self-test exceed them.
    pub fn shorten(&mut self) {
        self.spec_mut().shorten();
    }
}

impl ModelConfig {
    /// `None` if no checkpoint of this model can have `param`.
    pub fn tensor(&self, param: Param) -> Option<TensorSpec> {
        let Param::Layer(layer, param) = param else {
            return (outer::of_model(self, param).or_else(|| streams::tensors::of_model(self, param)))
                .or_else(|| per_layer_inputs::tensors::of_model(self, param));
        };
        let mixer = self.mixers.get(layer)?;
        // The residual streams are asked first, because they declare wider norms for a layer and a prediction head.
        streams::tensors::declare(self, layer, param)
            .or_else(|| feed_forward::tensors::declare(self, layer, param))
            .or_else(|| outer::of_layer(self, layer, param))
            .or_else(|| outer::of_head(self, layer, param))
            .or_else(|| per_layer_inputs::tensors::declare(self, layer, param))
            .or_else(|| mixer.spec().tensor(self, layer, param))
    }

    pub fn is_adapted(&self, param: Param) -> bool {
        self.tensor(param).is_some_and(|tensor| tensor.is_adapted)
    }

    pub fn is_linear(&self, param: Param) -> bool {
        self.tensor(param).is_some_and(|tensor| tensor.kind == TensorKind::Linear)
    }
}

impl OptionalParams {
    /// Returns `(rows, cols)` of `param`, or `None` if the model has no such parameter. A vector has one row.
    pub fn shape(&self, config: &ModelConfig, param: Param) -> Option<(usize, usize)> {
        config.tensor(param).filter(|tensor| (tensor.exists)(self)).map(|tensor| tensor.shape)
    }

    /// Lists the model's parameters with their shapes, in load order. The largest come first, while little else is
    /// loaded, because a tensor is in memory twice during loading: in the file mapping and in the device's layout.
    pub fn all<'a>(&'a self, config: &'a ModelConfig) -> impl Iterator<Item = (Param, (usize, usize))> + 'a {
        possible_params(config).filter_map(|param| Some((param, self.shape(config, param)?)))
    }

    /// Like [`all`](Self::all), for one checkpoint. An assistant's checkpoint has only the assistant's layers.
    pub(crate) fn stored<'a>(&'a self, config: &'a ModelConfig) -> impl Iterator<Item = (Param, (usize, usize))> + 'a {
        let is_assistant = |param| matches!(param, Param::Layer(layer, _) if layer >= config.model_layers());
        self.all(config).filter(move |(param, _)| config.assistant().is_none() || is_assistant(*param))
    }
}
