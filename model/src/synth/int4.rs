//! Random INT4 weights in llm-compressor's W4A16 format: 32 elements of an output feature share a bf16 scale.

use serde_json::{Value, json};

use super::Generator;

/// Elements that share a scale.
const GROUP: usize = 32;
/// Largest magnitude of a quantized INT4 value.
const MAX: f32 = 7.0;

/// Returns the `quantization_config` for `config.json`.
pub(super) fn config() -> Value {
    json!({
        "quant_method": "compressed-tensors", "format": "pack-quantized", "quantization_status": "compressed",
        "ignore": ["lm_head", "re:.*mlp.gate$"], "kv_cache_scheme": null,
        "config_groups": {"group_0": {
            "targets": ["Linear"], "input_activations": null,
            "weights": {
                "num_bits": 4, "type": "int", "strategy": "group", "group_size": GROUP, "symmetric": true, "dynamic": false
            }
        }}
    })
}

/// Returns true if a `[rows, cols]` matrix can be packed in this format.
pub(super) fn supports_shape(rows: usize, cols: usize) -> bool {
    rows.is_multiple_of(8) && cols.is_multiple_of(GROUP)
}

/// One of the tensors that store a quantized matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Codes,
    Scales,
    Shape,
}

impl Part {
    pub const ALL: [Self; 3] = [Self::Codes, Self::Scales, Self::Shape];
}

/// Generates the tensors of a `[rows, cols]` matrix.
#[derive(Clone, Copy)]
pub(super) struct Packed {
    pub generator: Generator,
    pub rows: usize,
    pub cols: usize,
}

impl Packed {
    /// The suffix that turns the weight's name into the name of `part`.
    pub fn name(part: Part) -> &'static str {
        match part {
            Part::Codes => "_packed",
            Part::Scales => "_scale",
            Part::Shape => "_shape",
        }
    }

    pub fn shape(&self, part: Part) -> Vec<usize> {
        match part {
            Part::Codes => vec![self.rows, self.cols / 8],
            Part::Scales => vec![self.rows, self.cols / GROUP],
            Part::Shape => vec![2],
        }
    }

    /// Returns the safetensors dtype name and the bytes per element.
    pub fn stored(part: Part) -> (&'static str, usize) {
        match part {
            Part::Codes => ("I32", 4),
            Part::Scales => ("BF16", 2),
            Part::Shape => ("I64", 8),
        }
    }

    /// Fills `out` with little-endian elements of `part`, starting at element `first`.
    pub fn fill(&self, part: Part, first: u64, out: &mut [u8]) {
        let size = Self::stored(part).1;
        for (out, index) in out.chunks_exact_mut(size).zip(first..) {
            match part {
                Part::Codes => out.copy_from_slice(&self.word(index).to_le_bytes()),
                Part::Scales => out.copy_from_slice(&self.generator.scale(MAX, index).to_le_bytes()),
                Part::Shape => out.copy_from_slice(&[self.rows as u64, self.cols as u64][index as usize].to_le_bytes()),
            }
        }
    }

    /// Returns 32-bit word `index` of the packed weights, which holds eight 4-bit values.
    fn word(&self, index: u64) -> u32 {
        let (words, groups) = ((self.cols / 8) as u64, (self.cols / GROUP) as u64);
        let (row, col) = (index / words, index % words * 8);
        let scale = self.generator.scale(MAX, row * groups + col / GROUP as u64).to_f32();
        let code = |i| (self.generator.at(row * self.cols as u64 + col + i) / scale).round() as i32 + 8;
        (0..8).fold(0, |word, i| word | (code(i) as u32) << (4 * i))
    }
}
