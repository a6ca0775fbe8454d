//! The table and the prefix cache against sequential models, and the table under real threads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use proptest::prelude::*;

use super::cache::PrefixCache;
use super::name::{BlockHash, BlockName, Chain, Salt, Segment};
use super::rblock::LoanId;
use super::table::{BlockRef, Counts, RBlockTable, Released, State, TableError};

const BLOCKS: u32 = 12;

// ---- the table ------------------------------------------------------------------

#[derive(Clone, Debug)]
enum Op {
    Alloc,
    Reserve(u32, u32),
    Publish(u32, u32),
    Retain(usize),
    Release(usize),
    Name(usize),
    Unname(usize),
    Evict(usize),
}

fn op() -> impl Strategy<Value = Op> {
    let handle = || 0usize..20;
    prop_oneof![
        2 => Just(Op::Alloc),
        1 => (0u32..5, 0u32..3).prop_map(|(n, loan)| Op::Reserve(n, loan)),
        2 => (0..BLOCKS + 2, 0u32..3).prop_map(|(block, loan)| Op::Publish(block, loan)),
        2 => handle().prop_map(Op::Retain),
        6 => handle().prop_map(Op::Release),
        3 => handle().prop_map(Op::Name),
        1 => handle().prop_map(Op::Unname),
        2 => handle().prop_map(Op::Evict),
    ]
}

/// The table's specification. `handles` keeps every reference ever given out, so many of them are stale.
#[derive(Default)]
struct Model {
    used: BTreeMap<u32, State>,
    generation: [u32; BLOCKS as usize],
    handles: Vec<BlockRef>,
}

impl Model {
    fn free(&self) -> u32 {
        BLOCKS - self.used.len() as u32
    }

    fn given(&mut self, block: BlockRef, state: State) {
        assert_eq!(block.generation, self.generation[block.index as usize]);
        assert_eq!(self.used.insert(block.index, state), None, "given out twice: {block:?}");
        self.handles.push(block);
    }

    fn set(&mut self, block: BlockRef, state: State) {
        if state == State::Free {
            self.used.remove(&block.index);
            self.generation[block.index as usize] += 1;
        } else {
            self.used.insert(block.index, state);
        }
    }

    /// `None` if the reference is stale.
    fn state(&self, block: BlockRef) -> Option<State> {
        self.used.get(&block.index).copied().filter(|_| self.generation[block.index as usize] == block.generation)
    }

    fn counts(&self) -> Counts {
        let cached = self.used.values().filter(|state| **state == State::Cached).count() as u32;
        Counts { total: BLOCKS, free: self.free(), cached, used: self.used.len() as u32 - cached }
    }

    /// Checks the result of an operation on a recent handle. `expected` gives the next state and the return value, or
    /// `None` if the table must refuse.
    fn check<T: PartialEq + std::fmt::Debug>(
        &mut self,
        age: usize,
        operation: impl FnOnce(BlockRef) -> Result<T, TableError>,
        expected: impl FnOnce(State) -> Option<(State, T)>,
    ) {
        let Some(&block) = self.handles.iter().rev().cycle().nth(age) else { return };
        let index = block.index;
        let expected = match self.state(block) {
            Some(state) => expected(state).ok_or(TableError::WrongState { index, state }),
            None => Err(TableError::Stale { index, now: self.generation[index as usize] }),
        };
        let expected = expected.map(|(state, value)| {
            self.set(block, state);
            value
        });
        assert_eq!(operation(block), expected, "{block:?}");
    }
}

fn apply(table: &RBlockTable, model: &mut Model, op: Op) {
    let held = |refs, named| State::Held { refs, named };
    match op {
        Op::Alloc => match table.alloc() {
            Some(block) => model.given(block, held(1, false)),
            None => assert_eq!(model.free(), 0),
        },
        Op::Reserve(n, loan) => match table.reserve(n, LoanId(loan)) {
            Some(blocks) => {
                assert!(blocks.len() == n as usize && blocks.is_sorted());
                blocks.into_iter().for_each(|block| model.given(block, State::Reserved(LoanId(loan))));
            }
            None => assert!(model.free() < n),
        },
        Op::Publish(index, loan) => {
            let may = model.used.get(&index) == Some(&State::Reserved(LoanId(loan)));
            let expected = may.then(|| BlockRef { index, generation: model.generation[index as usize] });
            assert_eq!(table.publish(index, LoanId(loan)).ok(), expected);
            expected.into_iter().for_each(|block| model.set(block, held(1, false)));
        }
        Op::Retain(age) => model.check(
            age,
            |block| table.retain(block),
            |state| match state {
                State::Held { refs, named } => Some((held(refs + 1, named), false)),
                State::Cached => Some((held(1, true), true)),
                _ => None,
            },
        ),
        Op::Release(age) => model.check(
            age,
            |block| table.release(block),
            |state| match state {
                State::Held { refs: refs @ 2.., named } => Some((held(refs - 1, named), Released::Shared)),
                State::Held { named: true, .. } => Some((State::Cached, Released::Cached)),
                State::Held { .. } | State::Reserved(_) => Some((State::Free, Released::Freed)),
                _ => None,
            },
        ),
        Op::Name(age) => model.check(
            age,
            |block| table.name(block),
            |state| match state {
                State::Held { refs, .. } => Some((held(refs, true), ())),
                _ => None,
            },
        ),
        Op::Unname(age) => model.check(
            age,
            |block| table.unname(block),
            |state| match state {
                State::Held { refs, .. } => Some((held(refs, false), ())),
                State::Cached => Some((State::Free, ())),
                _ => None,
            },
        ),
        Op::Evict(age) => {
            model.check(age, |block| table.evict(block), |state| (state == State::Cached).then_some((State::Free, ())));
        }
    }
}

// ---- the prefix cache -----------------------------------------------------------

const NAMES: usize = 20;

fn name(number: usize) -> BlockName {
    BlockName { hash: BlockHash([number as u8; 16]), segment: Segment(number as u64 / 4) }
}

/// Arguments select a name, one of the references held, or a handle that may be stale.
#[derive(Clone, Debug)]
enum CacheOp {
    Allocate,
    Reserve(u32),
    Insert { name: usize, handle: usize },
    Pin(usize),
    Touch(usize),
    Retain { handle: usize },
    Release { reference: usize, duplicate: bool },
    MarkClean { handle: usize },
    Clear,
}

fn cache_op() -> impl Strategy<Value = CacheOp> {
    prop_oneof![
        20 => Just(CacheOp::Allocate),
        3 => (0u32..6).prop_map(CacheOp::Reserve),
        25 => (0..NAMES, 0usize..4).prop_map(|(name, handle)| CacheOp::Insert { name, handle }),
        6 => (0..NAMES).prop_map(CacheOp::Pin),
        6 => (0..NAMES).prop_map(CacheOp::Touch),
        4 => (0usize..20).prop_map(|handle| CacheOp::Retain { handle }),
        35 => (0usize..20, prop::bool::weighted(0.2))
            .prop_map(|(reference, duplicate)| CacheOp::Release { reference, duplicate }),
        8 => (0usize..20).prop_map(|handle| CacheOp::MarkClean { handle }),
        1 => Just(CacheOp::Clear),
    ]
}

/// The prefix cache's specification.
#[derive(Default)]
struct CacheModel {
    /// One element per reference.
    references: Vec<BlockRef>,
    names: BTreeMap<BlockName, BlockRef>,
    /// Unreferenced blocks, least recently used first.
    clean: VecDeque<BlockRef>,
    dirty: VecDeque<BlockRef>,
    handles: Vec<BlockRef>,
    evicted: u64,
}

impl CacheModel {
    fn counts(&self) -> Counts {
        let used = self.references.iter().collect::<std::collections::BTreeSet<_>>().len() as u32;
        let cached = (self.clean.len() + self.dirty.len()) as u32;
        Counts { total: BLOCKS, free: BLOCKS - used - cached, cached, used }
    }

    fn name_of(&self, block: BlockRef) -> Option<BlockName> {
        self.names.iter().find(|(_, named)| **named == block).map(|(name, _)| *name)
    }

    fn handle(&self, age: usize) -> Option<BlockRef> {
        self.handles.iter().rev().cycle().nth(age).copied()
    }

    /// Returns true if the block was on a list.
    fn unlist(&mut self, block: BlockRef) -> bool {
        let before = self.counts().cached;
        self.clean.retain(|other| *other != block);
        self.dirty.retain(|other| *other != block);
        self.counts().cached < before
    }

    /// Evicts until `n` blocks are free, or changes nothing and returns false.
    fn free_up(&mut self, n: u32) -> bool {
        let possible = BLOCKS - self.counts().used >= n;
        while possible && self.counts().free < n {
            let victim = self.clean.pop_front().or_else(|| self.dirty.pop_front());
            self.names.retain(|_, block| Some(*block) != victim);
            self.evicted += 1;
        }
        possible
    }

    fn given(&mut self, block: BlockRef) {
        let in_use = self.references.iter().chain(self.names.values()).any(|other| other.index == block.index);
        assert!(!in_use && !self.handles.contains(&block), "given out twice: {block:?}");
        self.references.push(block);
        self.handles.push(block);
    }

    fn retain(&mut self, block: BlockRef) -> bool {
        let exists = self.unlist(block) || self.references.contains(&block);
        self.references.extend(exists.then_some(block));
        exists
    }

    fn insert(&mut self, name: BlockName, block: BlockRef) -> bool {
        let other = self.names.get(&name).copied();
        if !self.references.contains(&block) || self.name_of(block).is_some() {
            return other == Some(block);
        }
        // An unreferenced block with the same name is replaced.
        let inserted = other.is_none_or(|other| self.unlist(other));
        self.names.extend(inserted.then_some((name, block)));
        inserted
    }
}

fn apply_to_cache(table: &RBlockTable, cache: &mut PrefixCache, model: &mut CacheModel, op: CacheOp) {
    match op {
        CacheOp::Allocate => {
            let block = cache.allocate();
            assert_eq!(block.is_some(), model.free_up(1));
            block.into_iter().for_each(|block| model.given(block));
        }
        CacheOp::Reserve(n) => {
            let blocks = cache.reserve(n, LoanId(1));
            assert_eq!(blocks.as_ref().map(Vec::len), model.free_up(n).then_some(n as usize));
            for block in blocks.into_iter().flatten() {
                assert!(!cache.insert(name(0), block), "a block that its debtor may still write has no name");
                assert_eq!(table.publish(block.index, LoanId(1)), Ok(block));
                model.given(block);
            }
        }
        CacheOp::Insert { name: number, handle } => {
            let Some(block) = model.handle(handle) else { return };
            assert_eq!(cache.insert(name(number), block), model.insert(name(number), block));
        }
        CacheOp::Pin(number) => {
            let expected = model.names.get(&name(number)).copied();
            assert_eq!(cache.pin(&name(number).hash), expected);
            assert!(expected.is_none_or(|block| model.retain(block)));
        }
        CacheOp::Touch(number) => {
            let block = model.names.get(&name(number)).copied();
            assert_eq!(cache.touch(&name(number).hash), block.is_some());
            let listed = block.filter(|block| model.unlist(*block));
            model.dirty.extend(listed);
        }
        CacheOp::Retain { handle } => {
            let Some(block) = model.handle(handle) else { return };
            assert_eq!(cache.retain(block), model.retain(block));
        }
        CacheOp::Release { .. } if model.references.is_empty() => {}
        CacheOp::Release { reference, duplicate } => {
            let block = model.references.remove(reference % model.references.len());
            if duplicate {
                cache.release_duplicate(block)
            } else {
                cache.release(block)
            }
            if !model.references.contains(&block) && model.name_of(block).is_some() {
                if duplicate { model.clean.push_front(block) } else { model.dirty.push_back(block) }
            }
        }
        CacheOp::MarkClean { handle } => {
            let Some(block) = model.handle(handle) else { return };
            cache.mark_clean(block);
            if model.unlist(block) {
                model.clean.push_back(block);
            }
        }
        CacheOp::Clear => {
            cache.clear();
            (model.names, model.clean, model.dirty) = Default::default();
        }
    }
}

proptest! {
    #[test]
    fn the_table_matches_its_sequential_model(ops in prop::collection::vec(op(), 1..200)) {
        let table = RBlockTable::new(BLOCKS);
        let mut model = Model::default();
        for op in ops {
            apply(&table, &mut model, op.clone());
            prop_assert_eq!(table.check_invariants(), Ok(model.counts()), "after {:?}", op);
            for index in 0..=BLOCKS {
                let state = (index < BLOCKS).then(|| model.used.get(&index).copied().unwrap_or(State::Free));
                prop_assert_eq!(table.entry(index).map(|entry| entry.state), state);
                let writer = if let Some(State::Reserved(loan)) = state { Some(loan) } else { None };
                prop_assert_eq!(table.writer(index), writer);
            }
            for &block in &model.handles {
                prop_assert_eq!(table.is_unchanged(block), model.state(block).is_some());
            }
        }
    }

    #[test]
    fn the_prefix_cache_matches_its_sequential_model(ops in prop::collection::vec(cache_op(), 1..300)) {
        let table = Arc::new(RBlockTable::new(BLOCKS));
        let mut cache = PrefixCache::new(table.clone());
        let mut model = CacheModel::default();
        let mut advertised = BTreeMap::new();
        for op in ops {
            apply_to_cache(&table, &mut cache, &mut model, op.clone());
            prop_assert_eq!(table.check_invariants(), Ok(model.counts()), "after {:?}", op);
            prop_assert_eq!(cache.check_invariants(), Ok(()));
            for name in (0..NAMES).map(name) {
                prop_assert_eq!(cache.get(&name.hash), model.names.get(&name).copied(), "after {:?}", op);
            }
            prop_assert!(model.handles.iter().all(|block| cache.name_of(*block) == model.name_of(*block)));
            prop_assert!(model.references.iter().all(|block| table.is_unchanged(*block)), "freed while referenced");
            prop_assert!(cache.dirty().map(|(_, block)| block).eq(model.dirty.iter().copied()), "after {:?}", op);
            prop_assert_eq!(cache.spare(), model.counts().free as usize + model.clean.len());
            prop_assert_eq!((cache.len(), cache.evicted()), (model.names.len(), model.evicted));
            advertised.extend(cache.take_changed_segments());
            advertised.retain(|_, count| *count > 0);
            let mut counts = BTreeMap::new();
            model.names.keys().for_each(|name| *counts.entry(name.segment).or_insert(0) += 1);
            prop_assert_eq!(&advertised, &counts);
        }
        model.references.into_iter().for_each(|block| cache.release(block));
        cache.clear();
        prop_assert_eq!(table.check_invariants().map(|counts| counts.free), Ok(BLOCKS));
    }
}

/// The disk tier stores names, so these values are part of its format.
#[test]
fn names_of_blocks_are_the_same_in_every_process() {
    let hex = |hash: BlockHash| hash.0.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let root = BlockHash::root(b"model", Salt::NONE);
    let tokens: Vec<u32> = (0..1000).collect();
    let mut chain = Chain::new(root, 16);
    chain.extend(&tokens);
    // Computed with the Python bindings of BLAKE3.
    assert_eq!(hex(root), "4b66fd7452941fa5c64bca9cbe62e656");
    assert_eq!(hex(chain.names()[0].hash), "3ad6776c7522967f5e170ef176dabc7f");
    assert_eq!(hex(chain.names()[1].hash), "22ccb5764b40cdcd65ae19073884b5f4");
    assert_eq!(chain.names()[1].segment, Segment(0x9622_756c_77d6_3a00));
    assert_eq!(hex(BlockHash::root(b"model", Salt::NONE.with(b"tenant"))), "1291c37dbf619f8e3ce846e731f9f7c5");
    assert_eq!(hex(root.then(&tokens)), "03e5493ee8f709d95a7f9e93dbeb2f07");
    assert_ne!(root.then(&tokens), root.then(&tokens[..999]), "every token counts");
}

#[test]
fn eviction_takes_the_end_of_the_least_recently_used_context_first() {
    let mut cache = PrefixCache::new(Arc::new(RBlockTable::new(5)));
    for context in [&[1, 2, 3][..], &[1, 5], &[9]] {
        let mut get = |&number: &usize| {
            let block = cache.pin(&name(number).hash).or_else(|| cache.allocate()).unwrap();
            assert!(cache.insert(name(number), block));
            block
        };
        let blocks: Vec<_> = context.iter().map(&mut get).collect();
        blocks.into_iter().rev().for_each(|block| cache.release(block));
    }
    for victim in [3, 2, 5, 1, 9] {
        assert!(cache.get(&name(victim).hash).is_some());
        cache.allocate().unwrap();
        assert_eq!(cache.get(&name(victim).hash), None);
    }
    assert!(cache.is_empty() && cache.allocate().is_none());
}

#[test]
fn the_last_of_many_references_frees_a_block() {
    const REFERENCES: u32 = 100_000;
    let table = RBlockTable::new(1);
    let block = table.alloc().unwrap();
    (1..REFERENCES).for_each(|_| assert_eq!(table.retain(block), Ok(false)));
    (1..REFERENCES).for_each(|_| assert_eq!(table.release(block), Ok(Released::Shared)));
    assert_eq!(table.release(block), Ok(Released::Freed));
    assert_eq!(table.release(block), Err(TableError::Stale { index: 0, now: 1 }));
    assert_eq!(table.release(BlockRef { index: 1, generation: 0 }), Err(TableError::OutOfRange { index: 1 }));
}

/// Real threads on a table too small for them: no block has two owners, and in the end all are free.
#[test]
fn threads_never_share_a_block_by_accident() {
    use std::sync::atomic::{AtomicU32, Ordering};

    let table = RBlockTable::new(12);
    let owners: Vec<_> = (0..12).map(|_| AtomicU32::new(0)).collect();
    let pass = |block: BlockRef, from: u32, to: u32| {
        assert_eq!(owners[block.index as usize].swap(to, Ordering::AcqRel), from, "given out twice");
    };
    let round = |me: u32, round: u32| {
        let loan = LoanId(me << 24 | round);
        let blocks = match round % 2 {
            0 => table.alloc().into_iter().collect(),
            _ => table.reserve(1 + round % 9, loan).unwrap_or_default(),
        };
        blocks.iter().for_each(|block| pass(*block, 0, me));
        let Some((&first, rest)) = blocks.split_first() else { return };
        assert_eq!(table.publish(first.index, loan).is_ok(), round % 2 == 1);
        table.name(first).unwrap();
        assert_eq!(table.retain(first), Ok(false));
        assert_eq!([table.release(first), table.release(first)], [Ok(Released::Shared), Ok(Released::Cached)]);
        blocks.iter().for_each(|block| pass(*block, me, 0));
        table.evict(first).unwrap();
        rest.iter().for_each(|block| assert_eq!(table.release(*block), Ok(Released::Freed)));
    };
    std::thread::scope(|scope| {
        for me in 1..=4 {
            scope.spawn(move || (0..20_000).for_each(|number| round(me, number)));
        }
    });
    assert_eq!(table.check_invariants().map(|counts| counts.free), Ok(12));
}
