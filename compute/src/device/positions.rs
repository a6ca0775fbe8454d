//! Position encodings.

use serde::{Deserialize, Serialize};

/// All that a model derives from the positions of a step's rows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PositionEncoding {
    /// Layers refer to these by index. One without frequencies rotates nothing.
    pub ropes: Vec<Rope>,
    /// Applied to the queries of every layer.
    pub query_scaling: Option<QueryScaling>,
    /// For multimodal RoPE: which of a row's [three positions](super::StepImages::positions) each pair rotates by.
    /// Pairs that are not listed take the first.
    pub axes: Vec<u8>,
}

impl PositionEncoding {
    pub fn axis(&self, pair: usize) -> usize {
        self.axes.get(pair).map_or(0, |&axis| axis.into())
    }
}

impl From<Rope> for PositionEncoding {
    fn from(rope: Rope) -> Self {
        Self { ropes: vec![rope], ..Self::default() }
    }
}

/// Rotary position embedding (RoPE), resolved from the model's configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rope {
    /// Radians per position for each pair: `head_dim / 2` entries, or fewer with partial RoPE.
    pub inv_freq: Vec<f32>,
    /// Factor on cos and sin: YaRN's attention factor, otherwise 1.
    pub magnitude: f32,
    /// Pairs are (2i, 2i+1) as in GGUF's llama tensors; otherwise (i, i + n) for n pairs.
    pub interleaved: bool,
}

/// Position-dependent query scaling for long contexts (Llama 4 style).
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct QueryScaling {
    pub beta: f32,
    /// Number of consecutive positions that share a query scaling factor.
    pub interval: u32,
}

impl QueryScaling {
    pub fn factor(&self, position: u32) -> f32 {
        1.0 + self.beta * (1.0 + (position / self.interval) as f32).ln()
    }
}
