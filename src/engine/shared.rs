//! The state that the engine thread shares with its handles: request intake and statistics.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::mpsc;

use super::command::Command;
use super::handle::{EngineStats, Output, Rejected, Request, Submit};
use super::lost::Lost;
use super::queue_limit::QueueLimit;
use crate::attention::exchange::ExchangeStats;
use crate::kv::groups::LocalGroups;
use crate::kv::pool::KvPool;

pub(super) struct Shared {
    pub inbox: SyncSender<Command>,
    pub stats: Mutex<EngineStats>,
    pub draining: Arc<AtomicBool>,
    pub max_model_len: usize,
    /// Local rBlocks plus the most that creditors may lend.
    pub reach: AtomicUsize,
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

    fn reach_tokens(&self) -> usize {
        let block_tokens = self.pool.shape().block_tokens as usize;
        self.local_groups.longest(self.reach.load(Ordering::Relaxed), block_tokens) * block_tokens
    }
}

impl Submit for Shared {
    fn submit(
        &self,
        request: Request,
        outputs: mpsc::UnboundedSender<Output>,
        cancelled: Arc<AtomicBool>,
    ) -> Result<(), Rejected> {
        if self.draining.load(Ordering::Acquire) {
            return Err(Rejected::Draining);
        }
        let limit = self.max_model_len.min(self.reach_tokens());
        let tokens = request.prompt.len() + request.resume.len() + 1;
        if tokens > limit {
            return Err(Rejected::TooLong { tokens, limit });
        }
        let (mut queue, tenant) = (self.lock_queue(), request.flow.tenant);
        if !queue.has_room_for(tenant) || self.inbox.try_send(Command::Submit { request, outputs, cancelled }).is_err()
        {
            return Err(Rejected::Overloaded { waiting: queue.waiting() });
        }
        queue.add(tenant);
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        let counts = self.pool.table().counts();
        let mut stats = self.lock_stats().clone();
        stats.queued = self.lock_queue().submitted();
        stats.blocks_total = counts.total as usize;
        stats.blocks_free = counts.free as usize;
        stats.blocks_cached = counts.cached as usize;
        stats.blocks_lent = self.pool.lent() as usize;
        stats.lost = self.lost.reason();
        stats.partials_rejected = self.exchange.rejected();
        stats.reach_blocks = self.reach.load(Ordering::Relaxed);
        stats.reach_tokens = self.reach_tokens();
        stats
    }
}
