//! Model-based tests of the rManager: no block is reserved twice or leaked, and no pinned block is evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, LoanId};
use distkv_kv::table::BlockRef;
use proptest::prelude::*;

use super::{cache, context, shape, wanted};
use crate::control::message::{BlockRange, Refusal};
use crate::control::rmanager::{PoolSource, RManager, ranges};
use crate::control::row::Tier;

const LEASE: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
enum Op {
    Reserve {
        debtor: u64,
        blocks: u32,
    },
    Renew {
        debtor: u64,
        loan: u32,
        blocks: u32,
    },
    Repay {
        debtor: u64,
        loan: u32,
    },
    WrongEpoch {
        debtor: u64,
        loan: u32,
    },
    Gone {
        debtor: u64,
    },
    Wait(u64),
    /// Pins, or caches, the blocks of the context whose bit is set.
    Pin {
        debtor: u64,
        mask: u16,
    },
    Cache {
        mask: u16,
    },
    Hold(u32),
    LetGo(usize),
}

fn op() -> impl Strategy<Value = Op> {
    let debtor = 0u64..3;
    let loan = 0u32..20;
    prop_oneof![
        3 => (debtor.clone(), 0u32..12).prop_map(|(debtor, blocks)| Op::Reserve { debtor, blocks }),
        2 => (debtor.clone(), loan.clone(), 0u32..40).prop_map(|(debtor, loan, blocks)| Op::Renew { debtor, loan, blocks }),
        2 => (debtor.clone(), loan.clone()).prop_map(|(debtor, loan)| Op::Repay { debtor, loan }),
        1 => (debtor.clone(), loan).prop_map(|(debtor, loan)| Op::WrongEpoch { debtor, loan }),
        3 => (debtor.clone(), any::<u16>()).prop_map(|(debtor, mask)| Op::Pin { debtor, mask }),
        2 => any::<u16>().prop_map(|mask| Op::Cache { mask }),
        1 => debtor.prop_map(|debtor| Op::Gone { debtor }),
        1 => (0u64..4).prop_map(Op::Wait),
        2 => (1u32..6).prop_map(Op::Hold),
        2 => any::<prop::sample::Index>().prop_map(|i| Op::LetGo(i.index(64))),
    ]
}

fn expand(ranges: &[BlockRange]) -> Vec<u32> {
    ranges.iter().flat_map(|r| r.start..r.start + r.count).collect()
}

const BLOCKS: u32 = 32;
const CAP: u32 = 24;

struct ModelLoan {
    debtor: u64,
    blocks: Vec<u32>,
    /// Empty for reserved blocks.
    pinned_at: Vec<u32>,
    until: Duration,
}

/// An rManager alongside a reference model of its loans.
struct Model {
    pool: Arc<KvPool>,
    manager: RManager,
    names: Vec<BlockName>,
    now: Duration,
    loans: BTreeMap<u32, ModelLoan>,
    /// Blocks of local sequences.
    held: Vec<BlockRef>,
}

impl Model {
    fn new() -> Self {
        let pool = Arc::new(KvPool::new(shape(2), BLOCKS).unwrap());
        let manager = RManager::new(PoolSource::Pool(pool.clone()), 0.75, LEASE);
        Self { pool, manager, names: context(1, 16), now: Duration::ZERO, loans: BTreeMap::new(), held: Vec::new() }
    }

    fn lent(&self) -> BTreeSet<u32> {
        self.loans.values().flat_map(|loan| loan.blocks.iter().copied()).collect()
    }

    fn block_of(&self, index: u32) -> Option<u32> {
        self.pool.cache().get(&self.names[index as usize].hash).map(|block| block.index)
    }

    fn record(&mut self, loan: LoanId, debtor: u64, blocks: Vec<u32>, pinned_at: Vec<u32>) {
        assert!(self.loans.insert(loan.0, ModelLoan { debtor, blocks, pinned_at, until: self.now + LEASE }).is_none());
    }

    fn reserve(&mut self, debtor: u64, blocks: u32) {
        let lent = self.lent().len() as u32;
        let free = BLOCKS - lent - self.held.len() as u32;
        match self.manager.reserve(self.now, InstanceId(debtor), 7, blocks, &shape(2)) {
            Ok(grant) => {
                assert!(blocks > 0 && blocks <= free && lent + blocks <= CAP);
                self.record(grant.loan, debtor, expand(&grant.blocks), Vec::new());
            }
            Err(Refusal::Invalid) => assert_eq!(blocks, 0),
            Err(Refusal::LendCap) => assert!(lent + blocks > CAP),
            Err(Refusal::NoRoom) => assert!(blocks > free),
            Err(other) => panic!("{other:?}"),
        }
    }

    fn pin(&mut self, debtor: u64, mask: u16) {
        let asked: Vec<_> = wanted(&self.names).into_iter().filter(|(index, _)| mask >> index & 1 == 1).collect();
        let mut lent = self.lent();
        let mut expected = Vec::new();
        for (index, block) in asked.iter().filter_map(|(index, _)| Some((*index, self.block_of(*index)?))) {
            if lent.contains(&block) || lent.len() < CAP as usize {
                lent.insert(block);
                expected.push((index, block));
            }
        }
        let grant = self.manager.pin(self.now, InstanceId(debtor), 7, &asked, &shape(2));
        assert_eq!(grant.as_ref().map(|grant| &grant.blocks), Some(&expected).filter(|it| !it.is_empty()));
        if let Some(grant) = grant {
            let (pinned_at, blocks) = expected.into_iter().unzip();
            self.record(grant.loan, debtor, blocks, pinned_at);
        }
    }

    fn apply(&mut self, op: Op) {
        let now = self.now;
        let named = self.pool.cache().len();
        let may_evict = matches!(op, Op::Reserve { .. } | Op::Hold(_) | Op::Cache { .. });
        match op {
            Op::Reserve { debtor, blocks } => self.reserve(debtor, blocks),
            Op::Pin { debtor, mask } => self.pin(debtor, mask),
            Op::Cache { mask } => {
                let names = self.names.iter().enumerate().filter(|(index, _)| mask >> index & 1 == 1);
                cache(&self.pool, &names.map(|(_, name)| *name).collect::<Vec<_>>());
            }
            Op::Renew { debtor, loan, blocks } => {
                let its = self.loans.get_mut(&loan).filter(|l| l.debtor == debtor);
                assert_eq!(self.manager.renew(now, InstanceId(debtor), LoanId(loan), 1, blocks), its.is_some());
                if let Some(its) = its {
                    its.until = now + LEASE;
                    // A renewal can truncate a loan, but never grows or ends it.
                    let keep = if blocks == 0 { usize::MAX } else { blocks as usize };
                    its.blocks.truncate(keep);
                    its.pinned_at.truncate(keep);
                }
            }
            Op::Repay { debtor, loan } => {
                let its = self.loans.get(&loan).is_some_and(|l| l.debtor == debtor);
                assert_eq!(self.manager.repay(InstanceId(debtor), LoanId(loan), 1), its);
                self.loans.retain(|id, _| !its || *id != loan);
            }
            Op::WrongEpoch { debtor, loan } => {
                assert!(!self.manager.repay(InstanceId(debtor), LoanId(loan), 2));
                assert!(!self.manager.renew(now, InstanceId(debtor), LoanId(loan), 0, 1));
            }
            Op::Gone { debtor } => {
                let ended = self.manager.debtor_gone(InstanceId(debtor).node());
                assert_eq!(ended.len(), self.loans.values().filter(|l| l.debtor == debtor).count());
                self.loans.retain(|_, l| l.debtor != debtor);
            }
            Op::Wait(seconds) => {
                self.now += Duration::from_secs(seconds);
                let ended: Vec<_> = self.manager.expire(self.now).iter().map(|r| r.loan.0).collect();
                let over = self.loans.iter().filter(|(_, l)| l.until <= self.now).map(|(id, _)| *id);
                assert_eq!(ended, over.collect::<Vec<_>>());
                self.loans.retain(|_, l| l.until > self.now);
            }
            Op::Hold(n) => self.held.extend((0..n).map_while(|_| self.pool.cache().allocate())),
            Op::LetGo(i) if !self.held.is_empty() => {
                self.pool.cache().release(self.held.swap_remove(i % self.held.len()))
            }
            Op::LetGo(_) => {}
        }
        assert!(may_evict || self.pool.cache().len() == named, "blocks must stay as cache when their loan ends");
    }

    fn check(&self) {
        let (pins, reserved): (Vec<_>, Vec<_>) = self.loans.values().partition(|loan| !loan.pinned_at.is_empty());
        let pinned: BTreeSet<_> = pins.iter().flat_map(|loan| loan.pinned_at.iter().zip(&loan.blocks)).collect();
        assert!(pinned.iter().all(|(index, block)| self.block_of(**index) == Some(**block)), "a pin was evicted");
        let mut used: Vec<u32> = reserved.iter().flat_map(|loan| loan.blocks.iter().copied()).collect();
        used.extend(pinned.iter().map(|(_, block)| **block).chain(self.held.iter().map(|block| block.index)));
        assert_eq!(used.iter().collect::<BTreeSet<_>>().len(), used.len(), "a block has two owners");
        assert_eq!(self.pool.table().check_invariants().unwrap().used as usize, used.len());
        self.pool.cache().check_invariants().unwrap();
        let lent = self.lent().len() as u32;
        assert_eq!(
            (self.manager.lent(), self.pool.lent(), self.manager.free()),
            (lent, lent, BLOCKS - used.len() as u32)
        );
        assert_eq!(self.manager.next_expiry(), self.loans.values().map(|loan| loan.until).min());
        for id in 0..20 {
            let record = self.manager.lent_pool().loan(LoanId(id));
            let loan = self.loans.get(&id);
            assert_eq!(
                record.map(|r| (r.indices(), r.pinned_at.clone())),
                loan.map(|l| (l.blocks.clone(), l.pinned_at.clone()))
            );
            let writable = (0..BLOCKS).filter(|block| self.pool.table().writer(*block) == Some(LoanId(id)));
            let expected = loan.filter(|loan| loan.pinned_at.is_empty()).map_or(&[][..], |loan| &loan.blocks);
            assert_eq!(writable.collect::<Vec<_>>(), expected);
        }
    }
}

proptest! {
    #[test]
    fn no_block_is_lent_twice_or_leaked(ops in prop::collection::vec(op(), 1..120)) {
        let mut model = Model::new();
        for op in ops {
            model.apply(op);
            model.check();
        }
    }

    #[test]
    fn ranges_cover_exactly_the_blocks(blocks in prop::collection::btree_set(0u32..200, 0..100)) {
        let blocks: Vec<u32> = blocks.into_iter().collect();
        let ranges = ranges(&blocks);
        prop_assert_eq!(expand(&ranges), blocks);
        prop_assert!(ranges.windows(2).all(|w| w[0].start + w[0].count < w[1].start));
    }
}

#[test]
fn prefix_cache_blocks_are_evicted_for_a_loan() {
    let pool = Arc::new(KvPool::new(shape(1), 8).unwrap());
    let names = context(1, 6);
    cache(&pool, &names);
    let running: Vec<_> = names[..2].iter().map(|name| pool.cache().pin(&name.hash).unwrap()).collect();
    let mut manager = RManager::new(PoolSource::Pool(pool.clone()), 1.0, LEASE);
    assert_eq!(manager.free(), 6, "2 free, 4 held by the cache alone");
    let now = Duration::ZERO;
    assert_eq!(manager.reserve(now, InstanceId(1), 1, 7, &shape(1)), Err(Refusal::NoRoom));
    assert_eq!(pool.cache().len(), 6, "a refusal must not evict anything");
    let grant = manager.reserve(now, InstanceId(1), 1, 5, &shape(1)).unwrap();
    assert_eq!(expand(&grant.blocks).len(), 5);
    assert!(expand(&grant.blocks).iter().all(|b| running.iter().all(|r| r.index != *b)));
    assert!(pool.table().check_invariants().is_ok());
    assert_eq!(manager.reserve(now, InstanceId(1), 1, 1, &shape(2)), Err(Refusal::Shape));
    assert_eq!(manager.pin(now, InstanceId(1), 1, &wanted(&names), &shape(2)), None);
    assert_eq!(
        RManager::new(PoolSource::Nothing, 1.0, LEASE).reserve(now, InstanceId(1), 1, 1, &shape(1)),
        Err(Refusal::NotLending)
    );
}

#[test]
fn blocks_that_are_promised_to_an_admitted_prompt_are_neither_advertised_nor_lent() {
    let pool = Arc::new(KvPool::new(shape(2), 16).unwrap());
    let mut manager = RManager::new(PoolSource::Pool(pool.clone()), 1.0, LEASE);
    pool.cache().set_demand(10);
    assert_eq!(manager.usage(Tier::Host).free, 6);
    assert_eq!(manager.reserve(Duration::ZERO, InstanceId(1), 1, 7, &shape(2)).err(), Some(Refusal::NoRoom));
    assert!(manager.reserve(Duration::ZERO, InstanceId(1), 1, 6, &shape(2)).is_ok());
}
