//! Model-checks the rBlock table with loom: interleavings of two or three threads in the C11 memory model. A block's
//! contents are a loom cell that every holder writes, so a block with two holders, or one handed over without a
//! happens-before edge from its last holder, shows up as a data race.
//!
//! Every model runs twice: once with plain loads, which may return stale values, and once with every access turned into
//! a read-modify-write. The second run is needed because loom 0.7 checks for a race only against the last access to an
//! atomic: in "load, then compare-and-swap" a thread's own load hides another thread's, and most orders are never
//! explored. Read-modify-writes hide nothing.
//!
//! The table's source is compiled again here, against these atomics.
#![allow(dead_code)]

#[path = "../src/entry.rs"]
mod entry;
#[path = "../src/heads.rs"]
mod heads;
#[path = "../src/rblock.rs"]
mod rblock;
#[path = "../src/table.rs"]
mod table;
mod sync {
    use std::cell::Cell;

    pub use loom::sync::atomic::{Ordering, fence};

    thread_local! {
        /// Turns loads and stores into read-modify-writes. loom runs all threads of a model on one OS thread.
        pub static STRONG: Cell<bool> = const { Cell::new(false) };
    }

    macro_rules! atomic {
        ($name:ident, $value:ty) => {
            pub struct $name(loom::sync::atomic::$name);

            impl $name {
                pub fn new(value: $value) -> Self {
                    Self(loom::sync::atomic::$name::new(value))
                }

                pub fn load(&self, order: Ordering) -> $value {
                    if STRONG.get() { self.0.fetch_add(0, order) } else { self.0.load(order) }
                }

                pub fn store(&self, value: $value, order: Ordering) {
                    if STRONG.get() {
                        self.0.swap(value, order);
                    } else {
                        self.0.store(value, order);
                    }
                }

                pub fn fetch_add(&self, value: $value, order: Ordering) -> $value {
                    self.0.fetch_add(value, order)
                }

                pub fn fetch_sub(&self, value: $value, order: Ordering) -> $value {
                    self.0.fetch_sub(value, order)
                }

                pub fn compare_exchange_weak(
                    &self,
                    from: $value,
                    to: $value,
                    success: Ordering,
                    failure: Ordering,
                ) -> Result<$value, $value> {
                    self.0.compare_exchange(from, to, success, failure)
                }
            }
        };
    }

    atomic!(AtomicU32, u32);
    atomic!(AtomicU64, u64);

    pub fn spin_loop() {
        loom::thread::yield_now();
    }

    pub const SHARDS: usize = 2;

    loom::thread_local! {
        /// The free-list shard that a model thread tries first.
        pub static HOME: Cell<usize> = Cell::new(0);
    }

    pub fn home() -> usize {
        HOME.with(Cell::get)
    }
}

use loom::cell::Cell;
use loom::sync::Arc;
use loom::thread;
use rblock::LoanId;
use table::{BlockRef, RBlockTable, Released, State};

/// A table and the contents of its blocks.
struct Pool {
    table: RBlockTable,
    bytes: Vec<Cell<u32>>,
}

impl Pool {
    fn new(blocks: u32) -> Arc<Self> {
        Arc::new(Self { table: RBlockTable::new(blocks), bytes: (0..blocks).map(|_| Cell::new(0)).collect() })
    }

    /// A pool of one block that is named, contains 5, and has one reference.
    fn with_named_block() -> (Arc<Self>, BlockRef) {
        let pool = Self::new(1);
        let block = pool.table.alloc().unwrap();
        pool.touch(block.index, 5);
        pool.table.name(block).unwrap();
        (pool, block)
    }

    /// Allocates and overwrites a block if one is free.
    fn reuse(&self) -> bool {
        self.table.alloc().inspect(|block| self.touch(block.index, 6)).is_some()
    }

    /// `(free, cached, used)`, after checking the counters against the entries.
    fn counts(&self) -> (u32, u32, u32) {
        let counts = self.table.check_invariants().unwrap();
        (counts.free, counts.cached, counts.used)
    }

    /// Writes and reads a block to which the caller must have exclusive access.
    fn touch(&self, block: u32, value: u32) {
        self.bytes[block as usize].set(value);
        assert_eq!(self.bytes[block as usize].get(), value);
    }
}

fn spawn<T: 'static>(pool: &Arc<Pool>, work: impl FnOnce(&Pool) -> T + 'static) -> thread::JoinHandle<T> {
    let pool = pool.clone();
    thread::spawn(move || work(&pool))
}

/// Runs `model` in every interleaving with at most `preemptions` preemptions, with weak and then strong accesses, and
/// prints the number of interleavings.
fn explore(name: &str, preemptions: Option<usize>, model: impl Fn() + Sync + Send + Copy + 'static) {
    use std::sync::atomic::{AtomicU64, Ordering};
    for strong in [false, true] {
        sync::STRONG.set(strong);
        let runs = std::sync::Arc::new(AtomicU64::new(0));
        let count = runs.clone();
        let mut builder = loom::model::Builder::new();
        builder.preemption_bound = preemptions;
        builder.check(move || {
            count.fetch_add(1, Ordering::Relaxed);
            model();
        });
        let runs = runs.load(Ordering::Relaxed);
        println!("{name}, {} accesses: {runs} interleavings", if strong { "strong" } else { "weak" });
        assert!(!strong || runs > 1, "the model has no concurrency");
    }
}

#[test]
fn release_happens_before_the_next_alloc() {
    explore("alloc/release", Some(3), || {
        let pool = Pool::new(2);
        let threads: Vec<_> = (1..=2)
            .map(|me| {
                let pool = pool.clone();
                thread::spawn(move || {
                    for _ in 0..2 {
                        if let Some(block) = pool.table.alloc() {
                            pool.touch(block.index, me);
                            assert_eq!(pool.table.release(block), Ok(Released::Freed));
                            assert!(pool.table.release(block).is_err(), "freed twice");
                        }
                    }
                })
            })
            .collect();
        threads.into_iter().for_each(|t| t.join().unwrap());
        assert_eq!(pool.table.check_invariants().map(|c| c.free), Ok(2));
    });
}

#[test]
fn three_threads_get_exclusive_access_to_one_block() {
    explore("one block", Some(3), || {
        let pool = Pool::new(1);
        let work = |me: u32, pool: Arc<Pool>| {
            if let Some(block) = pool.table.alloc() {
                pool.touch(block.index, me);
                assert_eq!(pool.table.release(block), Ok(Released::Freed));
            }
        };
        let a = pool.clone();
        let b = pool.clone();
        let threads = [thread::spawn(move || work(1, a)), thread::spawn(move || work(2, b))];
        work(3, pool.clone());
        threads.into_iter().for_each(|t| t.join().unwrap());
        assert_eq!(pool.table.check_invariants().map(|c| c.free), Ok(1));
    });
}

#[test]
fn the_free_list_is_aba_safe() {
    explore("aba", Some(3), || {
        let pool = Pool::new(3);
        let other = pool.clone();
        // While this thread is about to pop block 0, the other thread pops 0 and 1 and pushes 0 back on top of 2.
        let thread = thread::spawn(move || {
            let first = other.table.alloc().unwrap();
            let second = other.table.alloc().unwrap();
            other.touch(second.index, 1);
            assert_eq!(other.table.release(first), Ok(Released::Freed));
        });
        let mine = pool.table.alloc().unwrap();
        pool.touch(mine.index, 2);
        thread.join().unwrap();
        let counts = pool.table.check_invariants().unwrap();
        assert_eq!((counts.free, counts.used), (1, 2));
    });
}

#[test]
fn a_reservation_is_all_or_nothing() {
    explore("reserve", None, || {
        let pool = Pool::new(3);
        let other = pool.clone();
        let reserve = |pool: &Pool, loan: u32| {
            let blocks = pool.table.reserve(2, LoanId(loan))?;
            blocks.iter().for_each(|b| pool.touch(b.index, loan));
            Some(blocks)
        };
        let thread = thread::spawn(move || reserve(&other, 1));
        let mine = reserve(&pool, 2);
        let other_blocks = thread.join().unwrap();
        assert!(mine.is_some() != other_blocks.is_some(), "exactly one of the two reservations must succeed");
        let counts = pool.table.check_invariants().unwrap();
        assert_eq!((counts.free, counts.used), (1, 2));
    });
}

#[test]
fn a_loan_that_expires_during_repayment_is_freed_once() {
    explore("free loan", None, || {
        let pool = Pool::new(2);
        let loan = LoanId(9);
        let [first, second] = pool.table.reserve(2, loan).unwrap()[..] else { panic!("two blocks are free") };
        let expiry = spawn(&pool, move |pool| pool.table.release(first).is_ok());
        let reuse = spawn(&pool, Pool::reuse);
        let repaid = pool.table.release(first).is_ok();
        assert!(repaid != expiry.join().unwrap(), "exactly one thread must free the block");
        let reused = u32::from(reuse.join().unwrap());
        assert_eq!((pool.table.writer(first.index), pool.table.writer(second.index)), (None, Some(loan)));
        assert_eq!(pool.counts(), (1 - reused, 0, 1 + reused));
    });
}

#[test]
fn a_published_block_is_fully_written() {
    explore("publish", None, || {
        let pool = Pool::new(1);
        let loan = LoanId(1);
        let block = pool.table.reserve(1, loan).unwrap()[0];
        let writer = spawn(&pool, move |pool| {
            pool.bytes[0].set(42);
            assert!(pool.table.publish(block.index, LoanId(2)).is_err());
            assert_eq!(pool.table.publish(block.index, loan), Ok(block));
        });
        if pool.table.retain(block).is_ok() {
            assert_eq!(pool.bytes[0].get(), 42);
            assert_eq!(pool.table.writer(block.index), None);
        }
        writer.join().unwrap();
    });
}

#[test]
fn a_block_published_while_its_loan_ends_is_cached_or_freed() {
    explore("publish/release", None, || {
        let pool = Pool::new(1);
        let loan = LoanId(1);
        let block = pool.table.reserve(1, loan).unwrap()[0];
        let lane = spawn(&pool, move |pool| {
            pool.table.publish(block.index, loan).and_then(|published| pool.table.name(published)).is_ok()
        });
        let released = pool.table.release(block).unwrap();
        let next = pool.table.reserve(1, LoanId(2));
        let named = lane.join().unwrap();
        assert_eq!(released, if named { Released::Cached } else { Released::Freed });
        assert_eq!(next.is_some(), !named);
        assert_eq!(pool.table.writer(0), next.map(|_| LoanId(2)), "published a block of the next loan");
        assert_eq!(pool.counts(), if named { (0, 1, 0) } else { (0, 0, 1) });
    });
}

#[test]
fn eviction_and_a_cache_hit_never_both_get_the_block() {
    explore("evict/retain", None, || {
        let (pool, block) = Pool::with_named_block();
        assert_eq!(pool.table.release(block), Ok(Released::Cached));
        let evict = spawn(&pool, move |pool| pool.table.evict(block).is_ok() && pool.reuse());
        let hit = pool.table.retain(block).is_ok();
        if hit {
            assert_eq!(pool.bytes[0].get(), 5, "a retained block must keep its contents");
        }
        assert!(hit != evict.join().unwrap(), "exactly one of them must succeed");
        assert_eq!(pool.counts(), (0, 0, 1));
    });
}

#[test]
fn reads_under_a_reference_happen_before_eviction() {
    explore("release/evict", None, || {
        let (pool, block) = Pool::with_named_block();
        let evict = spawn(&pool, move |pool| pool.table.evict(block).is_ok() && pool.reuse());
        assert_eq!(pool.bytes[0].get(), 5);
        assert_eq!(pool.table.release(block), Ok(Released::Cached));
        let evicted = evict.join().unwrap();
        assert_eq!(pool.counts(), if evicted { (0, 0, 1) } else { (0, 1, 0) });
    });
}

#[test]
fn a_named_block_survives_its_last_release_for_a_concurrent_retain() {
    explore("release/retain, named", None, || {
        let (pool, block) = Pool::with_named_block();
        let release = spawn(&pool, move |pool| pool.table.release(block).unwrap());
        let was_cached = pool.table.retain(block).unwrap();
        assert_eq!(release.join().unwrap(), if was_cached { Released::Cached } else { Released::Shared });
        assert_eq!(pool.table.entry(0).unwrap().state, State::Held { refs: 1, named: true });
        assert_eq!(pool.counts(), (0, 0, 1));
    });
}

#[test]
fn a_retain_never_revives_a_freed_block() {
    explore("release/retain, unnamed", None, || {
        let pool = Pool::new(1);
        let block = pool.table.alloc().unwrap();
        let release = spawn(&pool, move |pool| pool.table.release(block) == Ok(Released::Freed) && pool.reuse());
        let retained = pool.table.retain(block).is_ok();
        if retained {
            assert_eq!(pool.bytes[0].get(), 0);
        }
        assert!(retained != release.join().unwrap());
        assert_eq!(pool.table.entry(0).unwrap().state, State::Held { refs: 1, named: false });
    });
}

#[test]
fn a_block_named_during_its_last_release_is_cached_or_freed() {
    explore("name/release", None, || {
        let pool = Pool::new(1);
        let block = pool.table.alloc().unwrap();
        let name = spawn(&pool, move |pool| pool.table.name(block).is_ok());
        let released = pool.table.release(block).unwrap();
        let named = name.join().unwrap();
        let expected = if named { (Released::Cached, (0, 1, 0)) } else { (Released::Freed, (1, 0, 0)) };
        assert_eq!((released, pool.counts()), expected);
    });
}

#[test]
fn a_block_unnamed_during_its_last_release_is_freed_once() {
    explore("unname/release", None, || {
        let (pool, block) = Pool::with_named_block();
        let clear = spawn(&pool, move |pool| {
            pool.table.unname(block).unwrap();
            pool.reuse()
        });
        assert_eq!(pool.bytes[0].get(), 5);
        pool.table.release(block).unwrap();
        let reused = u32::from(clear.join().unwrap());
        assert_eq!(pool.counts(), (1 - reused, 0, reused));
        assert_eq!(pool.table.entry(0).unwrap().generation, 1);
    });
}

/// The counter follows the entry, so a decrement can overtake the increment that it undoes.
#[test]
fn the_cached_counter_never_underflows() {
    explore("cached counter", Some(3), || {
        let pool = Pool::new(3);
        let [block, ..] = [(); 3].map(|()| pool.table.alloc().unwrap());
        pool.table.name(block).unwrap();
        let release = spawn(&pool, move |pool| pool.table.release(block).unwrap());
        pool.table.retain(block).unwrap();
        let seen = pool.table.counts();
        assert!(seen.cached <= 1 && seen.used >= 2 && seen.free == 0, "{seen:?}");
        pool.table.release(block).unwrap();
        release.join().unwrap();
        assert_eq!(pool.counts(), (0, 1, 2));
    });
}

#[test]
fn the_last_of_two_holders_frees() {
    explore("release/release", None, || {
        let pool = Pool::new(1);
        let block = pool.table.alloc().unwrap();
        pool.table.retain(block).unwrap();
        let read_and_release = move |pool: &Pool| {
            let _ = pool.bytes[0].get();
            pool.table.release(block).unwrap() == Released::Freed
        };
        let thread = spawn(&pool, read_and_release);
        assert!(read_and_release(&pool) != thread.join().unwrap(), "exactly one release must free the block");
        assert!(pool.reuse());
        assert!(pool.table.release(block).is_err() && pool.table.retain(block).is_err());
    });
}

/// Reads a block without a reference, while `free` frees it and the next owner overwrites it.
fn read_then_validate(pool: &Arc<Pool>, block: BlockRef, free: fn(&RBlockTable, BlockRef)) {
    use loom::sync::atomic::{AtomicU32, Ordering};

    let bytes = Arc::new(AtomicU32::new(1));
    let next_bytes = bytes.clone();
    let thread = spawn(pool, move |pool| {
        free(&pool.table, block);
        pool.table.alloc().unwrap();
        next_bytes.store(2, Ordering::Relaxed);
    });
    let seen = bytes.load(Ordering::Relaxed);
    if pool.table.is_unchanged(block) {
        assert_eq!(seen, 1, "read data of the block's next owner");
    }
    thread.join().unwrap();
}

#[test]
fn is_unchanged_validates_a_preceding_read() {
    explore("read, then check, with eviction", None, || {
        let (pool, block) = Pool::with_named_block();
        pool.table.release(block).unwrap();
        read_then_validate(&pool, block, |table, block| table.evict(block).unwrap());
    });
    explore("read, then check, with the end of a loan", None, || {
        let pool = Pool::new(1);
        let block = pool.table.reserve(1, LoanId(1)).unwrap()[0];
        read_then_validate(&pool, block, |table, block| assert_eq!(table.release(block), Ok(Released::Freed)));
    });
}
