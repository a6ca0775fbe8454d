//! Matrices that are stored as `[inputs, outputs]`.

use std::borrow::Cow;
use std::ops::Range;

use distkv_compute::device::tensor::DType;
use rayon::prelude::*;

use super::repack::{Inputs, TensorRef};

/// The rows that are transposed together, so that whole cache lines are read.
const TILE: usize = 32;

/// The `columns` of a matrix that has `width` elements of `size` bytes in a row, one after another.
pub(super) fn columns(
    bytes: &[u8],
    size: usize,
    width: usize,
    columns: impl Fn(usize) -> usize + Sync,
    count: usize,
) -> Vec<u8> {
    fn of<const N: usize>(
        bytes: &[u8],
        width: usize,
        columns: &(dyn Fn(usize) -> usize + Sync),
        count: usize,
    ) -> Vec<u8> {
        let values = bytes.as_chunks::<N>().0;
        let height = bytes.len() / N / width;
        let mut out = vec![[0; N]; count * height];
        out.par_chunks_mut(TILE * height).enumerate().for_each(|(tile, out)| {
            let columns = Vec::from_iter((tile * TILE..count).take(TILE).map(columns));
            for (at, row) in values.chunks_exact(width).enumerate() {
                out.chunks_exact_mut(height).zip(&columns).for_each(|(out, column)| out[at] = row[*column]);
            }
        });
        out.into_flattened()
    }
    let transpose = match size {
        1 => of::<1>,
        2 => of::<2>,
        _ => of::<4>,
    };
    transpose(bytes, width, &columns, count)
}

impl TensorRef {
    /// The bytes of `rows` of the `total` rows, in whichever order the matrix is stored.
    pub(super) fn rows<'a>(&self, inputs: &Inputs<'a>, total: usize, rows: Range<usize>) -> Cow<'a, [u8]> {
        let bytes = self.data(inputs).bytes;
        let row = self.len / total;
        match self.is_transposed {
            true => columns(bytes, self.dtype.bitsize() / 8, total, |at| rows.start + at, rows.len()).into(),
            false => bytes[rows.start * row..rows.end * row].into(),
        }
    }
}

/// A parameter in floats or FP8, which begins at row `first` of the `total` rows of a transposed tensor.
#[derive(Clone, Debug)]
pub(super) struct TransposedWeight {
    pub values: TensorRef,
    pub dtype: DType,
    pub first: usize,
    pub total: usize,
}

impl TransposedWeight {
    pub fn repack(&self, inputs: &Inputs<'_>, rows: Range<usize>) -> (DType, Vec<u8>) {
        (self.dtype, self.values.rows(inputs, self.total, self.first + rows.start..self.first + rows.end).into())
    }
}
