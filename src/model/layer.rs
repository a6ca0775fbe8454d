//! A layer's weights on a device, and the loader that uploads them.

use crate::device::cpu::reference::dequantize;
use crate::device::experts::{Expert, Experts};
use crate::device::tensor::{DType, RawTensor};
use crate::device::{self, Device, HeadNorms};

use super::config::{Mixture, ModelConfig};
use super::feed_forward::{DenseMlp, FeedForward, ParallelMoe};
use super::per_layer_inputs::{PerLayerInputBlock, PerLayerInputs};
use super::weights::{LayerParam, Param, WeightSource};

/// A model could not be loaded onto a device.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The files lack a parameter that the configuration requires.
    #[error("parameter {0:?} is missing from the model's weights")]
    Missing(Param),
    /// The device failed to load a parameter.
    #[error("cannot load parameter {param:?}: {source}")]
    Device { param: Param, source: device::DeviceError },
    /// The device failed to allocate activation buffers.
    #[error("cannot allocate activation buffers: {0}")]
    Activations(#[from] device::DeviceError),
}

/// The weights of one decoder layer.
pub struct Layer<D: Device> {
    pub attention_norm: D::Vector,
    /// Fused Q, K and V projections; only Q in a KV-sharing layer.
    pub qkv: D::Matrix,
    pub qkv_bias: Option<D::Vector>,
    pub head_norms: Option<HeadNormWeights<D>>,
    /// Attention sinks: per head, the score of an extra key whose value is zero.
    pub sinks: Option<D::Vector>,
    pub output: D::Matrix,
    pub output_bias: Option<D::Vector>,
    pub attention_post_norm: Option<D::Vector>,
    pub mlp_norm: D::Vector,
    pub feed_forward: FeedForward<D>,
    pub mlp_post_norm: Option<D::Vector>,
    pub per_layer_input: Option<PerLayerInputBlock<D>>,
    /// Multiplier of the layer's output.
    pub scale: Option<f32>,
}

/// Per-head RMSNorm weights. `k` and `v` are `None` if the layer has no KV or does not normalize it.
pub struct HeadNormWeights<D: Device> {
    q: D::Vector,
    k: Option<D::Vector>,
    v: Option<D::Vector>,
}

impl<D: Device> HeadNormWeights<D> {
    /// Borrows the weights in the form that [`Device`] takes.
    pub fn view(&self, eps: f32) -> HeadNorms<'_, D::Vector> {
        HeadNorms { q: &self.q, k: self.k.as_ref().unwrap_or(&self.q), v: self.v.as_ref(), eps }
    }
}

/// Uploads a model's parameters to a device.
pub struct Loader<'a, D: Device> {
    device: &'a mut D,
    source: &'a dyn WeightSource,
    config: &'a ModelConfig,
    /// Maximum rows (tokens) per step.
    rows: usize,
    loaded: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl<'a, D: Device> Loader<'a, D> {
    /// Creates a loader for steps of up to `rows` rows.
    pub fn new(
        device: &'a mut D,
        source: &'a dyn WeightSource,
        config: &'a ModelConfig,
        rows: usize,
        progress: &'a mut dyn FnMut(u64),
    ) -> Self {
        Self { device, source, config, rows, loaded: 0, progress }
    }

    pub fn layer(&mut self, index: usize) -> Result<Layer<D>, LoadError> {
        use LayerParam as P;
        let at = |p| Param::Layer(index, p);
        let qkv_parts = if index < self.config.kv_layers() { 3 } else { 1 };
        let head_norms = match self.optional_norm(at(P::QNorm))? {
            Some(q) => Some(HeadNormWeights { q, k: self.optional_norm(at(P::KNorm))?, v: self.value_norm(index)? }),
            None => None,
        };
        Ok(Layer {
            attention_norm: self.norm(at(P::AttentionNorm), 1.0)?,
            qkv: self.matrix(&[at(P::Q), at(P::K), at(P::V)][..qkv_parts])?,
            qkv_bias: self.optional(&[at(P::QBias), at(P::KBias), at(P::VBias)][..qkv_parts])?,
            head_norms,
            sinks: self.optional(&[at(P::Sinks)])?,
            output: self.matrix(&[at(P::O)])?,
            output_bias: self.optional(&[at(P::OBias)])?,
            attention_post_norm: self.optional_norm(at(P::AttentionPostNorm))?,
            mlp_norm: self.norm(at(P::MlpNorm), 1.0)?,
            feed_forward: match self.config.experts(index) {
                None => FeedForward::Dense(self.dense(index)?),
                Some(mixture) => {
                    let shared = (mixture.shared > 0).then(|| self.dense(index)).transpose()?;
                    let experts = self.experts(index, mixture)?;
                    match shared {
                        Some(dense) if mixture.apart => FeedForward::Parallel(Box::new(ParallelMoe {
                            dense,
                            dense_post_norm: self.norm(at(P::PlainPostNorm), 1.0)?,
                            experts,
                            router_norm: self.norm(at(P::RouterNorm), (self.config.hidden as f32).sqrt().recip())?,
                            experts_norm: self.norm(at(P::ExpertsNorm), 1.0)?,
                            experts_post_norm: self.norm(at(P::ExpertsPostNorm), 1.0)?,
                        })),
                        shared => FeedForward::Experts(Box::new(experts), shared),
                    }
                }
            },
            mlp_post_norm: self.optional_norm(at(P::MlpPostNorm))?,
            per_layer_input: match self.config.extras.token_inputs {
                None => None,
                Some(_) => Some(PerLayerInputBlock {
                    gate: self.matrix(&[at(P::InputGate)])?,
                    projection: self.matrix(&[at(P::InputProjection)])?,
                    post_norm: self.norm(at(P::InputPostNorm), 1.0)?,
                }),
            },
            scale: self.source.get(at(P::Scale)).and_then(|scale| dequantize(&scale).first().copied()),
        })
    }

    /// Loads the model-wide weights of the per-layer input embeddings (Gemma 4), if the model has them.
    pub fn per_layer_inputs(&mut self) -> Result<Option<PerLayerInputs<D>>, LoadError> {
        let Some(inputs) = self.config.extras.token_inputs else { return Ok(None) };
        let (table, context) = (self.matrix(&[Param::TokenInputs])?, self.matrix(&[Param::ContextInputs])?);
        Ok(Some(PerLayerInputs { width: inputs.width, table, context, norm: self.norm(Param::InputsNorm, 1.0)? }))
    }

    /// Returns all-ones weights for the RMSNorm of the value heads, if `layer` has that norm.
    fn value_norm(&mut self, layer: usize) -> Result<Option<D::Vector>, LoadError> {
        if !self.config.extras.normed_values || layer >= self.config.kv_layers() {
            return Ok(None);
        }
        let ones = vec![1.0f32; self.config.layer_attention(layer).heads.head_dim];
        Ok(Some(self.device.load_vector(&[f32_tensor(&ones)])?))
    }

    fn dense(&mut self, layer: usize) -> Result<DenseMlp<D>, LoadError> {
        use LayerParam as P;
        let at = |p| Param::Layer(layer, p);
        Ok(DenseMlp {
            width: self.config.dense_ffn(layer),
            gate_up: self.matrix(&[at(P::Gate), at(P::Up)])?,
            gate_up_bias: self.optional(&[at(P::GateBias), at(P::UpBias)])?,
            down: self.matrix(&[at(P::Down)])?,
            down_bias: self.optional(&[at(P::DownBias)])?,
        })
    }

    fn experts(&mut self, layer: usize, mixture: &Mixture) -> Result<Experts<D::Matrix, D::Vector>, LoadError> {
        use LayerParam as P;
        let at = |p| Param::Layer(layer, p);
        let mut experts = Vec::with_capacity(mixture.experts);
        self.device.begin_experts(layer);
        for e in 0..mixture.experts as u32 {
            let gate_up = self.load(&[at(P::ExpertGate(e)), at(P::ExpertUp(e))], D::load_expert)?;
            let down = self.load(&[at(P::ExpertDown(e))], D::load_expert)?;
            let gate_up_bias = self.optional(&[at(P::ExpertGateBias(e)), at(P::ExpertUpBias(e))])?;
            let down_bias = self.optional(&[at(P::ExpertDownBias(e))])?;
            experts.push(Expert { gate_up, gate_up_bias, down, down_bias });
        }
        let layer = Experts {
            router: self.matrix(&[at(P::Router)])?,
            router_bias: self.optional(&[at(P::RouterBias)])?,
            correction: self.optional(&[at(P::RouterCorrection)])?,
            scales: self.optional(&[at(P::ExpertScales)])?,
            experts,
            gating: mixture.gating,
            routing: mixture.routing,
        };
        self.device.reserve_experts(self.rows, &layer)?;
        Ok(layer)
    }

    /// Loads `params` as one matrix, concatenated by rows.
    pub fn matrix(&mut self, params: &[Param]) -> Result<D::Matrix, LoadError> {
        self.load(params, D::load_matrix)
    }

    fn vector(&mut self, params: &[Param]) -> Result<D::Vector, LoadError> {
        self.load(params, D::load_vector)
    }

    /// Loads a norm's weights as `(weight + norm_offset) · factor`.
    pub fn norm(&mut self, param: Param, factor: f32) -> Result<D::Vector, LoadError> {
        let offset = self.config.extras.norm_offset;
        if (offset, factor) == (0.0, 1.0) {
            return self.vector(&[param]);
        }
        self.load(&[param], |device, parts| {
            let values: Vec<f32> = parts.iter().flat_map(dequantize).map(|weight| (weight + offset) * factor).collect();
            device.load_vector(&[f32_tensor(&values)])
        })
    }

    fn optional_norm(&mut self, param: Param) -> Result<Option<D::Vector>, LoadError> {
        self.source.get(param).is_some().then(|| self.norm(param, 1.0)).transpose()
    }

    /// Loads `params` as one vector. Returns `None` if the first is absent; otherwise all must be present.
    fn optional(&mut self, params: &[Param]) -> Result<Option<D::Vector>, LoadError> {
        if self.source.get(params[0]).is_none() {
            return Ok(None);
        }
        self.vector(params).map(Some)
    }

    fn load<T>(
        &mut self,
        params: &[Param],
        load: impl FnOnce(&mut D, &[RawTensor<'_>]) -> device::Result<T>,
    ) -> Result<T, LoadError> {
        let mut parts =
            params.iter().map(|&p| self.source.get(p).ok_or(LoadError::Missing(p))).collect::<Result<Vec<_>, _>>()?;
        let size = parts.iter().map(|p| p.bytes.len() as u64).sum::<u64>();
        let repacked: Vec<_> = params.iter().map(|&param| self.source.repacked(param)).collect();
        for (part, repacked) in parts.iter_mut().zip(&repacked) {
            if let Some((dtype, bytes)) = repacked {
                *part = RawTensor { dtype: *dtype, bytes, stored: None, scales: None, ..*part };
            }
        }
        let loaded = load(self.device, &parts).map_err(|source| LoadError::Device { param: params[0], source })?;
        self.loaded += size;
        for &param in params {
            self.source.release(param);
        }
        (self.progress)(self.loaded);
        Ok(loaded)
    }
}

/// Wraps `values` as a one-row tensor.
fn f32_tensor(values: &[f32]) -> RawTensor<'_> {
    let bytes = bytemuck::cast_slice(values);
    RawTensor { dtype: DType::F32, rows: 1, cols: values.len(), bytes, stored: None, scales: None }
}
