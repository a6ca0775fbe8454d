//! The NCCL communicators of a layout: one per stage for its collectives, and one per tensor rank for the hidden states.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::sync::Arc;

use distkv_compute::device::{DeviceError, Result};
use distkv_fabric::nccl::instance::{self, Elements, ID_BYTES, Operation, Team};

use super::NcclHandle;
use crate::share::Layout;

/// One rank's communicators.
pub(super) struct Teams {
    pub layout: Layout,
    pub index: usize,
    pub handle: NcclHandle,
    /// `None` without tensor parallelism.
    stage: Option<Arc<Team>>,
    /// `None` with one stage.
    pipeline: Option<Arc<Team>>,
}

/// The numbers of communicators for collectives, and for hidden states.
fn counts(Layout { tensor, pipeline }: Layout) -> [usize; 2] {
    [if tensor > 1 { pipeline } else { 0 }, if pipeline > 1 { tensor } else { 0 }]
}

impl Teams {
    /// NCCL's unique id of each communicator, and its version. A GPU's context must be current.
    pub fn unique_id(layout: Layout) -> Result<Vec<u8>> {
        let ids = (0..counts(layout).iter().sum()).map(|_| instance::unique_id().map_err(DeviceError::from));
        Ok([ids.collect::<Result<Vec<_>>>()?.as_flattened(), NcclHandle::version()?.as_bytes()].concat())
    }

    /// Blocks until the other ranks have joined. The GPU's context must be current.
    pub fn open(id: &[u8], layout: Layout, index: usize, handle: NcclHandle) -> Result<Self> {
        assert!(index < layout.ranks(), "the layout has this rank");
        let ([stages, pipelines], (ids, version)) = (counts(layout), id.as_chunks::<ID_BYTES>());
        if ids.len() != stages + pipelines {
            return Err(DeviceError::System(format!("an NCCL id of {} bytes is not for layout {layout}", id.len())));
        }
        let (own, first) = (NcclHandle::version()?, String::from_utf8_lossy(version));
        if own != first {
            let problem = format!("ranks with different versions of NCCL ({own} and {})", first.escape_debug());
            return Err(DeviceError::Unsupported(problem));
        }
        let open = |id: Option<&[u8; ID_BYTES]>, place| {
            id.map(|id| handle.0.open(*id, place)).transpose().map_err(DeviceError::from)
        };
        let (stage, tensor_rank) = (layout.stage(index), layout.tensor_rank(index));
        Ok(Self {
            layout,
            index,
            stage: open(ids[..stages].get(stage), (tensor_rank, layout.tensor))?,
            pipeline: open(ids[stages..].get(tensor_rank), (stage, layout.pipeline))?,
            handle,
        })
    }

    /// The receive from the previous stage, if there is one.
    pub fn receive(&self) -> Option<Operation> {
        self.layout.stage(self.index).checked_sub(1).map(Operation::Receive)
    }

    /// The send to the next stage, if there is one.
    pub fn send(&self) -> Option<Operation> {
        let next = self.layout.stage(self.index) + 1;
        (next < self.layout.pipeline).then_some(Operation::Send(next))
    }

    /// A failure is recorded in the handle.
    ///
    /// # Safety
    ///
    /// See [`instance::Communicators::enqueue`].
    pub unsafe fn enqueue(&self, operation: Operation, elements: Elements, stream: *mut c_void) {
        let team = match operation {
            Operation::Sum | Operation::Gather | Operation::Broadcast => &self.stage,
            Operation::Send(_) | Operation::Receive(_) => &self.pipeline,
        };
        // A collective of one rank changes nothing.
        if let Some(team) = team {
            // SAFETY: guaranteed by the caller.
            let _ = unsafe { self.handle.0.enqueue(team, (operation, elements), stream) };
        }
    }

    pub fn check(&self) -> Result<()> {
        self.handle.failure().map_or(Ok(()), |failure| Err(DeviceError::System(failure)))
    }
}
