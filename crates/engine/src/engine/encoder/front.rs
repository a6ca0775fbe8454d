//! The state that an encoder's thread shares with its handles: request intake and statistics.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::EncoderConfig;
use crate::engine::queue_limit::QueueLimit;
use crate::engine::{Command, EngineStats, InputSpan, Lost, Rejected, Submission, Submit};

pub(super) struct Front {
    inbox: SyncSender<Command>,
    max_len: usize,
    stats: Mutex<EngineStats>,
    /// If both are needed, `stats` is locked first.
    queue: Mutex<QueueLimit>,
    pub draining: Arc<AtomicBool>,
    pub lost: Lost,
}

impl Front {
    pub fn new(EncoderConfig { max_len, max_waiting, .. }: EncoderConfig, inbox: SyncSender<Command>) -> Self {
        let stats = EngineStats { reach_tokens: max_len, ..EngineStats::default() }.into();
        let queue = QueueLimit::new(max_waiting).into();
        Self { inbox, max_len, stats, queue, draining: Arc::default(), lost: Lost::default() }
    }

    pub fn lock_stats(&self) -> MutexGuard<'_, EngineStats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn lock_queue(&self) -> MutexGuard<'_, QueueLimit> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enqueue(&self, submission: Submission, is_resumed: bool) -> Result<(), Rejected> {
        if self.draining.load(Ordering::Acquire) && (!is_resumed || self.lost.reason().is_some()) {
            return Err(Rejected::Draining);
        }
        let tokens = InputSpan::longest(&submission.request.inputs, &submission.request.prompt);
        if tokens > self.max_len {
            return Err(Rejected::TooLong { tokens, limit: self.max_len });
        }
        let tenant = submission.request.flow.tenant;
        self.lock_queue().send(tenant, is_resumed, || self.inbox.try_send(Command::Submit(submission)).is_ok())
    }
}

impl Submit for Front {
    fn submit(&self, submission: Submission) -> Result<(), Rejected> {
        self.enqueue(submission, false)
    }

    fn resume(&self, submission: Submission) -> Result<(), Rejected> {
        self.enqueue(submission, true)
    }

    fn stats(&self) -> EngineStats {
        let stats = self.lock_stats();
        EngineStats { queued: self.lock_queue().submitted(), lost: self.lost.reason(), ..stats.clone() }
    }
}
