//! Per-layer input embeddings (Gemma 3n and 4). Besides the residual stream, each layer gets an input per token: a row
//! of a separate embedding table plus a projection of the token embedding.

pub(super) mod buffers;
pub(super) mod tensors;

use distkv_compute::device::Device;

use crate::buffers::{Buffers, Slot};
use crate::config::TokenInputs;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::residual::Stream;
use crate::weights::{LayerParam as P, Param};

/// Model-wide weights that compute the per-layer input embeddings of all layers.
pub(crate) struct PerLayerInputs<D: Device> {
    /// Embedding size per layer.
    width: usize,
    /// Embedding table, `[vocab, layers · width]`.
    table: D::Matrix,
    /// Projection of the token embedding, `[layers · width, hidden]`.
    context: D::Matrix,
    /// Applied to the projected token embedding, `[width]`.
    norm: NormWeights<D>,
    inputs: Slot,
    projected: Slot,
}

impl<D: Device> PerLayerInputs<D> {
    pub fn load(loader: &mut Loader<'_, D>) -> Result<Option<Self>, LoadError> {
        let inputs = loader.config.extras.token_inputs.zip(buffers::of_model(&mut loader.buffers));
        let Some((TokenInputs { width, .. }, [inputs, projected])) = inputs else { return Ok(None) };
        Ok(Some(Self {
            width,
            table: loader.matrix(&[Param::TokenInputs])?,
            context: loader.matrix(&[Param::ContextInputs])?,
            norm: loader.norm(Param::InputsNorm, 1.0)?,
            inputs,
            projected,
        }))
    }

    /// Computes the input embeddings of all layers. The residual stream holds the step's token embeddings.
    pub fn prepare(&self, device: &mut D, stream: &mut Stream<'_, D>, scratch: &mut Buffers<D>, kept: &mut Buffers<D>) {
        let [inputs] = kept.get([self.inputs]);
        let [projected] = scratch.get([self.projected]);
        let rows = stream.rows;
        device.embed(&self.table, inputs);
        device.scale(inputs, rows, (self.width as f32).sqrt());
        device.copy(stream.residual, rows, stream.normed);
        device.linear(stream.normed, rows, &self.context, None, projected);
        device.add_normed(projected, rows, self.norm.view(), inputs);
        device.scale(inputs, rows, std::f32::consts::FRAC_1_SQRT_2);
    }
}

/// A layer's weights for adding its per-layer input embedding to the residual stream.
pub(crate) struct PerLayerInputBlock<D: Device> {
    layer: usize,
    gate: D::Matrix,
    projection: D::Matrix,
    post_norm: NormWeights<D>,
    inputs: Slot,
    /// The gate, and the gated input.
    slots: [Slot; 2],
}

impl<D: Device> PerLayerInputBlock<D> {
    pub fn load(loader: &mut Loader<'_, D>, layer: usize) -> Result<Option<Self>, LoadError> {
        let Some([inputs, slots @ ..]) = buffers::of_layer(&mut loader.buffers, layer) else { return Ok(None) };
        Ok(Some(Self {
            layer,
            gate: loader.matrix(&[Param::Layer(layer, P::InputGate)])?,
            projection: loader.matrix(&[Param::Layer(layer, P::InputProjection)])?,
            post_norm: loader.norm(Param::Layer(layer, P::InputPostNorm), 1.0)?,
            inputs,
            slots,
        }))
    }

    /// Gates, projects and normalizes the layer's input embedding, and adds it to the residual stream.
    pub fn run(&self, device: &mut D, stream: &mut Stream<'_, D>, scratch: &mut Buffers<D>, kept: &mut Buffers<D>) {
        let [inputs] = kept.get([self.inputs]);
        let [gate, gated] = scratch.get(self.slots);
        let rows = stream.rows;
        device.copy(stream.residual, rows, stream.normed);
        device.linear(stream.normed, rows, &self.gate, None, gate);
        device.gelu_mul(gate, rows, inputs, self.layer, gated);
        device.linear(gated, rows, &self.projection, None, stream.normed);
        device.add_normed(stream.normed, rows, self.post_norm.view(), stream.residual);
    }
}
