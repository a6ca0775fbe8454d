//! Random INT4 weights in llm-compressor's W4A16 format: 32 elements of an output feature share a bf16 scale.

use safetensors::Dtype;
use serde_json::{Value, json};

use super::{Generator, Planned};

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

/// Returns the packed values, the scales and the shape of the `[rows, cols]` matrix `name`.
pub(super) fn tensors(name: &str, generator: Generator, rows: usize, cols: usize) -> Vec<Planned> {
    let codes = elements(move |index| word(&generator, cols, index).to_le_bytes());
    let scales = elements(move |index| generator.scale(MAX, index).to_le_bytes());
    let shape = elements(move |index| [rows as u64, cols as u64][index as usize].to_le_bytes());
    vec![
        Planned::new(format!("{name}_packed"), Dtype::I32, vec![rows, cols / 8], codes),
        Planned::new(format!("{name}_scale"), Dtype::BF16, vec![rows, cols / GROUP], scales),
        Planned::new(format!("{name}_shape"), Dtype::I64, vec![2], shape),
    ]
}

/// Makes a [`Fill`](super::Fill) from a function that returns the bytes of the element with an index.
fn elements<const N: usize>(element: impl Fn(u64) -> [u8; N]) -> impl Fn(u64, &mut [u8]) {
    move |first, out| {
        for (out, index) in out.as_chunks_mut::<N>().0.iter_mut().zip(first..) {
            *out = element(index);
        }
    }
}

/// Returns 32-bit word `index` of the packed weights, which holds eight 4-bit values.
fn word(generator: &Generator, cols: usize, index: u64) -> u32 {
    let words = (cols / 8) as u64;
    let groups = (cols / GROUP) as u64;
    let row = index / words;
    let col = index % words * 8;
    let scale = generator.scale(MAX, row * groups + col / GROUP as u64).to_f32();
    let code = |i: u64| (generator.at(row * cols as u64 + col + i) / scale).round() as i32 + 8;
    (0..8).fold(0, |word, i| word | (code(i) as u32) << (4 * i))
}
