//! The devices that compute an engine's steps: one, or the ranks that it leads.

use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::lane::debtor::{self, BlockMove, RemotePart};
use distkv_cluster::lane::iteration::Lanes;
use distkv_cluster::step_loop::{Ended, StepError};
use distkv_compute::device::nvtx::range;
use distkv_compute::device::{Device, DeviceError, SampleRequest, SampledToken};
use distkv_kv::groups::slices::of_tensor_ranks;
use distkv_kv::pool::KvPool;
use distkv_model::adapter::Adapter;
use distkv_model::transformer::Transformer;
use distkv_schedule::batch::Batch;

use super::command::GrantedLoan;
use super::turn::{TurnError, TurnHook};
use crate::attention::debtor::{Debtor, DebtorEnd};
use crate::parallel::{Ending, Leader, Wanted};
use crate::transfer::TransferService;

pub(super) struct Backend<D: Device> {
    pub device: D,
    pub model: Transformer<D>,
    /// The pool that `model` computes on.
    pub pool: Arc<KvPool>,
    pub debtor: Debtor,
    /// Set if the instance has other ranks.
    pub leader: Option<Leader<D>>,
}

/// Calls a method on the lanes of all ranks.
macro_rules! on_lanes {
    ($self:ident.$($call:tt)*) => {
        match &mut $self.leader {
            Some(leader) => leader.lanes(&mut $self.debtor).$($call)*,
            None => $self.debtor.$($call)*,
        }
    };
}

/// One device survives any error but its loss.
fn of_device(error: DeviceError) -> StepError {
    match error {
        DeviceError::Lost(_) => Ended(error.to_string()).into(),
        _ => StepError::Failed(error.to_string()),
    }
}

/// Ranks cannot be brought back into step after an error.
fn of_ranks(ending: Ending) -> StepError {
    Ended(ending.to_string()).into()
}

impl<D: Device> Backend<D> {
    pub fn stages(&self) -> usize {
        self.leader.as_ref().map_or(1, Leader::stages)
    }

    /// Starts opening the lanes for a loan. `borrowed` is true if another loan from that creditor is in use.
    pub fn open(&mut self, GrantedLoan { loan, addresses, same_host }: &GrantedLoan, borrowed: bool) {
        self.debtor.set_epoch(loan.creditor, loan.epoch);
        on_lanes!(self.open(loan.creditor, addresses, *same_host, borrowed));
    }

    /// Handles what has arrived on the lanes. Fails if a rank is lost.
    pub fn poll(&mut self) -> Result<(), Ended> {
        let ending = self.leader.as_ref().and_then(|leader| leader.watch().check().err());
        on_lanes!(self.poll());
        ending.map_or(Ok(()), |ending| Err(Ended(ending.to_string())))
    }

    pub fn load_adapter(&mut self, slot: usize, adapter: &Adapter) -> Result<(), DeviceError> {
        self.leader.iter().for_each(|leader| leader.load_adapter(slot, adapter));
        self.model.load_adapter(&mut self.device, slot, adapter)
    }

    /// Gives a step that is not a turn in a ring to the devices.
    pub fn forward(&mut self, batch: &Batch) -> Result<(), StepError> {
        let Self { device, model, pool, debtor, leader } = self;
        let _pass = range(if batch.is_decode() { c"decode" } else { c"prefill" });
        match (leader, &batch.halves) {
            (Some(leader), _) => leader.start((device, model, pool), debtor, &batch.input()).map_err(of_ranks),
            (None, None) => model.forward(device, pool, &batch.input(), debtor).map_err(of_device),
            (None, Some(halves)) => {
                let halves = halves.each_ref().map(|half| half.input(batch));
                model.forward_in_halves(device, pool, &batch.input(), &halves, debtor).map_err(of_device)
            }
        }
    }

    /// Computes a step that is a turn in a ring. Also returns how long the turn has waited for its predecessor.
    pub fn take_turn(
        &mut self,
        batch: &Batch,
        transfers: &TransferService,
        is_cancelled: &dyn Fn() -> bool,
    ) -> (Result<(), StepError>, Result<Duration, TurnError>) {
        let Self { device, model, pool, debtor, leader } = self;
        let _pass = range(c"prefill");
        let mut slices = model.config().slices(pool.shape());
        if let Some(leader) = leader {
            slices = of_tensor_ranks(&slices, leader.layout().tensor as u32, pool.shape().layers);
        }
        let mut hook = TurnHook::start(batch, (debtor, transfers), (pool, slices.into()), is_cancelled);
        let computed = match leader {
            Some(leader) => leader.start((device, model, pool), &mut hook, &batch.input()).map_err(of_ranks),
            None => model.forward(device, pool, &batch.input(), &mut hook).map_err(of_device),
        };
        let waited = hook.finish(device, computed.is_err());
        (computed, waited)
    }

    /// Starts sampling from the newest step's logits. Returns false if the host must read them instead.
    pub fn sample(&mut self, requests: &[SampleRequest<'_>]) -> Result<bool, StepError> {
        let Self { device, model, leader, .. } = self;
        match leader {
            None => model.sample(device, requests).map_err(of_device),
            Some(_) if requests.is_empty() => Ok(false),
            Some(leader) => leader.ask(device, model, Wanted::Tokens(requests)).map(|()| true).map_err(of_ranks),
        }
    }

    /// Announces that the host will read the newest step's logits.
    pub fn request_logits(&mut self, with_hidden: bool) -> Result<(), StepError> {
        let Self { device, model, leader: Some(leader), .. } = self else { return Ok(()) };
        leader.ask(device, model, Wanted::Logits(with_hidden)).map_err(of_ranks)
    }

    /// Waits for the `count` tokens of the oldest step in flight.
    pub fn read_tokens(&mut self, count: usize) -> Result<Vec<SampledToken>, StepError> {
        let Self { device, model, debtor, leader, .. } = self;
        let Some(leader) = leader else {
            let mut tokens = Vec::with_capacity(count);
            return device.read_sampled(&mut tokens).map(|()| tokens).map_err(of_device);
        };
        leader.finish(debtor).and_then(|()| leader.read_tokens(device, count, model.config().vocab)).map_err(of_ranks)
    }

    /// The experts of the step that has finished, whose `halves` have these numbers of rows. Empty if `halves` is.
    pub fn read_routing(&mut self, halves: &[usize]) -> Result<Vec<u16>, StepError> {
        if halves.is_empty() {
            return Ok(Vec::new());
        }
        self.model.routing(&mut self.device, halves.iter().copied()).map_err(of_device)
    }

    /// Waits for the `rows` rows of logits of the oldest step in flight, and for their hidden states if they were requested.
    pub fn read_logits(
        &mut self,
        rows: usize,
        logits: &mut [f32],
        hidden: Option<&mut Vec<f32>>,
    ) -> Result<(), StepError> {
        let Self { device, model, debtor, leader, .. } = self;
        if let Some(leader) = leader {
            leader.finish(debtor).map_err(of_ranks)?;
            return leader.read_logits((device, model), rows, logits, hidden).map_err(of_ranks);
        }
        if let Some(hidden) = hidden {
            hidden.resize(rows * model.config().hidden, 0.0);
            model.hidden(device, rows, hidden).map_err(of_device)?;
        }
        model.logits(device, rows, &mut logits[..rows * model.config().vocab]).map_err(of_device)
    }
}

impl<D: Device> Lanes for Backend<D> {
    type End = DebtorEnd;

    fn debtor(&mut self) -> &mut debtor::Debtor<DebtorEnd> {
        self.debtor.debtor()
    }

    fn execute_actions(&mut self) {
        self.debtor.execute_actions();
    }

    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, streaming: &[BlockMove]) {
        on_lanes!(self.begin_step(parts, streaming));
    }

    fn end_step(&mut self, streaming: &[BlockMove]) {
        on_lanes!(self.end_step(streaming));
    }

    fn write(&mut self, moves: &[BlockMove]) {
        on_lanes!(self.write(moves));
    }

    fn place(&mut self, moves: &[BlockMove]) {
        on_lanes!(self.place(moves));
    }

    fn placements(&mut self) -> u64 {
        on_lanes!(self.placements())
    }

    fn is_acknowledged(&mut self, placements: u64) -> bool {
        on_lanes!(self.is_acknowledged(placements))
    }
}
