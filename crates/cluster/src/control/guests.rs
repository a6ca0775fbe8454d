//! The parts of a pool that are cut for other KV shapes. [`distkv_kv::slabs`] has their geometry.
//!
//! A slab is either the owner's, or is *cut* for one guest. The side that does not have it keeps its blocks reserved, so
//! neither table ever hands out bytes of the other. A cut slab without a lent block is *idle*: it holds only cached
//! blocks, and returns to the owner when the owner or another shape needs the memory.
//!
//! A slab that has just been cut still holds the owner's KV. Erasing it on a GPU would compete with the owner's steps,
//! so the lane prevents its use instead: a guest's debtor stores its KV through a staging ring, and the creditor
//! refuses to place a block that has not been stored in full.

use std::sync::Arc;

use distkv_error::Problem;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, KvShape, LoanId};
use distkv_kv::slabs::Slabs;
use distkv_kv::table::{BlockRef, State};

use super::row::{GuestRow, Tier, TierRow};

/// The loan for which the blocks of a slab are reserved in the pool that does not have it. No debtor gets this id.
pub const OTHER_SHAPE: LoanId = LoanId(0);
/// The most bytes that one call erases, so that the control plane does not stall. It may have to be repeated.
const MAX_ERASED_BYTES: usize = 512 << 20;
/// A survey is reused at most this often. Other threads can change which blocks are in use, and leave their number equal.
pub(super) const SURVEY_REUSES: u32 = 8;

#[derive(Clone, Copy)]
struct Cut {
    /// Its blocks that loans reference.
    lent: u32,
    /// The sum of its blocks' generations if none has been allocated since the cut.
    unused: u64,
}

/// A pool of another shape within the owner's.
pub struct Guest {
    pub pool: Arc<KvPool>,
    /// No earlier pool of this rManager has had this epoch.
    pub epoch: u32,
    /// Its idle slabs are kept for a starved request.
    pub is_kept: bool,
    /// For each block, the number of loans that reference it.
    loans_of: Vec<u32>,
    lent: u32,
    slabs: Slabs,
    cuts: Vec<Option<Cut>>,
    /// The number of slabs that are cut, and of those that have a lent block.
    cut: u32,
    used: u32,
    /// The number of further slabs that could be cut, as of the last [`Guests::survey`].
    cuttable: u32,
}

impl Guest {
    /// The owner's blocks that are cut for this shape.
    pub fn taken(&self) -> u32 {
        self.cut * self.slabs.size()
    }

    /// The part of [`taken`](Self::taken) that the owner cannot have back.
    fn committed(&self) -> u32 {
        self.slabs.size() * if self.is_kept { self.cut } else { self.used }
    }

    /// Its blocks in the slabs that are cut.
    pub fn blocks(&self) -> u32 {
        self.cut * self.slabs.blocks_per_slab()
    }

    pub fn slabs(&self) -> &Slabs {
        &self.slabs
    }

    pub fn lent(&self) -> u32 {
        self.lent
    }

    fn is_idle(&self, slab: u32) -> bool {
        !self.is_kept && self.cuts.get(slab as usize).is_some_and(|cut| cut.is_some_and(|cut| cut.lent == 0))
    }

    /// The blocks that belong to no slab that is cut. The pool keeps them reserved.
    pub fn withheld(&self) -> Vec<BlockRef> {
        let is_withheld = |block: &BlockIndex| self.pool.table().writer(*block) == Some(OTHER_SHAPE);
        (0..self.pool.blocks()).filter(is_withheld).map(|block| current(&self.pool, block)).collect()
    }
}

/// The owner's side of a call: its pool, and the most of its blocks that all guests together may take.
#[derive(Clone, Copy)]
pub struct Owner<'a> {
    pub pool: &'a KvPool,
    pub limit: u32,
    /// Its blocks that are free or cached, and not set aside for a prompt.
    pub available: u32,
}

#[derive(Default)]
pub struct Guests {
    all: Vec<Guest>,
    /// Counts the changes that make slabs idle, busy, cut or uncut.
    changes: u64,
    /// The owner's used blocks and `changes` at the last survey.
    surveyed: Option<(u32, u64)>,
    /// The calls for which that survey has been reused.
    reuses: u32,
}

impl Guests {
    pub fn iter(&self) -> impl Iterator<Item = &Guest> {
        self.all.iter()
    }

    pub fn get(&self, shape: &KvShape) -> Option<&Guest> {
        self.all.iter().find(|guest| guest.pool.shape() == shape)
    }

    fn position(&self, shape: &KvShape) -> usize {
        self.all.iter().position(|guest| guest.pool.shape() == shape).expect("the shape has a guest pool")
    }

    /// Adds a pool without any slab.
    pub fn add(&mut self, owner: &KvPool, slabs: Slabs, epoch: u32) {
        let pool = Arc::new(slabs.pool(owner));
        pool.cache().reserve(pool.blocks(), OTHER_SHAPE).expect("a new pool is free");
        let loans_of = vec![0; pool.blocks() as usize];
        let cuts = vec![None; slabs.count() as usize];
        self.all.push(Guest {
            pool,
            epoch,
            is_kept: false,
            loans_of,
            lent: 0,
            slabs,
            cuts,
            cut: 0,
            used: 0,
            cuttable: 0,
        });
        self.changes += 1;
    }

    /// Removes a pool that has no slab.
    pub fn remove(&mut self, shape: &KvShape) {
        assert_eq!(self.all.remove(self.position(shape)).cut, 0, "a guest pool outlives its slabs");
    }

    /// The owner's blocks in slabs that are cut.
    pub fn taken(&self) -> u32 {
        self.iter().map(Guest::taken).sum()
    }

    /// The part of [`taken`](Self::taken) that is not idle.
    pub fn committed(&self) -> u32 {
        self.iter().map(Guest::committed).sum()
    }

    /// Keeps the idle slabs of this shape alone.
    pub fn keep(&mut self, shape: Option<&KvShape>) {
        for guest in &mut self.all {
            let is_kept = Some(guest.pool.shape()) == shape;
            self.changes += u64::from(std::mem::replace(&mut guest.is_kept, is_kept) != is_kept);
        }
    }

    // ---- loans ------------------------------------------------------------------------

    /// Counts a loan's references to `blocks`.
    pub fn lend(&mut self, shape: &KvShape, blocks: &[BlockRef]) {
        self.count(shape, blocks, 1);
    }

    pub fn take_back(&mut self, shape: &KvShape, blocks: &[BlockRef]) {
        self.count(shape, blocks, -1);
    }

    fn count(&mut self, shape: &KvShape, blocks: &[BlockRef], change: i32) {
        // Returns true if the count has left or reached zero.
        let add = |count: &mut u32| {
            let before = std::mem::replace(count, count.checked_add_signed(change).expect("the block is lent"));
            before == 0 || *count == 0
        };
        let index = self.position(shape);
        let guest = &mut self.all[index];
        for block in blocks {
            if add(&mut guest.loans_of[block.index as usize]) {
                add(&mut guest.lent);
                let cut = &mut guest.cuts[guest.slabs.slab_of(block.index) as usize];
                if add(&mut cut.as_mut().expect("a lent block is in a slab that is cut").lent) {
                    add(&mut guest.used);
                }
            }
        }
        self.changes += 1;
    }

    /// The number of blocks of `guest` that could be lent now, according to the last survey.
    pub fn lendable(&self, guest: &Guest, owner: Owner<'_>) -> u32 {
        let others_idle = self.taken() - self.committed() - (guest.taken() - guest.committed());
        let room = owner.limit.saturating_sub(self.taken() - others_idle).min(owner.available + others_idle);
        guest.pool.obtainable() as u32
            + guest.slabs.blocks_within(room).min(guest.cuttable * guest.slabs.blocks_per_slab())
    }

    /// `lend_cap` is the most of the owner's blocks that may ever be lent.
    pub fn row(&self, guest: &Guest, owner: Owner<'_>, lend_cap: u32, tier: Tier) -> GuestRow {
        let total = guest.slabs.blocks_within(lend_cap);
        let left = guest.slabs.blocks_within(owner.limit.saturating_sub(self.committed() - guest.committed()));
        let free = self.lendable(guest, owner);
        let lent = total - left + guest.lent;
        let usage = TierRow { tier, total, free, cached: guest.pool.table().counts().cached, lent, lend_cap: total };
        GuestRow { shape: *guest.pool.shape(), usage, spare: guest.pool.obtainable() as u32 }
    }

    // ---- cutting ----------------------------------------------------------------------

    /// Counts the slabs that each guest could get. That takes a pass over the owner's table.
    pub fn survey(&mut self, owner: &KvPool) {
        self.surveyed = Some((owner.table().counts().used, self.changes));
        self.reuses = 0;
        for index in 0..self.all.len() {
            self.all[index].cuttable = self.candidates(index, owner, true).len() as u32;
        }
    }

    /// Repeats the survey unless nothing seems to have changed. The row may therefore offer too much for a few ticks.
    /// [`Self::make_room`] counts again, so such an offer only leads to a refusal.
    pub fn refresh_survey(&mut self, owner: &KvPool) {
        self.reuses += 1;
        if self.surveyed != Some((owner.table().counts().used, self.changes)) || self.reuses > SURVEY_REUSES {
            self.survey(owner);
        }
    }

    /// The slabs that a guest could get, each with the number of the owner's blocks in it that hold cached KV.
    fn candidates(&self, index: usize, owner: &KvPool, takes_idle: bool) -> Vec<(u32, u32)> {
        let guest = &self.all[index];
        let loss = |block: BlockIndex| match owner.table().entry(block)?.state {
            State::Free => Some(0),
            State::Cached => Some(1),
            State::Reserved(OTHER_SHAPE) if takes_idle => {
                self.iter().any(|other| other.is_idle(block / other.slabs.size())).then_some(1)
            }
            State::Reserved(_) | State::Held { .. } => None,
        };
        let uncut = (0..guest.slabs.count()).filter(|slab| guest.cuts[*slab as usize].is_none());
        uncut.filter_map(|slab| Some((guest.slabs.owner_blocks(slab).map(loss).sum::<Option<u32>>()?, slab))).collect()
    }

    /// Cuts slabs until the pool of `shape` has `blocks` that it can allocate, and takes the idle slabs of other shapes
    /// if necessary. Returns false if that is not possible now.
    pub fn make_room(&mut self, shape: &KvShape, blocks: u32, owner: Owner<'_>) -> bool {
        let index = self.position(shape);
        let Some(missing @ 1..) = blocks.checked_sub(self.all[index].pool.obtainable() as u32) else { return true };
        let candidates = self.candidates(index, owner.pool, true);
        self.all[index].cuttable = candidates.len() as u32;
        self.surveyed = None;
        let wanted = missing.div_ceil(self.all[index].slabs.blocks_per_slab());
        blocks <= self.lendable(&self.all[index], owner) && self.cut(index, candidates, wanted, owner) == wanted
    }

    /// Cuts as many slabs as it can of those that the pool of `shape` lacks for `blocks` in all. Returns false if the limit
    /// allows more, but the owner uses them.
    pub fn gather(&mut self, shape: &KvShape, blocks: u32, owner: Owner<'_>) -> bool {
        let index = self.position(shape);
        let guest = &self.all[index];
        let allowed = owner.limit.saturating_sub(self.committed() - guest.committed()) / guest.slabs.size();
        let wanted = blocks.div_ceil(guest.slabs.blocks_per_slab()).min(allowed).min(guest.slabs.count());
        let Some(missing @ 1..) = wanted.checked_sub(guest.cut) else { return true };
        self.cut(index, self.candidates(index, owner.pool, true), missing, owner) == missing
    }

    /// Cuts up to `owner_blocks` for the cache of `shape`, of which `evicting` may hold the owner's cached KV.
    pub fn grow(&mut self, shape: &KvShape, owner_blocks: u32, evicting: u32, owner: Owner<'_>) {
        let index = self.position(shape);
        let size = self.all[index].slabs.size();
        let candidates = self.candidates(index, owner.pool, false);
        let empty = candidates.iter().filter(|(loss, _)| *loss == 0).count() as u32;
        let most = owner_blocks.min(owner.limit.saturating_sub(self.taken())) / size;
        self.cut(index, candidates, most.min(empty.max(evicting.div_ceil(size))), owner);
    }

    /// Cuts up to `wanted` of the `candidates`, and returns how many.
    fn cut(&mut self, index: usize, mut candidates: Vec<(u32, u32)>, wanted: u32, owner: Owner<'_>) -> u32 {
        let slabs = self.all[index].slabs;
        let taken = self.taken();
        let mut budget = MAX_ERASED_BYTES;
        candidates.sort_unstable_by_key(|&(loss, slab)| (loss, std::cmp::Reverse(slab)));
        let mut chosen: Vec<_> = candidates.into_iter().take(wanted as usize).map(|(_, slab)| slab).collect();
        for other in (0..self.all.len()).filter(|other| *other != index) {
            let size = self.all[other].slabs.size();
            let overlapping = chosen.iter().map(|slab| slabs.owner_blocks(*slab));
            let mut overlapping: Vec<_> = overlapping.flat_map(|it| it.start / size..it.end.div_ceil(size)).collect();
            overlapping.sort_unstable();
            overlapping.dedup();
            self.uncut(other, overlapping, u32::MAX, owner.pool, &mut budget);
        }
        let room = |this: &Self| owner.limit.saturating_sub(this.taken()).min(owner.available + taken - this.taken());
        let missing = (chosen.len() as u32 * slabs.size()).saturating_sub(room(self));
        self.release_where(|other| other != index, missing, owner.pool, &mut budget);

        let mut cache = owner.pool.cache();
        chosen.retain(|slab| slabs.owner_blocks(*slab).all(|block| cache.is_obtainable(block)));
        chosen.truncate((room(self) / slabs.size()) as usize);
        cache.reserve_exactly(chosen.iter().flat_map(|slab| slabs.owner_blocks(*slab)), OTHER_SHAPE);
        drop(cache);
        let guest = &mut self.all[index];
        let mut cache = guest.pool.cache();
        for &slab in &chosen {
            // The last block that is freed is the first to be allocated.
            let blocks: Vec<_> = slabs.blocks(slab).collect();
            blocks.into_iter().rev().for_each(|block| cache.release(current(&guest.pool, block)));
            guest.cuts[slab as usize] = Some(Cut { lent: 0, unused: generations(&guest.pool, slabs.blocks(slab)) });
        }
        guest.cut += chosen.len() as u32;
        guest.cuttable = guest.cuttable.saturating_sub(chosen.len() as u32);
        self.changes += chosen.len() as u64;
        chosen.len() as u32
    }

    // ---- returning slabs --------------------------------------------------------------

    /// Returns idle slabs to the owner, of `shape` or of any, until it has got `owner_blocks`. Returns how many it got.
    pub fn release(&mut self, shape: Option<&KvShape>, owner_blocks: u32, owner: &KvPool) -> u32 {
        let only = shape.map(|shape| self.position(shape));
        let mut budget = MAX_ERASED_BYTES;
        self.release_where(|index| only.is_none_or(|only| only == index), owner_blocks, owner, &mut budget)
    }

    fn release_where(&mut self, gives: impl Fn(usize) -> bool, wanted: u32, owner: &KvPool, budget: &mut usize) -> u32 {
        let mut released = 0;
        for index in (0..self.all.len()).filter(|index| gives(*index)) {
            let guest = &self.all[index];
            if released >= wanted || guest.taken() == guest.committed() {
                continue;
            }
            let is_cached =
                |block: &BlockIndex| guest.pool.table().entry(*block).is_some_and(|it| it.state == State::Cached);
            let mut idle: Vec<_> = (0..guest.slabs.count()).filter(|slab| guest.is_idle(*slab)).collect();
            idle.sort_by_cached_key(|slab| guest.slabs.blocks(*slab).filter(is_cached).count());
            released += self.uncut(index, idle, wanted - released, owner, budget);
        }
        released
    }

    /// Gives the idle ones among `slabs` back to the owner, until it has got `wanted` blocks.
    ///
    /// Host memory is erased, because debtors of the owner's shape write to it without the creditor's knowledge. One that
    /// placed a block without writing it would otherwise attend to the guest's KV.
    fn uncut(&mut self, index: usize, mut slabs: Vec<u32>, wanted: u32, owner: &KvPool, budget: &mut usize) -> u32 {
        let guest = &mut self.all[index];
        let geometry = guest.slabs;
        let pool = guest.pool.clone();
        let mut cache = pool.cache();
        let mut written = Vec::new();
        let mut released = 0;
        let is_free = |block| pool.table().entry(block).is_some_and(|entry| entry.state == State::Free);
        slabs.retain(|&slab| {
            // A transfer may be writing to a block that no loan references.
            let is_idle = || guest.is_idle(slab) && geometry.blocks(slab).all(|block| cache.is_obtainable(block));
            if released >= wanted || *budget == 0 || !is_idle() {
                return false;
            }
            let unused = guest.cuts[slab as usize].map(|cut| cut.unused);
            let is_unused =
                unused == Some(generations(&pool, geometry.blocks(slab))) && geometry.blocks(slab).all(is_free);
            if !is_unused && owner.on_host().is_some() {
                *budget = budget.saturating_sub(geometry.size() as usize * owner.shape().block_bytes());
                written.push(slab);
            }
            released += geometry.size();
            true
        });
        cache.reserve_exactly(slabs.iter().flat_map(|slab| geometry.blocks(*slab)), OTHER_SHAPE);
        drop(cache);
        written.into_iter().for_each(|slab| owner.erase(geometry.owner_blocks(slab)));
        let mut cache = owner.cache();
        for &slab in &slabs {
            geometry.owner_blocks(slab).rev().for_each(|block| cache.release(current(owner, block)));
            guest.cuts[slab as usize] = None;
        }
        guest.cut -= slabs.len() as u32;
        guest.cuttable += slabs.len() as u32;
        self.changes += slabs.len() as u64;
        released
    }

    // ---- checks -----------------------------------------------------------------------

    /// The owner's blocks in the slabs that are cut. Fails unless each slab is usable by exactly one side.
    pub fn audit(&self, owner: &KvPool) -> Result<Vec<BlockRef>, Problem> {
        let mut taken = Vec::new();
        for guest in self.iter() {
            let is_withheld = |pool: &KvPool, block| pool.table().writer(block) == Some(OTHER_SHAPE);
            let slabs = || (0..guest.slabs.count()).filter(|slab| guest.cuts[*slab as usize].is_some());
            let is_cut = |&slab: &u32| {
                guest.slabs.owner_blocks(slab).all(|block| is_withheld(owner, block))
                    && guest.slabs.blocks(slab).all(|block| !is_withheld(&guest.pool, block))
            };
            let usable = (0..guest.pool.blocks()).filter(|block| !is_withheld(&guest.pool, *block)).count() as u32;
            if slabs().filter(is_cut).count() as u32 != guest.cut || usable != guest.blocks() {
                return Err(format!("the slabs of {:?} do not match the two tables", guest.pool.shape()).into());
            }
            taken.extend(slabs().flat_map(|slab| guest.slabs.owner_blocks(slab)).map(|block| current(owner, block)));
        }
        Ok(taken)
    }
}

/// A reference to a block that this thread has reserved.
fn current(pool: &KvPool, index: BlockIndex) -> BlockRef {
    BlockRef { index, generation: pool.table().entry(index).expect("the block is in the pool").generation }
}

fn generations(pool: &KvPool, blocks: impl Iterator<Item = BlockIndex>) -> u64 {
    blocks.map(|block| u64::from(current(pool, block).generation)).sum()
}
