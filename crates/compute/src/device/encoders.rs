//! The kernels that only encoders need. An encoder has no KV pool: its batch is a number of whole inputs, packed without
//! padding, and attention reads keys and values where the projection has written them.

use serde::{Deserialize, Serialize};

use super::tensor::RawTensor;
use super::{AttentionShape, DeviceError, HeadNorms, ImageKernels, LayerKernels, Norm, Result, Steps};

/// The indices of one token in the [`EmbeddingTables`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackedRow {
    pub token: u32,
    /// Also selects the row of a RoPE table.
    pub position: u32,
    pub token_type: u32,
}

/// The rows of one input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackedInput {
    pub first: u32,
    pub rows: u32,
    /// Leading rows that pooling ignores; fewer than `rows`.
    pub skipped: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PackedBatch {
    pub rows: Vec<PackedRow>,
    /// In order, and without gaps.
    pub inputs: Vec<PackedInput>,
}

impl PackedBatch {
    /// The kernels rely on this check for their bounds.
    pub fn check(&self, max_rows: usize) -> Result<()> {
        let follows =
            |end: u32, it: &PackedInput| end.checked_add(it.rows).filter(|_| it.first == end && it.skipped < it.rows);
        match self.inputs.iter().try_fold(0, follows) {
            Some(end) if end as usize == self.rows.len() && (1..=max_rows).contains(&self.rows.len()) => Ok(()),
            _ => Err(DeviceError::Unsupported(format!("invalid batch: its inputs must cover 1 to {max_rows} rows"))),
        }
    }

    /// The rows of the longest input.
    pub fn longest(&self) -> usize {
        self.inputs.iter().map(|input| input.rows as usize).max().unwrap_or(0)
    }
}

/// A token's embedding is `words[token] · scale + positions[position] + types[token_type]`.
pub struct EmbeddingTables<T> {
    pub words: T,
    pub scale: f32,
    pub positions: Option<T>,
    pub types: Option<T>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    Gelu,
    /// GELU's approximation with tanh.
    GeluTanh,
    Silu,
    Relu,
}

/// A linear layer.
pub struct Projection<M, V> {
    pub weight: M,
    pub bias: Option<V>,
}

/// `down(activation(up(x)))`. With a gate, the first half of `up`'s outputs is activated, and multiplied by the second.
pub struct Mlp<M, V> {
    pub up: Projection<M, V>,
    pub activation: Activation,
    pub is_gated: bool,
    pub down: Projection<M, V>,
}

/// Which keys of its own input a query attends to, and what is added to their scores.
pub struct Visibility<'a, V> {
    /// A key is visible if its distance from the query, in either direction, is below this.
    pub window: Option<u32>,
    /// `[heads, 2 · n − 1]` for inputs of up to `n` rows. A score gets the entry `n − 1 + query − key` of its head.
    pub relative_bias: Option<&'a V>,
}

/// How the rows of an input become one vector. The order is the one in which sentence-transformers concatenates them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolingMode {
    /// The first row.
    Cls,
    Max,
    Mean,
    /// The sum, divided by the square root of the number of rows.
    MeanSqrtLen,
    /// The mean, in which row `i` of the input has the weight `i + 1`.
    WeightedMean,
    LastToken,
}

/// A step of an encoder calls [`begin_batch`](Self::begin_batch), the kernels, and [`Steps::end_step`]. Among the other
/// traits' kernels, it may call those that neither read the step's tokens nor use a pool.
pub trait EncoderKernels: Steps + LayerKernels + ImageKernels {
    /// Embeddings `[entries, cols]`, in a layout for lookups.
    type Table: Send + Sync;

    /// A linear layer's weights, in a layout for batches of many rows.
    type Weights: Send + Sync;

    /// Like [`load_matrix`](super::Storage::load_matrix).
    fn load_weights(&mut self, parts: &[RawTensor<'_>]) -> Result<Self::Weights>;

    /// Loads an f32, f16 or bf16 tensor.
    fn load_table(&mut self, tensor: RawTensor<'_>) -> Result<Self::Table>;

    /// Checks that the device supports these heads, and allocates the scratch space for inputs of up to `rows` rows.
    fn reserve_encoder(&mut self, rows: usize, heads: &AttentionShape) -> Result<()>;

    fn begin_batch(&mut self, batch: &PackedBatch) -> Result<()>;

    /// Writes the embeddings of the batch's rows to `out`, which is f32.
    fn embed_batch(&mut self, tables: &EmbeddingTables<Self::Table>, out: &mut Self::Buffer);

    /// Normalizes the rows of `x`, which is f32, in place, and copies the result to `copy` in the compute dtype. With a
    /// `bias` the norm is a LayerNorm, and otherwise an RMSNorm.
    fn norm_in_place(
        &mut self,
        x: &mut Self::Buffer,
        norm: Norm<'_, Self::Vector>,
        bias: Option<&Self::Vector>,
        copy: &mut Self::Buffer,
    );

    /// `out[r] = x[r] · Wᵀ (+ bias)`, or with `add`, `out[r] += …`, for the batch's rows.
    fn project(
        &mut self,
        x: &Self::Buffer,
        layer: &Projection<Self::Weights, Self::Vector>,
        add: bool,
        out: &mut Self::Buffer,
    );

    /// `out[r] += mlp(x[r])`. `scratch` is as wide as the outputs of `mlp.up`, and the inputs of `mlp.down`.
    fn add_mlp(
        &mut self,
        x: &Self::Buffer,
        mlp: &Mlp<Self::Weights, Self::Vector>,
        scratch: &mut [Self::Buffer; 2],
        out: &mut Self::Buffer,
    );

    /// Applies the head norms and RoPE to the queries and keys in `qkv`. A row of `table`, which is `[positions,
    /// head_dim]`, has a position's cosines and then its sines. The pairs are (i, i + head_dim / 2).
    fn rotate(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Self::Vector>>,
        table: &Self::Vector,
        qkv: &mut Self::Buffer,
    );

    /// Bidirectional attention within each input.
    fn attend_within(
        &mut self,
        shape: &AttentionShape,
        visibility: Visibility<'_, Self::Vector>,
        qkv: &Self::Buffer,
        out: &mut Self::Buffer,
    );

    /// Pools the rows of each input into its row of `out`, from the column `first` on. Both buffers are f32.
    fn pool_inputs(&mut self, x: &Self::Buffer, mode: PoolingMode, first: usize, out: &mut Self::Buffer);
}
