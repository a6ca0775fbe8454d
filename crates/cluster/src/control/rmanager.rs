//! The rManager: manages the memory that an instance lends (paper, section "rManager"). Blocks are reserved first come,
//! first served, before any data moves. A refusal changes nothing, and a creditor never borrows to fill a loan.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distkv_fabric::Memory;
use distkv_kv::name::BlockHash;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvDtype, KvShape, LoanId, NodeId};
use distkv_kv::slabs::Slabs;
use distkv_kv::table::BlockRef;

use super::guests::{Guest, Guests, Owner};
use super::message::{BlockRange, MAX_RANGES, Refusal};
use super::row::{Debt, GuestRow, MAX_GUESTS, Tier, TierRow};
use distkv_schedule::planted::{Bug, planted};

pub use super::lent_pool::{LentPool, LoanRecord, Placed, Propagate, RankPools, ReportPart, Write};
pub use super::message::Pinned;

/// The epoch of the pool of an instance's own shape. Guest pools come and go, and have later ones.
const OWN_EPOCH: u32 = 1;
/// After a loan has needed idle slabs, caches do not grow for this long, because its debtor may have to ask again.
const CACHE_PAUSE: Duration = Duration::from_secs(5);

/// The memory to lend from.
pub enum PoolSource {
    /// The pool of an instance that runs a model.
    Pool(Arc<KvPool>),
    /// Preallocated memory, and its size in bytes, of an instance without a model. It is divided into rBlocks of the first
    /// KV shape that the instance hears of.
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
    /// Loans that have lost their blocks from this index on during a [`Write`]. The blocks still count as lent.
    written: Vec<(Arc<LoanRecord>, usize)>,
    /// For each block of the pool, the number of loans that reference it.
    loans_of: Vec<u32>,
    /// The blocks that are lent in the pool's own shape.
    lent: u32,
    next_loan: u32,
    guests: Guests,
    /// The other shapes that this pool cannot hold.
    unfit: Vec<KvShape>,
    last_epoch: u32,
    caches_pause_until: Duration,
}

impl RManager {
    /// Lends at most the fraction `lend` (0 to 1) of `source`. A loan expires unless it is renewed within `lease`.
    pub fn new(source: PoolSource, lend: f64, lease: Duration) -> Self {
        let shared = Arc::new(LentPool::default());
        let mut loans_of = Vec::new();
        if let PoolSource::Pool(pool) = &source {
            loans_of.resize(pool.blocks() as usize, 0);
            shared.set_current(pool.clone());
        }
        Self {
            source,
            lend: if lend.is_finite() { lend.clamp(0.0, 1.0) } else { 0.0 },
            lease,
            shared,
            loans: BTreeMap::new(),
            written: Vec::new(),
            loans_of,
            lent: 0,
            next_loan: 1,
            guests: Guests::default(),
            unfit: Vec::new(),
            last_epoch: OWN_EPOCH,
            caches_pause_until: Duration::ZERO,
        }
    }

    pub fn lent_pool(&self) -> &Arc<LentPool> {
        &self.shared
    }

    /// See [`LentPool::current`].
    pub fn pool(&self) -> Option<Arc<KvPool>> {
        self.shared.current()
    }

    /// The [`pool`](Self::pool), and the guest pools within it.
    pub fn pools(&self) -> impl Iterator<Item = Arc<KvPool>> {
        self.pool().into_iter().chain(self.guests.iter().map(|guest| guest.pool.clone()))
    }

    /// The pool's own shape. Counts are in its rBlocks unless a shape is given.
    pub fn shape(&self) -> Option<KvShape> {
        self.pool().map(|pool| self.shared.instance_shape(&pool))
    }

    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// Number of blocks currently lent. A block that several loans pin counts once, and a slab counts whole.
    pub fn lent(&self) -> u32 {
        self.lent + self.guests.committed()
    }

    /// Number of blocks that the engine cannot allocate, because they are lent or in idle slabs.
    pub fn withheld(&self) -> u32 {
        self.lent + self.guests.taken()
    }

    /// Maximum number of blocks of the current pool that may be lent.
    pub fn lend_cap(&self) -> u32 {
        self.pool().map_or(0, |pool| self.limit_for(pool.blocks()))
    }

    /// Number of blocks that are unallocated or held only by a prefix cache, and not set aside for a prompt.
    pub fn free(&self) -> u32 {
        self.pool().map_or(0, |pool| available(&pool)) + self.withheld() - self.lent()
    }

    /// Number of rBlocks of `shape` that could be lent now.
    pub fn lendable(&self, shape: &KvShape) -> u32 {
        match (self.pool(), self.guest(shape)) {
            (Some(pool), Some(guest)) => self.guests.lendable(guest, self.owner(&pool)),
            _ if self.shape() == Some(*shape) => self.free().min(self.lend_cap().saturating_sub(self.lent())),
            _ => 0,
        }
    }

    pub fn usage(&self, tier: Tier) -> TierRow {
        let counts = self.pool().map(|pool| pool.table().counts()).unwrap_or_default();
        let total = counts.total;
        let free = self.free();
        let lent = self.lent();
        let cached = (counts.cached + self.withheld() - lent).min(free);
        TierRow { tier, total, free, cached, lent, lend_cap: self.limit_for(total) }
    }

    /// See [`OtherModels::shapeable_bytes`](super::row::OtherModels::shapeable_bytes).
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
        let (pool, epoch) = self.make_room(now, blocks, shape)?;
        let loan = self.next_loan_id()?;
        let reserved = pool.cache().reserve(blocks, loan).ok_or(Refusal::NoRoom)?;
        let record = LoanRecord { loan, epoch, debtor, request, blocks: reserved, pinned_at: Vec::new(), pool };
        let ranges = ranges(&record.indices());
        if ranges.len() > MAX_RANGES {
            release(&record.pool, &record.blocks);
            return Err(Refusal::NoRoom);
        }
        if planted(Bug::Reservation) {
            release(&record.pool, &record.blocks);
        }
        self.record_loan(now, record);
        Ok(Grant { loan, epoch, blocks: ranges })
    }

    /// The pool of `shape` and its epoch, once it has `blocks` that may be lent.
    fn make_room(&mut self, now: Duration, blocks: u32, shape: &KvShape) -> Result<(Arc<KvPool>, u32), Refusal> {
        let own = self.divide(shape)?;
        if self.shape() != Some(*shape) {
            let guest = self.guest(shape).ok_or(Refusal::Shape)?;
            let found = (guest.pool.clone(), guest.epoch);
            let owner = self.owner(&own);
            if blocks > guest.slabs().blocks_within(owner.limit).saturating_sub(guest.lent()) {
                return Err(Refusal::LendCap);
            }
            if blocks as usize > guest.pool.obtainable() {
                self.caches_pause_until = now + CACHE_PAUSE;
            }
            let has_room = self.guests.make_room(shape, blocks, owner);
            own.set_lent(self.lent());
            return has_room.then_some(found).ok_or(Refusal::NoRoom);
        }
        if self.lent().checked_add(blocks).is_none_or(|lent| lent > self.lend_cap()) {
            return Err(Refusal::LendCap);
        }
        let missing = |this: &Self| blocks.saturating_sub(available(&own).min(this.lend_cap() - this.withheld()));
        if blocks <= self.free() && self.guests.release(None, missing(self), &own) > 0 {
            self.caches_pause_until = now + CACHE_PAUSE;
        }
        if missing(self) > 0 { Err(Refusal::NoRoom) } else { Ok((own, OWN_EPOCH)) }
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
        let own = || Some((self.pool().filter(|_| self.shape() == Some(*shape))?, OWN_EPOCH));
        let (pool, epoch) = self.guest(shape).map(|guest| (guest.pool.clone(), guest.epoch)).or_else(own)?;
        let loan = self.next_loan_id().ok()?;
        let mut allowed = self.lend_cap().saturating_sub(self.withheld());
        let mut blocks = Vec::new();
        let mut pinned_at = Vec::new();
        let mut cache = pool.cache();
        for (index, hash) in wanted.iter().filter(|(index, _)| *index < u32::MAX / shape.block_tokens) {
            let Some(block) = cache.get(hash) else { continue };
            // A slab counts against the limit from when it is cut.
            let cost = u32::from(!pool.is_guest() && self.loans_of[block.index as usize] == 0);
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
        self.record_loan(now, LoanRecord { loan, epoch, debtor, request, blocks, pinned_at, pool });
        Some(Pinned { loan, epoch, blocks: granted })
    }

    fn next_loan_id(&mut self) -> Result<LoanId, Refusal> {
        let loan = LoanId(self.next_loan);
        self.next_loan = self.next_loan.checked_add(1).ok_or(Refusal::NotLending)?;
        Ok(loan)
    }

    fn record_loan(&mut self, now: Duration, record: LoanRecord) {
        assert!(!record.blocks.is_empty(), "a loan has at least one block");
        assert!([0, record.blocks.len()].contains(&record.pinned_at.len()), "a loan is either reserved or pinned");
        let may_share = !record.pinned_at.is_empty() || planted(Bug::Reservation) || planted(Bug::EvictPinned);
        if record.pool.is_guest() {
            self.guests.lend(record.pool.shape(), &record.blocks);
        } else {
            for block in &record.blocks {
                let loans = &mut self.loans_of[block.index as usize];
                assert!(may_share || *loans == 0, "block {} was reserved while it is lent", block.index);
                self.lent += u32::from(*loans == 0);
                *loans += 1;
            }
        }
        assert!(self.withheld() <= self.lend_cap(), "{} lent blocks exceed the limit", self.withheld());
        self.publish_lent();
        let record = Arc::new(record);
        self.shared.insert(record.clone());
        let replaced = self.loans.insert(record.loan, Lent { record, until: now + self.lease });
        assert!(replaced.is_none(), "loan ids are never reused");
    }

    /// Drops a loan's references to its blocks from `first` on. Named blocks stay as cache.
    ///
    /// If one of them is being written, [`expire`](Self::expire) does this later.
    fn take_back(&mut self, record: &Arc<LoanRecord>, first: usize) {
        if self.shared.is_written(record.loan, &record.blocks[first..]) {
            return self.written.push((record.clone(), first));
        }
        if record.pool.is_guest() {
            self.guests.take_back(record.pool.shape(), &record.blocks[first..]);
        } else {
            for block in &record.blocks[first..] {
                let loans = &mut self.loans_of[block.index as usize];
                assert!(*loans > 0, "block {} is taken back but is not lent", block.index);
                *loans -= 1;
                self.lent -= u32::from(*loans == 0);
            }
        }
        if !(planted(Bug::Reservation) || planted(Bug::EvictPinned) && !record.pinned_at.is_empty()) {
            release(&record.pool, &record.blocks[first..]);
        }
        self.publish_lent();
    }

    /// Tells the engine and the other threads how much is lent.
    fn publish_lent(&self) {
        if let Some(pool) = self.pool() {
            pool.set_lent(self.lent());
        }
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
            let blocks = before.blocks[..keep].to_vec();
            let pinned_at = before.pinned_at.iter().copied().take(keep).collect();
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
        std::mem::take(&mut self.written).into_iter().for_each(|(record, first)| self.take_back(&record, first));
        self.end_where(|lent| lent.until <= now)
    }

    /// Extends every lease by `gap`, a period in which this instance was paused and could not receive renewals.
    pub fn prolong(&mut self, gap: Duration) {
        self.loans.values_mut().for_each(|lent| lent.until += gap);
    }

    /// Ends and returns the loans of a debtor whose process is known to be dead.
    pub fn debtor_gone(&mut self, debtor: NodeId) -> Vec<Arc<LoanRecord>> {
        self.end_where(|lent| lent.record.debtor.node() == debtor)
    }

    /// The earliest lease expiry.
    pub fn next_expiry(&self) -> Option<Duration> {
        self.loans.values().map(|lent| lent.until).min()
    }

    /// The lending limit for a pool of `blocks` rBlocks.
    fn limit_for(&self, blocks: u32) -> u32 {
        (f64::from(blocks) * self.lend) as u32
    }

    /// Returns the pool. If there is none yet, it first divides the memory into rBlocks of `shape`.
    fn divide(&mut self, shape: &KvShape) -> Result<Arc<KvPool>, Refusal> {
        let (memory, bytes) = match (&self.source, self.pool()) {
            (_, Some(pool)) => return Ok(pool),
            (PoolSource::Memory(memory, bytes), _) => (Some(memory.clone()), *bytes),
            (PoolSource::Bytes(bytes), _) => (None, *bytes),
            (PoolSource::Pool(_) | PoolSource::Nothing, _) => return Err(Refusal::NotLending),
        };
        let blocks = bytes.checked_div(shape.block_bytes()).filter(|blocks| *blocks > 0).ok_or(Refusal::NoRoom)?;
        let blocks = u32::try_from(blocks).unwrap_or(u32::MAX - 1);
        let pool = match memory {
            Some(memory) => Arc::new(KvPool::within(*shape, blocks, memory)),
            None => Arc::new(KvPool::new(*shape, blocks).map_err(|_| Refusal::NoRoom)?),
        };
        self.loans_of = vec![0; blocks as usize];
        self.shared.set_current(pool.clone());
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
        let lent = self.lent + self.guests.iter().map(Guest::lent).sum::<u32>();
        let has_loans = !self.loans.is_empty() || !self.written.is_empty();
        assert_eq!(has_loans, lent > 0, "blocks are lent exactly while there are loans");
    }

    // ---- other shapes -----------------------------------------------------------------

    pub fn guests(&self) -> &Guests {
        &self.guests
    }

    /// The guest pool that lends rBlocks of `shape`.
    fn guest(&self, shape: &KvShape) -> Option<&Guest> {
        self.guests.get(shape).filter(|_| self.shared.guest(shape).is_some())
    }

    fn owner<'a>(&self, pool: &'a KvPool) -> Owner<'a> {
        Owner { pool, limit: self.lend_cap() - self.lent, available: available(pool) }
    }

    /// True if the ledger row says whether this pool holds `shape`.
    pub fn knows(&self, shape: &KvShape) -> bool {
        self.shape() == Some(*shape) || self.guests.get(shape).is_some() || self.unfit.contains(shape)
    }

    /// Prepares to lend rBlocks of `shape` from a pool in `tier`. Returns true if that changes the ledger row.
    pub fn host(&mut self, shape: &KvShape, tier: Tier) -> bool {
        if self.knows(shape) {
            return false;
        }
        let Ok(pool) = self.divide(shape) else { return false };
        let has_room = self.guests.iter().count() + self.unfit.len() < MAX_GUESTS;
        if !self.knows(shape) && has_room && self.lend_cap() > 0 {
            let has_kernels = tier == Tier::Host || shape.dtype != KvDtype::F32;
            match Slabs::plan(&pool, *shape, self.lend_cap()).filter(|_| has_kernels) {
                Some(slabs) => {
                    self.last_epoch += 1;
                    self.guests.add(&pool, slabs, self.last_epoch);
                    self.shared.set_guest(shape, self.guests.get(shape).map(|guest| guest.pool.clone()));
                    self.guests.survey(&pool);
                }
                None => self.unfit.push(*shape),
            }
        }
        self.knows(shape)
    }

    /// Forgets the shapes that are unwanted and have no slab.
    pub fn forget_shapes(&mut self, is_unwanted: impl Fn(&KvShape) -> bool) {
        self.unfit.retain(|shape| !is_unwanted(shape));
        let empty = self.guests.iter().filter(|guest| guest.taken() == 0).map(|guest| *guest.pool.shape());
        for shape in Vec::from_iter(empty.filter(is_unwanted)) {
            self.shared.set_guest(&shape, None);
            self.guests.remove(&shape);
        }
    }

    pub fn guest_rows(&self, tier: Tier) -> Vec<GuestRow> {
        let usage = TierRow { tier, total: 0, free: 0, cached: 0, lent: 0, lend_cap: 0 };
        let row = |shape: &KvShape| match self.pool().zip(self.guest(shape)) {
            Some((pool, guest)) => self.guests.row(guest, self.owner(&pool), self.lend_cap(), tier),
            None => GuestRow { shape: *shape, usage, spare: 0 },
        };
        self.guests.iter().map(|guest| guest.pool.shape()).chain(&self.unfit).map(row).collect()
    }

    /// See [`Guests::refresh_survey`].
    pub fn refresh_survey(&mut self) {
        if let Some(pool) = self.pool() {
            self.guests.refresh_survey(&pool);
        }
    }

    /// See [`Guests::release`].
    pub fn release_idle(&mut self, shape: Option<&KvShape>, blocks: u32) -> u32 {
        self.pool().map_or(0, |pool| self.guests.release(shape, blocks, &pool))
    }

    /// Cuts a fraction of all that a guest shape may borrow, and keeps it until the next call. Returns false if a part is
    /// missing that the engine's requests could give up.
    pub fn set_aside(&mut self, part: Option<(KvShape, f64)>) -> bool {
        let wanted = part.and_then(|(shape, fraction)| {
            let most = self.guest(&shape)?.slabs().blocks_within(self.lend_cap());
            Some((shape, (f64::from(most) * fraction).ceil() as u32))
        });
        self.guests.keep(wanted.as_ref().map(|(shape, _)| shape));
        let is_complete = wanted.zip(self.pool()).is_none_or(|((shape, blocks), pool)| {
            let owner = self.owner(&pool);
            self.guests.gather(&shape, blocks, owner)
        });
        self.publish_lent();
        is_complete
    }

    pub fn may_share_cache(&self, now: Duration) -> bool {
        now >= self.caches_pause_until
    }

    /// See [`Guests::grow`].
    pub fn grow_cache(&mut self, shape: &KvShape, owner_blocks: u32, evicting: u32) {
        if let Some(pool) = self.pool() {
            let owner = self.owner(&pool);
            self.guests.grow(shape, owner_blocks, evicting, owner);
        }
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
