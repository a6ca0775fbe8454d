//! The lanes of all ranks, as the leader's iteration sees them: the followers repeat on theirs what it does on its own,
//! and a creditor that any rank loses is lost.

use distkv_fabric::Address;

use super::group::LEADER;
use super::leader::Leader;
use super::links::{Ending, Queue};
use super::order;
use crate::attention::debtor::{Debtor, Link};
use crate::device::Device;
use crate::kv::rblock::{BlockIndex, InstanceId};
use crate::lane::debtor::{self, BlockMove, LaneState, RemotePart};
use crate::lane::iteration::Lanes;
use crate::schedule::migration::Fetch;

/// Where a method cannot report that the instance has ended, the next step does.
pub struct RankLanes<'a, D: Device> {
    pub leader: &'a mut Leader<D>,
    pub own: &'a mut Debtor,
}

impl<D: Device> RankLanes<'_, D> {
    /// Like [`Debtor::open`]. Waits for the followers to open a new lane.
    pub fn open(&mut self, creditor: InstanceId, addresses: &[Address], same_host: bool, borrowed: bool) {
        self.close_lost();
        self.own.open(creditor, addresses, same_host, borrowed);
        let group = &self.leader.rank.group;
        for index in group.followers() {
            let is_near = group.members[index].host_id == group.members[LEADER].host_id;
            let usable: Vec<_> = addresses.iter().filter(|it| is_near || !it.0.starts_with("shm://")).collect();
            group.links.send(index, Queue::Data, order::open(creditor, &usable));
        }
        self.leader.await_report();
        if self.leader.open_lanes.insert(creditor) {
            drop(self.collect_reports(usize::MAX));
        }
    }

    /// Applies the followers' reports on their first `orders` orders, or on all if there were fewer.
    pub(super) fn collect_reports(&mut self, orders: usize) -> Result<(), Ending> {
        let Leader { rank, reports, .. } = &mut *self.leader;
        while reports.start < reports.end.min(orders) {
            for from in rank.group.followers() {
                let report = rank.group.links.receive(from, Queue::Reports)?;
                for (creditor, reason) in order::decode_losses(&report).map_err(|e| rank.group.malformed(from, e))? {
                    self.own.debtor().lose(creditor, &format!("{}: {reason}", rank.group.members[from].name()));
                }
            }
            reports.start += 1;
        }
        self.own.execute_orders();
        Ok(())
    }

    /// Has the followers close the lanes that the leader no longer has.
    pub fn close_lost(&mut self) {
        let is_closed = |creditor: &InstanceId| self.own.debtor().state(*creditor) == LaneState::Absent;
        let closed: Vec<_> = self.leader.open_lanes.iter().copied().filter(is_closed).collect();
        for creditor in closed {
            self.leader.open_lanes.remove(&creditor);
            self.leader.broadcast(&order::close(creditor));
        }
    }
}

impl<D: Device> Lanes for RankLanes<'_, D> {
    type Link = Link;

    fn debtor(&mut self) -> &mut debtor::Debtor<Link> {
        self.own.debtor()
    }

    fn execute_orders(&mut self) {
        self.own.execute_orders();
    }

    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, streaming: &[BlockMove]) {
        let parts: Vec<_> = parts.collect();
        self.leader.next_step = order::begin_step(&parts, streaming);
        self.own.begin_step(parts.into_iter(), streaming);
    }

    fn end_step(&mut self, streaming: &[BlockMove]) {
        self.own.end_step(streaming);
        // With one stage, the scheduler expects to know a step's losses before it completes the step.
        if self.leader.stages() == 1 {
            drop(self.collect_reports(usize::MAX));
        }
    }

    /// Waits for all ranks, because the loan may be repaid next.
    fn write(&mut self, moves: &[BlockMove]) {
        self.leader.broadcast(&order::write(moves));
        self.leader.await_report();
        self.own.write(moves);
        drop(self.collect_reports(usize::MAX));
    }

    fn place(&mut self, moves: &[BlockMove]) {
        if !moves.is_empty() {
            self.leader.broadcast(&order::place(moves));
            self.own.place(moves);
        }
    }

    /// The blocks of such an instance do not migrate.
    fn fetch(&mut self, _: &Fetch) -> bool {
        false
    }

    fn land(&mut self, _: u64, _: Option<BlockIndex>) -> bool {
        false
    }
}
