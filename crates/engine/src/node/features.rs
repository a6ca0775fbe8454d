//! Qualifies a node's GPU, and adapts the engine's settings to the features that are on.

use distkv_cuda::{Feature, Features, driver};
use distkv_model::share::Layout;
use distkv_schedule::interface::{SharePrompts, SplitSteps};

use super::device::DeviceName;
use super::{ModelParts, NodeConfig, StartError};
use crate::parallel::Group;
use crate::qualify::{self, DECODE_TILE, KERNEL_FEATURES, Subject};

impl ModelParts {
    /// Decides which features a rank of `layout` uses, also for the draft model. Call it before anything opens the GPU.
    pub fn qualify(&mut self, layout: Layout) -> Result<(), StartError> {
        let DeviceName::Cuda(ordinal) = self.device else { return Ok(()) };
        self.gpu.qualified = qualify::run(ordinal, &self.subject(layout)?, &self.gpu.request)?;
        let Some(draft) = &mut self.draft else { return Ok(()) };
        draft.gpu.request.limit_to(KERNEL_FEATURES);
        draft.qualify(Layout::SINGLE)
    }

    /// Qualifies this rank's GPU and NCCL, and applies the features that are on for all ranks, which call this together.
    pub(super) fn qualify_ranks(&mut self, config: &mut NodeConfig, group: &Group) -> Result<(), StartError> {
        let DeviceName::Cuda(ordinal) = self.device else { return Ok(()) };
        if !group.is_leader() {
            self.draft = None;
        }
        self.require_features(config);
        self.qualify(group.layout)?;
        self.gpu.qualified.on = Features::from_bits(group.common_bits(self.gpu.qualified.on.bits())?);
        qualify::check_nccl(ordinal, &self.subject(group.layout)?, &self.gpu.request, group, &mut self.gpu.qualified)?;
        self.apply_features(config)
    }

    fn subject(&self, layout: Layout) -> Result<Subject, StartError> {
        Ok(Subject {
            tower: self.vision.as_ref().map(|vision| vision.config.clone()),
            kv_dtype: self.kv_dtype,
            math: self.math,
            batch_invariant: self.batch_invariant,
            host_experts: self.memory.host_experts,
            max_rows: self.schedule.max_rows,
            adapters: self.adapter_limits(),
            reloads: self.updates.as_ref().is_some_and(|updates| updates.checkpoint.is_some()),
            ..Subject::of_model(&self.config, &*self.weights, layout, self.division())?
        })
    }

    /// Forces the features that the node's options cannot work without.
    pub(super) fn require_features(&mut self, config: &NodeConfig) {
        let required = [
            (Feature::Copies, self.lends_host_tier(config) || config.disk.is_some()),
            (Feature::DirectExchanges, config.rdma.require_gpu_direct),
            (Feature::Adapters, self.adapter_limits().is_some()),
        ];
        self.gpu.request.require(required.into_iter().filter_map(|(feature, is)| is.then_some(feature)).collect());
    }

    /// Takes the fallback of each feature that is off.
    pub(super) fn apply_features(&mut self, config: &mut NodeConfig) -> Result<(), StartError> {
        let DeviceName::Cuda(ordinal) = self.device else { return Ok(()) };
        let on = self.gpu.qualified.on;
        tracing::info!(features = %on, "the GPU's features are decided");
        if !on.has(Feature::Speculation) {
            self.speculation.tokens = 0;
            self.draft = None;
        }
        if !on.has(Feature::SplitKv) && !self.batch_invariant {
            // Beyond the decode kernel's tile, a few SMs would read the whole context.
            let rows = self.config.attention_layers().map(|it| DECODE_TILE * it.heads.kv_heads / it.heads.heads).min();
            self.speculation.tokens = self.speculation.tokens.min(rows.unwrap_or(DECODE_TILE).saturating_sub(1));
        }
        if self.config.has_head() && !(on.has(Feature::Speculation) && on.has(Feature::PredictionHead)) {
            tracing::warn!(
                "the prediction head is not loaded, because it needs the GPU features `speculation` and `prediction-head`"
            );
            self.config = self.config.without_head();
            if let Some(checkpoint) = self.updates.as_mut().and_then(|updates| updates.checkpoint.as_mut()) {
                checkpoint.config = checkpoint.config.without_head();
                checkpoint.overrides.wants_head = false;
            }
        }
        self.vision.take_if(|_| !on.has(Feature::Images));
        if !on.has(Feature::Copies) {
            self.memory.host_kv_bytes = 0;
            config.shares_cache = false;
            // Blocks that have migrated to a creditor could not come back.
            self.schedule.move_blocks = 0;
        }
        if !on.has(Feature::SplitSteps) {
            self.schedule.split_steps = SplitSteps::Never;
        }
        if !on.has(Feature::SharedPrompts) {
            self.schedule.share_prompts = SharePrompts::Off;
        }
        self.gpu.lending.overlap_transfers |= on.has(Feature::OverlappedTransfers);
        if on.has(Feature::ReservedSms) && self.gpu.lending.reserved_sms == 0 {
            self.gpu.lending.reserved_sms = qualify::reserved_sms(&driver::describe(ordinal)?);
        }
        Ok(())
    }
}
