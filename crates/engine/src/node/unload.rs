//! Ends an instance whose node stays in the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_cluster::residency::LoanWait;
use distkv_cuda::driver;
use distkv_kv::pool::KvPool;

use super::{Instance, NodeControl, StartError};

/// How long a handle to an unloaded instance may outlive it.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// The host tier that an instance leaves to the next instance of its model.
#[derive(Clone)]
pub struct Retained {
    pub(super) pool: Arc<KvPool>,
    /// The latest clearing of the cache that it has seen.
    pub(super) cleared_at: u64,
}

impl std::fmt::Debug for Retained {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a host tier of {} rBlocks", self.pool.blocks())
    }
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the GPU's memory is still in use {} s after its model was unloaded", RELEASE_TIMEOUT.as_secs())]
pub struct NotReleased;

impl Retained {
    /// False if the cluster's cache has been cleared since.
    pub fn is_valid_at(&self, node: &NodeControl) -> bool {
        self.cleared_at == node.view().cleared_at()
    }
}

impl Instance {
    /// Like [`shut_down`](Self::shut_down), but the node stays, and keeps the cache in the host tier.
    pub fn unload(self, deadline: Instant) -> Result<Option<Retained>, StartError> {
        let host_pool = self.host_pool.clone();
        let cleared_at = self.view().cleared_at();
        if host_pool.is_some() && self.lost().reason().is_none() {
            self.cache.service.flush(deadline);
        }
        self.hand_over(LoanWait::for_unload, deadline);
        let on_gpu = self.pool.as_ref().filter(|pool| pool.on_accelerator().is_some()).map(Arc::downgrade);
        self.end(NodeControl::vacate)?;
        // The next load needs the pool's memory, also where other models keep the GPU open.
        await_while(|| on_gpu.as_ref().is_some_and(|pool| pool.strong_count() > 0))?;
        // A loan that has outlasted the deadline would hold its blocks forever.
        let host_pool = host_pool.filter(|pool| pool.obtainable() == pool.blocks() as usize);
        Ok(host_pool.map(|pool| Retained { pool, cleared_at }))
    }

    /// Stops an instance that has not taken any request. The node stays, and has to be [vacated](NodeControl::vacate) or to leave.
    pub fn abandon(self) {
        self.end(|_| {});
    }
}

/// Checks that an unloaded instance has left nothing on its GPU, and forgets what was reported about its model.
pub fn await_release() -> Result<(), NotReleased> {
    await_while(driver::is_in_use)?;
    crate::unused::clear();
    Ok(())
}

fn await_while(is_in_use: impl Fn() -> bool) -> Result<(), NotReleased> {
    let started = Instant::now();
    while is_in_use() {
        if started.elapsed() > RELEASE_TIMEOUT {
            return Err(NotReleased);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
