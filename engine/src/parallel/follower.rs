//! The loop of a rank other than the leader.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use super::group::LEADER;
use super::links::{Ending, Queue};
use super::loans::LeaseCopy;
use super::order::{self, Order};
use super::page_tables::PageTables;
use super::placements::Placements;
use super::rank::Rank;
use super::sampling::{Request, encode_tokens};
use super::step::Limits;
use crate::attention::debtor::Debtor;
use crate::device::Device;
use crate::kv::pool::KvPool;
use crate::kv::rblock::{BlockIndex, InstanceId};
use crate::lane::debtor::LaneState;
use crate::lane::fetches::Landed;
use crate::lane::iteration::Lanes;
use crate::model::share::Share;
use crate::model::transformer::Transformer;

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
}

/// What is under way on a follower's lanes.
#[derive(Default)]
struct Transfers {
    placements: Placements,
    /// By ticket: the creditor, and whether it has replied.
    fetches: BTreeMap<u64, (InstanceId, bool)>,
}

impl Transfers {
    /// Waits for a fetch, and copies it `to` a block. The leader counts on that block unless the creditor is lost.
    fn land(&mut self, debtor: &mut Debtor, ticket: u64, to: Option<BlockIndex>) {
        loop {
            for Landed::Here(ticket) | Landed::Refused(ticket) in debtor.debtor().take_landed() {
                self.fetches.entry(ticket).and_modify(|(_, has_replied)| *has_replied = true);
            }
            match self.fetches.get(&ticket) {
                // The lane fails if the reply is late.
                Some((creditor, false)) if debtor.debtor().state(*creditor) == LaneState::Open => {}
                _ => break,
            }
            std::thread::sleep(BUSY_POLL_INTERVAL);
            debtor.poll();
        }
        let has_landed = debtor.land(ticket, to);
        if let Some((creditor, _)) = self.fetches.remove(&ticket).filter(|_| to.is_some() && !has_landed) {
            debtor.debtor().lose(creditor, "it did not return a part of an rBlock");
            debtor.execute_orders();
        }
    }
}

impl<D: Device> Follower<'_, D> {
    /// Executes the leader's orders until the instance ends.
    pub fn run(mut self) -> Result<Infallible, Ending> {
        let (mut logit_rows, mut transfers, mut reported) = (0, Transfers::default(), 0);
        let mut page_tables = PageTables::new(self.rank.group.layout.pipeline);
        loop {
            let interval = if transfers.placements.is_pending() { BUSY_POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
            let message = self.rank.group.links.receive_within(LEADER, interval)?;
            self.debtor.poll();
            let acknowledged = transfers.placements.acknowledged(&mut self.debtor);
            for _ in std::mem::replace(&mut reported, acknowledged)..acknowledged {
                self.rank.group.links.send(LEADER, Queue::Acknowledgments, Vec::new());
            }
            if let Some(message) = message {
                let order = Order::decode(&message, &self.limits, &mut page_tables);
                let order = order.map_err(|e| self.rank.group.malformed(LEADER, e))?;
                self.execute(order, &mut transfers, &mut logit_rows)?;
            }
        }
    }

    /// `logit_rows` is their number in the latest step.
    fn execute(&mut self, order: Order, transfers: &mut Transfers, logit_rows: &mut usize) -> Result<(), Ending> {
        let Self { rank, device, model, pool, debtor, leases, .. } = self;
        match order {
            Order::Open(creditor, addresses) => {
                leases.refresh()?;
                debtor.open(creditor, &addresses, false, true);
                while debtor.debtor().state(creditor) == LaneState::Opening {
                    std::thread::sleep(BUSY_POLL_INTERVAL);
                    debtor.poll();
                }
                self.report();
            }
            Order::Close(creditor) => {
                transfers.fetches.retain(|_, (from, _)| *from != creditor);
                debtor.debtor().close(creditor);
                debtor.execute_orders();
            }
            Order::Write(moves) => {
                debtor.write(&moves);
                self.report();
            }
            Order::Place(moves) => transfers.placements.place(debtor, &moves),
            Order::Fetch(fetch) => {
                let is_asked = debtor.fetch(&fetch);
                transfers.fetches.insert(fetch.ticket, (fetch.creditor, !is_asked));
            }
            Order::Land(ticket, to) => {
                transfers.land(debtor, ticket, to);
                self.report();
            }
            Order::Step { step, parts, streaming } => {
                if device.needs_drain() {
                    // Steps that run ahead would never leave the device idle.
                    model.logits(device, 0, &mut []).map_err(|error| rank.group.watch().fail(error))?;
                }
                let is_remote = !parts.is_empty();
                debtor.begin_step(parts.into_iter(), &streaming);
                rank.forward((device, model, pool), &step.input(), (debtor, is_remote))?;
                debtor.end_step(&streaming);
                self.report();
                *logit_rows = step.input().logit_rows.len();
            }
            Order::Logits(_) | Order::Sample(_) if !self.share.is_last_stage() => {
                return Err(rank.group.malformed(LEADER, "only the last stage has logits"));
            }
            Order::Logits(with_hidden) => {
                self.send_logits(*logit_rows, with_hidden).map_err(|error| self.rank.group.watch().fail(error))?;
            }
            Order::Sample(requests) => {
                let requests: Vec<_> = requests.iter().map(Request::view).collect();
                if requests.iter().any(|request| request.row as usize >= *logit_rows) {
                    return Err(rank.group.malformed(LEADER, "a sampled row has no logits"));
                }
                let mut tokens = Vec::new();
                let sampled = model.sample(device, &requests).and_then(|_| device.read_sampled(&mut tokens));
                sampled.map_err(|error| rank.group.watch().fail(error))?;
                rank.group.links.send(LEADER, Queue::Data, encode_tokens(&tokens));
            }
        }
        Ok(())
    }

    fn report(&mut self) {
        self.rank.group.links.send(LEADER, Queue::Reports, order::encode_losses(&self.debtor.debtor().take_lost()));
    }

    fn send_logits(&mut self, rows: usize, with_hidden: bool) -> crate::device::Result<()> {
        let (Self { rank: Rank { group, .. }, device, model, share, .. }, values) = (self, &mut Vec::new());
        values.resize(rows * share.vocab.len(), 0.0);
        model.logits(device, rows, values)?;
        group.send_values(LEADER, values);
        if with_hidden && group.layout.tensor_rank(group.index) == 0 {
            values.resize(rows * share.config.hidden, 0.0);
            model.hidden(device, rows, values)?;
            group.send_values(LEADER, values);
        }
        Ok(())
    }
}
