//! Tests the rBlock table with shuttle: more threads and longer programs than loom can explore exhaustively, under
//! thousands of random and PCT (priority-based) schedules. A failing schedule is printed and can be replayed.
//!
//! The table's source is compiled again here, against shuttle's atomics.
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
    pub use shuttle::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};

    pub fn spin_loop() {
        shuttle::thread::yield_now();
    }

    pub const SHARDS: usize = 3;

    /// Picks a random shard on every call, so a thread may free to a shard that it never allocates from.
    pub fn home() -> usize {
        use shuttle::rand::{Rng, thread_rng};
        thread_rng().gen_range(0..SHARDS)
    }
}

use std::sync::atomic::{AtomicU32, Ordering};

use rblock::LoanId;
use shuttle::rand::{Rng, thread_rng};
use shuttle::sync::Arc;
use shuttle::thread;
use table::{BlockRef, RBlockTable, Released};

const BLOCKS: u32 = 7;
const THREADS: u32 = 4;

/// Tracks the owner of each block, in std atomics that shuttle does not schedule.
struct Pool {
    table: RBlockTable,
    user: Vec<AtomicU32>,
}

impl Pool {
    fn take(&self, block: u32, me: u32) {
        assert_eq!(self.user[block as usize].swap(me, Ordering::SeqCst), 0, "block {block} has two owners");
    }

    fn give(&self, block: u32, me: u32) {
        assert_eq!(self.user[block as usize].swap(0, Ordering::SeqCst), me);
    }
}

fn random_operations(pool: &Pool, me: u32) {
    let table = &pool.table;
    let mut held: Vec<BlockRef> = Vec::new();
    let mut cached: Vec<BlockRef> = Vec::new();
    let mut loans: Vec<Vec<BlockRef>> = Vec::new();
    let mut stale: Vec<BlockRef> = Vec::new();
    let free = |block: BlockRef| {
        pool.give(block.index, me);
        assert_eq!(table.release(block), Ok(Released::Freed));
        assert!(table.release(block).is_err(), "freed twice");
        block
    };
    for step in 0..12 {
        match thread_rng().gen_range(0..10) {
            0 | 1 => held.extend(table.alloc().inspect(|block| pool.take(block.index, me))),
            2 => stale.extend(held.pop().map(free)),
            3 => {
                let Some(block) = held.pop() else { continue };
                table.name(block).unwrap();
                assert_eq!(table.release(block), Ok(Released::Cached));
                cached.push(block);
            }
            4 => {
                let Some(block) = cached.pop() else { continue };
                pool.give(block.index, me);
                assert_eq!(if step % 2 == 0 { table.evict(block) } else { table.unname(block) }, Ok(()));
                stale.push(block);
            }
            5 | 6 => {
                let loan = LoanId(me * 1000 + step);
                let n = thread_rng().gen_range(1..4);
                let Some(blocks) = table.reserve(n, loan) else { continue };
                blocks.iter().for_each(|block| pool.take(block.index, me));
                assert!(blocks.len() == n as usize && blocks.iter().all(|b| table.writer(b.index) == Some(loan)));
                assert_eq!(table.publish(blocks[0].index, loan), Ok(blocks[0]));
                assert_eq!(table.writer(blocks[0].index), None);
                loans.push(blocks);
            }
            7 => stale.extend(loans.pop().into_iter().flatten().map(free)),
            8 => {
                let Some(&block) = held.last() else { continue };
                assert_eq!(table.retain(block), Ok(false));
                assert!(table.evict(block).is_err() && table.is_unchanged(block));
                assert_eq!(table.release(block), Ok(Released::Shared));
            }
            _ => {
                for &block in &stale {
                    assert!(table.retain(block).is_err() && table.release(block).is_err());
                    assert!(table.name(block).is_err() && table.unname(block).is_err());
                    assert!(table.evict(block).is_err() && !table.is_unchanged(block));
                }
            }
        }
    }
    for block in cached {
        assert_eq!(table.retain(block), Ok(true));
        table.unname(block).unwrap();
        free(block);
    }
    for block in held.into_iter().chain(loans.into_iter().flatten()) {
        free(block);
    }
}

fn concurrent_operations() {
    let pool = Pool { table: RBlockTable::new(BLOCKS), user: (0..BLOCKS).map(|_| AtomicU32::new(0)).collect() };
    let pool = Arc::new(pool);
    let threads: Vec<_> = (1..=THREADS)
        .map(|me| {
            let pool = pool.clone();
            thread::spawn(move || random_operations(&pool, me))
        })
        .collect();
    threads.into_iter().for_each(|t| t.join().unwrap());
    let counts = pool.table.check_invariants().unwrap();
    assert_eq!(counts.free, BLOCKS, "all blocks must be free again");
}

/// All threads share one cached block: thread 0 tries to evict it or clears the cache, and the others retain and
/// release it.
fn sharing() {
    let table = Arc::new(RBlockTable::new(2));
    let block = table.alloc().unwrap();
    table.name(block).unwrap();
    assert_eq!(table.release(block), Ok(Released::Cached));
    let clears = thread_rng().gen_bool(0.3);
    let frees = Arc::new(AtomicU32::new(0));
    let threads: Vec<_> = (0..THREADS)
        .map(|me| {
            let table = table.clone();
            let frees = frees.clone();
            thread::spawn(move || {
                for step in 0..6 {
                    if me == 0 && clears && step == 5 {
                        let _ = table.unname(block);
                    } else if me == 0 {
                        frees.fetch_add(u32::from(table.evict(block).is_ok()), Ordering::SeqCst);
                    } else if table.retain(block).is_ok() {
                        assert_eq!(table.entry(block.index).unwrap().generation, block.generation);
                        frees.fetch_add(u32::from(table.release(block).unwrap() == Released::Freed), Ordering::SeqCst);
                    }
                }
            })
        })
        .collect();
    threads.into_iter().for_each(|t| t.join().unwrap());
    let freed = frees.load(Ordering::SeqCst);
    assert!(freed <= 1);
    let gone = freed.max(u32::from(clears));
    assert_eq!(table.check_invariants().map(|c| (c.free, c.cached)), Ok((1 + gone, 1 - gone)));
}

#[test]
fn random_schedules() {
    shuttle::check_random(concurrent_operations, 2_000);
    shuttle::check_random(sharing, 2_000);
}

#[test]
fn pct_schedules() {
    shuttle::check_pct(concurrent_operations, 1_000, 3);
    shuttle::check_pct(sharing, 1_000, 3);
}
