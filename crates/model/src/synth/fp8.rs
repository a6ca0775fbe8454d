//! Random FP8 weights, in the layouts of published checkpoints.

use distkv_compute::e4m3;
use safetensors::Dtype;
use serde_json::{Value, json};

use super::{Generator, Planned};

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

/// Returns the quantized values and the scales of the `[rows, cols]` matrix `name`.
pub(super) fn tensors(name: &str, generator: Generator, scaling: Scaling, rows: usize, cols: usize) -> Vec<Planned> {
    let (block, suffix, dtype, shape) = match scaling {
        Scaling::Tensor => ((rows, cols), "_scale", Dtype::F32, vec![1]),
        Scaling::Channel => ((1, cols), "_scale", Dtype::BF16, vec![rows, 1]),
        Scaling::Block => ((128, 128), "_scale_inv", Dtype::BF16, vec![rows.div_ceil(128), cols.div_ceil(128)]),
    };
    let count: usize = shape.iter().product();
    let scales: Vec<f32> = (0..count as u64).map(|j| generator.scale(e4m3::MAX, j).to_f32()).collect();
    let codes = Codes { generator, block, cols, scales: scales.clone() };
    let fill_scales = move |first: u64, out: &mut [u8]| {
        let size = dtype.bitsize() / 8;
        for (out, scale) in out.chunks_exact_mut(size).zip(&scales[first as usize..]) {
            // The scales are exact in bf16, so the upper two bytes of the f32 are its bf16 encoding.
            out.copy_from_slice(&scale.to_le_bytes()[4 - size..]);
        }
    };
    vec![
        Planned::new(name.to_owned(), Dtype::F8_E4M3, vec![rows, cols], move |first, out| codes.fill(first, out)),
        Planned::new(format!("{name}{suffix}"), dtype, shape, fill_scales),
    ]
}

/// Generates the quantized values of an FP8 matrix.
struct Codes {
    generator: Generator,
    /// Rows and columns that share a scale.
    block: (usize, usize),
    cols: usize,
    scales: Vec<f32>,
}

impl Codes {
    fn fill(&self, first: u64, out: &mut [u8]) {
        let cols = self.cols as u64;
        let wide = self.cols.div_ceil(self.block.1);
        let mut index = first;
        let mut left = out;
        while !left.is_empty() {
            let row = (index / cols) as usize;
            let col = (index % cols) as usize;
            // The number of elements that remain in this row under the current scale.
            let run = (self.block.1 - col % self.block.1).min(self.cols - col).min(left.len());
            let scale = self.scales[row / self.block.0 * wide + col / self.block.1];
            let (now, rest) = left.split_at_mut(run);
            for (code, i) in now.iter_mut().zip(index..) {
                *code = e4m3::from_f32(self.generator.at(i) / scale);
            }
            left = rest;
            index += run as u64;
        }
    }
}
