//! Where weights come from: a source names its tensors its own way and answers
//! for the [`Param`]s the transformer asks for.

use rayon::prelude::*;

use crate::device::tensor::{DType, RawTensor};

/// A parameter of the transformer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Param {
    /// Token embedding `[vocab, hidden]`.
    Embedding,
    /// Last RMSNorm `[hidden]`.
    FinalNorm,
    /// Output projection `[vocab, hidden]`; absent where tied.
    LmHead,
    /// What all layers are told of each token `[vocab, layers · width]` (Gemma 4, as the
    /// next two).
    TokenInputs,
    /// To what the embedding adds to that `[layers · width, hidden]`.
    ContextInputs,
    /// RMSNorm of that, for each layer alone `[width]`.
    InputsNorm,
    /// One of a layer's.
    Layer(usize, LayerParam),
}

/// A layer's parameters. Matrices are `[out, in]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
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
    /// RMSNorm of what attention adds (Gemma 3, GLM-4).
    AttentionPostNorm,
    MlpNorm,
    /// Of the plain feed-forward, or of that beside the experts, as the next two.
    Gate,
    Up,
    Down,
    GateBias,
    UpBias,
    DownBias,
    /// RMSNorm of what the feed-forward adds (Gemma 3, GLM-4).
    MlpPostNorm,
    /// Scores of the experts `[experts, hidden]`.
    Router,
    /// Added to the scores that experts are chosen by (GLM-4.5).
    RouterCorrection,
    /// Of the router (gpt-oss).
    RouterBias,
    /// Matrices of one expert, and their biases (gpt-oss).
    ExpertGate(u32),
    ExpertUp(u32),
    ExpertDown(u32),
    ExpertGateBias(u32),
    ExpertUpBias(u32),
    ExpertDownBias(u32),
    /// Score of a key without a value that each head sees (gpt-oss).
    Sinks,
    /// Factor on what leaves the layer `[1]` (Gemma 4, as all that follow).
    Scale,
    /// RMSNorm of what the feed-forward beside the experts adds.
    PlainPostNorm,
    /// RMSNorms before and after the experts.
    ExpertsNorm,
    ExpertsPostNorm,
    /// RMSNorm before the router, without a factor of 1/√hidden.
    RouterNorm,
    /// Factor on what each expert adds `[experts]`.
    ExpertScales,
    /// Gate of the layer's own input `[width, hidden]`.
    InputGate,
    /// From there to the residual stream `[hidden, width]`.
    InputProjection,
    /// RMSNorm of what that adds.
    InputPostNorm,
}

impl Param {
    /// Whether it is the matrix of a linear layer (which the embedding is not, tied
    /// or not).
    pub fn is_linear(self) -> bool {
        use LayerParam as P;
        match self {
            Self::LmHead | Self::ContextInputs => true,
            Self::Embedding | Self::FinalNorm | Self::TokenInputs | Self::InputsNorm => false,
            Self::Layer(_, param) => {
                matches!(param, P::Q | P::K | P::V | P::O | P::Gate | P::Up | P::Down)
                    || matches!(param, P::InputGate | P::InputProjection)
                    || matches!(param, P::ExpertGate(_) | P::ExpertUp(_) | P::ExpertDown(_))
            }
        }
    }
}

/// A set of weights on disk, mapped or streamed.
pub trait WeightSource: Send + Sync {
    /// The parameter's bytes; `None` where the model has no such parameter
    /// (a bias, a tied output projection). Shapes were checked against the
    /// configuration when the source was opened.
    fn get(&self, param: Param) -> Option<RawTensor<'_>>;

    /// The same values in a type that devices take, where the file has them in another
    /// type or order.
    fn restated(&self, param: Param) -> Option<(DType, Vec<u8>)> {
        let _ = param;
        None
    }

    /// The parameter is loaded and will not be read again: its pages may be
    /// dropped, so that loading never holds the weights twice.
    fn release(&self, param: Param);

    /// Bytes of all parameters, without scales.
    fn total_bytes(&self) -> u64;
}

/// Fills `rows` rows of `row_bytes` bytes on all processors: `fill` is called with the
/// index of a row.
pub(crate) fn by_rows(rows: usize, row_bytes: usize, fill: &(dyn Fn(usize, &mut [u8]) + Sync)) -> Vec<u8> {
    let mut bytes = vec![0; rows * row_bytes];
    bytes.par_chunks_exact_mut(row_bytes.max(1)).enumerate().for_each(|(i, row)| fill(i, row));
    bytes
}
