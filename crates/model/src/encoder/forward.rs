//! The forward pass of an encoder.

use std::time::{Duration, Instant};

use distkv_compute::device::{
    DeviceError, EncoderKernels, HeadNorms, PackedBatch, PackedInput, PackedRow, Result, Visibility,
};

use super::head::Head;
use super::tensors::Upload;
use super::weights::{BlockNorms, Body, Builder, NormWeights};
use super::{EncoderModel, Input, Limits};
use crate::config::encoder::{EncoderConfig, Positions};

/// An encoder on a device of its own.
pub struct Encoder<D: EncoderKernels> {
    model: EncoderModel,
    limits: Limits,
    body: Body<D::Table, D::Weights, D::Vector>,
    head: Head,
    stream: Stream<D>,
    qkv: D::Buffer,
    attended: D::Buffer,
    mlp_scratch: [D::Buffer; 2],
    pooled: D::Buffer,
    batch: PackedBatch,
    /// The number of layers that are done, while a batch is being computed.
    progress: Option<usize>,
    waited: Duration,
    device: D,
}

/// What passes from one block to the next.
struct Stream<D: EncoderKernels> {
    residual: D::Buffer,
    /// The input of the next projection.
    normed: D::Buffer,
    /// A block's output, in a model that normalizes it before the residual sum.
    output: Option<D::Buffer>,
}

impl<D: EncoderKernels> Encoder<D> {
    /// Allocates all memory. The device must take steps of `limits.rows` rows.
    pub fn load(mut device: D, model: &EncoderModel, limits: Limits) -> Result<Self> {
        let config = &model.config;
        let Limits { rows, inputs } = limits;
        if rows == 0 || inputs == 0 {
            return Err(DeviceError::Unsupported("an encoder's batch must have capacity for one token".into()));
        }
        let heads = &config.model.attention;
        let hidden = config.model.hidden;
        let longest = model.longest_input(limits);
        device.reserve_encoder(longest, heads)?;
        let source = &mut Upload { device: &mut device, tensors: &model.tensors };
        let body = Builder { source, config }.body(longest)?;
        let head = Head::load(model)?;
        device.finish_loading()?;
        model.tensors.release();
        let has_output_norms = config.architecture.names.mlp.output_norm.is_some();
        Ok(Self {
            model: model.clone(),
            limits,
            body,
            head,
            stream: Stream {
                residual: device.buffer_f32(rows, hidden)?,
                normed: device.buffer(rows, hidden)?,
                output: has_output_norms.then(|| device.buffer_f32(rows, hidden)).transpose()?,
            },
            qkv: device.buffer(rows, heads.qkv_width())?,
            attended: device.buffer(rows, heads.q_width())?,
            mlp_scratch: [device.buffer(rows, config.up_width())?, device.buffer(rows, config.model.ffn)?],
            pooled: device.buffer_f32(inputs.min(rows), config.pooled_len())?,
            batch: PackedBatch::default(),
            progress: None,
            waited: Duration::ZERO,
            device,
        })
    }

    /// For how long the latest batch has waited for its turns on the device.
    pub fn waited(&self) -> Duration {
        self.waited
    }

    pub fn device(&mut self) -> &mut D {
        &mut self.device
    }

    /// Frees the weights and the buffers, and returns the device.
    pub fn unload(self) -> Result<D> {
        let Self { mut device, body, stream, qkv, attended, mlp_scratch, pooled, .. } = self;
        device.unload(|| drop((body, stream, qkv, attended, mlp_scratch, pooled)))?;
        Ok(device)
    }

    /// Computes one batch. An input's result is its embedding, before any final normalization, or a classifier's logits.
    pub fn encode(&mut self, inputs: &[Input]) -> Result<Vec<Vec<f32>>> {
        self.start(inputs)?;
        Ok(self.advance(usize::MAX)?.expect("all layers were computed"))
    }

    /// Begins a batch, and abandons an unfinished one.
    pub fn start(&mut self, inputs: &[Input]) -> Result<()> {
        self.progress = None;
        let rows = inputs.iter().map(|input| input.tokens.len()).sum::<usize>();
        let limits = self.limits;
        if inputs.is_empty() || inputs.len() > limits.inputs || rows > limits.rows {
            let problem = format!("a batch of {} inputs and {rows} tokens is outside {limits:?}", inputs.len());
            return Err(DeviceError::Unsupported(problem));
        }
        inputs.iter().try_for_each(|input| self.model.check(input)).map_err(DeviceError::Unsupported)?;
        self.batch.rows.clear();
        self.batch.inputs.clear();
        inputs.iter().for_each(|input| pack(&self.model.config, input, &mut self.batch));
        self.progress = Some(0);
        self.waited = Duration::ZERO;
        Ok(())
    }

    /// Computes up to `layers` more layers of the batch in one step of the device, and waits for them. After the last
    /// layer, it returns what [`encode`](Self::encode) returns.
    pub fn advance(&mut self, layers: usize) -> Result<Option<Vec<Vec<f32>>>> {
        let done = self.progress.take().expect("a batch was started");
        let all = self.body.layers.len();
        let end = all.min(done.saturating_add(layers.max(1)));
        let asked = Instant::now();
        self.device.begin_batch(&self.batch)?;
        self.waited += asked.elapsed();
        if done == 0 {
            self.device.embed_batch(&self.body.tables, &mut self.stream.residual);
            self.stream.normalize(&mut self.device, &self.body.first_norm);
        }
        (done..end).for_each(|index| self.run_layer(index));
        if end < all {
            self.device.end_step()?;
            self.device.download(&self.pooled, 0, &mut [])?;
            self.progress = Some(end);
            return Ok(None);
        }
        self.stream.normalize(&mut self.device, &self.body.last_norm);
        let config = &self.model.config;
        let inputs = self.batch.inputs.len();
        for (index, &mode) in config.pooling.modes.iter().enumerate() {
            self.device.pool_inputs(&self.stream.residual, mode, index * config.model.hidden, &mut self.pooled);
        }
        self.device.end_step()?;
        let mut pooled = vec![0.0; inputs * config.pooled_len()];
        self.device.download(&self.pooled, inputs, &mut pooled)?;
        Ok(Some(self.head.apply(&pooled)))
    }

    fn run_layer(&mut self, index: usize) {
        let Self { device, body, stream, qkv, attended, mlp_scratch, .. } = self;
        let layer = &body.layers[index];
        let model = &self.model.config.model;
        let rows = self.batch.rows.len();
        let heads = &model.attention;
        let window = model.window(index);
        let [rope, local_rope] = &body.ropes;
        stream.run_block(device, &layer.attention_norms, rows, |device, x, out| {
            device.project(x, &layer.qkv, false, qkv);
            if let Some(table) = local_rope.as_ref().filter(|_| window.is_some()).or(rope.as_ref()) {
                let norms = layer.head_norms.as_ref();
                let norms = norms.map(|[q, k]| HeadNorms { q: &q.weight, k: &k.weight, v: None, eps: q.eps });
                device.rotate(heads, norms, table, qkv);
            }
            device.attend_within(
                heads,
                Visibility { window, relative_bias: body.relative_bias.as_ref() },
                qkv,
                attended,
            );
            device.project(attended, &layer.output, true, out);
        });
        stream.run_block(device, &layer.mlp_norms, rows, |device, x, out| {
            device.add_mlp(x, &layer.mlp, mlp_scratch, out)
        });
    }
}

impl<D: EncoderKernels> Stream<D> {
    /// `add` adds the block's result for its first buffer to the second.
    fn run_block(
        &mut self,
        device: &mut D,
        norms: &BlockNorms<D::Vector>,
        rows: usize,
        add: impl FnOnce(&mut D, &D::Buffer, &mut D::Buffer),
    ) {
        if let Some(norm) = &norms.pre {
            norm.apply(device, &self.residual, rows, &mut self.normed);
        }
        match norms.output.as_ref().zip(self.output.as_mut()) {
            Some((norm, output)) => {
                device.scale(output, rows, 0.0);
                add(device, &self.normed, output);
                device.add_normed(output, rows, norm.view(), &mut self.residual);
            }
            None => add(device, &self.normed, &mut self.residual),
        }
        self.normalize(device, &norms.post);
    }

    fn normalize(&mut self, device: &mut D, norm: &Option<NormWeights<D::Vector>>) {
        if let Some(norm) = norm {
            device.norm_in_place(&mut self.residual, norm.view(), norm.bias.as_ref(), &mut self.normed);
        }
    }
}

impl<V> NormWeights<V> {
    pub(super) fn apply<D: EncoderKernels<Vector = V>>(
        &self,
        device: &mut D,
        x: &D::Buffer,
        rows: usize,
        out: &mut D::Buffer,
    ) {
        match &self.bias {
            Some(bias) => device.layer_norm(x, rows, self.view(), bias, out),
            None => device.rms_norm(x, rows, self.view(), out),
        }
    }
}

fn pack(config: &EncoderConfig, input: &Input, batch: &mut PackedBatch) {
    let positions = config.architecture.positions;
    let rows = input.tokens.len();
    let skipped = if config.pooling.include_prompt { 0 } else { input.prompt_tokens.min(rows - 1) };
    batch.inputs.push(PackedInput { first: batch.rows.len() as u32, rows: rows as u32, skipped: skipped as u32 });
    // A model with one token type does not tell the segments of a pair apart.
    let second = input.second_segment.filter(|_| config.architecture.token_types > 1).unwrap_or(rows);
    let mut next = positions.first() as u32;
    for (index, &token) in input.tokens.iter().enumerate() {
        let is_padding = positions == Positions::AfterPadding(token);
        let position = if is_padding { token } else { next };
        next += u32::from(!is_padding);
        batch.rows.push(PackedRow { token, position, token_type: u32::from(index >= second) });
    }
}
