//! What a block declares about each of its tensors, and a mixer about its work.

use std::ops::Add;

use distkv_compute::device::IndexShape;

use crate::params::OptionalParams;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Work {
    pub bytes: f64,
    pub flops: f64,
}

impl Work {
    pub(crate) fn new(bytes: usize, flops: usize) -> Self {
        Self { bytes: bytes as f64, flops: flops as f64 }
    }

    pub(crate) fn times(self, factor: f64) -> Self {
        Self { bytes: self.bytes * factor, flops: self.flops * factor }
    }
}

impl Add for Work {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, flops: self.flops + other.flops }
    }
}

/// What a mixer does besides its linear layers. A sequence reads the bytes once in a step, and each row does the FLOPs.
#[derive(Clone, Copy, Debug, Default)]
pub struct MixerWork {
    /// For each token of the context that it attends to.
    pub key: Work,
    /// For each token of the context, to select those.
    pub index_key: Work,
    /// Whatever the context: a window or a recurrent state.
    pub sequence: Work,
}

impl MixerWork {
    pub(crate) fn attending(key: Work, index: Option<IndexShape>) -> Self {
        let index_key =
            |it: IndexShape| Work::new(2 * it.dim, 2 * it.heads * it.dim).times((it.pooling as f64).recip());
        Self { key, index_key: index.map(index_key).unwrap_or_default(), ..Self::default() }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct TensorSpec {
    pub kind: TensorKind,
    /// Rows and columns. A vector has one row.
    pub shape: (usize, usize),
    /// The usual name in Hugging Face checkpoints, relative to the layer or to the model. It is empty if the family or the
    /// arrangement of the experts decides it.
    pub name: &'static str,
    /// The same in GGUF files. It is empty for the LM head, and if they have no such tensor.
    pub gguf_name: &'static str,
    pub split: Split,
    /// Whether a checkpoint has the tensor.
    pub exists: fn(&OptionalParams) -> bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TensorKind {
    /// The `[outputs, inputs]` of a linear layer, which checkpoints may quantize.
    Linear,
    /// Any other matrix, such as an embedding or a router.
    Matrix,
    /// `[channels, taps]`.
    Convolution,
    Vector,
    Scalar,
}

/// What each tensor-parallel rank has of a tensor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Split {
    Whole,
    /// Only the first rank has it, because the all-reduce would add it once for each rank.
    FirstRank,
    Rows(Axis),
    Columns(Axis),
}

/// What the rows or the columns of a tensor stand for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Axis {
    InputTokens,
    OutputTokens,
    /// The columns of the dense MLP or of the shared expert.
    FeedForward,
    /// Ranks that divide the tokens have the same query heads.
    QueryHeads,
    KvHeads,
    /// Like [`Axis::HEADS`] if the ranks [divide the queries](crate::share::Share::divides_queries), and otherwise whole.
    LatentQueries,
    /// Sections that each have their heads in order, and are divided among all ranks: the `leading` ones that are not
    /// empty, and then `tiles` of equal length.
    Sections {
        leading: [usize; 2],
        tiles: usize,
    },
}

impl Axis {
    pub const HEADS: Self = Self::Sections { leading: [0; 2], tiles: 1 };
}

impl TensorSpec {
    pub(crate) fn new(kind: TensorKind, name: &'static str, shape: (usize, usize)) -> Self {
        Self { kind, shape, name, gguf_name: "", split: Split::Whole, exists: |_| true }
    }

    pub(crate) fn gguf(self, gguf_name: &'static str) -> Self {
        Self { gguf_name, ..self }
    }

    pub(crate) fn rows(self, axis: Axis) -> Self {
        Self { split: Split::Rows(axis), ..self }
    }

    pub(crate) fn columns(self, axis: Axis) -> Self {
        Self { split: Split::Columns(axis), ..self }
    }

    pub(crate) fn on_first_rank(self) -> Self {
        Self { split: Split::FirstRank, ..self }
    }

    pub(crate) fn when(self, exists: fn(&OptionalParams) -> bool) -> Self {
        Self { exists, ..self }
    }
}

pub(crate) fn linear(name: &'static str, outputs: usize, inputs: usize) -> TensorSpec {
    TensorSpec::new(TensorKind::Linear, name, (outputs, inputs))
}

pub(crate) fn matrix(name: &'static str, rows: usize, columns: usize) -> TensorSpec {
    TensorSpec::new(TensorKind::Matrix, name, (rows, columns))
}

pub(crate) fn convolution(name: &'static str, channels: usize, taps: usize) -> TensorSpec {
    TensorSpec::new(TensorKind::Convolution, name, (channels, taps))
}

pub(crate) fn vector(name: &'static str, len: usize) -> TensorSpec {
    TensorSpec::new(TensorKind::Vector, name, (1, len))
}
