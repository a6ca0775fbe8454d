//! A small model that takes the same kernels as a given one.
//!
//! It has the model's attention heads, routing and weight formats, one layer of each kind, and smaller matrices. Its
//! weights are random, so outliers in real weights cannot cause a false alarm.

use std::collections::{HashMap, HashSet};

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rayon::prelude::*;

use super::Subject;
use super::weights::{Format, Tensor, noise};
use crate::device::tensor::{DType, RawTensor};
use crate::model::config::ModelConfig;
use crate::model::params::{OptionalParams, possible_params};
use crate::model::weights::{LayerParam, Param, WeightSource};

/// Sizes shrink by multiples of this, which keeps whole quantization blocks and the alignment that selects kernels.
const ALIGNMENT: usize = 256;
const HIDDEN: usize = 768;
const FFN: usize = 512;
const EXPERT_FFN: usize = 256;
const VOCAB: usize = 256;
/// Experts per layer, or twice the number that a token selects if that is more.
const EXPERTS: usize = 16;
/// The longest sliding window and interval of query scaling, in tokens. The test's sequences are longer.
const SPAN: u32 = 24;

pub struct Miniature {
    pub config: ModelConfig,
    /// Number of leading layers whose experts are in host memory.
    pub host_experts: usize,
    tensors: HashMap<Param, Tensor>,
}

impl Miniature {
    pub fn new(subject: &Subject<'_>) -> Self {
        let formats = formats(subject);
        let layers = distinct_layers(subject, &formats);
        // The FP8 GEMV has another instantiation for matrices with many output features.
        let is_fp8_mlp = |(param, format): (&Param, &Format)| {
            matches!(param, Param::Layer(_, LayerParam::Gate)) && format.dtype == DType::F8E4m3
        };
        let config = shrink(subject.config, &layers, formats.iter().any(is_fp8_mlp));
        let original = |param| match param {
            Param::Layer(index, param) => Param::Layer(layers[index], param),
            param => param,
        };
        // `formats` tells which of the optional parameters the model has.
        let has = |wanted| formats.keys().any(|param| matches!(param, Param::Layer(_, param) if *param == wanted));
        let optional = OptionalParams {
            qkv_bias: true,
            o_bias: true,
            mlp_bias: true,
            qk_norm: true,
            post_norms: true,
            router_correction: true,
            expert_bias: true,
            sinks: true,
            scaled_layers: true,
            shared_gate: true,
            grouped_delta_inputs: has(LayerParam::DeltaQkvz),
            grouped_delta_gates: has(LayerParam::DeltaBa),
            delta_rates: has(LayerParam::DeltaRate),
            split_kv_up: has(LayerParam::KeyUp),
            ..OptionalParams::default()
        };
        let params: Vec<_> = optional.all(&config).collect();
        let tensors = params.into_par_iter().enumerate().filter_map(|(seed, (param, shape))| {
            let format = *formats.get(&original(param))?;
            Some((param, random_tensor(&mut ChaCha8Rng::seed_from_u64(seed as u64), param, format, shape)))
        });
        let host_experts = layers.partition_point(|&layer| layer < subject.host_experts);
        Self { tensors: tensors.collect(), host_experts, config }
    }

    pub fn has_fp8(&self) -> bool {
        self.tensors.values().any(|tensor| tensor.view().dtype == DType::F8E4m3)
    }
}

impl WeightSource for Miniature {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        self.tensors.get(&param).map(Tensor::view)
    }

    fn total_bytes(&self) -> u64 {
        self.tensors.values().map(|tensor| tensor.view().bytes.len() as u64).sum()
    }
}

/// The format in which each of the model's parameters reaches the device.
fn formats(Subject { config, weights, .. }: &Subject<'_>) -> HashMap<Param, Format> {
    let tensors = || possible_params(config).filter_map(|param| Some((param, weights.get(param)?)));
    // What INT4 is repacked to depends on the checkpoint's activation order, so repack a row of its smallest matrix.
    let int4 = tensors().filter(|(_, tensor)| tensor.dtype == DType::Int4).min_by_key(|(_, tensor)| tensor.bytes.len());
    let int4 = int4.and_then(|(param, _)| weights.repacked_rows(param, 0..1)).map(|(dtype, _)| dtype);
    let format = |tensor: RawTensor<'_>| Format {
        dtype: int4.filter(|_| tensor.dtype == DType::Int4).unwrap_or(tensor.dtype),
        scale_block: tensor.scales.map(|scales| scales.block),
    };
    tensors().map(|(param, tensor)| (param, format(tensor))).collect()
}

/// The first layer of each kind, and the first with each format of dense or expert matrices, in ascending order.
fn distinct_layers(subject: &Subject<'_>, formats: &HashMap<Param, Format>) -> Vec<usize> {
    use LayerParam as P;
    let (config, mut kinds, mut seen) = (subject.config, HashSet::new(), HashSet::new());
    let is_new = |&layer: &usize| {
        let experts_on_host = config.experts(layer).map(|_| layer < subject.host_experts);
        let mixer = config.mixers.iter().position(|mixer| *mixer == config.mixers[layer]);
        let mut is_new = kinds.insert((mixer, config.window(layer), layer < config.kv_layers(), experts_on_host));
        let dense = [P::Q, P::K, P::V, P::O, P::KvDown, P::DeltaQkv, P::DeltaOut, P::Gate, P::Up, P::Down]
            .map(|param| (param, false));
        let experts = [P::ExpertGate(0), P::ExpertUp(0), P::ExpertDown(0)].map(|param| (param, true));
        for (param, is_expert) in dense.into_iter().chain(experts) {
            is_new |= formats.get(&Param::Layer(layer, param)).is_some_and(|format| seen.insert((*format, is_expert)));
        }
        is_new
    };
    (0..config.layers).filter(is_new).collect()
}

/// The configuration with only `layers`, and with smaller matrices.
fn shrink(model: &ModelConfig, layers: &[usize], keeps_ffn: bool) -> ModelConfig {
    let reduce = |size: &mut usize, to: usize| *size = (*size).min(to + *size % ALIGNMENT);
    let count_before = |end: usize| layers.partition_point(|&layer| layer < end);
    let mut config = model.clone();
    config.layers = layers.len();
    config.mixers = layers.iter().map(|&layer| model.mixers[layer]).collect();
    config.kv_scales.clear();
    config.windows = layers.iter().map(|&layer| model.window(layer).map(|window| window.min(SPAN))).collect();
    reduce(&mut config.hidden, HIDDEN);
    reduce(&mut config.vocab, VOCAB);
    if !keeps_ffn {
        reduce(&mut config.ffn, FFN);
    }
    if let Some(mixture) = &mut config.mixture {
        mixture.dense_layers = count_before(mixture.dense_layers);
        mixture.experts = mixture.experts.min(EXPERTS.max(2 * mixture.routing.chosen));
        if let Some(groups) = mixture.routing.groups {
            mixture.experts = groups.count * mixture.routing.chosen.div_ceil(groups.chosen).max(4);
        }
        reduce(&mut mixture.ffn, EXPERT_FFN);
        reduce(&mut mixture.shared, FFN);
    }
    let extras = &mut config.extras;
    extras.shared_kv = layers.len() - count_before(model.kv_layers());
    extras.norm_offset = 0.0;
    if let Some(scaling) = &mut extras.query_scaling {
        scaling.interval = scaling.interval.min(SPAN);
    }
    if let Some(inputs) = &mut extras.token_inputs {
        reduce(&mut inputs.vocab, VOCAB);
    }
    config
}

fn random_tensor(
    random: &mut ChaCha8Rng,
    param: Param,
    format: Format,
    shape @ (rows, cols): (usize, usize),
) -> Tensor {
    use LayerParam as P;
    let values = match param {
        // The probe recognizes near-ties only if the experts are selected by the scores, and those are exact.
        Param::Layer(_, P::Router | P::SharedGate) => {
            return Tensor::matrix(random, Format { dtype: DType::Bf16, scale_block: None }, shape);
        }
        Param::Layer(_, P::RouterBias | P::RouterCorrection) => vec![0.0; cols],
        _ if rows > 1 => return Tensor::matrix(random, format, shape),
        Param::Layer(_, P::QBias | P::KBias | P::VBias | P::OBias | P::GateBias | P::UpBias | P::DownBias)
        | Param::Layer(_, P::ExpertGateBias(_) | P::ExpertUpBias(_) | P::ExpertDownBias(_) | P::Sinks) => {
            noise(random, cols, 0.5)
        }
        Param::Layer(_, P::DeltaLogRate) => (0..cols).map(|_| random.random_range(-4.0..0.0)).collect(),
        Param::Layer(_, P::DeltaRate) => (0..cols).map(|_| random.random_range(-1.0..-0.02)).collect(),
        Param::Layer(_, P::Scale) => vec![0.5],
        // Norm weights and other factors.
        _ => (0..cols).map(|_| random.random_range(0.75..1.25)).collect(),
    };
    Tensor::plain(format.dtype, shape, &values)
}
