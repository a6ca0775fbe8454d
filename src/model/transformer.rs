//! The forward pass of one step, generic over the model family and the device.

use crate::attention::LayerHook;
use crate::device::nvtx::range;
use crate::device::{self, AttentionShape, Device, KvLayer, LayerAttention, Norm, Pass, SampleRequest, StepInput};
use crate::kv::groups::LayerGroups;
use crate::kv::pool::KvPool;

use super::config::ModelConfig;
use super::feed_forward::{self, FeedForward};
pub use super::layer::LoadError;
use super::layer::{Layer, Loader};
use super::per_layer_inputs::{self, PerLayerInputs};
use super::weights::{Param, WeightSource};

/// Activations of one step, allocated once for the largest step.
struct Scratch<D: Device> {
    residual: D::Buffer,
    normed: D::Buffer,
    /// One entry per distinct layout of the fused QKV row.
    attn: Vec<AttentionBuffers<D>>,
    feed_forward: feed_forward::Scratch<D>,
    inputs: Option<per_layer_inputs::Scratch<D>>,
    selected: D::Buffer,
    logits: D::Buffer,
}

/// Input and output buffers of attention.
struct AttentionBuffers<D: Device> {
    /// Layout of a `qkv` row. `kv_heads` is 0 for KV-sharing layers.
    heads: AttentionShape,
    qkv: D::Buffer,
    attn_out: D::Buffer,
    lse: D::Buffer,
}

/// A model loaded on a device.
pub struct Transformer<D: Device> {
    config: ModelConfig,
    groups: LayerGroups,
    embedding: D::Matrix,
    layers: Vec<Layer<D>>,
    final_norm: D::Vector,
    lm_head: Option<D::Matrix>,
    inputs: Option<PerLayerInputs<D>>,
    scratch: Scratch<D>,
    max_rows: usize,
    max_logits: usize,
}

impl<D: Device> Transformer<D> {
    /// Loads all weights, then allocates activations for steps of up to `max_rows` rows and `max_logits` rows of
    /// logits. Each parameter's mapped pages are released once it is loaded, so the weights are never resident twice.
    /// `progress` is called with the bytes loaded so far.
    pub fn load(
        device: &mut D,
        config: &ModelConfig,
        source: &dyn WeightSource,
        max_rows: usize,
        max_logits: usize,
        mut progress: impl FnMut(u64),
    ) -> Result<Self, LoadError> {
        let _load = range(c"load");
        if let Some(growth) = config.extras.growth {
            device.enable_query_scaling(growth);
        }
        if let Some(local) = &config.extras.local_rope {
            device.reserve_rope(&config.rope)?;
            device.reserve_rope(local)?;
        }
        let mut loader = Loader::new(device, source, config, max_rows, &mut progress);
        // Load the largest tensors first, while little else is loaded: during loading a tensor is in memory twice, in
        // the file mapping and in the device's layout.
        let embedding = loader.matrix(&[Param::Embedding])?;
        let lm_head = if config.tied_embeddings { None } else { Some(loader.matrix(&[Param::LmHead])?) };
        let layers = (0..config.layers).map(|layer| loader.layer(layer)).collect::<Result<Vec<_>, _>>()?;
        let final_norm = loader.norm(Param::FinalNorm, config.extras.logit_scale)?;

        let inputs = loader.per_layer_inputs()?;

        let mut attn: Vec<AttentionBuffers<D>> = Vec::new();
        for layer in 0..config.layers {
            let heads = row_heads(config, layer);
            if !attn.iter().any(|known| known.heads == heads) {
                attn.push(AttentionBuffers {
                    heads,
                    qkv: device.buffer(max_rows, heads.qkv_width())?,
                    attn_out: device.buffer(max_rows, heads.q_width())?,
                    lse: device.buffer_f32(max_rows, heads.heads)?,
                });
            }
        }
        let feed_forwards = layers.iter().map(|layer: &Layer<D>| &layer.feed_forward);
        let scratch = Scratch {
            residual: device.buffer_f32(max_rows, config.hidden)?,
            normed: device.buffer(max_rows, config.hidden)?,
            attn,
            feed_forward: feed_forward::Scratch::new(device, feed_forwards, max_rows, config.hidden)?,
            inputs: inputs.as_ref().map(|inputs| inputs.scratch(device, max_rows, config.layers)).transpose()?,
            selected: device.buffer_f32(max_logits, config.hidden)?,
            logits: device.buffer_f32(max_logits, config.vocab)?,
        };
        let (config, groups) = (config.clone(), config.layer_groups());
        Ok(Self { config, groups, embedding, layers, final_norm, lm_head, inputs, scratch, max_rows, max_logits })
    }

    pub fn config(&self) -> &ModelConfig {
        &self.config
    }

    pub fn groups(&self) -> &LayerGroups {
        &self.groups
    }

    /// Maximum rows (tokens) per step.
    pub fn max_rows(&self) -> usize {
        self.max_rows
    }

    /// Maximum rows of logits per step.
    pub fn max_logits(&self) -> usize {
        self.max_logits
    }

    /// Runs one step: appends the KV of every row to `pool`, and leaves the logits of `step.logit_rows` on the device
    /// for [`logits`](Self::logits) or [`sample`](Self::sample). May return before the device has finished.
    pub fn forward(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        hook: &mut impl LayerHook<D>,
    ) -> device::Result<()> {
        let result = self.enqueue(device, pool, step, hook);
        hook.given(result.is_ok());
        result
    }

    /// Enqueues the operations of a step on the device.
    fn enqueue(
        &mut self,
        device: &mut D,
        pool: &KvPool,
        step: &StepInput<'_>,
        hook: &mut impl LayerHook<D>,
    ) -> device::Result<()> {
        let logit_count = step.logit_rows.len();
        assert!(step.tokens.len() <= self.max_rows && logit_count <= self.max_logits, "step exceeds the row limits");
        assert_eq!(step.windows.len(), self.groups.windows().groups, "a step has an input for each layer group");
        let Self { config, groups, scratch: s, .. } = self;
        let norm = |weight| Norm { weight, eps: config.norm_eps };

        let lanes = hook.begin(device)?;
        let local = lanes.is_empty();
        let Pass::Run { rows, logits } = device.begin_step(&config.rope, step, pool, &lanes)? else {
            return Ok(());
        };
        let extras = &config.extras;
        device.embed(&self.embedding, &mut s.residual);
        if extras.embedding_scale != 1.0 {
            device.scale(&mut s.residual, rows, extras.embedding_scale);
        }
        if let (Some(inputs), Some(scratch)) = (&self.inputs, &mut s.inputs) {
            inputs.prepare(device, rows, config.norm_eps, &s.residual, &mut s.normed, scratch);
        }
        if let Some(first) = self.layers.first() {
            device.rms_norm(&s.residual, rows, norm(&first.attention_norm), &mut s.normed);
        }
        let mut gathered = false;
        for (index, layer) in self.layers.iter().enumerate() {
            let _layer = range(c"layer");
            let heads = row_heads(config, index);
            let attn =
                s.attn.iter_mut().find(|known| known.heads == heads).expect("every QKV layout has attention buffers");
            device.linear(&s.normed, rows, &layer.qkv, layer.qkv_bias.as_ref(), &mut attn.qkv);
            attend(device, pool, hook, (config, groups), layer, index, attn, local);
            if let Some(sinks) = &layer.sinks {
                device.apply_sinks(rows, sinks, &attn.lse, &mut attn.attn_out);
            }
            project_output(device, rows, layer, config.norm_eps, &attn.attn_out, &mut s.normed, &mut s.residual);
            let next = self.layers.get(index + 1).map(|next| norm(&next.attention_norm));
            // After the last layer's attention, only the rows that produce logits are needed (few, in a prefill), so
            // gather them before the MLP. Per-layer input embeddings prevent this: they are indexed by the original
            // row.
            gathered = next.is_none() && logits < rows && layer.per_layer_input.is_none();
            if !gathered {
                run_mlp(device, Rows::All(rows), config, layer, index, next, s);
            } else if logits > 0 {
                device.gather(&s.residual, step.logit_rows, &mut s.selected);
                device.rms_norm(&s.selected, logits, norm(&layer.mlp_norm), &mut s.normed);
                run_mlp(device, Rows::Selected(logits), config, layer, index, None, s);
            }
        }
        if logits > 0 {
            let _head = range(c"logits");
            if !gathered {
                device.gather(&s.residual, step.logit_rows, &mut s.selected);
            }
            device.rms_norm(&s.selected, logits, norm(&self.final_norm), &mut s.normed);
            let head = self.lm_head.as_ref().unwrap_or(&self.embedding);
            device.linear(&s.normed, logits, head, None, &mut s.logits);
            if let Some(limit) = extras.logit_cap {
                device.softcap(&mut s.logits, logits, limit);
            }
        }
        device.end_step()
    }

    /// Copies the first `rows` rows of the last step's logits to `logits`, `[rows, vocab]`.
    pub fn logits(&mut self, device: &mut D, rows: usize, logits: &mut [f32]) -> device::Result<()> {
        device.download(&self.scratch.logits, rows, logits)
    }

    /// Copies the final hidden states of the last step's first `rows` logit rows to `to`, `[rows, hidden]`.
    pub fn hidden(&mut self, device: &mut D, rows: usize, to: &mut [f32]) -> device::Result<()> {
        device.download(&self.scratch.normed, rows, to)
    }

    /// Samples tokens from the last step's logits on the device; [`Device::read_sampled`] returns them. Returns false
    /// if the device leaves sampling to the host.
    pub fn sample(&mut self, device: &mut D, params: &[SampleRequest<'_>]) -> device::Result<bool> {
        device.sample(&mut self.scratch.logits, params)
    }
}

/// Layout of a layer's fused QKV row. A KV-sharing layer has no KV heads.
fn row_heads(config: &ModelConfig, layer: usize) -> AttentionShape {
    let heads = config.layer_attention(layer).heads;
    if layer < config.kv_layers() { heads } else { AttentionShape { kv_heads: 0, ..heads } }
}

/// Applies RoPE to `qkv`, appends its KV to the pool, and attends over all keys, local and on creditors.
fn attend<D: Device>(
    device: &mut D,
    pool: &KvPool,
    hook: &mut impl LayerHook<D>,
    (config, groups): (&ModelConfig, &LayerGroups),
    layer: &Layer<D>,
    index: usize,
    attn: &mut AttentionBuffers<D>,
    local: bool,
) {
    let exchange = || (!local).then(|| range(c"exchange"));
    let LayerAttention { heads, window, .. } = config.layer_attention(index);
    let (kv, pooled) = (groups.kv(index), groups.pooled_index(index));
    let AttentionBuffers { heads: row, qkv, attn_out, lse } = attn;
    if let Some(local) = &config.extras.local_rope {
        let is_full = |layer| config.window(layer).is_none();
        // A step starts with the RoPE of the full-attention layers. Switch it whenever the layer type changes.
        if is_full(index) != (index == 0 || is_full(index - 1)) {
            device.select_rope(if is_full(index) { &config.rope } else { local });
        }
    }
    let norms = layer.head_norms.as_ref().map(|norms| norms.view(config.norm_eps));
    // A KV-sharing layer appends nothing.
    device.rope_append(row, norms, if row.kv_heads > 0 { kv } else { KvLayer::full(0) }, pool, qkv);
    if let Some(growth) = config.extras.growth {
        device.scale_queries(&heads, growth, qkv);
    }
    if let Some(pooled) = pooled {
        let _sending = exchange();
        hook.queries_ready(pooled, device, qkv);
    }
    let attention = range(c"attention");
    device.attention(&heads, window, kv, pool, qkv, attn_out, lse);
    drop(attention);
    if let Some(pooled) = pooled {
        let _merging = exchange();
        hook.local_done(pooled, device, attn_out, lse);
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
    s: &mut Scratch<D>,
) {
    let (rows, residual) = match rows {
        Rows::All(rows) => (rows, &mut s.residual),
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
    if let (Some(per_layer), Some(scratch)) = (&layer.per_layer_input, &mut s.inputs) {
        per_layer.run(device, rows, index, eps, scratch, normed, residual);
    }
    if let Some(scale) = layer.scale {
        device.scale(residual, rows, scale);
    }
    next.into_iter().for_each(|next| device.rms_norm(residual, rows, next, normed));
}
