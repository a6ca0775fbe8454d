//! Reads the mixture-of-experts (MoE) metadata.

use super::metadata::Metadata;
use crate::config::Mixture;
use crate::device::experts::{ExpertGroups, Gating, Routing};
use crate::error::Result;
use crate::hf::{MAX_DIM, MAX_EXPERTS, MAX_LAYERS};

/// The keys of [`Metadata::deepseek_experts`], and the number of MTP blocks.
pub const DEEPSEEK_KEYS: &[&str] = &[
    "expert_shared_count",
    "leading_dense_block_count",
    "expert_gating_func",
    "expert_weights_scale",
    "expert_weights_norm",
    "expert_group_count",
    "expert_group_used_count",
    "nextn_predict_layers",
];

impl Metadata<'_, '_> {
    /// Experts in every layer, with a softmax over the selected ones.
    pub fn experts(&self, default_ffn: usize) -> Result<Mixture> {
        let experts = self.required_count("expert_count", MAX_EXPERTS)?;
        let chosen = self.required_count("expert_used_count", MAX_EXPERTS)?;
        if chosen > experts {
            let problem = format!("the value is {chosen}, but there are {experts} experts");
            return Err(self.error("expert_used_count", problem));
        }
        let ffn = self.count("expert_feed_forward_length", MAX_DIM)?.unwrap_or(default_ffn);
        let routing = Routing { chosen, logistic: false, normalised: true, scale: 1.0, groups: None };
        Ok(Mixture { experts, ffn, routing, gating: Gating::Silu, dense_layers: 0, shared: 0, parallel: false })
    }

    /// Shared and routed experts after some dense layers. `has_correction`: the router's scores have a bias for the
    /// selection, which implies a sigmoid.
    pub fn deepseek_experts(&self, default_ffn: usize, has_correction: bool) -> Result<Mixture> {
        const SOFTMAX: usize = 1;
        const SIGMOID: usize = 2;
        let mut mixture = self.experts(default_ffn)?;
        mixture.routing.logistic = match self.count("expert_gating_func", MAX_EXPERTS)? {
            None => has_correction,
            Some(SOFTMAX) if !has_correction => false,
            Some(SIGMOID) => true,
            Some(other) => {
                let problem = format!("{other} is not supported; expected {SIGMOID}, or {SOFTMAX} without exp_probs_b");
                return Err(self.error("expert_gating_func", problem));
            }
        };
        let normalised = self.raw("expert_weights_norm").map_or(Some(false), |value| value.as_bool());
        mixture.routing.normalised =
            normalised.ok_or_else(|| self.error("expert_weights_norm", "the value is not true or false"))?;
        mixture.routing.scale = self.positive("expert_weights_scale")?.unwrap_or(1.0) as f32;
        mixture.routing.groups = self.expert_groups(&mixture)?;
        mixture.dense_layers = self.count_or_zero("leading_dense_block_count", MAX_LAYERS)?;
        mixture.shared = self.count_or_zero("expert_shared_count", MAX_EXPERTS)? * mixture.ffn;
        Ok(mixture)
    }

    /// Group-limited routing, unless it selects all groups.
    fn expert_groups(&self, mixture: &Mixture) -> Result<Option<ExpertGroups>> {
        let count = self.count_or_zero("expert_group_count", ExpertGroups::MAX)?;
        if count <= 1 {
            return Ok(None);
        }
        let (chosen, experts, top_k) =
            (self.required_count("expert_group_used_count", count)?, mixture.experts, mixture.routing.chosen);
        if chosen == count {
            return Ok(None);
        }
        if !experts.is_multiple_of(count) || experts / count < 2 || chosen * (experts / count) < top_k {
            let problem =
                format!("{chosen} of {count} equal groups of {experts} experts cannot supply {top_k} per token");
            return Err(self.error("expert_group_count", problem));
        }
        Ok(Some(ExpertGroups { count, chosen, by_top_two: true }))
    }
}
