//! Latency histograms of the stages of an exchange: one layer's query to a creditor, and the partial that comes back.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use distkv_cluster::lane::wire::SlotHeader;
use hdrhistogram::Histogram;

use super::paths::PathTable;

/// The host's monotonic clock in nanoseconds, which all processes on the host share.
pub(super) fn monotonic_ns() -> u64 {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    t.tv_sec as u64 * 1_000_000_000 + t.tv_nsec as u64
}

/// A stage of an exchange, as the debtor measures it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Posting the write of the queries.
    Post,
    /// From the post until the creditor begins to serve the query. The clocks of two hosts differ, so between hosts this
    /// and `Return` are each half of their sum.
    Wire,
    /// The creditor's MicroAttention.
    Attention,
    /// From the creditor's post until the debtor sees the partial.
    Return,
    /// How long the debtor waits for the partial after it has finished its local attention.
    Wait,
    /// Merging the partials.
    Merge,
    /// The whole exchange in a step that runs as a CUDA graph, from the queries to the merge, on the GPU's clock.
    Device,
}

impl Stage {
    /// All stages, in the order in which they happen.
    pub const ALL: [Self; 7] =
        [Self::Post, Self::Wire, Self::Attention, Self::Return, Self::Wait, Self::Merge, Self::Device];

    /// The label in metrics and reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Post => "post",
            Self::Wire => "wire",
            Self::Attention => "attention",
            Self::Return => "return",
            Self::Wait => "wait",
            Self::Merge => "merge",
            Self::Device => "device",
        }
    }
}

/// A debtor's statistics, with times in nanoseconds. The engine thread takes the lock a few times per layer, and only a
/// scrape of the metrics competes for it.
pub struct ExchangeStats {
    stages: Mutex<[Histogram<u64>; Stage::ALL.len()]>,
    rejected: AtomicU64,
    gathers: AtomicU64,
    /// The transports to each creditor, and the one that its lane uses.
    pub paths: PathTable,
}

impl Default for ExchangeStats {
    fn default() -> Self {
        let empty = || {
            let bounds = Histogram::new_with_bounds(1, 60_000_000_000, 3);
            bounds.expect("the bounds are constants that hdrhistogram accepts")
        };
        Self {
            stages: Mutex::new(std::array::from_fn(|_| empty())),
            rejected: AtomicU64::new(0),
            gathers: AtomicU64::new(0),
            paths: PathTable::default(),
        }
    }
}

impl ExchangeStats {
    pub fn record(&self, stage: Stage, ns: u64) {
        if let Ok(mut stages) = self.stages.lock() {
            stages[stage as usize].saturating_record(ns.max(1));
        }
    }

    /// Records the stages `Wire`, `Attention` and `Return`, from the timestamps in a partial's header.
    pub fn record_round_trip(&self, posted_ns: u64, header: &SlotHeader, arrived_ns: u64, same_host: bool) {
        let attention = header.replied_ns.saturating_sub(header.received_ns);
        let total = arrived_ns.saturating_sub(posted_ns);
        let travel = total.saturating_sub(attention);
        let wire = if same_host { header.received_ns.saturating_sub(posted_ns).min(travel) } else { travel / 2 };
        self.record(Stage::Wire, wire);
        self.record(Stage::Attention, attention.min(total));
        self.record(Stage::Return, travel - wire);
    }

    pub fn set_rejected(&self, count: u64) {
        self.rejected.store(count, Ordering::Relaxed);
    }

    /// The number of partials so far that were late, unexpected or malformed.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    pub fn record_gather(&self) {
        self.gathers.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of exchanges so far in which a creditor returned selected keys instead of a partial.
    pub fn gathers(&self) -> u64 {
        self.gathers.load(Ordering::Relaxed)
    }

    /// A copy of the histograms, in [`Stage::ALL`]'s order.
    pub fn histograms(&self) -> Vec<(Stage, Histogram<u64>)> {
        let Ok(stages) = self.stages.lock() else { return Vec::new() };
        Stage::ALL.into_iter().zip(stages.iter().cloned()).collect()
    }
}
