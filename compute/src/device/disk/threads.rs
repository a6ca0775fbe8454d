//! A thread pool for blocking reads; a single thread cannot saturate the bus to the device.

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use super::block::{Block, ReadStatus};

/// A finished read and its status, which is never [`ReadStatus::Retry`].
pub type Outcome = (Block, ReadStatus);

#[derive(Default)]
struct Queue {
    blocks: VecDeque<Block>,
    stop: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wakeup: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub struct Threads {
    shared: Arc<Shared>,
    outcomes: Receiver<Outcome>,
    threads: Vec<JoinHandle<()>>,
}

impl Threads {
    pub fn start(count: usize) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let (sender, outcomes) = mpsc::channel();
        let mut this = Self { shared, outcomes, threads: Vec::new() };
        for i in 0..count.max(1) {
            let (shared, sender) = (this.shared.clone(), sender.clone());
            let thread = std::thread::Builder::new().name(format!("reader-{i}")).spawn(move || work(&shared, &sender));
            this.threads.push(thread?);
        }
        Ok(this)
    }

    /// Queues a read for the worker threads.
    pub fn push(&self, block: Block) {
        self.shared.lock().blocks.push_back(block);
        self.shared.wakeup.notify_one();
    }

    /// Returns a finished read, waiting for one if `wait`. Also returns `None` if all threads have exited.
    pub fn take(&self, wait: bool) -> Option<Outcome> {
        if wait { self.outcomes.recv().ok() } else { self.outcomes.try_recv().ok() }
    }
}

fn work(shared: &Shared, outcomes: &Sender<Outcome>) {
    loop {
        let mut queue = shared.lock();
        let mut block = loop {
            if queue.stop {
                return;
            }
            match queue.blocks.pop_front() {
                Some(block) => break block,
                None => queue = shared.wakeup.wait(queue).unwrap_or_else(PoisonError::into_inner),
            }
        };
        drop(queue);
        let next = block.read();
        if outcomes.send((block, next)).is_err() {
            return;
        }
    }
}

/// Joins the workers, so that none writes to a read's destination afterward.
impl Drop for Threads {
    fn drop(&mut self) {
        self.shared.lock().stop = true;
        self.shared.wakeup.notify_all();
        for thread in self.threads.drain(..) {
            // A worker's panic was already reported by the panic hook.
            let _ = thread.join();
        }
    }
}
