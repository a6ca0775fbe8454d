//! Random FP8 weights, in the layouts of published checkpoints.

use serde_json::{Value, json};

use super::Generator;
use crate::e4m3;

/// Granularity of the scales.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scaling {
    /// Per tensor: f32 `weight_scale`, as written by AutoFP8 and Model Optimizer.
    Tensor,
    /// Per output feature: bf16 `weight_scale`, as written by llm-compressor.
    Channel,
    /// Per 128 × 128 block: bf16 `weight_scale_inv`, as in Qwen3-*-FP8.
    Block,
}

impl Scaling {
    /// Returns the `quantization_config` for `config.json`.
    pub(super) fn config(self) -> Value {
        match self {
            Self::Tensor => {
                json!({"quant_method": "fp8", "activation_scheme": "dynamic", "ignored_layers": ["lm_head"]})
            }
            Self::Channel => json!({
                "quant_method": "compressed-tensors", "format": "float-quantized", "quantization_status": "compressed",
                "ignore": ["lm_head"], "kv_cache_scheme": null,
                "config_groups": {"group_0": {
                    "targets": ["Linear"],
                    "weights": {
                        "num_bits": 8, "type": "float", "strategy": "channel", "symmetric": true, "dynamic": false
                    },
                    "input_activations": {
                        "num_bits": 8, "type": "float", "strategy": "token", "symmetric": true, "dynamic": true
                    }
                }}
            }),
            Self::Block => json!({
                "quant_method": "fp8", "fmt": "e4m3", "activation_scheme": "dynamic", "weight_block_size": [128, 128],
                "modules_to_not_convert": ["lm_head"]
            }),
        }
    }
}

/// Generates the quantized values and scales of an FP8 matrix.
#[derive(Clone)]
pub(super) struct Codes {
    generator: Generator,
    scaling: Scaling,
    /// Rows and columns that share a scale.
    block: (usize, usize),
    shape: (usize, usize),
    scales: Vec<f32>,
}

impl Codes {
    pub fn new(generator: Generator, scaling: Scaling, rows: usize, cols: usize) -> Self {
        let block = match scaling {
            Scaling::Tensor => (rows, cols),
            Scaling::Channel => (1, cols),
            Scaling::Block => (128, 128),
        };
        let count = rows.div_ceil(block.0) * cols.div_ceil(block.1);
        let scale = |j| generator.scale(e4m3::MAX, j).to_f32();
        Self { generator, scaling, block, shape: (rows, cols), scales: (0..count as u64).map(scale).collect() }
    }

    /// The suffix that turns the weight's name into the name of its scales.
    pub fn scales_name(&self) -> &'static str {
        if self.scaling == Scaling::Block { "_scale_inv" } else { "_scale" }
    }

    pub fn scales_shape(&self) -> Vec<usize> {
        let (rows, cols) = self.shape;
        match self.scaling {
            Scaling::Tensor => vec![1],
            Scaling::Channel => vec![rows, 1],
            Scaling::Block => vec![rows.div_ceil(self.block.0), cols.div_ceil(self.block.1)],
        }
    }

    /// Returns the safetensors dtype name of the scales and the bytes per element.
    pub fn scales_stored(&self) -> (&'static str, usize) {
        if self.scaling == Scaling::Tensor { ("F32", 4) } else { ("BF16", 2) }
    }

    pub fn fill_scales(&self, first: u64, out: &mut [u8]) {
        let size = self.scales_stored().1;
        for (out, scale) in out.chunks_exact_mut(size).zip(&self.scales[first as usize..]) {
            // The scales are exact in bf16, so the upper two bytes of the f32 are its bf16 encoding.
            out.copy_from_slice(&scale.to_le_bytes()[4 - size..]);
        }
    }

    pub fn fill(&self, first: u64, out: &mut [u8]) {
        let cols = self.shape.1 as u64;
        let wide = self.shape.1.div_ceil(self.block.1);
        let mut index = first;
        let mut left = out;
        while !left.is_empty() {
            let (row, col) = ((index / cols) as usize, (index % cols) as usize);
            // The number of elements that remain in this row under the current scale.
            let run = (self.block.1 - col % self.block.1).min(self.shape.1 - col).min(left.len());
            let scale = self.scales[row / self.block.0 * wide + col / self.block.1];
            let (now, rest) = left.split_at_mut(run);
            for (code, i) in now.iter_mut().zip(index..) {
                *code = e4m3::from_f32(self.generator.at(i) / scale);
            }
            (left, index) = (rest, index + run as u64);
        }
    }
}
