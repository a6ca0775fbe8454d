//! The backend of an instance with several ranks. It runs on their leader.

use std::time::Duration;

use distkv_cluster::lane::debtor::{self, BlockMove, RemotePart};
use distkv_cluster::lane::iteration::Lanes;
use distkv_cluster::step_loop::{Ended, StepError};
use distkv_compute::device::nvtx::range;
use distkv_compute::device::{Device, DeviceError};
use distkv_kv::groups::slices::of_tensor_ranks;
use distkv_model::adapter::Adapter;
use distkv_schedule::batch::Batch;

use super::{Backend, Own, Properties, pass_name};
use crate::attention::debtor::DebtorEnd;
use crate::engine::command::GrantedLoan;
use crate::engine::turn::{TurnError, TurnHook};
use crate::outputs::{OutputCounts, StepOutputs, Wanted};
use crate::parallel::reload::{Outcome, Reloader, Task};
use crate::parallel::{Ending, Leader, RankLanes};
use crate::transfer::TransferService;
use crate::updates;

pub struct Ranks<D: Device> {
    /// Has the first share.
    pub own: Own<D>,
    pub leader: Leader<D>,
}

/// Ranks cannot be brought back into step after an error.
fn ended(ending: Ending) -> Ended {
    Ended(ending.to_string())
}

impl<D: Device> Ranks<D> {
    fn lanes(&mut self) -> RankLanes<'_, D> {
        self.leader.lanes(&mut self.own.debtor)
    }
}

impl<D: Device + 'static> Backend for Ranks<D> {
    type Device = D;

    fn own(&self) -> &Own<D> {
        &self.own
    }

    fn own_mut(&mut self) -> &mut Own<D> {
        &mut self.own
    }

    fn properties(&self) -> Properties {
        Properties {
            local_groups: self.leader.local_groups,
            stages: self.leader.stages(),
            is_pooled: self.leader.is_pooled,
            captures_remote_steps: false,
            times_steps: false,
            why_no_overlapped_loads: Some("there are several ranks"),
        }
    }

    fn within_limit<W, T>(worker: &mut W, backend: fn(&W) -> &Self, drive: impl FnOnce(&mut W) -> T) -> T {
        let leader = &backend(worker).leader;
        let watch = leader.watch().clone();
        let limit = leader.step_timeout;
        watch.within(limit, "a step", || drive(worker))
    }

    fn open(&mut self, GrantedLoan { loan, addresses, same_host }: &GrantedLoan, borrowed: bool) {
        self.own.debtor.set_epoch(loan.creditor, loan.epoch);
        self.lanes().open(loan.creditor, addresses, *same_host, borrowed);
    }

    /// Fails if a rank is lost.
    fn poll(&mut self) -> Result<(), Ended> {
        let is_whole = self.leader.watch().check();
        self.lanes().poll();
        is_whole.map_err(ended)
    }

    fn load_adapter(&mut self, slot: usize, adapter: &Adapter) -> Result<(), DeviceError> {
        self.leader.load_adapter(slot, adapter);
        self.own.model.load_adapter(&mut self.own.device, slot, adapter)
    }

    fn reload(&mut self, reloader: &mut Reloader, task: Task) -> Result<updates::Result<Outcome>, Ended> {
        let Self { own: Own { device, model, .. }, leader } = self;
        leader.reload(&task);
        reloader.execute(task, device, model, Some(&leader.rank.group)).map_err(ended)
    }

    fn forward(&mut self, batch: &Batch) -> Result<(), StepError> {
        let Own { device, model, pool, debtor } = &mut self.own;
        let _pass = range(pass_name(batch));
        Ok(self.leader.start(device, model, pool, debtor, &batch.input()).map_err(ended)?)
    }

    fn take_turn(
        &mut self,
        batch: &Batch,
        transfers: &TransferService,
        is_cancelled: &dyn Fn() -> bool,
    ) -> (Result<(), StepError>, Result<Duration, TurnError>) {
        let Self { own: Own { device, model, pool, debtor }, leader } = self;
        let _pass = range(c"prefill");
        let slices = model.config().slices(pool.shape());
        let slices = of_tensor_ranks(&slices, leader.layout().tensor as u32, pool.shape().layers);
        let mut hook = TurnHook::start(batch, debtor, transfers, pool, slices.into(), is_cancelled);
        let computed = leader.start(device, model, pool, &mut hook, &batch.input());
        let waited = hook.finish(device, computed.is_err());
        (computed.map_err(|ending| ended(ending).into()), waited)
    }

    fn choose_drafts(&mut self, depth: usize) -> Result<(), StepError> {
        Ok(self.leader.choose_drafts(&mut self.own.device, &mut self.own.model, depth).map_err(ended)?)
    }

    fn read_drafts(&mut self, rows: &[usize]) -> Result<Vec<u32>, StepError> {
        Ok(self.leader.read_drafts(&mut self.own.device, rows).map_err(ended)?)
    }

    fn read_draft_logits(&mut self, rows: usize, logits: &mut [f32]) -> Result<(), StepError> {
        let Self { own: Own { device, model, .. }, leader } = self;
        Ok(leader.read_draft_logits(device, model, rows, logits).map_err(ended)?)
    }

    fn request_outputs(&mut self, wanted: &Wanted<'_>, _: &mut StepOutputs) -> Result<(), StepError> {
        let Self { own: Own { device, model, pool, .. }, leader } = self;
        Ok(leader.ask((device, model, pool), wanted).map_err(ended)?)
    }

    fn read_outputs(&mut self, counts: OutputCounts, outputs: &mut StepOutputs) -> Result<(), StepError> {
        let Self { own: Own { device, model, debtor, .. }, leader } = self;
        leader.finish(debtor).map_err(ended)?;
        Ok(leader.read_outputs(device, model, counts, outputs).map_err(ended)?)
    }
}

impl<D: Device> Lanes for Ranks<D> {
    type End = DebtorEnd;

    fn debtor(&mut self) -> &mut debtor::Debtor<DebtorEnd> {
        self.own.debtor.debtor()
    }

    fn execute_actions(&mut self) {
        self.own.debtor.execute_actions();
    }

    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, streaming: &[BlockMove]) {
        self.lanes().begin_step(parts, streaming);
    }

    fn end_step(&mut self, streaming: &[BlockMove]) {
        self.lanes().end_step(streaming);
    }

    fn write(&mut self, moves: &[BlockMove]) {
        self.lanes().write(moves);
    }

    fn place(&mut self, moves: &[BlockMove]) {
        self.lanes().place(moves);
    }

    fn placements(&mut self) -> u64 {
        self.lanes().placements()
    }

    fn is_acknowledged(&mut self, placements: u64) -> bool {
        self.lanes().is_acknowledged(placements)
    }
}
