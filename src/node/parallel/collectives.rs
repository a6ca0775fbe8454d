//! Connects the devices of an instance's ranks.

use std::time::Duration;

use crate::device::cpu::CpuDevice;
use crate::device::cuda::CudaDevice;
use crate::model::share::{Collectives, Nccl};
use crate::node::NodeError;
use crate::node::device::EngineDevice;
use crate::parallel::Group;

const NCCL_POLL_INTERVAL: Duration = Duration::from_millis(20);

type Own<D> = Option<Box<dyn Collectives<D> + Send>>;

pub(super) trait RankDevice: EngineDevice {
    /// The device's own collectives, for a residual stream of size `hidden`. All ranks call this together.
    fn collectives(&mut self, group: &Group, hidden: usize) -> Result<Own<Self>, NodeError>;
}

impl RankDevice for CpuDevice {
    fn collectives(&mut self, _: &Group, _: usize) -> Result<Own<Self>, NodeError> {
        Ok(None)
    }
}

impl RankDevice for CudaDevice {
    fn collectives(&mut self, group: &Group, hidden: usize) -> Result<Own<Self>, NodeError> {
        let (layout, watch) = (group.layout, group.watch().clone());
        let id: Vec<u8> = group.agree((), |_| Nccl::unique_id(self, layout).map_err(|error| error.to_string()))?;
        let nccl = Nccl::connect(self, &id, layout, group.index, hidden, &|| watch.ending().is_some())?;
        let handle = nccl.handle();
        // NCCL's kernels wait for a lost rank until they are aborted.
        std::thread::Builder::new().name("nccl".into()).spawn(move || {
            loop {
                match watch.ending().cloned().or_else(|| handle.failure().map(|failure| watch.fail(failure))) {
                    Some(ending) => return handle.abort(&ending.to_string()),
                    None => std::thread::sleep(NCCL_POLL_INTERVAL),
                }
            }
        })?;
        Ok(Some(Box::new(nccl)))
    }
}
