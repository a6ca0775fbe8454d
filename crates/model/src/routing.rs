//! The experts that a mixture chooses for each token, in the form in which trainers replay them.

use crate::config::ModelConfig;

/// A token's row has `chosen` experts for each layer, in ascending order. A layer without experts has zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RoutingShape {
    /// As the checkpoint numbers them.
    pub layers: usize,
    pub chosen: usize,
    /// The experts of a layer.
    pub experts: usize,
}

impl RoutingShape {
    /// `None` for a dense model.
    pub fn of(config: &ModelConfig) -> Option<Self> {
        let mixture = config.mixture.as_ref()?;
        let layers = config.stored_block(config.model_layers());
        Some(Self { layers, chosen: mixture.routing.chosen, experts: mixture.experts })
    }

    /// The elements of a token's row.
    pub fn width(self) -> usize {
        self.layers * self.chosen
    }
}
