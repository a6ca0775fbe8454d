//! Position encodings.

use serde::{Deserialize, Serialize};

/// All that a model derives from the positions of a step's rows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PositionEncoding {
    /// Layers refer to these by index. One without frequencies rotates nothing.
    pub ropes: Vec<Rope>,
    pub query_scaling: Option<QueryScaling>,
    /// For multimodal RoPE: which of a row's [three positions](super::StepImages::positions) each pair rotates by.
    /// Pairs that are not listed take the first.
    pub axes: Vec<u8>,
}

impl PositionEncoding {
    /// The query scaling of the layers that have the RoPE with this index.
    pub fn query_scaling_with(&self, rope: usize) -> Option<QueryScaling> {
        self.query_scaling.filter(|scaling| !scaling.replaces_rope || self.ropes[rope].inv_freq.is_empty())
    }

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
    /// Llama 4's own form. It applies only to the layers without RoPE, and counts positions from 1.
    pub replaces_rope: bool,
}

impl QueryScaling {
    /// The number that the first position has.
    pub fn origin(&self) -> u32 {
        self.replaces_rope.into()
    }

    /// The number of leading positions whose factor is 1.
    pub fn unscaled(&self) -> usize {
        (self.interval - self.origin()) as usize
    }

    pub fn factor(&self, position: u32) -> f32 {
        1.0 + self.beta * (1.0 + ((position + self.origin()) / self.interval) as f32).ln()
    }
}
