//! The parameters that a model must have, and their shapes. Weight files are checked against these when opened.

use std::collections::HashMap;

use distkv_compute::device::disk::Stored;
use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{DeltaShape, UpdateRule, stream_weights};

use crate::config::{AttentionKind, Compressed, Mixer, Mixing, ModelConfig, Ngrams, Streams, Ungated};
use crate::mapping::Mapping;
use crate::safetensors::{Naming, Packing};
use crate::weights::{LayerParam, Param};

/// Describes which optional parameters a model has, and how its checkpoint names and packs them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OptionalParams {
    /// Biases of the Q, K and V projections.
    pub qkv_bias: bool,
    /// Bias of the attention output projection.
    pub o_bias: bool,
    /// Biases of the gate, up and down projections.
    pub mlp_bias: bool,
    /// RMSNorm of each Q and K head.
    pub qk_norm: bool,
    /// RMSNorm of the attention and MLP outputs.
    pub post_norms: bool,
    /// The mixer and the MLP read the residual stream without a norm (OLMo).
    pub no_pre_norms: bool,
    /// A sigmoid gate on the shared expert.
    pub shared_gate: bool,
    /// A delta net has [`LayerParam::DeltaQkvz`] and [`LayerParam::DeltaBa`] instead of four projections.
    pub grouped_delta_inputs: bool,
    /// A delta net has [`LayerParam::DeltaBa`] even without `grouped_delta_inputs`.
    pub grouped_delta_gates: bool,
    /// A delta net has [`LayerParam::DeltaRate`] instead of [`LayerParam::DeltaLogRate`].
    pub delta_rates: bool,
    /// The bias of Mamba-2's convolution.
    pub conv_bias: bool,
    /// Latent attention has [`LayerParam::KeyUp`] and [`LayerParam::ValueUp`] instead of [`LayerParam::KvUp`].
    pub split_kv_up: bool,
    /// Bias on the router scores, used only to select experts (`e_score_correction_bias`).
    pub router_correction: bool,
    /// Biases of the router and the experts.
    pub expert_bias: bool,
    /// Attention sinks.
    pub sinks: bool,
    /// A multiplier of each layer's output.
    pub scaled_layers: bool,
    /// Learned factors on the RoPE frequencies, and on the queries of latent attention at each position.
    pub learned_positions: bool,
    /// Tensor naming scheme of a Hugging Face checkpoint.
    pub naming: Naming,
    /// Packing format of INT4 weights.
    pub packing: Packing,
}

/// A layer's parameters in the first release, except the per-expert ones.
const LAYER_PARAMS: [LayerParam; 33] = [
    LayerParam::AttentionNorm,
    LayerParam::Q,
    LayerParam::K,
    LayerParam::V,
    LayerParam::QBias,
    LayerParam::KBias,
    LayerParam::VBias,
    LayerParam::QNorm,
    LayerParam::KNorm,
    LayerParam::O,
    LayerParam::OBias,
    LayerParam::AttentionPostNorm,
    LayerParam::MlpNorm,
    LayerParam::Gate,
    LayerParam::Up,
    LayerParam::Down,
    LayerParam::GateBias,
    LayerParam::UpBias,
    LayerParam::DownBias,
    LayerParam::MlpPostNorm,
    LayerParam::Router,
    LayerParam::RouterCorrection,
    LayerParam::RouterBias,
    LayerParam::Sinks,
    LayerParam::Scale,
    LayerParam::PlainPostNorm,
    LayerParam::ExpertsNorm,
    LayerParam::ExpertsPostNorm,
    LayerParam::RouterNorm,
    LayerParam::ExpertScales,
    LayerParam::InputGate,
    LayerParam::InputProjection,
    LayerParam::InputPostNorm,
];

/// The parameters that were added before prediction heads.
const LATER_PARAMS: &[LayerParam] = &[
    LayerParam::SharedGate,
    LayerParam::QDown,
    LayerParam::QDownNorm,
    LayerParam::KvDown,
    LayerParam::KvDownNorm,
    LayerParam::KvUp,
    LayerParam::DeltaQkv,
    LayerParam::DeltaZ,
    LayerParam::DeltaB,
    LayerParam::DeltaA,
    LayerParam::DeltaQkvz,
    LayerParam::DeltaBa,
    LayerParam::DeltaConv,
    LayerParam::DeltaLogRate,
    LayerParam::DeltaTimeBias,
    LayerParam::DeltaNorm,
    LayerParam::DeltaOut,
    LayerParam::KeyUp,
    LayerParam::ValueUp,
    LayerParam::DeltaRate,
    LayerParam::MambaC,
    LayerParam::MambaB,
    LayerParam::MambaX,
    LayerParam::MambaConvBias,
    LayerParam::MambaSkip,
    LayerParam::IndexQ,
    LayerParam::IndexK,
    LayerParam::IndexWeights,
    LayerParam::IndexNorm,
    LayerParam::IndexNormBias,
    LayerParam::ExpertsIn,
    LayerParam::ExpertsOut,
    LayerParam::XieluPositive,
    LayerParam::XieluNegative,
    LayerParam::XieluBeta,
    LayerParam::XieluEps,
];

/// The parameters of a layer that only a model with several residual streams can have.
const STREAM_PARAMS: &[LayerParam] = &[
    LayerParam::IndexQueryNorm,
    LayerParam::MixerReadDown,
    LayerParam::MixerReadUp,
    LayerParam::MixerWrite,
    LayerParam::MlpReadDown,
    LayerParam::MlpReadUp,
    LayerParam::MlpWrite,
    LayerParam::NgramKeys,
    LayerParam::NgramValue,
    LayerParam::NgramKeyNorm,
    LayerParam::NgramStreamNorm,
    LayerParam::NgramConvNorm,
    LayerParam::NgramConv,
];

/// The parameters that were added after residual streams.
const RECENT_PARAMS: &[LayerParam] = &[
    LayerParam::DeltaQ,
    LayerParam::DeltaK,
    LayerParam::DeltaV,
    LayerParam::DeltaQConv,
    LayerParam::DeltaKConv,
    LayerParam::DeltaVConv,
    LayerParam::DeltaADown,
    LayerParam::DeltaZDown,
    LayerParam::IndexGates,
    LayerParam::IndexGateBias,
    LayerParam::MixerScores,
    LayerParam::MixerScoreBias,
    LayerParam::MixerScoreFactors,
    LayerParam::MlpScores,
    LayerParam::MlpScoreBias,
    LayerParam::MlpScoreFactors,
    LayerParam::IndexInputNorm,
    LayerParam::IndexInputNormBias,
    LayerParam::QuerySlopes,
    LayerParam::QueryOffsets,
    LayerParam::IndexQuerySlopes,
    LayerParam::IndexQueryOffsets,
];

/// The parameters that follow all others. Append new ones.
const LAST_PARAMS: &[LayerParam] = &[
    LayerParam::OutputDown,
    LayerParam::CompressorValues,
    LayerParam::CompressorGates,
    LayerParam::CompressorBias,
    LayerParam::CompressorNorm,
    LayerParam::IndexCompressorGates,
    LayerParam::ExpertTable,
];

/// What a prediction head has besides an ordinary layer.
pub const HEAD_PARAMS: [LayerParam; 4] =
    [LayerParam::HeadEmbeddingNorm, LayerParam::HeadHiddenNorm, LayerParam::HeadProjection, LayerParam::HeadNorm];

/// The same for a head that [continues several streams](ModelConfig::final_streams), if they are gated.
const STREAM_HEAD_PARAMS: [LayerParam; 7] = [
    LayerParam::HeadEmbeddingNorm,
    LayerParam::HeadHiddenNorm,
    LayerParam::HeadProjection,
    LayerParam::HeadNorm,
    LayerParam::HeadStreamProjection,
    LayerParam::HeadReadDown,
    LayerParam::HeadReadUp,
];

/// And if they are balanced.
const BALANCED_HEAD_PARAMS: [LayerParam; 8] = [
    LayerParam::HeadEmbeddingNorm,
    LayerParam::HeadHiddenNorm,
    LayerParam::HeadProjection,
    LayerParam::HeadNorm,
    LayerParam::HeadStreamProjection,
    LayerParam::HeadScores,
    LayerParam::HeadScoreBias,
    LayerParam::HeadScoreFactor,
];

/// What an assistant has besides its layers. They count as parameters of its first layer.
const ASSISTANT_PARAMS: [LayerParam; 4] =
    [LayerParam::HeadProjection, LayerParam::HeadNorm, LayerParam::HeadOutput, LayerParam::HeadLogits];

pub(crate) fn head_params(config: &ModelConfig) -> &'static [LayerParam] {
    match (config.assistant(), config.final_streams()) {
        (Some(_), _) => &ASSISTANT_PARAMS,
        (None, Some(Streams { mixing: Mixing::Gated { .. }, .. })) => &STREAM_HEAD_PARAMS,
        (None, Some(_)) => &BALANCED_HEAD_PARAMS,
        (None, None) => &HEAD_PARAMS,
    }
}

fn stream_params(config: &ModelConfig) -> impl Iterator<Item = Param> + '_ {
    let of_layer = move |layer| {
        let shards = (0..config.ngrams(layer).map_or(0, Ngrams::shards) as u32).map(LayerParam::NgramShard);
        STREAM_PARAMS.iter().copied().chain(shards).map(move |param| Param::Layer(layer, param))
    };
    [Param::FinalReadDown, Param::FinalReadUp].into_iter().chain((0..config.layers).flat_map(of_layer))
}

fn expert_params(expert: u32) -> [LayerParam; 6] {
    use LayerParam as P;
    [P::ExpertGate, P::ExpertUp, P::ExpertDown, P::ExpertGateBias, P::ExpertUpBias, P::ExpertDownBias]
        .map(|param| param(expert))
}

/// Every parameter that a model with this configuration may have. The order is part of the model fingerprint.
pub fn possible_params(config: &ModelConfig) -> impl Iterator<Item = Param> + '_ {
    let experts = |layer| {
        let count = config.experts(layer).map_or(0, |mixture| mixture.experts as u32);
        (0..count).flat_map(expert_params)
    };
    let of_each_layer = move |params: &'static [LayerParam]| {
        params.iter().flat_map(move |&param| (0..config.layers).map(move |layer| Param::Layer(layer, param)))
    };
    let layer_params = move |layer| LAYER_PARAMS.into_iter().chain(experts(layer));
    let layers = (0..config.layers).flat_map(move |layer| layer_params(layer).map(move |p| Param::Layer(layer, p)));
    [Param::TokenInputs, Param::Embedding, Param::LmHead, Param::FinalNorm, Param::ContextInputs, Param::InputsNorm]
        .into_iter()
        .chain(layers)
        .chain(of_each_layer(LATER_PARAMS))
        .chain(
            config
                .head_layer()
                .into_iter()
                .flat_map(|layer| head_params(config).iter().map(move |&p| Param::Layer(layer, p))),
        )
        .chain(config.extras.streams.into_iter().flat_map(|_| stream_params(config)))
        .chain([Param::RopeLogFactors])
        .chain(of_each_layer(RECENT_PARAMS))
        .chain([Param::FinalScores, Param::FinalScoreBias, Param::FinalScoreFactor])
        .chain(of_each_layer(LAST_PARAMS))
}

impl OptionalParams {
    /// Returns `(rows, cols)` of `param`, or `None` if the model has no such parameter. A vector has one row.
    pub fn shape(&self, config: &ModelConfig, param: Param) -> Option<(usize, usize)> {
        let hidden = config.hidden;
        let (inputs, width) = (config.extras.token_inputs, config.final_width());
        let balanced = config.final_streams().filter(|streams| streams.rank().is_none());
        let (layer, param) = match param {
            Param::Embedding => return Some((config.input_vocab(), hidden)),
            Param::FinalNorm => return Some((1, if balanced.is_some() { hidden } else { width })),
            Param::FinalScores => return balanced.map(|streams| (streams.count, width)),
            Param::FinalScoreBias => return balanced.map(|streams| (1, streams.count)),
            Param::FinalScoreFactor => return balanced.map(|_| (1, 1)),
            Param::FinalReadDown => return config.extras.streams?.rank().map(|rank| (rank, width)),
            Param::FinalReadUp => return config.extras.streams?.rank().map(|rank| (width, rank)),
            Param::RopeLogFactors => return self.learned_positions.then_some((1, config.rope.inv_freq.len())),
            Param::LmHead => return (!config.tied_embeddings).then_some((config.vocab, hidden)),
            Param::TokenInputs => return inputs.map(|inputs| (inputs.vocab, config.model_layers() * inputs.width)),
            Param::ContextInputs => return inputs.map(|inputs| (config.model_layers() * inputs.width, hidden)),
            Param::InputsNorm => return inputs.map(|inputs| (1, inputs.width)),
            Param::Layer(layer, param) => (layer, param),
        };
        if layer >= config.layers {
            return None;
        }
        if let Some(shape) = config.streams_at(layer).and_then(|streams| stream_shape(config, streams, layer, param)) {
            return Some(shape);
        }
        let (hidden, ffn) = (config.layer_hidden(layer), config.dense_ffn(layer));
        let inputs = inputs.filter(|_| layer < config.model_layers());
        let experts = config.experts(layer);
        let expert_input = experts.and_then(|mixture| mixture.latent).unwrap_or(hidden);
        match param {
            _ if config.head_layer() == Some(layer) && head_params(config).contains(&param) => Some(match param {
                LayerParam::HeadProjection => (hidden, 2 * config.hidden),
                LayerParam::HeadOutput => (config.hidden, hidden),
                LayerParam::HeadLogits => (config.vocab, hidden),
                _ => (1, hidden),
            }),
            LayerParam::MlpNorm if !config.has_feed_forward(layer) => None,
            LayerParam::Gate | LayerParam::ExpertGate(_) if config.extras.ungated.is_some() => None,
            LayerParam::XieluPositive | LayerParam::XieluNegative | LayerParam::XieluBeta | LayerParam::XieluEps => {
                (config.extras.ungated == Some(Ungated::Xielu)).then_some((1, 1))
            }
            LayerParam::ExpertsIn => experts?.latent.map(|latent| (latent, hidden)),
            LayerParam::ExpertsOut => experts?.latent.map(|latent| (hidden, latent)),
            LayerParam::AttentionNorm | LayerParam::MlpNorm => (!self.no_pre_norms).then_some((1, hidden)),
            LayerParam::AttentionPostNorm | LayerParam::MlpPostNorm => self.post_norms.then_some((1, hidden)),
            LayerParam::Gate | LayerParam::Up => (ffn > 0).then_some((ffn, hidden)),
            LayerParam::Down => (ffn > 0).then_some((hidden, ffn)),
            LayerParam::GateBias | LayerParam::UpBias => self.mlp_bias.then_some((1, ffn)),
            LayerParam::DownBias => self.mlp_bias.then_some((1, hidden)),
            LayerParam::Router => experts.map(|mixture| (mixture.experts, hidden)),
            LayerParam::RouterCorrection => {
                experts.filter(|it| self.router_correction && layer >= it.hashed_layers).map(|it| (1, it.experts))
            }
            LayerParam::ExpertTable => {
                experts.filter(|it| layer < it.hashed_layers).map(|it| (config.input_vocab(), it.routing.chosen))
            }
            LayerParam::RouterBias => experts.filter(|_| self.expert_bias).map(|mixture| (1, mixture.experts)),
            LayerParam::ExpertGate(_) | LayerParam::ExpertUp(_) => experts.map(|mixture| (mixture.ffn, expert_input)),
            LayerParam::ExpertDown(_) => experts.map(|mixture| (expert_input, mixture.ffn)),
            LayerParam::ExpertGateBias(_) | LayerParam::ExpertUpBias(_) => {
                experts.filter(|_| self.expert_bias).map(|mixture| (1, mixture.ffn))
            }
            LayerParam::ExpertDownBias(_) => experts.filter(|_| self.expert_bias).map(|_| (1, hidden)),
            LayerParam::SharedGate => experts.filter(|_| self.shared_gate).map(|_| (1, hidden)),
            LayerParam::Scale => self.scaled_layers.then_some((1, 1)),
            LayerParam::PlainPostNorm
            | LayerParam::ExpertsNorm
            | LayerParam::ExpertsPostNorm
            | LayerParam::RouterNorm => experts.filter(|mixture| mixture.parallel).map(|_| (1, hidden)),
            LayerParam::ExpertScales => experts.filter(|mixture| mixture.parallel).map(|mixture| (1, mixture.experts)),
            LayerParam::InputGate => inputs.map(|inputs| (inputs.width, hidden)),
            LayerParam::InputProjection => inputs.map(|inputs| (hidden, inputs.width)),
            LayerParam::InputPostNorm => inputs.map(|_| (1, hidden)),
            _ => self.mixer_shape(config, layer, param),
        }
    }

    fn mixer_shape(&self, config: &ModelConfig, layer: usize, param: LayerParam) -> Option<(usize, usize)> {
        use LayerParam as P;
        let hidden = config.layer_hidden(layer);
        match config.mixers[layer] {
            Mixer::Attention(AttentionKind { gated, norm_spans_heads, index, .. }) => {
                let heads = config.layer_attention(layer).heads;
                let (q, kv, has_kv) = (heads.q_width(), heads.kv_width(), layer < config.kv_layers());
                let norm = |width| self.qk_norm.then_some((1, if norm_spans_heads { width } else { heads.head_dim }));
                match param {
                    P::Q => Some((if gated { 2 * q } else { q }, hidden)),
                    P::K | P::V if has_kv => Some((kv, hidden)),
                    P::QBias if self.qkv_bias => Some((1, q)),
                    P::KBias | P::VBias if self.qkv_bias && has_kv => Some((1, kv)),
                    P::QNorm => norm(q),
                    P::KNorm if has_kv => norm(kv),
                    P::O => Some((hidden, q)),
                    P::OBias if self.o_bias => Some((1, hidden)),
                    P::Sinks if self.sinks => Some((1, heads.heads)),
                    P::IndexQ => index.map(|index| (index.heads * index.dim, hidden)),
                    P::IndexK => index.map(|index| (index.dim, hidden)),
                    P::IndexNorm | P::IndexQueryNorm => index.map(|index| (1, index.dim)),
                    _ => None,
                }
            }
            mixer @ Mixer::Latent { shape, query_rank, .. } => match param {
                P::IndexQ => mixer.indexer().map(|index| (index.heads * index.dim, query_rank.unwrap_or(hidden))),
                P::IndexK => mixer.indexer().map(|index| (index.dim, hidden)),
                P::IndexWeights => mixer.indexer().map(|index| (index.heads, hidden)),
                P::IndexNorm | P::IndexNormBias => mixer.indexer().map(|index| (1, index.dim)),
                P::IndexGates => mixer.indexer().filter(|it| it.has_gates()).map(|index| (index.dim, hidden)),
                P::IndexGateBias => mixer.indexer().filter(|it| it.has_gates()).map(|index| (index.pooling, index.dim)),
                P::IndexInputNorm | P::IndexInputNormBias if query_rank.is_none() => {
                    mixer.indexer().map(|_| (1, hidden))
                }
                P::IndexQuerySlopes | P::IndexQueryOffsets if self.learned_positions => {
                    mixer.indexer().map(|index| (1, index.heads))
                }
                P::QuerySlopes | P::QueryOffsets if self.learned_positions => Some((1, shape.heads)),
                P::KvDown | P::KvDownNorm if config.shares_latents(layer) => None,
                P::QDown => query_rank.map(|rank| (rank, hidden)),
                P::QDownNorm => query_rank.map(|rank| (1, rank)),
                P::Q => Some((shape.heads * shape.qk_dim(), query_rank.unwrap_or(hidden))),
                P::KvDown => Some((shape.rank + shape.rope_dim, hidden)),
                P::KvDownNorm => Some((1, shape.rank)),
                P::KvUp if !self.split_kv_up => Some((shape.heads * (shape.nope_dim + shape.value_dim), shape.rank)),
                P::KeyUp if self.split_kv_up => Some((shape.heads * shape.rank, shape.nope_dim)),
                P::ValueUp if self.split_kv_up => Some((shape.heads * shape.value_dim, shape.rank)),
                P::O => Some((hidden, shape.heads * shape.value_dim)),
                _ => None,
            },
            Mixer::Compressed(layer) => compressed_shape(config, &layer, param),
            Mixer::Recurrent(shape) if shape.rule == UpdateRule::DeltaByChannel => {
                by_channel_shape(&shape, hidden, param)
            }
            Mixer::Recurrent(shape) => match (param, self.grouped_delta_inputs) {
                (P::MambaC | P::MambaB, _) if shape.rule == UpdateRule::Mamba2 => Some((shape.key_width(), hidden)),
                (P::MambaX, _) if shape.rule == UpdateRule::Mamba2 => Some((shape.value_width(), hidden)),
                (P::MambaSkip, _) if shape.rule == UpdateRule::Mamba2 => Some((1, shape.value_heads)),
                (P::MambaConvBias, _) if self.conv_bias => Some((1, shape.channels())),
                (P::DeltaQkv | P::DeltaB, _) if shape.rule == UpdateRule::Mamba2 => None,
                (P::DeltaQkv, false) => Some((shape.channels(), hidden)),
                (P::DeltaZ, false) => Some((shape.value_width(), hidden)),
                (P::DeltaB | P::DeltaA, false) if !self.grouped_delta_gates => Some((shape.value_heads, hidden)),
                (P::DeltaQkvz, true) => Some((shape.channels() + shape.value_width(), hidden)),
                (P::DeltaBa, grouped) if grouped || self.grouped_delta_gates => Some((2 * shape.value_heads, hidden)),
                (P::DeltaConv, _) => Some((shape.channels(), shape.taps)),
                (P::DeltaLogRate, _) if !self.delta_rates => Some((1, shape.value_heads)),
                (P::DeltaRate, _) if self.delta_rates => Some((1, shape.value_heads)),
                (P::DeltaTimeBias, _) => Some((1, shape.value_heads)),
                (P::DeltaNorm, _) => Some((1, shape.norm_len())),
                (P::DeltaOut, _) => Some((hidden, shape.value_width())),
                _ => None,
            },
        }
    }

    /// Lists the model's parameters with their shapes, in load order. The largest come first, while little else is
    /// loaded, because a tensor is in memory twice during loading: in the file mapping and in the device's layout.
    pub fn all<'a>(&'a self, config: &'a ModelConfig) -> impl Iterator<Item = (Param, (usize, usize))> + 'a {
        possible_params(config).filter_map(|param| Some((param, self.shape(config, param)?)))
    }

    /// Like [`all`](Self::all), for one checkpoint. That of an assistant has nothing of its model.
    pub(crate) fn stored<'a>(&'a self, config: &'a ModelConfig) -> impl Iterator<Item = (Param, (usize, usize))> + 'a {
        let is_assistant = |param| matches!(param, Param::Layer(layer, _) if layer >= config.model_layers());
        self.all(config).filter(move |(param, _)| config.assistant().is_none() || is_assistant(*param))
    }
}

/// The shape of a parameter of compressed attention.
fn compressed_shape(config: &ModelConfig, layer: &Compressed, param: LayerParam) -> Option<(usize, usize)> {
    use LayerParam as P;
    let (hidden, heads, outputs) = (config.hidden, config.attention, layer.output_groups * layer.output_rank);
    let (of_keys, of_index) = (layer.compressor(heads.head_dim), layer.index_compressor());
    Some(match param {
        P::QDown => (layer.query_rank, hidden),
        P::QDownNorm => (1, layer.query_rank),
        P::Q => (heads.q_width(), layer.query_rank),
        P::KvDown => (heads.head_dim, hidden),
        P::KvDownNorm => (1, heads.head_dim),
        P::Sinks => (1, heads.heads),
        P::OutputDown => (outputs, heads.q_width() / layer.output_groups),
        P::O => (hidden, outputs),
        P::CompressorValues | P::CompressorGates => (of_keys?.width(), hidden),
        P::CompressorBias => (of_keys?.ratio, of_keys?.width()),
        P::CompressorNorm => (1, of_keys?.dim),
        P::IndexK | P::IndexCompressorGates => (of_index?.width(), hidden),
        P::IndexGateBias => (of_index?.ratio, of_index?.width()),
        P::IndexNorm => (1, of_index?.dim),
        P::IndexQ => (layer.indexer()?.heads * of_index?.dim, layer.query_rank),
        P::IndexWeights => (layer.indexer()?.heads, hidden),
        _ => return None,
    })
}

/// The shape of a parameter of a delta net with a decay by channel.
fn by_channel_shape(shape: &DeltaShape, hidden: usize, param: LayerParam) -> Option<(usize, usize)> {
    use LayerParam as P;
    Some(match param {
        P::DeltaQ | P::DeltaK => (shape.key_width(), hidden),
        P::DeltaV => (shape.value_width(), hidden),
        P::DeltaQConv | P::DeltaKConv => (shape.key_width(), shape.taps),
        P::DeltaVConv => (shape.value_width(), shape.taps),
        P::DeltaADown | P::DeltaZDown => (shape.key_dim, hidden),
        P::DeltaA => (shape.decays(), shape.key_dim),
        P::DeltaZ => (shape.value_width(), shape.key_dim),
        P::DeltaB => (shape.value_heads, hidden),
        P::DeltaLogRate => (1, shape.value_heads),
        P::DeltaTimeBias => (1, shape.decays()),
        P::DeltaNorm => (1, shape.norm_len()),
        P::DeltaOut => (hidden, shape.value_width()),
        _ => return None,
    })
}

/// The shape of a parameter, if it follows from the model's several residual streams.
fn stream_shape(config: &ModelConfig, streams: Streams, layer: usize, param: LayerParam) -> Option<(usize, usize)> {
    use LayerParam as P;
    let (hidden, width, ngrams) = (config.hidden, config.stream_width(), config.ngrams(layer));
    let Mixing::Gated { rank } = streams.mixing else {
        return match param {
            P::MixerScores | P::MlpScores => Some((stream_weights(streams.count), width)),
            P::MixerScoreBias | P::MlpScoreBias => Some((1, stream_weights(streams.count))),
            P::MixerScoreFactors | P::MlpScoreFactors => Some((1, 3)),
            _ if config.head_layer() != Some(layer) => None,
            P::HeadProjection | P::HeadStreamProjection => Some((hidden, hidden)),
            P::HeadScores => Some((streams.count, width)),
            P::HeadScoreBias => Some((1, streams.count)),
            P::HeadScoreFactor => Some((1, 1)),
            _ => None,
        };
    };
    if STREAM_HEAD_PARAMS.contains(&param) && config.head_layer() != Some(layer) {
        return None;
    }
    match param {
        P::AttentionNorm | P::MlpNorm | P::HeadHiddenNorm | P::HeadNorm => Some((1, width)),
        P::MixerReadDown | P::MlpReadDown | P::HeadReadDown => Some((rank, width)),
        P::MixerReadUp | P::MlpReadUp | P::HeadReadUp => Some((width, rank)),
        P::MixerWrite | P::MlpWrite => Some((streams.count, width)),
        P::HeadProjection | P::HeadStreamProjection => Some((hidden, hidden)),
        P::NgramShard(shard) => ngrams.map(|it| (it.rows_of(shard as usize..shard as usize + 1).len(), it.dim)),
        P::NgramKeys => ngrams.map(|it| (width, it.width())),
        P::NgramValue => ngrams.map(|it| (hidden, it.width())),
        P::NgramKeyNorm | P::NgramStreamNorm | P::NgramConvNorm => ngrams.map(|_| (1, width)),
        P::NgramConv => ngrams.map(|it| (width, it.taps)),
        _ => None,
    }
}

/// The location of a parameter in a possibly fused tensor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub tensor: String,
    /// The parameter's first row in the tensor.
    pub first: usize,
    /// Rows of the whole tensor.
    pub rows: usize,
}

/// Each parameter's file index, and its dtype, shape and byte range in that file.
pub(crate) type Extents = HashMap<Param, (usize, Extent)>;

/// Dtype, shape and byte range of a validated tensor in its file's mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub dtype: distkv_compute::device::tensor::DType,
    pub rows: usize,
    pub cols: usize,
    pub start: usize,
    pub len: usize,
}

impl Extent {
    /// The extent of `rows` rows from row `first` on.
    pub fn slice_rows(&self, first: usize, rows: usize) -> Self {
        let row = self.len / self.rows;
        Self { rows, start: self.start + first * row, len: rows * row, ..*self }
    }

    /// Returns the tensor. `mapping` must be the one that the extent was validated against.
    pub fn view<'a>(&self, mapping: &'a Mapping) -> Option<RawTensor<'a>> {
        let bytes = mapping.bytes().get(self.start..self.start.checked_add(self.len)?)?;
        let stored = Some(Stored { file: mapping.file(), offset: self.start as u64 });
        Some(RawTensor { dtype: self.dtype, rows: self.rows, cols: self.cols, bytes, stored, scales: None })
    }
}
