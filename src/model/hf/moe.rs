//! Parses the mixture-of-experts (MoE) fields of `config.json`.

use serde_json::Value;

use super::{MAX_DIM, MAX_LAYERS};
use crate::device::experts::{Gating, Routing};
use crate::model::config::{Family, Mixture};
use crate::model::error::Result;
use crate::model::fields::{Fields, show};

/// Sanity limit on the number of experts per layer.
pub(crate) const MAX_EXPERTS: usize = 4096;

/// Returns the MoE configuration, or `None` for a dense model. `ffn` is `intermediate_size`.
pub fn read(fields: &Fields<'_>, family: Family, layers: usize, ffn: usize) -> Result<Option<Mixture>> {
    let count = |name: &str, default| fields.count(name, MAX_EXPERTS).map(|n| n.unwrap_or(default));
    let width = |default| fields.count("moe_intermediate_size", MAX_DIM).map(|n| n.unwrap_or(default));
    let normalized = |default| fields.bool("norm_topk_prob").map(|on| on.unwrap_or(default));
    let routing = |top_k| Routing { chosen: top_k, logistic: false, normalised: true, scale: 1.0 };
    let gating = if family == Family::GptOss { Gating::Clamped } else { Gating::Silu };
    let (name, mixture) = match family {
        Family::GptOss => {
            if let Some(limit) = fields.positive("swiglu_limit")?.filter(|limit| *limit != 7.0) {
                return Err(fields.error("swiglu_limit", format!("{limit} is not supported; expected 7")));
            }
            let (experts, routing) = (count("num_local_experts", 128)?, routing(count("num_experts_per_tok", 4)?));
            ("num_local_experts", Mixture { experts, ffn, routing, gating, plain_layers: 0, shared: 0, apart: false })
        }
        Family::Mixtral => {
            let (experts, routing) = (count("num_local_experts", 8)?, routing(count("num_experts_per_tok", 2)?));
            ("num_local_experts", Mixture { experts, ffn, routing, gating, plain_layers: 0, shared: 0, apart: false })
        }
        Family::Qwen3Moe => {
            require_all_layers_moe(fields)?;
            let name = if fields.has("num_local_experts") { "num_local_experts" } else { "num_experts" };
            let experts = count(name, 128)?;
            let routing = Routing { normalised: normalized(false)?, ..routing(count("num_experts_per_tok", 8)?) };
            (name, Mixture { experts, ffn: width(768)?, routing, gating, plain_layers: 0, shared: 0, apart: false })
        }
        Family::Glm4Moe => {
            for name in ["n_group", "topk_group"] {
                if let Some(groups) = fields.count(name, MAX_EXPERTS)?.filter(|n| *n != 1) {
                    return Err(fields
                        .error(name, format!("{groups} is not supported: grouped expert routing is not implemented")));
                }
            }
            let scale = fields.positive("routed_scaling_factor")?.unwrap_or(1.0) as f32;
            let top_k = count("num_experts_per_tok", 8)?;
            let routing = Routing { chosen: top_k, logistic: true, normalised: normalized(true)?, scale };
            let (ffn, experts) = (width(1408)?, count("n_routed_experts", 128)?);
            let shared = ffn * count_or_zero(fields, "n_shared_experts", MAX_EXPERTS, 1)?;
            let plain_layers = count_or_zero(fields, "first_k_dense_replace", MAX_LAYERS, 1)?.min(layers);
            ("n_routed_experts", Mixture { experts, ffn, routing, gating, plain_layers, shared, apart: false })
        }
        Family::Gemma4 if fields.bool("enable_moe_block")?.unwrap_or(false) => {
            let needed = |name: &str, limit| fields.required(name, fields.count(name, limit)?);
            let (experts, routing) =
                (needed("num_experts", MAX_EXPERTS)?, routing(needed("top_k_experts", MAX_EXPERTS)?));
            let (width, gating) = (needed("moe_intermediate_size", MAX_DIM)?, Gating::Gelu);
            ("num_experts", Mixture { experts, ffn: width, routing, gating, plain_layers: 0, shared: ffn, apart: true })
        }
        _ => return Ok(None),
    };
    let top_k = mixture.routing.chosen;
    if top_k > mixture.experts {
        let problem = format!("{} is fewer than num_experts_per_tok ({top_k})", mixture.experts);
        return Err(fields.error(name, problem));
    }
    Ok(Some(mixture))
}

/// Reads an integer in `0..=limit`, or `default` if the field is absent.
fn count_or_zero(fields: &Fields<'_>, name: &str, limit: usize, default: usize) -> Result<usize> {
    match fields.raw(name).and_then(Value::as_u64) {
        Some(0) => Ok(0),
        _ => fields.count(name, limit).map(|n| n.unwrap_or(default)),
    }
}

fn require_all_layers_moe(fields: &Fields<'_>) -> Result<()> {
    if let Some(step) = fields.count("decoder_sparse_step", MAX_LAYERS)?.filter(|step| *step != 1) {
        return Err(fields.error("decoder_sparse_step", format!("{step} is not supported; expected 1")));
    }
    match fields.raw("mlp_only_layers") {
        None => Ok(()),
        Some(Value::Array(list)) if list.is_empty() => Ok(()),
        Some(other) => Err(fields.error("mlp_only_layers", format!("{} is not supported; expected []", show(other)))),
    }
}
