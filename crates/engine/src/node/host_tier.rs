//! Creates the host tier of a GPU node: a second KV pool, in pinned host memory.

use std::sync::Arc;

use distkv_cluster::control::rmanager::{PoolSource, RManager};
use distkv_compute::device::DeviceError;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvShape};

use super::assembly::HostTierParts;
use super::device::{EngineDevice, blocks, cpu_holder};
use super::memory_plan::MAX_DEFAULT_TIER_POOLS;
use super::start::spin;
use super::transports::Transports;
use super::{ModelParts, NodeConfig, StartError, Tuning};

/// Allocates and pins the tier for rBlocks of `shape` next to this rank's `main` pool, with an attention kernel for each
/// of its `listeners`. The device of the `engine` may attend to it too, unless that has several ranks.
pub(super) fn create<D: EngineDevice>(
    config: &NodeConfig,
    model: &ModelParts,
    main: &KvPool,
    shape: KvShape,
    engine: Option<InstanceId>,
    listeners: Option<Transports>,
) -> Result<Option<HostTierParts>, StartError> {
    if model.memory.host_kv_bytes == 0 {
        return Ok(None);
    }
    let allocate = |bytes| match config.retained.as_ref().map(|it| &it.pool).filter(|pool| *pool.shape() == shape) {
        Some(pool) => {
            pool.cache().mark_segments_changed();
            Ok(pool.clone())
        }
        None => Ok::<_, StartError>(Arc::new(KvPool::new(shape, blocks(&shape, bytes)?)?)),
    };
    // An unpinned tier still works, with slower copies.
    let pin =
        |host: &KvPool| main.on_accelerator().map_or(Ok(()), |gpu| gpu.pin(host.memory())).map_err(DeviceError::from);
    let pool = if config.host_tier.is_optional {
        let bytes =
            model.memory.host_kv_bytes.min(MAX_DEFAULT_TIER_POOLS * main.blocks() as usize * shape.block_bytes());
        let pinned = allocate(bytes).and_then(|pool| Ok(pin(&pool).map(|()| pool)?));
        let warn =
            |error: &StartError| tracing::warn!(%error, "this node has no host tier; --host-kv-memory sets its size");
        let Ok(pool) = pinned.inspect_err(warn) else { return Ok(None) };
        pool
    } else {
        let pool = allocate(model.memory.host_kv_bytes)?;
        if let Err(error) = pin(&pool) {
            tracing::warn!(%error, "cannot pin the host tier; copies to it will be slow");
        }
        pool
    };
    let rmanager = RManager::new(PoolSource::Pool(pool.clone()), config.host_tier.lend, config.tuning.lease);
    let spin = spin::<D>(config);
    let listeners = listeners.unwrap_or_default();
    let tuning = Tuning { spin, ..config.tuning };
    let config = NodeConfig { creditor_threads: config.host_tier.threads, tuning, ..config.clone() };
    let holder = |_| engine.map_or_else(|| cpu_holder(&config), |engine| D::host_holder(&config, model, engine));
    let holders = listeners.iter().map(holder).collect::<Result<_, _>>()?;
    Ok(Some(HostTierParts { pool, rmanager, listeners, holders, spin }))
}
