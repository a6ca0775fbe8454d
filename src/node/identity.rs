//! What others know a node by: its host, its cluster, its model.

use super::device::DeviceName;
use super::start::ModelParts;
use crate::device::DeviceError;
use crate::device::disk::Stored;
use crate::model::weights::{LayerParam, Param};

/// Names this host: equal for processes that can share memory. Where the system
/// does not say, every process is a host of its own and shared memory unused.
pub(super) fn host_id() -> u64 {
    let Some(token) = distkv_fabric::select::host_token() else { return rand::random() };
    let mut id = [0; 8];
    id.copy_from_slice(&blake3::derive_key("distkv host id v1", token.as_bytes())[..8]);
    u64::from_le_bytes(id)
}

/// `N` bytes out of the cluster's name, for one purpose.
pub(super) fn derive<const N: usize>(purpose: &str, name: &str) -> [u8; N] {
    let mut bytes = [0; N];
    blake3::Hasher::new_derive_key(purpose).update(name.as_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// Names everything that changes the KV of the same tokens: configuration,
/// element types, arithmetic, and a sample of every weight. The same in every
/// process.
pub(super) fn fingerprint(model: &ModelParts) -> Result<[u8; 32], DeviceError> {
    const SAMPLE: usize = 4096;
    let (config, weights, dtype) = (&model.config, model.weights.as_ref(), model.kv_dtype);
    let math = match model.device {
        DeviceName::Cpu => format!("{:?}", model.math),
        DeviceName::Cuda(_) => "cuda".into(),
    };
    let invariant = if model.batch_invariant { " batch-invariant" } else { "" };
    let mut hasher = blake3::Hasher::new_derive_key("distkv model fingerprint v1");
    hasher.update(format!("{config:?} {dtype:?} {math}{invariant}").as_bytes());
    let mut add = |param: Param| {
        let Some(tensor) = weights.get(param) else { return Ok(()) };
        hasher.update(format!("{param:?} {} {}x{}", tensor.dtype, tensor.rows, tensor.cols).as_bytes());
        let len = tensor.bytes.len().min(SAMPLE);
        match tensor.stored {
            // Not by the mapping: that would bring much more of the file, and a file
            // cut short would end the process.
            Some(Stored { file, offset }) => {
                let mut sample = [0; SAMPLE];
                file.read(&mut sample[..len], offset).map_err(DeviceError::System)?;
                hasher.update(&sample[..len]);
            }
            None => drop(hasher.update(&tensor.bytes[..len])),
        }
        if let Some(scales) = tensor.scales {
            hasher.update(format!("{:?}", scales.block).as_bytes());
            for scale in scales.values.iter().take(SAMPLE) {
                hasher.update(&scale.to_le_bytes());
            }
        }
        Ok(())
    };
    add(Param::Embedding)?;
    for layer in 0..config.layers {
        use LayerParam as P;
        for param in
            [P::AttentionNorm, P::Q, P::K, P::V, P::O, P::MlpNorm, P::Gate, P::Up, P::Down, P::Router, P::ExpertUp(0)]
        {
            add(Param::Layer(layer, param))?;
        }
    }
    add(Param::FinalNorm)?;
    add(Param::LmHead)?;
    Ok(*hasher.finalize().as_bytes())
}
