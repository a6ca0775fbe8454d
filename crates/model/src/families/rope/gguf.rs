//! Reads the RoPE parameters that GGUF stores differently from `config.json`, some of them in `rope_*` tensors.

use distkv_compute::device::QueryScaling;

use crate::families::{MAX_DIM, Reader};
use crate::fields::ConfigFields;
use crate::gguf_file::Gguf;
use crate::rope::{self, RopeScaling};
use distkv_error::model::{ModelError, Result};

/// The number of rotated elements of a head. Also checks that values have the size of keys.
pub fn rotary_dims(fields: &ConfigFields<'_>, head_dim: usize, may_be_partial: bool) -> Result<usize> {
    let size = |name: &str, may_be_less: bool| match fields.count(name, MAX_DIM)?.unwrap_or(head_dim) {
        size if size == head_dim || may_be_less && size < head_dim && size % 2 == 0 => Ok(size),
        size => Err(fields.error(name, format!("{size} differs from head size {head_dim}: not supported"))),
    };
    size("attention.value_length", false)?;
    size("rope.dimension_count", may_be_partial)
}

/// Llama 4's query scaling, if the file's factor or else `default` is above 0.
pub fn query_scaling(reader: &Reader<'_>, default: f64) -> Result<Option<QueryScaling>> {
    let key = "attention.temperature_scale";
    let beta = if reader.fields.has(key) { reader.positive_or_zero(key)? } else { default } as f32;
    let interval = reader.fields.count("attention.temperature_length", MAX_DIM)?;
    let interval = interval.map_or_else(|| original_context(reader), Ok)? as u32;
    Ok((beta > 0.0).then_some(QueryScaling { beta, interval, replaces_rope: false }))
}

/// The context length before RoPE scaling.
fn original_context(reader: &Reader<'_>) -> Result<usize> {
    let original = reader.fields.count("rope.scaling.original_context_length", MAX_DIM)?;
    original.map_or_else(|| reader.count("context_length", MAX_DIM), Ok)
}

pub fn scaling(reader: &Reader<'_>, gguf: &Gguf<'_>, head_dim: usize) -> Result<RopeScaling> {
    let fields = reader.fields;
    let kind = reader.fields.string("rope.scaling.type")?;
    let factor = fields.positive("rope.scaling.factor")?.or(fields.positive("rope.scale_linear")?).unwrap_or(1.0);
    let factors = |name| rope_factors(gguf, name, head_dim);
    if let (Some(long), Some(short)) = (factors("rope_factors_long.weight")?, factors("rope_factors_short.weight")?) {
        let original = original_context(reader)?;
        let max_positions = reader.count("context_length", MAX_DIM)?;
        let default = rope::longrope_attention_factor(max_positions as f64 / original as f64, original as f64);
        let attention_factor = reader.positive("rope.scaling.attn_factor", default)?;
        return Ok(RopeScaling::LongRope { long, short, attention_factor, original });
    }
    let factors = factors("rope_freqs.weight")?;
    Ok(match (kind, factors) {
        // A RoPE scaling factor without `rope.scaling.type` means linear scaling.
        (None | Some("none" | "linear"), Some(factors)) if kind == Some("none") || factor == 1.0 => {
            RopeScaling::Factors(factors)
        }
        (_, Some(_)) => {
            let problem = "rope_freqs.weight together with another scaling type is not supported";
            return Err(fields.error("rope.scaling.type", problem));
        }
        (Some("none"), None) => RopeScaling::Default,
        (None | Some("linear"), None) if factor == 1.0 => RopeScaling::Default,
        (None | Some("linear"), None) => RopeScaling::Linear { factor },
        (Some("yarn"), None) => RopeScaling::Yarn {
            factor,
            attention_factor: reader.positive(
                "attention_factor",
                reader.positive("rope.scaling.attn_factor", 1.0)? * rope::yarn_mscale(factor, 1.0)
                    / rope::yarn_mscale(factor, reader.positive_or_zero("rope.scaling.yarn_log_multiplier")?),
            )?,
            beta_fast: reader.positive("rope.scaling.yarn_beta_fast", 32.0)?,
            beta_slow: reader.positive("rope.scaling.yarn_beta_slow", 1.0)?,
            original: original_context(reader)? as f64,
            truncate: fields.bool("truncate")?.unwrap_or(true),
        },
        (Some(other), None) => {
            let problem = format!("\"{other}\" is not supported; expected none, linear or yarn");
            return Err(fields.error("rope.scaling.type", problem));
        }
    })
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
