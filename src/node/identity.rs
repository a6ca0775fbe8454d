//! Identifiers of a node's host, cluster and model.

use super::device::DeviceName;
use super::start::ModelParts;
use crate::device::DeviceError;
use crate::device::disk::Stored;
use crate::model::weights::{LayerParam, Param};

/// Host ID, equal for processes that can share memory. Random if the host cannot be identified, which disables shm.
pub(super) fn host_id() -> u64 {
    let Some(token) = distkv_fabric::select::host_token() else { return rand::random() };
    let mut id = [0; 8];
    id.copy_from_slice(&blake3::derive_key("distkv host id v1", token.as_bytes())[..8]);
    u64::from_le_bytes(id)
}

/// Derives `N` bytes from the cluster name, with `purpose` as the key derivation context.
pub(super) fn derive<const N: usize>(purpose: &str, name: &str) -> [u8; N] {
    let mut bytes = [0; N];
    blake3::Hasher::new_derive_key(purpose).update(name.as_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// Hashes everything that affects the KV cache of given tokens: configuration, data types, math mode and a sample of
/// the weights. Deterministic across processes.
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
            // Read instead of using the mmap, which would trigger readahead and raise SIGBUS on a truncated file.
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
