//! Turns the scheduler's migrations from creditors into transfers, and applies their results.

use std::collections::VecDeque;

use distkv_kv::rblock::InstanceId;

use crate::transfer::wire::{self, Lent};
use crate::transfer::{Destination, Move};
use distkv_schedule::interface::Event;
use distkv_schedule::relay::{self, Relay};
use distkv_schedule::scheduler::Scheduler;

/// The most blocks that are in flight from one creditor.
const MAX_IN_FLIGHT: usize = 32;

const _: () = assert!(relay::MAX_BLOCKS <= wire::MAX_BLOCKS, "a relay must fit into one offer");

struct InFlight {
    creditor: InstanceId,
    /// The scheduler's ticket for each block. The first also identifies the transfer.
    tickets: Vec<u64>,
    /// Set when the transfer has ended.
    found: Option<Vec<bool>>,
}

#[derive(Default)]
pub(super) struct Moves {
    /// The transfers to this node, oldest first.
    in_flight: VecDeque<InFlight>,
    /// Transfers that the driver has yet to start.
    pub new: Vec<(u64, Move)>,
}

impl Moves {
    pub fn handle_finished(&mut self, id: u64, found: Vec<bool>, scheduler: &mut Scheduler) {
        match self.in_flight.iter_mut().find(|transfer| transfer.tickets[0] == id) {
            Some(transfer) => transfer.found = Some(found),
            None => scheduler.handle(Event::Relayed(id, &found)),
        }
    }

    /// Applies the finished transfers and requests more blocks. Returns how many blocks have arrived.
    pub fn advance(&mut self, debtor: InstanceId, scheduler: &mut Scheduler) -> usize {
        // A loan shrinks from its end, so a creditor's transfers take effect in the order in which they started.
        let mut arrived = 0;
        let mut blocked = Vec::new();
        self.in_flight.retain(|InFlight { creditor, tickets, found }| {
            let Some(found) = found.as_ref().filter(|_| !blocked.contains(creditor)) else {
                blocked.push(*creditor);
                return true;
            };
            for (&ticket, &found) in tickets.iter().zip(found) {
                arrived += usize::from(found && scheduler.fetch_destination(ticket).is_some());
                scheduler.handle(Event::Fetched(ticket, found));
            }
            false
        });
        let in_flight = |creditor| self.in_flight.iter().filter(move |transfer| transfer.creditor == creditor);
        let fetches =
            scheduler.poll_fetches(|from| MAX_IN_FLIGHT - in_flight(from).map(|it| it.tickets.len()).sum::<usize>());
        for fetches in fetches.chunk_by(|a, b| (a.creditor, a.loan) == (b.creditor, b.loan)) {
            let first = fetches[0];
            let blocks = fetches.iter().map(|fetch| fetch.block).collect();
            let from = Lent { creditor: first.creditor, debtor, loan: first.loan, epoch: first.epoch, blocks };
            let to = Destination::Home(fetches.iter().map(|fetch| fetch.local).collect());
            self.new.push((first.ticket, Move { from, to }));
            let tickets = fetches.iter().map(|fetch| fetch.ticket).collect();
            self.in_flight.push_back(InFlight { creditor: first.creditor, tickets, found: None });
        }
        for Relay { ticket, from: (creditor, loan), epoch, to, blocks, names, .. } in scheduler.poll_relays() {
            if to.owner() == debtor {
                // The way to this node's own host tier leads through this node in any case.
                scheduler.handle(Event::Relayed(ticket, &[]));
                continue;
            }
            let from = Lent { creditor, debtor, loan, epoch, blocks };
            self.new.push((ticket, Move { from, to: Destination::Creditor(to, names) }));
        }
        arrived
    }
}
