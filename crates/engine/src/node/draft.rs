//! Loads the draft model of speculative decoding.

use distkv_compute::device::DeviceError;
use distkv_kv::rblock::KvDtype;
use distkv_model::config::ModelConfig;
use distkv_model::transformer::Transformer;

use super::device::EngineDevice;
use super::{ModelParts, StartError};
use crate::engine::speculation::{DRAFT_CONTEXT, DRAFT_SEQUENCES, DraftModel, Drafter};

/// The limits of a draft model's steps and context, and the bytes of its pool.
#[derive(Clone, Copy, Debug)]
pub struct DraftSizes {
    pub(super) rows: usize,
    pub(super) logits: usize,
    context: usize,
    pub(super) pool: usize,
}

impl DraftSizes {
    /// For a draft model with this configuration, beside a model with steps of `max_rows` and contexts of `max_len`.
    pub fn new(config: &ModelConfig, (block_tokens, dtype): (usize, KvDtype), max_rows: usize, max_len: usize) -> Self {
        let shape = with_all_kv(config).kv_shape(block_tokens, dtype);
        let context = DRAFT_CONTEXT.min(max_len);
        let pool = DRAFT_SEQUENCES * shape.blocks_for(context) * shape.block_bytes();
        Self { rows: max_rows.max(DRAFT_SEQUENCES), logits: DRAFT_SEQUENCES, context, pool }
    }

    pub(super) fn of(draft: &ModelParts) -> Self {
        Self::new(&draft.config, (draft.block_tokens, draft.kv_dtype), draft.schedule.max_rows, draft.max_model_len)
    }
}

fn with_all_kv(config: &ModelConfig) -> ModelConfig {
    let mut config = config.clone();
    config.extras.keeps_all_kv = !config.windows.is_empty();
    config
}

/// Call this before the KV pool of `model` takes the device's remaining memory.
pub(super) fn load<D: EngineDevice>(pin: bool, model: &mut ModelParts) -> Result<Option<Box<dyn Drafter>>, StartError> {
    let Some(mut draft) = model.draft.take() else { return Ok(None) };
    draft.config = with_all_kv(&draft.config);
    let shape = draft.kv_shape();
    let DraftSizes { rows, logits, context, pool } = DraftSizes::of(&draft);
    if draft.config.index_shape().is_some() {
        return Err(DeviceError::Unsupported("a draft model with sparse attention".into()).into());
    }
    if draft.config.layer_groups().local(&shape).count() > 0 {
        let problem = "a draft model with recurrent state, because rejected tokens cannot be taken out of it";
        return Err(DeviceError::Unsupported(problem.into()).into());
    }
    draft.schedule.max_rows = rows;
    draft.schedule.max_logits = logits;
    let mut device = D::create(pin, &draft)?;
    let ModelParts { config, weights, progress, .. } = &mut *draft;
    let mut transformer = Transformer::load(&mut device, config, &**weights, rows, logits, progress)?;
    let pool = device.warm_pool(&mut transformer, &draft, shape, Some(pool))?;
    Ok(Some(Box::new(DraftModel::new(device, transformer, pool, context))))
}
