//! The thread that drives [`WriteBack`]: it copies demoted blocks itself, and hands offers to the workers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use distkv_fabric::Waker;

use super::staging::copy_and_wait;
use super::wire::Scope;
use super::worker::Work;
use super::{Shared, add, lock};
use crate::kv::copy::{BlockCopier, Direction, HostBlocks};
use crate::kv::pool::KvPool;
use crate::prefix::write_back::{Demotion, Job, Offer, Outcome, WriteBack};

enum Event {
    /// A pool or a flag has changed.
    Wake,
    Offered(Offer, Outcome),
}

/// An offer on its way. Dropping it without a reply reports a failure.
pub(super) struct PendingOffer {
    pub offer: Offer,
    pub scope: Scope,
    outcome: Outcome,
    events: Sender<Event>,
}

impl PendingOffer {
    pub fn finish(mut self, stored: Vec<bool>) {
        self.outcome = Outcome::Stored(stored);
    }
}

impl Drop for PendingOffer {
    fn drop(&mut self) {
        let _ = self.events.send(Event::Offered(self.offer.clone(), self.outcome.clone()));
    }
}

#[derive(Default)]
struct State {
    /// `None` while the node has no pool.
    policy: Mutex<Option<WriteBack>>,
    draining: AtomicBool,
    /// The policy has been told to drain.
    drain_started: AtomicBool,
    stopped: AtomicBool,
}

pub(super) struct Handle {
    state: Arc<State>,
    events: Sender<Event>,
}

impl Handle {
    pub fn drain(&self) {
        self.raise(&self.state.draining);
    }

    pub fn is_drained(&self) -> bool {
        self.state.drain_started.load(Ordering::Acquire)
            && lock(&self.state.policy).as_ref().is_none_or(WriteBack::is_drained)
    }

    pub fn stop(&self) {
        self.raise(&self.state.stopped);
    }

    fn raise(&self, flag: &AtomicBool) {
        flag.store(true, Ordering::Release);
        let _ = self.events.send(Event::Wake);
    }
}

pub(super) struct Driver {
    shared: Arc<Shared>,
    state: Arc<State>,
    sender: Sender<Event>,
    events: Receiver<Event>,
    start: Instant,
    /// The pools of the current policy.
    pools: Vec<Arc<KvPool>>,
    /// The main pool's copier, if there is a host tier.
    copier: Option<Box<dyn BlockCopier>>,
    offering: bool,
}

pub(super) fn driver(shared: Arc<Shared>) -> (Handle, Driver) {
    let ((sender, events), state) = (mpsc::channel(), Arc::<State>::default());
    let handle = Handle { state: state.clone(), events: sender.clone() };
    let start = Instant::now();
    (handle, Driver { shared, state, sender, events, start, pools: Vec::new(), copier: None, offering: false })
}

impl Driver {
    pub fn run(mut self) {
        let sender = self.sender.clone();
        let waker = Waker::new(move || drop(sender.send(Event::Wake)));
        while !self.state.stopped.load(Ordering::Acquire) {
            self.follow_pools();
            self.pools.iter().for_each(|pool| pool.cache().notify_on_change(&waker));
            let (now, draining) = (self.start.elapsed(), self.state.draining.load(Ordering::Acquire));
            let next = self.with_policy(|policy| {
                if draining {
                    policy.drain();
                }
                (policy.next(now, &self.shared.directory), policy.retry_at())
            });
            self.state.drain_started.store(draining, Ordering::Release);
            let (job, retry_at) = next.unwrap_or_default();
            let sleep =
                if job.is_some() { Some(Duration::ZERO) } else { retry_at.map(|time| time.saturating_sub(now)) };
            match job {
                Some(Job::Demote(blocks)) => {
                    let outcome = self.demote(&blocks);
                    self.with_policy(|policy| policy.finished(self.start.elapsed(), Job::Demote(blocks), outcome));
                }
                Some(Job::Offer(offer)) => self.offer(offer),
                None => {}
            }
            let mut event = sleep.map_or_else(|| self.events.recv().ok(), |sleep| self.events.recv_timeout(sleep).ok());
            while let Some(current) = event {
                if let Event::Offered(offer, outcome) = current {
                    self.offering = false;
                    self.with_policy(|policy| policy.finished(self.start.elapsed(), Job::Offer(offer), outcome));
                }
                event = self.events.try_recv().ok();
            }
        }
    }

    fn with_policy<T>(&self, action: impl FnOnce(&mut WriteBack) -> T) -> Option<T> {
        lock(&self.state.policy).as_mut().map(action)
    }

    /// Replaces the policy if the node has new pools.
    fn follow_pools(&mut self) {
        let pools = (self.shared.pools)();
        if self.offering || pools.iter().map(Arc::as_ptr).eq(self.pools.iter().map(Arc::as_ptr)) {
            return;
        }
        self.copier = None;
        if let [main, _host, ..] = &pools[..] {
            self.copier = self.shared.copies.check(main.copier());
        }
        let mut policy = lock(&self.state.policy);
        *policy = None;
        *policy = pools.first().map(|main| WriteBack::new(main.clone(), pools.get(1).cloned()));
        self.pools = pools;
    }

    fn demote(&mut self, blocks: &[Demotion]) -> Outcome {
        let (Some(copier), Some(host)) = (&mut self.copier, self.pools.get(1)) else { return Outcome::Failed };
        let pairs: Vec<_> = blocks.iter().map(|block| (block.from.index, block.to.index)).collect();
        let copied = copy_and_wait(&mut **copier, Direction::OutOfPool, &HostBlocks::of_pool(host), &pairs);
        if self.shared.copies.check(copied).is_none() {
            // Dropping the copier waits for any part of the copy that has started.
            self.copier = self.pools[0].copier().ok();
            return Outcome::Failed;
        }
        add(&self.shared.counters.demoted_bytes, blocks.len() * host.shape().block_bytes());
        Outcome::Copied
    }

    fn offer(&mut self, offer: Offer) {
        self.offering = true;
        let scope = Scope { shape: *self.pools[0].shape(), cleared_at: self.shared.cleared_at() };
        let (peer, events) = (offer.peer, self.sender.clone());
        self.shared.submit(peer, Work::Offer(PendingOffer { offer, scope, outcome: Outcome::Failed, events }));
    }
}

impl Drop for Driver {
    /// Tells the scheduler that write-back has ended, also after a panic.
    fn drop(&mut self) {
        *lock(&self.state.policy) = None;
        self.state.drain_started.store(true, Ordering::Release);
    }
}
