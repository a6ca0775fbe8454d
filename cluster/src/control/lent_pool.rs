//! The active loans of a pool, as the threads that serve attention queries see them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use crate::kv::pool::KvPool;
use crate::kv::rblock::{BlockIndex, InstanceId, KvShape, LoanId};
use crate::kv::table::BlockRef;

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
    pub total_layers: u32,
    pub own: Range<u32>,
    /// The layers and lane addresses of the other ranks. Only the leader lists them.
    pub others: Vec<(Range<u32>, Vec<String>)>,
    /// On the leader: applies a new or shrunk loan, or the end of one, to the other ranks'
    /// [mirrors](LentPool::mirror), and returns when they have it.
    pub propagate: Option<Propagate>,
}

pub type Propagate = Box<dyn Fn(LoanId, Option<&LoanRecord>) + Send + Sync>;

/// Thread-safe view of the active loans, for the threads that serve attention queries.
///
/// A loan may end or shrink while a query is being served. Its record changes before its blocks are released, and loan
/// ids are never reused, so blocks that the record still lists after they were read belonged to the loan throughout.
#[derive(Default)]
pub struct LentPool {
    current: RwLock<Option<Arc<KvPool>>>,
    version: AtomicU64,
    ended: AtomicU64,
    loans: RwLock<BTreeMap<LoanId, Arc<LoanRecord>>>,
    ranks: OnceLock<RankPools>,
    /// In a mirror, whose pool's table is unused: the debtor of each lent block.
    debtors: Option<RwLock<Vec<Option<InstanceId>>>>,
}

impl LentPool {
    /// For a rank other than the leader, whose rManager grants the loans of all ranks' pools.
    pub fn mirror(pool: Arc<KvPool>, ranks: RankPools) -> Self {
        let debtors = Some(RwLock::new(vec![None; pool.blocks() as usize]));
        Self { current: RwLock::new(Some(pool)), ranks: ranks.into(), debtors, ..Self::default() }
    }

    /// Sets or ends a loan of a [mirror](Self::mirror).
    ///
    /// # Panics
    ///
    /// If this is no mirror, or a block is outside the pool.
    pub fn apply(&self, loan: LoanId, record: Option<LoanRecord>) {
        let mut debtors = self.debtors.as_ref().expect("a mirror").write().unwrap_or_else(PoisonError::into_inner);
        let before = self.loan(loan);
        before.iter().flat_map(|it| &it.blocks).for_each(|block| debtors[block.index as usize] = None);
        let Some(record) = record else { return self.remove(loan) };
        record.blocks.iter().for_each(|block| debtors[block.index as usize] = Some(record.debtor));
        if before.is_some() { self.replace(Arc::new(record)) } else { self.insert(Arc::new(record)) }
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
        KvShape { layers: self.ranks().map_or(pool.shape().layers, |ranks| ranks.total_layers), ..*pool.shape() }
    }

    /// The debtor that may write to a block of `pool`.
    pub fn writer(&self, pool: &KvPool, block: BlockIndex) -> Option<InstanceId> {
        match &self.debtors {
            Some(debtors) => *debtors.read().unwrap_or_else(PoisonError::into_inner).get(block as usize)?,
            None => Some(self.loan(pool.table().writer(block)?)?.debtor),
        }
    }

    fn propagate(&self, loan: LoanId, record: Option<&LoanRecord>) {
        if let Some(propagate) = self.ranks().and_then(|ranks| ranks.propagate.as_ref()) {
            propagate(loan, record);
        }
    }

    /// The KV pool to lend from; `None` on a memory-only lender until a debtor's request has set the KV shape.
    pub fn current(&self) -> Option<Arc<KvPool>> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Incremented whenever [`current`](Self::current) changes; the caller must then register the new memory.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Looks up an active loan.
    pub fn loan(&self, loan: LoanId) -> Option<Arc<LoanRecord>> {
        self.loans.read().unwrap_or_else(PoisonError::into_inner).get(&loan).cloned()
    }

    /// Incremented whenever a loan ends or shrinks.
    pub fn ended(&self) -> u64 {
        self.ended.load(Ordering::Acquire)
    }

    pub(super) fn set_current(&self, pool: Option<Arc<KvPool>>) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = pool;
        self.version.fetch_add(1, Ordering::Release);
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
        self.ended.fetch_add(1, Ordering::Release);
    }
}
