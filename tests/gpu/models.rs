//! The models that whole-model checks run, and the number formats that they run in.

use std::fmt;
use std::sync::Arc;

use distkv_compute::device::UpdateRule;
use distkv_compute::device::cpu::Math;
use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_kv::rblock::KvDtype;
use distkv_model::config::{Family, LatentKind, Mixer};
use distkv_model::load::{self, ModelFiles};
use distkv_model::synth::{self, Scaling};
use distkv_model::weights::{LayerParam, Param, WeightSource};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::golden::GoldenModel;
use crate::{Settings, cases, text};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Weights {
    Plain(DType),
    /// With `Math::Fast`, large steps also quantize their activations to FP8.
    Fp8(Scaling, Math),
}

/// The type of the weight files and of the KV cache. The latter also selects the GPU's activation type.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Format {
    pub weights: Weights,
    pub kv: KvDtype,
}

impl Format {
    pub const BF16: Self = Self::plain(DType::Bf16, KvDtype::Bf16);
    pub const F16: Self = Self::plain(DType::F16, KvDtype::F16);
    pub const FP8_KV: Self = Self::plain(DType::Bf16, KvDtype::Fp8);

    pub const fn plain(weights: DType, kv: KvDtype) -> Self {
        Self { weights: Weights::Plain(weights), kv }
    }

    pub const fn fp8_weights(scaling: Scaling, math: Math) -> Self {
        Self { weights: Weights::Fp8(scaling, math), kv: KvDtype::Bf16 }
    }

    pub fn activations(self) -> KvDtype {
        if self.kv == KvDtype::F16 { KvDtype::F16 } else { KvDtype::Bf16 }
    }

    pub fn math(self) -> Math {
        if let Weights::Fp8(_, math) = self.weights { math } else { Math::Exact }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.weights {
            Weights::Plain(dtype) => write!(f, "{dtype} weights, {:?} KV", self.kv),
            Weights::Fp8(scaling, math) => write!(f, "FP8 weights ({scaling:?} scales, {math:?} math)"),
        }
    }
}

/// A model with random weights, by its `config.json`.
pub struct Model {
    pub name: String,
    pub config: Value,
    pub seed: u64,
}

/// A model's files, which are deleted on drop.
pub struct Checkpoint {
    pub files: ModelFiles,
    _folder: TempDir,
}

impl Model {
    /// The golden models and [`fused`](Self::fused).
    pub fn all() -> Vec<Self> {
        let golden = GoldenModel::all().into_iter();
        let golden = golden.map(|GoldenModel { name, config, seed, .. }| Self { name, config, seed });
        golden.chain([Self::fused()]).collect()
    }

    /// The models that `--models` names, or all. Never empty.
    pub fn selected(settings: &Settings) -> Vec<Self> {
        let mut models = Self::all();
        models.retain(|model| settings.models.is_empty() || settings.models.contains(&model.name));
        settings.part_of(models).collect()
    }

    /// For checks that run one model.
    pub fn first(settings: &Settings) -> Self {
        if settings.models.is_empty() { Self::named("gemma3") } else { Self::selected(settings).swap_remove(0) }
    }

    /// Like [`first`](Self::first), for checks whose pools have no room for sliding windows.
    pub fn first_or_fused(settings: &Settings) -> Self {
        if settings.is_short() { Self::first(settings) } else { Self::fused() }
    }

    pub fn named(name: &str) -> Self {
        Self::all().into_iter().find(|model| model.name == name).expect("the name of a golden model")
    }

    /// The smallest model that takes the same kernels as a real one, which the golden models are too narrow for:
    /// four GEMMs fused into one decode launch (also in FP8), tensor-core prefill attention and fused short-context
    /// attention. The first layer is dense, the second has experts.
    pub fn fused() -> Self {
        let config = json!({
            "architectures": ["Glm4MoeForCausalLM"], "model_type": "glm4_moe", "hidden_act": "silu",
            "rms_norm_eps": 1e-6, "hidden_size": 128, "intermediate_size": 128, "moe_intermediate_size": 64,
            "num_hidden_layers": 2, "first_k_dense_replace": 1, "n_routed_experts": 8, "num_experts_per_tok": 2,
            "n_shared_experts": 0, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 64,
            "use_qk_norm": false, "attention_bias": false, "vocab_size": 320, "max_position_embeddings": 16384,
            "rope_theta": 10000.0, "tie_word_embeddings": false
        });
        Self { name: "fused".into(), config, seed: 48 }
    }

    pub fn write(&self, format: Format) -> Result<Checkpoint, String> {
        cases::note_model(format!("{} ({format})", self.name));
        let folder = tempfile::tempdir().map_err(text)?;
        match format.weights {
            Weights::Plain(dtype) => synth::synth_to(folder.path(), &self.config, self.seed, dtype),
            Weights::Fp8(scaling, _) => synth::synth_fp8_to(folder.path(), &self.config, self.seed, scaling),
        }
        .map_err(text)?;
        let mut files = load::open(folder.path()).map_err(text)?;
        if files.config.family == Family::Apertus {
            files.weights = Arc::new(ContinuousXielu(files.weights));
        }
        Ok(Checkpoint { files, _folder: folder })
    }

    /// As [`write`](Self::write), [conditioned](condition) for an end-to-end check.
    pub fn write_conditioned(&self, format: Format) -> Result<Checkpoint, String> {
        let mut checkpoint = self.write(format)?;
        condition(&mut checkpoint.files);
        Ok(checkpoint)
    }
}

/// Removes the things that amplify rounding errors in an end-to-end run, where no layer's input can be forced.
///
/// Every token is routed to all experts, so that no near-tie of the router can flip. The softmax scale is set so that
/// attention scores have a standard deviation of about 1; random weights give 4 or more, and each layer then
/// multiplies the error of the one before. Hybrid models lose their norm offset, which doubles the input of every gate.
/// Mamba-2 gets [short time steps](ShortTimeSteps).
/// An indexer gives all keys the score 0, so it selects exactly the first ones, whatever the rounding. The layer-by-layer
/// checks run the models unchanged.
pub fn condition(files: &mut ModelFiles) {
    let config = &mut files.config;
    if let Some(mixture) = &mut config.mixture {
        mixture.routing.chosen = mixture.experts;
        mixture.routing.groups = None;
        mixture.hashed_layers = 0;
    }
    if config.delta_shape().is_some() {
        config.extras.norm_offset = 0.0;
    }
    // The variance of an element of Q or K; see `distkv_model::synth`.
    let variance = match (0..config.layers).find_map(|layer| files.weights.get(Param::Layer(layer, LayerParam::QNorm)))
    {
        Some(_) => (1.0 + config.extras.norm_offset).powi(2),
        None if matches!(config.family, Family::Phi3 | Family::DeepseekV4) => 1.0,
        None => 4.0,
    };
    config.select_tokens(SELECTED_KEYS);
    let mut latent_scale = None;
    for mixer in &mut config.mixers {
        if let Mixer::Latent(LatentKind { shape, .. }) = mixer {
            shape.scale = *latent_scale.insert(1.0 / (variance * (shape.qk_dim() as f32).sqrt()));
        }
    }
    // A lane carries one scale for all layers, so the widest heads determine it.
    let head_dim = config.extras.full_heads.map_or(0, |heads| heads.head_dim).max(config.attention.head_dim);
    for heads in std::iter::once(&mut config.attention).chain(&mut config.extras.full_heads) {
        heads.scale = latent_scale.unwrap_or(1.0 / (variance * (head_dim as f32).sqrt()));
    }
    if let Some(index) = config.index_shape() {
        let zeros = vec![0; index.heads * index.dim * config.hidden * size_of::<f32>()];
        files.weights = Arc::new(TiedIndexer { model: files.weights.clone(), zeros });
    }
    if config.delta_shape().is_some_and(|shape| shape.rule == UpdateRule::Mamba2) {
        files.weights = Arc::new(ShortTimeSteps::new(files.weights.clone(), config.layers));
    }
}

/// Lowers a typical time step from 0.7 to 0.007. Mamba-2 is initialized with time steps from 0.001 to 0.1.
const TIME_BIAS_SHIFT: f32 = -5.0;

/// A Mamba-2 model with a lower `dt_bias`. With long time steps, the state's part of the output dominates. It is a dot
/// product with C, which all heads of a group share, so at some positions the whole group nearly cancels, and the gated
/// norm scales its rounding errors up to full size.
struct ShortTimeSteps {
    model: Arc<dyn WeightSource>,
    /// Empty for the other layers.
    biases: Vec<Vec<f32>>,
}

impl ShortTimeSteps {
    fn new(model: Arc<dyn WeightSource>, layers: usize) -> Self {
        let lowered = |layer| {
            let biases = model.get(Param::Layer(layer, LayerParam::DeltaTimeBias)).map(|biases| dequantize(&biases));
            biases.into_iter().flatten().map(|bias| bias + TIME_BIAS_SHIFT).collect()
        };
        Self { biases: (0..layers).map(lowered).collect(), model }
    }
}

impl WeightSource for ShortTimeSteps {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        let tensor = self.model.get(param)?;
        let Param::Layer(layer, LayerParam::DeltaTimeBias) = param else { return Some(tensor) };
        Some(RawTensor { dtype: DType::F32, bytes: bytemuck::cast_slice(&self.biases[layer]), stored: None, ..tensor })
    }

    fn total_bytes(&self) -> u64 {
        self.model.total_bytes()
    }
}

/// The keys that a conditioned indexer selects. They end within an rBlock, and before the prompts of the checks.
const SELECTED_KEYS: usize = 56;

/// A model whose indexers give their heads the weight 0, or have no such weights and zeros as their queries.
struct TiedIndexer {
    model: Arc<dyn WeightSource>,
    zeros: Vec<u8>,
}

impl WeightSource for TiedIndexer {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        let tensor = self.model.get(param)?;
        let zeros = || RawTensor { bytes: &self.zeros[..tensor.bytes.len()], stored: None, ..tensor };
        let has_weights = |layer| self.model.get(Param::Layer(layer, LayerParam::IndexWeights)).is_some();
        Some(match param {
            Param::Layer(_, LayerParam::IndexWeights) => zeros(),
            Param::Layer(layer, LayerParam::IndexQ) if !has_weights(layer) => zeros(),
            _ => tensor,
        })
    }

    fn total_bytes(&self) -> u64 {
        self.model.total_bytes()
    }
}

/// A model whose xIELU has the published epsilon. With a random one, the function jumps at 0, so that rounding an input
/// across 0 would look like a fault.
struct ContinuousXielu(Arc<dyn WeightSource>);

impl WeightSource for ContinuousXielu {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        static EPSILON: f32 = -1e-6;
        let tensor = self.0.get(param)?;
        let bytes = bytemuck::bytes_of(&EPSILON);
        let published = RawTensor { dtype: DType::F32, bytes, stored: None, ..tensor };
        Some(if let Param::Layer(_, LayerParam::XieluEps) = param { published } else { tensor })
    }

    fn total_bytes(&self) -> u64 {
        self.0.total_bytes()
    }
}
