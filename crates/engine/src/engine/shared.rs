//! The state that the engine thread shares with its handles: request intake and statistics.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distkv_kv::groups::LocalGroups;
use distkv_kv::pool::KvPool;
use distkv_schedule::capacity::Capacity;
use distkv_schedule::failure::Rejected;
use distkv_schedule::failure::RequestError;
use distkv_schedule::interface::Lendable;

use super::command::Command;
use super::handle::{EngineRequest, EngineStats, Submission, Submit};
use super::lost::Lost;
use super::preparer::Preparer;
use super::queue_limit::QueueLimit;
use crate::attention::stats::ExchangeStats;

pub(super) struct Shared {
    pub inbox: SyncSender<Command>,
    /// Requests are sent to it under the lock of `queue`.
    pub preparer: Preparer,
    pub stats: Mutex<EngineStats>,
    pub draining: Arc<AtomicBool>,
    pub max_model_len: usize,
    pub borrows: bool,
    /// The latest report of what creditors may lend.
    pub lendable: Mutex<Lendable>,
    /// The highest `cap` of all those reports.
    pub peak_lendable: AtomicUsize,
    /// If both are needed, `stats` is locked first.
    pub queue: Mutex<QueueLimit>,
    pub pool: Arc<KvPool>,
    pub local_groups: LocalGroups,
    pub exchange: Arc<ExchangeStats>,
    pub lost: Lost,
}

impl Shared {
    pub fn lock_stats(&self) -> MutexGuard<'_, EngineStats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn lock_queue(&self) -> MutexGuard<'_, QueueLimit> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_lendable(&self) -> MutexGuard<'_, Lendable> {
        self.lendable.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_lendable(&self, lendable: &Lendable) {
        self.peak_lendable.fetch_max(lendable.cap, Ordering::AcqRel);
        self.lock_lendable().clone_from(lendable);
    }

    /// True if the instance could once hold a longer context than it can now, even with the memory that will come back.
    pub fn has_lost_memory(&self) -> bool {
        let capacity = self.capacity();
        let lendable = self.lock_lendable();
        let longest = |blocks| Capacity { lendable: Some(blocks), ..capacity }.tokens().min(self.max_model_len);
        let avoided: usize = lendable.avoided.iter().map(|creditor| creditor.blocks).sum();
        longest(lendable.cap + lendable.away + avoided) < longest(self.peak_lendable.load(Ordering::Acquire))
    }

    fn capacity(&self) -> Capacity {
        let local = self.pool.blocks() as usize;
        let block_tokens = self.pool.shape().block_tokens as usize;
        Capacity { local, lendable: Some(self.lock_lendable().cap), groups: self.local_groups, block_tokens }
    }

    fn check_fits(&self, request: &EngineRequest) -> Result<(), Rejected> {
        let tokens = request.prompt.len() + request.resume.len() + 1;
        let is_new = request.resume.is_empty();
        // An embedding has no output, so its prompt may fill the context.
        let max_len = self.max_model_len.saturating_add((request.max_tokens == 0).into());
        let capacity = self.capacity();
        let lendable = self.lock_lendable();
        let closed = if is_new { lendable.retiring } else { 0 };
        let open = Capacity { lendable: Some(lendable.cap - closed), ..capacity };
        match open.unavailable(tokens, lendable.away + closed, &lendable.avoided).filter(|_| tokens <= max_len) {
            Some(RequestError::MemoryAway(message)) => Err(Rejected::MemoryAway(message)),
            Some(error) => Err(Rejected::Unavailable(error.to_string())),
            None => match max_len.min(Capacity { lendable: Some(lendable.cap), ..capacity }.tokens()) {
                limit if tokens > limit => Err(Rejected::TooLong { tokens, limit }),
                _ => Ok(()),
            },
        }
    }

    fn enqueue(&self, submission: Submission, is_resumed: bool) -> Result<(), Rejected> {
        // A drain waits for the requests that the node has accepted, wherever they run.
        if self.draining.load(Ordering::Acquire) && (!is_resumed || self.lost.reason().is_some()) {
            return Err(Rejected::Draining);
        }
        let request = &submission.request;
        match self.check_fits(request) {
            Err(Rejected::TooLong { .. }) if !request.resume.is_empty() && self.has_lost_memory() => {
                return Err(Rejected::Unavailable(RequestError::memory_lost().to_string()));
            }
            checked => checked?,
        }
        let tenant = request.flow.tenant;
        let weights = self.lock_stats().weights;
        self.lock_queue().send(tenant, is_resumed, || self.preparer.send(submission, weights))
    }
}

impl Submit for Shared {
    fn submit(&self, submission: Submission) -> Result<(), Rejected> {
        self.enqueue(submission, false)
    }

    fn resume(&self, submission: Submission) -> Result<(), Rejected> {
        self.enqueue(submission, true)
    }

    fn flush(&self) {
        self.preparer.flush();
    }

    fn stats(&self) -> EngineStats {
        let counts = self.pool.table().counts();
        let mut stats = self.lock_stats().clone();
        stats.queued = self.lock_queue().submitted();
        stats.blocks.total = counts.total as usize;
        stats.blocks.free = counts.free as usize;
        stats.blocks.cached = counts.cached as usize;
        stats.blocks.lent = self.pool.lent() as usize;
        stats.borrows = self.borrows;
        stats.lost = self.lost.reason();
        stats.partials_rejected = self.exchange.rejected();
        let capacity = self.capacity();
        stats.blocks.reach = capacity.reach();
        stats.reach_tokens = capacity.tokens();
        stats
    }
}
