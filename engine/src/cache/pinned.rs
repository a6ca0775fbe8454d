//! Host memory that is pinned for a GPU before the node serves. Pinning stalls the launches of all threads, and may
//! wait for a stream that in turn waits for a peer.

use std::sync::{Arc, Mutex};

use distkv_fabric::Memory;

use super::lock;
use crate::device::DeviceError;
use crate::kv::copy::BlockCopier;
use crate::kv::pool::KvPool;

/// Pins the `host` tier for as long as `main`, this rank's own pool, exists. After an error nothing is pinned, and the
/// tier still works, with slower copies. Does nothing for a main pool in host memory.
pub fn pin_host_tier(main: &KvPool, host: &KvPool) -> Result<(), DeviceError> {
    let Some(device) = main.on_accelerator() else { return Ok(()) };
    device.reach(host.memory()).map_err(|error| {
        DeviceError::OutOfMemory(error.strip_prefix("out of memory: ").map_or(error.clone(), str::to_owned))
    })
}

/// Pinned memory for staging buffers. Each piece is handed out once, because a peer may still write to an abandoned
/// buffer.
#[derive(Default)]
pub(super) struct PinnedBuffers {
    /// Sorted by size.
    unused: Mutex<Vec<Arc<Memory>>>,
    /// Keeps all of them pinned.
    _keeper: Mutex<Option<Box<dyn BlockCopier>>>,
}

impl PinnedBuffers {
    /// Pins buffers of these `sizes` for the device of `pool`.
    pub fn new(pool: &KvPool, sizes: impl Iterator<Item = usize>) -> Result<Self, String> {
        let mut keeper = pool.copier()?;
        let pin = |bytes| {
            let memory = Memory::new(bytes).map_err(|error| error.to_string())?;
            keeper.register(&memory).map(|()| memory)
        };
        let mut unused = sizes.map(pin).collect::<Result<Vec<_>, _>>()?;
        unused.sort_by_key(|memory| memory.len());
        Ok(Self { unused: Mutex::new(unused), _keeper: Mutex::new(Some(keeper)) })
    }

    /// Takes the smallest buffer of at least `bytes`.
    pub fn take(&self, bytes: usize) -> Option<Arc<Memory>> {
        let mut unused = lock(&self.unused);
        let at = unused.iter().position(|memory| memory.len() >= bytes)?;
        Some(unused.remove(at))
    }
}
