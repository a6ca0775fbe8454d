//! Small models that take the same kernels as a given one.
//!
//! They have the model's attention heads, routing and weight formats, and few of its layers. Their weights are random,
//! so outliers in real weights cannot cause a false alarm.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use distkv_compute::device::UpdateRule;
use distkv_compute::device::experts::Gating;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_model::config::{Head, LatentKind, Mixer, Mixture, ModelConfig, Ngrams};
use distkv_model::params::OptionalParams;
use distkv_model::weights::{LayerParam, Param, WeightSource};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rayon::prelude::*;

use super::weights::{Tensor, noise};
use crate::qualify::subject::{Format, Subject};

/// Sizes shrink by multiples of this, which keeps whole quantization blocks and the alignment that selects kernels.
const ALIGNMENT: usize = 256;
const HIDDEN: usize = 768;
const FFN: usize = 512;
const EXPERT_FFN: usize = 256;
const VOCAB: usize = 256;
/// Experts per layer, or twice the number that a token selects if that is more.
const EXPERTS: usize = 16;
const NGRAM_HEAD_ROWS: u32 = 31;
const NGRAM_SHARDS: usize = 8;
/// The longest sliding window and interval of query scaling, in tokens. The test's sequences are longer.
const SPAN: u32 = 24;
/// Random activations exceed this limit, and never a published one.
const ACTIVATION_LIMIT: f32 = 1.5;
/// Keeps a decay by channel slow, for the reason that `random_tensor` gives for [`LayerParam::DeltaLogRate`].
const LEAST_LOG_DECAY: f32 = -0.3;
/// The least epsilon of a delta net's gated norm, times the square of its key dimension. This is Qwen3-Next's.
///
/// At a sequence's first tokens a head's output may cancel. The norm then magnifies the rounding errors of q and k, which
/// are inversely proportional to the key dimension, by up to `1 / sqrt(epsilon)`. A rank with one key head has no other
/// heads that would dilute the error.
const LEAST_DELTA_EPS: f32 = 1e-6 * 128.0 * 128.0;

/// Consecutive layers that exchanges and copies need to reuse their buffers.
const LEADING_LAYERS: usize = 3;
/// Attention averages random values, so next to the recurrent layers an error in it would hardly show in the logits.
const HYBRID_ATTENTION_GAIN: f32 = 16.0;
/// A head is compared with a CPU's, and would inherit the rounding errors of recurrent layers, which are large at the first
/// positions.
const RECURRENT_GAIN_WITH_HEAD: f32 = 0.01;
/// Among this many selected keys, one that a near-tie exchanges for another hardly changes the logits.
const CONDITIONED_TOP_K: usize = 2048;
/// A full-size layer has only as many experts as have this many weights together.
const MAX_EXPERT_WEIGHTS: usize = 1 << 29;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// One layer of each kind with small matrices, for comparing kernel by kernel. Ranks must still divide it.
    Probed,
    /// A rank's small matrices in a few more layers, for comparing logits. All experts of a layer are equal, so that a
    /// near-tie in the router cannot change the result.
    Small,
    /// As `Small`, with the rank's real matrix sizes, for timing.
    Full,
}

pub struct Miniature {
    pub config: ModelConfig,
    /// Number of leading layers whose experts are in host memory.
    pub host_experts: usize,
    tensors: HashMap<Param, Arc<Tensor>>,
}

impl Miniature {
    pub fn new(subject: &Subject, size: Size) -> Self {
        Self::version(subject, size, 0)
    }

    /// Each `version` has the same shapes, and other weights.
    pub fn version(subject: &Subject, size: Size, version: u64) -> Self {
        Self::generate(subject, size, version, None)
    }

    /// The others lack the subject's prediction head.
    pub fn with_head(subject: &Subject, size: Size) -> Self {
        Self::generate(subject, size, 0, subject.config.head_layer())
    }

    fn generate(subject: &Subject, size: Size, version: u64, head: Option<usize>) -> Self {
        let formats: HashMap<_, _> = subject.formats.iter().copied().collect();
        let mut layers = kept_layers(subject, &formats, if size == Size::Probed { 0 } else { LEADING_LAYERS });
        layers.extend(head.into_iter().flat_map(|first| first..subject.config.layers));
        // The FP8 GEMV has another instantiation for matrices with many output features.
        let is_fp8_mlp = |(param, format): (&Param, &Format)| {
            matches!(param, Param::Layer(_, LayerParam::Gate)) && format.dtype == DType::F8E4m3
        };
        let mut config =
            with_layers(if size == Size::Probed { &subject.config } else { &subject.rank_config }, &layers);
        match size {
            Size::Probed => shrink(&mut config, subject.layout.tensor, formats.iter().any(is_fp8_mlp)),
            Size::Small => shrink(&mut config, 1, false),
            Size::Full => limit_experts(&mut config),
        }
        if size != Size::Probed {
            condition(&mut config);
        }
        let format_of = |param| match first_expert(param) {
            Param::Layer(index, param) => formats.get(&Param::Layer(layers[index], param)).copied(),
            param => formats.get(&param).copied(),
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
            learned_positions: true,
            grouped_delta_inputs: has(LayerParam::DeltaQkvz),
            grouped_delta_gates: has(LayerParam::DeltaBa),
            delta_rates: has(LayerParam::DeltaRate),
            conv_bias: has(LayerParam::MambaConvBias),
            split_kv_up: has(LayerParam::KeyUp),
            ..OptionalParams::default()
        };
        // Parameters with the same source share one tensor.
        let source = |param| match (size, first_expert(param)) {
            (_, shard) if shard.is_in_host_memory() => shard,
            (Size::Probed, _) => param,
            (Size::Full, Param::Layer(_, param)) => Param::Layer(0, param),
            (_, param) => param,
        };
        let with_key = |(param, shape)| Some((param, (source(param), format_of(param)?, shape)));
        let params: Vec<_> = optional.all(&config).filter_map(with_key).collect();
        let mut seen = HashSet::new();
        let keys: Vec<_> = params.iter().map(|(_, key)| *key).filter(|key| seen.insert(*key)).collect();
        let generate = |(seed, key @ (param, format, shape)): (usize, (Param, Format, (usize, usize)))| {
            let random = &mut ChaCha8Rng::seed_from_u64(version << 32 | seed as u64);
            let tensor = match (size, param) {
                (Size::Small | Size::Full, Param::Layer(_, LayerParam::ExpertScales)) => {
                    Tensor::plain(format.dtype, shape, &vec![1.0; shape.1])
                }
                (_, Param::Layer(layer, LayerParam::ExpertTable)) => {
                    let experts = config.experts(layer).map_or(1, |mixture| mixture.experts);
                    let table = (0..shape.0 * shape.1).map(|_| random.random_range(0..experts) as f32);
                    Tensor::plain(DType::F32, shape, &Vec::from_iter(table))
                }
                // With these rates, the decays of a head's channels span their whole range.
                (_, Param::Layer(_, LayerParam::DeltaLogRate)) if config.extras.least_log_decay < 0.0 => {
                    Tensor::plain(format.dtype, shape, &vec![1.0; shape.1])
                }
                (_, Param::Layer(_, LayerParam::DeltaOut)) if head.is_some() => {
                    Tensor::matrix(random, format, shape, RECURRENT_GAIN_WITH_HEAD)
                }
                (Size::Small | Size::Full, Param::Layer(_, LayerParam::O))
                    if head.is_none() && config.delta_shape().is_some() =>
                {
                    Tensor::matrix(random, format, shape, HYBRID_ATTENTION_GAIN)
                }
                _ => random_tensor(random, param, format, shape),
            };
            (key, Arc::new(tensor))
        };
        let generated: HashMap<_, _> = keys.into_par_iter().enumerate().map(generate).collect();
        let tensors = params.into_iter().map(|(param, key)| (param, generated[&key].clone())).collect();
        Self { tensors, host_experts: layers.partition_point(|&layer| layer < subject.host_experts), config }
    }

    pub fn has_fp8(&self) -> bool {
        self.tensors.values().any(|tensor| tensor.view().dtype == DType::F8E4m3)
    }
}

impl WeightSource for Miniature {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        self.tensors.get(&param).map(|tensor| tensor.view())
    }

    fn total_bytes(&self) -> u64 {
        self.tensors.values().map(|tensor| tensor.view().bytes.len() as u64).sum()
    }
}

/// The same parameter of a layer's first expert.
fn first_expert(param: Param) -> Param {
    if let Param::Layer(layer, param) = param { Param::Layer(layer, param.of_first_expert()) } else { param }
}

/// The `leading` layers, the first of each kind, and the first with each format of dense or expert matrices.
fn kept_layers(subject: &Subject, formats: &HashMap<Param, Format>, leading: usize) -> Vec<usize> {
    let config = &subject.config;
    let mut kinds = HashSet::new();
    let mut seen = HashSet::new();
    let is_new = |&layer: &usize| {
        let experts_on_host = config.experts(layer).map(|_| layer < subject.host_experts);
        let mixer = config.mixers.iter().position(|mixer| *mixer == config.mixers[layer]);
        let is_hashed = config.experts(layer).is_some_and(|mixture| layer < mixture.hashed_layers);
        let feed_forward = (config.has_feed_forward(layer), experts_on_host, config.ngrams(layer).is_some(), is_hashed);
        let has_kv = layer < config.kv_layers() && !config.shares_latents(layer);
        let mut is_new = kinds.insert((mixer, config.window(layer), has_kv, feed_forward));
        for (&param, format) in formats {
            if let Param::Layer(at, of) = param
                && at == layer
                && config.is_linear(param)
            {
                is_new |= seen.insert((*format, of.expert().is_some()));
            }
        }
        is_new || layer < leading
    };
    (0..config.model_layers()).filter(is_new).collect()
}

/// The configuration with only `layers`, short sliding windows and selections, and a small vocabulary.
fn with_layers(model: &ModelConfig, layers: &[usize]) -> ModelConfig {
    let count_before = |end: usize| layers.partition_point(|&layer| layer < end);
    let mut config = model.clone();
    config.layers = layers.len();
    config.mixers = layers.iter().map(|&layer| model.mixers[layer]).collect();
    config.kv_scales.clear();
    config.select_tokens(SPAN as usize);
    config.windows = layers.iter().map(|&layer| model.window(layer).map(|window| window.min(SPAN))).collect();
    if let Some(mixture) = &mut config.mixture {
        [mixture.dense_layers, mixture.hashed_layers] = [mixture.dense_layers, mixture.hashed_layers].map(count_before);
    }
    config.mixers.iter_mut().for_each(Mixer::shorten);
    if let Some(Mixture { gating: Gating::Limited(limit), .. }) = &mut config.mixture {
        *limit = limit.min(ACTIVATION_LIMIT);
    }
    reduce(&mut config.vocab, VOCAB, 1);
    let extras = &mut config.extras;
    extras.shared_kv = count_before(model.model_layers()).saturating_sub(count_before(model.kv_layers()));
    extras.feed_forwards = layers.iter().filter_map(|&layer| model.extras.feed_forwards.get(layer).copied()).collect();
    extras.ngrams = layers.iter().map(|&layer| model.ngrams(layer).map(with_small_table)).collect();
    extras.norm_offset = 0.0;
    extras.input_vocab = None;
    extras.least_log_decay = extras.least_log_decay.max(LEAST_LOG_DECAY);
    if let Some(shape) = model.delta_shape().filter(|shape| shape.rule != UpdateRule::Mamba2) {
        let eps = extras.recurrent_norm_eps.unwrap_or(model.norm_eps);
        extras.recurrent_norm_eps = Some(eps.max(LEAST_DELTA_EPS / shape.key_dim.pow(2) as f32));
    }
    // A layer whose source is left out takes the first layer without RoPE, which is of a kind of its own.
    let has_padding =
        |layer: &usize| matches!(model.mixers[*layer], Mixer::Latent(LatentKind { shape, .. }) if shape.padding > 0);
    let source = |source: &usize| layers.binary_search(source).ok().or_else(|| layers.iter().position(has_padding));
    extras.latent_sources =
        layers.iter().filter_map(|&layer| source(model.extras.latent_sources.get(layer)?)).collect();
    extras.head = extras.head.filter(|_| layers.contains(&model.model_layers()));
    if let Some(scaling) = &mut extras.query_scaling {
        scaling.interval = scaling.interval.min(SPAN);
    }
    if let Some(inputs) = &mut extras.token_inputs {
        reduce(&mut inputs.vocab, VOCAB, 1);
    }
    config
}

/// The same n-grams with a table of a few hundred rows.
fn with_small_table(ngrams: &Ngrams) -> Ngrams {
    let mut hash = ngrams.hash.clone();
    hash.head_rows.iter_mut().zip(NGRAM_HEAD_ROWS..).for_each(|(rows, small)| *rows = small);
    let rows = hash.rows().next_multiple_of(NGRAM_SHARDS);
    Ngrams { hash, rows, shard_rows: rows / NGRAM_SHARDS, ..*ngrams }
}

/// Reduces `size` to about `to` for each of `ranks`.
fn reduce(size: &mut usize, to: usize, ranks: usize) {
    *size = (*size).min(to * ranks + *size % (ALIGNMENT * ranks));
}

/// Makes the matrices smaller, for a model that `ranks` divide.
fn shrink(config: &mut ModelConfig, ranks: usize, keeps_ffn: bool) {
    reduce(&mut config.hidden, HIDDEN, 1);
    if let Some(Head::Assistant(assistant)) = &mut config.extras.head {
        reduce(&mut assistant.hidden, HIDDEN, 1);
        reduce(&mut assistant.ffn, FFN, ranks);
    }
    if !keeps_ffn {
        reduce(&mut config.ffn, FFN, ranks);
    }
    if let Some(mixture) = &mut config.mixture {
        mixture.experts = mixture.experts.min(EXPERTS.max(2 * mixture.routing.chosen).max(2 * ranks));
        if let Some(groups) = mixture.routing.groups {
            mixture.experts = groups.count * mixture.routing.chosen.div_ceil(groups.chosen).max(4);
        }
        reduce(&mut mixture.ffn, EXPERT_FFN, 1);
        reduce(&mut mixture.shared, FFN, ranks);
    }
}

/// Removes what amplifies rounding errors when no layer's input is forced.
fn condition(config: &mut ModelConfig) {
    // Limits on logits assume a standard deviation of about 1, and a near-tie of groups has no equal outcomes.
    config.extras.logit_scale = 1.0;
    config.max_positions = 1 << 20;
    if let Some(mixture) = &mut config.mixture {
        mixture.routing.groups = None;
    }
    config.select_tokens(CONDITIONED_TOP_K);
    // Attention scores get a standard deviation of at most 1. A lane carries one scale for all layers.
    let mut dim = config.extras.full_heads.map_or(0, |heads| heads.head_dim).max(config.attention.head_dim);
    for mixer in &mut config.mixers {
        if let Mixer::Latent(LatentKind { shape, .. }) = mixer {
            dim = shape.qk_dim();
            shape.scale = (dim as f32).sqrt().recip();
        }
    }
    let heads = std::iter::once(&mut config.attention).chain(&mut config.extras.full_heads);
    heads.for_each(|heads| heads.scale = (dim as f32).sqrt().recip());
}

fn limit_experts(config: &mut ModelConfig) {
    if let Some(mixture) = &mut config.mixture {
        let most = (MAX_EXPERT_WEIGHTS / (3 * config.hidden * mixture.ffn)).next_power_of_two();
        mixture.experts = mixture.experts.min(most.max(EXPERTS).max(2 * mixture.routing.chosen));
    }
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
            return Tensor::matrix(random, Format { dtype: DType::Bf16, scale_block: None }, shape, 1.0);
        }
        Param::Layer(_, P::QuerySlopes | P::IndexQuerySlopes) => noise(random, cols, 0.05),
        Param::RopeLogFactors | Param::Layer(_, P::IndexInputNormBias) => noise(random, cols, 0.5),
        Param::Layer(_, P::RouterBias | P::RouterCorrection) => vec![0.0; cols],
        Param::Layer(_, P::CompressorBias) => noise(random, rows * cols, 0.5),
        _ if rows > 1 => return Tensor::matrix(random, format, shape, 1.0),
        Param::Layer(_, P::QBias | P::KBias | P::VBias | P::OBias | P::GateBias | P::UpBias | P::DownBias)
        | Param::Layer(_, P::ExpertGateBias(_) | P::ExpertUpBias(_) | P::ExpertDownBias(_) | P::Sinks)
        | Param::Layer(_, P::MambaConvBias | P::IndexNormBias) => noise(random, cols, 0.5),
        // With a fast decay, a head's output is one token's, times a q . k that may cancel. The gated norm would then
        // magnify rounding errors.
        Param::Layer(_, P::DeltaLogRate) => (0..cols).map(|_| random.random_range(-4.0..-2.0)).collect(),
        Param::Layer(_, P::DeltaRate) => (0..cols).map(|_| random.random_range(-0.14..-0.02)).collect(),
        Param::Layer(_, P::Scale | P::XieluBeta) => vec![0.5],
        Param::Layer(_, P::XieluEps) => vec![-1e-6],
        // Norm weights and other factors.
        _ => (0..cols).map(|_| random.random_range(0.75..1.25)).collect(),
    };
    Tensor::plain(format.dtype, shape, &values)
}
