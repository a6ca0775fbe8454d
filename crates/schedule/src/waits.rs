//! What each sequence waits for, and a watchdog for sequences whose wait nothing will end.
//!
//! Waits are derived from the scheduler's state, not recorded, so they cannot be out of date. A wait is *live* if its
//! owner, the party that ends it, is known to be working.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use distkv_kv::rblock::InstanceId;
use distkv_kv::tiers::Source;

use super::interface::Lendable;
use super::pricing::{self, Borrowing};
use super::scheduler::Scheduler;
use super::sequence::{Pending, SeqId, Sequence, State};

/// A sequence is stuck after this long without a step or a live wait.
pub const STUCK_AFTER: Duration = Duration::from_secs(60);
const SURVEY_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Its step is on the device.
    Device,
    /// Other sequences get the rows of the steps.
    Rows,
    /// Sequences that go first in the queue have yet to be admitted.
    Queue,
    /// The batch is full.
    Batch,
    /// The given sequence is computing a common prefix.
    Prefix(SeqId),
    /// This instance's other sequences hold the memory.
    LocalMemory,
    /// Other instances' sequences hold the memory, and this one has [claimed](super::claims) it.
    ClusterMemory,
    /// An earlier request on the given instance has claimed the memory.
    EarlierClaim(InstanceId),
    /// An [oversized](super::oversized) prompt lets others pass.
    Deferral,
    /// The control plane's reply to a request for a loan or a pin, and the lanes to its creditors.
    Loan,
    /// The replies of the instances that are invited to compute its prompt.
    Helpers,
    /// The vision tower encodes its next image.
    Image,
    /// A thread computes the tokens that its grammar allows next.
    Mask,
    Load(Source),
    /// Write-back or a spill frees the blocks for a load.
    WriteBack,
    /// It is in the background, and interactive requests use this instance or its lenders.
    Interactive,
    /// The engine holds it during a pause, or while the weights are replaced.
    Pause,
    /// The engine holds it until its adapter has a slot.
    AdapterSlot,
}

impl Wait {
    /// The stable name in `/cluster`.
    pub fn code(self) -> &'static str {
        self.names().0
    }

    /// The code, and the text that completes "waits for".
    fn names(self) -> (&'static str, String) {
        match self {
            Self::Device => ("device", "its step to finish".into()),
            Self::Rows => ("turn", "a share of the next steps".into()),
            Self::Queue => ("queue", "the requests before it in the queue".into()),
            Self::Batch => ("batch", "a place in the batch".into()),
            Self::Prefix(leader) => ("prefix", format!("request {leader} to compute a common prefix")),
            Self::LocalMemory => ("local_memory", "KV memory that this instance's requests hold".into()),
            Self::ClusterMemory => ("cluster_memory", "KV memory that other instances' requests hold".into()),
            Self::EarlierClaim(at) => ("earlier_request", format!("an earlier request on {at} to get its KV memory")),
            Self::Deferral => ("deferral", "other long requests to leave it enough KV memory".into()),
            Self::Loan => ("loan", "creditors to reply".into()),
            Self::Helpers => ("helpers", "invited helpers to reply".into()),
            Self::Image => ("image", "its next image to be encoded".into()),
            Self::Mask => ("grammar", "the tokens that its grammar allows next".into()),
            Self::Load(Source::Host) => ("load", "cached KV from host memory".into()),
            Self::Load(Source::Disk) => ("load", "cached KV from the disk".into()),
            Self::Load(Source::Peer(peer)) => ("load", format!("cached KV from {}", peer.owner())),
            Self::WriteBack => ("write_back", "write-back to free blocks for its cached KV".into()),
            Self::Interactive => ("interactive", "interactive requests to leave it time and memory".into()),
            Self::Pause => ("pause", "a pause or an update of the weights to end".into()),
            Self::AdapterSlot => ("adapter", "a place for its adapter (--max-loras)".into()),
        }
    }
}

/// Completes "waits for".
impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().1)
    }
}

/// Every sequence, with what it waits for if it has no row in the next step.
fn waits<'a>(scheduler: &'a Scheduler) -> Vec<(&'a Sequence, Wait)> {
    let head = scheduler.queue.head(&scheduler.admitted).map(|s| s.id);
    let queued = |s: &'a Sequence| (s, if Some(s.id) == head { of_head(scheduler, s) } else { Wait::Queue });
    let mut waits: Vec<_> = scheduler.admitted.iter().map(|s| (s, of_admitted(scheduler, s))).collect();
    waits.extend(scheduler.queue.following().map(|(s, leader)| (s, Wait::Prefix(leader))));
    waits.extend(scheduler.queue.waiting.iter().map(queued));
    waits.extend(scheduler.queue.deferred.iter().map(|s| (s, Wait::Deferral)));
    if waits.iter().any(|(s, _)| !s.is_background()) || scheduler.memory.cluster.market.busy_lenders().next().is_some()
    {
        let has_interactive = waits.iter().any(|(s, _)| !s.is_background());
        let is_held_back = |wait: Wait| match wait {
            Wait::Rows | Wait::Queue | Wait::Batch | Wait::LocalMemory => has_interactive,
            Wait::ClusterMemory => true,
            _ => false,
        };
        let background = waits.iter_mut().filter(|(s, wait)| s.is_background() && is_held_back(*wait));
        background.for_each(|(_, wait)| *wait = Wait::Interactive);
    }
    waits
}

fn of_admitted(scheduler: &Scheduler, s: &Sequence) -> Wait {
    if let Some(source) = scheduler.loads.source_for(s.id).filter(|_| s.lookup.plan.is_some()) {
        Wait::Load(source)
    } else if !s.progress.flight.is_empty() {
        Wait::Device
    } else if s.state() == State::Loading {
        Wait::WriteBack
    } else if s.state() == State::AwaitingHelpers {
        Wait::Helpers
    } else if s.awaits_image() {
        Wait::Image
    } else if s.awaits_mask {
        Wait::Mask
    } else if s.precedence.is_starved {
        of_starved(scheduler, s)
    } else if !s.has_memory() || matches!(s.pending(), Some(Pending::Blocks(_) | Pending::Replica(_))) {
        Wait::Loan
    } else if s.missing_next() > scheduler.memory.pool.obtainable() {
        Wait::LocalMemory
    } else {
        Wait::Rows
    }
}

fn of_head(scheduler: &Scheduler, s: &Sequence) -> Wait {
    if scheduler.admitted.len() >= scheduler.memory.config.max_sequences {
        Wait::Batch
    } else if scheduler.admitted.is_empty() {
        of_starved(scheduler, s)
    } else {
        Wait::LocalMemory
    }
}

fn of_starved(scheduler: &Scheduler, s: &Sequence) -> Wait {
    scheduler.memory.rival_of(s).map_or(Wait::ClusterMemory, |rival| Wait::EarlierClaim(rival.instance))
}

/// Whether the owner of `wait` is working; `None` if the owners are this instance's other sequences.
fn is_live(scheduler: &Scheduler, wait: Wait) -> Option<bool> {
    match wait {
        // Transfers have deadlines for each chunk. A claimant that is stuck itself says so on its own node.
        Wait::Device | Wait::Image | Wait::Mask | Wait::Load(_) | Wait::EarlierClaim(_) => Some(true),
        Wait::ClusterMemory => Some(scheduler.memory.cluster.will_be_released),
        // Otherwise it waits for another oversized prompt of this instance to start.
        Wait::Deferral => {
            let Lendable { contention, rival, will_be_released, .. } = &scheduler.memory.cluster;
            (contention.is_some() || rival.is_some() || *will_be_released).then_some(true)
        }
        // Background requests also wait for a lender's interactive requests.
        Wait::Interactive => (scheduler.admitted.iter().all(Sequence::is_background)
            && !scheduler.queue.waiting.has_interactive())
        .then_some(true),
        // These end within seconds even if a peer is dead, so one that lasts has been forgotten.
        Wait::Loan | Wait::Helpers | Wait::WriteBack => Some(false),
        Wait::Rows | Wait::Queue | Wait::Batch | Wait::Prefix(_) | Wait::LocalMemory => None,
        Wait::Pause | Wait::AdapterSlot => unreachable!("the scheduler has no held requests"),
    }
}

/// A sequence that had no step between the last two surveys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waiter {
    pub seq: SeqId,
    pub tokens: usize,
    pub wait: Wait,
    /// For the head of the queue, if it waits for local memory: why it does not borrow.
    pub borrowing: Option<Borrowing>,
    /// Time since its last step or its arrival.
    pub waited: Duration,
    /// Its wait has not been live for [`STUCK_AFTER`].
    pub is_stuck: bool,
}

#[derive(Clone, Copy)]
struct Record {
    /// The serial of the sequence's latest step.
    step: u64,
    /// The blocks that it has spilled. A long context is loaded in turns with spills, and has no step meanwhile.
    remote: usize,
    since: Duration,
    /// For how long the wait has not been live.
    orphaned: Duration,
}

/// Surveys a scheduler's sequences a few times per second.
#[derive(Default)]
pub struct Watchdog {
    last: Duration,
    steps: u64,
    records: BTreeMap<SeqId, Record>,
}

impl Watchdog {
    /// Returns the waiting sequences, longest wait first, if a survey is due. Call it between steps, so that a long step
    /// counts as progress.
    pub fn poll(&mut self, now: Duration, scheduler: &Scheduler) -> Option<Vec<Waiter>> {
        let elapsed = now.checked_sub(self.last).filter(|elapsed| *elapsed >= SURVEY_INTERVAL)?;
        // A process that was stopped has not been waiting for anything.
        let elapsed = elapsed.min(4 * SURVEY_INTERVAL);
        let waits = waits(scheduler);
        let before = std::mem::take(&mut self.records);
        let has_stepped = std::mem::replace(&mut self.steps, scheduler.batcher.serial) != scheduler.batcher.serial;
        let is_working = has_stepped
            || waits.iter().any(|(_, wait)| *wait != Wait::Deferral && is_live(scheduler, *wait) == Some(true));
        let mut waiters = Vec::new();
        for (s, wait) in waits {
            let mut record = Record {
                step: s.progress.flight.latest,
                remote: s.blocks.full.remote(),
                since: now,
                orphaned: Duration::ZERO,
            };
            if let Some(old) = before.get(&s.id).filter(|old| old.step == record.step) {
                record.since = old.since;
                let has_spilled = wait == Wait::WriteBack && record.remote > old.remote;
                if !has_spilled && !is_live(scheduler, wait).unwrap_or(is_working) {
                    record.orphaned = old.orphaned + elapsed;
                }
            }
            if record.since < now || s.state() == State::Queued {
                let waited = now - record.since;
                let is_stuck = record.orphaned >= STUCK_AFTER;
                let explain = || pricing::explain(s, &scheduler.queue, &scheduler.admitted, &scheduler.memory);
                let borrowing = (wait == Wait::LocalMemory && s.state() == State::Queued).then(explain).flatten();
                waiters.push(Waiter { seq: s.id, tokens: s.tokens.len(), wait, borrowing, waited, is_stuck });
            }
            self.records.insert(s.id, record);
        }
        self.last = now;
        waiters.sort_by_key(|waiter| std::cmp::Reverse(waiter.waited));
        Some(waiters)
    }
}
