//! GGUF's NVFP4: blocks of 64 FP4 values with one scale per 16, and a companion tensor with a global scale per matrix
//! or per expert. Repacking copies the global scale into each block.

use distkv_compute::device::tensor::DType;

use crate::gguf_file::{Gguf, NVFP4_BLOCK as BLOCK, Tensor};
use crate::weights::par_fill_rows;
use distkv_error::model::{ModelError, Result};

/// Shape and global scale of an NVFP4 parameter.
#[derive(Clone, Copy, Debug)]
pub struct Matrix {
    pub rows: usize,
    pub cols: usize,
    pub global_scale: f32,
}

/// Names of a matrix's possible companion tensors: the global scale (two spellings), and the activation scale, which is
/// ignored because activations are not quantized.
pub fn companion_names(name: &str) -> [String; 3] {
    let matrix = name.strip_suffix(".weight").unwrap_or(name);
    [format!("{matrix}.scale"), format!("{matrix}.weight.scale"), format!("{matrix}.input_scale")]
}

/// Returns the NVFP4 global scale of the matrix that starts at row `first` of `tensor`, or 1 if it has none. Skips
/// scale tensors that are loaded as parameters (`taken`): Gemma 4's per-expert output scales already include the global
/// scales.
pub fn global_scale(gguf: &Gguf<'_>, tensor: &Tensor<'_>, first: usize, taken: impl Fn(&str) -> bool) -> Result<f32> {
    let [usual, other, _] = companion_names(tensor.name);
    let found = [usual, other].into_iter().filter(|name| !taken(name)).find_map(|name| gguf.tensor(&name));
    let Some(found) = found else { return Ok(1.0) };
    let error = |problem: &str| ModelError::tensor(gguf.file, found.name, problem);
    let elements = found.elements();
    let count = tensor.dims.get(2).copied().unwrap_or(1);
    if found.kind != 0 || (elements != 1 && elements != count) {
        return Err(error(&format!(
            "the tensor is {} {:?}; expected {count} F32 values",
            found.kind_name(),
            found.dims
        )));
    }
    let index = if elements == 1 { 0 } else { first / tensor.dims[1] };
    let value = gguf.bytes(found).and_then(|bytes| bytes.as_chunks().0.get(index)).map(|b| f32::from_le_bytes(*b));
    value.filter(|value| value.is_finite()).ok_or_else(|| error("the global scale is not a finite number"))
}

/// Repacks to the layout of [`DType::Nvfp4`].
pub fn repack(matrix: Matrix, bytes: &[u8]) -> (DType, Vec<u8>) {
    let size = DType::Nvfp4.block_bytes();
    let from = matrix.cols / BLOCK.0 * BLOCK.1;
    let repacked = par_fill_rows(matrix.rows, matrix.cols / DType::Nvfp4.block_len() * size, &|row, out| {
        for (i, out) in out.chunks_exact_mut(size).enumerate() {
            let (scales, codes) = bytes[row * from + i / 2 * BLOCK.1..][..BLOCK.1].split_at(4);
            // In each group of 16 FP4 values, the first eight are the low nibbles of eight bytes, the rest the high
            // nibbles.
            let code = |k: usize| codes[i % 2 * 16 + k / 16 * 8 + k % 8] >> (k / 8 % 2 * 4) & 15;
            let (header, nibbles) = out.split_at_mut(6);
            header[..4].copy_from_slice(&matrix.global_scale.to_le_bytes());
            for (to, scale) in header[4..].iter_mut().zip(&scales[i % 2 * 2..]) {
                // The E4M3 block scales are unsigned, and the NaN encoding means 0.
                *to = (scale & 0x7f) % 0x7f;
            }
            for (k, byte) in nibbles.iter_mut().enumerate() {
                *byte = code(k) | code(k + 16) << 4;
            }
        }
    });
    (DType::Nvfp4, repacked)
}
