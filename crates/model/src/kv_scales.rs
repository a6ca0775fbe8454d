//! A checkpoint's scales for an FP8 KV cache, folded into its weights.
//!
//! Dividing K by a scale and multiplying Q by it leaves the scores unchanged, and likewise for V and the output
//! projection. Kernels and creditors therefore see no scales. A scale only has to move the values into E4M3's range, so it
//! is rounded up to a power of two, which changes no bit of a weight's mantissa.
//!
//! FP8's error comes from rounding the keys to three mantissa bits. A scale per head, rBlock or token hardly reduces it
//! (`scripts/kv_precision.py`), so rBlocks store no scales. Halving the KV memory with only a small error would take an
//! integer format.

use distkv_error::Problem;

use super::config::{AttentionKind, KvScales, Mixer, ModelConfig};
use super::owned::OwnedTensor;
use super::weights::{LayerParam as P, Param, WeightSource};

/// Scales beyond this, or below its inverse, are not the result of a calibration.
const LIMIT: f32 = 65536.0;

/// The value for [`ModelConfig::kv_scales`]: empty if the checkpoint has no scales. The error says why they cannot be used.
pub fn read(config: &ModelConfig, weights: &dyn WeightSource) -> Result<Vec<KvScales>, Problem> {
    let round = |scale: f32| scale.clamp(LIMIT.recip(), LIMIT).log2().ceil().exp2();
    let ones = KvScales { key: 1.0, value: 1.0 };
    let of_layer =
        |layer| weights.kv_scales(layer).map_or(ones, |s| KvScales { key: round(s.key), value: round(s.value) });
    let scales: Vec<_> = (0..config.layers).map(of_layer).collect();
    for layer in (0..config.layers).filter(|&layer| scales[layer] != ones) {
        if !matches!(config.mixers[layer], Mixer::Attention(_))
            || config.extras.shared_kv > 0
            || config.extras.normed_values
        {
            return Err(Problem("this model's keys and values are latent, shared or normalized".into()));
        }
        let dtypes = [P::Q, P::K, P::V, P::O].map(|param| Some(weights.get(Param::Layer(layer, param))?.dtype));
        if let Some(dtype) = dtypes.into_iter().flatten().find(|dtype| !OwnedTensor::scales_exactly(*dtype)) {
            return Err(Problem(format!("they cannot be folded into {dtype} weights")));
        }
    }
    Ok(if scales.iter().all(|layer| *layer == ones) { Vec::new() } else { scales })
}

/// The factor by which `param` is multiplied when it is loaded. `has` says whether the model has a parameter.
pub(super) fn factor(config: &ModelConfig, has: impl Fn(Param) -> bool, param: Param) -> f32 {
    let Param::Layer(layer, param) = param else { return 1.0 };
    let Some(KvScales { key, value }) = config.kv_scales.get(layer) else { return 1.0 };
    // QK-norm would undo a factor on the projections.
    let is_weightless = matches!(config.mixers[layer], Mixer::Attention(AttentionKind { weightless_norm: true, .. }));
    match (param, is_weightless || has(Param::Layer(layer, P::QNorm))) {
        (P::QNorm, true) | (P::Q | P::QBias, false) => *key,
        (P::KNorm, true) | (P::K | P::KBias, false) => key.recip(),
        (P::V | P::VBias, _) => value.recip(),
        (P::O, _) => *value,
        _ => 1.0,
    }
}
