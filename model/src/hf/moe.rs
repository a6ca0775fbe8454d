//! Parses the mixture-of-experts (MoE) fields of `config.json`.

use serde_json::json;

use super::reader::Reader;
use super::{MAX_DIM, MAX_LAYERS};
use crate::config::Mixture;
use crate::device::experts::{ExpertGroups, Gating, Routing};
use crate::error::Result;

/// Sanity limit on the number of experts per layer.
pub(crate) const MAX_EXPERTS: usize = 4096;

/// The fields of [`Reader::qwen_experts`].
pub const QWEN_FIELDS: &[&str] =
    &["num_experts", "num_local_experts", "num_experts_per_tok", "moe_intermediate_size", "norm_topk_prob"];

/// The fields of [`Reader::deepseek_experts`].
pub const DEEPSEEK_FIELDS: &[&str] = &[
    "n_routed_experts",
    "n_shared_experts",
    "num_experts_per_tok",
    "moe_intermediate_size",
    "moe_layer_freq",
    "norm_topk_prob",
    "routed_scaling_factor",
];

impl Reader<'_> {
    /// Experts of size `ffn` in every layer, with a softmax over the selected ones. `[count, top_k]` are field names.
    pub fn experts(&self, [count, top_k]: [&str; 2], ffn: usize) -> Result<Mixture> {
        let (experts, chosen) = (self.count(count, MAX_EXPERTS)?, self.count(top_k, MAX_EXPERTS)?);
        if chosen > experts {
            return Err(self.fields.error(count, format!("{experts} is fewer than {top_k} ({chosen})")));
        }
        let routing = Routing { chosen, logistic: false, normalised: true, scale: 1.0, groups: None };
        Ok(Mixture { experts, ffn, routing, gating: Gating::Silu, dense_layers: 0, shared: 0, parallel: false })
    }

    pub fn qwen_experts(&self) -> Result<Mixture> {
        self.require("decoder_sparse_step", 1)?;
        self.require("mlp_only_layers", json!([]))?;
        let count = if self.fields.raw("num_local_experts").is_some() { "num_local_experts" } else { "num_experts" };
        let mut mixture =
            self.experts([count, "num_experts_per_tok"], self.count("moe_intermediate_size", MAX_DIM)?)?;
        mixture.routing.normalised = self.flag("norm_topk_prob")?;
        Ok(mixture)
    }

    /// Shared and routed experts after some dense layers, with a softmax over all experts and no groups.
    pub fn deepseek_experts(&self) -> Result<Mixture> {
        self.require("moe_layer_freq", 1)?;
        let ffn = self.count("moe_intermediate_size", MAX_DIM)?;
        let mut mixture = self.experts(["n_routed_experts", "num_experts_per_tok"], ffn)?;
        mixture.routing.normalised = self.flag("norm_topk_prob")?;
        mixture.routing.scale = self.positive("routed_scaling_factor", 1.0)? as f32;
        mixture.shared = ffn * self.count_or_zero("n_shared_experts", MAX_EXPERTS)?;
        let layers = self.count("num_hidden_layers", MAX_LAYERS)?;
        mixture.dense_layers = self.count_or_zero("first_k_dense_replace", MAX_LAYERS)?.min(layers);
        Ok(mixture)
    }

    /// Adds group-limited routing, unless it selects all groups.
    pub fn with_groups(&self, mut mixture: Mixture, by_top_two: bool) -> Result<Mixture> {
        let count = self.nullable("n_group", ExpertGroups::MAX)?.unwrap_or(1);
        let (chosen, size) = (self.nullable("topk_group", count)?.unwrap_or(count), mixture.experts / count);
        if chosen >= count {
            return Ok(mixture);
        }
        if !mixture.experts.is_multiple_of(count) || size < 2 || chosen * size < mixture.routing.chosen {
            let (experts, top_k) = (mixture.experts, mixture.routing.chosen);
            let problem =
                format!("{chosen} of {count} equal groups of {experts} experts cannot supply {top_k} per token");
            return Err(self.fields.error("n_group", problem));
        }
        mixture.routing.groups = Some(ExpertGroups { count, chosen, by_top_two });
        Ok(mixture)
    }
}
