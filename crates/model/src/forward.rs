//! The operations of a forward pass. They know the loaded layers, and nothing of the model's family or configuration.

mod assistant;
mod head;

use distkv_compute::device::nvtx::range;
use distkv_compute::device::{self, Device, PositionEncoding, StepImages, StepInput, StreamWrite};
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;

use self::head::Head;
use super::allocator::Allocator;
use super::buffers::{BufferPlan, Buffers};
use super::config::ModelConfig;
use super::layer::{Layer, Residual};
use super::loader::{LoadError, Loader, NormWeights};
use super::residual::{Input, Stream, all_reduce};
use super::share::{Collectives, GatheredLogits, Share, StageRanks};
use super::weights::Param;
use crate::blocks::mixer::MixerPass;
use crate::blocks::per_layer_inputs::PerLayerInputs;
use crate::blocks::streams::{ReaderParams, StreamReader};
use crate::hook::LayerHook;

pub(super) use self::head::HeadBuffers;

const STREAMS: &str = "a model with several residual streams has a buffer for a block's output";

/// The weights of a model, or of a rank's share of it, on a device.
pub(super) struct Weights<D: Device> {
    pub positions: PositionEncoding,
    /// See [`StageRanks`]; `None` without tensor parallelism.
    tensor_rank: Option<usize>,
    is_first_stage: bool,
    /// The first stage has it, and so does the last with a prediction head.
    embedding: Option<D::Matrix>,
    /// The token of the embedding's first row.
    first_token: usize,
    embedding_scale: f32,
    inputs: Option<PerLayerInputs<D>>,
    /// Without the layers of `head`.
    pub layers: Vec<Layer<D>>,
    /// Only the last stage can have it.
    pub head: Option<Head<D>>,
    /// The index of the first of `layers` in the whole model.
    first_layer: usize,
    hidden: usize,
    /// Only the last stage has it.
    final_norm: Option<NormWeights<D>>,
    /// It applies that norm if there are several residual streams.
    final_reader: Option<StreamReader<D>>,
    /// Only the last stage has it, and not if it is tied to `embedding` on this rank.
    lm_head: Option<D::Matrix>,
    /// See [`adapters`](distkv_compute::device::adapters). Only the last stage has it.
    head_site: Option<usize>,
    logit_cap: Option<f32>,
}

impl<D: Device> Weights<D> {
    pub fn load(loader: &mut Loader<'_, D>) -> Result<Self, LoadError> {
        let config = loader.config;
        let (positions, ropes) = loader.config.position_encoding();
        let share = loader.share;
        let is_first = share.is_first_stage();
        let is_last = share.is_last_stage();
        let embeds = is_first || config.has_head();
        let head = if config.tied_embeddings { (!embeds).then_some(Param::Embedding) } else { Some(Param::LmHead) };
        // The largest tensors come first, while little else is loaded: during loading a tensor is in memory twice, as
        // it was read and in the device's layout.
        let mut weights = Self {
            positions,
            tensor_rank: share.tensor_rank(),
            is_first_stage: is_first,
            embedding: embeds.then(|| loader.matrix(&[Param::Embedding])).transpose()?,
            first_token: share.embedded.start,
            embedding_scale: config.extras.embedding_scale,
            lm_head: head.filter(|_| is_last).map(|head| loader.matrix(&[head])).transpose()?,
            layers: (0..config.model_layers())
                .map(|layer| Layer::load(loader, layer, ropes[layer]))
                .collect::<Result<_, _>>()?,
            head: config.head_layer().map(|layer| Head::load(loader, layer, &ropes)).transpose()?,
            first_layer: share.layers.start,
            hidden: config.hidden,
            final_norm: is_last.then(|| loader.norm(Param::FinalNorm, config.extras.logit_scale)).transpose()?,
            final_reader: (config.extras.streams.filter(|_| is_last))
                .map(|streams| StreamReader::load(loader, streams, ReaderParams::FINAL))
                .transpose()?,
            inputs: PerLayerInputs::load(loader)?,
            head_site: is_last.then(|| loader.head_site()),
            logit_cap: config.extras.logit_cap,
        };
        if loader.has(Param::RopeLogFactors) {
            let logs = loader.values(Param::RopeLogFactors)?;
            for rope in &mut weights.positions.ropes {
                rope.inv_freq.iter_mut().zip(&logs).for_each(|(frequency, log)| *frequency *= log.exp());
            }
        }
        Ok(weights)
    }

    /// After the last layer's mixer, only the rows that produce logits are needed (few, in a prefill), so they are
    /// gathered before the MLP. Per-layer input embeddings prevent this: they are indexed by the original row. A
    /// stage that is not the last passes on all rows, and a prediction head needs them all. It is not implemented for
    /// several residual streams.
    pub fn gathers_early(&self, rows: usize, logits: usize, step: &StepInput<'_>) -> bool {
        let adds_images = self.image_level(self.layers.len() - 1, step.images).is_some();
        let is_plain = self.inputs.is_none() && self.head.is_none() && self.final_reader.is_none();
        logits < rows && is_plain && !adds_images && self.is_last_stage()
    }

    /// Drops all matrices. No step may run on what remains.
    pub fn clear(&mut self) {
        self.embedding = None;
        self.inputs = None;
        self.lm_head = None;
        self.head = None;
        self.final_reader = None;
        self.layers.clear();
    }

    /// The level of the image embeddings that is added to the output of layer `index`, if there is one.
    fn image_level(&self, index: usize, images: &StepImages) -> Option<usize> {
        Some(self.first_layer + index + 1).filter(|&level| level < images.levels(self.hidden))
    }

    pub fn is_first_stage(&self) -> bool {
        self.is_first_stage
    }

    pub fn is_last_stage(&self) -> bool {
        self.final_norm.is_some()
    }

    fn stage_ranks<'a>(&self, collectives: &'a mut Option<&mut dyn Collectives<D>>) -> Option<StageRanks<'a, D>> {
        let tensor_rank = self.tensor_rank?;
        Some(StageRanks { collectives: expect_collectives(collectives), tensor_rank })
    }
}

pub(super) fn expect_collectives<'a, D: Device>(
    collectives: &'a mut Option<&mut dyn Collectives<D>>,
) -> &'a mut dyn Collectives<D> {
    &mut **collectives.as_mut().expect("a share of a model runs with collectives")
}

/// Activations that are not needed while a layer waits for creditors, so the halves of a split step share them.
pub(super) struct Scratch<D: Allocator> {
    pub normed: D::Buffer,
    /// With several residual streams: a block's output, in f32.
    pub block: Option<D::Buffer>,
    pub layers: Buffers<D>,
    /// The residual stream of the rows that produce logits.
    pub selected: D::Buffer,
    pub logits: D::Buffer,
    /// With tensor parallelism, if the device samples.
    pub all_logits: Option<GatheredLogits<D>>,
    pub head: Option<HeadBuffers<D>>,
}

impl<D: Allocator> Scratch<D> {
    /// For steps of up to `rows` rows and `logits` rows of logits, on a device that may `sample` by itself.
    pub fn new(
        device: &mut D,
        share: &Share,
        plan: &BufferPlan,
        [rows, logits]: [usize; 2],
        samples: bool,
    ) -> device::Result<Self> {
        let config = &share.config;
        let logits = if share.is_last_stage() { logits } else { 0 };
        let gathers = samples && share.is_last_stage() && share.tensor_rank().is_some();
        Ok(Self {
            normed: device.buffer(rows, config.hidden)?,
            block: config.extras.streams.map(|_| device.buffer_f32(rows, config.hidden)).transpose()?,
            layers: plan.allocate(device, rows)?,
            selected: device.buffer_f32(logits, config.stream_width())?,
            logits: device.buffer_f32(logits, share.vocab.len())?,
            all_logits: gathers.then(|| GatheredLogits::new(device, share, logits)).transpose()?,
            head: None,
        })
    }
}

/// The activations that a step's rows keep while a layer waits for creditors.
pub(super) struct RowState<D: Allocator> {
    /// All residual streams.
    pub residual: D::Buffer,
    layers: Buffers<D>,
    /// The selected experts, by layer. Empty unless they are [recorded](crate::transformer::Transformer::record_routing).
    pub picks: Vec<Option<D::Buffer>>,
}

impl<D: Allocator> RowState<D> {
    pub fn new(device: &mut D, plan: &BufferPlan, width: usize, rows: usize) -> device::Result<Self> {
        Ok(Self { layers: plan.allocate(device, rows)?, residual: device.buffer_f32(rows, width)?, picks: Vec::new() })
    }

    pub fn reserve_picks(&mut self, device: &mut D, config: &ModelConfig, rows: usize) -> device::Result<()> {
        let buffer = |layer| config.experts(layer).map(|it| device.buffer_f32(rows, it.routing.chosen)).transpose();
        self.picks = (0..config.model_layers()).map(buffer).collect::<device::Result<_>>()?;
        Ok(())
    }
}

/// A forward pass in progress.
pub(super) struct Forward<'a, D: Device> {
    pub weights: &'a Weights<D>,
    pub device: &'a mut D,
    pub pool: &'a KvPool,
    pub local_groups: LocalGroups,
    pub images: &'a StepImages,
    pub scratch: &'a mut Scratch<D>,
    /// `None` for a whole model.
    pub collectives: Option<&'a mut dyn Collectives<D>>,
    /// No row has keys on a creditor.
    pub is_local: bool,
    /// See [`Weights::gathers_early`].
    pub gathers_early: bool,
}

impl<D: Device> Forward<'_, D> {
    /// Everything before the first layer's mixer. A later stage has already received its residual stream.
    pub fn embed(&mut self, rows: usize, state: &mut RowState<D>) {
        let Self { weights, device, images, scratch, collectives, .. } = self;
        let has_streams = weights.layers[0].has_streams();
        if let Some(embedding) = weights.embedding.as_ref().filter(|_| weights.is_first_stage) {
            let residual = if has_streams { scratch.block.as_mut().expect(STREAMS) } else { &mut state.residual };
            match weights.tensor_rank {
                None => device.embed(embedding, residual),
                Some(_) => device.embed_part(embedding, weights.first_token, residual),
            }
            all_reduce(&mut weights.stage_ranks(collectives), device, residual, rows);
            if weights.embedding_scale != 1.0 {
                device.scale(residual, rows, weights.embedding_scale);
            }
            if !images.rows.is_empty() {
                device.place_images(images, 0, residual);
            }
            if let Some(inputs) = &weights.inputs {
                let stream = &mut Stream { rows, residual, normed: &mut scratch.normed, ranks: None };
                inputs.prepare(*device, stream, &mut scratch.layers, &mut state.layers);
            }
            if has_streams {
                device.streams().write_streams(
                    scratch.block.as_ref().expect(STREAMS),
                    rows,
                    StreamWrite::Fill,
                    &mut state.residual,
                );
            }
        }
        if !has_streams {
            self.enter_layer(&self.weights.layers[0], rows, &mut state.residual, &mut state.layers);
        }
    }

    /// Prepares the input of a layer's mixer.
    fn enter_layer(&mut self, layer: &Layer<D>, rows: usize, residual: &mut D::Buffer, kept: &mut Buffers<D>) {
        let Self { weights, device, pool, local_groups, scratch, collectives, .. } = self;
        let stream =
            &mut Stream { rows, residual, normed: &mut scratch.normed, ranks: weights.stage_ranks(collectives) };
        if let Some(ngrams) = &layer.ngrams {
            ngrams.run(*device, (pool, *local_groups), stream, &mut scratch.layers);
        }
        match &layer.residual {
            Residual::Streams([connection, _]) => connection.read(*device, stream, &mut scratch.layers, kept),
            Residual::Single(_) => layer.mixer_input().read(*device, stream),
        }
    }

    /// What a mixer works with.
    fn mixer_pass<'a, H>(
        &'a mut self,
        rows: usize,
        hook: &'a mut H,
    ) -> (MixerPass<'a, D, H>, &'a mut Scratch<D>, Option<StageRanks<'a, D>>) {
        let Self { weights, device, pool, local_groups, images, scratch, is_local, collectives, .. } = self;
        let pass =
            MixerPass { device: *device, pool, local_groups: *local_groups, hook, rows, images, is_local: *is_local };
        (pass, scratch, weights.stage_ranks(collectives))
    }

    /// Runs a layer until it needs the creditors' partials.
    pub fn start_layer(&mut self, index: usize, rows: usize, state: &mut RowState<D>, hook: &mut impl LayerHook<D>) {
        let layer = &self.weights.layers[index];
        hook.layer_begins(index);
        // Only now has the state of its n-grams arrived.
        if layer.has_streams() {
            self.enter_layer(layer, rows, &mut state.residual, &mut state.layers);
        }
        let (mut pass, scratch, mut ranks) = self.mixer_pass(rows, hook);
        layer.mixer.start(&mut pass, ranks.as_mut(), &scratch.normed, &mut scratch.layers, &mut state.layers);
    }

    /// Merges the creditors' partials, and runs everything up to the next layer's mixer.
    pub fn finish_layer(&mut self, index: usize, rows: usize, state: &mut RowState<D>, hook: &mut impl LayerHook<D>) {
        let Self { weights, images, gathers_early, .. } = *self;
        let layer = &weights.layers[index];
        let next = weights.layers.get(index + 1).map(Layer::mixer_input);
        let (mut pass, scratch, mut ranks) = self.mixer_pass(rows, hook);
        let mixed = layer.mixer.finish(&mut pass, ranks.as_mut(), &mut state.layers);
        let MixerPass { device, .. } = pass;
        let stream = &mut Stream { rows, residual: &mut state.residual, normed: &mut scratch.normed, ranks };
        if !layer.has_streams() {
            layer.output.add(device, state.layers.get([mixed])[0], stream, layer.feed_forward_input());
        }
        let buffers = [&mut scratch.layers, &mut state.layers];
        if layer.has_streams() {
            layer.finish_on_streams(device, mixed, (stream, scratch.block.as_mut().expect(STREAMS)), buffers);
        } else if let Some(level) = weights.image_level(index, images) {
            feed_forward(device, layer, stream, buffers, None);
            device.place_images(images, level, stream.residual);
            next.into_iter().for_each(|next| next.read(device, stream));
        } else if next.is_some() || !gathers_early {
            feed_forward(device, layer, stream, buffers, next);
        }
        if let Some(Some(picks)) = state.picks.get_mut(index) {
            device.mixture().copy_picks(rows, picks);
        }
    }

    /// Everything after the last layer: the last stage computes the logits of `logit_rows`, whose number the device
    /// may have padded to `count`.
    pub fn finish(&mut self, logit_rows: &[u32], count: usize, state: &mut RowState<D>) {
        if count > 0 && self.weights.is_last_stage() {
            let _head = range(c"logits");
            self.normalize(logit_rows, count, state);
            self.compute_logits(count);
        }
    }

    /// The part of [`finish`](Self::finish) that leaves the final hidden states in `scratch.normed`.
    pub fn normalize(&mut self, logit_rows: &[u32], count: usize, state: &mut RowState<D>) {
        let Self { weights, device, scratch, collectives, .. } = self;
        let final_norm = weights.final_norm.as_ref().expect("the last stage has the final norm");
        let ranks = weights.stage_ranks(collectives);
        let stream = &mut Stream { rows: count, residual: &mut scratch.selected, normed: &mut scratch.normed, ranks };
        device.gather(&state.residual, logit_rows, stream.residual);
        if let Some(layer) = weights.layers.last().filter(|_| self.gathers_early) {
            layer.feed_forward_input().into_iter().for_each(|input| input.read(*device, stream));
            feed_forward(*device, layer, stream, [&mut scratch.layers, &mut state.layers], None);
        }
        match &weights.final_reader {
            Some(reader) => reader.read(*device, final_norm, stream, &mut scratch.layers),
            None => device.rms_norm(stream.residual, count, final_norm.view(), stream.normed),
        }
    }

    /// Applies the LM head to the first `count` normalized rows.
    fn compute_logits(&mut self, count: usize) {
        let Self { weights, device, scratch, .. } = self;
        let head = weights.lm_head.as_ref().or(weights.embedding.as_ref()).expect("the last stage has an LM head");
        device.linear(&scratch.normed, count, head, None, &mut scratch.logits);
        if let Some(site) = weights.head_site.filter(|_| device.has_adapters()) {
            device.add_low_rank(site, &scratch.normed, count, &mut scratch.logits);
        }
        if let Some(limit) = weights.logit_cap {
            device.softcap(&mut scratch.logits, count, limit);
        }
        self.gather_logits(count);
    }

    fn gather_logits(&mut self, count: usize) {
        let Self { device, scratch, collectives, .. } = self;
        if let Some(gathered) = &mut scratch.all_logits {
            expect_collectives(collectives).gather_logits(device, &scratch.logits, count, gathered);
        }
    }
}

/// Runs the rest of a layer from its feed-forward block on, and reads the residual stream for the `next` layer.
fn feed_forward<D: Device>(
    device: &mut D,
    layer: &Layer<D>,
    stream: &mut Stream<'_, D>,
    [scratch, kept]: [&mut Buffers<D>; 2],
    next: Option<Input<'_, D>>,
) {
    if layer.per_layer_input.is_none() && layer.scale.is_none() {
        return layer.feed_forward.run(device, stream, scratch, kept, next);
    }
    layer.feed_forward.run(device, stream, scratch, kept, None);
    if let Some(per_layer) = &layer.per_layer_input {
        per_layer.run(device, stream, scratch, kept);
    }
    if let Some(scale) = layer.scale {
        device.scale(stream.residual, stream.rows, scale);
    }
    next.into_iter().for_each(|next| next.read(device, stream));
}
