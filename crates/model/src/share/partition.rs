//! The division of a model among all ranks of an instance.

use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::LayerAttention;
use distkv_error::Problem;
use distkv_kv::groups::{LocalGroups, Windows};
use distkv_kv::rblock::{KvDtype, KvShape};
use serde::{Deserialize, Serialize};

use super::stages::{self, StageWeights};
use super::tensor::TensorSplit;
use super::{Layout, LayoutError, Share, max_stages, tensor_sizes};
use crate::config::{Mixer, ModelConfig};
use crate::order::possible_params;
use crate::weights::{LayerParam, Param, WeightSource};

/// How the tensor-parallel ranks of a stage divide attention, where there is a choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Division {
    /// This many of the ranks that would store the same KV head divide its tokens. Latents are divided among all ranks.
    pub token_ranks: usize,
    /// The bytes of weights that a device reads in the time of one collective. A query projection of latent attention is
    /// divided, at the price of an all-gather, if that saves a rank more than this.
    pub collective_bytes: u64,
}

impl Division {
    /// A CPU core reads a few dozen KB in the time of a collective, which is less than any real model's projection.
    pub const CPU: Self = Self { token_ranks: 1, collective_bytes: 0 };
    /// As in the simulator, a collective over NVLink takes 5 µs and its reordering 2 µs, and an H200 reads 3.9 MB in each.
    pub const GPU: Self = Self { token_ranks: 1, collective_bytes: 27_000_000 };
}

#[derive(Clone, Debug)]
pub struct Partition {
    model: Arc<ModelConfig>,
    split: TensorSplit,
    /// The layers of each stage.
    stages: Vec<Range<usize>>,
}

impl Partition {
    /// Divides the layers so that the longest context fits `stage_memory`: the bytes that each rank of a stage has
    /// for weights and KV. The same arguments give the same partition.
    ///
    /// # Panics
    ///
    /// Unless `stage_memory` has one entry per stage.
    pub fn new(
        config: &ModelConfig,
        weights: &dyn WeightSource,
        layout: Layout,
        stage_memory: &[u64],
    ) -> Result<Self, LayoutError> {
        let split = TensorSplit::new(config, weights, layout.tensor).map_err(|reason| LayoutError::Tensor {
            size: layout.tensor,
            reason: reason.0,
            sizes: tensor_sizes(config, weights),
        })?;
        stages::check(config, layout.pipeline).map_err(|reason| LayoutError::Pipeline {
            size: layout.pipeline,
            reason: reason.0,
            max: max_stages(config),
        })?;
        assert_eq!(stage_memory.len(), layout.pipeline, "each stage has a memory size");
        let model = Arc::new(config.clone());
        let first_rank = Share::new(model.clone(), 0..config.layers, split, 0);
        let stages = stages::balance(config, &stage_weights(&first_rank, weights), stage_memory);
        Ok(Self { model, split, stages })
    }

    /// Divides attention as `division` says. The stages keep their layers.
    pub fn divide(mut self, weights: &dyn WeightSource, division: Division) -> Result<Self, LayoutError> {
        let Division { token_ranks: size, collective_bytes } = division;
        self.split = self.divide_tokens(size).map_err(|reason| LayoutError::Tokens {
            size,
            reason: reason.0,
            sizes: self.token_sizes(),
        })?;
        let latent = self.model.mixers.iter().position(|mixer| matches!(mixer, Mixer::Latent(_)));
        let queries = latent.and_then(|layer| weights.get(Param::Layer(layer, LayerParam::Q)));
        let saved = queries.map_or(0, |q| q.bytes.len() - q.bytes.len() / self.split.ranks);
        self.split.divides_queries = saved as u64 > collective_bytes;
        Ok(self)
    }

    fn divide_tokens(&self, token_ranks: usize) -> Result<TensorSplit, Problem> {
        let split = self.split.divide_tokens(&self.model, token_ranks)?;
        // The scheduler needs the instance's whole blocks to see all their tokens.
        match token_ranks == 1 || (Self { split, ..self.clone() }).has_whole_blocks() {
            true => Ok(split),
            false => Err("the stages would have KV heads of different sizes".into()),
        }
    }

    /// The pools of all ranks differ only in their number of layers, so that they can be joined into rBlocks.
    pub fn has_whole_blocks(&self) -> bool {
        let shape =
            |stage| KvShape { layers: 0, ..self.share(stage * self.split.ranks).config.kv_shape(1, KvDtype::Bf16) };
        (1..self.stages.len()).all(|stage| shape(stage) == shape(0))
    }

    /// The values of [`Division::token_ranks`] that give different layouts, ascending.
    pub fn token_sizes(&self) -> Vec<usize> {
        let most = if self.model.divides_latents() { 1 } else { self.split.ranks };
        (1..=most).filter(|&size| self.divide_tokens(size).is_ok()).collect()
    }

    pub fn layout(&self) -> Layout {
        Layout { tensor: self.split.ranks, pipeline: self.stages.len() }
    }

    /// # Panics
    ///
    /// If the layout has no such rank.
    pub fn share(&self, rank: usize) -> Share {
        let layout = self.layout();
        Share::new(self.model.clone(), self.stages[layout.stage(rank)].clone(), self.split, layout.tensor_rank(rank))
    }

    /// Identifies the layout of an rBlock's contents across the ranks. It is empty if the layout is the same as on a
    /// single device.
    pub fn block_format(&self) -> Vec<u64> {
        let kind = |layer: LayerAttention| (layer.heads.kv_heads, layer.heads.head_dim, layer.window);
        let kinds: Vec<_> = self.model.attention_layers().map(kind).collect();
        // Otherwise each stage has its own layer groups.
        let is_uniform = kinds.len() == self.model.layers
            && !self.model.has_state()
            && kinds.iter().all(|kind| *kind == kinds[0])
            && !self.model.mixers.iter().any(Mixer::shares_selection)
            && !(0..self.model.layers).any(|layer| self.model.shares_latents(layer));
        let cuts = self.stages.iter().skip(1).filter(|_| !is_uniform).map(|layers| layers.start as u64);
        let mut format: Vec<_> = std::iter::once(self.split.ranks as u64).chain(cuts).collect();
        // Latents have one layout only. No stage begins at layer 0, so that separates the two lists.
        if self.split.token_ranks > 1 && !self.model.divides_latents() {
            format.extend([0, self.split.token_ranks as u64]);
        }
        if format == [1] { Vec::new() } else { format }
    }

    /// The local groups that the instance's scheduler works with: the most window groups or state blocks that any stage
    /// needs. A stage that needs fewer uses the first ones. Index keys have the shortest span of any stage.
    pub fn local_groups(&self, block_tokens: usize, dtype: KvDtype) -> LocalGroups {
        let of_stage = |stage| {
            let groups = self.share(stage * self.split.ranks).config.layer_groups();
            groups.local(&groups.shape(block_tokens, dtype))
        };
        let stages: Vec<_> = (0..self.stages.len()).map(of_stage).collect();
        let state = stages.iter().filter_map(LocalGroups::state_blocks).max();
        let widest = |most: Windows, stage: &LocalGroups| match stage {
            LocalGroups::Windows(it) => {
                Windows { groups: most.groups.max(it.groups), tokens: most.tokens.max(it.tokens) }
            }
            _ => most,
        };
        let span = stages.iter().filter_map(|stage| Some(stage.index()?.span)).min();
        LocalGroups::new(stages.iter().fold(Windows::default(), widest), state, span)
    }
}

/// For each tensor-parallel size up to `max_tensor`, the layout with the fewest stages in which no rank has more than
/// `bytes` of weights on its device. Ordered by the number of ranks.
pub fn layouts_that_fit(
    config: &ModelConfig,
    weights: &dyn WeightSource,
    (bytes, is_gpu): (u64, bool),
    max_tensor: usize,
) -> Vec<Layout> {
    let fits = |&layout: &Layout| {
        let partition = Partition::new(config, weights, layout, &vec![1; layout.pipeline]);
        let mut first_ranks = (0..layout.ranks()).step_by(layout.tensor);
        partition
            .is_ok_and(|partition| first_ranks.all(|rank| partition.share(rank).device_bytes(weights, is_gpu) <= bytes))
    };
    let total = Share::whole(config).device_bytes(weights, is_gpu);
    let fewest_stages = |tensor: usize| {
        let least = total.div_ceil(bytes.max(1)).div_ceil(tensor as u64).max(1) as usize;
        (least..=max_stages(config)).map(|pipeline| Layout { tensor, pipeline }).find(fits)
    };
    let tensor_sizes = tensor_sizes(config, weights).into_iter().filter(|tensor| *tensor <= max_tensor);
    let mut layouts: Vec<_> = tensor_sizes.filter_map(fewest_stages).collect();
    layouts.sort_by_key(|layout| (layout.ranks(), layout.pipeline));
    layouts
}

/// `share` has all layers.
fn stage_weights(share: &Share, weights: &dyn WeightSource) -> StageWeights {
    let bytes = |param| share.param_bytes(weights, param);
    let mut layers = vec![0; share.config.layers];
    for param in possible_params(&share.config).filter(|param| !param.is_in_host_memory()) {
        if let Param::Layer(layer, _) = param {
            layers[layer] += bytes(param);
        }
    }
    let head = if share.config.tied_embeddings { Param::Embedding } else { Param::LmHead };
    // A prediction head needs the embedding too.
    let has_both = share.config.has_head() && head != Param::Embedding;
    let embedding = bytes(Param::Embedding);
    StageWeights { layers, embedding, head: bytes(head) + u64::from(has_both) * embedding }
}
