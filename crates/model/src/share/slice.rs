//! Makes a parameter, or a [`Cut`] of it, from the bytes that were read.

use std::borrow::Cow;
use std::ops::Range;

use distkv_compute::device::cpu::quant::dequantize_row;
use distkv_compute::device::tensor::{DType, RawTensor, Scales};
use half::f16;
use rayon::prelude::*;

use super::Cut;
use crate::owned::{CowScales, CowTensor};
use crate::weights::{Param, WeightSource};

/// Bytes of a parameter that one thread cuts at a time.
const TASK_BYTES: usize = 1 << 20;

/// A parameter of `source`, and the bytes that it is made from.
pub struct Input<'a> {
    source: &'a dyn WeightSource,
    param: Param,
    pub tensor: RawTensor<'a>,
    repack_inputs: Vec<&'a [u8]>,
}

impl<'a> Input<'a> {
    /// `read` is what a [`WeightStream`](crate::stream::WeightStream) has returned for the parameter.
    pub fn new(source: &'a dyn WeightSource, param: Param, read: Vec<&'a [u8]>) -> Option<Self> {
        let tensor = source.get(param)?;
        Some(match read.first().filter(|_| source.repack_inputs(param).is_empty()) {
            Some(bytes) => Self { source, param, tensor: RawTensor { bytes, ..tensor }, repack_inputs: Vec::new() },
            None => Self { source, param, tensor, repack_inputs: read },
        })
    }

    fn repack(&self, rows: Range<usize>) -> Option<(DType, Vec<u8>)> {
        self.source.repack(self.param, &self.repack_inputs, rows)
    }

    fn rows(&self, rows: Range<usize>) -> Cow<'a, [u8]> {
        self.repack(rows.clone()).map_or_else(|| self.tensor.row_range(rows).bytes.into(), |(_, bytes)| bytes.into())
    }
}

/// Makes a parameter or a part of it, in a format that devices accept.
impl<'a> CowTensor<'a> {
    pub fn whole(input: &Input<'a>) -> Self {
        let RawTensor { dtype, rows, cols, bytes, scales, .. } = input.tensor;
        let scales = scales.map(|Scales { block, values }| (block, values.into()));
        if let Some((dtype, bytes)) = input.repack(0..rows) {
            return Self { dtype, rows, cols, bytes: bytes.into(), scales };
        }
        Self { dtype, rows, cols, bytes: bytes.into(), scales }
    }

    /// Consecutive rows that need no repacking are not copied.
    pub fn part(input: &Input<'a>, cut: &Cut) -> Self {
        let tensor = input.tensor;
        let ranges = cut.ranges(&tensor);
        let [rows, cols] = ranges.each_ref().map(|ranges| ranges.iter().map(Range::len).sum());
        let repacked = input.repack(0..1).map(|(dtype, _)| dtype);
        let scales = tensor.scales.map(|scales| cut_scales(scales, &tensor, &ranges));
        if let (Cut::Rows(_), [range], None) = (cut, ranges[0].as_slice(), repacked) {
            let RawTensor { dtype, bytes, .. } = tensor.row_range(range.clone());
            return Self { dtype, rows, cols, bytes: bytes.into(), scales };
        }
        let from = repacked.unwrap_or(tensor.dtype);
        let dtype = if cut.splits_blocks(from) { DType::F16 } else { from };
        let row_bytes = size(dtype, cols);
        let chunk = TASK_BYTES.div_ceil(size(from, tensor.cols));
        let mut bytes = vec![0; rows * row_bytes];
        let mut rest = bytes.as_mut_slice();
        for range in &ranges[0] {
            let to = rest.split_off_mut(..range.len() * row_bytes).expect("the ranges add up to `rows`");
            to.par_chunks_mut(chunk * row_bytes).enumerate().for_each(|(index, to)| {
                let first = range.start + index * chunk;
                let read = input.rows(first..first + to.len() / row_bytes);
                for (row, to) in read.chunks_exact(size(from, tensor.cols)).zip(to.chunks_exact_mut(row_bytes)) {
                    copy_columns((from, row), &ranges[1], (dtype, to));
                }
            });
        }
        Self { dtype, rows, cols, bytes: bytes.into(), scales }
    }
}

/// Bytes of `elements` elements, which fill whole blocks.
fn size(dtype: DType, elements: usize) -> usize {
    elements / dtype.block_len() * dtype.block_bytes()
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
fn cut_scales(scales: Scales<'_>, tensor: &RawTensor<'_>, [rows, cols]: &[Vec<Range<usize>>; 2]) -> CowScales<'static> {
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
