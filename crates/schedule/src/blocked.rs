//! Why admission rests. A failed attempt costs a lookup of the whole prompt, so it is repeated only once something has
//! changed in its favor. That is derived from the scheduler's state: no other module has to announce its changes.

use super::lendable::Lendable;
use super::memory::Memory;
use super::queue::Queue;
use super::sequence::{SeqId, Sequence};

/// What admission saw when it gave up.
#[derive(Debug)]
pub(super) struct Blocked {
    head: Option<SeqId>,
    admitted: usize,
    available: usize,
    holds: [usize; 3],
    report: Lendable,
    /// The number of reports so far, if any further one ends the rest.
    reports: Option<u64>,
}

impl Blocked {
    /// Other threads release blocks too, so `available` must have been read before the attempt that has failed.
    pub fn new(available: usize, queue: &Queue, admitted: &[Sequence], memory: &Memory) -> Self {
        let head = head(queue, admitted);
        let report = memory.reported.clone();
        Self { head, admitted: admitted.len(), available, holds: holds(memory), report, reports: None }
    }

    pub fn until_next_report(self, memory: &Memory) -> Self {
        Self { reports: Some(memory.reports), ..self }
    }

    /// True if another attempt may succeed.
    pub fn is_over(&self, queue: &Queue, admitted: &[Sequence], memory: &Memory) -> bool {
        let available = memory.available(admitted);
        let has_changed = match self.reports {
            Some(reports) => memory.reports > reports,
            // No sequence will end, so any change is worth an attempt.
            None => admitted.is_empty() && (available != self.available || memory.reported != self.report),
        };
        has_changed
            || admitted.len() < self.admitted
            || available > self.available
            || holds(memory).iter().zip(&self.holds).any(|(now, then)| now < then)
            || offers_more(&memory.reported, &self.report)
            || head(queue, admitted) != self.head
    }
}

fn head(queue: &Queue, admitted: &[Sequence]) -> Option<SeqId> {
    queue.head(admitted).map(|s| s.id)
}

/// The local blocks that admission must leave free, for each purpose.
fn holds(memory: &Memory) -> [usize; 3] {
    [memory.cluster.hold, memory.claimed, memory.returning]
}

fn offers_more(new: &Lendable, old: &Lendable) -> bool {
    new.free + new.host_free > old.free + old.host_free
        || new.market.idle_blocks() > old.market.idle_blocks()
        || (new.cap, new.away) != (old.cap, old.away)
        || new.rival != old.rival
}
