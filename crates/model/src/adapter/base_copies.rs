//! Checks that the copies of the embedding and the head in an adapter's file are the base model's.

use std::sync::Arc;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::disk::StoredFile;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_error::Problem;

use crate::load::ModelFiles;
use crate::weights::Param;

const ROWS_PER_READ: usize = 1024;
/// The relative and the absolute error of a value that was rounded to bf16 or f16 for training.
const ROUNDING: (f32, f32) = (1.0 / 128.0, 1e-7);

/// An unquantized matrix in the model's files. It is read, not mapped, because a trainer may overwrite the file.
struct Original {
    file: Arc<StoredFile>,
    offset: u64,
    dtype: DType,
}

pub(super) struct BaseCopies {
    /// The rows of the embedding and of the LM head.
    rows: [usize; 2],
    hidden: usize,
    embedding: Option<Original>,
    head: Option<Original>,
}

impl BaseCopies {
    pub fn new(base: &ModelFiles) -> Self {
        let original = |param| {
            let RawTensor { dtype, stored, .. } = base.weights.get(param)?;
            let is_plain = matches!(dtype, DType::F32 | DType::F16 | DType::Bf16);
            stored.filter(|_| is_plain).map(|it| Original { file: it.file.clone(), offset: it.offset, dtype })
        };
        let head = if base.config.tied_embeddings { Param::Embedding } else { Param::LmHead };
        let rows = [base.config.input_vocab(), base.config.vocab];
        let hidden = base.config.hidden;
        Self { rows, hidden, embedding: original(Param::Embedding), head: original(head) }
    }

    /// The most bytes that both copies take.
    pub fn max_bytes(&self) -> usize {
        (self.rows[0] + self.rows[1]) * self.hidden * size_of::<f32>()
    }

    /// Of a quantized `param`, only the shape is compared.
    pub fn compare(&self, param: Param, copy: &RawTensor<'_>) -> Result<(), Problem> {
        let differs = |how: String| {
            let remedy = "merge the adapter into the model with PEFT's merge_and_unload(), and serve the result";
            Err(format!("unsupported: the tensor replaces the model's, {how}; {remedy}").into())
        };
        let rows = self.rows[usize::from(param == Param::LmHead)];
        let cols = self.hidden;
        if (copy.rows, copy.cols) != (rows, cols) {
            return differs(format!("and has shape [{}, {}] instead of [{rows}, {cols}]", copy.rows, copy.cols));
        }
        let original = if param == Param::LmHead { &self.head } else { &self.embedding };
        let Some(Original { file, offset, dtype }) = original else { return Ok(()) };
        let row_bytes = cols * dtype.block_bytes();
        let mut bytes = Vec::new();
        for first in (0..rows).step_by(ROWS_PER_READ) {
            let copied = copy.row_range(first..rows.min(first + ROWS_PER_READ));
            bytes.resize(copied.rows * row_bytes, 0);
            file.read(&mut bytes, offset + (first * row_bytes) as u64).map_err(|error| error.0)?;
            let expected = dequantize(&RawTensor { dtype: *dtype, bytes: &bytes, ..copied });
            let is_rounded = |(a, b): (&f32, &f32)| (a - b).abs() <= ROUNDING.0 * a.abs() + ROUNDING.1;
            if let Some(at) = expected.iter().zip(&dequantize(&copied)).position(|values| !is_rounded(values)) {
                return differs(format!("from which it differs in the row of token {}", first + at / cols));
            }
        }
        Ok(())
    }
}
