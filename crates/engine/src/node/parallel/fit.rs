//! Tells the user with which parallel sizes a model that is too large would fit, or more tokens would.

use distkv_compute::device::DeviceError;
use distkv_cuda::driver;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_model::share::{Division, Layout, Partition, layouts_that_fit};
use distkv_model::transformer::LoadError;
use distkv_support::log::status_line;

use crate::node::device::DeviceName;
use crate::node::{ModelParts, StartError, host};

/// The most tensor-parallel ranks that an error suggests: the GPUs of a typical host.
const MAX_SUGGESTED_TENSOR_SIZE: usize = 8;
/// The fraction of a rank's memory that a suggested layout may fill with weights.
const SUGGESTED_WEIGHT_FRACTION: f64 = 0.8;

/// The memory of one of a host's `ranks`.
pub(super) fn memory_of(device: DeviceName, ranks: u32) -> Result<u64, DeviceError> {
    match device {
        DeviceName::Cpu => {
            let free = host::free_memory().ok_or(DeviceError::System("cannot determine the free memory".into()))?;
            Ok(free as u64 / u64::from(ranks.max(1)))
        }
        DeviceName::Cuda(ordinal) => Ok(driver::describe(ordinal)?.memory as u64),
    }
}

/// If the weights did not fit, adds the layouts in which they would.
pub fn with_advice(error: LoadError, model: &ModelParts) -> StartError {
    let is_full = matches!(error, LoadError::Device { source: DeviceError::OutOfMemory(_), .. });
    match is_full.then(|| memory_of(model.device, 1)) {
        Some(Ok(memory)) => too_large(format!("cannot load the model: {error}"), model, memory),
        _ => error.into(),
    }
}

pub(super) fn too_large(cause: String, model: &ModelParts, memory: u64) -> StartError {
    let limit = (memory as f64 * SUGGESTED_WEIGHT_FRACTION) as u64;
    let is_gpu = model.device != DeviceName::Cpu;
    let layouts = layouts_that_fit(&model.config, &*model.weights, (limit, is_gpu), MAX_SUGGESTED_TENSOR_SIZE);
    let flags = |layout: &Layout| format!("`-tp {} -pp {}`", layout.tensor, layout.pipeline);
    let sizes: Vec<_> = layouts.iter().map(flags).collect();
    let advice = match layouts.first() {
        // Other processes have taken the memory.
        Some(&Layout::SINGLE) => "it would fit if the device were otherwise empty".into(),
        Some(_) => format!("on ranks of {} each, it fits with {}", gib(memory), sizes.join(" or ")),
        None => format!("on ranks of {} each, it fits with no tensor- or pipeline-parallel size", gib(memory)),
    };
    StartError::TooLarge { cause, advice }
}

/// Says how many tokens the memory of the leader's `pool` would hold if no rank stored a token that another one has.
pub(super) fn suggest_dividing_tokens(partition: &Partition, model: &ModelParts, pool: &KvPool) {
    let most = KvShape::MAX_BLOCK_TOKENS as usize / model.block_tokens;
    let token_ranks = partition.token_sizes().into_iter().rfind(|size| *size <= most).unwrap_or(1);
    let divided = partition.clone().divide(&*model.weights, Division { token_ranks, ..model.division() });
    let Some(divided) = divided.ok().filter(|_| model.token_ranks == 1) else { return };
    let [now, then] = [partition, &divided].map(|partition| partition.share(0));
    let mut bytes = pool.blocks() as usize * pool.shape().block_bytes();
    // A pool that takes the rest of a GPU makes room for the larger query projections.
    if model.memory.kv_bytes.is_none() {
        bytes = bytes.saturating_sub((then.weight_bytes(&*model.weights) - now.weight_bytes(&*model.weights)) as usize);
    }
    let blocks = bytes / then.config.kv_shape(model.block_tokens, model.kv_dtype).block_bytes();
    let [held, possible] = [pool.blocks() as usize, blocks * token_ranks].map(|blocks| blocks * model.block_tokens);
    if possible > held {
        status_line(format_args!(
            "{token_ranks} ranks store the same KV; with --decode-context-parallel-size {token_ranks}, the memory that holds \
             {held} tokens would hold {} more, for two more collectives in each layer",
            possible - held
        ));
    }
}

pub(super) fn gib(bytes: u64) -> String {
    format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30))
}
