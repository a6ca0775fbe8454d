//! The memory regions registered with one RDMA port, one per region of the transport.
//!
//! A port that is opened late must register all existing regions. Pinning a large pool takes seconds, so a background
//! thread does it while the transport keeps running on its other ports.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::device::{self, Mr, MrAccess, Pd};
use super::job::VerbsJob;
use crate::regions::Bytes;
use crate::{RegionId, Result, Waker};

/// Regions that still have to be registered.
type Pending = BTreeMap<RegionId, (Bytes, MrAccess)>;
/// The memory regions that the background thread registered.
type Registered = Vec<(RegionId, Mr)>;

/// Memory regions indexed by [`RegionId`].
pub struct Registrations {
    pd: Arc<Pd>,
    mrs: Vec<Option<Arc<Mr>>>,
    pending: Pending,
    /// The background thread, which registers the regions that were pending when it started.
    thread: Option<VerbsJob<Registered>>,
}

impl Registrations {
    pub fn new(pd: &Arc<Pd>) -> Self {
        Self { pd: Arc::clone(pd), mrs: Vec::new(), pending: Pending::new(), thread: None }
    }

    #[inline]
    pub fn get(&self, region: RegionId) -> Option<&Arc<Mr>> {
        self.mrs.get(region.0 as usize)?.as_ref()
    }

    /// Registers a region, or defers it if the background thread is running.
    pub fn add(&mut self, region: RegionId, bytes: Bytes, access: MrAccess) -> Result<()> {
        if self.thread.is_some() {
            self.pending.insert(region, (bytes, access));
            return Ok(());
        }
        self.put(region, register(&self.pd, &bytes, access)?);
        Ok(())
    }

    pub fn remove(&mut self, region: RegionId) {
        self.pending.remove(&region);
        if let Some(mrs) = self.mrs.get_mut(region.0 as usize) {
            *mrs = None;
        }
    }

    /// Returns true if no background memory registration is running.
    pub fn are_complete(&self) -> bool {
        self.thread.as_ref().is_none_or(VerbsJob::is_done)
    }

    /// Starts registering the existing regions on a background thread, which fires `waker` when it is done.
    pub fn catch_up(&mut self, regions: impl Iterator<Item = (RegionId, Bytes, MrAccess)>, waker: Waker) -> Result<()> {
        self.pending = regions.map(|(region, bytes, access)| (region, (bytes, access))).collect();
        let pd = Arc::clone(&self.pd);
        let pending = self.pending.clone();
        let register_all = move || {
            let each = |(region, (bytes, access))| Ok((region, register(&pd, &bytes, access)?));
            pending.into_iter().map(each).collect()
        };
        self.thread = Some(VerbsJob::start("rdma-register", waker, register_all)?);
        Ok(())
    }

    /// Collects the background thread's results if it has finished. Returns true if all regions are registered.
    pub fn try_finish(&mut self) -> Result<bool> {
        let Some(mrs) = self.thread.as_ref().and_then(VerbsJob::take) else { return Ok(self.thread.is_none()) };
        self.thread = None;
        for (region, registered) in mrs? {
            // Skip regions that were deregistered in the meantime.
            if self.pending.remove(&region).is_some() {
                self.put(region, registered);
            }
        }
        // Register the regions that were added in the meantime.
        for (region, (bytes, access)) in std::mem::take(&mut self.pending) {
            self.put(region, register(&self.pd, &bytes, access)?);
        }
        Ok(true)
    }

    fn put(&mut self, region: RegionId, registered: Mr) {
        let at = region.0 as usize;
        self.mrs.resize_with(self.mrs.len().max(at + 1), || None);
        self.mrs[at] = Some(Arc::new(registered));
    }
}

fn register(pd: &Arc<Pd>, bytes: &Bytes, access: MrAccess) -> Result<Mr> {
    match bytes {
        Bytes::Host(memory) => Mr::register(pd, memory, access),
        Bytes::Gpu(memory) => device::register_gpu_direct(pd, memory, access),
    }
}
