//! The tensors of several residual streams, and of the n-grams that are added to them.

use distkv_compute::device::stream_weights;

use crate::blocks::outer;
use crate::config::{Mixing, ModelConfig, Ngrams, Streams};
use crate::spec::{TensorSpec, convolution, linear, matrix, vector};
use crate::weights::{LayerParam as P, Param};

/// Those through which the LM head reads the streams.
pub fn of_model(config: &ModelConfig, param: Param) -> Option<TensorSpec> {
    let Streams { count, mixing } = config.final_streams()?;
    let width = config.stream_width();
    Some(match (param, mixing) {
        (Param::FinalReadDown, Mixing::Gated { rank }) => {
            matrix("hyper_connection_mixer.input_mix_weight_down.weight", rank, width)
        }
        (Param::FinalReadUp, Mixing::Gated { rank }) => {
            matrix("hyper_connection_mixer.input_mix_weight_up.weight", width, rank)
        }
        (Param::FinalScores, Mixing::Balanced { .. }) => matrix("hc_head_fn", count, width),
        (Param::FinalScoreBias, Mixing::Balanced { .. }) => vector("hc_head_base", count),
        (Param::FinalScoreFactor, Mixing::Balanced { .. }) => vector("hc_head_scale", 1),
        _ => return None,
    })
}

pub fn declare(config: &ModelConfig, layer: usize, param: P) -> Option<TensorSpec> {
    let Streams { count, mixing } = config.streams_at(layer)?;
    let is_head = config.head_layer() == Some(layer);
    match mixing {
        _ if is_head && matches!(param, P::HeadProjection | P::HeadStreamProjection) => {
            Some(linear("", config.hidden, config.hidden))
        }
        Mixing::Gated { rank } => of_gated(config, layer, (count, rank), param),
        Mixing::Balanced { .. } => of_balanced(count, config.stream_width(), is_head, param),
    }
}

fn of_balanced(count: usize, width: usize, is_head: bool, param: P) -> Option<TensorSpec> {
    let weights = stream_weights(count);
    Some(match param {
        P::MixerScores => matrix("hc_attn_fn", weights, width),
        P::MixerScoreBias => vector("hc_attn_base", weights),
        P::MixerScoreFactors => vector("hc_attn_scale", 3),
        P::MlpScores => matrix("hc_ffn_fn", weights, width),
        P::MlpScoreBias => vector("hc_ffn_base", weights),
        P::MlpScoreFactors => vector("hc_ffn_scale", 3),
        P::HeadScores if is_head => matrix("", count, width),
        P::HeadScoreBias if is_head => vector("", count),
        P::HeadScoreFactor if is_head => vector("", 1),
        _ => return None,
    })
}

fn of_gated(config: &ModelConfig, layer: usize, (count, rank): (usize, usize), param: P) -> Option<TensorSpec> {
    let width = config.stream_width();
    let is_head = config.head_layer() == Some(layer);
    Some(match param {
        P::AttentionNorm | P::MlpNorm => TensorSpec { shape: (1, width), ..outer::of_layer(config, layer, param)? },
        P::MixerReadDown => matrix("attn_hyper_connection.input_mix_weight_down.weight", rank, width),
        P::MixerReadUp => matrix("attn_hyper_connection.input_mix_weight_up.weight", width, rank),
        P::MixerWrite => matrix("attn_hyper_connection.block_inject_weight.weight", count, width),
        P::MlpReadDown => matrix("mlp_hyper_connection.input_mix_weight_down.weight", rank, width),
        P::MlpReadUp => matrix("mlp_hyper_connection.input_mix_weight_up.weight", width, rank),
        P::MlpWrite => matrix("mlp_hyper_connection.block_inject_weight.weight", count, width),
        P::HeadHiddenNorm | P::HeadNorm if is_head => vector("", width),
        P::HeadReadDown if is_head => matrix("", rank, width),
        P::HeadReadUp if is_head => matrix("", width, rank),
        _ => of_ngrams(config.ngrams(layer)?, config.hidden, width, param)?,
    })
}

/// Ranks have whole shards of the table.
fn of_ngrams(ngrams: &Ngrams, hidden: usize, width: usize, param: P) -> Option<TensorSpec> {
    Some(match param {
        P::NgramShard(shard) => matrix("", ngrams.rows_of(shard as usize..shard as usize + 1).len(), ngrams.dim),
        P::NgramKeys => linear("ple.key_proj.weight", width, ngrams.width()),
        P::NgramValue => linear("ple.value_proj.weight", hidden, ngrams.width()),
        P::NgramKeyNorm => vector("ple.norm_key.weight", width),
        P::NgramStreamNorm => vector("ple.norm_query.weight", width),
        P::NgramConvNorm => vector("ple.norm_conv.weight", width),
        P::NgramConv => convolution("ple.conv1d.weight", width, ngrams.taps),
        _ => return None,
    })
}
