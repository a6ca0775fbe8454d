//! The order of a model's parameters. **It is frozen**: the fingerprint of the weights has each parameter's position in it,
//! so disk caches depend on it, and the id of an adapter has the order of its targets.
//!
//! A new parameter gets a new [`Section`] at the end of [`ORDER`], which leaves all other positions as they are. A parameter
//! that is not listed is never read.

use crate::config::{Mixing, ModelConfig, Ngrams, Streams};
use crate::weights::LayerParam::{self, *};
use crate::weights::Param;

enum Section {
    Model(&'static [Param]),
    /// Layer by layer: these parameters, and then each expert's parameters.
    WithExperts(&'static [LayerParam]),
    /// Parameter by parameter, for all layers.
    EachLayer(&'static [LayerParam]),
    /// The [`head_params`], if there is a prediction head.
    Head,
    /// Only with several residual streams: the model's parameters, and then layer by layer these and the shards of n-grams.
    WithStreams(&'static [Param], &'static [LayerParam]),
}

#[rustfmt::skip]
const ORDER: &[Section] = &[
    Section::Model(&[
        Param::TokenInputs, Param::Embedding, Param::LmHead, Param::FinalNorm, Param::ContextInputs, Param::InputsNorm,
    ]),
    Section::WithExperts(&[
        AttentionNorm, Q, K, V, QBias, KBias, VBias, QNorm, KNorm, O, OBias, AttentionPostNorm, MlpNorm, Gate, Up, Down,
        GateBias, UpBias, DownBias, MlpPostNorm, Router, RouterCorrection, RouterBias, Sinks, Scale, PlainPostNorm,
        ExpertsNorm, ExpertsPostNorm, RouterNorm, ExpertScales, InputGate, InputProjection, InputPostNorm,
    ]),
    Section::EachLayer(&[
        SharedGate, QDown, QDownNorm, KvDown, KvDownNorm, KvUp, DeltaQkv, DeltaZ, DeltaB, DeltaA, DeltaQkvz, DeltaBa,
        DeltaConv, DeltaLogRate, DeltaTimeBias, DeltaNorm, DeltaOut, KeyUp, ValueUp, DeltaRate, MambaC, MambaB, MambaX,
        MambaConvBias, MambaSkip, IndexQ, IndexK, IndexWeights, IndexNorm, IndexNormBias, ExpertsIn, ExpertsOut,
        XieluPositive, XieluNegative, XieluBeta, XieluEps,
    ]),
    Section::Head,
    Section::WithStreams(&[Param::FinalReadDown, Param::FinalReadUp], &[
        IndexQueryNorm, MixerReadDown, MixerReadUp, MixerWrite, MlpReadDown, MlpReadUp, MlpWrite, NgramKeys, NgramValue,
        NgramKeyNorm, NgramStreamNorm, NgramConvNorm, NgramConv,
    ]),
    Section::Model(&[Param::RopeLogFactors]),
    Section::EachLayer(&[
        DeltaQ, DeltaK, DeltaV, DeltaQConv, DeltaKConv, DeltaVConv, DeltaADown, DeltaZDown, IndexGates, IndexGateBias,
        MixerScores, MixerScoreBias, MixerScoreFactors, MlpScores, MlpScoreBias, MlpScoreFactors, IndexInputNorm,
        IndexInputNormBias, QuerySlopes, QueryOffsets, IndexQuerySlopes, IndexQueryOffsets,
    ]),
    Section::Model(&[Param::FinalScores, Param::FinalScoreBias, Param::FinalScoreFactor]),
    Section::EachLayer(&[
        OutputDown, CompressorValues, CompressorGates, CompressorBias, CompressorNorm, IndexCompressorGates,
        ExpertTable,
    ]),
];

/// What a prediction head has besides an ordinary layer.
pub(crate) const HEAD_PARAMS: [LayerParam; 4] = [HeadEmbeddingNorm, HeadHiddenNorm, HeadProjection, HeadNorm];

/// The parameters of the model's kind of head.
#[rustfmt::skip]
pub(crate) fn head_params(config: &ModelConfig) -> &'static [LayerParam] {
    match (config.assistant(), config.final_streams()) {
        (Some(_), _) => &[HeadProjection, HeadNorm, HeadOutput, HeadLogits],
        (None, Some(Streams { mixing: Mixing::Gated { .. }, .. })) => &[
            HeadEmbeddingNorm, HeadHiddenNorm, HeadProjection, HeadNorm, HeadStreamProjection, HeadReadDown, HeadReadUp,
        ],
        (None, Some(_)) => &[
            HeadEmbeddingNorm, HeadHiddenNorm, HeadProjection, HeadNorm, HeadStreamProjection, HeadScores,
            HeadScoreBias, HeadScoreFactor,
        ],
        (None, None) => &HEAD_PARAMS,
    }
}

/// Every parameter that a model with this configuration may have, and others.
pub fn possible_params(config: &ModelConfig) -> impl Iterator<Item = Param> + '_ {
    ORDER.iter().flat_map(|section| section.params(config))
}

impl Section {
    fn params(&self, config: &ModelConfig) -> Vec<Param> {
        let layers = 0..config.layers;
        let at = |layer| move |param| Param::Layer(layer, param);
        match *self {
            Self::Model(params) => params.to_vec(),
            Self::WithExperts(params) => {
                let of_expert = [ExpertGate, ExpertUp, ExpertDown, ExpertGateBias, ExpertUpBias, ExpertDownBias];
                let of_layer = |layer| {
                    let experts = 0..config.experts(layer).map_or(0, |mixture| mixture.experts as u32);
                    params
                        .iter()
                        .copied()
                        .chain(experts.flat_map(|expert| of_expert.map(|it| it(expert))))
                        .map(at(layer))
                };
                layers.flat_map(of_layer).collect()
            }
            Self::EachLayer(params) => {
                params.iter().flat_map(|&param| layers.clone().map(move |layer| Param::Layer(layer, param))).collect()
            }
            Self::Head => config
                .head_layer()
                .into_iter()
                .flat_map(|layer| head_params(config).iter().copied().map(at(layer)))
                .collect(),
            Self::WithStreams(..) if config.extras.streams.is_none() => Vec::new(),
            Self::WithStreams(of_model, params) => {
                let of_layer = |layer| {
                    let shards = 0..config.ngrams(layer).map_or(0, Ngrams::shards) as u32;
                    params.iter().copied().chain(shards.map(NgramShard)).map(at(layer))
                };
                of_model.iter().copied().chain(layers.flat_map(of_layer)).collect()
            }
        }
    }
}
