//! The state of a rank's links that all its threads share: why the instance has ended, and the deadline of its work.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use distkv_fabric::Waker;

use crate::updates::lock;

const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// Why an instance's links have ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ending {
    #[error("the instance was stopped")]
    Stopped,
    #[error("{0}")]
    Failed(String),
}

#[derive(Default)]
pub(super) struct State {
    ending: OnceLock<Ending>,
    pub drain: AtomicBool,
    /// A follower has made progress since this was last cleared.
    pub has_progressed: AtomicBool,
    /// When the work in progress began, how long it may take, and its name.
    work: Mutex<Option<(Instant, Duration, &'static str)>>,
    /// When an RDMA connection between two of the instance's ranks was last known to be interrupted.
    pub interrupted: Mutex<Option<Instant>>,
    /// One of this rank's was interrupted since this was last cleared.
    pub has_interruption: AtomicBool,
    /// Steps also use connections between hosts whose interruptions this rank cannot see.
    has_unseen_network: AtomicBool,
    /// Wakes the [carrier](super::carrier), if there is one.
    pub carrier: Mutex<Option<Waker>>,
}

/// The state of a rank's links, for any thread.
#[derive(Clone)]
pub struct Watch {
    pub(super) state: Arc<State>,
    waker: Waker,
    /// This rank, as messages name it.
    pub(super) name: Arc<str>,
    /// See [`Patience::pause`](super::Patience::pause).
    pub(super) max_pause: Duration,
}

impl Watch {
    /// `waker` wakes the thread of the links.
    pub(super) fn new(name: &str, waker: Waker, max_pause: Duration) -> Self {
        Self { state: Arc::default(), waker, name: name.into(), max_pause }
    }

    pub fn ending(&self) -> Option<&Ending> {
        self.state.ending.get()
    }

    pub fn check(&self) -> Result<(), Ending> {
        self.ending().cloned().map_or(Ok(()), Err)
    }

    /// Ends the instance because this rank cannot continue. Returns the first reason.
    pub fn fail(&self, reason: impl std::fmt::Display) -> Ending {
        self.end(Ending::Failed(format!("{} failed: {reason}", self.name)))
    }

    /// Ends the instance without an error.
    pub fn stop(&self) {
        self.end(Ending::Stopped);
    }

    pub(super) fn end(&self, ending: Ending) -> Ending {
        let first = self.state.ending.get_or_init(|| ending).clone();
        self.waker.wake();
        if let Some(waker) = &*lock(&self.state.carrier) {
            waker.wake();
        }
        first
    }

    /// Calls `work`, and ends the instance if that takes longer than `limit`. The message calls it `name`.
    pub fn within<T>(&self, limit: Option<Duration>, name: &'static str, work: impl FnOnce() -> T) -> T {
        *lock(&self.state.work) = limit.map(|limit| (Instant::now(), limit, name));
        let result = work();
        *lock(&self.state.work) = None;
        result
    }

    /// Gives the work in progress its whole time limit again.
    pub(super) fn note_progress(&self) {
        if let Some((begun, ..)) = &mut *lock(&self.state.work) {
            *begun = Instant::now();
        }
    }

    /// One of this rank's RDMA connections is interrupted.
    pub(super) fn note_interruption(&self) {
        *lock(&self.state.interrupted) = Some(Instant::now());
        self.state.has_interruption.store(true, Ordering::Relaxed);
    }

    /// Gives all work the time for an interruption, because NCCL retries between hosts without telling anyone.
    pub fn allow_for_unseen_interruptions(&self) {
        self.state.has_unseen_network.store(true, Ordering::Relaxed);
    }

    /// Fails if the work in progress has exceeded its limit.
    ///
    /// Work that may be near an interruption gets `max_pause` more.
    pub(super) fn check_work(&self) -> Result<(), Ending> {
        let Some((begun, limit, name)) = *lock(&self.state.work) else { return Ok(()) };
        let is_paused = self.state.has_unseen_network.load(Ordering::Relaxed)
            || lock(&self.state.interrupted).is_some_and(|last| begun < last + self.max_pause);
        let (pause, cause) = match is_paused {
            true => (self.max_pause, format!(" and {:.1?} for an interrupted network", self.max_pause)),
            false => (Duration::ZERO, String::new()),
        };
        if begun.elapsed() <= limit + pause {
            return Ok(());
        }
        Err(Ending::Failed(format!(
            "{name} has taken more than {limit:.1?} (--step-timeout-ms){cause}, so a rank hangs"
        )))
    }

    /// Asks the leader to finish its requests and stop the instance.
    pub fn request_drain(&self) {
        self.state.drain.store(true, Ordering::Release);
        self.waker.wake();
    }

    pub async fn ended(&self) -> Ending {
        loop {
            match self.check() {
                Ok(()) => tokio::time::sleep(WATCH_INTERVAL).await,
                Err(ending) => return ending,
            }
        }
    }

    pub async fn drain_requested(&self) {
        while !self.is_drain_requested() {
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    pub(super) fn is_drain_requested(&self) -> bool {
        self.state.drain.load(Ordering::Acquire)
    }
}
