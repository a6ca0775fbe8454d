//! Keeps a load from taking the GPU memory of the models that are resident already.

use std::sync::Arc;

use distkv_cuda::driver::{self, Context};

use super::device::DeviceName;
use super::{Instance, ModelParts, StartError};

/// Measures what a load takes of a GPU that has other models.
pub(super) struct Allowance {
    context: Arc<Context>,
    free_before: usize,
    /// See [`MemorySettings`](super::MemorySettings).
    allowed: usize,
    neighbor_bytes: usize,
}

impl Allowance {
    /// `None` unless this process has other models on the GPU of `model`.
    pub fn begin(model: &ModelParts) -> Result<Option<Self>, StartError> {
        let (DeviceName::Cuda(ordinal), Some(allowed)) = (model.device, model.memory.allowed_bytes) else {
            return Ok(None);
        };
        if !driver::is_in_use() {
            return Ok(None);
        }
        let context = Context::open(ordinal)?;
        // The memory of a model that has made room may not be free yet.
        context.deferred_free().finish();
        let free_before = context.free_memory()?;
        let neighbor_bytes = model.memory.neighbor_bytes;
        Ok(Some(Self { context, free_before, allowed, neighbor_bytes }))
    }

    /// Stops `instance` if it has taken more than the plan allows, and the others now lack those bytes.
    pub fn check(self, instance: Instance) -> Result<Instance, StartError> {
        let error = match self.context.free_memory().map(|free| (free, self.free_before.saturating_sub(free))) {
            Ok((free, taken)) if taken <= self.allowed || free >= self.neighbor_bytes => return Ok(instance),
            Ok((_, taken)) => StartError::TooLarge {
                cause: format!(
                    "the model takes {} MiB of the GPU, and the resident models leave it {} MiB",
                    taken >> 20,
                    self.allowed >> 20
                ),
                advice: "lower --gpu-memory-utilization or --max-resident".into(),
            },
            Err(error) => error.into(),
        };
        instance.abandon();
        Err(error)
    }
}
