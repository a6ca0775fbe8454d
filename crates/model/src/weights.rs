//! Format-independent access to weights: a [`WeightSource`] maps each [`Param`] to a tensor in its files.

use std::ops::Range;

use distkv_compute::device::disk::Stored;
use distkv_compute::device::tensor::{DType, RawTensor};
use rayon::prelude::*;
use serde::{Deserialize, Serialize};

use crate::config::{KvScales, ModelConfig};

/// A parameter of the transformer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Param {
    /// Token embedding `[vocab, hidden]`.
    Embedding,
    /// Final RMSNorm `[hidden]`.
    FinalNorm,
    /// LM head `[vocab, hidden]`; absent if tied to the embedding.
    LmHead,
    /// Per-layer input embedding table `[vocab, layers · width]` (Gemma 4).
    TokenInputs,
    /// Projection from the token embedding to the per-layer inputs `[layers · width, hidden]` (Gemma 4).
    ContextInputs,
    /// RMSNorm of the `ContextInputs` projection, applied to each layer's slice `[width]` (Gemma 4).
    InputsNorm,
    /// With several residual streams: the bottleneck through which the LM head reads them, `[rank, streams · hidden]` and
    /// the reverse. All norms that read the streams are as wide as they are.
    FinalReadDown,
    FinalReadUp,
    /// The same for balanced streams, as in [`LayerParam::MixerScores`] but with one score per stream. Their norms are as wide
    /// as one stream.
    FinalScores,
    FinalScoreBias,
    FinalScoreFactor,
    /// The logarithms of learned factors on the RoPE frequencies.
    RopeLogFactors,
    /// A parameter of the layer with this index.
    Layer(usize, LayerParam),
}

/// A layer's parameters. Matrices are `[out, in]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum LayerParam {
    AttentionNorm,
    Q,
    K,
    V,
    QBias,
    KBias,
    VBias,
    /// RMSNorm of each query head `[head_dim]` (Qwen3).
    QNorm,
    /// RMSNorm of each key head `[head_dim]` (Qwen3).
    KNorm,
    O,
    OBias,
    /// RMSNorm of the attention output (Gemma 3, GLM-4).
    AttentionPostNorm,
    MlpNorm,
    /// `Gate`, `Up` and `Down` belong to the dense MLP or, in a MoE layer, to the shared expert.
    Gate,
    Up,
    Down,
    GateBias,
    UpBias,
    DownBias,
    /// RMSNorm of the MLP output (Gemma 3, GLM-4).
    MlpPostNorm,
    /// MoE router `[experts, hidden]`.
    Router,
    /// Added to the router scores for expert selection (GLM-4.5).
    RouterCorrection,
    /// Bias of the router's linear layer (gpt-oss).
    RouterBias,
    /// See [`Experts::table`](distkv_compute::device::experts::Experts::table).
    ExpertTable,
    /// Per-expert matrices and biases, by expert index. Only gpt-oss has the biases.
    ExpertGate(u32),
    ExpertUp(u32),
    ExpertDown(u32),
    ExpertGateBias(u32),
    ExpertUpBias(u32),
    ExpertDownBias(u32),
    /// Attention sinks: per head, the score of an extra key whose value is zero (gpt-oss).
    Sinks,
    /// Gate of the shared expert's output `[1, hidden]`.
    SharedGate,
    /// Latent attention: the bottleneck before `Q` `[query_rank, hidden]`, and its RMSNorm.
    QDown,
    QDownNorm,
    /// Latent attention: the latent and the rotated key `[rank + rope_dim, hidden]`, and the latent's RMSNorm.
    KvDown,
    KvDownNorm,
    /// See [`Latent::expand`](distkv_compute::device::Latent::expand).
    KvUp,
    /// `KvUp` as GGUF splits it: the key rows transposed, `[rank, nope_dim]` per head, and the value rows.
    KeyUp,
    ValueUp,
    /// Compressed attention has the parameters of latent attention but for `KvUp`, and this bottleneck before `O`:
    /// `[groups · rank, heads / groups · head_dim]`.
    OutputDown,
    /// Its [`Compressor`](distkv_compute::device::Compressor). The indexer's consists of `IndexK`, the last of these,
    /// `IndexGateBias` and `IndexNorm`.
    CompressorValues,
    CompressorGates,
    CompressorBias,
    CompressorNorm,
    IndexCompressorGates,
    /// Projections of a [gated delta net](distkv_compute::device::DeltaNet), with all heads of one input before the
    /// next.
    DeltaQkv,
    DeltaZ,
    DeltaB,
    DeltaA,
    /// The same projections in two matrices, with all inputs of one key head before the next (Qwen3-Next).
    DeltaQkvz,
    DeltaBa,
    /// `[channels, taps]`.
    DeltaConv,
    /// The logarithm of the negated decay rate `[value_heads]`.
    DeltaLogRate,
    /// The decay rate itself, which GGUF stores instead.
    DeltaRate,
    DeltaTimeBias,
    DeltaNorm,
    DeltaOut,
    /// With a decay by channel, `q`, `k` and `v` have projections and convolutions of their own.
    DeltaQ,
    DeltaK,
    DeltaV,
    DeltaQConv,
    DeltaKConv,
    DeltaVConv,
    /// `DeltaA` and `DeltaZ` then read these bottlenecks of `key_dim` elements.
    DeltaADown,
    DeltaZDown,
    /// Mamba-2's projections to C, B and x. It also has `DeltaZ`, `DeltaA` and the parameters from `DeltaConv` on, whose
    /// channels it orders x, B, C.
    MambaC,
    MambaB,
    MambaX,
    MambaConvBias,
    /// Mamba-2's D `[value_heads]`.
    MambaSkip,
    /// An indexer's projections: from the query bottleneck to its queries, and to its key and its heads' weights.
    IndexQ,
    IndexK,
    IndexWeights,
    /// The norm of the index key. Outside latent attention, it is an RMSNorm, and the queries have one too.
    IndexNorm,
    IndexNormBias,
    IndexQueryNorm,
    /// The projection to the [gates](distkv_compute::device::Pooling::Gated) of pooled index keys, and their bias.
    IndexGates,
    IndexGateBias,
    /// Without a query bottleneck, a latent layer's indexer reads the layer's input through this LayerNorm.
    IndexInputNorm,
    IndexInputNormBias,
    /// The slopes and biases by which the heads of attention and of its indexer [scale with the
    /// position](distkv_compute::device::LatentKernels::scale_heads).
    QuerySlopes,
    QueryOffsets,
    IndexQuerySlopes,
    IndexQueryOffsets,
    /// With several residual streams: how the mixer and the feed-forward block read them, as in [`Param::FinalReadDown`],
    /// and the gates of their outputs, `[streams, streams · hidden]`.
    MixerReadDown,
    MixerReadUp,
    MixerWrite,
    MlpReadDown,
    MlpReadUp,
    MlpWrite,
    /// With [balanced](crate::config::Mixing::Balanced) streams, for the mixer and for the feed-forward block: the projection
    /// to the scores, their bias, and one factor for each of the three kinds of weights.
    MixerScores,
    MixerScoreBias,
    MixerScoreFactors,
    MlpScores,
    MlpScoreBias,
    MlpScoreFactors,
    /// A part of the table of [n-grams](crate::config::Ngrams).
    NgramShard(u32),
    /// Their projections, the norms of the keys, the streams and the convolution's input, and its weights
    /// `[channels, taps]`.
    NgramKeys,
    NgramValue,
    NgramKeyNorm,
    NgramStreamNorm,
    NgramConvNorm,
    NgramConv,
    /// Projections to and from the [latent space](crate::config::Mixture::latent) of the routed experts.
    ExpertsIn,
    ExpertsOut,
    /// The scalars of xIELU. The first two are stored before a softplus.
    XieluPositive,
    XieluNegative,
    XieluBeta,
    XieluEps,
    /// A prediction head's RMSNorms of the next token's embedding and of the model's hidden state.
    HeadEmbeddingNorm,
    HeadHiddenNorm,
    /// Its projection of both, in that order, to the input of its first layer.
    HeadProjection,
    /// Its RMSNorm before the LM head.
    HeadNorm,
    /// With several residual streams, `HeadProjection` is for the embedding alone, and this one for each stream. The LM head
    /// reads the head's streams through the next two, or if they are balanced through the three after those.
    HeadStreamProjection,
    HeadReadDown,
    HeadReadUp,
    HeadScores,
    HeadScoreBias,
    HeadScoreFactor,
    /// An [assistant](crate::config::Assistant)'s projection back to the model's hidden size.
    HeadOutput,
    /// Its own LM head.
    HeadLogits,
    /// Multiplier of the layer's output `[1]`. This and all later variants are specific to Gemma 4.
    Scale,
    /// RMSNorm of the output of the dense MLP that runs in parallel with the experts.
    PlainPostNorm,
    /// RMSNorms before and after the experts.
    ExpertsNorm,
    ExpertsPostNorm,
    /// RMSNorm before the router. The stored weights exclude the factor 1/√hidden.
    RouterNorm,
    /// Multiplier of each expert's output `[experts]`.
    ExpertScales,
    /// Gate of the per-layer input `[width, hidden]`.
    InputGate,
    /// Projection from the gated per-layer input to the residual stream `[hidden, width]`.
    InputProjection,
    /// RMSNorm of the output of `InputProjection`.
    InputPostNorm,
}

impl LayerParam {
    /// The routed expert that the parameter belongs to.
    pub fn expert(self) -> Option<usize> {
        match self {
            Self::ExpertGate(e) | Self::ExpertUp(e) | Self::ExpertDown(e) => Some(e as usize),
            Self::ExpertGateBias(e) | Self::ExpertUpBias(e) | Self::ExpertDownBias(e) => Some(e as usize),
            _ => None,
        }
    }

    /// The same parameter of the layer's first expert, or the first shard of its table.
    pub fn of_first_expert(self) -> Self {
        match self {
            Self::ExpertGate(_) => Self::ExpertGate(0),
            Self::ExpertUp(_) => Self::ExpertUp(0),
            Self::ExpertDown(_) => Self::ExpertDown(0),
            Self::ExpertGateBias(_) => Self::ExpertGateBias(0),
            Self::ExpertUpBias(_) => Self::ExpertUpBias(0),
            Self::ExpertDownBias(_) => Self::ExpertDownBias(0),
            Self::NgramShard(_) => Self::NgramShard(0),
            other => other,
        }
    }

    /// True for the parameters of a feed-forward block that a checkpoint [numbers
    /// separately](crate::config::Extras::numbers_blocks).
    pub fn is_feed_forward(self) -> bool {
        self.expert().is_some()
            || matches!(self, Self::MlpNorm | Self::Up | Self::Down | Self::Router | Self::RouterCorrection)
            || matches!(self, Self::ExpertsIn | Self::ExpertsOut)
    }
}

impl Param {
    /// True for a parameter that stays in host memory on any device.
    pub fn is_in_host_memory(self) -> bool {
        matches!(self, Self::Layer(_, LayerParam::NgramShard(_)))
    }
}

impl ModelConfig {
    /// The number that the checkpoint gives to the block with `param` of `layer`.
    pub fn stored_block_of(&self, layer: usize, param: LayerParam) -> usize {
        self.stored_block(layer) + usize::from(self.extras.numbers_blocks && param.is_feed_forward())
    }
}

/// A stored tensor from which a parameter is repacked.
pub struct RepackInput<'a> {
    pub stored: Stored<'a>,
    /// Memory-mapped.
    pub bytes: &'a [u8],
    /// Everything besides the bytes that determines their meaning. Part of the model fingerprint.
    pub encoding: String,
}

/// A set of weights. Those in files are mapped for inspection, and [streamed](super::stream) for loading.
pub trait WeightSource: Send + Sync {
    /// Returns the parameter as stored, or `None` if the model lacks it (a bias, a tied LM head). Shapes were checked
    /// against the configuration when the source was opened.
    fn get(&self, param: Param) -> Option<RawTensor<'_>>;

    /// Everything that [`repack`](Self::repack) reads, such as separately stored scales and zero points. Empty if the
    /// parameter is not repacked.
    fn repack_inputs(&self, param: Param) -> Vec<RepackInput<'_>> {
        let _ = param;
        Vec::new()
    }

    /// Converts `rows` of the parameter to a dtype and layout that devices support, or returns `None` if the stored bytes
    /// can be used as they are. `inputs` are the bytes of its [`repack_inputs`](Self::repack_inputs).
    fn repack(&self, param: Param, inputs: &[&[u8]], rows: Range<usize>) -> Option<(DType, Vec<u8>)> {
        let _ = (param, inputs, rows);
        None
    }

    /// Like [`repack`](Self::repack), from the mapped inputs.
    fn repacked_rows(&self, param: Param, rows: Range<usize>) -> Option<(DType, Vec<u8>)> {
        let inputs: Vec<_> = self.repack_inputs(param).iter().map(|input| input.bytes).collect();
        self.repack(param, &inputs, rows)
    }

    fn repacked(&self, param: Param) -> Option<(DType, Vec<u8>)> {
        self.repacked_rows(param, 0..self.get(param)?.rows)
    }

    /// The scales of a layer's keys and values that the checkpoint was calibrated with, for an FP8 KV cache.
    fn kv_scales(&self, layer: usize) -> Option<KvScales> {
        let _ = layer;
        None
    }

    /// The bytes of a [prediction head](crate::config::ModelConfig::with_head) that the files have, but that the model was
    /// opened without.
    fn unused_head_bytes(&self) -> u64 {
        0
    }

    /// Total bytes of all parameters, excluding quantization scales.
    fn total_bytes(&self) -> u64;
}

/// Builds `rows` rows of `row_bytes` bytes in parallel, calling `fill` with each row's index and bytes.
pub(crate) fn par_fill_rows(rows: usize, row_bytes: usize, fill: &(dyn Fn(usize, &mut [u8]) + Sync)) -> Vec<u8> {
    let mut bytes = vec![0; rows * row_bytes];
    bytes.par_chunks_exact_mut(row_bytes.max(1)).enumerate().for_each(|(i, row)| fill(i, row));
    bytes
}
