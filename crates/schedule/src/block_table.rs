//! The locations of a sequence's rBlocks in layer group 0.
//!
//! A block may be in the local pool and under any number of loans. Exactly one location attends to it: a loan that is
//! not a replica if there is one, else the local pool. Spilling, migration, replication, sharing a prompt with helpers
//! and reusing a creditor's cache all add or drop locations.

use std::ops::Range;
use std::sync::Arc;

use distkv_error::Problem;
use distkv_kv::cache::PrefixCache;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvRun, LoanId};
use distkv_kv::table::BlockRef;

use super::stem::Stem;

/// Consecutive rBlocks that go to one creditor. Lost blocks are recomputed in steps of this size, each of which reads
/// all weights and all earlier keys.
const STRIPE: usize = 32;

pub type LoanKey = (InstanceId, LoanId);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Granted, but unused until the request for its replica is decided.
    AwaitingReplica,
    /// Attends to its blocks, whose local copies are dropped.
    Primary,
    /// Attends to pinned blocks whose local copies stay.
    Helper,
    /// Mirrors the loan `of` from that loan's block `first` on, and takes over if that loan is lost.
    Replica { of: LoanKey, first: usize },
}

/// A loan that one sequence holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldLoan {
    pub creditor: InstanceId,
    pub loan: LoanId,
    pub epoch: u32,
    /// Blocks in the creditor's pool, used in this order.
    pub blocks: Vec<BlockIndex>,
    /// For each leading block that has been assigned, its index in the sequence.
    pub indices: Vec<u32>,
    /// Number of leading blocks that hold their KV. The other assigned blocks are being written.
    pub placed: usize,
    pub role: Role,
    /// The blocks were found in the creditor's cache.
    pub pinned: bool,
}

impl HeldLoan {
    /// A new loan. `pinned_at` is empty for reserved blocks, or gives the sequence index of each cached block.
    pub fn new(creditor: InstanceId, loan: LoanId, epoch: u32, blocks: Vec<BlockIndex>, pinned_at: Vec<u32>) -> Self {
        assert!(pinned_at.is_empty() || pinned_at.len() == blocks.len());
        let placed = pinned_at.len();
        let pinned = !pinned_at.is_empty();
        Self { creditor, loan, epoch, blocks, placed, indices: pinned_at, role: Role::Primary, pinned }
    }

    pub fn key(&self) -> LoanKey {
        (self.creditor, self.loan)
    }

    /// True if this is `loan` of `creditor`, or any loan of it for `None`.
    pub fn is(&self, creditor: InstanceId, loan: Option<LoanId>) -> bool {
        self.creditor == creditor && loan.is_none_or(|loan| self.loan == loan)
    }

    pub fn unassigned(&self) -> usize {
        self.blocks.len() - self.indices.len()
    }

    /// True if steps send queries for this loan.
    pub fn attends(&self) -> bool {
        self.placed > 0 && matches!(self.role, Role::Primary | Role::Helper)
    }

    fn mirrors(&self, key: LoanKey) -> Option<usize> {
        match self.role {
            Role::Replica { of, first } if of == key => Some(first),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    local: Option<BlockRef>,
    /// A loan attends to the block.
    remote: bool,
}

impl Slot {
    fn of(local: BlockRef) -> Self {
        Self { local: Some(local), remote: false }
    }

    fn exists(self) -> bool {
        self.local.is_some() || self.remote
    }
}

/// The result of [`BlockTable::drop_loans`].
#[derive(Default)]
pub(super) struct Dropped {
    pub loans: Vec<HeldLoan>,
    /// One of the loans attended to blocks.
    pub attended: bool,
    /// Blocks that have no location left.
    pub missing: Vec<usize>,
}

/// The result of [`BlockTable::clear`].
pub(super) struct Cleared {
    /// The references to the blocks before this index stay with other sequences.
    pub first: usize,
    /// The local block, if any, of each index from `first` on.
    pub blocks: Vec<Option<BlockRef>>,
    pub loans: Vec<HeldLoan>,
}

/// Block `i` covers tokens `i · block_tokens..(i + 1) · block_tokens`. The caller releases the local blocks and repays
/// the loans that it takes out.
#[derive(Debug)]
pub struct BlockTable {
    block_tokens: usize,
    /// The first blocks, until the location of one of them changes.
    stem: Option<Arc<Stem>>,
    /// The blocks after the stem.
    slots: Vec<Slot>,
    loans: Vec<HeldLoan>,
    local: usize,
    held: usize,
}

impl BlockTable {
    pub(super) fn new(block_tokens: usize) -> Self {
        Self { block_tokens, stem: None, slots: Vec::new(), loans: Vec::new(), local: 0, held: 0 }
    }

    pub fn block_tokens(&self) -> usize {
        self.block_tokens
    }

    /// Blocks in the local pool.
    pub fn local(&self) -> usize {
        self.local
    }

    /// Blocks that only creditors have.
    pub fn remote(&self) -> usize {
        self.held - self.local
    }

    /// Blocks with at least one location.
    pub fn held(&self) -> usize {
        self.held
    }

    pub fn loans(&self) -> &[HeldLoan] {
        &self.loans
    }

    pub fn with_role(&self, role: Role) -> impl Iterator<Item = &HeldLoan> + Clone {
        self.loans.iter().filter(move |loan| loan.role == role)
    }

    pub fn has(&self, role: Role) -> bool {
        self.with_role(role).next().is_some()
    }

    /// Borrowed blocks that are ready to take local ones.
    pub fn unassigned(&self) -> usize {
        self.with_role(Role::Primary).map(HeldLoan::unassigned).sum()
    }

    /// Blocks that one creditor holds without a replica or a local copy.
    pub fn unreplicated(&self) -> usize {
        let mirrored = self.loans.iter().filter(|loan| matches!(loan.role, Role::Replica { .. }));
        self.remote().saturating_sub(mirrored.map(|loan| loan.placed).sum())
    }

    /// The offset in a loan at which its last replica ends.
    pub fn replicated(&self, key: LoanKey) -> usize {
        self.loans.iter().filter_map(|loan| Some(loan.mirrors(key)? + loan.blocks.len())).max().unwrap_or(0)
    }

    pub fn local_block(&self, index: usize) -> Option<BlockRef> {
        self.slot(index).local
    }

    /// The local block, unless a loan attends to it.
    pub fn attended_locally(&self, index: usize) -> Option<BlockRef> {
        self.slot(index).local.filter(|_| !self.slot(index).remote)
    }

    pub fn local_blocks(&self) -> impl Iterator<Item = BlockRef> + '_ {
        self.stem_blocks().iter().copied().chain(self.slots.iter().filter_map(|slot| slot.local))
    }

    pub(super) fn stem(&self) -> Option<&Arc<Stem>> {
        self.stem.as_ref()
    }

    pub(super) fn stem_blocks(&self) -> &[BlockRef] {
        self.stem.as_deref().map_or(&[], Stem::blocks)
    }

    /// The leading blocks whose references are another sequence's too.
    pub(super) fn shared(&self) -> usize {
        self.stem.as_ref().filter(|stem| Arc::strong_count(stem) > 1).map_or(0, |stem| stem.blocks().len())
    }

    pub fn is_absent(&self, index: usize) -> bool {
        !self.slot(index).exists()
    }

    /// The blocks without a location among those that hold `tokens`.
    pub fn absent(&self, tokens: Range<usize>) -> impl Iterator<Item = usize> + '_ {
        let size = self.block_tokens;
        let indices = if tokens.is_empty() { 0..0 } else { tokens.start / size..tokens.end.div_ceil(size) };
        indices.filter(|&index| self.is_absent(index))
    }

    /// The position up to which `tokens` can be stored if at most `more` blocks are allocated.
    pub fn reach(&self, tokens: Range<usize>, more: usize) -> usize {
        let first_without = self.absent(tokens.clone()).nth(more);
        first_without.map_or(tokens.end, |index| (index * self.block_tokens).max(tokens.start))
    }

    /// Appends the part of the first `tokens` tokens that the local device attends to, in token order.
    pub fn add_local_runs(&self, tokens: usize, runs: &mut Vec<KvRun>) {
        let size = self.block_tokens;
        let stem = self.stem.as_deref().map_or(&[][..], Stem::runs);
        let first = runs.len();
        let blocks = tokens.div_ceil(size);
        runs.extend_from_slice(&stem[..stem.len().min(blocks)]);
        let slots = self.slots[..self.slots.len().min(blocks.saturating_sub(stem.len()))].iter().enumerate();
        let run = |at: usize, block| KvRun { block, position: ((stem.len() + at) * size) as u32, tokens: size as u32 };
        if self.loans.is_empty() && self.local == stem.len() + self.slots.len() {
            // This runs for every block in every step, and is several times as fast without a filter.
            runs.extend(slots.map(|(index, slot)| run(index, slot.local.map_or(0, |block| block.index))));
        } else {
            runs.extend(slots.filter_map(|(index, slot)| Some(run(index, slot.local.filter(|_| !slot.remote)?.index))));
        }
        if let Some(last) = runs[first..].last_mut() {
            last.tokens = last.tokens.min(tokens as u32 - last.position);
        }
    }

    /// The positions whose KV `creditor` attends to, as ascending ranges.
    pub fn held_by(&self, creditor: InstanceId) -> Vec<Range<u32>> {
        let loans = self.loans.iter().filter(|loan| loan.creditor == creditor && loan.attends());
        let mut indices: Vec<u32> = loans.flat_map(|loan| &loan.indices[..loan.placed]).copied().collect();
        indices.sort_unstable();
        let size = self.block_tokens as u32;
        indices.chunk_by(|a, b| a + 1 == *b).map(|run| run[0] * size..(run[run.len() - 1] + 1) * size).collect()
    }

    // ---- adding locations ---------------------------------------------------------

    pub(super) fn begin_with(&mut self, stem: Arc<Stem>) {
        assert!(self.stem.is_none() && self.slots.is_empty(), "the sequence has blocks already");
        self.local = stem.blocks().len();
        self.held = stem.blocks().len();
        self.stem = Some(stem);
    }

    pub(super) fn add_local(&mut self, index: usize, block: BlockRef) {
        let before = self.update(index, |slot| slot.local = Some(block));
        assert!(before.local.is_none(), "block {index} has two local copies");
    }

    /// Allocates the absent blocks of `tokens` in order. Returns the position up to which that succeeded.
    pub(super) fn allocate(&mut self, tokens: Range<usize>, cache: &mut PrefixCache) -> usize {
        let mut from = tokens.start;
        loop {
            let Some(index) = self.absent(from..tokens.end).next() else { return tokens.end };
            let Some(block) = cache.allocate() else { return (index * self.block_tokens).max(tokens.start) };
            self.add_local(index, block);
            from = (index + 1) * self.block_tokens;
        }
    }

    pub(super) fn add_loan(&mut self, loan: HeldLoan) {
        for &index in &loan.indices {
            let before = self.update(index as usize, |slot| slot.remote = true);
            let is_copy = loan.role == Role::Helper;
            assert!(!before.remote && before.local.is_some() == is_copy, "block {index} was pinned, but is {before:?}");
        }
        self.loans.push(loan);
    }

    /// Assigns block `index` to the next free block of a primary loan, at `creditor` if given, and of that loan's
    /// replica. The loans are filled in stripes and in proportion to their sizes, so that all creditors attend in
    /// parallel from early on. Returns the destinations, each as a loan and a block.
    pub(super) fn assign(&mut self, index: usize, creditor: Option<InstanceId>) -> [Option<(LoanKey, BlockIndex)>; 2] {
        assert!(self.attended_locally(index).is_some(), "block {index} is not in the local pool alone");
        let in_stripe = |loan: &HeldLoan| !loan.indices.len().is_multiple_of(STRIPE);
        let order = |a: &&mut HeldLoan, b: &&mut HeldLoan| {
            let fuller = (a.indices.len() * b.blocks.len()).cmp(&(b.indices.len() * a.blocks.len()));
            in_stripe(b).cmp(&in_stripe(a)).then(fuller)
        };
        let suits = |loan: &HeldLoan| loan.role == Role::Primary && creditor.is_none_or(|only| loan.creditor == only);
        let take = |loan: &mut HeldLoan| {
            loan.indices.push(index as u32);
            (loan.key(), loan.blocks[loan.indices.len() - 1])
        };
        let Some(loan) = self.loans.iter_mut().filter(|loan| suits(loan) && loan.unassigned() > 0).min_by(order) else {
            return [None; 2];
        };
        let offset = loan.indices.len();
        let first = take(loan);
        let continues = |loan: &HeldLoan| loan.mirrors(first.0).is_some_and(|at| at + loan.indices.len() == offset);
        [Some(first), self.loans.iter_mut().find(|loan| continues(loan) && loan.unassigned() > 0).map(take)]
    }

    /// True if the next block should stay local, so that this instance gets its share of the stripes too. Of `total`
    /// blocks, `divided` have been kept here or assigned to primary loans so far.
    pub(super) fn keeps_next(&self, divided: usize, total: usize) -> bool {
        let loans = self.with_role(Role::Primary);
        let lent: usize = loans.clone().map(|loan| loan.blocks.len()).sum();
        let assigned: usize = loans.clone().map(|loan| loan.indices.len()).sum();
        // Local capacity beyond the largest loan is used last: every layer waits for the holder of the most keys.
        let largest = loans.clone().map(|loan| loan.blocks.len()).max().unwrap_or(0);
        let own = total.saturating_sub(lent).min(largest);
        let kept = divided.saturating_sub(assigned);
        let in_stripe = loans.clone().any(|loan| loan.unassigned() > 0 && !loan.indices.len().is_multiple_of(STRIPE));
        kept < own && !in_stripe && (!kept.is_multiple_of(STRIPE) || kept * lent < assigned * own)
    }

    /// The next assigned block of a loan has been written. Returns `None` if the loan is gone, else the local block
    /// that is no longer needed, if any.
    pub(super) fn place(&mut self, key: LoanKey, index: usize) -> Option<Option<BlockRef>> {
        let loan = self.loans.iter_mut().find(|loan| loan.key() == key)?;
        if loan.indices.get(loan.placed) != Some(&(index as u32)) {
            // The assignment was undone.
            return None;
        }
        loan.placed += 1;
        let role = loan.role;
        if role == Role::Primary {
            let before = self.update(index, |slot| slot.remote = true);
            assert!(!before.remote, "two loans attend to block {index}");
        }
        Some(if role == Role::Primary { self.drop_local(index) } else { None })
    }

    /// Forgets the assignments whose blocks have not been placed.
    pub(super) fn undo_assignments(&mut self) {
        self.loans.iter_mut().for_each(|loan| loan.indices.truncate(loan.placed));
    }

    /// Starts using a loan that waited for its replicas. Returns the replicas if that loan is gone.
    pub(super) fn add_replicas(&mut self, of: LoanKey, replicas: Vec<HeldLoan>) -> Vec<HeldLoan> {
        let Some(loan) = self.loans.iter_mut().find(|loan| loan.key() == of) else { return replicas };
        loan.role = Role::Primary;
        let mut first = 0;
        for replica in replicas {
            let len = replica.blocks.len();
            self.loans.push(HeldLoan { role: Role::Replica { of, first }, ..replica });
            first += len;
        }
        Vec::new()
    }

    /// Makes `pinned` the next replica of the loan `of`. Returns it if it does not have that loan's next blocks.
    pub(super) fn add_pinned_replica(&mut self, of: LoanKey, pinned: HeldLoan) -> Option<HeldLoan> {
        let first = self.replicated(of);
        let continues = |loan: &HeldLoan| {
            let rest = loan.indices.get(first..loan.placed).filter(|_| loan.key() == of);
            rest.is_some_and(|rest| rest.starts_with(&pinned.indices))
        };
        if !self.with_role(Role::Primary).any(continues) {
            return Some(pinned);
        }
        self.loans.push(HeldLoan { role: Role::Replica { of, first }, ..pinned });
        None
    }

    // ---- dropping locations -------------------------------------------------------

    pub(super) fn drop_local(&mut self, index: usize) -> Option<BlockRef> {
        self.update(index, |slot| slot.local = None).local
    }

    /// Drops the matching loans. Their replicas take over, and local copies are attended to again.
    pub(super) fn drop_loans(&mut self, matches: impl Fn(&HeldLoan) -> bool) -> Dropped {
        let loans: Vec<_> = self.loans.extract_if(.., |loan| matches(loan)).collect();
        let mut dropped = Dropped { attended: loans.iter().any(HeldLoan::attends), ..Dropped::default() };
        for lost in &loans {
            let mut taken_over = 0..0;
            let mut orphans: Vec<Range<usize>> = Vec::new();
            for replica in &mut self.loans {
                let Some(first) = replica.mirrors(lost.key()) else { continue };
                replica.role = Role::Primary;
                orphans.push(taken_over.end..first.min(lost.placed));
                taken_over = first..first + replica.placed;
            }
            orphans.push(taken_over.end..lost.placed);
            for offset in orphans.into_iter().flatten().filter(|_| lost.attends()) {
                let index = lost.indices[offset] as usize;
                if self.update(index, |slot| slot.remote = false).local.is_none() {
                    dropped.missing.push(index);
                }
            }
        }
        Dropped { loans, ..dropped }
    }

    /// Cuts a loan and its replicas down to the loan's first `keep` blocks. Blocks that are cut off must be unassigned
    /// or have a local copy. Returns each loan that changed with its new size; empty ones have been removed.
    pub(super) fn truncate_loan(&mut self, key: LoanKey, keep: usize) -> Vec<(LoanKey, usize)> {
        self.replace_end(key, keep, Vec::new())
    }

    /// Like [`truncate_loan`](Self::truncate_loan), but the `pinned` loans take over blocks that are cut off.
    pub(super) fn replace_end(&mut self, key: LoanKey, keep: usize, pinned: Vec<HeldLoan>) -> Vec<(LoanKey, usize)> {
        let mut changed = Vec::new();
        let mut returned = Vec::new();
        for loan in &mut self.loans {
            let first = if loan.key() == key { Some(0) } else { loan.mirrors(key) };
            let Some(keep) = first.map(|first| keep.saturating_sub(first)) else { continue };
            if keep < loan.blocks.len() {
                if loan.attends() {
                    returned.extend_from_slice(&loan.indices[keep.min(loan.placed)..loan.placed]);
                }
                loan.blocks.truncate(keep);
                loan.indices.truncate(keep);
                loan.placed = loan.placed.min(keep);
                changed.push((loan.key(), keep));
            }
        }
        self.loans.retain(|loan| !loan.blocks.is_empty());
        returned.iter().for_each(|&index| _ = self.update(index as usize, |slot| slot.remote = false));
        pinned.into_iter().for_each(|loan| self.add_loan(loan));
        let lost = returned.into_iter().find(|&index| self.is_absent(index as usize));
        assert_eq!(lost, None, "a block lost its only location");
        changed
    }

    /// Takes out everything.
    pub(super) fn clear(&mut self) -> Cleared {
        let first = self.shared();
        let loans = std::mem::take(&mut self.loans);
        let stem = self.stem.take().and_then(Stem::leave).unwrap_or_default().into_iter().map(Some);
        self.local = 0;
        self.held = 0;
        Cleared { first, blocks: stem.chain(self.slots.drain(..).map(|slot| slot.local)).collect(), loans }
    }

    /// Checks that the counts are right, that replicas mirror their loans, and that no block is attended to twice.
    pub fn check_invariants(&self) -> Result<(), Problem> {
        let stem = self.stem_blocks().len();
        let mut attending = vec![0; stem + self.slots.len()];
        for loan in &self.loans {
            if loan.placed > loan.indices.len() || loan.indices.len() > loan.blocks.len() {
                return Err(Problem(format!("{loan:?} has placed or assigned too many blocks")));
            }
            if let Role::Replica { of, first } = loan.role {
                let primary =
                    self.loans.iter().find(|primary| primary.key() == of && of.0.owner() != loan.creditor.owner());
                if !primary
                    .is_some_and(|primary| primary.indices.iter().skip(first).zip(&loan.indices).all(|(a, b)| a == b))
                {
                    return Err(Problem(format!("{loan:?} is not a copy of {primary:?} on another node")));
                }
            }
            loan.indices[..loan.placed].iter().filter(|_| loan.attends()).for_each(|&i| attending[i as usize] += 1);
        }
        if let Some(index) = (0..attending.len()).find(|&i| attending[i] != u32::from(self.slot(i).remote)) {
            return Err(Problem(format!(
                "{} loans attend to block {index}, which is {:?}",
                attending[index],
                self.slot(index)
            )));
        }
        let counts = (self.local_blocks().count(), stem + self.slots.iter().filter(|slot| slot.exists()).count());
        if counts != (self.local, self.held) {
            return Err(Problem(format!(
                "{counts:?} blocks are local and held, but {} and {} counted",
                self.local, self.held
            )));
        }
        Ok(())
    }

    fn slot(&self, index: usize) -> Slot {
        let stem = self.stem_blocks();
        match stem.get(index) {
            Some(block) => Slot::of(*block),
            None => self.slots.get(index - stem.len()).copied().unwrap_or_default(),
        }
    }

    /// Changes a slot and returns its former value.
    fn update(&mut self, index: usize, change: impl FnOnce(&mut Slot)) -> Slot {
        if let Some(stem) = self.stem.take_if(|stem| index < stem.blocks().len()) {
            self.slots.splice(..0, stem.into_own().into_iter().map(Slot::of));
        }
        let index = index - self.stem_blocks().len();
        if self.slots.len() <= index {
            self.slots.resize(index + 1, Slot::default());
        }
        let slot = &mut self.slots[index];
        let before = *slot;
        change(slot);
        self.local = self.local + usize::from(slot.local.is_some()) - usize::from(before.local.is_some());
        self.held = self.held + usize::from(slot.exists()) - usize::from(before.exists());
        before
    }
}
