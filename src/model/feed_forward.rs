//! The feed-forward block of a layer: a dense MLP or a mixture of experts (MoE).

use crate::device::experts::{Experts, Gating};
use crate::device::{self, Device, Norm};

pub enum FeedForward<D: Device> {
    Plain(Plain<D>),
    /// Routed experts and an optional shared expert.
    Experts(Box<Experts<D::Matrix, D::Vector>>, Option<Plain<D>>),
    /// A dense MLP in parallel with routed experts (Gemma 4).
    Apart(Box<Apart<D>>),
}

impl<D: Device> FeedForward<D> {
    /// Returns true if the block's input goes only to linear layers that the small-batch kernels support (a router
    /// needs a multiple of 4 experts). These can finish a norm fused by [`Device::linear_add_norm`].
    pub fn begins_linear(&self) -> bool {
        match self {
            Self::Plain(_) => true,
            Self::Experts(experts, None) => experts.experts.len().is_multiple_of(4),
            Self::Experts(..) | Self::Apart(_) => false,
        }
    }
}

/// A gated MLP.
pub struct Plain<D: Device> {
    pub width: usize,
    pub gate_up: D::Matrix,
    pub gate_up_bias: Option<D::Vector>,
    pub down: D::Matrix,
    pub down_bias: Option<D::Vector>,
}

/// A dense MLP in parallel with routed experts; each branch has its own norms.
pub struct Apart<D: Device> {
    pub plain: Plain<D>,
    pub plain_post_norm: D::Vector,
    pub experts: Experts<D::Matrix, D::Vector>,
    pub router_norm: D::Vector,
    pub experts_norm: D::Vector,
    pub experts_post_norm: D::Vector,
}

/// Activations between the two matmuls of a dense MLP.
pub struct Features<D: Device> {
    width: usize,
    gate_up: D::Buffer,
    activated: D::Buffer,
}

/// Scratch buffers of [`ParallelMoe`].
struct Sums<D: Device> {
    routed: D::Buffer,
    experts: D::Buffer,
    both: D::Buffer,
}

/// Feed-forward activations, shared by all layers.
pub struct Scratch<D: Device> {
    /// One entry per distinct intermediate size.
    features: Vec<Features<D>>,
    sums: Option<Sums<D>>,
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
        let mut scratch = Self { features: Vec::new(), sums: None };
        for layer in layers {
            let plain = match layer {
                FeedForward::Plain(plain) | FeedForward::Experts(_, Some(plain)) => plain,
                FeedForward::Experts(_, None) => continue,
                FeedForward::Apart(apart) => {
                    if scratch.sums.is_none() {
                        let (experts, both) = (device.buffer_f32(rows, hidden)?, device.buffer_f32(rows, hidden)?);
                        scratch.sums = Some(Sums { routed: device.buffer(rows, hidden)?, experts, both });
                    }
                    &apart.plain
                }
            };
            let width = plain.width;
            if !scratch.features.iter().any(|features| features.width == width) {
                let (gate_up, activated) = (device.buffer(rows, 2 * width)?, device.buffer(rows, width)?);
                scratch.features.push(Features { width, gate_up, activated });
            }
        }
        Ok(scratch)
    }

    /// Runs the gate/up projection and the gated activation; returns the input of the down projection.
    pub fn gated(&mut self, device: &mut D, rows: usize, x: &D::Buffer, plain: &Plain<D>, gelu: bool) -> &D::Buffer {
        let features = self.features.iter_mut().find(|features| features.width == plain.width);
        let Features { gate_up, activated, .. } = features.expect("every MLP size has buffers");
        let bias = plain.gate_up_bias.as_ref();
        if gelu {
            device.linear(x, rows, &plain.gate_up, bias, gate_up);
            device.glu(gate_up, rows, Gating::Gelu, activated);
        } else {
            device.linear_swiglu(x, rows, &plain.gate_up, bias, gate_up, activated);
        }
        activated
    }
}

impl<D: Device> Apart<D> {
    /// Sums both branches, applies the `post` norm, and adds the result to `residual`. `normed` holds the dense MLP's
    /// input and is overwritten.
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
        let activated = scratch.gated(device, rows, normed, &self.plain, true);
        device.linear(activated, rows, &self.plain.down, self.plain.down_bias.as_ref(), normed);
        let Sums { routed, experts, both } = scratch.sums.as_mut().expect("parallel MoE buffers are allocated");
        device.scale(both, rows, 0.0);
        device.add_normed(normed, rows, norm(&self.plain_post_norm), both);
        device.rms_norm(residual, rows, norm(&self.router_norm), routed);
        device.rms_norm(residual, rows, norm(&self.experts_norm), normed);
        device.scale(experts, rows, 0.0);
        device.experts(normed, routed, rows, &self.experts, experts);
        device.add_normed(experts, rows, norm(&self.experts_post_norm), both);
        device.add_normed(both, rows, post, residual);
    }
}
