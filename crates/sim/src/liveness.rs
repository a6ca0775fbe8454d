//! Checks that requests do not hang. The checks are suspended while the cluster recovers from a fault.

use std::time::Duration;

use distkv_error::Problem;

use crate::config::Paths;

/// The longest time for which no instance may work while a request waits.
pub const MAX_IDLE: Duration = Duration::from_secs(1);
/// Without a new token anywhere, the open requests may be computed this many times over.
const MAX_RECOMPUTATIONS: u64 = 8;
/// The longest wait for a load is at least this. It allows for the requests of other models to end.
const MAX_LOAD_WAIT: Duration = Duration::from_secs(300);
/// It also allows for a turn of each model, which takes as long as this many swaps, and for this much more.
const SWAPS_PER_TURN: u32 = 5;
const AFTER_TURNS: Duration = Duration::from_secs(60);
/// After a fault, the time for a death to be declared and for the deadlines of transfers to pass, besides a lease.
const RECOVERY: Duration = Duration::from_secs(6);

pub struct Liveness {
    lease: Duration,
    max_load_wait: Duration,
    disturbed_until: Duration,
    /// The same for the faults that take memory from the cluster, or hide it.
    damaged_until: Duration,
    /// Since when requests have waited while no instance worked.
    idle_since: Option<Duration>,
    /// Rows computed since any request last made progress.
    repeated_rows: u64,
}

impl Liveness {
    pub fn new(lease: Duration, paths: &Paths) -> Self {
        let turns = paths.names as u32 * SWAPS_PER_TURN * (paths.unload + paths.load);
        Self {
            lease,
            max_load_wait: MAX_LOAD_WAIT.max(turns + AFTER_TURNS),
            disturbed_until: Duration::ZERO,
            damaged_until: Duration::ZERO,
            idle_since: None,
            repeated_rows: 0,
        }
    }

    /// A fault lasts until `end`.
    pub fn disturb(&mut self, end: Duration) {
        self.delay(end);
        self.damaged_until = self.damaged_until.max(end + self.lease + RECOVERY);
    }

    /// The same for a fault during which memory is only away.
    pub fn delay(&mut self, end: Duration) {
        self.disturbed_until = self.disturbed_until.max(end + self.lease + RECOVERY);
    }

    /// A creditor is avoided until `end` because of a fault, so requests may still be refused.
    pub fn excuse(&mut self, end: Duration) {
        if !self.disturbed_until.is_zero() {
            self.disturbed_until = self.disturbed_until.max(end + MAX_IDLE);
        }
    }

    pub fn is_calm(&self, now: Duration) -> bool {
        now >= self.disturbed_until
    }

    /// True if every node knows of all the cluster's memory.
    pub fn is_intact(&self, now: Duration) -> bool {
        now >= self.damaged_until
    }

    pub fn computed(&mut self, rows: u64) {
        self.repeated_rows += rows;
    }

    pub fn progressed(&mut self) {
        self.repeated_rows = 0;
    }

    /// Call after every event. `is_stalled`: requests wait, and no instance works.
    pub fn check_idle(&mut self, now: Duration, is_stalled: bool) -> Result<(), Problem> {
        let is_calm = self.is_calm(now);
        self.idle_since = (is_stalled && is_calm).then(|| self.idle_since.unwrap_or(now));
        self.repeated_rows *= u64::from(is_calm);
        match self.idle_since {
            Some(since) if now - since > MAX_IDLE => Err(Problem(format!("the cluster has been idle since {since:?}"))),
            _ => Ok(()),
        }
    }

    pub fn check_load_wait(&self, now: Duration, longest: Option<Duration>) -> Result<(), Problem> {
        match longest.filter(|wait| *wait > self.max_load_wait && now > self.disturbed_until + self.max_load_wait) {
            Some(wait) => Err(Problem(format!("a request has waited {wait:?} for a load"))),
            None => Ok(()),
        }
    }

    /// `open_tokens` is the total length of the requests that have arrived and not ended.
    pub fn check_repetition(&self, open_tokens: u64) -> Result<(), Problem> {
        match self.repeated_rows > MAX_RECOMPUTATIONS * open_tokens && open_tokens > 0 {
            true => Err(Problem(format!("{} rows were computed without a new token", self.repeated_rows))),
            false => Ok(()),
        }
    }
}
