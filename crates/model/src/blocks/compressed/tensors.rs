//! The [declaration](MixerSpec) of compressed attention. It shares most tensor names with latent attention.

use distkv_error::Problem;

use crate::blocks::attention::tensors::{indexer, output, sinks};
use crate::blocks::latent::tensors::{bottleneck, gate_bias, of_indexer, queries};
use crate::config::{Compressed, History, ModelConfig};
use crate::spec::{Axis, MixerSpec, MixerWork, State, TensorSpec, Work, divides, linear, matrix, vector};
use crate::weights::LayerParam as P;

/// The most tokens per local entry in a self-test. Some of these groups cross the end of an rBlock.
const SHORT_RATIO: usize = 10;

impl MixerSpec for Compressed {
    fn tensor(&self, config: &ModelConfig, _: usize, param: P) -> Option<TensorSpec> {
        let hidden = config.hidden;
        let heads = config.attention;
        let outputs = self.output_groups * self.output_rank;
        let of_keys = self.compressor(heads.head_dim);
        let of_index = self.index_compressor();
        let query_rank = self.query_rank;
        Some(match param {
            P::QDown | P::QDownNorm => bottleneck(param, query_rank, query_rank, hidden)?,
            P::Q => queries(heads.q_width(), query_rank).rows(Axis::QueryHeads),
            P::KvDown | P::KvDownNorm => bottleneck(param, heads.head_dim, heads.head_dim, hidden)?,
            P::Sinks => sinks(heads.heads),
            P::OutputDown => {
                linear("self_attn.wo_a.weight", outputs, heads.q_width() / self.output_groups).rows(Axis::QueryHeads)
            }
            P::O => output(hidden, outputs),
            P::CompressorValues => linear("self_attn.compressor.wkv.weight", of_keys?.width(), hidden),
            P::CompressorGates => linear("self_attn.compressor.wgate.weight", of_keys?.width(), hidden),
            P::CompressorBias => matrix("self_attn.compressor.ape", of_keys?.ratio, of_keys?.width()),
            P::CompressorNorm => vector("self_attn.compressor.norm.weight", of_keys?.dim),
            P::IndexK => indexer(param, 1, of_index?.width(), [hidden; 2])?,
            P::IndexCompressorGates => linear("self_attn.indexer.compressor.wgate.weight", of_index?.width(), hidden),
            P::IndexGateBias => gate_bias(of_index?.ratio, of_index?.width()),
            P::IndexQ | P::IndexNorm | P::IndexWeights => of_indexer(self.indexer()?, Some(query_rank), hidden, param)?,
            _ => return None,
        })
    }

    fn work(&self, config: &ModelConfig, _: usize) -> MixerWork {
        let entry = Work::new(2 * config.attention.head_dim, 4 * config.attention.q_width());
        let entries_per_token = self.compressor(0).map_or(0.0, |it| (it.ratio as f64).recip());
        let history = MixerWork::attending(entry.times(entries_per_token), self.indexer());
        MixerWork { sequence: entry.times(self.window as f64), ..history }
    }

    fn state(&self, config: &ModelConfig) -> Option<State> {
        Some(State { rows: self.state_rows().iter().sum(), row_len: config.attention.head_dim })
    }

    fn check_ranks(&self, _: &ModelConfig, _: usize, ranks: usize) -> Result<(), Problem> {
        divides(self.output_groups, "groups of attention heads", ranks)
    }

    fn narrow(&mut self, ranks: usize) {
        self.output_groups /= ranks;
    }

    fn shorten(&mut self) {
        if let History::All { ratio } = &mut self.history {
            *ratio = (*ratio).min(SHORT_RATIO);
        }
    }
}
