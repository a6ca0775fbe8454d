//! Parses the RoPE scaling parameters of `config.json`.

use serde_json::Value;

use crate::config::Family;
use crate::families::{MAX_DIM, Reader};
use crate::fields::ConfigFields;
use crate::rope::{self, RopeScaling};
use distkv_error::model::Result;
use distkv_support::json::show;

pub const OF_EVERY_TYPE: &[&str] = &["rope_type", "type", "rope_theta", "partial_rotary_factor"];

/// The parameters of a `kind` of scaling; `None` if it is not supported.
pub fn scaling_fields(kind: &str) -> Option<&'static [&'static str]> {
    Some(match kind {
        "default" => &[],
        "linear" | "proportional" => &["factor"],
        "llama3" => &["factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"],
        "yarn" => &[
            "factor",
            "original_max_position_embeddings",
            "attention_factor",
            "mscale",
            "mscale_all_dim",
            "beta_fast",
            "beta_slow",
            "truncate",
        ],
        "longrope" | "su" => {
            &["factor", "long_factor", "short_factor", "attention_factor", "original_max_position_embeddings"]
        }
        _ => return None,
    })
}

pub fn scaling(reader: &Reader<'_>, inner: &ConfigFields<'_>) -> Result<RopeScaling> {
    let Reader { fields, family, .. } = reader;
    let max_positions = reader.count("max_position_embeddings", MAX_DIM)?;
    let kind = match inner.string("rope_type")? {
        Some(kind) => kind,
        None => inner.string("type")?.unwrap_or("default"),
    };
    if scaling_fields(kind).is_none() || kind == "proportional" && family.family != Family::Gemma4 {
        let problem = format!("\"{kind}\" is not supported; expected default, linear, llama3, yarn or longrope");
        return Err(inner.error(if inner.has("rope_type") { "rope_type" } else { "type" }, problem));
    }
    // transformers ignores other fields too, but the parameters of another type of layer would be a misreading.
    if let Some((name, value)) = inner.iter().find(|(_, value)| value.is_object()) {
        return Err(inner.error(name, format!("{} is not valid for rope type \"{kind}\"", show(value))));
    }
    let positive = |name: &str| inner.required(name, inner.positive(name)?);
    // The context length before scaling. The top-level field takes precedence over the nested one.
    let original = || -> Result<f64> {
        let outer = fields.count("original_max_position_embeddings", MAX_DIM)?;
        let inner = inner.count("original_max_position_embeddings", MAX_DIM)?;
        Ok(outer.or(inner).unwrap_or(max_positions) as f64)
    };
    Ok(match kind {
        "linear" => RopeScaling::Linear { factor: positive("factor")? },
        "proportional" => {
            let fraction = inner.number("partial_rotary_factor")?.unwrap_or(1.0);
            if !(0.0..=1.0).contains(&fraction) {
                return Err(inner.error("partial_rotary_factor", format!("{fraction} is not between 0 and 1")));
            }
            RopeScaling::Proportional { factor: inner.positive("factor")?.unwrap_or(1.0), fraction }
        }
        "llama3" => {
            let low = positive("low_freq_factor")?;
            let high = positive("high_freq_factor")?;
            if high < low {
                return Err(inner.error("high_freq_factor", format!("{high} is below low_freq_factor ({low})")));
            }
            RopeScaling::Llama3 { factor: positive("factor")?, low, high, original: original()? }
        }
        "yarn" => {
            let original = original()?;
            let factor = inner.positive("factor")?.unwrap_or(max_positions as f64 / original);
            let nonzero = |name: &str| inner.number(name).map(|x| x.filter(|x| *x != 0.0));
            let attention_factor = match inner.positive("attention_factor")? {
                Some(given) => given,
                None => match (nonzero("mscale")?, nonzero("mscale_all_dim")?) {
                    (Some(mscale), Some(all)) => rope::yarn_mscale(factor, mscale) / rope::yarn_mscale(factor, all),
                    _ => rope::yarn_mscale(factor, 1.0),
                },
            };
            RopeScaling::Yarn {
                factor,
                attention_factor,
                beta_fast: nonzero("beta_fast")?.unwrap_or(32.0),
                beta_slow: nonzero("beta_slow")?.unwrap_or(1.0),
                original,
                truncate: inner.bool("truncate")?.unwrap_or(true),
            }
        }
        "longrope" | "su" => {
            let original = original()?;
            let factor = inner.positive("factor")?.unwrap_or(max_positions as f64 / original);
            let attention_factor = inner.positive("attention_factor")?;
            RopeScaling::LongRope {
                long: factors(inner, "long_factor")?,
                short: factors(inner, "short_factor")?,
                attention_factor: attention_factor.unwrap_or_else(|| rope::longrope_attention_factor(factor, original)),
                original: original as usize,
            }
        }
        _ => RopeScaling::Default,
    })
}

/// Reads a list of RoPE frequency divisors.
fn factors(fields: &ConfigFields<'_>, name: &str) -> Result<Vec<f32>> {
    let list = fields.required(name, fields.raw(name))?;
    let factor = |value: &Value| value.as_f64().map(|x| x as f32).filter(|x| x.is_finite() && *x > 0.0);
    let factors = list.as_array().and_then(|list| list.iter().map(factor).collect::<Option<Vec<f32>>>());
    factors.ok_or_else(|| fields.error(name, format!("expected numbers above 0, found {}", show(list))))
}
