//! The tensors and the work of compressed attention. It shares most tensor names with latent attention.

use crate::blocks::attention::tensors::{indexer, output, sinks};
use crate::blocks::latent::tensors::{bottleneck, gate_bias, of_indexer, queries};
use crate::config::{Compressed, ModelConfig};
use crate::spec::{Axis, MixerWork, TensorSpec, Work, linear, matrix, vector};
use crate::weights::LayerParam as P;

pub fn declare(config: &ModelConfig, layer: Compressed, param: P) -> Option<TensorSpec> {
    let (hidden, heads, outputs) = (config.hidden, config.attention, layer.output_groups * layer.output_rank);
    let (of_keys, of_index, query_rank) =
        (layer.compressor(heads.head_dim), layer.index_compressor(), layer.query_rank);
    Some(match param {
        P::QDown | P::QDownNorm => bottleneck(param, query_rank, query_rank, hidden)?,
        P::Q => queries(heads.q_width(), query_rank).rows(Axis::QueryHeads),
        P::KvDown | P::KvDownNorm => bottleneck(param, heads.head_dim, heads.head_dim, hidden)?,
        P::Sinks => sinks(heads.heads),
        P::OutputDown => {
            linear("self_attn.wo_a.weight", outputs, heads.q_width() / layer.output_groups).rows(Axis::QueryHeads)
        }
        P::O => output(hidden, outputs),
        P::CompressorValues => linear("self_attn.compressor.wkv.weight", of_keys?.width(), hidden),
        P::CompressorGates => linear("self_attn.compressor.wgate.weight", of_keys?.width(), hidden),
        P::CompressorBias => matrix("self_attn.compressor.ape", of_keys?.ratio, of_keys?.width()),
        P::CompressorNorm => vector("self_attn.compressor.norm.weight", of_keys?.dim),
        P::IndexK => indexer(param, 1, of_index?.width(), [hidden; 2])?,
        P::IndexCompressorGates => linear("self_attn.indexer.compressor.wgate.weight", of_index?.width(), hidden),
        P::IndexGateBias => gate_bias(of_index?.ratio, of_index?.width()),
        P::IndexQ | P::IndexNorm | P::IndexWeights => of_indexer(layer.indexer()?, Some(query_rank), hidden, param)?,
        _ => return None,
    })
}

pub fn work(config: &ModelConfig, layer: Compressed) -> MixerWork {
    let entry = Work::new(2 * config.attention.head_dim, 4 * config.attention.q_width());
    let entries_per_token = layer.compressor(0).map_or(0.0, |it| (it.ratio as f64).recip());
    let history = MixerWork::attending(entry.times(entries_per_token), layer.indexer());
    MixerWork { sequence: entry.times(layer.window as f64), ..history }
}
