//! The operations of a forward pass, generic over the model family and the device.

use crate::attention::LayerHook;
use crate::device::nvtx::range;
use crate::device::{self, AttentionShape, Device, KvLayer, LayerAttention, Norm, Rope};
use crate::kv::groups::LayerGroups;
use crate::kv::pool::KvPool;

use super::config::ModelConfig;
use super::feed_forward::{self, FeedForward};
use super::layer::Layer;
use super::per_layer_inputs::{self, PerLayerInputs};

/// A model's configuration, and its weights on a device.
pub(super) struct Weights<D: Device> {
    pub config: ModelConfig,
    pub groups: LayerGroups,
    /// See [`row_layouts`].
    pub layouts: Vec<AttentionShape>,
    pub embedding: D::Matrix,
    pub layers: Vec<Layer<D>>,
    pub final_norm: D::Vector,
    pub lm_head: Option<D::Matrix>,
    pub inputs: Option<PerLayerInputs<D>>,
}

impl<D: Device> Weights<D> {
    /// After the last layer's attention, only the rows that produce logits are needed (few, in a prefill), so they are
    /// gathered before the MLP. Per-layer input embeddings prevent this: they are indexed by the original row.
    pub fn gathers_early(&self, rows: usize, logits: usize) -> bool {
        logits < rows && self.layers.last().is_some_and(|layer| layer.per_layer_input.is_none())
    }

    pub fn rope(&self, layer: usize) -> &Rope {
        let local = self.config.extras.local_rope.as_ref().filter(|_| self.config.window(layer).is_some());
        local.unwrap_or(&self.config.rope)
    }

    fn norm<'a>(&self, weight: &'a D::Vector) -> Norm<'a, D::Vector> {
        Norm { weight, eps: self.config.norm_eps }
    }

    /// Index of a layer's attention buffers.
    fn layout(&self, layer: usize) -> usize {
        let heads = row_heads(&self.config, layer);
        self.layouts.iter().position(|known| *known == heads).expect("every QKV layout has attention buffers")
    }
}

/// Activations that are not needed while a layer waits for creditors, so the halves of a split step share them.
pub(super) struct Scratch<D: Device> {
    pub normed: D::Buffer,
    /// One for each of the [`row_layouts`].
    pub qkv: Vec<D::Buffer>,
    pub feed_forward: feed_forward::Scratch<D>,
    pub selected: D::Buffer,
    pub logits: D::Buffer,
}

/// The activations that a step's rows keep while a layer waits for creditors.
pub(super) struct RowState<D: Device> {
    pub residual: D::Buffer,
    /// The attention output and log-sum-exp, for each of the [`row_layouts`].
    attended: Vec<(D::Buffer, D::Buffer)>,
    inputs: Option<per_layer_inputs::Scratch<D>>,
}

impl<D: Device> RowState<D> {
    pub fn new(
        device: &mut D,
        config: &ModelConfig,
        inputs: Option<&PerLayerInputs<D>>,
        rows: usize,
    ) -> device::Result<Self> {
        let buffers =
            |heads: &AttentionShape| Ok((device.buffer(rows, heads.q_width())?, device.buffer_f32(rows, heads.heads)?));
        Ok(Self {
            attended: row_layouts(config).iter().map(buffers).collect::<device::Result<_>>()?,
            residual: device.buffer_f32(rows, config.hidden)?,
            inputs: inputs.map(|inputs| inputs.scratch(device, rows, config.layers)).transpose()?,
        })
    }
}

/// The distinct layouts of the layers' fused QKV rows.
pub(super) fn row_layouts(config: &ModelConfig) -> Vec<AttentionShape> {
    let mut layouts = Vec::new();
    for heads in (0..config.layers).map(|layer| row_heads(config, layer)) {
        if !layouts.contains(&heads) {
            layouts.push(heads);
        }
    }
    layouts
}

/// Layout of a layer's fused QKV row. A KV-sharing layer has no KV heads.
fn row_heads(config: &ModelConfig, layer: usize) -> AttentionShape {
    let heads = config.layer_attention(layer).heads;
    if layer < config.kv_layers() { heads } else { AttentionShape { kv_heads: 0, ..heads } }
}

/// A forward pass in progress.
pub(super) struct Forward<'a, D: Device> {
    pub weights: &'a Weights<D>,
    pub device: &'a mut D,
    pub pool: &'a KvPool,
    pub scratch: &'a mut Scratch<D>,
    /// No row has keys on a creditor.
    pub is_local: bool,
    /// See [`Weights::gathers_early`].
    pub gathers_early: bool,
}

impl<D: Device> Forward<'_, D> {
    /// Everything before the first layer's QKV projection.
    pub fn embed(&mut self, rows: usize, state: &mut RowState<D>) {
        let Self { weights, device, scratch: s, .. } = self;
        let config = &weights.config;
        device.embed(&weights.embedding, &mut state.residual);
        if config.extras.embedding_scale != 1.0 {
            device.scale(&mut state.residual, rows, config.extras.embedding_scale);
        }
        if let (Some(inputs), Some(scratch)) = (&weights.inputs, &mut state.inputs) {
            inputs.prepare(*device, rows, config.norm_eps, &state.residual, &mut s.normed, scratch);
        }
        if let Some(first) = weights.layers.first() {
            device.rms_norm(&state.residual, rows, weights.norm(&first.attention_norm), &mut s.normed);
        }
    }

    /// Projects to QKV, appends the KV to the pool, sends the queries to creditors, and attends to the local keys.
    pub fn start_layer(&mut self, index: usize, rows: usize, state: &mut RowState<D>, hook: &mut impl LayerHook<D>) {
        let Self { weights, device, pool, scratch: s, is_local, .. } = self;
        let (Weights { config, groups, .. }, layer, layout) = (*weights, &weights.layers[index], weights.layout(index));
        let (row, qkv, (attn_out, lse)) = (&weights.layouts[layout], &mut s.qkv[layout], &mut state.attended[layout]);
        let (LayerAttention { heads, window, .. }, kv) = (config.layer_attention(index), groups.kv(index));
        device.linear(&s.normed, rows, &layer.qkv, layer.qkv_bias.as_ref(), qkv);
        // A step starts with the RoPE of the full-attention layers.
        let previous = index.checked_sub(1).map_or(&config.rope, |previous| weights.rope(previous));
        if !std::ptr::eq(weights.rope(index), previous) {
            device.select_rope(weights.rope(index));
        }
        let norms = layer.head_norms.as_ref().map(|norms| norms.view(config.norm_eps));
        // A KV-sharing layer appends nothing.
        device.rope_append(row, norms, if row.kv_heads > 0 { kv } else { KvLayer::full(0) }, pool, qkv);
        if let Some(growth) = config.extras.growth {
            device.scale_queries(&heads, growth, qkv);
        }
        if let Some(pooled) = groups.pooled_index(index) {
            let _sending = (!*is_local).then(|| range(c"exchange"));
            hook.queries_ready(pooled, device, qkv);
        }
        let _attention = range(c"attention");
        device.attention(&heads, window, kv, pool, qkv, attn_out, lse);
    }

    /// Merges the creditors' partials, and runs everything up to the next layer's QKV projection.
    pub fn finish_layer(&mut self, index: usize, rows: usize, state: &mut RowState<D>, hook: &mut impl LayerHook<D>) {
        let Self { weights, device, scratch: s, .. } = self;
        let (config, layer) = (&weights.config, &weights.layers[index]);
        let (attn_out, lse) = &mut state.attended[weights.layout(index)];
        if let Some(pooled) = weights.groups.pooled_index(index) {
            let _merging = (!self.is_local).then(|| range(c"exchange"));
            hook.local_done(pooled, device, attn_out, lse);
        }
        if let Some(sinks) = &layer.sinks {
            device.apply_sinks(rows, sinks, lse, attn_out);
        }
        project_output(*device, rows, layer, config.norm_eps, attn_out, &mut s.normed, &mut state.residual);
        let next = weights.layers.get(index + 1).map(|next| weights.norm(&next.attention_norm));
        if next.is_some() || !self.gathers_early {
            run_mlp(*device, Rows::All(rows), config, layer, index, next, (s, state));
        }
    }

    /// Computes the logits of `logit_rows`, whose number the device may have padded to `count`.
    pub fn logits(&mut self, logit_rows: &[u32], count: usize, state: &mut RowState<D>) {
        if count == 0 {
            return;
        }
        let Self { weights, device, scratch: s, .. } = self;
        let _head = range(c"logits");
        device.gather(&state.residual, logit_rows, &mut s.selected);
        if let Some(layer) = weights.layers.last().filter(|_| self.gathers_early) {
            device.rms_norm(&s.selected, count, weights.norm(&layer.mlp_norm), &mut s.normed);
            run_mlp(*device, Rows::Selected(count), &weights.config, layer, weights.layers.len() - 1, None, (s, state));
        }
        device.rms_norm(&s.selected, count, weights.norm(&weights.final_norm), &mut s.normed);
        let head = weights.lm_head.as_ref().unwrap_or(&weights.embedding);
        device.linear(&s.normed, count, head, None, &mut s.logits);
        if let Some(limit) = weights.config.extras.logit_cap {
            device.softcap(&mut s.logits, count, limit);
        }
    }
}

/// Adds the attention output projection to the residual stream, then applies the pre-MLP norm.
fn project_output<D: Device>(
    device: &mut D,
    rows: usize,
    layer: &Layer<D>,
    eps: f32,
    attn_out: &D::Buffer,
    normed: &mut D::Buffer,
    residual: &mut D::Buffer,
) {
    let (bias, next) = (layer.output_bias.as_ref(), Norm { weight: &layer.mlp_norm, eps });
    match (&layer.attention_post_norm, &layer.feed_forward) {
        // The next operation is a linear layer (MLP or router) that can finish a fused norm.
        (None, feed_forward) if feed_forward.accepts_fused_norm() => {
            device.linear_add_norm(attn_out, rows, &layer.output, bias, residual, next, normed);
            return;
        }
        (None, _) => device.linear_add(attn_out, rows, &layer.output, bias, residual),
        (Some(post), _) => {
            device.linear(attn_out, rows, &layer.output, bias, normed);
            device.add_normed(normed, rows, Norm { weight: post, eps }, residual);
        }
    }
    device.rms_norm(residual, rows, next, normed);
}

/// The rows that the MLP runs on, and their count.
enum Rows {
    All(usize),
    /// Only the rows that produce logits, gathered in `Scratch::selected`.
    Selected(usize),
}

/// Runs the rest of a layer from the MLP on, then `next`, the input norm of the following layer.
fn run_mlp<D: Device>(
    device: &mut D,
    rows: Rows,
    config: &ModelConfig,
    layer: &Layer<D>,
    index: usize,
    next: Option<Norm<'_, D::Vector>>,
    (s, state): (&mut Scratch<D>, &mut RowState<D>),
) {
    let (rows, residual) = match rows {
        Rows::All(rows) => (rows, &mut state.residual),
        Rows::Selected(rows) => (rows, &mut s.selected),
    };
    let Scratch { normed, feed_forward, .. } = s;
    let (eps, gelu) = (config.norm_eps, config.extras.gelu);
    let mlp_is_last = layer.per_layer_input.is_none() && layer.scale.is_none();
    match &layer.feed_forward {
        FeedForward::Dense(plain) => {
            let (down, bias) = (&plain.down, plain.down_bias.as_ref());
            let x = feed_forward.gated(device, rows, normed, plain, gelu);
            match (&layer.mlp_post_norm, next.filter(|_| mlp_is_last)) {
                (Some(post), _) => {
                    device.linear(x, rows, down, bias, normed);
                    device.add_normed(normed, rows, Norm { weight: post, eps }, residual);
                }
                (None, Some(next)) => return device.linear_add_norm(x, rows, down, bias, residual, next, normed),
                (None, None) => device.linear_add(x, rows, down, bias, residual),
            }
        }
        FeedForward::Experts(experts, shared) => {
            device.experts(normed, normed, rows, experts, residual);
            if let Some(shared) = shared {
                let x = feed_forward.gated(device, rows, normed, shared, gelu);
                device.linear_add(x, rows, &shared.down, shared.down_bias.as_ref(), residual);
            }
        }
        FeedForward::Parallel(apart) => {
            let post = layer.mlp_post_norm.as_ref().expect("parallel MoE layers have a post-MLP norm");
            apart.run(device, rows, Norm { weight: post, eps }, feed_forward, normed, residual);
        }
    }
    if let (Some(per_layer), Some(scratch)) = (&layer.per_layer_input, &mut state.inputs) {
        per_layer.run(device, rows, index, eps, scratch, normed, residual);
    }
    if let Some(scale) = layer.scale {
        device.scale(residual, rows, scale);
    }
    next.into_iter().for_each(|next| device.rms_norm(residual, rows, next, normed));
}
