//! Mixture-of-experts (MoE) layers: a router selects a few experts for each row, and the output is the weighted sum of
//! their feed-forwards.

use serde::{Deserialize, Serialize};

use super::tensor::RawTensor;
use super::{DeviceError, Result, Storage};

/// How router scores select and weight experts.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Routing {
    /// Experts per token (top-k).
    pub chosen: usize,
    pub scoring: Scoring,
    /// Renormalize the weights of the selected experts to sum to 1.
    pub normalised: bool,
    /// Factor on the routing weights.
    pub scale: f32,
    pub groups: Option<ExpertGroups>,
}

/// How a router's score becomes an expert's weight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scoring {
    /// Over all experts.
    Softmax,
    Sigmoid,
    /// The square root of the softplus. It needs [normalized](Routing::normalised) weights, and no groups.
    SqrtSoftplus,
}

impl Scoring {
    pub fn sigmoid_if(is_sigmoid: bool) -> Self {
        if is_sigmoid { Self::Sigmoid } else { Self::Softmax }
    }
}

/// Group-limited routing (DeepSeek): the experts form equal, consecutive groups, and only the best groups' are selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpertGroups {
    /// At most [`MAX`](Self::MAX).
    pub count: usize,
    /// Groups per token.
    pub chosen: usize,
    /// A group's score is the sum of its two best experts' probabilities, with their correction; otherwise the best one.
    pub by_top_two: bool,
}

impl ExpertGroups {
    pub const MAX: usize = 64;
}

/// The activation between the projections of a feed-forward block. Most combine a gate and an up projection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Gating {
    /// `silu(gate) · up`.
    #[default]
    Silu,
    /// `gelu(gate) · up`, with the tanh approximation.
    Gelu,
    /// `gate · sigmoid(1.702 · gate) · (up + 1)`, with the gate clamped to at most 7 and up to ±7.
    Clamped,
    /// `silu(gate) · up`, with the gate clamped to at most this limit, and up to plus or minus it.
    Limited(f32),
    /// `max(up, 0)²`, without a gate.
    SquaredRelu,
    /// xIELU (arXiv 2411.13010), without a gate: `beta · up`, plus `positive · up²` above 0 and
    /// `negative · (exp(min(up, eps)) − 1 − up)` otherwise.
    Xielu { positive: f32, negative: f32, beta: f32, eps: f32 },
}

impl Gating {
    pub fn has_gate(self) -> bool {
        matches!(self, Self::Silu | Self::Gelu | Self::Clamped | Self::Limited(_))
    }

    /// The number of inputs for each output.
    pub fn inputs(self) -> usize {
        1 + usize::from(self.has_gate())
    }
}

/// The weights of an MoE layer.
pub struct Experts<M, V> {
    /// `[experts, hidden]`.
    pub router: M,
    pub router_bias: Option<V>,
    /// Score correction bias: affects which experts are selected, but not their weights.
    pub correction: Option<V>,
    /// Hash routing, with [`Scoring::SqrtSoftplus`]: the experts of each token, `[vocabulary, chosen]`. The scores then only
    /// weight them.
    pub table: Option<V>,
    /// One multiplier per expert, applied to that expert's output.
    pub scales: Option<V>,
    /// The experts from `first` on, of the `total` that the router scores. Other ranks hold the rest.
    pub experts: Vec<Expert<M, V>>,
    pub first: usize,
    pub total: usize,
    pub gating: Gating,
    pub routing: Routing,
    /// The [site](super::adapters) of the first expert's `gate_up`. Its `down` follows, and then the other experts.
    pub first_site: usize,
}

/// The feed-forward weights of one expert.
pub struct Expert<M, V> {
    /// The gate projection, if there is one, stacked on the up projection.
    pub gate_up: M,
    pub gate_up_bias: Option<V>,
    pub down: M,
    pub down_bias: Option<V>,
}

pub trait ExpertKernels: Storage {
    /// Like [`load_matrix`](Storage::load_matrix), for one of the `experts` that the device holds of `layer`: MoE kernels may
    /// need a different weight layout.
    fn load_expert(&mut self, layer: usize, experts: usize, parts: &[RawTensor<'_>]) -> Result<Self::Matrix> {
        let _ = (layer, experts);
        self.load_matrix(parts)
    }

    /// Allocates the scratch space that [`experts`](Self::experts) needs for up to `rows` rows of `layer`.
    fn reserve_experts(&mut self, rows: usize, layer: &Experts<Self::Matrix, Self::Vector>) -> Result<()>;

    /// `out[r] = x[r] · sigmoid(max(scores[r]))`, where `scores` is f32: the input of the one expert that a row selects, if
    /// the routing weight applies to that.
    fn weigh_by_best(&mut self, scores: &Self::Buffer, x: &Self::Buffer, rows: usize, out: &mut Self::Buffer);

    /// An MoE layer: routes each row by `routed[r]` and adds the weighted expert outputs for `x[r]` to `out[r]`.
    /// Selected experts that `layer` does not hold add nothing.
    fn experts(
        &mut self,
        x: &Self::Buffer,
        routed: &Self::Buffer,
        rows: usize,
        layer: &Experts<Self::Matrix, Self::Vector>,
        out: &mut Self::Buffer,
    );

    /// Prepares the device for [`copy_picks`](Self::copy_picks). Call it before the first step.
    fn keep_picks(&mut self) -> Result<()> {
        Err(DeviceError::Unsupported("this device does not report the selected experts".into()))
    }

    /// Writes the experts that the last [`experts`](Self::experts) call has selected for each row into an f32 buffer,
    /// whose elements then hold the bits of integers.
    fn copy_picks(&mut self, rows: usize, out: &mut Self::Buffer) {
        let _ = (rows, out);
        unreachable!("this device does not keep the selected experts");
    }
}
