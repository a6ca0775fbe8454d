//! What a block declares about each of its tensors, and a mixer about its state, its work and its ranks.

use std::ops::Add;

use distkv_compute::device::IndexShape;
use distkv_error::Problem;

use crate::config::ModelConfig;
use crate::params::OptionalParams;
use crate::weights::LayerParam;

/// What one kind of mixer declares, as `layer` of a model.
pub(crate) trait MixerSpec {
    fn tensor(&self, config: &ModelConfig, layer: usize, param: LayerParam) -> Option<TensorSpec>;

    /// The projection of its output to the residual stream.
    fn output(&self) -> LayerParam {
        LayerParam::O
    }

    /// What it keeps for each sequence besides KV.
    fn state(&self, config: &ModelConfig) -> Option<State> {
        let _ = config;
        None
    }

    fn work(&self, config: &ModelConfig, layer: usize) -> MixerWork;

    /// The error says why this many tensor-parallel ranks cannot divide it.
    fn check_ranks(&self, config: &ModelConfig, layer: usize, ranks: usize) -> Result<(), Problem>;

    /// Reduces the sizes that it does not take from the model's attention heads to those of one of `ranks`.
    fn narrow(&mut self, ranks: usize) {
        let _ = ranks;
    }

    /// Shortens spans of tokens, so that the short sequences of a self-test exceed them.
    fn shorten(&mut self) {}
}

/// Rows of f32 in a sequence's recurrent state. All mixers of a model have the same `row_len`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct State {
    pub rows: usize,
    pub row_len: usize,
}

/// Checks that `ranks` can have equal parts of `count` of `what`.
pub(crate) fn divides(count: usize, what: &str, ranks: usize) -> Result<(), Problem> {
    match count.is_multiple_of(ranks) {
        true => Ok(()),
        false => Err(Problem(format!("it does not divide the model's {count} {what}"))),
    }
}

/// KV heads are replicated if there are fewer than `groups` of ranks.
pub(crate) fn check_kv_heads(kv_heads: usize, groups: usize) -> Result<(), Problem> {
    match kv_heads.is_multiple_of(groups) || groups.is_multiple_of(kv_heads) {
        true => Ok(()),
        false => Err(Problem(format!("it is neither a divisor nor a multiple of the model's {kv_heads} KV heads"))),
    }
}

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
    /// LoRA adapters may update it. An adapter's id counts these tensors, so the set must not change for a released model.
    pub is_adapted: bool,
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
        Self { kind, shape, name, gguf_name: "", split: Split::Whole, is_adapted: false, exists: |_| true }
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

    pub(crate) fn adapted(self) -> Self {
        Self { is_adapted: true, ..self }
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

/// A linear layer that adapters may update.
pub(crate) fn projection(name: &'static str, outputs: usize, inputs: usize) -> TensorSpec {
    linear(name, outputs, inputs).adapted()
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
