//! The [declaration](MixerSpec) of attention with keys and values per head.

use distkv_error::Problem;

use crate::config::{AttentionKind, ModelConfig};
use crate::spec::{Axis, MixerSpec, MixerWork, TensorSpec, Work, check_kv_heads, divides, linear, projection, vector};
use crate::weights::LayerParam as P;

impl MixerSpec for AttentionKind {
    fn tensor(&self, config: &ModelConfig, layer: usize, param: P) -> Option<TensorSpec> {
        let heads = config.layer_attention(layer).heads;
        let hidden = config.layer_hidden(layer);
        let q = heads.q_width();
        let kv = heads.kv_width();
        let has_kv = layer < config.kv_layers();
        let bias = |name, len, axis| vector(name, len).columns(axis).when(|has| has.qkv_bias);
        let norm = |name, width, axis| match self.norm_spans_heads {
            true => vector(name, width).columns(axis).when(|has| has.qk_norm),
            false => vector(name, heads.head_dim).when(|has| has.qk_norm),
        };
        Some(match param {
            P::Q => {
                let outputs = if self.gated { 2 * q } else { q };
                projection("self_attn.q_proj.weight", outputs, hidden).gguf("attn_q.weight").rows(Axis::QueryHeads)
            }
            P::K if has_kv => {
                projection("self_attn.k_proj.weight", kv, hidden).gguf("attn_k.weight").rows(Axis::KvHeads)
            }
            P::V if has_kv => {
                projection("self_attn.v_proj.weight", kv, hidden).gguf("attn_v.weight").rows(Axis::KvHeads)
            }
            P::QBias => bias("self_attn.q_proj.bias", q, Axis::QueryHeads).gguf("attn_q.bias"),
            P::KBias if has_kv => bias("self_attn.k_proj.bias", kv, Axis::KvHeads).gguf("attn_k.bias"),
            P::VBias if has_kv => bias("self_attn.v_proj.bias", kv, Axis::KvHeads).gguf("attn_v.bias"),
            P::QNorm => norm("self_attn.q_norm.weight", q, Axis::QueryHeads).gguf("attn_q_norm.weight"),
            P::KNorm if has_kv => norm("self_attn.k_norm.weight", kv, Axis::KvHeads).gguf("attn_k_norm.weight"),
            P::O => output(hidden, q),
            P::OBias => {
                vector("self_attn.o_proj.bias", hidden).gguf("attn_output.bias").on_first_rank().when(|has| has.o_bias)
            }
            P::Sinks => sinks(heads.heads).when(|has| has.sinks),
            _ => {
                let index = self.index?;
                match param {
                    P::IndexQueryNorm => vector("self_attn.indexer.q_layernorm.weight", index.dim),
                    _ => indexer(param, index.heads, index.dim, [hidden; 2])?,
                }
            }
        })
    }

    fn work(&self, config: &ModelConfig, layer: usize) -> MixerWork {
        let attention = config.layer_attention(layer);
        let key = Work::new(4 * attention.heads.kv_width(), 4 * attention.heads.q_width());
        match attention.window {
            Some(window) => MixerWork { sequence: key.times(window.tokens().into()), ..MixerWork::default() },
            None => MixerWork::attending(key, self.index),
        }
    }

    fn check_ranks(&self, config: &ModelConfig, layer: usize, ranks: usize) -> Result<(), Problem> {
        let heads = config.layer_attention(layer).heads;
        divides(heads.heads, "attention heads", ranks).and(check_kv_heads(heads.kv_heads, ranks))
    }
}

/// The output projection of any kind of attention.
pub fn output(hidden: usize, inputs: usize) -> TensorSpec {
    projection("self_attn.o_proj.weight", hidden, inputs).gguf("attn_output.weight").columns(Axis::HEADS)
}

pub fn sinks(heads: usize) -> TensorSpec {
    vector("self_attn.sinks", heads).gguf("attn_sinks.weight").columns(Axis::QueryHeads)
}

/// What every indexer has. Its queries and its key are projected from inputs of these sizes.
pub fn indexer(param: P, heads: usize, dim: usize, [of_queries, of_key]: [usize; 2]) -> Option<TensorSpec> {
    Some(match param {
        P::IndexQ => linear("self_attn.indexer.wq_b.weight", heads * dim, of_queries).gguf("indexer.attn_q_b.weight"),
        P::IndexK => linear("self_attn.indexer.wk.weight", dim, of_key).gguf("indexer.attn_k.weight"),
        P::IndexNorm => vector("self_attn.indexer.k_norm.weight", dim).gguf("indexer.k_norm.weight"),
        _ => return None,
    })
}
