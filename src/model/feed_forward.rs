//! The feed-forward block of a layer: a dense MLP or a mixture of experts (MoE).

use crate::device::experts::{Experts, Gating};
use crate::device::{self, Device, Norm};

pub enum FeedForward<D: Device> {
    Dense(DenseMlp<D>),
    /// Routed experts and an optional shared expert.
    Experts(Box<Experts<D::Matrix, D::Vector>>, Option<DenseMlp<D>>),
    /// A dense MLP in parallel with routed experts (Gemma 4).
    Parallel(Box<ParallelMoe<D>>),
}

impl<D: Device> FeedForward<D> {
    /// Returns true if the preceding RMSNorm can be fused with [`Device::linear_add_norm`]: the block's input must go
    /// only to linear layers that the small-batch kernels support (a MoE router needs a multiple of 4 experts).
    pub fn accepts_fused_norm(&self) -> bool {
        match self {
            Self::Dense(_) => true,
            Self::Experts(experts, None) => experts.experts.len().is_multiple_of(4),
            Self::Experts(..) | Self::Parallel(_) => false,
        }
    }
}

/// A gated MLP.
pub struct DenseMlp<D: Device> {
    pub width: usize,
    pub gate_up: D::Matrix,
    pub gate_up_bias: Option<D::Vector>,
    pub down: D::Matrix,
    pub down_bias: Option<D::Vector>,
}

/// A dense MLP in parallel with routed experts; each branch has its own norms.
pub struct ParallelMoe<D: Device> {
    pub dense: DenseMlp<D>,
    pub dense_post_norm: D::Vector,
    pub experts: Experts<D::Matrix, D::Vector>,
    pub router_norm: D::Vector,
    pub experts_norm: D::Vector,
    pub experts_post_norm: D::Vector,
}

/// Activations between the two matmuls of a dense MLP.
pub struct MlpBuffers<D: Device> {
    width: usize,
    gate_up: D::Buffer,
    activated: D::Buffer,
}

/// Scratch buffers of [`ParallelMoe`].
struct ParallelMoeBuffers<D: Device> {
    router_input: D::Buffer,
    experts: D::Buffer,
    sum: D::Buffer,
}

/// Feed-forward activations, shared by all layers.
pub struct Scratch<D: Device> {
    /// One entry per distinct intermediate size.
    mlp_buffers: Vec<MlpBuffers<D>>,
    parallel_moe: Option<ParallelMoeBuffers<D>>,
}

impl<D: Device> Scratch<D> {
    /// Allocates the buffers that `layers` need for steps of up to `rows` rows.
    pub fn new<'a>(
        device: &mut D,
        layers: impl Iterator<Item = &'a FeedForward<D>>,
        rows: usize,
        hidden: usize,
    ) -> device::Result<Self>
    where
        D: 'a,
    {
        let mut scratch = Self { mlp_buffers: Vec::new(), parallel_moe: None };
        for layer in layers {
            let dense = match layer {
                FeedForward::Dense(dense) | FeedForward::Experts(_, Some(dense)) => dense,
                FeedForward::Experts(_, None) => continue,
                FeedForward::Parallel(parallel) => {
                    if scratch.parallel_moe.is_none() {
                        let (experts, sum) = (device.buffer_f32(rows, hidden)?, device.buffer_f32(rows, hidden)?);
                        scratch.parallel_moe =
                            Some(ParallelMoeBuffers { router_input: device.buffer(rows, hidden)?, experts, sum });
                    }
                    &parallel.dense
                }
            };
            let width = dense.width;
            if !scratch.mlp_buffers.iter().any(|mlp_buffers| mlp_buffers.width == width) {
                let (gate_up, activated) = (device.buffer(rows, 2 * width)?, device.buffer(rows, width)?);
                scratch.mlp_buffers.push(MlpBuffers { width, gate_up, activated });
            }
        }
        Ok(scratch)
    }

    /// Runs the gate/up projection and the gated activation; returns the input of the down projection.
    pub fn gated(&mut self, device: &mut D, rows: usize, x: &D::Buffer, dense: &DenseMlp<D>, gelu: bool) -> &D::Buffer {
        let mlp_buffers = self.mlp_buffers.iter_mut().find(|mlp_buffers| mlp_buffers.width == dense.width);
        let MlpBuffers { gate_up, activated, .. } = mlp_buffers.expect("every MLP size has buffers");
        let bias = dense.gate_up_bias.as_ref();
        if gelu {
            device.linear(x, rows, &dense.gate_up, bias, gate_up);
            device.glu(gate_up, rows, Gating::Gelu, activated);
        } else {
            device.linear_swiglu(x, rows, &dense.gate_up, bias, gate_up, activated);
        }
        activated
    }
}

impl<D: Device> ParallelMoe<D> {
    /// Sums the outputs of the dense MLP and the experts, applies the `post` norm, and adds the result to `residual`.
    /// `normed` holds the dense MLP's input and is overwritten.
    pub fn run(
        &self,
        device: &mut D,
        rows: usize,
        post: Norm<'_, D::Vector>,
        scratch: &mut Scratch<D>,
        normed: &mut D::Buffer,
        residual: &mut D::Buffer,
    ) {
        let norm = |weight| Norm { weight, eps: post.eps };
        let activated = scratch.gated(device, rows, normed, &self.dense, true);
        device.linear(activated, rows, &self.dense.down, self.dense.down_bias.as_ref(), normed);
        let ParallelMoeBuffers { router_input, experts, sum } =
            scratch.parallel_moe.as_mut().expect("parallel MoE buffers are allocated");
        device.scale(sum, rows, 0.0);
        device.add_normed(normed, rows, norm(&self.dense_post_norm), sum);
        device.rms_norm(residual, rows, norm(&self.router_norm), router_input);
        device.rms_norm(residual, rows, norm(&self.experts_norm), normed);
        device.scale(experts, rows, 0.0);
        device.experts(normed, router_input, rows, &self.experts, experts);
        device.add_normed(experts, rows, norm(&self.experts_post_norm), sum);
        device.add_normed(sum, rows, post, residual);
    }
}
