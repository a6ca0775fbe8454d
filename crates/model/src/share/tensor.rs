//! Tensor parallelism: the heads, feed-forward columns, experts and vocabulary of each rank of a stage.

use std::ops::Range;

use distkv_compute::device::AttentionShape;
use distkv_error::Problem;

use super::cut::block_len;
use crate::config::{Head, ModelConfig};
use crate::spec::check_kv_heads;
use crate::weights::{LayerParam as P, Param, WeightSource};

/// Where possible, a matrix is divided at a multiple of this, which fills the GEMM kernels' tiles.
const TILE: usize = 32;
/// The most columns that share a scale in a safetensors checkpoint.
const LARGEST_BLOCK: usize = 128;

/// The tensor-parallel sizes that the model allows, ascending.
pub fn tensor_sizes(config: &ModelConfig, weights: &dyn WeightSource) -> Vec<usize> {
    (1..=config.attention.heads).filter(|&ranks| TensorSplit::new(config, weights, ranks).is_ok()).collect()
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TensorSplit {
    pub ranks: usize,
    /// This many consecutive ranks have the same attention heads, and divide the tokens.
    pub token_ranks: usize,
    /// Each rank projects only its own heads' queries of latent attention, and gathers the others.
    pub divides_queries: bool,
    /// The columns of the dense MLPs, and of the shared experts, are divided at multiples of these.
    dense_unit: usize,
    shared_unit: usize,
}

impl TensorSplit {
    pub const NONE: Self = Self { ranks: 1, token_ranks: 1, divides_queries: false, dense_unit: 1, shared_unit: 1 };

    /// The error says why the model cannot be divided among this many ranks.
    pub fn new(config: &ModelConfig, weights: &dyn WeightSource, ranks: usize) -> Result<Self, Problem> {
        match ranks {
            0 => return Err("a stage needs at least one rank".into()),
            1 => return Ok(Self::NONE),
            _ => {}
        }
        (0..config.layers).try_for_each(|layer| check_layer(config, layer, ranks))?;
        at_least(config.vocab, "tokens in its vocabulary", ranks)?;
        check_widths(config, ranks)?;
        let unit = |width: usize, is_moe: bool| {
            let is_wanted =
                |&layer: &usize| config.experts(layer).is_some() == is_moe && config.assistant_at(layer).is_none();
            let layers = (0..config.layers).filter(is_wanted);
            let downs = layers.filter_map(|layer| weights.get(Param::Layer(layer, P::Down)));
            let blocks = downs.map(|down| {
                let scaled = down.scales.map(|scales| scales.block.1).filter(|block| *block < down.cols);
                scaled.unwrap_or(block_len(down.dtype))
            });
            unit(width, blocks.max().unwrap_or(1), ranks)
        };
        let shared = config.mixture.as_ref().map_or(0, |mixture| mixture.shared);
        let token_ranks = if config.divides_latents() { ranks } else { 1 };
        let dense_unit = unit(config.ffn, false);
        let shared_unit = unit(shared, true);
        Ok(Self { ranks, token_ranks, divides_queries: false, dense_unit, shared_unit })
    }

    /// Makes `token_ranks` of the ranks that would store the same KV head divide its tokens.
    pub fn divide_tokens(self, config: &ModelConfig, token_ranks: usize) -> Result<Self, Problem> {
        if !self.ranks.is_multiple_of(token_ranks) {
            return Err(Problem(format!("it does not divide the tensor-parallel size {}", self.ranks)));
        }
        // Latents are always divided among all ranks.
        if token_ranks == 1 || config.divides_latents() {
            return Ok(self);
        }
        if config.index_shape().is_some() {
            return Err("dividing pooled index keys by tokens is not implemented".into());
        }
        let kv_heads = config.attention_layers().map(|layer| layer.heads.kv_heads).min().unwrap_or(self.ranks);
        let copies = (self.ranks / kv_heads).max(1);
        if !copies.is_multiple_of(token_ranks) {
            let ranks = if copies == 1 { "only one rank".into() } else { format!("{copies} ranks") };
            return Err(Problem(format!("each of the model's {kv_heads} KV heads is on {ranks}")));
        }
        let groups = self.ranks / token_ranks;
        for layer in config.attention_layers() {
            check_kv_heads(layer.heads.kv_heads, groups)?;
            // See `KvShape::joined`.
            if !layer.heads.head_dim.is_multiple_of(token_ranks) {
                return Err(Problem(format!("it does not divide the head dimension {}", layer.heads.head_dim)));
            }
        }
        check_widths(config, groups).map(|()| Self { token_ranks, ..self })
    }

    /// The number of groups of ranks that divide the attention heads.
    pub fn head_groups(&self) -> usize {
        self.ranks / self.token_ranks
    }

    /// Reduces `config` to the heads and feed-forward columns of `rank`.
    pub fn narrow(&self, mut config: ModelConfig, rank: usize) -> ModelConfig {
        let ranks = self.ranks;
        config.attention = narrow_heads(config.attention, self.head_groups());
        config.extras.full_heads = config.extras.full_heads.map(|heads| narrow_heads(heads, self.head_groups()));
        config.mixers.iter_mut().for_each(|mixer| mixer.spec_mut().narrow(ranks));
        config.ffn = self.part(config.ffn, self.dense_unit, rank).len();
        if let Some(Head::Assistant(assistant)) = &mut config.extras.head {
            assistant.ffn = self.assistant_ffn(assistant.ffn, rank).len();
        }
        if let Some(mixture) = &mut config.mixture {
            mixture.shared = self.part(mixture.shared, self.shared_unit, rank).len();
        }
        config
    }

    pub fn vocab(&self, tokens: usize, rank: usize) -> Range<usize> {
        self.part(tokens, unit(tokens, TILE, self.ranks), rank)
    }

    pub fn experts(&self, model: &ModelConfig, rank: usize) -> Range<usize> {
        self.part(model.mixture.as_ref().map_or(0, |mixture| mixture.experts), 1, rank)
    }

    pub fn shards(&self, count: usize, rank: usize) -> Range<usize> {
        self.part(count, 1, rank)
    }

    /// The columns of the dense MLP or shared expert of `layer`.
    pub fn ffn(&self, model: &ModelConfig, layer: usize, rank: usize) -> Range<usize> {
        if let Some(mixture) = model.experts(layer) {
            return self.part(mixture.shared, self.shared_unit, rank);
        }
        if let Some(assistant) = model.assistant_at(layer) {
            return self.assistant_ffn(assistant.ffn, rank);
        }
        // KV-sharing layers may have a wider MLP.
        let part = self.part(model.ffn, self.dense_unit, rank);
        let factor = model.dense_ffn(layer) / model.ffn;
        part.start * factor..part.end * factor
    }

    fn assistant_ffn(&self, width: usize, rank: usize) -> Range<usize> {
        self.part(width, unit(width, LARGEST_BLOCK, self.ranks), rank)
    }

    /// Divides `0..len` at multiples of `unit`. The first ranks get the larger parts, and the last one the remainder.
    fn part(&self, len: usize, unit: usize, rank: usize) -> Range<usize> {
        let start = |rank: usize| (len / unit * rank).div_ceil(self.ranks) * unit;
        start(rank)..if rank + 1 == self.ranks { len } else { start(rank + 1) }
    }
}

/// The unit in which `len` elements are divided: whole quantization blocks and tiles, if each rank gets at least one.
fn unit(len: usize, block: usize, ranks: usize) -> usize {
    [block.max(TILE), TILE, 8].into_iter().find(|unit| len / unit >= ranks).unwrap_or(1)
}

/// The heads of one of `groups` groups of ranks. KV heads are replicated if there are fewer than groups.
fn narrow_heads(heads: AttentionShape, groups: usize) -> AttentionShape {
    AttentionShape { heads: heads.heads / groups, kv_heads: heads.kv_heads.div_ceil(groups), ..heads }
}

/// Narrower layers are packed into the pool layers of the widest.
fn check_widths(config: &ModelConfig, groups: usize) -> Result<(), Problem> {
    let widths = || config.attention_layers().map(|layer| narrow_heads(layer.heads, groups).kv_width());
    let widest = widths().max().unwrap_or(0);
    widths().find(|width| !widest.is_multiple_of(*width)).map_or(Ok(()), |width| {
        Err(Problem(format!("a rank's layers would have keys of {width} and {widest} elements in one KV pool")))
    })
}

fn check_layer(config: &ModelConfig, layer: usize, ranks: usize) -> Result<(), Problem> {
    config.mixers[layer].spec().check_ranks(config, layer, ranks)?;
    match config.experts(layer) {
        None => at_least(config.assistant_at(layer).map_or(config.ffn, |it| it.ffn), "feed-forward columns", ranks),
        Some(mixture) if mixture.shared == 0 => at_least(mixture.experts, "experts", ranks),
        Some(mixture) => {
            at_least(mixture.experts, "experts", ranks).and(at_least(mixture.shared, "shared expert columns", ranks))
        }
    }
}

fn at_least(count: usize, what: &str, ranks: usize) -> Result<(), Problem> {
    if count >= ranks { Ok(()) } else { Err(Problem(format!("the model has only {count} {what}"))) }
}
