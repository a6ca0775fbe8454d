//! One rank's share of a model, under tensor and pipeline parallelism.
//!
//! A [`Partition`] divides the layers among pipeline stages, and each stage's heads, feed-forward columns, experts, n-grams
//! and vocabulary among its tensor-parallel ranks. Norms, routers, indexers, per-layer input embeddings and the gates of
//! residual streams are replicated within a stage.
//!
//! Ranks that would store the same KV may [divide its tokens](Share::token_part) instead, and then have the same
//! attention heads up to the output projection. Every rank runs the same steps on a KV pool of its own.

mod alone;
mod collectives;
mod cut;
mod layout;
mod lockstep;
mod nccl;
mod partition;
mod slice;
mod stages;
mod tensor;

use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_kv::step::TokenPart;

use super::config::{ModelConfig, Ngrams};
use super::order::possible_params;
use super::weights::{LayerParam as P, Param, WeightSource};
use crate::spec::Split;
use tensor::TensorSplit;

pub(super) use alone::Alone;
pub use alone::Traffic;
pub(super) use collectives::StageRanks;
pub use collectives::{Collectives, GatheredLogits, Parts};
pub(crate) use cut::Cut;
pub use layout::{Layout, LayoutError};
pub use lockstep::{Lockstep, Peers};
pub use nccl::{GraphPeers, GraphState, Nccl, NcclHandle, check_nccl};
pub use partition::{Division, Partition, layouts_that_fit};
pub(super) use slice::Input;
pub use stages::max_stages;
pub use tensor::tensor_sizes;

/// The part of a model that one rank loads and computes.
#[derive(Clone, Debug)]
pub struct Share {
    /// The rank's layers, renumbered from 0, with its heads and feed-forward columns. The vocabulary and the number of
    /// experts are the whole model's.
    pub config: ModelConfig,
    /// The rank's layers in the whole model.
    pub layers: Range<usize>,
    /// The rank's rows of the LM head, and therefore its columns of the logits.
    pub vocab: Range<usize>,
    /// The rank's rows of the embedding.
    pub embedded: Range<usize>,
    model: Arc<ModelConfig>,
    split: TensorSplit,
    tensor_rank: usize,
}

impl Share {
    /// The share of an instance's only rank.
    pub fn whole(config: &ModelConfig) -> Self {
        Self::new(Arc::new(config.clone()), 0..config.layers, TensorSplit::NONE, 0)
    }

    fn new(model: Arc<ModelConfig>, layers: Range<usize>, split: TensorSplit, tensor_rank: usize) -> Self {
        let config = split.narrow(model.of_layers(layers.clone()), tensor_rank);
        let [vocab, embedded] = [model.vocab, model.input_vocab()].map(|tokens| split.vocab(tokens, tensor_rank));
        Self { config, layers, vocab, embedded, model, split, tensor_rank }
    }

    /// The rank embeds tokens.
    pub fn is_first_stage(&self) -> bool {
        self.layers.start == 0
    }

    /// The rank computes logits.
    pub fn is_last_stage(&self) -> bool {
        self.layers.end == self.model.layers
    }

    /// The rank's index in its stage, or `None` if it is alone there.
    pub fn tensor_rank(&self) -> Option<usize> {
        (self.split.ranks > 1).then_some(self.tensor_rank)
    }

    /// The number of ranks in the stage.
    pub(super) fn tensor_ranks(&self) -> usize {
        self.split.ranks
    }

    /// The tokens of each rBlock that the rank stores. Its pool's blocks hold only these tokens, so they are smaller
    /// than the blocks that a step refers to.
    pub fn token_part(&self) -> TokenPart {
        let count = self.split.token_ranks;
        TokenPart { index: (self.tensor_rank % count) as u32, count: count as u32 }
    }

    /// The rank projects only its own heads' queries of latent attention.
    pub fn divides_queries(&self) -> bool {
        self.split.divides_queries
    }

    /// The whole model's configuration.
    pub fn model(&self) -> &ModelConfig {
        &self.model
    }

    /// The rank's routed experts in each MoE layer.
    pub fn experts(&self) -> Range<usize> {
        self.split.experts(&self.model, self.tensor_rank)
    }

    /// Bytes of the rank's weights, counted like [`WeightSource::total_bytes`].
    pub fn weight_bytes(&self, weights: &dyn WeightSource) -> u64 {
        possible_params(&self.model).map(|param| self.param_bytes(weights, param)).sum()
    }

    /// The rank's shards of the table of n-grams in a `layer` of the whole model.
    pub(super) fn shards(&self, layer: usize) -> Range<usize> {
        self.split.shards(self.model.ngrams(layer).map_or(0, Ngrams::shards), self.tensor_rank)
    }

    /// The part of [`weight_bytes`](Self::weight_bytes) that [stays in host memory](Param::is_in_host_memory).
    pub fn host_bytes(&self, weights: &dyn WeightSource) -> u64 {
        let params = possible_params(&self.model).filter(|param| param.is_in_host_memory());
        params.map(|param| self.param_bytes(weights, param)).sum()
    }

    /// The part of [`weight_bytes`](Self::weight_bytes) that takes the memory of the rank's device.
    pub fn device_bytes(&self, weights: &dyn WeightSource, is_gpu: bool) -> u64 {
        self.weight_bytes(weights) - if is_gpu { self.host_bytes(weights) } else { 0 }
    }

    /// The number of matrices that the rank stores as f16, because its columns begin or end inside a quantization block.
    pub fn dequantized_matrices(&self, weights: &dyn WeightSource) -> usize {
        let splits_blocks = |param| {
            let tensor = weights.get(param)?;
            self.cut(param, &tensor).filter(|cut| cut.splits_blocks(tensor.dtype))
        };
        possible_params(&self.model).filter(|param| self.holds(*param)).filter_map(splits_blocks).count()
    }

    /// The whole model's name for a parameter of [`config`](Self::config), or `None` if the rank has no part of it.
    pub(super) fn locate(&self, param: Param) -> Option<Param> {
        let param = match param {
            Param::Layer(layer, param) => Param::Layer(self.layers.start + layer, param),
            other => other,
        };
        self.holds(param).then_some(param)
    }

    /// The rank's part of [`weight_bytes`](Self::weight_bytes) for a parameter of the whole model.
    pub(super) fn param_bytes(&self, weights: &dyn WeightSource, param: Param) -> u64 {
        let Some(tensor) = self.holds(param).then(|| weights.get(param)).flatten() else { return 0 };
        self.cut(param, &tensor).map_or(tensor.bytes.len() as u64, |cut| cut.bytes(&tensor))
    }

    /// The type and the shape of the rank's part of a parameter of the whole model, without its bytes.
    pub fn part_of<'a>(&self, weights: &'a dyn WeightSource, param: Param) -> Option<RawTensor<'a>> {
        let whole = RawTensor { bytes: &[], stored: None, ..self.holds(param).then(|| weights.get(param))?? };
        let Some(cut) = self.cut(param, &whole) else { return Some(whole) };
        let [rows, cols] = cut.ranges(&whole).map(|ranges| ranges.iter().map(Range::len).sum());
        Some(RawTensor {
            dtype: if cut.splits_blocks(whole.dtype) { DType::F16 } else { whole.dtype },
            rows,
            cols,
            ..whole
        })
    }

    /// The byte ranges of the parameter's tensor that the rank needs, if it needs only some rows as they are stored.
    pub(super) fn row_bytes(&self, weights: &dyn WeightSource, param: Param) -> Option<Vec<Range<usize>>> {
        let tensor = weights.get(param).filter(|_| weights.repack_inputs(param).is_empty())?;
        let Cut::Rows(rows) = self.cut(param, &tensor)? else { return None };
        let row = tensor.bytes.len() / tensor.rows;
        Some(rows.iter().map(|rows| rows.start * row..rows.end * row).collect())
    }

    pub(super) fn holds(&self, param: Param) -> bool {
        match param {
            Param::Embedding => {
                self.is_first_stage() || self.is_last_stage() && self.model.tied_embeddings || self.config.has_head()
            }
            Param::TokenInputs | Param::ContextInputs | Param::InputsNorm => self.is_first_stage(),
            Param::FinalNorm | Param::FinalReadDown | Param::FinalReadUp | Param::LmHead => self.is_last_stage(),
            Param::FinalScores | Param::FinalScoreBias | Param::FinalScoreFactor => self.is_last_stage(),
            Param::RopeLogFactors => true,
            Param::Layer(layer, _) if !self.layers.contains(&layer) => false,
            Param::Layer(layer, P::NgramShard(shard)) => self.shards(layer).contains(&(shard as usize)),
            Param::Layer(_, of) => match of.expert() {
                Some(expert) => self.experts().contains(&expert),
                None => self.tensor_rank == 0 || self.model.tensor(param).is_none_or(|it| it.split != Split::FirstRank),
            },
        }
    }
}
