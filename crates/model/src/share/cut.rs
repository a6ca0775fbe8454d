//! The rows or columns of each parameter that belong to a tensor-parallel rank.

use std::ops::Range;

use distkv_compute::device::tensor::{DType, RawTensor};

use super::Share;
use crate::spec::{Axis, Split};
use crate::weights::Param;

/// A part of a tensor: these ranges of its rows or columns, one after another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cut {
    Rows(Vec<Range<usize>>),
    Columns(Vec<Range<usize>>),
}

/// Elements per quantization block, once weights of this type have been repacked.
pub(super) fn block_len(dtype: DType) -> usize {
    if dtype == DType::Int4 { DType::Q4_1 } else { dtype }.block_len()
}

impl Cut {
    /// The ranges of rows, and of columns.
    pub fn ranges(&self, tensor: &RawTensor<'_>) -> [Vec<Range<usize>>; 2] {
        let all = |end| vec![Range { start: 0, end }];
        match self {
            Self::Rows(rows) => [rows.clone(), all(tensor.cols)],
            Self::Columns(cols) => [all(tensor.rows), cols.clone()],
        }
    }

    /// True if the part cannot stay quantized, and is stored as f16.
    pub(super) fn splits_blocks(&self, dtype: DType) -> bool {
        let Self::Columns(ranges) = self else { return false };
        !ranges.iter().flat_map(|range| [range.start, range.end]).all(|at| at.is_multiple_of(block_len(dtype)))
    }

    pub(super) fn bytes(&self, tensor: &RawTensor<'_>) -> u64 {
        let [rows, cols] = self.ranges(tensor).map(|ranges| ranges.iter().map(Range::len).sum::<usize>());
        let row = match self.splits_blocks(tensor.dtype) {
            true => cols * DType::F16.block_bytes(),
            false => tensor.bytes.len() / tensor.rows * cols / tensor.cols,
        };
        (rows * row) as u64
    }
}

impl Share {
    /// The rank's part of a parameter of the whole model; `None` if the parameter is not divided.
    pub(crate) fn cut(&self, param: Param, tensor: &RawTensor<'_>) -> Option<Cut> {
        let rank = self.tensor_rank()?;
        match self.model.tensor(param)?.split {
            Split::Whole | Split::FirstRank => None,
            Split::Rows(axis) => self.part(axis, param, tensor.rows, rank).map(Cut::Rows),
            Split::Columns(axis) => self.part(axis, param, tensor.cols, rank).map(Cut::Columns),
        }
    }

    /// The part of `0..len` that `rank` has, unless it has all.
    fn part(&self, axis: Axis, param: Param, len: usize, rank: usize) -> Option<Vec<Range<usize>>> {
        let layer = if let Param::Layer(layer, _) = param { layer } else { 0 };
        let group = rank / self.split.token_ranks;
        let groups = self.split.head_groups();
        Some(match axis {
            Axis::InputTokens => vec![self.embedded.clone()],
            Axis::OutputTokens => vec![self.vocab.clone()],
            Axis::FeedForward => vec![self.split.ffn(&self.model, layer, rank)],
            Axis::QueryHeads => part_of_each_section(&[len], group, groups),
            Axis::KvHeads => {
                let parts = self.model.layer_attention(layer).heads.kv_heads.min(groups);
                part_of_each_section(&[len], group * parts / groups, parts)
            }
            Axis::LatentQueries => self.part(Axis::HEADS, param, len, rank).filter(|_| self.split.divides_queries)?,
            Axis::Sections { leading, tiles } => {
                let tile = (len - leading.iter().sum::<usize>()) / tiles;
                let sections = leading.into_iter().filter(|len| *len > 0).chain(std::iter::repeat_n(tile, tiles));
                part_of_each_section(&Vec::from_iter(sections), rank, self.split.ranks)
            }
        })
    }
}

/// Part `index` of `parts` of each of the consecutive sections with these lengths.
fn part_of_each_section(sections: &[usize], index: usize, parts: usize) -> Vec<Range<usize>> {
    let part = |start: &mut usize, len: &usize| {
        let first = std::mem::replace(start, *start + len) + len / parts * index;
        Some(first..first + len / parts)
    };
    sections.iter().scan(0, part).collect()
}
