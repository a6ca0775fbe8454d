//! Uses loom to check every interleaving of the shared-memory transport's sleep/wake protocol for lost wakeups.
//!
//! `RUSTFLAGS="--cfg loom" cargo test -p distkv-fabric --test fabric --release loom_bell`
#![cfg(loom)]

#[path = "../src/shm/doorbell.rs"]
mod bell;

use bell::{AWAKE, FOR_ENTRIES, FOR_ENTRIES_OR_SPACE, Word};
use loom::sync::Arc;
use loom::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use loom::sync::atomic::{AtomicBool, AtomicU64, fence};
use loom::thread;

struct Bell<'a>(&'a AtomicU64);

impl Word for Bell<'_> {
    fn load(&self) -> u64 {
        self.0.load(Relaxed)
    }
    fn store(&self, value: u64) {
        self.0.store(value, Relaxed);
    }
    fn swap(&self, value: u64) -> u64 {
        self.0.swap(value, Relaxed)
    }
    fn fence() {
        fence(SeqCst);
    }
}

#[derive(Default)]
struct Channel {
    bell: AtomicU64,
    published: AtomicU64,
    /// True once a doorbell packet has been sent to the sleeper's socket.
    rung: AtomicBool,
}

/// Producers publish while the consumer goes to sleep. The consumer must either see an entry or be woken.
fn check_no_lost_wakeup(producers: u64, waits_for: u64, publishes: u64) {
    loom::model(move || {
        let link = Arc::new(Channel::default());
        let threads: Vec<_> = (0..producers)
            .map(|_| {
                let link = Arc::clone(&link);
                thread::spawn(move || {
                    link.published.fetch_add(1, Release);
                    if bell::must_ring(&Bell(&link.bell), publishes) {
                        link.rung.store(true, Release);
                    }
                })
            })
            .collect();
        bell::prepare_to_sleep([(Bell(&link.bell), waits_for)].into_iter());
        let seen = link.published.load(Acquire);
        for thread in threads {
            thread.join().unwrap();
        }
        // A consumer that saw an entry does not sleep. Otherwise a producer must have rung the doorbell.
        let published = link.published.load(Acquire);
        assert_eq!(published, producers);
        assert!(seen > 0 || link.rung.load(Acquire), "lost wakeup: asleep with an entry pending");
        bell::mark_awake(&Bell(&link.bell));
        assert_eq!(link.bell.load(Relaxed), AWAKE);
    });
}

#[test]
fn entry_wakes_a_thread_waiting_for_entries() {
    check_no_lost_wakeup(1, FOR_ENTRIES, FOR_ENTRIES);
    check_no_lost_wakeup(2, FOR_ENTRIES, FOR_ENTRIES);
    check_no_lost_wakeup(1, FOR_ENTRIES_OR_SPACE, FOR_ENTRIES);
}

#[test]
fn free_space_wakes_a_thread_waiting_for_space() {
    check_no_lost_wakeup(1, FOR_ENTRIES_OR_SPACE, FOR_ENTRIES_OR_SPACE);
}

#[test]
fn free_space_does_not_wake_a_thread_waiting_for_entries() {
    loom::model(|| {
        let bell = Arc::new(AtomicU64::new(AWAKE));
        let producer = thread::spawn({
            let bell = Arc::clone(&bell);
            move || assert!(!bell::must_ring(&Bell(&bell), FOR_ENTRIES_OR_SPACE))
        });
        bell::prepare_to_sleep([(Bell(&bell), FOR_ENTRIES)].into_iter());
        producer.join().unwrap();
        assert_eq!(bell.load(Relaxed), FOR_ENTRIES, "the sleeper's bell is still set");
    });
}
