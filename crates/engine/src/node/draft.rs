//! Loads the draft model of speculative decoding.

use distkv_compute::device::DeviceError;
use distkv_model::transformer::Transformer;

use super::device::EngineDevice;
use super::{ModelParts, NodeError};
use crate::engine::speculation::{DRAFT_CONTEXT, DRAFT_SEQUENCES, DraftModel, Drafter};

/// Call this before the KV pool of `model` takes the device's remaining memory.
pub(super) fn load<D: EngineDevice>(pin: bool, model: &mut ModelParts) -> Result<Option<Box<dyn Drafter>>, NodeError> {
    let Some(mut draft) = model.draft.take() else { return Ok(None) };
    draft.config.extras.keeps_all_kv = !draft.config.windows.is_empty();
    let (shape, rows) = (draft.kv_shape(), draft.schedule.max_rows.max(DRAFT_SEQUENCES));
    if draft.config.index_shape().is_some() {
        return Err(DeviceError::Unsupported("a draft model with sparse attention".into()).into());
    }
    if draft.config.layer_groups().local(&shape).count() > 0 {
        let problem = "a draft model with recurrent state, because rejected tokens cannot be taken out of it";
        return Err(DeviceError::Unsupported(problem.into()).into());
    }
    (draft.schedule.max_rows, draft.schedule.max_logits) = (rows, DRAFT_SEQUENCES);
    let mut device = D::create(pin, &draft)?;
    let ModelParts { config, weights, progress, max_model_len, .. } = &mut *draft;
    let mut transformer = Transformer::load(&mut device, config, &**weights, rows, DRAFT_SEQUENCES, progress)?;
    let context = DRAFT_CONTEXT.min(*max_model_len);
    let bytes = DRAFT_SEQUENCES * shape.blocks_for(context) * shape.block_bytes();
    let pool = device.warm_pool(&mut transformer, &draft, shape, Some(bytes))?;
    Ok(Some(Box::new(DraftModel::new(device, transformer, pool, context))))
}
