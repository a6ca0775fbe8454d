//! A multi-token prediction (MTP) head, which predicts the token after the next one.
//!
//! Its input at a position is the model's hidden state there, after the final norm, and the embedding of the next token.
//! It normalizes both, projects them to one row, and runs one more layer. Its own norm and the model's LM head then give
//! the logits. To draft a further token, it takes its own normalized output in place of the model's hidden state.
//!
//! The layer's KV depends only on its input, so rows that draft nothing skip its attention and its feed-forward block.
//!
//! If the head [continues several residual streams](ModelConfig::final_streams), the hidden state is all of them before the
//! final norm. Each is projected by itself, and the projected embedding is added to each. Balanced streams are normalized one
//! by one. For gated streams, the norm spans all of them, as in vLLM; transformers normalizes each.
//!
//! Gemma 4 has [another kind of head](super::assistant).
//!
//! Some choices differ from other engines. They can change which tokens are proposed, but never the output. At the
//! first position, the head gets the embedding of the second token, as in training and in SGLang, whereas vLLM uses
//! zeros for DeepSeek and GLM. Within an image, it gets the embedding of the placeholder token, whereas vLLM and SGLang
//! give it the image's. It uses the model's embedding and LM head, and ignores the copies that some checkpoints have.
//! In a sparse model, it selects keys for every proposed token, even if the configuration has
//! `index_share_for_mtp_iteration`.

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{self, Device, StepKind, StreamWrite};

use super::assistant::Assistant;
use super::{Forward, RowState, STREAMS, Scratch, Weights};
use crate::allocator::Allocator;
use crate::blocks::mixer::MixerPass;
use crate::blocks::streams::{ReaderParams, StreamReader};
use crate::config::ModelConfig;
use crate::hook::LayerHook;
use crate::layer::{Layer, Residual};
use crate::loader::{LoadError, Loader, NormWeights};
use crate::residual::{Stream, all_reduce};
use crate::share::Collectives;
use crate::weights::{LayerParam as P, Param};

pub(crate) enum Head<D: Device> {
    Layer(Box<HeadLayer<D>>),
    Assistant(Box<Assistant<D>>),
}

impl<D: Device> Head<D> {
    /// The head begins at layer `first`. `ropes` has an entry for each layer.
    pub fn load(loader: &mut Loader<'_, D>, first: usize, ropes: &[usize]) -> Result<Self, LoadError> {
        Ok(match loader.config.assistant() {
            None => Self::Layer(Box::new(HeadLayer::load(loader, first, ropes[first])?)),
            Some(_) => Self::Assistant(Box::new(Assistant::load(loader, first, ropes)?)),
        })
    }

    fn layers(&self) -> &[Layer<D>] {
        match self {
            Self::Layer(head) => std::slice::from_ref(&head.layer),
            Self::Assistant(assistant) => &assistant.layers,
        }
    }
}

pub(crate) struct HeadLayer<D: Device> {
    embedding_norm: NormWeights<D>,
    hidden_norm: NormWeights<D>,
    projection: D::Matrix,
    layer: Layer<D>,
    norm: NormWeights<D>,
    /// With several residual streams: their projection, and how the LM head reads them.
    streams: Option<(D::Matrix, StreamReader<D>)>,
}

impl<D: Device> HeadLayer<D> {
    fn load(loader: &mut Loader<'_, D>, index: usize, rope: usize) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(index, param);
        Ok(Self {
            embedding_norm: loader.norm(at(P::HeadEmbeddingNorm), 1.0)?,
            hidden_norm: match loader.config.final_streams().filter(|streams| streams.rank().is_none()) {
                Some(streams) => NormWeights {
                    weight: loader.derived(at(P::HeadHiddenNorm), |weights| weights.repeat(streams.count))?,
                    eps: loader.config.norm_eps,
                },
                None => loader.norm(at(P::HeadHiddenNorm), 1.0)?,
            },
            projection: loader.matrix(&[at(P::HeadProjection)])?,
            layer: Layer::load(loader, index, rope)?,
            norm: loader.norm(at(P::HeadNorm), 1.0)?,
            streams: match loader.config.final_streams() {
                Some(streams) => {
                    let reader = StreamReader::load(loader, streams, ReaderParams::of_head(index))?;
                    Some((loader.matrix(&[at(P::HeadStreamProjection)])?, reader))
                }
                None => None,
            },
        })
    }
}

pub(crate) struct HeadBuffers<D: Allocator> {
    hidden: usize,
    /// f32. It holds each of the two inputs in turn, and then the head's residual stream.
    pub(super) residual: D::Buffer,
    /// Both inputs, side by side, or several normalized streams.
    pub(super) joined: D::Buffer,
    /// f32; see [`HeadRows::saved`](device::HeadRows::saved).
    pub(super) saved: D::Buffer,
    /// An assistant's residual stream, and its blocks' input.
    pub(super) narrow: Option<[D::Buffer; 2]>,
}

impl<D: Allocator> HeadBuffers<D> {
    pub fn new(device: &mut D, config: &ModelConfig, rows: usize, saved_rows: usize) -> device::Result<Self> {
        let hidden = config.hidden;
        let mut narrow = None;
        if let Some(assistant) = config.assistant() {
            narrow = Some([device.buffer_f32(rows, assistant.hidden)?, device.buffer(rows, assistant.hidden)?]);
        }
        let width = config.final_width();
        let residual = device.buffer_f32(rows, width)?;
        let saved = device.buffer_f32(saved_rows, width)?;
        let joined = device.buffer(rows, if config.final_streams().is_some() { width } else { 2 * hidden })?;
        Ok(Self { hidden, residual, joined, saved, narrow })
    }
}

pub(super) const RESERVED: &str = "the head's buffers are reserved";

impl<D: Device> Forward<'_, D> {
    /// Follows the model's last layer, if there is a head: saves hidden states, and stores the head's KV if the step
    /// `has_next_tokens`.
    pub fn feed_head(
        &mut self,
        rows: usize,
        has_next_tokens: bool,
        state: &mut RowState<D>,
        hook: &mut impl LayerHook<D>,
    ) {
        let Some((head, norm)) = self.weights.head.as_ref().zip(self.weights.final_norm.as_ref()) else { return };
        let _head = range(c"head");
        let buffers = self.scratch.head.as_mut().expect(RESERVED);
        match self.weights.final_reader {
            Some(StreamReader::Gated { .. } | StreamReader::Weighed(..)) => {
                self.device.copy_slice(&state.residual, rows, 0, &mut buffers.residual)
            }
            Some(StreamReader::Summed(slot)) => {
                let [mean] = self.scratch.layers.get([slot]);
                self.device.streams().sum_streams(&state.residual, rows, None, mean);
                normalize(self.device, mean, rows, norm, &mut buffers.residual);
            }
            None => normalize(self.device, &state.residual, rows, norm, &mut buffers.residual),
        }
        self.device.save_rows(&buffers.residual, &mut buffers.saved);
        if let (Head::Layer(head), true) = (head, has_next_tokens) {
            self.project(head, rows, StepKind::Model, state);
            self.store(head, rows, state, hook);
        }
        let (mut pass, scratch, _) = self.mixer_pass(rows, hook);
        for layer in head.layers() {
            layer.mixer.skip(&mut pass, [&mut scratch.layers, &mut state.layers]);
        }
    }

    /// Runs a step of the head alone.
    pub fn run_head(&mut self, rows: usize, kind: StepKind, state: &mut RowState<D>, hook: &mut impl LayerHook<D>) {
        let _head = range(c"head");
        let head = self.weights.head.as_ref().expect("the model has a head");
        let buffers = self.scratch.head.as_mut().expect(RESERVED);
        self.device.load_rows(&buffers.saved, &mut buffers.residual);
        let head = match head {
            Head::Layer(head) => head,
            Head::Assistant(assistant) => return self.run_assistant(assistant, rows, state, hook),
        };
        self.project(head, rows, kind, state);
        if kind == StepKind::HeadKv {
            return self.store(head, rows, state, hook);
        }
        let (mut pass, Scratch { normed, block, layers, head: buffers, .. }, mut ranks) = self.mixer_pass(rows, hook);
        let HeadBuffers { residual, saved, .. } = buffers.as_mut().expect(RESERVED);
        let layer = &head.layer;
        layer.mixer.start(&mut pass, ranks.as_mut(), normed, layers, &mut state.layers);
        let mixed = layer.mixer.finish(&mut pass, ranks.as_mut(), &mut state.layers);
        let MixerPass { device, .. } = pass;
        let stream = &mut Stream { rows, residual, normed, ranks };
        if let Some((_, reader)) = &head.streams {
            layer.finish_on_streams(
                device,
                mixed,
                (stream, block.as_mut().expect(STREAMS)),
                [layers, &mut state.layers],
            );
            device.save_rows(stream.residual, saved);
            reader.read(device, &head.norm, stream, layers);
        } else {
            layer.output.add(device, state.layers.get([mixed])[0], stream, layer.feed_forward_input());
            layer.feed_forward.run(device, stream, layers, &mut state.layers, None);
            // Neither buffer is in use, and this is the one that is as wide as one stream.
            let output = block.as_mut().unwrap_or(&mut state.residual);
            normalize(device, stream.residual, rows, &head.norm, output);
            device.save_rows(output, saved);
            device.copy(output, rows, stream.normed);
        }
        self.compute_logits(rows);
    }

    /// Turns the hidden states in the head's residual stream into the input of its mixer.
    fn project(&mut self, head: &HeadLayer<D>, rows: usize, kind: StepKind, state: &mut RowState<D>) {
        if let Some((projection, _)) = &head.streams {
            return self.project_streams(head, projection, (rows, kind), state);
        }
        self.join_inputs(rows, kind, Some([&head.embedding_norm, &head.hidden_norm]));
        let Self { device, scratch: Scratch { normed, head: buffers, .. }, .. } = self;
        let HeadBuffers { residual, joined, .. } = buffers.as_mut().expect(RESERVED);
        device.linear(joined, rows, &head.projection, None, residual);
        head.layer.mixer_input().read(*device, &mut Stream { rows, residual, normed, ranks: None });
    }

    fn project_streams(
        &mut self,
        head: &HeadLayer<D>,
        of_streams: &D::Matrix,
        (rows, kind): (usize, StepKind),
        state: &mut RowState<D>,
    ) {
        let Self {
            weights, device, scratch: Scratch { normed, block, layers, head: buffers, .. }, collectives, ..
        } = self;
        let HeadBuffers { hidden, residual, joined, .. } = buffers.as_mut().expect(RESERVED);
        let Residual::Streams([connection, _]) = &head.layer.residual else { unreachable!("the head has one stream") };
        let block = block.as_mut().expect(STREAMS);
        let count = D::row_bytes(residual) / D::row_bytes(block);
        match head.streams {
            Some((_, StreamReader::Weighed(..))) => {
                device.streams().norm_streams(residual, rows, count, head.hidden_norm.view(), joined);
            }
            _ => device.rms_norm(residual, rows, head.hidden_norm.view(), joined),
        }
        weights.embed_next(device, collectives, (rows, kind), block);
        device.rms_norm(block, rows, head.embedding_norm.view(), normed);
        device.linear(normed, rows, &head.projection, None, block);
        device.streams().write_streams(block, rows, StreamWrite::Fill, residual);
        for stream in 0..count {
            device.copy_slice(joined, rows, stream * *hidden, normed);
            device.linear(normed, rows, of_streams, None, block);
            device.streams().write_streams(block, rows, StreamWrite::AddTo(stream), residual);
        }
        connection.read(*device, &mut Stream { rows, residual, normed, ranks: None }, layers, &mut state.layers);
    }

    /// Puts the embeddings of the next tokens, and the hidden states in the head's residual stream, side by side. `norms`
    /// apply to them in that order.
    pub(super) fn join_inputs(&mut self, rows: usize, kind: StepKind, norms: Option<[&NormWeights<D>; 2]>) {
        let Self { weights, device, scratch: Scratch { normed, head: buffers, .. }, collectives, .. } = self;
        let HeadBuffers { hidden, residual, joined, .. } = buffers.as_mut().expect(RESERVED);
        let mut place = |device: &mut D, input: &D::Buffer, index: usize| {
            match norms {
                Some(norms) => device.rms_norm(input, rows, norms[index].view(), normed),
                None => device.copy(input, rows, normed),
            }
            device.place_columns(normed, rows, index * *hidden, joined);
        };
        place(device, residual, 1);
        weights.embed_next(device, collectives, (rows, kind), residual);
        place(device, residual, 0);
    }

    fn store(&mut self, head: &HeadLayer<D>, rows: usize, state: &mut RowState<D>, hook: &mut impl LayerHook<D>) {
        let (mut pass, scratch, mut ranks) = self.mixer_pass(rows, hook);
        head.layer.mixer.store(&mut pass, ranks.as_mut(), &scratch.normed, [&mut scratch.layers, &mut state.layers]);
    }
}

impl<D: Device> Weights<D> {
    /// Sets `out` to the embeddings of the tokens that follow the rows.
    fn embed_next(
        &self,
        device: &mut D,
        collectives: &mut Option<&mut dyn Collectives<D>>,
        (rows, kind): (usize, StepKind),
        out: &mut D::Buffer,
    ) {
        let table = self.embedding.as_ref().expect("the head's stage has the embedding");
        match (kind, self.tensor_rank.map(|_| self.first_token)) {
            (StepKind::Model, first) => device.embed_next(table, first, out),
            (_, Some(first)) => device.embed_part(table, first, out),
            (_, None) => device.embed(table, out),
        }
        all_reduce(&mut self.stage_ranks(collectives), device, out, rows);
        if self.embedding_scale != 1.0 {
            device.scale(out, rows, self.embedding_scale);
        }
    }
}

/// RMSNorm from one f32 buffer to another.
fn normalize<D: Device>(device: &mut D, x: &D::Buffer, rows: usize, norm: &NormWeights<D>, out: &mut D::Buffer) {
    device.scale(out, rows, 0.0);
    device.add_normed(x, rows, norm.view(), out);
}
