//! Connects the devices of an instance's ranks.

use std::time::Duration;

use distkv_compute::device::cpu::CpuDevice;
use distkv_cuda::CudaDevice;
use distkv_fabric::nccl::instance::exit_now;
use distkv_model::share::{Collectives, Nccl, NcclHandle, Share};

use crate::node::StartError;
use crate::node::device::EngineDevice;
use crate::parallel::{Ending, Group, Watch, graph_peers};

const NCCL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a rank has to exit by itself after its instance has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(8);

type Own<D> = Option<Box<dyn Collectives<D> + Send>>;

pub(super) trait RankDevice: EngineDevice {
    /// The device's own collectives, for the steps of `share`. All ranks call this together.
    /// Connecting for longer than `limit` ends the instance.
    fn collectives(&mut self, group: &Group, share: &Share, limit: Option<Duration>) -> Result<Own<Self>, StartError>;
}

impl RankDevice for CpuDevice {
    fn collectives(&mut self, _: &Group, _: &Share, _: Option<Duration>) -> Result<Own<Self>, StartError> {
        Ok(None)
    }
}

impl RankDevice for CudaDevice {
    fn collectives(&mut self, group: &Group, share: &Share, limit: Option<Duration>) -> Result<Own<Self>, StartError> {
        let layout = (group.layout, share.token_part().count as usize);
        let handle = NcclHandle::default();
        if group.members.iter().any(|member| member.host_id != group.members[0].host_id) {
            group.watch().allow_for_unseen_interruptions();
        }
        let watched = (group.watch().clone(), handle.clone());
        std::thread::Builder::new().name("nccl".into()).spawn(move || watchdog(&watched.0, &watched.1))?;
        let id: Vec<u8> = group.agree((), |_| Ok(Nccl::unique_id(self, layout)?))?;
        let connect = || Nccl::connect(self, &id, layout, group.index, share.config.hidden, handle);
        let mut nccl = group.watch().within(limit, "connecting NCCL", connect)?;
        nccl.graph_peers = graph_peers(group);
        Ok(Some(Box::new(nccl)))
    }
}

/// NCCL's kernels wait for a lost rank until they are aborted, and its calls until the process ends.
fn watchdog(watch: &Watch, nccl: &NcclHandle) {
    let ending = loop {
        match watch.ending().cloned().or_else(|| nccl.failure().map(|failure| watch.fail(failure))) {
            Some(ending) => break ending,
            None => std::thread::sleep(NCCL_POLL_INTERVAL),
        }
    };
    nccl.abort(&ending.to_string());
    if let Ending::Failed(reason) = ending {
        std::thread::sleep(EXIT_TIMEOUT);
        tracing::error!(reason, "exiting without waiting for the GPU");
        exit_now();
    }
}
