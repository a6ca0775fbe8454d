//! The creditor side of the controller: serves debtors from the main pool and from the host tier.

use std::sync::Arc;
use std::time::Duration;

use distkv_kv::rblock::{InstanceId, NodeId};

use super::event::{ControlAction, Note};
use super::hosting::Hosting;
use super::message::{Message, Refusal};
use super::own_row::OwnRow;
use super::peers::Peers;
use super::rmanager::{LoanRecord, RManager};

/// The host memory behind this instance's GPU.
pub(super) struct HostPool {
    pub rmanager: RManager,
    /// Addresses at which debtors open lanes to this pool.
    pub addresses: Vec<String>,
}

pub(super) struct Lending {
    pub main: RManager,
    pub host: Option<HostPool>,
    pub hosting: Hosting,
}

impl Lending {
    pub fn host_rmanager(&self) -> Option<&RManager> {
        self.host.as_ref().map(|host| &host.rmanager)
    }

    /// This instance's rManagers, each with its id as a creditor.
    pub fn rmanagers(&self, own: InstanceId) -> impl Iterator<Item = (InstanceId, &RManager)> {
        [(own, &self.main)].into_iter().chain(self.host_rmanager().map(|host| (own.host_tier(), host)))
    }

    pub fn rmanagers_mut(&mut self) -> impl Iterator<Item = &mut RManager> {
        [&mut self.main].into_iter().chain(self.host.as_mut().map(|host| &mut host.rmanager))
    }

    /// Handles a debtor's message to one of the two pools. Returns the replies.
    pub fn serve(
        &mut self,
        now: Duration,
        debtor: InstanceId,
        host_tier: bool,
        message: Message,
        own_row: &OwnRow,
        peers: &mut Peers,
    ) -> Vec<Message> {
        // While draining, this instance's remaining requests may still grow into its host tier.
        let closed = own_row.draining && debtor != peers.config.instance;
        let is_admitted = !peers.config.is_isolated
            || debtor == peers.config.instance
            || peers.gossip.ledger().get(debtor).is_some_and(|row| peers.shares_memory_with(row));
        let rmanager = match (host_tier, &mut self.host) {
            (false, _) => &mut self.main,
            (true, Some(host)) => &mut host.rmanager,
            (true, None) => {
                peers.stats.garbage += 1;
                return Vec::new();
            }
        };
        let is_last_resort = closed && own_row.is_leaving && rmanager.loans().any(|loan| loan.debtor == debtor);
        let refuses_loans = closed && !is_last_resort;
        let lease_ms = u32::try_from(rmanager.lease().as_millis()).unwrap_or(u32::MAX);
        let mut replies = Vec::new();
        match message {
            Message::Heartbeat { sent_us, loans } => {
                let lapsed = loans.iter().filter(|it| !rmanager.renew(now, debtor, it.loan, it.epoch, it.blocks));
                replies.extend(lapsed.map(|it| Message::Lapsed { loan: it.loan, epoch: it.epoch }));
                replies.push(Message::HeartbeatAck { sent_us });
            }
            Message::TryMoveKvCache { ticket, .. } if refuses_loans || !is_admitted => {
                peers.stats.refused += 1;
                let reason = if refuses_loans { Refusal::Draining } else { Refusal::NotLending };
                replies.push(Message::Refused { ticket, reason, free: 0 });
            }
            Message::TryMoveKvCache { ticket, request, blocks, shape } => {
                replies.push(match rmanager.reserve(now, debtor, request, blocks, &shape) {
                    Ok(grant) => {
                        peers.stats.granted += 1;
                        let loan = grant.loan;
                        let epoch = grant.epoch;
                        let blocks = grant.blocks;
                        Message::Granted { ticket, loan, epoch, lease_ms, blocks }
                    }
                    Err(reason) => {
                        peers.stats.refused += 1;
                        Message::Refused { ticket, reason, free: rmanager.lendable(&shape) }
                    }
                });
            }
            Message::Pin { ticket, request, shape, wanted } => {
                let grant =
                    if closed || !is_admitted { None } else { rmanager.pin(now, debtor, request, &wanted, &shape) };
                peers.stats.granted += u64::from(grant.is_some());
                replies.push(Message::Pinned { ticket, lease_ms, grant });
            }
            Message::Repay { loan, epoch } => replies.push(match rmanager.repay(debtor, loan, epoch) {
                true => Message::Repaid { loan, epoch },
                false => Message::Lapsed { loan, epoch },
            }),
            _ => debug_assert!(false, "{message:?} is not for a creditor"),
        }
        replies
    }

    /// Ends the loans whose lease has expired, and tells their debtors. Returns true if there were any.
    pub fn expire(&mut self, now: Duration, peers: &mut Peers) -> bool {
        let main = self.main.expire(now);
        let host = self.host.as_mut().map_or_else(Vec::new, |host| host.rmanager.expire(now));
        let has_ended = !main.is_empty() || !host.is_empty();
        for (host_tier, ended) in [(false, main), (true, host)] {
            note_lapsed(&ended, peers);
            for record in ended {
                if record.debtor == peers.config.instance || peers.may_be_up(record.debtor) {
                    let lapsed = Message::Lapsed { loan: record.loan, epoch: record.epoch };
                    peers.send_to(now, record.debtor, lapsed.for_pool(host_tier));
                }
            }
        }
        has_ended
    }

    /// Ends the loans to a node that is certainly dead.
    pub fn debtor_gone(&mut self, debtor: NodeId, peers: &mut Peers) {
        note_lapsed(&Vec::from_iter(self.rmanagers_mut().flat_map(|rmanager| rmanager.debtor_gone(debtor))), peers);
    }

    /// The rBlocks that each pool has lent.
    pub fn lent(&self) -> [u32; 2] {
        [self.main.lent(), self.host_rmanager().map_or(0, RManager::lent)]
    }
}

fn note_lapsed(ended: &[Arc<LoanRecord>], peers: &mut Peers) {
    peers.stats.lapsed += ended.len() as u64;
    for record in ended {
        let debtor = record.debtor;
        let loan = record.loan;
        let blocks = record.blocks.len() as u32;
        peers.outputs.push_back(ControlAction::Note(Note::Lapsed { debtor, loan, blocks }));
    }
}
