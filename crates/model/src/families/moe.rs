//! Reads the mixture-of-experts (MoE) fields.

use distkv_compute::device::experts::{ExpertGroups, Gating, Routing, Scoring};
use serde_json::json;

use super::reader::Reader;
use super::{MAX_DIM, MAX_LAYERS};
use crate::config::Mixture;
use crate::fields::GgufKey;
use distkv_error::model::Result;

/// Sanity limit on the number of experts per layer.
const MAX_EXPERTS: usize = 4096;

/// The fields of [`Reader::qwen_experts`].
pub const QWEN_FIELDS: &[&str] = &[
    "decoder_sparse_step",
    "mlp_only_layers",
    "num_experts",
    "num_local_experts",
    "num_experts_per_tok",
    "moe_intermediate_size",
    "norm_topk_prob",
];

/// The fields of [`Reader::deepseek_experts`].
pub const DEEPSEEK_FIELDS: &[&str] = &[
    "first_k_dense_replace",
    "mlp_layer_types",
    "n_group",
    "topk_group",
    "topk_method",
    "scoring_func",
    "n_routed_experts",
    "n_shared_experts",
    "num_experts_per_tok",
    "moe_intermediate_size",
    "moe_layer_freq",
    "norm_topk_prob",
    "routed_scaling_factor",
];

pub const DEEPSEEK_KEYS: &[GgufKey] = &[
    ("n_routed_experts", "expert_count"),
    ("n_shared_experts", "expert_shared_count"),
    ("first_k_dense_replace", "leading_dense_block_count"),
    ("routed_scaling_factor", "expert_weights_scale"),
    ("norm_topk_prob", "expert_weights_norm"),
    ("n_group", "expert_group_count"),
    ("topk_group", "expert_group_used_count"),
    ("", "expert_gating_func"),
    ("", "nextn_predict_layers"),
];

impl Reader<'_> {
    /// Experts in every layer, with a softmax over the selected ones. The arguments are field names.
    pub fn experts(&self, count: &str, top_k: &str, ffn: &str) -> Result<Mixture> {
        let experts = self.count(count, MAX_EXPERTS)?;
        let chosen = self.count(top_k, MAX_EXPERTS)?;
        if chosen > experts {
            let problem =
                format!("the value is {chosen}, but there are {experts} experts ({})", self.fields.name(count));
            return Err(self.fields.error(top_k, problem));
        }
        // In GGUF, the experts have the size of the dense MLP unless a key gives another.
        let gguf_ffn =
            if self.fields.has("moe_intermediate_size") { "moe_intermediate_size" } else { "intermediate_size" };
        let ffn = self.count(if self.is_gguf() { gguf_ffn } else { ffn }, MAX_DIM)?;
        let routing = Routing { chosen, scoring: Scoring::Softmax, normalised: true, scale: 1.0, groups: None };
        Ok(Mixture {
            experts,
            ffn,
            routing,
            gating: Gating::Silu,
            dense_layers: 0,
            hashed_layers: 0,
            shared: 0,
            parallel: false,
            latent: None,
            weighs_inputs: false,
        })
    }

    pub fn qwen_experts(&self) -> Result<Mixture> {
        self.require("decoder_sparse_step", 1)?;
        self.require("mlp_only_layers", json!([]))?;
        let is_local = self.is_gguf() || self.fields.raw("num_local_experts").is_some();
        let count = if is_local { "num_local_experts" } else { "num_experts" };
        let mut mixture = self.experts(count, "num_experts_per_tok", "moe_intermediate_size")?;
        mixture.routing.normalised = self.is_gguf() || self.flag("norm_topk_prob")?;
        Ok(mixture)
    }

    /// Shared and routed experts after some dense layers, with a softmax over all experts and no groups.
    pub fn deepseek_experts(&self) -> Result<Mixture> {
        self.require("moe_layer_freq", 1)?;
        let mut mixture = self.experts("n_routed_experts", "num_experts_per_tok", "moe_intermediate_size")?;
        mixture.routing.normalised = self.flag("norm_topk_prob")?;
        mixture.routing.scale = self.positive("routed_scaling_factor", 1.0)? as f32;
        mixture.shared = mixture.ffn * self.count_or_zero("n_shared_experts", MAX_EXPERTS)?;
        let limit = if self.is_gguf() { MAX_LAYERS } else { self.layers()? };
        mixture.dense_layers = self.count_or_zero("first_k_dense_replace", MAX_LAYERS)?.min(limit);
        Ok(mixture)
    }

    /// Returns true if the router of a GGUF file applies a sigmoid. `has_correction`: its scores have a bias for the
    /// selection, which implies a sigmoid.
    pub fn has_sigmoid_router(&self, has_correction: bool) -> Result<bool> {
        const SOFTMAX: usize = 1;
        const SIGMOID: usize = 2;
        match self.fields.count("expert_gating_func", MAX_EXPERTS)? {
            None => Ok(has_correction),
            Some(SOFTMAX) if !has_correction => Ok(false),
            Some(SIGMOID) => Ok(true),
            Some(other) => {
                let problem = format!("{other} is not supported; expected {SIGMOID}, or {SOFTMAX} without exp_probs_b");
                Err(self.fields.error("expert_gating_func", problem))
            }
        }
    }

    /// Adds group-limited routing, unless it selects all groups.
    pub fn with_groups(&self, mut mixture: Mixture, by_top_two: bool) -> Result<Mixture> {
        let count = self.nullable("n_group", ExpertGroups::MAX)?.unwrap_or(1);
        let chosen = match self.is_gguf() {
            true if count == 1 => 1,
            true => self.count("topk_group", count)?,
            false => self.nullable("topk_group", count)?.unwrap_or(count),
        };
        let size = mixture.experts / count;
        if chosen >= count {
            return Ok(mixture);
        }
        if !mixture.experts.is_multiple_of(count) || size < 2 || chosen * size < mixture.routing.chosen {
            let experts = mixture.experts;
            let top_k = mixture.routing.chosen;
            let problem =
                format!("{chosen} of {count} equal groups of {experts} experts cannot supply {top_k} per token");
            return Err(self.fields.error("n_group", problem));
        }
        mixture.routing.groups = Some(ExpertGroups { count, chosen, by_top_two });
        Ok(mixture)
    }
}
