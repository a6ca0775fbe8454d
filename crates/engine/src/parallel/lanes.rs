//! The lanes of all ranks, as the leader's iteration sees them: the followers repeat on theirs what it does on its own,
//! and a creditor that any rank loses is lost.

use distkv_cluster::lane::debtor::{self, BlockMove, LaneState, RemotePart};
use distkv_cluster::lane::error::LaneError;
use distkv_cluster::lane::iteration::Lanes;
use distkv_compute::device::Device;
use distkv_fabric::Address;
use distkv_kv::rblock::InstanceId;

use super::group::LEADER;
use super::leader::Leader;
use super::links::Queue;
use super::order::{self, Order};
use super::rank::Rank;
use super::watch::Ending;
use crate::attention::debtor::{Debtor, DebtorEnd};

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
            let is_same_host = group.members[index].host_id == group.members[LEADER].host_id;
            let usable = addresses.iter().map(|it| it.0.clone()).filter(|it| is_same_host || !it.starts_with("shm://"));
            group.links.send(index, Queue::Data, Order::Open(creditor, usable.collect()).encode());
        }
        self.leader.await_report();
        if self.leader.open_lanes.insert(creditor) {
            drop(self.collect_reports(usize::MAX));
            // Otherwise the same creditor would be tried again at once, for ever.
            if self.own.debtor().state(creditor) == LaneState::Absent {
                self.own.debtor().mark_out_of_reach(creditor);
            }
        }
    }

    /// Applies the followers' reports on their first `orders` orders, or on all if there were fewer.
    pub(super) fn collect_reports(&mut self, orders: usize) -> Result<(), Ending> {
        let Leader { rank, reports, .. } = &mut *self.leader;
        while reports.start < reports.end.min(orders) {
            for from in rank.group.followers() {
                let report = rank.group.links.receive(from, Queue::Reports)?;
                for (creditor, reason) in
                    distkv_codec::decode::<order::Losses>(&report).map_err(|e| rank.group.malformed(from, e))?
                {
                    self.own
                        .debtor()
                        .lose(creditor, LaneError::AtRank { rank: rank.group.members[from].name(), reason });
                }
            }
            reports.start += 1;
        }
        self.own.execute_actions();
        Ok(())
    }

    /// Like [`Debtor::poll`].
    pub fn poll(&mut self) {
        self.own.poll();
        self.close_lost();
        let Leader { rank: Rank { group, .. }, placements, acknowledged, .. } = &mut *self.leader;
        placements.acknowledged(self.own);
        for (from, count) in group.followers().zip(acknowledged) {
            *count += std::iter::from_fn(|| group.links.try_receive(from, Queue::Acknowledgments)).count() as u64;
        }
    }

    /// Has the followers close the lanes that the leader has closed.
    fn close_lost(&mut self) {
        let is_closed = |creditor: &InstanceId| self.own.debtor().state(*creditor) == LaneState::Absent;
        let closed: Vec<_> = self.leader.open_lanes.iter().copied().filter(is_closed).collect();
        for creditor in closed {
            self.leader.open_lanes.remove(&creditor);
            self.leader.broadcast(&Order::Close(creditor).encode());
        }
    }
}

impl<D: Device> Lanes for RankLanes<'_, D> {
    type End = DebtorEnd;

    fn debtor(&mut self) -> &mut debtor::Debtor<DebtorEnd> {
        self.own.debtor()
    }

    fn execute_actions(&mut self) {
        self.own.execute_actions();
    }

    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, streaming: &[BlockMove]) {
        let parts: Vec<_> = parts.collect();
        self.leader.next_step = (parts.clone(), streaming.to_vec());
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
        self.leader.broadcast(&Order::Write(moves.to_vec()).encode());
        self.leader.await_report();
        self.own.write(moves);
        drop(self.collect_reports(usize::MAX));
    }

    fn place(&mut self, moves: &[BlockMove]) {
        if !moves.is_empty() || self.own.debtor().has_unplaced_writes() {
            self.leader.broadcast(&Order::Place(moves.to_vec()).encode());
            self.leader.placements.place(self.own, moves);
        }
    }

    fn placements(&mut self) -> u64 {
        self.leader.placements.made()
    }

    fn is_acknowledged(&mut self, placements: u64) -> bool {
        self.leader.placements.acknowledged(self.own) >= placements
            && self.leader.acknowledged.iter().all(|count| *count >= placements)
    }
}
