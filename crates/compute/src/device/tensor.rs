//! Weights as stored in a checkpoint: element type, shape and bytes.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::disk::Stored;

/// Element or block type of a stored tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DType {
    /// IEEE single precision.
    F32,
    /// IEEE half precision.
    F16,
    /// bfloat16.
    Bf16,
    /// FP8 E4M3 ([`crate::e4m3`]). A weight is the FP8 value times a scale; the [`Scales`] are stored separately.
    F8E4m3,
    /// GGUF: 32 signed bytes and one f16 scale.
    Q8_0,
    /// GGUF: 32 4-bit values and one f16 scale.
    Q4_0,
    /// GGUF: 32 4-bit values, an f16 scale and an f16 minimum.
    Q4_1,
    /// GGUF: 32 5-bit values and one f16 scale.
    Q5_0,
    /// GGUF: 32 5-bit values, an f16 scale and an f16 minimum.
    Q5_1,
    /// GGUF: 256 2-bit values with 4-bit sub-scales and sub-minima.
    Q2K,
    /// GGUF: 256 3-bit values with 6-bit sub-scales.
    Q3K,
    /// GGUF: 256 4-bit values with 6-bit sub-scales and sub-minima.
    Q4K,
    /// GGUF: 256 5-bit values with 6-bit sub-scales and sub-minima.
    Q5K,
    /// GGUF: 256 6-bit values with 8-bit sub-scales.
    Q6K,
    /// GGUF: 32 indices into a 16-entry lookup table, and one f16 scale.
    Iq4Nl,
    /// GGUF: 256 indices into the `Iq4Nl` table, with 6-bit sub-scales.
    Iq4Xs,
    /// GGUF: 128 sign bits and one f16 scale.
    Q1_0,
    /// GGUF: 256 ternary values (−1, 0, 1), five per byte, and one f16 scale.
    Tq1_0,
    /// Like `Tq1_0`, with four values per byte.
    Tq2_0,
    /// GGUF: 256 ternary values, coded eight at a time by a grid (codebook) and shifted by ±1/8, with 3-bit sub-scales.
    Iq1S,
    /// Like `Iq1S`, with twice as many sub-scales.
    Iq1M,
    /// GGUF: 256 values of just over 2 bits, coded eight at a time by a grid, with 4-bit sub-scales.
    Iq2Xxs,
    /// Like `Iq2Xxs`, with a larger grid.
    Iq2Xs,
    /// Like `Iq2Xs`, with a still larger grid.
    Iq2S,
    /// GGUF: 256 values of just over 3 bits, coded four at a time by a grid, with 4-bit sub-scales.
    Iq3Xxs,
    /// Like `Iq3Xxs`, with a larger grid.
    Iq3S,
    /// 32 FP4 (E2M1) values that share a power-of-two scale (OCP microscaling).
    Mxfp4,
    /// NVFP4 as the loader repacks it: an f32 multiplier, two E4M3 scales, and 16 FP4 (E2M1) values for each. All
    /// blocks of a tensor have the same multiplier.
    Nvfp4,
    /// 4-bit integers with separately stored scales and zero points (GPTQ, AWQ and others). No device accepts this
    /// type: the loader converts it first.
    Int4,
}

impl DType {
    /// Elements per quantization block.
    pub const fn block_len(self) -> usize {
        match self {
            Self::F32 | Self::F16 | Self::Bf16 | Self::F8E4m3 => 1,
            Self::Int4 => 2,
            Self::Q8_0 | Self::Q4_0 | Self::Q4_1 | Self::Q5_0 | Self::Q5_1 | Self::Iq4Nl => 32,
            Self::Mxfp4 | Self::Nvfp4 => 32,
            Self::Q2K | Self::Q3K | Self::Q4K | Self::Q5K | Self::Q6K | Self::Iq4Xs => 256,
            Self::Q1_0 => 128,
            Self::Iq1S | Self::Iq1M | Self::Tq1_0 | Self::Tq2_0 => 256,
            Self::Iq2Xxs | Self::Iq2Xs | Self::Iq2S | Self::Iq3Xxs | Self::Iq3S => 256,
        }
    }

    /// Bytes per quantization block.
    pub const fn block_bytes(self) -> usize {
        match self {
            Self::F32 => 4,
            Self::F16 | Self::Bf16 => 2,
            Self::F8E4m3 | Self::Int4 => 1,
            Self::Q8_0 => 34,
            Self::Q4_0 => 18,
            Self::Q4_1 => 20,
            Self::Q5_0 => 22,
            Self::Q5_1 => 24,
            Self::Q2K => 84,
            Self::Q3K => 110,
            Self::Q4K => 144,
            Self::Q5K => 176,
            Self::Q6K => 210,
            Self::Iq4Nl => 18,
            Self::Iq4Xs => 136,
            Self::Q1_0 => 18,
            Self::Tq1_0 => 54,
            Self::Tq2_0 => 66,
            Self::Iq1S => 50,
            Self::Iq1M => 56,
            Self::Iq2Xxs => 66,
            Self::Iq2Xs => 74,
            Self::Iq2S => 82,
            Self::Iq3Xxs => 98,
            Self::Iq3S => 110,
            Self::Mxfp4 => 17,
            Self::Nvfp4 => 22,
        }
    }

    /// Size of `elements` elements in bytes; `None` if they do not fill whole blocks or the size overflows.
    pub fn bytes(self, elements: usize) -> Option<usize> {
        if !elements.is_multiple_of(self.block_len()) {
            return None;
        }
        (elements / self.block_len()).checked_mul(self.block_bytes())
    }
}

impl fmt::Display for DType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::F32 => "f32",
            Self::F16 => "f16",
            Self::Bf16 => "bf16",
            Self::F8E4m3 => "f8_e4m3",
            Self::Q8_0 => "q8_0",
            Self::Q4_0 => "q4_0",
            Self::Q4_1 => "q4_1",
            Self::Q5_0 => "q5_0",
            Self::Q5_1 => "q5_1",
            Self::Q2K => "q2_k",
            Self::Q3K => "q3_k",
            Self::Q4K => "q4_k",
            Self::Q5K => "q5_k",
            Self::Q6K => "q6_k",
            Self::Iq4Nl => "iq4_nl",
            Self::Iq4Xs => "iq4_xs",
            Self::Q1_0 => "q1_0",
            Self::Tq1_0 => "tq1_0",
            Self::Tq2_0 => "tq2_0",
            Self::Iq1S => "iq1_s",
            Self::Iq1M => "iq1_m",
            Self::Iq2Xxs => "iq2_xxs",
            Self::Iq2Xs => "iq2_xs",
            Self::Iq2S => "iq2_s",
            Self::Iq3Xxs => "iq3_xxs",
            Self::Iq3S => "iq3_s",
            Self::Mxfp4 => "mxfp4",
            Self::Nvfp4 => "nvfp4",
            Self::Int4 => "int4",
        })
    }
}

/// The scales of an FP8 matrix, one per block.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scales<'a> {
    /// Rows and columns that share a scale; edge blocks may be smaller. Checkpoints use the whole matrix, one row, or
    /// 128 × 128.
    pub block: (usize, usize),
    /// `[ceil(rows / block.0), ceil(cols / block.1)]`, row-major; finite and above 0.
    pub values: &'a [f32],
}

impl Scales<'_> {
    /// The scales for one row of a matrix with `cols` columns: one per `block.1` columns.
    pub fn row(&self, row: usize, cols: usize) -> &[f32] {
        let width = cols.div_ceil(self.block.1);
        &self.values[row / self.block.0 * width..][..width]
    }
}

/// A checkpoint tensor in host memory: `[rows, cols]`, row-major, with quantization blocks along `cols`. A vector has
/// one row.
#[derive(Clone, Copy, Debug)]
pub struct RawTensor<'a> {
    pub dtype: DType,
    /// Output features (rows of a weight matrix).
    pub rows: usize,
    /// Input features.
    pub cols: usize,
    /// `rows × dtype.bytes(cols)` bytes, of no particular alignment.
    pub bytes: &'a [u8],
    /// The location of `bytes` in a file, if any. Loading reads them from there, and does not touch `bytes`, which
    /// are then memory-mapped.
    pub stored: Option<Stored<'a>>,
    /// Present for FP8 only.
    pub scales: Option<Scales<'a>>,
}

impl RawTensor<'_> {
    /// These rows, without their FP8 scales.
    pub fn row_range(&self, rows: Range<usize>) -> Self {
        let row = self.bytes.len() / self.rows;
        let stored = self.stored.map(|at| Stored { offset: at.offset + (rows.start * row) as u64, ..at });
        Self { rows: rows.len(), bytes: &self.bytes[rows.start * row..rows.end * row], stored, scales: None, ..*self }
    }
}
