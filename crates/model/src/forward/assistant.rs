//! Gemma 4's assistant: a prediction head that has no KV, because its layers attend to the model's.
//!
//! Its input is the embedding of the newest token and the model's hidden state before that token, both as they are. It
//! projects them to a narrow residual stream, and runs its layers and its own LM head. To draft a further token, it projects
//! its normalized output back to the model's size, and takes that in place of the model's hidden state.
//!
//! Its queries have the position of the newest token, as in transformers; vLLM gives them the position before it. It
//! computes the logits of all tokens, and ignores the clusters of tokens with which transformers and vLLM compute only
//! the likeliest logits of the small assistants.

use distkv_compute::device::{Device, StepKind};

use super::head::{HeadBuffers, RESERVED};
use super::{Forward, RowState, Scratch, feed_forward};
use crate::blocks::mixer::MixerPass;
use crate::hook::LayerHook;
use crate::layer::Layer;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::residual::Stream;
use crate::weights::{LayerParam as P, Param};

pub(crate) struct Assistant<D: Device> {
    input: D::Matrix,
    pub(super) layers: Vec<Layer<D>>,
    norm: NormWeights<D>,
    output: D::Matrix,
    lm_head: D::Matrix,
}

impl<D: Device> Assistant<D> {
    /// `ropes` has an entry for each of the model's layers too.
    pub fn load(loader: &mut Loader<'_, D>, first: usize, ropes: &[usize]) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(first, param);
        let layers = (first..ropes.len()).map(|layer| Layer::load(loader, layer, ropes[layer]));
        Ok(Self {
            layers: layers.collect::<Result<_, _>>()?,
            input: loader.matrix(&[at(P::HeadProjection)])?,
            norm: loader.norm(at(P::HeadNorm), 1.0)?,
            output: loader.matrix(&[at(P::HeadOutput)])?,
            lm_head: loader.matrix(&[at(P::HeadLogits)])?,
        })
    }
}

impl<D: Device> Forward<'_, D> {
    /// Drafts a token for each row, from the hidden states in the head's residual stream.
    pub(super) fn run_assistant(
        &mut self,
        assistant: &Assistant<D>,
        rows: usize,
        state: &mut RowState<D>,
        hook: &mut impl LayerHook<D>,
    ) {
        self.join_inputs(rows, StepKind::Draft, None);
        let (mut pass, Scratch { layers, logits, head, .. }, ranks) = self.mixer_pass(rows, hook);
        let HeadBuffers { residual: wide, joined, saved, narrow, .. } = head.as_mut().expect(RESERVED);
        let [residual, normed] = narrow.as_mut().expect(RESERVED);
        pass.device.linear(joined, rows, &assistant.input, None, residual);
        let stream = &mut Stream { rows, residual, normed, ranks };
        for layer in &assistant.layers {
            layer.mixer_input().read(pass.device, stream);
            layer.mixer.start(&mut pass, stream.ranks.as_mut(), stream.normed, layers, &mut state.layers);
            let mixed = layer.mixer.finish(&mut pass, stream.ranks.as_mut(), &mut state.layers);
            layer.output.add(pass.device, state.layers.get([mixed])[0], stream, layer.feed_forward_input());
            feed_forward(pass.device, layer, stream, [layers, &mut state.layers], None);
        }
        let MixerPass { device, .. } = pass;
        device.rms_norm(stream.residual, rows, assistant.norm.view(), stream.normed);
        device.linear(stream.normed, rows, &assistant.output, None, wide);
        device.save_rows(wide, saved);
        device.linear(stream.normed, rows, &assistant.lm_head, None, logits);
        self.gather_logits(rows);
    }
}
