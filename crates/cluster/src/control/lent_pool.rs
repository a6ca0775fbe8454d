//! The active loans of a pool, as the threads that serve attention queries see them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};

use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvShape, LoanId};
use distkv_kv::table::BlockRef;

/// Immutable description of a loan, shared with the creditor's attention threads.
pub struct LoanRecord {
    pub loan: LoanId,
    /// Epoch (generation number) of `pool`.
    pub epoch: u32,
    pub debtor: InstanceId,
    /// The debtor's inference request.
    pub request: u64,
    /// The loan holds one reference to each block. Reserved blocks are ascending, and are filled in this order.
    pub blocks: Vec<BlockRef>,
    /// For a loan of pinned cached blocks, each block's index in the debtor's sequence. Empty for reserved blocks.
    pub pinned_at: Vec<u32>,
    pub pool: Arc<KvPool>,
}

impl LoanRecord {
    pub fn indices(&self) -> Vec<BlockIndex> {
        self.blocks.iter().map(|block| block.index).collect()
    }
}

/// How an instance with several ranks divides the layers of its rBlocks among their pools.
pub struct RankPools {
    /// See [`KvShape::joined`].
    pub whole: KvShape,
    pub own: Range<u32>,
    /// The layers and lane addresses of the other ranks. Only the leader lists them.
    pub others: Vec<(Range<u32>, Vec<String>)>,
    /// On the leader: applies a new or shrunk loan, or the end of one, to the other ranks'
    /// [mirrors](LentPool::mirror), and returns when they have it.
    pub propagate: Option<Propagate>,
}

impl RankPools {
    /// On the leader: see [`RankLayout::cuts`](super::row::RankLayout::cuts).
    pub fn cuts(&self) -> Vec<u32> {
        let starts: BTreeSet<_> = self.others.iter().map(|(layers, _)| layers.start).collect();
        starts.into_iter().filter(|start| *start > 0).collect()
    }
}

pub type Propagate = Box<dyn Fn(LoanId, Option<&LoanRecord>) + Send + Sync>;
/// A block that a debtor has written under a loan.
pub type Placed = (LoanId, BlockIndex, BlockName);
/// Calls [`LentPool::place_part`] on the leader, and waits for it.
pub type ReportPart = Box<dyn Fn(Range<u32>, &[Placed]) + Send + Sync>;

/// The state that a follower keeps instead of an rBlock table, because only the leader allocates.
struct Mirror {
    /// The loan that may write to each block.
    writers: RwLock<Vec<Option<LoanId>>>,
    report: ReportPart,
}

impl Mirror {
    fn end_writes(&self, loan: LoanId, blocks: impl Iterator<Item = BlockIndex>) {
        let mut writers = self.writers.write().unwrap_or_else(PoisonError::into_inner);
        for block in blocks {
            writers[block as usize].take_if(|writer| *writer == loan);
        }
    }
}

/// The layers that the ranks of a debtor have placed of each incomplete block.
type Parts = BTreeMap<BlockIndex, Vec<Range<u32>>>;

/// The number of copies in progress into each reserved block.
type Writes = BTreeMap<BlockIndex, u32>;

/// A copy into reserved blocks. They are not reused until this is dropped, even if their loan ends.
pub struct Write {
    loans: Arc<LentPool>,
    blocks: Vec<(LoanId, BlockIndex)>,
}

impl Drop for Write {
    fn drop(&mut self) {
        let mut writes = self.loans.writes();
        for (loan, block) in &self.blocks {
            let of_loan = writes.get_mut(loan).expect("the write is counted");
            let count = of_loan.remove(block).expect("the write is counted");
            of_loan.extend((count > 1).then(|| (*block, count - 1)));
            if of_loan.is_empty() {
                writes.remove(loan);
            }
        }
        self.loans.written.notify_all();
    }
}

/// Thread-safe view of the active loans, for the threads that serve attention queries.
///
/// A loan may end or shrink while a query is being served. Its record changes before its blocks are released, and loan
/// ids are never reused, so blocks that the record still lists after they were read belonged to the loan throughout.
#[derive(Default)]
pub struct LentPool {
    current: OnceLock<Arc<KvPool>>,
    /// The pools of other KV shapes, each with whether the device has failed its check.
    guests: RwLock<Vec<(Arc<KvPool>, bool)>>,
    ended: AtomicU64,
    loans: RwLock<BTreeMap<LoanId, Arc<LoanRecord>>>,
    ranks: OnceLock<RankPools>,
    mirror: Option<Mirror>,
    parts: Mutex<BTreeMap<LoanId, Parts>>,
    writes: Mutex<BTreeMap<LoanId, Writes>>,
    /// Notified when a [`Write`] ends.
    written: Condvar,
}

impl LentPool {
    /// For a rank other than the leader, whose rManager grants the loans of all ranks' pools.
    pub fn mirror(pool: Arc<KvPool>, ranks: RankPools, report: ReportPart) -> Self {
        let mirror = Some(Mirror { writers: RwLock::new(vec![None; pool.blocks() as usize]), report });
        Self { current: pool.into(), ranks: ranks.into(), mirror, ..Self::default() }
    }

    /// Sets or ends a loan of a [mirror](Self::mirror). Waits for the [`Write`]s to the blocks that the loan loses, because
    /// the leader reuses them when this returns.
    ///
    /// # Panics
    ///
    /// If this is not a mirror, or a block is outside the pool.
    pub fn apply(&self, loan: LoanId, record: Option<LoanRecord>) {
        let mirror = self.mirror.as_ref().expect("a mirror");
        let Some(before) = self.loan(loan) else {
            let Some(record) = record else { return };
            if record.pinned_at.is_empty() {
                let mut writers = mirror.writers.write().unwrap_or_else(PoisonError::into_inner);
                record.blocks.iter().for_each(|block| writers[block.index as usize] = Some(loan));
            }
            return self.insert(Arc::new(record));
        };
        // A loan shrinks from its end.
        let kept = record.as_ref().map_or(0, |record| record.blocks.len());
        mirror.end_writes(loan, before.blocks.iter().skip(kept).map(|block| block.index));
        match record {
            Some(record) => self.replace(Arc::new(record)),
            None => self.remove(loan),
        }
        let lost = before.blocks.get(kept..).unwrap_or_default();
        drop(self.written.wait_while(self.writes(), |writes| is_written(writes, loan, lost)));
    }

    /// Returns `None` unless all `blocks` of `pool` are reserved for `debtor`.
    pub fn start_write(self: &Arc<Self>, debtor: InstanceId, pool: &KvPool, blocks: &[BlockIndex]) -> Option<Write> {
        // The thread that ends a loan takes this lock afterwards, and so sees every write that found the loan active.
        let mut writes = self.writes();
        let reserved = |&block| Some((self.writing_loan(pool, block).filter(|it| it.debtor == debtor)?.loan, block));
        let blocks = blocks.iter().map(reserved).collect::<Option<Vec<_>>>()?;
        blocks.iter().for_each(|&(loan, block)| *writes.entry(loan).or_default().entry(block).or_default() += 1);
        Some(Write { loans: self.clone(), blocks })
    }

    /// True if a [`Write`] to one of these blocks of `loan` is in progress.
    pub(super) fn is_written(&self, loan: LoanId, blocks: &[BlockRef]) -> bool {
        is_written(&self.writes(), loan, blocks)
    }

    fn writes(&self) -> MutexGuard<'_, BTreeMap<LoanId, Writes>> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that one rank of a debtor has written its `layers` of these blocks. A block is complete, and enters the
    /// prefix cache, when it has all layers. On a mirror, the blocks must be in the pool.
    pub fn place_part(&self, layers: Range<u32>, placements: &[Placed]) {
        if let Some(mirror) = &self.mirror {
            placements.iter().for_each(|&(loan, block, _)| mirror.end_writes(loan, std::iter::once(block)));
            return (mirror.report)(layers, placements);
        }
        for &(loan, block, name) in placements {
            let mut loans = self.parts.lock().unwrap_or_else(PoisonError::into_inner);
            // The loan may have ended or shrunk without the debtor's knowledge.
            let Some(record) = self.loan(loan).filter(|it| it.pool.table().writer(block) == Some(loan)) else {
                continue;
            };
            let blocks = loans.entry(loan).or_default();
            let parts = blocks.entry(block).or_default();
            if parts.iter().all(|other| other.end <= layers.start || layers.end <= other.start) {
                parts.push(layers.clone());
            }
            if parts.iter().map(Range::len).sum::<usize>() == self.instance_shape(&record.pool).layers as usize {
                blocks.remove(&block);
                drop(loans);
                if let Ok(block) = record.pool.table().publish(block, loan) {
                    record.pool.cache().insert(name, block);
                }
            }
        }
    }

    /// Makes this the leader's view. Must precede the first loan.
    pub fn set_ranks(&self, ranks: RankPools) {
        assert!(self.ranks.set(ranks).is_ok(), "the ranks are set once");
    }

    pub fn ranks(&self) -> Option<&RankPools> {
        self.ranks.get()
    }

    /// The shape of the instance's rBlocks, of which `pool` holds this rank's layers.
    pub fn instance_shape(&self, pool: &KvPool) -> KvShape {
        self.ranks().map_or(*pool.shape(), |ranks| ranks.whole)
    }

    /// The loan under which a block of `pool` may be written.
    pub fn writing_loan(&self, pool: &KvPool, block: BlockIndex) -> Option<Arc<LoanRecord>> {
        let loan = match &self.mirror {
            Some(mirror) => *mirror.writers.read().unwrap_or_else(PoisonError::into_inner).get(block as usize)?,
            None => pool.table().writer(block),
        };
        // A block that a loan has lost by shrinking stays reserved while it is written.
        self.loan(loan?).filter(|record| record.blocks.last().is_some_and(|last| block <= last.index))
    }

    /// The debtor that may write to a block of `pool`.
    pub fn writer(&self, pool: &KvPool, block: BlockIndex) -> Option<InstanceId> {
        Some(self.writing_loan(pool, block)?.debtor)
    }

    fn propagate(&self, loan: LoanId, record: Option<&LoanRecord>) {
        if let Some(propagate) = self.ranks().and_then(|ranks| ranks.propagate.as_ref()) {
            propagate(loan, record);
        }
    }

    /// The pool of this instance's own KV shape; `None` on a memory-only lender that has not heard of an engine.
    pub fn current(&self) -> Option<Arc<KvPool>> {
        self.current.get().cloned()
    }

    /// The pools of other KV shapes within the [`current`](Self::current) one.
    pub fn guests(&self) -> Vec<Arc<KvPool>> {
        self.guests.read().unwrap_or_else(PoisonError::into_inner).iter().map(|(pool, _)| pool.clone()).collect()
    }

    /// The pool of another KV shape, unless that has been [rejected](Self::reject).
    pub fn guest(&self, shape: &KvShape) -> Option<Arc<KvPool>> {
        let guests = self.guests.read().unwrap_or_else(PoisonError::into_inner);
        guests.iter().find(|(pool, is_rejected)| pool.shape() == shape && !is_rejected).map(|(pool, _)| pool.clone())
    }

    /// Stops lending to a shape for which the device has failed its check.
    pub fn reject(&self, shape: &KvShape) {
        let mut guests = self.guests.write().unwrap_or_else(PoisonError::into_inner);
        guests.iter_mut().for_each(|(pool, is_rejected)| *is_rejected |= pool.shape() == shape);
    }

    /// Looks up an active loan.
    pub fn loan(&self, loan: LoanId) -> Option<Arc<LoanRecord>> {
        self.loans.read().unwrap_or_else(PoisonError::into_inner).get(&loan).cloned()
    }

    /// Incremented whenever a loan ends or shrinks.
    pub fn ended(&self) -> u64 {
        self.ended.load(Ordering::Acquire)
    }

    pub(super) fn set_current(&self, pool: Arc<KvPool>) {
        assert!(self.current.set(pool).is_ok(), "a pool keeps its shape");
    }

    /// Adds or removes the pool of another shape.
    pub(super) fn set_guest(&self, shape: &KvShape, pool: Option<Arc<KvPool>>) {
        let mut guests = self.guests.write().unwrap_or_else(PoisonError::into_inner);
        guests.retain(|(pool, _)| pool.shape() != shape);
        guests.extend(pool.map(|pool| (pool, false)));
    }

    pub(super) fn insert(&self, record: Arc<LoanRecord>) {
        self.propagate(record.loan, Some(&record));
        self.loans.write().unwrap_or_else(PoisonError::into_inner).insert(record.loan, record);
    }

    /// Replaces the record of a loan that has shrunk.
    pub(super) fn replace(&self, record: Arc<LoanRecord>) {
        self.insert(record);
        self.ended.fetch_add(1, Ordering::Release);
    }

    pub(super) fn remove(&self, loan: LoanId) {
        self.propagate(loan, None);
        self.loans.write().unwrap_or_else(PoisonError::into_inner).remove(&loan);
        self.parts.lock().unwrap_or_else(PoisonError::into_inner).remove(&loan);
        self.ended.fetch_add(1, Ordering::Release);
    }
}

fn is_written(writes: &BTreeMap<LoanId, Writes>, loan: LoanId, blocks: &[BlockRef]) -> bool {
    writes.get(&loan).is_some_and(|writes| blocks.iter().any(|block| writes.contains_key(&block.index)))
}
