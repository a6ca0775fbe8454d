//! Per-layer input embeddings (Gemma 3n and 4). Besides the residual stream, each layer gets an input per token: a row
//! of a separate embedding table plus a projection of the token embedding.

use crate::device::{self, Device, Norm};

/// Model-wide weights that compute the per-layer input embeddings of all layers.
pub struct PerLayerInputs<D: Device> {
    /// Embedding size per layer.
    pub width: usize,
    /// Embedding table, `[vocab, layers · width]`.
    pub table: D::Matrix,
    /// Projection of the token embedding, `[layers · width, hidden]`.
    pub context: D::Matrix,
    /// RMSNorm weights for the projected token embedding, `[width]`.
    pub norm: D::Vector,
}

/// A layer's weights for adding its per-layer input embedding to the residual stream.
pub struct PerLayerInputBlock<D: Device> {
    pub gate: D::Matrix,
    pub projection: D::Matrix,
    pub post_norm: D::Vector,
}

/// Activations of one step.
pub struct Scratch<D: Device> {
    /// The input embeddings of all layers, f32 `[rows, layers · width]`.
    inputs: D::Buffer,
    context: D::Buffer,
    /// Output of one layer's gate projection, `[rows, width]`.
    gate: D::Buffer,
    gated: D::Buffer,
}

impl<D: Device> PerLayerInputs<D> {
    /// Allocates buffers for steps of up to `rows` rows.
    pub fn scratch(&self, device: &mut D, rows: usize, layers: usize) -> device::Result<Scratch<D>> {
        Ok(Scratch {
            inputs: device.buffer_f32(rows, layers * self.width)?,
            context: device.buffer(rows, layers * self.width)?,
            gate: device.buffer(rows, self.width)?,
            gated: device.buffer(rows, self.width)?,
        })
    }

    /// Computes the input embeddings of all layers. `residual` holds the step's token embeddings; `x` is scratch.
    pub fn prepare(
        &self,
        device: &mut D,
        rows: usize,
        eps: f32,
        residual: &D::Buffer,
        x: &mut D::Buffer,
        scratch: &mut Scratch<D>,
    ) {
        let Scratch { inputs, context, .. } = scratch;
        device.embed(&self.table, inputs);
        device.scale(inputs, rows, (self.width as f32).sqrt());
        device.copy(residual, rows, x);
        device.linear(x, rows, &self.context, None, context);
        device.add_normed(context, rows, Norm { weight: &self.norm, eps }, inputs);
        device.scale(inputs, rows, std::f32::consts::FRAC_1_SQRT_2);
    }
}

impl<D: Device> PerLayerInputBlock<D> {
    /// Gates, projects and normalizes the input embedding of `layer`, and adds it to `residual`. `x` is scratch.
    pub fn run(
        &self,
        device: &mut D,
        rows: usize,
        layer: usize,
        eps: f32,
        scratch: &mut Scratch<D>,
        x: &mut D::Buffer,
        residual: &mut D::Buffer,
    ) {
        let Scratch { inputs, gate, gated, .. } = scratch;
        device.copy(residual, rows, x);
        device.linear(x, rows, &self.gate, None, gate);
        device.gelu_mul(gate, rows, inputs, layer, gated);
        device.linear(gated, rows, &self.projection, None, x);
        device.add_normed(x, rows, Norm { weight: &self.post_norm, eps }, residual);
    }
}
