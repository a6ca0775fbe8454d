//! Divides a model's files into the requests that read them. The plan depends only on the model, so all ranks of a job
//! ask for the same chunks.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::disk::{Stored, StoredFile};

use crate::config::ModelConfig;
use crate::order::possible_params;
use crate::weights::{LayerParam, Param, WeightSource};

/// The most bytes of one request.
pub const CHUNK_BYTES: usize = 4 << 20;
/// Tensors count as adjacent if no more than this much padding separates them.
const MAX_GAP: u64 = 63;

/// A range of a file that one or more parameters are made from.
pub(super) struct Extent {
    file: usize,
    offset: u64,
    pub len: usize,
    pub span: usize,
}

/// What is read into one buffer: one extent, or adjacent ones that together fit in a chunk.
pub(super) struct Span {
    pub file: usize,
    pub offset: u64,
    pub len: usize,
    /// Each extent's index, and its bytes in the span.
    pub extents: Vec<(usize, Range<usize>)>,
}

#[derive(Default)]
pub(super) struct ReadPlan {
    pub files: Vec<Arc<StoredFile>>,
    pub extents: Vec<Extent>,
    /// In about the order in which a model is loaded.
    pub spans: Vec<Span>,
    /// The extents of each parameter that is stored in files: its repack inputs if it has any, else its tensor.
    pub params: HashMap<Param, Vec<usize>>,
}

impl ReadPlan {
    pub fn new(config: &ModelConfig, source: &dyn WeightSource) -> Self {
        let mut params: Vec<_> = possible_params(config).collect();
        params.sort_by_key(|param| load_order(*param));
        let mut plan = Self::default();
        let mut known = HashMap::new();
        for part in params.chunk_by(|a, b| load_order(*a).0 == load_order(*b).0) {
            let first = plan.extents.len();
            for &param in part {
                for (Stored { file, offset }, len) in stored_ranges(source, param) {
                    let file = plan.index_of(file);
                    let index = *known.entry((file, offset, len)).or_insert(plan.extents.len());
                    if index == plan.extents.len() {
                        plan.extents.push(Extent { file, offset, len, span: 0 });
                    }
                    plan.params.entry(param).or_default().push(index);
                }
            }
            plan.add_spans(first);
        }
        plan
    }

    fn index_of(&mut self, file: &Arc<StoredFile>) -> usize {
        self.files.iter().rposition(|known| Arc::ptr_eq(known, file)).unwrap_or_else(|| {
            self.files.push(file.clone());
            self.files.len() - 1
        })
    }

    /// Groups the extents from `first` on into spans.
    fn add_spans(&mut self, first: usize) {
        let mut indices: Vec<_> = (first..self.extents.len()).collect();
        indices.sort_by_key(|&index| (self.extents[index].file, self.extents[index].offset));
        let mut spans: Vec<Span> = Vec::new();
        for index in indices {
            let Extent { file, offset, len, .. } = self.extents[index];
            let can_join = |span: &&mut Span| {
                let is_adjacent = span.file == file && offset <= span.offset + span.len as u64 + MAX_GAP;
                is_adjacent && span.len.max((offset - span.offset) as usize + len) <= CHUNK_BYTES
            };
            match spans.last_mut().filter(can_join) {
                Some(span) => {
                    let start = (offset - span.offset) as usize;
                    span.len = span.len.max(start + len);
                    span.extents.push((index, start..start + len));
                }
                None => spans.push(Span { file, offset, len, extents: vec![(index, 0..len)] }),
            }
        }
        spans.sort_by_key(|span| span.extents.iter().map(|(index, _)| *index).min());
        for span in spans {
            span.extents.iter().for_each(|(index, _)| self.extents[*index].span = self.spans.len());
            self.spans.push(span);
        }
    }

    /// The bytes of an extent in its span.
    pub fn range_of(&self, extent: usize) -> Range<usize> {
        let Extent { offset, len, span, .. } = self.extents[extent];
        let start = (offset - self.spans[span].offset) as usize;
        start..start + len
    }
}

/// The parts of a model in the order of loading, and within a layer the experts and the table of n-grams last.
fn load_order(param: Param) -> (usize, bool) {
    match param {
        Param::Embedding => (0, false),
        Param::LmHead => (1, false),
        Param::Layer(layer, param) => {
            (2 + layer, param.expert().is_some() || matches!(param, LayerParam::NgramShard(_)))
        }
        Param::FinalNorm
        | Param::TokenInputs
        | Param::ContextInputs
        | Param::InputsNorm
        | Param::RopeLogFactors
        | Param::FinalReadDown
        | Param::FinalReadUp
        | Param::FinalScores
        | Param::FinalScoreBias
        | Param::FinalScoreFactor => (usize::MAX, false),
    }
}

fn stored_ranges(source: &dyn WeightSource, param: Param) -> Vec<(Stored<'_>, usize)> {
    let Some(tensor) = source.get(param) else { return Vec::new() };
    match source.repack_inputs(param).as_slice() {
        [] => tensor.stored.map(|stored| (stored, tensor.bytes.len())).into_iter().collect(),
        inputs => inputs.iter().map(|input| (input.stored, input.bytes.len())).collect(),
    }
}
