//! The rows or columns of each parameter that belong to a tensor-parallel rank.

use std::ops::Range;

use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{DeltaShape, UpdateRule};

use super::Share;
use crate::config::{AttentionKind, Mixer};
use crate::weights::{LayerParam as P, Param};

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
        let (rank, ranks, model) = (self.tensor_rank()?, self.split.ranks, &self.model);
        let (layer, param) = match param {
            Param::Embedding => return Some(Cut::Rows(vec![self.embedded.clone()])),
            Param::LmHead => return Some(Cut::Rows(vec![self.vocab.clone()])),
            Param::Layer(layer, param) => (layer, param),
            _ => return None,
        };
        // Each section, such as Q or K of a fused matrix, holds its heads in order and is divided separately.
        let heads = |sections: &[usize]| part_of_each_section(sections, rank, ranks);
        let (group, groups) = (rank / self.split.token_ranks, self.split.head_groups());
        let query_heads = |len: usize| part_of_each_section(&[len], group, groups);
        let kv_heads = |len: usize| {
            let parts = model.layer_attention(layer).heads.kv_heads.min(groups);
            part_of_each_section(&[len], group * parts / groups, parts)
        };
        let ffn = || vec![self.split.ffn(model, layer, rank)];
        let RawTensor { rows, cols, .. } = *tensor;
        Some(match (param, model.mixers[layer]) {
            (P::HeadLogits, _) => Cut::Rows(vec![self.vocab.clone()]),
            (P::Gate | P::Up, _) => Cut::Rows(ffn()),
            (P::Down | P::GateBias | P::UpBias, _) => Cut::Columns(ffn()),
            (P::Q, Mixer::Latent { .. }) if !self.split.divides_queries => return None,
            (P::Q, Mixer::Latent { .. }) | (P::DeltaQkvz | P::DeltaBa, _) => Cut::Rows(heads(&[rows])),
            (P::Q | P::OutputDown, _) => Cut::Rows(query_heads(rows)),
            (P::QBias | P::Sinks, _) => Cut::Columns(query_heads(cols)),
            (P::O, _) => Cut::Columns(heads(&[cols])),
            (P::K | P::V, _) => Cut::Rows(kv_heads(rows)),
            (P::KBias | P::VBias, _) => Cut::Columns(kv_heads(cols)),
            (P::QNorm, Mixer::Attention(AttentionKind { norm_spans_heads: true, .. })) => {
                Cut::Columns(query_heads(cols))
            }
            (P::KNorm, Mixer::Attention(AttentionKind { norm_spans_heads: true, .. })) => Cut::Columns(kv_heads(cols)),
            (P::MambaC | P::MambaB | P::MambaX, _) => Cut::Rows(heads(&[rows])),
            (P::DeltaQ | P::DeltaK | P::DeltaV | P::DeltaQConv | P::DeltaKConv | P::DeltaVConv, _) => {
                Cut::Rows(heads(&[rows]))
            }
            (P::DeltaConv | P::MambaConvBias, Mixer::Recurrent(shape)) if shape.rule == UpdateRule::Mamba2 => {
                let channels = heads(&[shape.value_width(), shape.key_width(), shape.key_width()]);
                if param == P::DeltaConv { Cut::Rows(channels) } else { Cut::Columns(channels) }
            }
            (P::DeltaNorm | P::MambaSkip, Mixer::Recurrent(shape)) if shape.rule == UpdateRule::Mamba2 => {
                Cut::Columns(heads(&[cols]))
            }
            (P::DeltaQkv | P::DeltaConv, Mixer::Recurrent(shape)) => {
                Cut::Rows(heads(&[vec![shape.key_width(); 2], value_sections(&shape, shape.value_width())].concat()))
            }
            (P::DeltaZ | P::DeltaB | P::DeltaA, Mixer::Recurrent(shape)) => {
                Cut::Rows(heads(&value_sections(&shape, rows)))
            }
            (P::DeltaLogRate | P::DeltaRate | P::DeltaTimeBias | P::DeltaOut, Mixer::Recurrent(shape)) => {
                Cut::Columns(heads(&value_sections(&shape, cols)))
            }
            _ => return None,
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

/// Divides `len` elements of a delta net's value heads into sections that each follow the order of the key heads.
fn value_sections(shape: &DeltaShape, len: usize) -> Vec<usize> {
    let count = if shape.tiled_heads { shape.value_heads / shape.key_heads } else { 1 };
    vec![len / count; count]
}
