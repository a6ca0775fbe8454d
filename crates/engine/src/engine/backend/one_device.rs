//! The backend of an instance that is one device.

use std::time::Duration;

use distkv_cluster::lane::debtor::{self, BlockMove, RemotePart};
use distkv_cluster::lane::iteration::Lanes;
use distkv_cluster::step_loop::{Ended, StepError};
use distkv_compute::device::nvtx::range;
use distkv_compute::device::{Device, DeviceError};
use distkv_model::adapter::Adapter;
use distkv_schedule::batch::Batch;

use super::{Backend, Own, Properties, of_device, pass_name};
use crate::attention::debtor::DebtorEnd;
use crate::engine::command::GrantedLoan;
use crate::engine::turn::{TurnError, TurnHook};
use crate::outputs::{OutputCounts, StepOutputs, Wanted};
use crate::parallel::reload::{Outcome, Reloader, Task};
use crate::transfer::TransferService;
use crate::updates;

pub struct OneDevice<D: Device>(pub Own<D>);

impl<D: Device + 'static> Backend for OneDevice<D> {
    type Device = D;

    fn own(&self) -> &Own<D> {
        &self.0
    }

    fn own_mut(&mut self) -> &mut Own<D> {
        &mut self.0
    }

    fn properties(&self) -> Properties {
        Properties {
            local_groups: self.0.model.groups().local(self.0.pool.shape()),
            stages: 1,
            is_pooled: true,
            captures_remote_steps: true,
            times_steps: true,
            why_no_overlapped_loads: None,
        }
    }

    /// Nothing waits for this device, so its steps have no limit.
    fn within_limit<W, T>(worker: &mut W, _: fn(&W) -> &Self, drive: impl FnOnce(&mut W) -> T) -> T {
        drive(worker)
    }

    fn open(&mut self, GrantedLoan { loan, addresses, same_host }: &GrantedLoan, borrowed: bool) {
        self.0.debtor.set_epoch(loan.creditor, loan.epoch);
        self.0.debtor.open(loan.creditor, addresses, *same_host, borrowed);
    }

    fn poll(&mut self) -> Result<(), Ended> {
        self.0.debtor.poll();
        Ok(())
    }

    fn load_adapter(&mut self, slot: usize, adapter: &Adapter) -> Result<(), DeviceError> {
        self.0.model.load_adapter(&mut self.0.device, slot, adapter)
    }

    fn reload(&mut self, reloader: &mut Reloader, task: Task) -> Result<updates::Result<Outcome>, Ended> {
        let Own { device, model, .. } = &mut self.0;
        reloader.execute(task, device, model, None).map_err(|ending| Ended(ending.to_string()))
    }

    fn forward(&mut self, batch: &Batch) -> Result<(), StepError> {
        let Own { device, model, pool, debtor } = &mut self.0;
        let _pass = range(pass_name(batch));
        let Some(halves) = &batch.halves else {
            return model.forward(device, pool, &batch.input(), debtor).map_err(of_device);
        };
        let halves = halves.each_ref().map(|half| half.input(batch));
        model.forward_in_halves(device, pool, &batch.input(), &halves, debtor).map_err(of_device)
    }

    fn take_turn(
        &mut self,
        batch: &Batch,
        transfers: &TransferService,
        is_cancelled: &dyn Fn() -> bool,
    ) -> (Result<(), StepError>, Result<Duration, TurnError>) {
        let Own { device, model, pool, debtor } = &mut self.0;
        let _pass = range(c"prefill");
        let slices = model.config().slices(pool.shape());
        let mut hook = TurnHook::start(batch, debtor, transfers, pool, slices.into(), is_cancelled);
        let computed = model.forward(device, pool, &batch.input(), &mut hook).map_err(of_device);
        let waited = hook.finish(device, computed.is_err());
        (computed, waited)
    }

    fn choose_drafts(&mut self, depth: usize) -> Result<(), StepError> {
        self.0.model.choose_drafts(&mut self.0.device, depth).map_err(of_device)
    }

    fn read_drafts(&mut self, rows: &[usize]) -> Result<Vec<u32>, StepError> {
        self.0.device.read_drafts(rows).map_err(of_device)
    }

    fn read_draft_logits(&mut self, rows: usize, logits: &mut [f32]) -> Result<(), StepError> {
        self.0.model.logits(&mut self.0.device, rows, logits).map_err(of_device)
    }

    fn request_outputs(&mut self, wanted: &Wanted<'_>, outputs: &mut StepOutputs) -> Result<(), StepError> {
        let Own { device, model, pool, .. } = &mut self.0;
        outputs.start((device, model, pool), None, wanted).map_err(of_device)
    }

    fn read_outputs(&mut self, _: OutputCounts, outputs: &mut StepOutputs) -> Result<(), StepError> {
        outputs.finish(&mut self.0.device).map_err(of_device)
    }
}

impl<D: Device> Lanes for OneDevice<D> {
    type End = DebtorEnd;

    fn debtor(&mut self) -> &mut debtor::Debtor<DebtorEnd> {
        self.0.debtor.debtor()
    }

    fn execute_actions(&mut self) {
        self.0.debtor.execute_actions();
    }

    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, streaming: &[BlockMove]) {
        self.0.debtor.begin_step(parts, streaming);
    }

    fn end_step(&mut self, streaming: &[BlockMove]) {
        self.0.debtor.end_step(streaming);
    }

    fn write(&mut self, moves: &[BlockMove]) {
        self.0.debtor.write(moves);
    }

    fn place(&mut self, moves: &[BlockMove]) {
        self.0.debtor.place(moves);
    }

    fn placements(&mut self) -> u64 {
        self.0.debtor.placements()
    }

    fn is_acknowledged(&mut self, placements: u64) -> bool {
        self.0.debtor.is_acknowledged(placements)
    }
}
