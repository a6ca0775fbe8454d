//! The doorbell protocol: a poster makes a wake-up system call only if the peer is asleep.
//!
//! Each side of an shm connection has a doorbell word, an atomic u64 in shared memory. It is 0 while the side runs, and
//! holds the wake-up condition while the side sleeps. The protocol follows Dekker's algorithm:
//!
//! | sleeper | poster |
//! |---|---|
//! | sets its doorbell word | publishes (or frees) an entry |
//! | full fence | full fence |
//! | checks the rings again; sleeps only if there is no work | reads the doorbell word; rings if it is set |
//!
//! One of the two fences comes first. If it is the sleeper's, the poster sees the doorbell word; otherwise the sleeper
//! sees the entry. So no wake-up is lost. `tests/loom_bell.rs` model-checks every interleaving of this code.

/// The atomic operations on a doorbell (sleep flag). A trait so that loom can substitute its own atomics.
pub trait Word {
    /// Relaxed load.
    fn load(&self) -> u64;
    /// Relaxed store.
    fn store(&self, value: u64);
    /// Relaxed swap.
    fn swap(&self, value: u64) -> u64;
    /// A sequentially consistent fence.
    fn fence();
}

pub const AWAKE: u64 = 0;
/// Wake-up condition: asleep until ring entries arrive.
pub const FOR_ENTRIES: u64 = 1;
/// Wake-up condition: asleep until ring entries arrive or space is freed in the outgoing ring.
pub const FOR_ENTRIES_OR_SPACE: u64 = 2;

/// Announces that this side is about to sleep. The caller must then check its wake-up condition once more, and sleep
/// only if it does not hold.
pub fn prepare_to_sleep<W: Word>(bells: impl Iterator<Item = (W, u64)>) {
    for (bell, condition) in bells {
        bell.store(condition);
    }
    W::fence();
}

/// Clears this side's doorbell (sleep flag) after a sleep, so that the peer sends no more wake-ups.
pub fn mark_awake<W: Word>(bell: &W) {
    bell.store(AWAKE);
}

/// Called after publishing or freeing a ring entry; returns true if the peer must be woken. A `threshold` of
/// [`FOR_ENTRIES`] wakes any sleeping peer, [`FOR_ENTRIES_OR_SPACE`] only a peer that waits for ring space.
pub fn must_ring<W: Word>(bell: &W, threshold: u64) -> bool {
    W::fence();
    // The sender that wakes the peer also clears the sleep flag, so that one sleep costs one system call.
    bell.load() >= threshold && bell.swap(AWAKE) >= threshold
}

impl Word for &std::sync::atomic::AtomicU64 {
    fn load(&self) -> u64 {
        std::sync::atomic::AtomicU64::load(self, std::sync::atomic::Ordering::Relaxed)
    }

    fn store(&self, value: u64) {
        std::sync::atomic::AtomicU64::store(self, value, std::sync::atomic::Ordering::Relaxed);
    }

    fn swap(&self, value: u64) -> u64 {
        std::sync::atomic::AtomicU64::swap(self, value, std::sync::atomic::Ordering::Relaxed)
    }

    fn fence() {
        std::sync::atomic::fence(std::sync::atomic::Ordering::SeqCst);
    }
}
