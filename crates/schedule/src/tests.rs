//! Scheduler tests without a device: every scheduled step counts as computed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::migration::Migration;
use distkv_kv::name::BlockHash;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape, LoanId};
use distkv_kv::tiers::{CacheTier, Source};
use distkv_kv::tiers::{Load, Tiers};

use super::batch::Batch;
use super::block_table::HeldLoan;
use super::interface::{Action, Event, Lendable, SchedulerConfig, SharePrompts, StepTime};
use super::locate::{Locations, Locator, Query, ranges};
use super::scheduler::Scheduler;
use super::sequence::{NewSequence, SeqId};
use crate::market::fixtures::{market, offer};

pub(super) use crate::market::fixtures::LENDER;

const CHUNK: usize = 64;

pub(crate) struct World {
    pub(super) scheduler: Scheduler,
    pub(super) pool: Arc<KvPool>,
    pub(crate) batch: Batch,
    /// The creditor's free blocks and its loans.
    pub(super) lendable: usize,
    pub(super) now: Duration,
    pub(super) loans: BTreeMap<LoanId, usize>,
    /// The last report given to the scheduler.
    report: Lendable,
    /// The blocks that have been written to the creditor, which never evicts.
    cached: BTreeSet<BlockHash>,
    /// Loads for the test to reply to.
    pub(super) loads: Vec<Load>,
    pub(super) failed: BTreeMap<SeqId, String>,
    /// Rows of each sequence in the last step.
    rows: BTreeMap<SeqId, usize>,
}

impl World {
    pub(super) fn new(blocks: u32, lendable: usize) -> Self {
        Self::with(Self::config(), blocks, lendable)
    }

    pub(super) fn config() -> SchedulerConfig {
        SchedulerConfig {
            max_rows: CHUNK + 8,
            chunk_rows: CHUNK,
            step_time: StepTime::Unlimited,
            free_rows: 0,
            light_rows: None,
            max_logits: 8,
            scores_on_device: false,
            max_sequences: 8,
            replicas: 1,
            move_blocks: 4,
            share_prompts: SharePrompts::Off,
            split_steps: Default::default(),
        }
    }

    pub(crate) fn with(config: SchedulerConfig, blocks: u32, lendable: usize) -> Self {
        let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 2, block_tokens: 16, dtype: KvDtype::F32 };
        let pool = Arc::new(KvPool::new(shape, blocks).unwrap());
        let mut scheduler = Scheduler::new(config, Tiers::single(pool.clone()), b"test", Box::new(OwnTiers));
        let report = Lendable {
            free: lendable,
            market: market([offer(LENDER, lendable, 1.0)]),
            cap: lendable,
            ..Lendable::default()
        };
        scheduler.handle(Event::Lendable(report.clone()));
        let batch = Batch::default();
        Self {
            scheduler,
            pool,
            batch,
            lendable,
            now: Duration::ZERO,
            report,
            cached: BTreeSet::new(),
            loads: Vec::new(),
            loans: BTreeMap::new(),
            failed: BTreeMap::new(),
            rows: BTreeMap::new(),
        }
    }

    pub(crate) fn add(&mut self, id: SeqId, prompt: usize, generate: usize) {
        let tokens = (0..prompt as u32).map(|i| i * 31 + id as u32 * 7).collect();
        self.add_tokens(id, tokens, generate);
    }

    pub(super) fn add_tokens(&mut self, id: SeqId, tokens: Vec<u32>, generate: usize) {
        let limit = tokens.len() + generate;
        self.scheduler.add(NewSequence { id, prompt: tokens.into(), limit, ..NewSequence::default() });
    }

    /// Changes what the scheduler knows of the cluster.
    pub(super) fn report(&mut self, change: impl FnOnce(&mut Lendable)) {
        change(&mut self.report);
        self.scheduler.handle(Event::Lendable(self.report.clone()));
    }

    /// One engine iteration. Removes and returns the sequences that reach their limit.
    pub(crate) fn step(&mut self) -> Vec<SeqId> {
        let mut moves = Vec::new();
        self.scheduler.poll_spills(&mut moves);
        self.scheduler.written(&mut moves);
        self.scheduler.poll_batch(self.now, &mut self.batch);
        self.answer();
        self.rows = self.batch.items.iter().map(|i| (i.seq, i.rows.len())).collect();
        // Every row has its own local slot.
        let mut places: Vec<_> = self.batch.slots.iter().map(|s| (s.block, s.offset)).collect();
        places.sort_unstable();
        places.dedup();
        assert_eq!(places.len(), self.batch.tokens.len());
        self.scheduler.complete(&mut self.batch);
        self.scheduler.commit(&self.batch.items);
        self.cached.extend(moves.iter().chain(&self.batch.writes).map(|write| write.name.hash));
        let mut done = Vec::new();
        for item in &self.batch.items {
            if item.logits.is_empty() {
                continue;
            }
            let sequence = self.scheduler.get(item.seq).unwrap();
            if sequence.tokens.len() + 1 >= sequence.params.limit {
                self.scheduler.remove(item.seq);
                done.push(item.seq);
            } else {
                self.scheduler.handle(Event::Token(item.seq, 1000 + item.position));
            }
        }
        self.answer();
        self.pool.table().check_invariants().unwrap();
        self.pool.cache().check_invariants().unwrap();
        done
    }

    /// Grants and reclaims loans like a creditor.
    pub(super) fn answer(&mut self) {
        let asks: Vec<_> = self.scheduler.poll_actions().collect();
        for ask in asks {
            match ask {
                Action::Borrow { seq, blocks, .. } if blocks <= self.lendable => {
                    self.lendable -= blocks;
                    let loan = LoanId(self.loans.len() as u32 + 1);
                    self.loans.insert(loan, blocks);
                    let blocks = (0..blocks as u32).collect();
                    let held = HeldLoan::new(LENDER, loan, 1, blocks, Vec::new());
                    self.scheduler.handle(Event::Granted(seq, vec![held]));
                }
                Action::Borrow { seq, .. } => self.scheduler.handle(Event::Refused(seq, "nobody has that much")),
                Action::Pin { seq, wanted, .. } => {
                    let indices: Vec<u32> =
                        wanted.iter().filter(|(_, hash)| self.cached.contains(hash)).map(|w| w.0).collect();
                    let loan = LoanId(self.loans.len() as u32 + 1);
                    self.loans.insert(loan, indices.len());
                    self.lendable -= indices.len();
                    let held = (!indices.is_empty()).then(|| HeldLoan::new(LENDER, loan, 1, indices.clone(), indices));
                    self.scheduler.handle(Event::Granted(seq, held.into_iter().collect()));
                }
                Action::Load(load) => self.loads.push(load),
                // Each test decides when the next report comes.
                Action::Claim(_) | Action::RequestReport => {}
                Action::Repay { loan, .. } => self.lendable += self.loans.insert(loan, 0).unwrap(),
                Action::Shrink { loan, keep, .. } => self.lendable += self.loans.insert(loan, keep).unwrap() - keep,
                Action::Ring(_) | Action::Scores { .. } => unreachable!("there are no helpers"),
                Action::Fail { seq, error } => {
                    self.failed.insert(seq, error.to_string());
                }
            }
        }
    }

    pub(super) fn finish(&mut self, count: usize) {
        let mut done = 0;
        for _ in 0..10_000 {
            done += self.step().len();
            if done + self.failed.len() == count {
                break;
            }
        }
        assert_eq!(done + self.failed.len(), count, "not all sequences came to an end");
        self.pool.cache().clear();
        assert_eq!(self.pool.table().counts().free, self.pool.blocks(), "blocks were lost");
        assert!(self.loans.values().all(|&held| held == 0), "a loan was not repaid");
    }
}

#[test]
fn a_long_prompt_does_not_starve_a_short_one() {
    let mut world = World::new(512, 0);
    world.add(1, 4000, 4);
    world.step();
    world.add(2, 60, 4);
    // The short prompt gets three quarters of each chunk, so it decodes after two steps.
    world.step();
    assert_eq!(world.rows, BTreeMap::from([(1, 16), (2, 48)]));
    world.step();
    assert_eq!(world.rows, BTreeMap::from([(1, 48), (2, 12)]));
    let mut steps = 0;
    while !world.step().contains(&2) {
        assert_eq!(world.rows[&2], 1);
        steps += 1;
    }
    assert!(steps <= 4);
    assert!(world.scheduler.get(1).unwrap().progress.scheduled() < 4000);
    world.finish(1);
}

#[test]
fn simultaneous_prompts_are_prefilled_in_turn() {
    let mut world = World::new(512, 0);
    (1..=4).for_each(|id| world.add(id, 128, 50));
    let mut first = BTreeMap::new();
    for step in 0.. {
        world.step();
        for id in 1..=4 {
            if world.scheduler.get(id).unwrap().tokens.len() > 128 {
                first.entry(id).or_insert(step);
            }
        }
        if first.len() == 4 {
            break;
        }
    }
    assert_eq!(first, BTreeMap::from([(1, 1), (2, 3), (3, 5), (4, 7)]));
    world.finish(4);
}

#[test]
fn decode_continues_during_prefill() {
    let mut world = World::new(512, 0);
    world.add(1, 10, 50);
    world.step();
    world.add(2, 2000, 4);
    for _ in 0..20 {
        world.step();
        assert_eq!(world.rows, BTreeMap::from([(1, 1), (2, CHUNK)]));
    }
    world.finish(2);
}

#[test]
fn without_creditors_the_youngest_is_preempted_and_all_finish() {
    let mut world = World::new(12, 0);
    for id in 1..=3 {
        world.add(id, 50, 100);
    }
    world.finish(3);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
    assert!(world.scheduler.stats().counters.preemptions > 0);
}

#[test]
fn an_oversized_prompt_borrows_and_sends_blocks_as_they_are_computed() {
    let mut world = World::new(16, 100);
    world.add(1, 1000, 20);
    world.step(); // Actions.
    let mut most = 0;
    while world.scheduler.get(1).is_some_and(|s| s.remaining() > 1) {
        world.step();
        most = most.max(world.pool.blocks() - world.pool.table().counts().free);
    }
    let sequence = world.scheduler.get(1).unwrap();
    assert_eq!(sequence.blocks.full.held(), 63);
    assert!(sequence.blocks.full.remote() >= 63 - 16);
    assert!(most <= 16);
    assert_eq!(
        sequence.blocks.full.loans().iter().map(|loan| loan.placed).sum::<usize>(),
        sequence.blocks.full.remote()
    );
    world.finish(1);
    assert!(world.failed.is_empty());
}

#[test]
fn a_sequence_that_outgrows_the_pool_borrows_while_decoding() {
    let mut world = World::new(8, 40);
    world.add(1, 30, 400);
    world.finish(1);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
    assert_eq!(world.scheduler.stats().counters.preemptions, 0);
}

#[test]
fn a_prompt_larger_than_the_cluster_fails_and_the_next_one_runs() {
    for lendable in [0, 10] {
        let mut world = World::new(16, lendable);
        world.add(1, 2000, 4);
        world.add(2, 100, 4);
        world.finish(2);
        assert!(world.failed[&1].contains("rBlocks"), "{:?}", world.failed);
        assert!(!world.failed.contains_key(&2));
    }
}

#[test]
fn a_sequence_can_use_all_local_and_lendable_memory() {
    // 16 local and 48 borrowed blocks of 16 tokens, less the row being computed.
    let mut world = World::new(16, 48);
    world.add(1, 1000, 23);
    world.finish(1);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
}

#[test]
fn the_second_of_two_equal_prompts_computes_only_its_last_block() {
    let mut world = World::new(64, 0);
    let prompt: Vec<u32> = (0..200).collect();
    world.add_tokens(1, prompt.clone(), 20);
    while world.scheduler.get(1).is_none_or(|s| s.remaining() > 1) {
        world.step();
    }
    world.add_tokens(2, prompt, 2);
    world.step();
    assert_eq!(world.rows[&2], 200 - 192);
    assert_eq!(world.scheduler.stats().counters.cached_tokens, 192);
    world.finish(2);
}

#[test]
fn removing_a_sequence_at_any_step_leaks_nothing() {
    for steps in 0..40 {
        let mut world = World::new(16, 100);
        world.add(1, 600, 20);
        for _ in 0..steps {
            world.step();
        }
        let there = world.scheduler.remove(1).is_some();
        world.answer();
        world.finish(usize::from(!there && !world.failed.is_empty()));
    }
}

/// Short prompts do not use memory held for another instance's long prompt, unless this instance is idle.
#[test]
fn short_prompts_leave_room_for_a_long_one_elsewhere() {
    let mut world = World::new(64, 100);
    world.report(|report| (report.market, report.hold) = (market([]), 40));
    for id in 1..=3 {
        world.add(id, 400, 4);
    }
    world.step();
    assert_eq!((world.scheduler.stats().running, world.scheduler.stats().waiting), (1, 2));
    world.report(|report| report.hold = 0);
    world.step();
    assert_eq!(world.scheduler.stats().running, 2);
    world.finish(3);
}

/// A prompt that the cluster can hold, but not yet, is retried with the next report instead of failing.
#[test]
fn a_long_prompt_waits_until_creditors_have_room() {
    let mut world = World::new(16, 10);
    world.report(|report| (report.free, report.cap) = (10, 200));
    world.add(1, 2000, 4);
    world.step();
    assert!(world.failed.is_empty() && world.scheduler.claim.is_some_and(|claim| claim.blocks > 0));
    world.lendable = 200;
    world.report(|report| (report.free, report.cap) = (200, 200));
    world.finish(1);
    assert!(world.failed.is_empty(), "{:?}", world.failed);
}

#[test]
fn a_long_planned_move_borrows_in_installments() {
    let mut world = World::new(1024, 2000);
    world.add(1, 15_000, 400);
    while world.scheduler.get(1).is_none_or(|s| !s.is_decoding()) {
        world.step();
    }
    world.scheduler.handle(Event::Plan(vec![Migration { request: 1, blocks: 300, from: None, to: Some(LENDER) }]));
    for _ in 0..320 {
        world.step();
        assert!(world.scheduler.get(1).unwrap().blocks.full.unassigned() <= 128, "the creditor's memory lies idle");
    }
    assert_eq!((world.scheduler.stats().planned_moves.0, world.scheduler.stats().borrowed), (300, 300));
}

/// Loads whatever this node's own tiers have, and looks no further.
pub(super) struct OwnTiers;

impl Locator for OwnTiers {
    fn locate(&mut self, query: &Query<'_>) -> Locations {
        let stored_in = |tier| ranges((0..query.tiers.len()).filter(|&index| query.tiers[index] == Some(tier)));
        let mut load = vec![(Source::Host, stored_in(CacheTier::Host)), (Source::Disk, stored_in(CacheTier::Disk))];
        load.retain(|(_, ranges)| !ranges.is_empty());
        Locations { pin: Vec::new(), load }
    }
}

#[test]
fn a_device_scores_whole_chunks_and_delays_no_other_prompt() {
    for (scores_on_device, alternatives, rows) in [(true, 20, 48), (true, 21, 8), (false, 0, 8)] {
        let mut world = World::with(SchedulerConfig { scores_on_device, ..World::config() }, 64, 0);
        let prompt = Vec::from_iter(0..48).into();
        let prompt_logprobs = Some(alternatives);
        world.scheduler.add(NewSequence { id: 1, prompt, limit: 50, prompt_logprobs, ..NewSequence::default() });
        world.scheduler.poll_batch(world.now, &mut world.batch);
        assert_eq!([world.batch.tokens.len(), world.batch.logit_rows.len()], [rows; 2]);
    }
    let mut world = World::with(SchedulerConfig { scores_on_device: true, ..World::config() }, 64, 0);
    let prompt = Vec::from_iter(0..20).into();
    world.scheduler.add(NewSequence { id: 1, prompt, limit: 50, prompt_logprobs: Some(0), ..NewSequence::default() });
    world.add(2, 30, 2);
    world.step();
    assert_eq!(world.rows, [(1, 20), (2, 30)].into());
}
