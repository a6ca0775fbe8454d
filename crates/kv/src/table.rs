//! The lock-free rBlock table: the state of every physical block of a pool.
//!
//! Each block has one 64-bit [`Entry`], changed by compare-and-swap:
//!
//! ```text
//! Free ─ alloc ────────────────────→ Held ─ last release ─→ Free, or Cached if the block is named
//! Free ─ reserve → Reserved ─ publish ↗  ↖─ retain ─ Cached ─ evict → Free
//! ```
//!
//! Free blocks form stacks threaded through `links`. Each head is tagged against the ABA problem. There are several
//! stacks, and a thread starts at its own: with a single one, its cache line was most of an allocation's cost
//! (`benches/table.rs`). A free block's link also holds its depth, so a stack needs no counter and an allocation is one
//! compare-and-swap.
//!
//! The order that carries the proof: *freeing* sets the entry to Free (one caller wins), then pushes; *allocating*
//! pops, then gives the entry its new state. In between, the block belongs to that one caller.
//!
//! Freeing increments the generation. A thread without a reference may therefore read a complete block, and ask
//! [`is_unchanged`](RBlockTable::is_unchanged) afterwards, as the reader of a seqlock does.

pub use super::entry::{BlockRef, State, TableError};
use distkv_error::Problem;

use super::entry::{Entry, GENERATION_MASK};
use super::rblock::{BlockIndex, LoanId};
use super::sync::{AtomicU32, AtomicU64, Ordering, SHARDS, fence, home, spin_loop};

/// End of a free list.
const NIL: u32 = u32::MAX;
/// Maximum blocks popped at once, which bounds the work that a lost race repeats.
const POP_AT_ONCE: u32 = 64;
/// Attempts of a multi-block allocation while concurrent ones hold the blocks that it lacks.
const TAKE_TRIES: u32 = 16;

/// Padded to two cache lines, because the prefetcher loads them in pairs.
#[repr(align(128))]
struct Line<T>(T);

/// Blocks by state. Exact when no call is in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub total: u32,
    pub free: u32,
    pub cached: u32,
    /// Held or reserved.
    pub used: u32,
}

/// The effect of [`RBlockTable::release`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// Other references remain.
    Shared,
    Cached,
    Freed,
}

/// Shared by all threads of a node.
pub struct RBlockTable {
    entries: Box<[AtomicU64]>,
    /// Per free block: its depth in its stack (high half) and the block below.
    links: Box<[AtomicU64]>,
    /// Per stack: a tag that counts changes (high half) and the top block.
    heads: Box<[Line<AtomicU64>]>,
    cached: Line<AtomicU32>,
    /// While [`reserve_where`](Self::reserve_where) has blocks off the stacks: the number that were free. Otherwise `NIL`.
    searched: AtomicU32,
}

/// Linked free blocks that have been taken off their stacks.
#[derive(Clone, Copy)]
struct Chain {
    first: BlockIndex,
    last: BlockIndex,
    len: u32,
}

impl RBlockTable {
    /// A table of `blocks` free blocks. Allocated in ascending order at first.
    pub fn new(blocks: u32) -> Self {
        assert!(blocks < NIL, "a pool has at most {} blocks", NIL - 1);
        // Each stack starts with a contiguous range, so that threads do not share cache lines of entries.
        let run = blocks.div_ceil(SHARDS as u32).max(1);
        let link = |block: u32| {
            let depth = (run - block % run).min(blocks - block);
            pair(depth, if depth > 1 { block + 1 } else { NIL })
        };
        let top = |shard: u32| if shard * run < blocks { shard * run } else { NIL };
        Self {
            entries: (0..blocks).map(|_| AtomicU64::new(Entry::free(0).pack())).collect(),
            links: (0..blocks).map(|block| AtomicU64::new(link(block))).collect(),
            heads: (0..SHARDS as u32).map(|shard| Line(AtomicU64::new(pair(0, top(shard))))).collect(),
            cached: Line(AtomicU32::new(0)),
            searched: AtomicU32::new(NIL),
        }
    }

    pub fn len(&self) -> u32 {
        self.entries.len() as u32
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn counts(&self) -> Counts {
        let total = self.len();
        let before = self.searched.load(Ordering::Acquire);
        let free = self.free();
        let after = self.searched.load(Ordering::Acquire);
        let free = [before, after].into_iter().find(|count| *count != NIL).unwrap_or(free).min(total);
        // The counter can be briefly negative, because it is updated after the entry.
        let cached = (self.cached.0.load(Ordering::Relaxed).cast_signed().max(0) as u32).min(total - free);
        Counts { total, free, cached, used: total - free - cached }
    }

    /// `None` outside the pool.
    #[inline]
    pub fn entry(&self, block: BlockIndex) -> Option<Entry> {
        Some(Entry::unpack(self.entries.get(block as usize)?.load(Ordering::Acquire)))
    }

    /// Allocates a block with one reference. May fail spuriously while other threads allocate and free.
    pub fn alloc(&self) -> Option<BlockRef> {
        let chain = stacks().find_map(|stack| self.pop(stack, 1))?;
        let mut taken = None;
        self.give(chain, State::Held { refs: 1, named: false }, |block| taken = Some(block));
        taken
    }

    /// Reserves `n` blocks for `loan`, or none. The result is ascending; the loan holds one reference to each block.
    pub fn reserve(&self, n: u32, loan: LoanId) -> Option<Vec<BlockRef>> {
        let mut blocks = Vec::new();
        if n > 0 {
            let chain = self.take(n)?;
            blocks.reserve_exact(n as usize);
            self.give(chain, State::Reserved(loan), |block| blocks.push(block));
        }
        blocks.sort_unstable();
        Some(blocks)
    }

    /// Reserves the first `n` free blocks that are wanted, and returns how many it has found. It searches the stacks, so
    /// allocations may fail meanwhile. [`counts`](Self::counts) does not show that. One thread at a time may call it.
    pub fn reserve_where(&self, n: u32, is_wanted: impl Fn(BlockIndex) -> bool, loan: LoanId) -> u32 {
        self.searched.store(self.free(), Ordering::Release);
        let mut found = 0;
        let mut others = None::<Chain>;
        for stack in stacks() {
            while found < n
                && let Some(Chain { first: block, .. }) = self.pop(stack, 1)
            {
                let single = Chain { first: block, last: block, len: 1 };
                if is_wanted(block) {
                    self.give(single, State::Reserved(loan), drop);
                    found += 1;
                } else {
                    others = Some(others.map_or(single, |chain| self.join(chain, single)));
                }
            }
        }
        others.into_iter().for_each(|chain| self.push(chain));
        self.searched.store(NIL, Ordering::Release);
        found
    }

    /// The loan whose debtor may write the block.
    #[inline]
    pub fn writer(&self, block: BlockIndex) -> Option<LoanId> {
        match self.entry(block)?.state {
            State::Reserved(loan) => Some(loan),
            _ => None,
        }
    }

    /// Reserved → Held: the debtor has written the block. A thread that sees the new state sees all its bytes.
    pub fn publish(&self, block: BlockIndex, loan: LoanId) -> Result<BlockRef, TableError> {
        let before = self.swap(block, |entry| match entry.state {
            State::Reserved(owner) if owner == loan => {
                Ok(Entry { state: State::Held { refs: 1, named: false }, ..entry })
            }
            state => Err(TableError::WrongState { index: block, state }),
        })?;
        Ok(BlockRef { index: block, generation: before.generation })
    }

    /// Adds a reference. Returns true if the block was [`State::Cached`].
    pub fn retain(&self, block: BlockRef) -> Result<bool, TableError> {
        let (before, _) = self.change(block, |state| match state {
            State::Held { refs, named } => Some(State::Held { refs: refs.checked_add(1)?, named }),
            State::Cached => Some(State::Held { refs: 1, named: true }),
            State::Free | State::Reserved(_) => None,
        })?;
        Ok(before == State::Cached)
    }

    /// Drops a reference, which may be a loan's reservation.
    pub fn release(&self, block: BlockRef) -> Result<Released, TableError> {
        let (_, after) = self.change(block, |state| match state {
            State::Held { refs: 1, named: true } => Some(State::Cached),
            State::Held { refs: 1, named: false } | State::Reserved(_) => Some(State::Free),
            State::Held { refs, named } => Some(State::Held { refs: refs - 1, named }),
            State::Free | State::Cached => None,
        })?;
        Ok(match after {
            State::Free => Released::Freed,
            State::Cached => Released::Cached,
            _ => Released::Shared,
        })
    }

    /// Marks a held block as part of the prefix cache.
    pub fn name(&self, block: BlockRef) -> Result<(), TableError> {
        self.change(block, |state| match state {
            State::Held { refs, .. } => Some(State::Held { refs, named: true }),
            _ => None,
        })?;
        Ok(())
    }

    /// Removes a block from the prefix cache, and frees it unless it is referenced.
    pub fn unname(&self, block: BlockRef) -> Result<(), TableError> {
        self.change(block, |state| match state {
            State::Held { refs, .. } => Some(State::Held { refs, named: false }),
            State::Cached => Some(State::Free),
            State::Free | State::Reserved(_) => None,
        })?;
        Ok(())
    }

    /// Cached → Free. Fails if the block has been retained meanwhile.
    pub fn evict(&self, block: BlockRef) -> Result<(), TableError> {
        self.change(block, |state| (state == State::Cached).then_some(State::Free))?;
        Ok(())
    }

    /// Call after reading a complete block: if true, the block was not freed meanwhile, so the bytes are valid.
    #[inline]
    pub fn is_unchanged(&self, block: BlockRef) -> bool {
        // Pairs with the fence in `give`: a thread that read a byte of the next owner sees that owner's entry here.
        fence(Ordering::Acquire);
        self.entry(block.index).is_some_and(|entry| entry.generation == block.generation && entry.state != State::Free)
    }

    // ---- entries --------------------------------------------------------------

    /// Applies a transition, where `None` refuses it. Returns the states before and after.
    fn change(&self, block: BlockRef, to: impl Fn(State) -> Option<State>) -> Result<(State, State), TableError> {
        let index = block.index;
        let mut after = State::Free;
        let before = self.swap(index, |entry| {
            if entry.generation != block.generation & GENERATION_MASK {
                return Err(TableError::Stale { index, now: entry.generation });
            }
            after = to(entry.state).ok_or(TableError::WrongState { index, state: entry.state })?;
            Ok(if after == State::Free { Entry::free(entry.generation + 1) } else { Entry { state: after, ..entry } })
        })?;
        if before.state == State::Cached {
            self.cached.0.fetch_sub(1, Ordering::Relaxed);
        }
        match after {
            State::Cached => drop(self.cached.0.fetch_add(1, Ordering::Relaxed)),
            State::Free => self.push(Chain { first: index, last: index, len: 1 }),
            State::Held { .. } | State::Reserved(_) => {}
        }
        Ok((before.state, after))
    }

    #[inline]
    fn swap(
        &self,
        index: BlockIndex,
        mut to: impl FnMut(Entry) -> Result<Entry, TableError>,
    ) -> Result<Entry, TableError> {
        let word = self.entries.get(index as usize).ok_or(TableError::OutOfRange { index })?;
        let mut now = word.load(Ordering::Acquire);
        loop {
            let before = Entry::unpack(now);
            let after = to(before)?.pack();
            if after == now {
                return Ok(before);
            }
            match word.compare_exchange_weak(now, after, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return Ok(before),
                Err(other) => now = other,
            }
        }
    }

    // ---- the free list ----------------------------------------------------------

    fn free(&self) -> u32 {
        let tops = self.heads.iter().map(|head| head.0.load(Ordering::Acquire));
        tops.map(|head| self.depth(low(head))).fold(0, u32::wrapping_add)
    }

    /// Blocks from `block` to the bottom of its stack.
    fn depth(&self, block: u32) -> u32 {
        self.links.get(block as usize).map_or(0, |link| high(link.load(Ordering::Relaxed)))
    }

    /// Takes exactly `n` ≥ 1 blocks off the stacks, the thread's own first; or
    /// none.
    fn take(&self, n: u32) -> Option<Chain> {
        for _ in 0..TAKE_TRIES {
            let mut taken: Option<Chain> = None;
            for stack in stacks() {
                while let Some(missing) = n.checked_sub(taken.map_or(0, |c| c.len)).filter(|missing| *missing > 0) {
                    let Some(next) = self.pop(stack, missing.min(POP_AT_ONCE)) else { break };
                    taken = Some(taken.map_or(next, |chain| self.join(chain, next)));
                }
            }
            let chain = taken?;
            if chain.len == n {
                return Some(chain);
            }
            self.push(chain);
            if self.free() < n {
                return None;
            }
            // Enough blocks are free, but concurrent allocations held some of them. Retry.
            spin_loop();
        }
        None
    }

    fn join(&self, chain: Chain, next: Chain) -> Chain {
        self.links[chain.last as usize].store(pair(0, next.first), Ordering::Relaxed);
        Chain { first: chain.first, last: next.last, len: chain.len + next.len }
    }

    /// Puts the blocks of a chain in `state`, in order.
    fn give(&self, chain: Chain, state: State, mut sink: impl FnMut(BlockRef)) {
        let mut block = chain.first;
        for _ in 0..chain.len {
            let word = &self.entries[block as usize];
            let before = Entry::unpack(word.load(Ordering::Relaxed));
            debug_assert!(before.state == State::Free);
            let following = low(self.links[block as usize].load(Ordering::Relaxed));
            // A plain store suffices: no other thread changes a free entry that is off the stacks.
            word.store(Entry { state, ..before }.pack(), Ordering::Release);
            sink(BlockRef { index: block, generation: before.generation });
            block = following;
        }
        // A thread that sees a byte written by the new owner also sees the new entries.
        fence(Ordering::Release);
    }

    /// Takes 1 to `most` blocks off a stack, unless it is empty.
    fn pop(&self, stack: usize, most: u32) -> Option<Chain> {
        let top = &self.heads[stack].0;
        let mut head = top.load(Ordering::Acquire);
        loop {
            let first = low(head);
            if first == NIL {
                return None;
            }
            // If another thread changes these links meanwhile, the tag changes too and the exchange fails.
            let mut chain = Chain { first, last: first, len: 1 };
            let mut rest = low(self.links[first as usize].load(Ordering::Relaxed));
            while chain.len < most && rest != NIL {
                chain = Chain { last: rest, len: chain.len + 1, ..chain };
                rest = low(self.links[rest as usize].load(Ordering::Relaxed));
            }
            match top.compare_exchange_weak(head, retag(head, rest), Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return Some(chain),
                Err(other) => head = other,
            }
        }
    }

    /// Puts free blocks on the thread's own stack.
    fn push(&self, chain: Chain) {
        let top = &self.heads[home()].0;
        let mut head = top.load(Ordering::Acquire);
        loop {
            // As in `pop`: a depth that is out of date makes the exchange fail.
            let mut depth = self.depth(low(head)).wrapping_add(chain.len);
            let mut block = chain.first;
            for _ in 1..chain.len {
                let link = &self.links[block as usize];
                block = low(link.load(Ordering::Relaxed));
                link.store(pair(depth, block), Ordering::Relaxed);
                depth = depth.wrapping_sub(1);
            }
            self.links[block as usize].store(pair(depth, low(head)), Ordering::Relaxed);
            match top.compare_exchange_weak(head, retag(head, chain.first), Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return,
                Err(other) => head = other,
            }
        }
    }

    /// Checks the free lists and the counts against the entries. No other call may be in progress.
    pub fn check_invariants(&self) -> Result<Counts, Problem> {
        let mut on_list = vec![false; self.entries.len()];
        let mut listed = 0;
        for head in &self.heads {
            let mut block = low(head.0.load(Ordering::Acquire));
            let mut depth = self.depth(block);
            while block != NIL {
                let seen =
                    on_list.get_mut(block as usize).ok_or_else(|| format!("a free list leads to block {block}"))?;
                if std::mem::replace(seen, true) {
                    return Err(Problem(format!("block {block} is on the free lists twice")));
                }
                let link = self.links[block as usize].load(Ordering::Acquire);
                if high(link) != depth {
                    return Err(Problem(format!(
                        "block {block} has depth {depth}, but its link records {}",
                        high(link)
                    )));
                }
                listed += 1;
                depth = depth.wrapping_sub(1);
                block = low(link);
            }
            if depth != 0 {
                return Err(Problem(format!("a free list is {depth} blocks shorter than its recorded depth")));
            }
        }
        let mut found = Counts { total: self.len(), ..Counts::default() };
        for (index, listed) in on_list.iter().enumerate() {
            let entry = Entry::unpack(self.entries[index].load(Ordering::Acquire));
            match entry.state {
                State::Free => found.free += 1,
                State::Cached => found.cached += 1,
                State::Held { .. } | State::Reserved(_) => found.used += 1,
            }
            if (entry.state == State::Free) != *listed {
                return Err(Problem(format!("block {index} is {:?} and on the free list: {listed}", entry.state)));
            }
            if matches!(entry.state, State::Held { refs: 0, .. }) {
                return Err(Problem(format!("block {index} is {:?} without a holder", entry.state)));
            }
        }
        if listed != found.free || self.counts() != found {
            return Err(Problem(format!("the table holds {found:?}, counts {:?}, lists {listed} free", self.counts())));
        }
        Ok(found)
    }
}

/// The stacks, the calling thread's own first.
fn stacks() -> impl Iterator<Item = usize> {
    let own = home();
    (own..SHARDS).chain(0..own)
}

const fn pair(high: u32, low: u32) -> u64 {
    (high as u64) << 32 | low as u64
}

const fn high(word: u64) -> u32 {
    (word >> 32) as u32
}

const fn low(word: u64) -> u32 {
    word as u32
}

/// The next head: one change later, with `block` on top.
const fn retag(head: u64, block: u32) -> u64 {
    pair(high(head).wrapping_add(1), block)
}
