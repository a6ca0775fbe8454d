//! The division of a model among all ranks of an instance.

use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::LayerAttention;
use distkv_kv::groups::{LocalGroups, Windows};
use distkv_kv::rblock::KvDtype;

use super::stages::{self, StageWeights};
use super::tensor::TensorSplit;
use super::{Layout, LayoutError, Share, max_stages, tensor_sizes};
use crate::config::{Mixer, ModelConfig};
use crate::params::possible_params;
use crate::weights::{Param, WeightSource};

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
            && kinds.iter().all(|kind| *kind == kinds[0])
            && !self.model.mixers.iter().any(Mixer::shares_selection);
        let cuts = self.stages.iter().skip(1).filter(|_| !is_uniform).map(|layers| layers.start as u64);
        let format: Vec<_> = std::iter::once(self.split.ranks as u64).chain(cuts).collect();
        if format == [1] { Vec::new() } else { format }
    }

    /// The local groups that the instance's scheduler works with: the most window groups or state blocks that any stage
    /// needs. A stage that needs fewer uses the first ones. Index keys have the shortest span of any stage.
    pub fn local_groups(&self, block_tokens: usize, dtype: KvDtype) -> LocalGroups {
        let of_stage = |stage| {
            let groups = self.share(stage * self.split.ranks).config.layer_groups();
            groups.local(&groups.shape(block_tokens, dtype))
        };
        (0..self.stages.len()).map(of_stage).fold(LocalGroups::default(), |most, stage| match (most, stage) {
            (LocalGroups::Windows(a), LocalGroups::Windows(b)) => {
                Windows { groups: a.groups.max(b.groups), tokens: a.tokens.max(b.tokens) }.into()
            }
            (LocalGroups::Index { span: a }, LocalGroups::Index { span: b }) => LocalGroups::Index { span: a.min(b) },
            (_, index @ LocalGroups::Index { .. }) => index,
            // A hybrid model has no window groups.
            (a, b) => LocalGroups::State(a.count().max(b.count())),
        })
    }
}

/// For each tensor-parallel size up to `max_tensor`, the layout with the fewest stages in which no rank has more than
/// `bytes` of weights. Ordered by the number of ranks.
pub fn layouts_that_fit(
    config: &ModelConfig,
    weights: &dyn WeightSource,
    bytes: u64,
    max_tensor: usize,
) -> Vec<Layout> {
    let fits = |&layout: &Layout| {
        let partition = Partition::new(config, weights, layout, &vec![1; layout.pipeline]);
        let mut first_ranks = (0..layout.ranks()).step_by(layout.tensor);
        partition.is_ok_and(|partition| first_ranks.all(|rank| partition.share(rank).weight_bytes(weights) <= bytes))
    };
    let fewest_stages = |tensor: usize| {
        let least = weights.total_bytes().div_ceil(bytes.max(1)).div_ceil(tensor as u64).max(1) as usize;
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
    for param in possible_params(&share.config) {
        if let Param::Layer(layer, _) = param {
            layers[layer] += bytes(param);
        }
    }
    let head = if share.config.tied_embeddings { Param::Embedding } else { Param::LmHead };
    StageWeights { layers, embedding: bytes(Param::Embedding), head: bytes(head) }
}
