//! A GPU as one of several ranks of an instance.
//!
//! The kernels that communicate wait for other GPUs. They run on the stream of the steps, so they never compete with a
//! persistent kernel for SMs, and no memory is freed while they may be waiting.

use std::ffi::c_void;
use std::sync::Arc;

use super::{CudaDevice, CudaOptions};
use crate::device::{DeviceError, Result};

/// The connections to an instance's other GPUs.
pub trait RankLinks: Send + Sync {
    /// Why the results of steps are no longer valid.
    fn failure(&self) -> Option<String>;

    /// Ends the kernels that wait for other GPUs. Does not block.
    fn close(&self);
}

impl CudaDevice {
    pub fn options(&self) -> &CudaOptions {
        &self.options
    }

    /// From now on, steps and downloads fail once `links` have. The device closes them when it is dropped.
    pub fn set_rank_links(&mut self, links: Arc<dyn RankLinks>) {
        self.rank_links = Some(links);
    }

    /// Calls `enqueue` with the `CUstream` of the steps, to add work that may wait for another GPU. Does nothing if the
    /// current step has failed.
    pub fn communicate(&mut self, enqueue: impl FnOnce(*mut c_void)) {
        self.try_launch(|d| {
            d.context.bind()?;
            d.stream.enqueue_blocking(|| enqueue(d.stream.raw().cast()));
            Ok(())
        });
    }

    pub(super) fn check_rank_links(&self) -> Result<()> {
        let failure = self.rank_links.as_ref().and_then(|links| links.failure());
        failure.map_or(Ok(()), |failure| Err(DeviceError::Lost(failure)))
    }
}
