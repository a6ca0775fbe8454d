//! The loop of a rank other than the leader.

use std::convert::Infallible;
use std::time::Duration;

use super::group::LEADER;
use super::links::{Ending, Queue};
use super::loans::LeaseCopy;
use super::order::{self, Order};
use super::rank::Rank;
use super::step::{Limits, Step};
use crate::attention::debtor::Debtor;
use crate::device::Device;
use crate::kv::pool::KvPool;
use crate::lane::debtor::LaneState;
use crate::lane::iteration::Lanes;
use crate::model::share::Share;
use crate::model::transformer::Transformer;

const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const OPENING_POLL_INTERVAL: Duration = Duration::from_micros(200);

pub struct Follower<'a, D: Device> {
    pub rank: Rank<D>,
    pub device: D,
    pub model: Transformer<D>,
    pub share: Share,
    pub pool: &'a KvPool,
    pub debtor: Debtor,
    pub leases: LeaseCopy,
    pub limits: Limits,
}

impl<D: Device> Follower<'_, D> {
    /// Executes the leader's orders until the instance ends.
    pub fn run(mut self) -> Result<Infallible, Ending> {
        let mut values = Vec::new();
        loop {
            let message = self.rank.group.links.receive_within(LEADER, IDLE_POLL_INTERVAL)?;
            self.debtor.poll();
            if let Some(message) = message {
                let order = Order::decode(&message, &self.limits).map_err(|e| self.rank.group.malformed(LEADER, e))?;
                self.execute(order, &mut values)?;
            }
        }
    }

    fn execute(&mut self, order: Order, values: &mut Vec<f32>) -> Result<(), Ending> {
        let Self { rank, device, model, pool, debtor, leases, .. } = self;
        match order {
            Order::Open(creditor, addresses) => {
                leases.refresh()?;
                debtor.open(creditor, &addresses, false, true);
                while debtor.debtor().state(creditor) == LaneState::Opening {
                    std::thread::sleep(OPENING_POLL_INTERVAL);
                    debtor.poll();
                }
                self.report();
            }
            Order::Close(creditor) => {
                debtor.debtor().close(creditor);
                debtor.execute_orders();
            }
            Order::Write(moves) => {
                debtor.write(&moves);
                self.report();
            }
            Order::Place(moves) => debtor.place(&moves),
            Order::Step { step, parts, streaming } => {
                debtor.begin_step(parts.into_iter(), &streaming);
                rank.forward((device, model, pool), &step.input(), debtor)?;
                debtor.end_step(&streaming);
                self.report();
                if self.share.is_last_stage() {
                    self.send_results(&step, values).map_err(|error| self.rank.group.watch().fail(error))?;
                }
            }
        }
        Ok(())
    }

    fn report(&mut self) {
        self.rank.group.links.send(LEADER, Queue::Reports, order::encode_losses(&self.debtor.debtor().take_lost()));
    }

    fn send_results(&mut self, step: &Step, values: &mut Vec<f32>) -> crate::device::Result<()> {
        let (Self { rank: Rank { group, .. }, device, model, share, .. }, rows) = (self, step.input().logit_rows.len());
        values.resize(rows * share.vocab.len(), 0.0);
        model.logits(device, rows, values)?;
        group.send_values(LEADER, values);
        if step.wants_hidden && group.layout.tensor_rank(group.index) == 0 {
            values.resize(rows * share.config.hidden, 0.0);
            model.hidden(device, rows, values)?;
            group.send_values(LEADER, values);
        }
        Ok(())
    }
}
