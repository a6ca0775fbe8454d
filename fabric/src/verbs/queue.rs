//! A connection's send queue: tracks in-flight work requests and the resources that each holds until it completes.
//!
//! Signaling is selective: a completion also covers all earlier work requests. The send queue never exceeds its depth,
//! and its private completion queue is large enough even if every work request fails at once.

use std::sync::Arc;

use arrayvec::ArrayVec;

use super::objects::{CHAIN, Channel, Cq, Path, Qp, Srq};
use super::request::{LocalData, Work, WorkRequest};
use super::sys::{IBV_WC_SUCCESS, IBV_WC_WR_FLUSH_ERR, ibv_wc};
use super::wire::Endpoint;
use crate::Result;

/// At least one in this many work requests is signaled.
const SIGNAL_EVERY: u32 = 16;

/// Completions read per `ibv_poll_cq` call.
const POLL_BATCH: usize = 16;

/// The resources that a work request holds until it completes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Holds {
    /// The work request ends a caller's write, whose source memory may be reused after the completion.
    pub write: bool,
    /// The work request occupies a slot of the sender's ring buffer for non-inline SEND payloads.
    pub slot: bool,
    /// The work request binds a memory window for this region id; the peer gets the rkey after the completion.
    pub window: Option<u32>,
}

/// The completion status of a failed work request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failed(pub u32);

/// A queue pair with its send completion queue.
pub struct SendQueue {
    qp: Qp,
    cq: Arc<Cq>,
    /// Indexed by `wr_id` modulo the length, which is a power of two and at least the queue depth.
    held: Box<[Holds]>,
    posted: u64,
    done: u64,
    /// Work requests since the last signaled one.
    unsignaled: u32,
    failed: Option<Failed>,
    /// This side moved the queue pair to the error state.
    failed_locally: bool,
}

/// Work requests that are posted in one call.
pub struct Batch<'a> {
    requests: ArrayVec<WorkRequest<'a>, CHAIN>,
    holds: ArrayVec<Holds, CHAIN>,
}

impl<'a> Batch<'a> {
    pub fn new() -> Self {
        Self { requests: ArrayVec::new(), holds: ArrayVec::new() }
    }

    /// A batch holds at most [`CHAIN`] work requests.
    pub fn push(&mut self, work: Work<'a>, source: LocalData<'a>, holds: Holds) {
        self.requests.push(WorkRequest { id: 0, work, source, signaled: false });
        self.holds.push(holds);
    }

    pub fn len(&self) -> usize {
        self.requests.len()
    }
}

impl SendQueue {
    /// Creates a queue pair with a send queue of `depth` work requests.
    pub fn new(
        pd: &Arc<super::device::Pd>,
        channel: &Arc<Channel>,
        srq: &Arc<Srq>,
        recv_cq: &Arc<Cq>,
        depth: u32,
    ) -> Result<Self> {
        // One spare entry: an exactly full completion queue has been seen to be reported as overrun.
        let cq = Arc::new(Cq::new(channel, depth + 1)?);
        let qp = Qp::new(pd, srq, &cq, recv_cq, depth)?;
        let held = vec![Holds::default(); (qp.depth as usize).next_power_of_two()].into();
        Ok(Self { qp, cq, held, posted: 0, done: 0, unsignaled: 0, failed: None, failed_locally: false })
    }

    pub fn number(&self) -> u32 {
        self.qp.number()
    }

    /// Maximum inline payload in bytes.
    pub fn inline(&self) -> usize {
        self.qp.inline as usize
    }

    /// Moves the queue pair to INIT on `port`.
    pub fn initialize(&self, port: u8, pkey_index: u16) -> Result<()> {
        self.qp.initialize(port, pkey_index)
    }

    /// Moves the queue pair to RTS, connected to `peer`.
    pub fn connect(&self, path: &Path, peer: &Endpoint, first_psn: u32) -> Result<()> {
        self.qp.connect(path, peer, first_psn)
    }

    /// Moves the queue pair to the error state, which flushes all outstanding work requests.
    pub fn fail(&mut self) -> Result<()> {
        self.failed_locally = true;
        self.qp.fail()
    }

    /// Returns true if the queue pair is in the error state although [`reap`](Self::reap) saw no failure and `fail` was
    /// not called, which points to an invalid request from the peer.
    pub fn was_broken_by_peer(&self) -> bool {
        self.failed.is_none() && !self.failed_locally && self.qp.is_in_error_state()
    }

    /// The number of work requests that may be posted now.
    #[inline]
    pub fn free_entries(&self) -> usize {
        self.qp.depth as usize - (self.posted - self.done) as usize
    }

    /// Returns true if `reap` has seen a failed work request.
    #[inline]
    pub fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Returns true if any work request is in flight.
    #[inline]
    pub fn busy(&self) -> bool {
        self.posted > self.done
    }

    /// Posts a batch in one call. It must fit in [`free_entries`](Self::free_entries).
    pub fn post(&mut self, batch: &mut Batch<'_>) -> Result<()> {
        debug_assert!(batch.len() <= self.free_entries());
        for (request, holds) in batch.requests.iter_mut().zip(&batch.holds) {
            (request.id, request.signaled) = self.hold(*holds);
        }
        self.qp.post(&batch.requests)
    }

    /// Posts one work request; the queue must have a free entry. Always inlined, so that the branches on `work` and
    /// `source` fold away.
    #[inline(always)]
    pub fn post_one(&mut self, work: Work<'_>, source: LocalData<'_>, holds: Holds) -> Result<()> {
        debug_assert!(self.free_entries() > 0);
        let (id, signaled) = self.hold(holds);
        self.qp.post_one(&WorkRequest { id, work, source, signaled })
    }

    /// Records the resources of the next work request. Returns its `wr_id` and whether to signal it.
    #[inline(always)]
    fn hold(&mut self, holds: Holds) -> (u64, bool) {
        self.unsignaled += 1;
        // Signal work requests whose completion is awaited, and others periodically to free send queue entries.
        let signaled = holds.write || holds.window.is_some() || self.unsignaled >= SIGNAL_EVERY;
        if signaled {
            self.unsignaled = 0;
        }
        let id = self.posted;
        let at = self.index(id);
        self.held[at] = holds;
        self.posted += 1;
        (id, signaled)
    }

    /// The index in `held` for a `wr_id`.
    #[inline]
    fn index(&self, id: u64) -> usize {
        id as usize & (self.held.len() - 1)
    }

    /// Ensures that a completion will cover the last work request: if it was unsignaled, posts a signaled zero-length
    /// write.
    pub fn signal_last(&mut self) -> Result<()> {
        if self.unsignaled == 0 || self.free_entries() == 0 {
            return Ok(());
        }
        self.probe()
    }

    /// Posts a signaled zero-length write, which the peer's device acknowledges without consuming a receive.
    pub fn probe(&mut self) -> Result<()> {
        self.unsignaled = SIGNAL_EVERY;
        self.post_one(Work::Write { address: 0, rkey: 0, immediate: None }, LocalData::Nothing, Holds::default())
    }

    /// Polls completions and passes the resources of each completed work request to `free`. After a failure, every call
    /// returns that first failure.
    pub fn reap(&mut self, mut free: impl FnMut(Holds)) -> Result<std::result::Result<(), Failed>> {
        if self.posted == self.done {
            return Ok(Ok(()));
        }
        if let Some(failed) = self.failed {
            return Ok(Err(failed));
        }
        let mut completions = ArrayVec::<ibv_wc, POLL_BATCH>::new();
        loop {
            self.cq.poll(&mut completions)?;
            for completion in &completions {
                if completion.status != IBV_WC_SUCCESS {
                    let failed = Failed(completion.status);
                    self.failed = Some(failed);
                    return Ok(Err(failed));
                }
                // Bound `wr_id` by `posted`, in case a faulty device reports an id that was never posted.
                while self.done <= completion.wr_id && self.done < self.posted {
                    let at = self.index(self.done);
                    free(std::mem::take(&mut self.held[at]));
                    self.done += 1;
                }
            }
            if completions.len() < POLL_BATCH {
                return Ok(Ok(()));
            }
        }
    }

    /// Requests an event on the channel for the next completion.
    pub fn arm(&self) -> Result<()> {
        self.cq.arm()
    }
}

/// Returns true if the work request was flushed because the queue pair was already in the error state.
pub fn is_flush(failed: Failed) -> bool {
    failed.0 == IBV_WC_WR_FLUSH_ERR
}
