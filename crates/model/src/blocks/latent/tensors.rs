//! The [declaration](MixerSpec) of multi-head latent attention, and of its indexer.

use distkv_compute::device::{IndexShape, LatentShape};
use distkv_error::Problem;

use crate::blocks::attention::tensors::{indexer, output};
use crate::config::{LatentKind, ModelConfig};
use crate::spec::{Axis, MixerSpec, MixerWork, TensorSpec, Work, divides, linear, matrix, projection, vector};
use crate::weights::LayerParam as P;

const KV_UP: &str = "self_attn.kv_b_proj.weight";

impl MixerSpec for LatentKind {
    fn tensor(&self, config: &ModelConfig, layer: usize, param: P) -> Option<TensorSpec> {
        let Self { shape, query_rank, .. } = *self;
        let LatentShape { heads, rank, nope_dim, value_dim, .. } = shape;
        let hidden = config.layer_hidden(layer);
        let learned = |name| vector(name, heads).when(|has| has.learned_positions);
        Some(match param {
            P::Q => match query_rank {
                None => projection("self_attn.q_proj.weight", heads * shape.qk_dim(), hidden).gguf("attn_q.weight"),
                Some(rank) => queries(heads * shape.qk_dim(), rank),
            }
            .rows(Axis::LatentQueries),
            P::QDown | P::QDownNorm => bottleneck(param, query_rank?, query_rank?, hidden)?,
            P::KvDown | P::KvDownNorm if config.shares_latents(layer) => return None,
            P::KvDown | P::KvDownNorm => bottleneck(param, rank + shape.rope_dim, rank, hidden)?,
            // Adapters cannot update it, because it is absorbed into the queries and outputs of all rows alike.
            P::KvUp => linear(KV_UP, heads * (nope_dim + value_dim), rank)
                .gguf("attn_kv_b.weight")
                .when(|has| !has.split_kv_up),
            P::KeyUp => matrix(KV_UP, heads * rank, nope_dim).gguf("attn_k_b.weight").when(|has| has.split_kv_up),
            P::ValueUp => matrix(KV_UP, heads * value_dim, rank).gguf("attn_v_b.weight").when(|has| has.split_kv_up),
            P::O => output(hidden, heads * value_dim),
            P::QuerySlopes => learned("self_attn.softmax_scaling.scale"),
            P::QueryOffsets => learned("self_attn.softmax_scaling.bias"),
            _ => of_indexer(config.mixers[layer].indexer()?, query_rank, hidden, param)?,
        })
    }

    fn work(&self, config: &ModelConfig, layer: usize) -> MixerWork {
        let shape = self.shape;
        let key = Work::new(2 * (shape.rank + shape.rope_dim), 2 * shape.heads * (shape.qk_dim() + shape.value_dim));
        MixerWork::attending(key, config.mixers[layer].indexer())
    }

    fn check_ranks(&self, config: &ModelConfig, layer: usize, ranks: usize) -> Result<(), Problem> {
        let heads = config.layer_attention(layer).heads;
        divides(heads.heads, "attention heads", ranks)?;
        // See `KvShape::joined`.
        divides(heads.stored_head_dim(), "pairs of elements per latent", ranks)
    }
}

/// The projection from the queries' bottleneck.
pub fn queries(outputs: usize, rank: usize) -> TensorSpec {
    projection("self_attn.q_b_proj.weight", outputs, rank).gguf("attn_q_b.weight")
}

/// The projection to a bottleneck with this many `outputs`, or the norm of the first `normed` of them.
pub fn bottleneck(param: P, outputs: usize, normed: usize, hidden: usize) -> Option<TensorSpec> {
    Some(match param {
        P::QDown => projection("self_attn.q_a_proj.weight", outputs, hidden).gguf("attn_q_a.weight"),
        P::QDownNorm => vector("self_attn.q_a_layernorm.weight", normed).gguf("attn_q_a_norm.weight"),
        P::KvDown => projection("self_attn.kv_a_proj_with_mqa.weight", outputs, hidden).gguf("attn_kv_a_mqa.weight"),
        P::KvDownNorm => vector("self_attn.kv_a_layernorm.weight", normed).gguf("attn_kv_a_norm.weight"),
        _ => return None,
    })
}

pub fn of_indexer(index: IndexShape, query_rank: Option<usize>, hidden: usize, param: P) -> Option<TensorSpec> {
    let IndexShape { heads, dim, pooling, .. } = index;
    let learned = |name| vector(name, heads).when(|has| has.learned_positions);
    Some(match param {
        P::IndexWeights => linear("self_attn.indexer.weights_proj.weight", heads, hidden).gguf("indexer.proj.weight"),
        P::IndexNormBias => vector("self_attn.indexer.k_norm.bias", dim).gguf("indexer.k_norm.bias"),
        P::IndexGates if index.has_gates() => matrix("self_attn.indexer.index_kpool_compress_gate", dim, hidden),
        P::IndexGateBias if index.has_gates() => gate_bias(pooling, dim),
        P::IndexInputNorm if query_rank.is_none() => vector("self_attn.indexer.q_input_norm.weight", hidden),
        P::IndexInputNormBias if query_rank.is_none() => vector("self_attn.indexer.q_input_norm.bias", hidden),
        P::IndexQuerySlopes => learned("self_attn.indexer.softmax_scaling.scale"),
        P::IndexQueryOffsets => learned("self_attn.indexer.softmax_scaling.bias"),
        _ => indexer(param, heads, dim, [query_rank.unwrap_or(hidden), hidden])?,
    })
}

/// The bias of the gates with which this many `tokens` are pooled into one index key.
pub fn gate_bias(tokens: usize, width: usize) -> TensorSpec {
    matrix("self_attn.indexer.index_kpool_compress_ape", tokens, width)
}
