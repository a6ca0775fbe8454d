//! What the checks need to know about a model and its engine.

use distkv_compute::device::adapters::AdapterLimits;
use distkv_compute::device::cpu::Math;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_kv::rblock::KvDtype;
use distkv_model::config::ModelConfig;
use distkv_model::order::possible_params;
use distkv_model::share::{Division, Layout, LayoutError, Partition};
use distkv_model::vision::TowerConfig;
use distkv_model::weights::{Param, WeightSource};
use distkv_model::{hf, synth};
use serde::{Deserialize, Serialize};

/// A tensor's type and, for FP8, the rows and columns that share a scale.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Format {
    pub dtype: DType,
    pub scale_block: Option<(usize, usize)>,
}

impl Format {
    pub const BF16: Self = Self { dtype: DType::Bf16, scale_block: None };
}

/// The shape of a model, and the engine settings that select its kernels. It has no weights.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Subject {
    pub config: ModelConfig,
    /// All layers, with the heads and feed-forward columns of one tensor-parallel rank.
    pub rank_config: ModelConfig,
    /// The format in which each parameter reaches the device. The first expert of a layer stands for all.
    pub formats: Vec<(Param, Format)>,
    pub tower: Option<TowerConfig>,
    pub layout: Layout,
    pub division: Division,
    pub kv_dtype: KvDtype,
    pub math: Math,
    pub batch_invariant: bool,
    /// Number of leading layers whose experts are in host memory.
    pub host_experts: usize,
    /// Maximum rows per step.
    pub max_rows: usize,
    pub adapters: Option<AdapterLimits>,
    /// The node takes new weights while it runs.
    pub reloads: bool,
}

impl Subject {
    /// A whole model with a GPU's default settings.
    pub fn new(config: &ModelConfig, formats: Vec<(Param, Format)>) -> Self {
        Self {
            config: config.clone(),
            rank_config: config.clone(),
            formats,
            tower: None,
            layout: Layout::SINGLE,
            division: Division::GPU,
            kv_dtype: KvDtype::Bf16,
            math: Math::Fast,
            batch_invariant: false,
            host_experts: 0,
            max_rows: 4096,
            adapters: None,
            reloads: false,
        }
    }

    /// As [`new`](Self::new), for one of [`synth::SHAPES`] whose linear layers have the format `linear`.
    pub fn of_shape(name: &str, linear: Format) -> Self {
        let parsed = synth::shape(name).and_then(|shape| hf::parse(&shape, None).ok()).expect("a built-in shape");
        let params = parsed.params.all(&parsed.model).map(|(param, _)| param).filter(|param| is_listed(*param));
        let formats = params.map(|param| (param, if parsed.model.is_linear(param) { linear } else { Format::BF16 }));
        Self::new(&parsed.model, formats.collect())
    }

    /// As [`new`](Self::new), with the formats of `weights`, for the ranks of `layout`.
    pub fn of_model(
        config: &ModelConfig,
        weights: &dyn WeightSource,
        layout: Layout,
        division: Division,
    ) -> Result<Self, LayoutError> {
        let stage = Partition::new(config, weights, Layout { pipeline: 1, ..layout }, &[1])?;
        let rank_config = stage.divide(weights, division)?.share(0).config;
        Ok(Self { rank_config, layout, division, ..Self::new(config, formats(config, weights)) })
    }
}

/// Whether `param` is among those that [`Subject::formats`] lists.
fn is_listed(param: Param) -> bool {
    !matches!(param, Param::Layer(_, param) if param.of_first_expert() != param)
}

fn formats(config: &ModelConfig, weights: &dyn WeightSource) -> Vec<(Param, Format)> {
    let params = || possible_params(config).filter(|param| is_listed(*param));
    let tensors = || params().filter_map(|param| Some((param, weights.get(param)?)));
    // What INT4 is repacked to depends on the checkpoint's activation order, so repack a row of its smallest matrix.
    let int4 = tensors().filter(|(_, tensor)| tensor.dtype == DType::Int4).min_by_key(|(_, tensor)| tensor.bytes.len());
    let int4 = int4.and_then(|(param, _)| weights.repacked_rows(param, 0..1)).map(|(dtype, _)| dtype);
    let format = |tensor: RawTensor<'_>| Format {
        dtype: int4.filter(|_| tensor.dtype == DType::Int4).unwrap_or(tensor.dtype),
        scale_block: tensor.scales.map(|scales| scales.block),
    };
    tensors().map(|(param, tensor)| (param, format(tensor))).collect()
}
