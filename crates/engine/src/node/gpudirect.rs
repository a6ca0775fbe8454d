//! `--require-gpudirect` on a GPU node.

use distkv_compute::device::inbox::InboxAllocator;
use distkv_fabric::{Access, Error};
use distkv_kv::pool::KvPool;

use super::start::StartError;
use super::transports::Transports;

/// Size of the buffer that stands for a lane's.
const LANE_BYTES: usize = 2 << 20;

/// Registers GPU memory as lanes will: the whole pool as a source, and a buffer that peers write to. An adapter that
/// supports GPUDirect RDMA may still reject either, for example if the GPU's BAR is too small.
pub(super) fn verify(
    transports: &mut Transports,
    pool: &KvPool,
    buffers: &dyn InboxAllocator,
) -> Result<(), StartError> {
    let unavailable = |reason: &str| Error::Unavailable { transport: "verbs", reason: reason.into() };
    let mut register = || {
        let verbs = transports.iter_mut().find(|transport| transport.name() == "verbs");
        let verbs = verbs.ok_or_else(|| unavailable("no other transport has GPUDirect RDMA"))?;
        let pool = pool.on_accelerator().and_then(|memory| memory.for_nic());
        let pool = pool.ok_or_else(|| unavailable("the GPU driver cannot export the KV pool"))?;
        let buffer = buffers.allocate_gpudirect(LANE_BYTES).map_err(|error| unavailable(&error.to_string()))?;
        [(pool, Access::LocalOnly), (buffer, Access::RemoteWrite)].into_iter().try_for_each(|(memory, access)| {
            let region = verbs.register_gpu(&memory, access)?;
            verbs.deregister(region)
        })
    };
    register().map_err(StartError::GpuDirect)
}
