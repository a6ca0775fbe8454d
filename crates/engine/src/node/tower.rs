//! Loads the vision tower.

use distkv_compute::device::DeviceError;
use distkv_cuda::{Feature, Features};
use distkv_model::vision::{Tower, Vision};

use super::device::{DeviceName, EngineDevice};
use super::{ModelParts, StartError};
use crate::engine::ImageParts;

/// The patches in one piece of the tower's work: few enough for a short piece, and enough for efficient GEMMs.
const CPU_ROWS: usize = 256;
pub(super) const GPU_ROWS: usize = 4096;

/// Call this after the model is loaded on `device`, and before its KV pool takes the remaining memory. A tower that does
/// not fit is left out, with a warning.
pub(super) fn load<D: EngineDevice>(pin: bool, device: &mut D, model: &ModelParts) -> Option<ImageParts> {
    let vision = model.vision.clone()?;
    let warn = |error: &StartError| {
        tracing::warn!("this node takes no images: {error}; --language-model-only silences this warning");
    };
    let tower = Box::new(load_beside(pin, device, model, &vision).inspect_err(warn).ok()?);
    Some(ImageParts { vision, tower })
}

fn load_beside<D: EngineDevice>(
    pin: bool,
    device: &mut D,
    model: &ModelParts,
    vision: &Vision,
) -> Result<Tower<D>, StartError> {
    let rows = if model.device == DeviceName::Cpu { CPU_ROWS } else { GPU_ROWS }.max(vision.config.group());
    let mut parts = ModelParts {
        shares_device: model.shares_device,
        threads: model.threads,
        math: model.math,
        // Only a GPU chooses kernels by timing them.
        batch_invariant: model.batch_invariant && D::IS_ASYNC,
        ..ModelParts::small(model.config.clone(), model.weights.clone(), model.device, model.kv_dtype, rows)
    };
    parts.gpu.qualified.on = Features::of(&[Feature::Kernels]);
    let before = device.free_bytes()?;
    let mut tower = Tower::load(D::create(pin, &parts)?, vision, rows)?;
    D::warm_tower(&mut tower)?;
    if let Some((before, left)) = before.zip(device.free_bytes()?)
        && left < model.memory.kv_bytes.map_or(before / 2, |bytes| bytes + model.memory.spare_bytes)
    {
        let taken = before.saturating_sub(left) >> 20;
        let problem = format!("the vision tower would take {taken} MiB and leave only {} for KV", left >> 20);
        return Err(DeviceError::OutOfMemory(problem).into());
    }
    Ok(tower)
}
