//! The rManager: manages the memory that an instance lends (paper, section "rManager"). Blocks are reserved first come,
//! first served, before any data moves. A refusal changes nothing, and a creditor never borrows to fill a loan.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distkv_fabric::Memory;
use distkv_kv::name::BlockHash;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvShape, LoanId};
use distkv_kv::table::BlockRef;

use super::message::{BlockRange, MAX_RANGES, Refusal};
use super::row::{Debt, Tier, TierRow};
use distkv_schedule::planted::{Bug, planted};

pub use super::lent_pool::{LentPool, LoanRecord, Placed, Propagate, RankPools, ReportPart};
pub use super::message::Pinned;

/// The memory to lend from.
pub enum PoolSource {
    /// The pool of an instance that runs a model.
    Pool(Arc<KvPool>),
    /// Preallocated memory, and its size in bytes, of an instance without a model. It is formatted (divided into
    /// rBlocks) for the first debtor's KV shape and can be reformatted while nothing is lent. A debtor never reads a
    /// previous debtor's data, because a block is read only as far as its current debtor has filled it.
    Memory(Arc<Memory>, usize),
    /// A size in bytes, allocated once the KV shape is known. For the simulator and tests, which register no memory.
    Bytes(usize),
    /// No memory is lent.
    Nothing,
}

struct Lent {
    record: Arc<LoanRecord>,
    until: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub loan: LoanId,
    /// Epoch (generation number) of the creditor's KV pool.
    pub epoch: u32,
    pub blocks: Vec<BlockRange>,
}

/// Grants, renews and ends the loans of one instance's memory.
pub struct RManager {
    source: PoolSource,
    /// The fraction of the pool that may be lent.
    lend: f64,
    lease: Duration,
    shared: Arc<LentPool>,
    loans: BTreeMap<LoanId, Lent>,
    /// For each block of the pool, the number of loans that reference it.
    loans_of: Vec<u32>,
    lent: u32,
    next_loan: u32,
    epoch: u32,
}

impl RManager {
    /// Lends at most the fraction `lend` (0 to 1) of `source`. A loan expires unless it is renewed within `lease`.
    pub fn new(source: PoolSource, lend: f64, lease: Duration) -> Self {
        let shared = Arc::new(LentPool::default());
        let mut loans_of = Vec::new();
        if let PoolSource::Pool(pool) = &source {
            loans_of.resize(pool.blocks() as usize, 0);
            shared.set_current(Some(pool.clone()));
        }
        Self {
            source,
            lend: if lend.is_finite() { lend.clamp(0.0, 1.0) } else { 0.0 },
            lease,
            shared,
            loans: BTreeMap::new(),
            loans_of,
            lent: 0,
            next_loan: 1,
            epoch: 1,
        }
    }

    pub fn lent_pool(&self) -> &Arc<LentPool> {
        &self.shared
    }

    /// The current KV pool; `None` on a memory-only lender until a debtor's request has set the KV shape.
    pub fn pool(&self) -> Option<Arc<KvPool>> {
        self.shared.current()
    }

    /// The shape of the rBlocks that are lent.
    pub fn shape(&self) -> Option<KvShape> {
        self.pool().map(|pool| self.shared.instance_shape(&pool))
    }

    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// Number of blocks currently lent. A block that several loans pin counts once.
    pub fn lent(&self) -> u32 {
        self.lent
    }

    /// Maximum number of blocks of the current pool that may be lent.
    pub fn lend_cap(&self) -> u32 {
        self.pool().map_or(0, |pool| self.limit_for(pool.blocks()))
    }

    /// Number of blocks that are unallocated or held only by the prefix cache, and not set aside for a prompt.
    pub fn free(&self) -> u32 {
        self.pool().map_or(0, |pool| available(&pool))
    }

    /// Number of rBlocks of `shape` that could be lent now.
    pub fn lendable(&self, shape: &KvShape) -> u32 {
        if self.shape() == Some(*shape) {
            return self.free().min(self.lend_cap().saturating_sub(self.lent));
        }
        let blocks = self.shapeable_bytes().checked_div(shape.block_bytes() as u64);
        u32::try_from(blocks.unwrap_or(0)).unwrap_or(u32::MAX)
    }

    pub fn usage(&self, tier: Tier) -> TierRow {
        let counts = self.pool().map(|pool| pool.table().counts()).unwrap_or_default();
        let (total, free) = (counts.total, self.free());
        TierRow { tier, total, free, cached: counts.cached.min(free), lent: self.lent, lend_cap: self.limit_for(total) }
    }

    /// Lendable bytes that can still be divided into rBlocks of any KV shape.
    pub fn shapeable_bytes(&self) -> u64 {
        match self.source {
            PoolSource::Bytes(bytes) | PoolSource::Memory(_, bytes) if self.loans.is_empty() => {
                (bytes as f64 * self.lend) as u64
            }
            _ => 0,
        }
    }

    /// Active loans, ordered by id.
    pub fn loans(&self) -> impl Iterator<Item = &Arc<LoanRecord>> {
        self.loans.values().map(|lent| &lent.record)
    }

    /// Blocks lent to each debtor, ordered by debtor id.
    pub fn debts(&self) -> Vec<Debt> {
        let mut owed: BTreeMap<InstanceId, u32> = BTreeMap::new();
        self.loans().for_each(|record| *owed.entry(record.debtor).or_default() += record.blocks.len() as u32);
        owed.into_iter().map(|(debtor, blocks)| Debt { debtor, blocks }).collect()
    }

    /// Reserves `blocks` rBlocks of `shape` for a debtor's request. A refusal reserves nothing. After a grant the
    /// debtor may write the blocks, and query the parts that it reports as filled.
    pub fn reserve(
        &mut self,
        now: Duration,
        debtor: InstanceId,
        request: u64,
        blocks: u32,
        shape: &KvShape,
    ) -> Result<Grant, Refusal> {
        if blocks == 0 {
            return Err(Refusal::Invalid);
        }
        let pool = self.pool_of(shape)?;
        if self.lent.checked_add(blocks).is_none_or(|lent| lent > self.limit_for(pool.blocks())) {
            return Err(Refusal::LendCap);
        }
        if blocks > available(&pool) {
            return Err(Refusal::NoRoom);
        }
        let loan = self.next_loan_id()?;
        let reserved = pool.cache().reserve(blocks, loan).ok_or(Refusal::NoRoom)?;
        let record =
            LoanRecord { loan, epoch: self.epoch, debtor, request, blocks: reserved, pinned_at: Vec::new(), pool };
        let ranges = ranges(&record.indices());
        if ranges.len() > MAX_RANGES {
            release(&record.pool, &record.blocks);
            return Err(Refusal::NoRoom);
        }
        if planted(Bug::Reservation) {
            release(&record.pool, &record.blocks);
        }
        self.record_loan(now, record);
        Ok(Grant { loan, epoch: self.epoch, blocks: ranges })
    }

    /// Pins those of the `wanted` blocks, given as `(index in the sequence, hash)`, that are cached here, up to the
    /// lending limit. The debtor may then attend to them. Returns `None` if nothing was pinned.
    pub fn pin(
        &mut self,
        now: Duration,
        debtor: InstanceId,
        request: u64,
        wanted: &[(u32, BlockHash)],
        shape: &KvShape,
    ) -> Option<Pinned> {
        let pool = self.pool().filter(|_| self.shape() == Some(*shape))?;
        let loan = self.next_loan_id().ok()?;
        let mut allowed = self.limit_for(pool.blocks()).saturating_sub(self.lent);
        let (mut blocks, mut pinned_at) = (Vec::new(), Vec::new());
        let mut cache = pool.cache();
        for (index, hash) in wanted.iter().filter(|(index, _)| *index < u32::MAX / shape.block_tokens) {
            let Some(block) = cache.get(hash) else { continue };
            let cost = u32::from(self.loans_of[block.index as usize] == 0);
            if cost <= allowed && (planted(Bug::EvictPinned) || cache.retain(block)) {
                allowed -= cost;
                blocks.push(block);
                pinned_at.push(*index);
            }
        }
        drop(cache);
        if blocks.is_empty() {
            return None;
        }
        let granted = pinned_at.iter().zip(&blocks).map(|(index, block)| (*index, block.index)).collect();
        self.record_loan(now, LoanRecord { loan, epoch: self.epoch, debtor, request, blocks, pinned_at, pool });
        Some(Pinned { loan, epoch: self.epoch, blocks: granted })
    }

    /// Divides the memory of a node without a model into rBlocks of `shape`, unless it has a shape already.
    pub fn adopt_shape(&mut self, shape: &KvShape) {
        if self.pool().is_none() {
            // On failure there is still no pool, which the ledger row shows.
            let _ = self.pool_of(shape);
        }
    }

    fn next_loan_id(&mut self) -> Result<LoanId, Refusal> {
        let loan = LoanId(self.next_loan);
        self.next_loan = self.next_loan.checked_add(1).ok_or(Refusal::NotLending)?;
        Ok(loan)
    }

    fn record_loan(&mut self, now: Duration, record: LoanRecord) {
        assert!(!record.blocks.is_empty(), "a loan has at least one block");
        assert!([0, record.blocks.len()].contains(&record.pinned_at.len()), "a loan is either reserved or pinned");
        assert_eq!(record.epoch, self.epoch, "a loan is granted from the current pool");
        let may_share = !record.pinned_at.is_empty() || planted(Bug::Reservation) || planted(Bug::EvictPinned);
        for block in &record.blocks {
            let loans = &mut self.loans_of[block.index as usize];
            assert!(may_share || *loans == 0, "block {} was reserved while it is lent", block.index);
            self.lent += u32::from(*loans == 0);
            *loans += 1;
        }
        assert!(self.lent <= self.limit_for(record.pool.blocks()), "{} lent blocks exceed the limit", self.lent);
        record.pool.set_lent(self.lent);
        let record = Arc::new(record);
        self.shared.insert(record.clone());
        let replaced = self.loans.insert(record.loan, Lent { record, until: now + self.lease });
        assert!(replaced.is_none(), "loan ids are never reused");
    }

    /// Drops a loan's references to its blocks from `first` on. Named blocks stay as cache.
    fn take_back(&mut self, record: &LoanRecord, first: usize) {
        assert_eq!(record.epoch, self.epoch, "a loan never outlives its pool");
        for block in &record.blocks[first..] {
            let loans = &mut self.loans_of[block.index as usize];
            assert!(*loans > 0, "block {} is taken back but is not lent", block.index);
            *loans -= 1;
            self.lent -= u32::from(*loans == 0);
        }
        if !(planted(Bug::Reservation) || planted(Bug::EvictPinned) && !record.pinned_at.is_empty()) {
            release(&record.pool, &record.blocks[first..]);
        }
        record.pool.set_lent(self.lent);
    }

    /// Renews a loan and releases all but its first `blocks` blocks. Returns false if the debtor holds no such loan.
    ///
    /// A delayed renewal, sent before the loan shrank, names more blocks than the loan has left and frees nothing.
    pub fn renew(&mut self, now: Duration, debtor: InstanceId, loan: LoanId, epoch: u32, blocks: u32) -> bool {
        let Some(lent) = self.loans.get_mut(&loan) else { return false };
        if lent.record.debtor != debtor || lent.record.epoch != epoch {
            return false;
        }
        lent.until = now + self.lease;
        let keep = blocks as usize;
        if (1..lent.record.blocks.len()).contains(&keep) {
            let before = lent.record.clone();
            let (blocks, pinned_at) =
                (before.blocks[..keep].to_vec(), before.pinned_at.iter().copied().take(keep).collect());
            lent.record = Arc::new(LoanRecord { blocks, pinned_at, pool: before.pool.clone(), ..*before });
            // Attention threads must see the shorter loan before the released blocks can be reused.
            self.shared.replace(lent.record.clone());
            self.take_back(&before, keep);
        }
        true
    }

    /// Ends a loan at its debtor's request. Returns false if the debtor holds no such loan.
    pub fn repay(&mut self, debtor: InstanceId, loan: LoanId, epoch: u32) -> bool {
        let held = self.loans.get(&loan).is_some_and(|l| l.record.debtor == debtor && l.record.epoch == epoch);
        if held {
            self.end(loan);
        }
        held
    }

    /// Ends and returns the loans whose lease has expired.
    pub fn expire(&mut self, now: Duration) -> Vec<Arc<LoanRecord>> {
        self.end_where(|lent| lent.until <= now)
    }

    /// Extends every lease by `gap`, a period in which this instance was paused and could not receive renewals.
    pub fn prolong(&mut self, gap: Duration) {
        self.loans.values_mut().for_each(|lent| lent.until += gap);
    }

    /// Ends and returns the loans of a debtor whose process is known to be dead.
    pub fn debtor_gone(&mut self, debtor: InstanceId) -> Vec<Arc<LoanRecord>> {
        self.end_where(|lent| lent.record.debtor == debtor)
    }

    /// The earliest lease expiry.
    pub fn next_expiry(&self) -> Option<Duration> {
        self.loans.values().map(|lent| lent.until).min()
    }

    /// The lending limit for a pool of `blocks` rBlocks.
    fn limit_for(&self, blocks: u32) -> u32 {
        (f64::from(blocks) * self.lend) as u32
    }

    /// Returns a KV pool of `shape`, first re-dividing the memory into rBlocks if that is necessary and allowed.
    fn pool_of(&mut self, shape: &KvShape) -> Result<Arc<KvPool>, Refusal> {
        let current = self.pool();
        if let Some(pool) = current.as_ref().filter(|pool| self.shared.instance_shape(pool) == *shape) {
            return Ok(pool.clone());
        }
        let (memory, bytes) = match &self.source {
            PoolSource::Pool(_) => return Err(Refusal::Shape),
            PoolSource::Nothing => return Err(Refusal::NotLending),
            _ if !self.loans.is_empty() => return Err(Refusal::Shape),
            PoolSource::Memory(memory, bytes) => (Some(memory.clone()), *bytes),
            PoolSource::Bytes(bytes) => (None, *bytes),
        };
        let block = shape.block_bytes();
        if block == 0 || bytes / block == 0 {
            return Err(Refusal::NoRoom);
        }
        // A transfer may be writing to the old pool, which has the same memory.
        if current.as_ref().is_some_and(|pool| !pool.cache().retire()) {
            return Err(Refusal::Shape);
        }
        assert_eq!(self.lent, 0, "memory is reformatted only while nothing is lent");
        // Release the old pool before allocating the new one.
        self.shared.set_current(None);
        drop(current);
        let blocks = u32::try_from(bytes / block).unwrap_or(u32::MAX - 1);
        let pool = match memory {
            Some(memory) => Arc::new(KvPool::within(*shape, blocks, memory)),
            None => Arc::new(KvPool::new(*shape, blocks).map_err(|_| Refusal::NoRoom)?),
        };
        self.epoch = self.epoch.wrapping_add(1);
        self.loans_of = vec![0; blocks as usize];
        self.shared.set_current(Some(pool.clone()));
        Ok(pool)
    }

    fn end_where(&mut self, should_end: impl Fn(&Lent) -> bool) -> Vec<Arc<LoanRecord>> {
        let ended: Vec<_> = self.loans.values().filter(|l| should_end(l)).map(|l| l.record.clone()).collect();
        ended.iter().for_each(|record| self.end(record.loan));
        ended
    }

    fn end(&mut self, loan: LoanId) {
        let Some(lent) = self.loans.remove(&loan) else { return };
        self.shared.remove(loan);
        self.take_back(&lent.record, 0);
        assert_eq!(self.loans.is_empty(), self.lent == 0, "blocks are lent exactly while there are loans");
    }
}

/// The free and cached blocks that the pool's own engine has not set aside for the prompts that it is computing.
fn available(pool: &KvPool) -> u32 {
    let set_aside = pool.cache().demand();
    pool.obtainable().saturating_sub(set_aside) as u32
}

/// Releases blocks from the last to the first, so that the end of a context is evicted before its start.
fn release(pool: &KvPool, blocks: &[BlockRef]) {
    let mut cache = pool.cache();
    blocks.iter().rev().for_each(|block| cache.release(*block));
}

/// Coalesces ascending block indices into ranges.
pub fn ranges(blocks: &[BlockIndex]) -> Vec<BlockRange> {
    let mut ranges: Vec<BlockRange> = Vec::new();
    for &block in blocks {
        match ranges.last_mut() {
            Some(last) if last.start + last.count == block => last.count += 1,
            _ => ranges.push(BlockRange { start: block, count: 1 }),
        }
    }
    ranges
}
