//! Reads a [`Cut`] of a parameter, without making the rest of the parameter resident.

use std::borrow::Cow;
use std::ops::Range;

use half::f16;
use rayon::prelude::*;

use super::Cut;
use crate::device::cpu::quant::dequantize_row;
use crate::device::disk::Stored;
use crate::device::tensor::{DType, RawTensor, Scales};
use crate::model::weights::{Param, WeightSource};

/// Bytes of a parameter that one thread reads at a time.
const READ_BYTES: usize = 1 << 20;

/// The rows and columns that share a scale.
type ScaleBlock = (usize, usize);

/// A parameter or a part of it, in a format that devices accept.
pub struct Slice<'a> {
    dtype: DType,
    rows: usize,
    cols: usize,
    bytes: Cow<'a, [u8]>,
    stored: Option<Stored<'a>>,
    scales: Option<(ScaleBlock, Cow<'a, [f32]>)>,
}

impl<'a> Slice<'a> {
    pub fn view(&self) -> RawTensor<'_> {
        let Self { dtype, rows, cols, stored, .. } = *self;
        let scales = self.scales.as_ref().map(|(block, values)| Scales { block: *block, values });
        RawTensor { dtype, rows, cols, bytes: &self.bytes, stored, scales }
    }

    /// `tensor` is `param` as `source` stores it.
    pub fn whole(source: &dyn WeightSource, param: Param, tensor: RawTensor<'a>) -> Self {
        let RawTensor { dtype, rows, cols, bytes, stored, scales } = tensor;
        if let Some((dtype, bytes)) = source.repacked(param) {
            return Self { dtype, rows, cols, bytes: bytes.into(), stored: None, scales: None };
        }
        let scales = scales.map(|Scales { block, values }| (block, values.into()));
        Self { dtype, rows, cols, bytes: bytes.into(), stored, scales }
    }

    /// Like [`whole`](Self::whole), for a part. Consecutive rows that need no repacking are not copied.
    pub fn part(source: &dyn WeightSource, param: Param, tensor: RawTensor<'a>, cut: &Cut) -> Result<Self, String> {
        let ranges = cut.ranges(&tensor);
        let [rows, cols] = ranges.each_ref().map(|ranges| ranges.iter().map(Range::len).sum());
        let repacked = source.repacked_rows(param, 0..1).map(|(dtype, _)| dtype);
        let scales = tensor.scales.map(|scales| cut_scales(scales, &tensor, &ranges));
        if let (Cut::Rows(_), [range], None) = (cut, ranges[0].as_slice(), repacked) {
            let RawTensor { dtype, bytes, stored, .. } = tensor.row_range(range.clone());
            return Ok(Self { dtype, rows, cols, bytes: bytes.into(), stored, scales });
        }
        let from = repacked.unwrap_or(tensor.dtype);
        let dtype = if cut.splits_blocks(from) { DType::F16 } else { from };
        let (row_bytes, chunk) = (size(dtype, cols), READ_BYTES.div_ceil(size(from, tensor.cols)));
        let mut bytes = vec![0; rows * row_bytes];
        let mut rest = bytes.as_mut_slice();
        for range in &ranges[0] {
            let to = rest.split_off_mut(..range.len() * row_bytes).expect("the ranges add up to `rows`");
            to.par_chunks_mut(chunk * row_bytes).enumerate().try_for_each(|(index, to)| {
                let first = range.start + index * chunk;
                let read = read_rows(source, param, &tensor, first..first + to.len() / row_bytes)?;
                for (row, to) in read.chunks_exact(size(from, tensor.cols)).zip(to.chunks_exact_mut(row_bytes)) {
                    copy_columns((from, row), &ranges[1], (dtype, to));
                }
                Ok::<_, String>(())
            })?;
        }
        Ok(Self { dtype, rows, cols, bytes: bytes.into(), stored: None, scales })
    }
}

/// Bytes of `elements` elements, which fill whole blocks.
fn size(dtype: DType, elements: usize) -> usize {
    elements / dtype.block_len() * dtype.block_bytes()
}

fn read_rows(
    source: &dyn WeightSource,
    param: Param,
    tensor: &RawTensor<'_>,
    rows: Range<usize>,
) -> Result<Vec<u8>, String> {
    if let Some((_, bytes)) = source.repacked_rows(param, rows.clone()) {
        return Ok(bytes);
    }
    let RawTensor { bytes, stored, .. } = tensor.row_range(rows);
    let Some(Stored { file, offset }) = stored else { return Ok(bytes.to_vec()) };
    // Reading through the mapping would make the other ranks' columns resident.
    let mut read = vec![0; bytes.len()];
    file.read(&mut read, offset)?;
    Ok(read)
}

/// Copies `columns` of one row. If the types differ, the destination's is f16.
fn copy_columns((from, row): (DType, &[u8]), columns: &[Range<usize>], (dtype, mut to): (DType, &mut [u8])) {
    for range in columns {
        let to = to.split_off_mut(..size(dtype, range.len())).expect("the ranges add up to a row");
        let blocks = &row[size(from, range.start)..size(from, range.end.next_multiple_of(from.block_len()))];
        if from == dtype {
            to.copy_from_slice(blocks);
            continue;
        }
        let mut values = vec![0.0; blocks.len() / from.block_bytes() * from.block_len()];
        dequantize_row(from, blocks, &mut values);
        for (to, value) in to.as_chunks_mut().0.iter_mut().zip(&values[range.start % from.block_len()..]) {
            *to = f16::from_f32(*value).to_le_bytes();
        }
    }
}

/// The FP8 scales of these ranges of rows and columns. Where a range splits a scale block, the blocks become smaller
/// and their scales are repeated.
fn cut_scales(
    scales: Scales<'_>,
    tensor: &RawTensor<'_>,
    [rows, cols]: &[Vec<Range<usize>>; 2],
) -> ((usize, usize), Cow<'static, [f32]>) {
    let (high, rows) = cut_blocks(scales.block.0, tensor.rows, rows);
    let (wide, cols) = cut_blocks(scales.block.1, tensor.cols, cols);
    let width = tensor.cols.div_ceil(scales.block.1);
    let values = rows.iter().flat_map(|row| cols.iter().map(move |col| scales.values[row * width + col]));
    ((high, wide), values.collect())
}

/// For `ranges` of a dimension of length `len`: the new block size, and the old block that contains each new one.
fn cut_blocks(block: usize, len: usize, ranges: &[Range<usize>]) -> (usize, Vec<usize>) {
    if block >= len {
        return (ranges.iter().map(Range::len).sum(), vec![0]);
    }
    // Only the last block may be incomplete.
    let edges = ranges.iter().flat_map(|range| [range.start, range.end]).take(2 * ranges.len() - 1);
    let smaller = edges.fold(block, gcd);
    (smaller, ranges.iter().flat_map(|range| range.clone().step_by(smaller)).map(|at| at / block).collect())
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}
