//! The NCCL communicators of a layout: one per stage for its collectives, one per tensor rank for the hidden states,
//! and one per group of ranks that divide tokens, unless that is a whole stage.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::sync::Arc;

use distkv_compute::device::{DeviceError, Result};
use distkv_cuda::driver::Context;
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
    /// The ranks that divide the tokens. Without such ranks it is `stage`, which only checks use in this role.
    tokens: Option<Arc<Team>>,
}

/// The numbers of communicators for stages, for hidden states, and for groups of `token_ranks` ranks.
fn counts(layout @ Layout { tensor, pipeline }: Layout, token_ranks: usize) -> [usize; 3] {
    let groups = if (2..tensor).contains(&token_ranks) { layout.ranks() / token_ranks } else { 0 };
    [if tensor > 1 { pipeline } else { 0 }, if pipeline > 1 { tensor } else { 0 }, groups]
}

impl Teams {
    /// NCCL's unique id of each communicator, and its version. A GPU's context must be current.
    pub fn unique_id(layout: Layout, token_ranks: usize) -> Result<Vec<u8>> {
        let ids =
            (0..counts(layout, token_ranks).iter().sum()).map(|_| instance::unique_id().map_err(DeviceError::from));
        Ok([ids.collect::<Result<Vec<_>>>()?.as_flattened(), NcclHandle::version()?.as_bytes()].concat())
    }

    /// Blocks until the other ranks have joined. The GPU's context must be current.
    pub fn open(
        context: &Arc<Context>,
        id: &[u8],
        layout: Layout,
        token_ranks: usize,
        index: usize,
        handle: NcclHandle,
    ) -> Result<Self> {
        assert!(index < layout.ranks(), "the layout has this rank");
        let [stages, pipelines, groups] = counts(layout, token_ranks);
        let (ids, version) = id.as_chunks::<ID_BYTES>();
        if ids.len() != stages + pipelines + groups {
            return Err(DeviceError::System(format!("an NCCL id of {} bytes is not for layout {layout}", id.len())));
        }
        let own = NcclHandle::version()?;
        let first = String::from_utf8_lossy(version);
        if own != first {
            let problem = format!("ranks with different versions of NCCL ({own} and {})", first.escape_debug());
            return Err(DeviceError::Unsupported(problem));
        }
        let open = |id: Option<&[u8; ID_BYTES]>, rank, size| -> Result<_> {
            let Some(id) = id else { return Ok(None) };
            let streams = Arc::new(context.reserve_queues(instance::COMMUNICATOR_STREAMS)?);
            Ok(Some(handle.0.open(*id, rank, size, streams)?))
        };
        let stage_index = layout.stage(index);
        let tensor_rank = layout.tensor_rank(index);
        let stage = open(ids[..stages].get(stage_index), tensor_rank, layout.tensor)?;
        let pipeline = open(ids[stages..][..pipelines].get(tensor_rank), stage_index, layout.pipeline)?;
        let tokens = open(ids[stages + pipelines..].get(index / token_ranks), index % token_ranks, token_ranks)?;
        Ok(Self { layout, index, tokens: tokens.or_else(|| stage.clone()), stage, pipeline, handle })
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
            Operation::GatherFrom(_) | Operation::ScatterTo(_) => &self.tokens,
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
