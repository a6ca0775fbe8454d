//! Reads the RoPE parameters from GGUF metadata and from the `rope_*` tensors.

use super::metadata::{Metadata, show};
use super::parse::{Gguf, Value};
use crate::device::{QueryScaling, Rope};
use crate::error::{ModelError, Result};
use crate::hf::MAX_DIM;
use crate::rope::{self, RopeScaling};

/// The RoPE of the full-attention layers.
pub struct Rotary {
    pub theta: f64,
    /// Rotated elements per head.
    pub dims: usize,
    pub scaling: RopeScaling,
}

impl Metadata<'_, '_> {
    /// The RoPE of heads with `head_dim` elements.
    pub fn rotary(&self, head_dim: usize) -> Result<Rotary> {
        let dims = self.count("rope.dimension_count", head_dim)?.unwrap_or(head_dim);
        let (theta, scaling) = scaling(self, dims)?;
        Ok(Rotary { theta, dims, scaling })
    }

    /// The RoPE of the sliding-window layers, which is not scaled.
    pub fn sliding_rope(&self, dims: usize, default_theta: f64) -> Result<Rope> {
        let theta = self.positive("rope.freq_base_swa")?.unwrap_or(default_theta);
        Ok(rope::resolve(theta, dims, &RopeScaling::Default, false))
    }

    /// Llama 4's query scaling, if the file's factor or else `default` is above 0.
    pub fn query_scaling(&self, default: f64) -> Result<Option<QueryScaling>> {
        let key = "attention.temperature_scale";
        let beta = if self.raw(key).is_some() { self.positive_or_zero(key)? } else { default } as f32;
        let interval = match self.count("attention.temperature_length", MAX_DIM)? {
            Some(length) => length,
            None => self.original_context()?,
        };
        Ok((beta > 0.0).then_some(QueryScaling { beta, interval: interval as u32 }))
    }

    /// The context length before RoPE scaling.
    fn original_context(&self) -> Result<usize> {
        let original = self.count("rope.scaling.original_context_length", MAX_DIM)?;
        original.map_or_else(|| self.required_count("context_length", MAX_DIM), Ok)
    }
}

fn scaling(metadata: &Metadata<'_, '_>, head_dim: usize) -> Result<(f64, RopeScaling)> {
    let theta = metadata.positive("rope.freq_base")?.unwrap_or(10_000.0);
    if theta <= 1.0 {
        return Err(metadata.error("rope.freq_base", format!("expected a number above 1, found {theta}")));
    }
    let kind = match metadata.raw("rope.scaling.type") {
        None => None,
        Some(Value::Str(kind)) => Some(kind),
        Some(other) => {
            return Err(metadata.error("rope.scaling.type", format!("the value is not a string: {}", show(other))));
        }
    };
    let factor = metadata.positive("rope.scaling.factor")?.or(metadata.positive("rope.scale_linear")?).unwrap_or(1.0);
    let factors = |name| rope_factors(metadata.gguf, name, head_dim);
    if let (Some(long), Some(short)) = (factors("rope_factors_long.weight")?, factors("rope_factors_short.weight")?) {
        let original = metadata.original_context()?;
        let max_positions = metadata.required_count("context_length", MAX_DIM)?;
        let default = rope::longrope_attention_factor(max_positions as f64 / original as f64, original as f64);
        let attention_factor = metadata.positive("rope.scaling.attn_factor")?.unwrap_or(default);
        return Ok((theta, RopeScaling::LongRope { long, short, attention_factor, original }));
    }
    let factors = factors("rope_freqs.weight")?;
    let scaling = match (kind, factors) {
        // A RoPE scaling factor without `rope.scaling.type` means linear scaling.
        (None | Some("none" | "linear"), Some(factors)) if kind == Some("none") || factor == 1.0 => {
            RopeScaling::Factors(factors)
        }
        (_, Some(_)) => {
            let problem = "rope_freqs.weight together with another scaling type is not supported";
            return Err(metadata.error("rope.scaling.type", problem));
        }
        (Some("none"), None) => RopeScaling::Default,
        (None | Some("linear"), None) if factor == 1.0 => RopeScaling::Default,
        (None | Some("linear"), None) => RopeScaling::Linear { factor },
        (Some("yarn"), None) => RopeScaling::Yarn {
            factor,
            attention_factor: metadata.positive("rope.scaling.attn_factor")?.unwrap_or(1.0)
                * rope::yarn_mscale(factor, 1.0)
                / rope::yarn_mscale(factor, metadata.positive_or_zero("rope.scaling.yarn_log_multiplier")?),
            beta_fast: metadata.positive("rope.scaling.yarn_beta_fast")?.unwrap_or(32.0),
            beta_slow: metadata.positive("rope.scaling.yarn_beta_slow")?.unwrap_or(1.0),
            original: metadata.original_context()? as f64,
            truncate: true,
        },
        (Some(other), None) => {
            let problem = format!("\"{other}\" is not supported; expected none, linear or yarn");
            return Err(metadata.error("rope.scaling.type", problem));
        }
    };
    Ok((theta, scaling))
}

/// Reads a tensor of RoPE frequency divisors. GGUF stores Llama 3.1's RoPE scaling this way, as `rope_freqs.weight`.
fn rope_factors(gguf: &Gguf<'_>, name: &str, head_dim: usize) -> Result<Option<Vec<f32>>> {
    let Some(tensor) = gguf.tensor(name) else { return Ok(None) };
    let error = |problem: String| ModelError::tensor(gguf.file, name, problem);
    if tensor.kind_name() != "F32" || tensor.dims != [head_dim / 2] {
        let problem =
            format!("the tensor is {} {:?}; expected F32 [{}]", tensor.kind_name(), tensor.dims, head_dim / 2);
        return Err(error(problem));
    }
    let bytes = gguf.bytes(tensor).ok_or_else(|| error("the data extends past the end of the file".into()))?;
    let factors: Vec<f32> = bytes.as_chunks::<4>().0.iter().map(|b| f32::from_le_bytes(*b)).collect();
    match factors.iter().find(|f| !f.is_finite() || **f <= 0.0) {
        Some(bad) => Err(error(format!("the tensor contains {bad}; expected finite numbers above 0"))),
        None => Ok(Some(factors)),
    }
}
