//! Identifiers of a node's host, cluster and model.

use std::sync::Arc;

use distkv_cluster::control::cost::Sizes;
use distkv_compute::device::cpu::Math;
use distkv_kv::rblock::{InstanceId, KvDtype, NodeId};
use distkv_model::config::{Head, ModelConfig};
use distkv_model::fingerprint::hash_config;
use distkv_model::load::ScoreHead;

use super::device::DeviceName;
use super::{CheckpointId, ModelIdentity, ModelParts};

/// The last release that changed the bits of `--batch-invariant`. KV that was rounded differently would break that mode's
/// promise of bitwise equal output, so raise this when `tests/invariant_bits.rs` needs new values, or when a GPU kernel
/// of that mode rounds differently. Doing so makes the mode's disk caches cold.
const INVARIANT_RELEASE: &str = "0.2.0";

pub(super) fn new_node() -> NodeId {
    InstanceId::from_bits(rand::random()).node()
}

/// Host ID, equal for processes that can share memory. Random if the host cannot be identified, which disables shm.
pub(super) fn host_id() -> u64 {
    let Some(token) = distkv_fabric::select::host_token() else { return rand::random() };
    u64::from_le_bytes(derive("distkv host id v1", &token))
}

/// A pseudo-address that is equal in all containers of one machine. A node advertises it after its shm address, so that
/// peers can tell a remote node from a local one with which they cannot share memory. Lanes ignore unknown schemes.
pub(super) fn machine_tag() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("machine://{:016x}", u64::from_le_bytes(derive("distkv machine id v1", boot.trim()))))
}

/// Derives `N` bytes from `name`, with `purpose` as the key derivation context.
pub(super) fn derive<const N: usize>(purpose: &str, name: &str) -> [u8; N] {
    let mut bytes = [0; N];
    blake3::Hasher::new_derive_key(purpose).update(name.as_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

/// Hashes everything that affects the KV of given tokens: configuration, hash of the weights, KV dtype and arithmetic. The disk
/// tier relies on it to reject other models' blocks, so it must be the same in every process.
pub(super) fn fingerprint(model: &ModelParts, weights: [u8; 32]) -> [u8; 32] {
    let invariant_release = model.batch_invariant.then_some(INVARIANT_RELEASE);
    combine(hash_config(&model.config), weights, model.kv_dtype, model.device, model.math, invariant_release)
}

/// The identity of a model whose checkpoint has this `hash`. It is in the `trained` update group if a trainer can replace
/// its weights. `fingerprints` has the model's fingerprint and the [block fingerprint](block_fingerprint).
pub(super) fn of_model(
    model: &ModelParts,
    hash: [u8; 32],
    trained: Option<u64>,
    fingerprints: [[u8; 32]; 2],
    sizes: Sizes,
) -> ModelIdentity {
    let weights = match trained {
        Some(group) => blake3::derive_key("distkv trained weights v1", &group.to_le_bytes()),
        None => blake3::derive_key("distkv checkpoint v1", &[hash_config(&model.config), hash].concat()),
    };
    let weights = with_score_head(model, weights);
    let source = if model.batch_invariant { fingerprint(model, weights) } else { weights };
    let [fingerprint, blocks] = fingerprints;
    let has_head = model.config.extras.head == Some(Head::Layer);
    ModelIdentity {
        checkpoint: checkpoint(model, hash),
        weights,
        source,
        config: config(model),
        tensors: hash,
        fingerprint,
        blocks,
        has_head,
        sizes,
    }
}

/// The [`config`](ModelIdentity::config) of a model, without the settings that depend on how KV is stored.
fn config(model: &ModelParts) -> [u8; 32] {
    let mut config = ModelConfig { kv_scales: Default::default(), ..model.config.clone() };
    config.extras.keeps_all_kv = false;
    let head = model.score_head.as_ref().map(|head| head.hash()).unwrap_or_default();
    blake3::derive_key("distkv checkpoint config v1", &[hash_config(&config), head].concat())
}

/// For a model whose tensors have this `hash`.
fn checkpoint(model: &ModelParts, hash: [u8; 32]) -> CheckpointId {
    CheckpointId { hash: with_score_head(model, hash), covers_head: model.config.has_head() }
}

fn with_score_head(model: &ModelParts, hash: [u8; 32]) -> [u8; 32] {
    let with_head = |head: &Arc<ScoreHead>| blake3::derive_key("distkv classifier v1", &[hash, head.hash()].concat());
    model.score_head.as_ref().map_or(hash, with_head)
}

/// What block names are derived from: the model's fingerprint, and the
/// [format](distkv_model::share::Partition::block_format) of the instance's blocks.
pub(super) fn block_fingerprint(model: [u8; 32], format: &[u64]) -> [u8; 32] {
    if format.is_empty() {
        return model;
    }
    let bytes = model.into_iter().chain(format.iter().flat_map(|value| value.to_le_bytes()));
    blake3::derive_key("distkv block fingerprint v1", &bytes.collect::<Vec<_>>())
}

fn combine(
    config: [u8; 32],
    weights: [u8; 32],
    kv_dtype: KvDtype,
    device: DeviceName,
    math: Math,
    invariant_release: Option<&str>,
) -> [u8; 32] {
    let kv_dtype = match kv_dtype {
        KvDtype::Bf16 => 0,
        KvDtype::F16 => 1,
        KvDtype::F32 => 2,
        KvDtype::Fp8 => 3,
    };
    let device = match device {
        DeviceName::Cpu => 0,
        DeviceName::Cuda(_) => 1,
    };
    let math = match math {
        Math::Exact => 0,
        Math::Fast => 1,
    };
    // Raise the version when a kernel changes the layout or the meaning of stored KV.
    let mut hasher = blake3::Hasher::new_derive_key("distkv model fingerprint v2");
    hasher.update(&config).update(&weights).update(&[kv_dtype, device, math, invariant_release.is_some().into()]);
    hasher.update(invariant_release.unwrap_or_default().as_bytes());
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fingerprint_covers_dtype_device_and_arithmetic() {
        let config = [1; 32];
        let weights = [2; 32];
        let cpu = DeviceName::Cpu;
        let on_gpu = |ordinal| combine(config, weights, KvDtype::Bf16, DeviceName::Cuda(ordinal), Math::Exact, None);
        let all = [
            combine(config, weights, KvDtype::Bf16, cpu, Math::Exact, None),
            combine(weights, weights, KvDtype::Bf16, cpu, Math::Exact, None),
            combine(config, config, KvDtype::Bf16, cpu, Math::Exact, None),
            combine(config, weights, KvDtype::F16, cpu, Math::Exact, None),
            combine(config, weights, KvDtype::F32, cpu, Math::Exact, None),
            combine(config, weights, KvDtype::Fp8, cpu, Math::Exact, None),
            combine(config, weights, KvDtype::Bf16, cpu, Math::Fast, None),
            combine(config, weights, KvDtype::Bf16, cpu, Math::Exact, Some("1.0.0")),
            combine(config, weights, KvDtype::Bf16, cpu, Math::Exact, Some("1.0.1")),
            combine(config, weights, KvDtype::Bf16, DeviceName::Cuda(0), Math::Fast, None),
            on_gpu(0),
        ];
        assert_eq!(std::collections::HashSet::from(all).len(), all.len());
        assert_eq!(on_gpu(0), on_gpu(1));
        // A change of this value makes every disk cache cold.
        assert_eq!(blake3::hash(all.as_flattened()).to_hex()[..16], *"9e991eca22686985");
    }
}
