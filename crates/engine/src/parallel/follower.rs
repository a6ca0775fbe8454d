//! The loop of a rank other than the leader.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::lane::debtor::LaneState;
use distkv_cluster::lane::iteration::Lanes;
use distkv_compute::device::Device;
use distkv_fabric::Address;
use distkv_kv::pool::KvPool;
use distkv_model::adapter::Targets;
use distkv_model::share::Share;
use distkv_model::transformer::Transformer;

use super::group::LEADER;
use super::links::Queue;
use super::loans::LeaseCopy;
use super::order::{self, Order, OutputOrder};
use super::page_tables::PageTables;
use super::placements::Placements;
use super::rank::Rank;
use super::reload::Reloader;
use super::sampling::encode_tokens;
use super::step::{Limits, Step};
use super::watch::Ending;
use crate::attention::debtor::Debtor;
use crate::outputs::StepOutputs;

const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const BUSY_POLL_INTERVAL: Duration = Duration::from_micros(200);

pub struct Follower<'a, D: Device> {
    pub rank: Rank<D>,
    pub device: D,
    pub model: Transformer<D>,
    pub share: Share,
    pub pool: &'a KvPool,
    pub debtor: Debtor,
    pub leases: LeaseCopy,
    pub limits: Limits,
    /// Set if the instance takes adapters.
    pub targets: Option<Arc<Targets>>,
    pub reloader: Option<Reloader>,
}

impl<D: Device> Follower<'_, D> {
    /// Executes the leader's orders until the instance ends.
    pub fn run(mut self) -> Result<Infallible, Ending> {
        let mut outputs = StepOutputs::default();
        let mut placements = Placements::default();
        let mut reported = 0;
        let mut page_tables = PageTables::new(self.rank.group.layout.pipeline, self.share.model().has_head());
        loop {
            let interval = if placements.is_pending() { BUSY_POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
            let message = self.rank.group.links.receive_within(LEADER, interval)?;
            self.debtor.poll();
            let acknowledged = placements.acknowledged(&mut self.debtor);
            for _ in std::mem::replace(&mut reported, acknowledged)..acknowledged {
                self.rank.group.links.send(LEADER, Queue::Acknowledgments, Vec::new());
            }
            if let Some(message) = message {
                let order = Order::decode(&message, &self.limits).map_err(|e| self.rank.group.malformed(LEADER, e))?;
                let _watched = crate::watchdog::watching("a step");
                self.execute(order, &mut placements, &mut page_tables, &mut outputs)?;
            }
        }
    }

    fn execute(
        &mut self,
        order: Order,
        placements: &mut Placements,
        page_tables: &mut PageTables,
        outputs: &mut StepOutputs,
    ) -> Result<(), Ending> {
        let Self { rank, device, model, pool, debtor, leases, .. } = self;
        match order {
            Order::Open(creditor, addresses) => {
                leases.refresh()?;
                debtor.open(creditor, &addresses.into_iter().map(Address).collect::<Vec<_>>(), false, true);
                while debtor.debtor().state(creditor) == LaneState::Opening {
                    std::thread::sleep(BUSY_POLL_INTERVAL);
                    debtor.poll();
                }
                self.report();
            }
            Order::Close(creditor) => {
                debtor.debtor().close(creditor);
                debtor.execute_actions();
            }
            Order::Write(moves) => {
                debtor.write(&moves);
                self.report();
            }
            Order::Place(moves) => placements.place(debtor, &moves),
            Order::Step { step, parts, streaming } => {
                let step = Step::unpack(step, &self.limits, page_tables);
                let step = step.and_then(|step| order::check_parts(&parts, step.input().tokens.len()).map(|()| step));
                let step = step.map_err(|error| rank.group.malformed(LEADER, error))?;
                if device.needs_drain() {
                    // Steps that run ahead would never leave the device idle.
                    model.logits(device, 0, &mut []).map_err(|error| rank.group.watch().fail(error))?;
                }
                let is_remote = !parts.is_empty();
                debtor.begin_step(parts.into_iter(), &streaming);
                rank.forward(device, model, pool, &step.input(), debtor, is_remote)?;
                debtor.end_step(&streaming);
                self.report();
            }
            Order::Adapter(slot, bytes) => {
                let adapter = self.targets.as_ref().ok_or("adapters are off".into()).and_then(|it| it.decode(&bytes));
                let adapter = adapter.map_err(|problem| rank.group.malformed(LEADER, problem))?;
                model.load_adapter(device, slot, &adapter).map_err(|error| rank.group.watch().fail(error))?;
            }
            Order::Reload(task) => {
                let reloader =
                    self.reloader.as_mut().ok_or_else(|| rank.group.malformed(LEADER, "weights are fixed"))?;
                // The leader has the same outcome, and reports it.
                drop(reloader.execute(task, device, model, Some(&rank.group))?);
            }
            Order::Outputs(_) | Order::DraftLogits if !self.share.is_last_stage() => {
                return Err(rank.group.malformed(LEADER, "only the last stage has logits"));
            }
            Order::ChooseDrafts(_) | Order::Drafts(_) if !(D::SAMPLES_ON_DEVICE && self.share.config.has_head()) => {
                return Err(rank.group.malformed(LEADER, "this rank chooses no drafts"));
            }
            Order::DraftLogits => {
                let rows = model.logit_rows();
                outputs.logits.resize(rows * model.logit_columns(), 0.0);
                model.logits(device, rows, &mut outputs.logits).map_err(|error| rank.group.watch().fail(error))?;
                rank.group.send_values(LEADER, Queue::Drafts, &outputs.logits);
            }
            Order::ChooseDrafts(depth) => {
                model.choose_drafts(device, depth).map_err(|it| rank.group.watch().fail(it))?
            }
            Order::Drafts(rows) => {
                let tokens = device.read_drafts(&rows).map_err(|error| rank.group.watch().fail(error))?;
                rank.group.links.send(LEADER, Queue::Drafts, distkv_codec::to_vec(&tokens));
            }
            Order::Outputs(order) => self.send_outputs(&order, outputs)?,
        }
        Ok(())
    }

    fn report(&mut self) {
        let lost = self.debtor.debtor().take_lost().into_iter().map(|(creditor, error)| (creditor, error.to_string()));
        let mut report = Vec::new();
        distkv_codec::encode::<order::Losses>(&lost.collect(), &mut report);
        self.rank.group.links.send(LEADER, Queue::Reports, report);
    }

    fn send_outputs(&mut self, order: &OutputOrder, outputs: &mut StepOutputs) -> Result<(), Ending> {
        let Self { rank, device, model, share, pool, .. } = self;
        let samples = order.samples();
        let wanted = order.wanted(samples.as_deref(), [model.step_rows(), model.logit_rows()]);
        let wanted = wanted.map_err(|error| rank.group.malformed(LEADER, error))?;
        rank.start_outputs((device, model, pool), &wanted, outputs)?;
        let group = &rank.group;
        outputs.finish(device).map_err(|error| group.watch().fail(error))?;
        let logits = &outputs.logits[..wanted.logits.len() * share.vocab.len()];
        let hidden = &outputs.hidden[..wanted.hidden.len() * share.config.hidden];
        for values in [logits, hidden].into_iter().filter(|values| !values.is_empty()) {
            group.send_values(LEADER, Queue::Data, values);
        }
        if group.layout.tensor_rank(group.index) == 0 {
            group.links.send(LEADER, Queue::Data, encode_tokens(std::mem::take(&mut outputs.tokens)));
        }
        Ok(())
    }
}
