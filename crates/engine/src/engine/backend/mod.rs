//! What computes an engine's steps: [one device](OneDevice), or the [ranks](Ranks) that the engine leads. Each makes the
//! engine's worker an [`Executor`](distkv_cluster::step_loop::Executor) of its own.

mod one_device;
mod ranks;

use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::lane::iteration::Lanes;
use distkv_cluster::step_loop::{Ended, StepError};
use distkv_compute::device::{Device, DeviceError};
use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;
use distkv_model::adapter::Adapter;
use distkv_model::transformer::Transformer;
use distkv_schedule::batch::Batch;

use super::command::GrantedLoan;
use super::turn::TurnError;
use crate::attention::debtor::{Debtor, DebtorEnd};
use crate::outputs::{OutputCounts, StepOutputs, Wanted};
use crate::parallel::reload::{Outcome, Reloader, Task};
use crate::transfer::TransferService;
use crate::updates;

pub use one_device::OneDevice;
pub use ranks::Ranks;

/// This process's device, with the model or its share of it.
pub struct Own<D: Device> {
    pub device: D,
    pub model: Transformer<D>,
    /// The pool that `model` computes on. With several ranks, the main tier also has the layers of the others.
    pub pool: Arc<KvPool>,
    pub debtor: Debtor,
}

/// What the engine and its scheduler must know of a backend.
#[derive(Clone, Copy, Debug)]
pub struct Properties {
    /// The local groups that steps must have.
    pub local_groups: LocalGroups,
    /// The most steps that may be in flight, besides one that runs ahead.
    pub stages: usize,
    /// The instance lends and borrows KV memory.
    pub is_pooled: bool,
    /// A decode step with remote keys is one CUDA graph, like a local one.
    pub captures_remote_steps: bool,
    /// Steps do not overlap, so each step's duration can be measured.
    pub times_steps: bool,
    /// Why a step cannot wait for blocks that are still being copied from the host tier, if it cannot.
    pub why_no_overlapped_loads: Option<&'static str>,
}

pub trait Backend: Lanes<End = DebtorEnd> + Send + 'static {
    type Device: Device;

    fn own(&self) -> &Own<Self::Device>;

    fn own_mut(&mut self) -> &mut Own<Self::Device>;

    fn properties(&self) -> Properties;

    /// Calls `drive`, which runs steps on `worker`, within the time limit that a step has. `backend` finds this in it.
    fn within_limit<W, T>(worker: &mut W, backend: fn(&W) -> &Self, drive: impl FnOnce(&mut W) -> T) -> T;

    /// Starts opening the lanes for a loan. `borrowed` is true if another loan from that creditor is in use.
    fn open(&mut self, loan: &GrantedLoan, borrowed: bool);

    /// Handles what has arrived on the lanes.
    fn poll(&mut self) -> Result<(), Ended>;

    fn load_adapter(&mut self, slot: usize, adapter: &Adapter) -> Result<(), DeviceError>;

    /// Executes a task of a weight update. No step may be in flight.
    fn reload(&mut self, reloader: &mut Reloader, task: Task) -> Result<updates::Result<Outcome>, Ended>;

    /// Gives a step that is not a turn in a ring to the devices.
    fn forward(&mut self, batch: &Batch) -> Result<(), StepError>;

    /// Computes a step that is a turn in a ring. Also returns how long the turn has waited for its predecessor.
    fn take_turn(
        &mut self,
        batch: &Batch,
        transfers: &TransferService,
        is_cancelled: &dyn Fn() -> bool,
    ) -> (Result<(), StepError>, Result<Duration, TurnError>);

    /// After a step that drafts, on a device that samples: see
    /// [`HeadKernels::choose_drafts`](distkv_compute::device::HeadKernels::choose_drafts).
    fn choose_drafts(&mut self, depth: usize) -> Result<(), StepError>;

    /// Waits for the tokens that were chosen in the steps that have drafted, which had these numbers of `rows`.
    fn read_drafts(&mut self, rows: &[usize]) -> Result<Vec<u32>, StepError>;

    /// Waits for the `rows` rows of logits of the newest step, which has drafted.
    fn read_draft_logits(&mut self, rows: usize, logits: &mut [f32]) -> Result<(), StepError>;

    /// Asks for the results of the newest step. With one stage, this may begin to fill `outputs`.
    fn request_outputs(&mut self, wanted: &Wanted<'_>, outputs: &mut StepOutputs) -> Result<(), StepError>;

    /// Waits until `outputs` has the results of the oldest step in flight.
    fn read_outputs(&mut self, counts: OutputCounts, outputs: &mut StepOutputs) -> Result<(), StepError>;
}

impl<D: Device> Own<D> {
    /// The experts of the step that has finished, whose `halves` have these numbers of rows. Empty if `halves` is.
    pub(super) fn read_routing(&mut self, halves: &[usize]) -> Result<Vec<u16>, StepError> {
        if halves.is_empty() {
            return Ok(Vec::new());
        }
        self.model.routing(&mut self.device, halves.iter().copied()).map_err(of_device)
    }
}

/// One device survives any error but its loss.
fn of_device(error: DeviceError) -> StepError {
    match error {
        DeviceError::Lost(_) => Ended(error.to_string()).into(),
        _ => StepError::Failed(error.to_string()),
    }
}

/// The name of a step's NVTX range.
fn pass_name(batch: &Batch) -> &'static std::ffi::CStr {
    if batch.is_decode() { c"decode" } else { c"prefill" }
}
