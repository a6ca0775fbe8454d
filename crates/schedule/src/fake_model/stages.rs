//! The fake model as one stage of a pipeline-parallel instance.
//!
//! Stages share nothing but block indices, so one stands for all: it computes each step at a random time between
//! `complete` and `commit`. Meanwhile a debtor overwrites free blocks, and named blocks must never change.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_kv::groups::LocalGroups;
use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::table::{BlockRef, State};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{Bytes, Context, RUBBISH, SIZE, World, answer};
use crate::batch::Batch;
use crate::fairness::Flow;
use crate::interface::{Counters, Event, Mode};
use crate::sequence::{NewSequence, SeqId, Sequence};

struct Step {
    batch: Batch,
    contexts: Vec<Context>,
    /// The local blocks that the step reads or writes.
    blocks: Vec<BlockRef>,
    is_computed: bool,
    /// Released after this step.
    detached: Vec<Sequence>,
}

pub struct Stages {
    pub world: World,
    count: usize,
    steps: VecDeque<Step>,
    named: BTreeMap<BlockRef, (BlockName, Bytes)>,
    /// For each sequence that wants prompt logits, the position up to which it has them.
    logits: BTreeMap<SeqId, usize>,
    /// The rows of each step so far.
    pub rows: Vec<usize>,
    /// Items that a loss invalidated after the first stage.
    pub discarded: usize,
}

impl Stages {
    pub fn new(mut world: World, count: usize) -> Self {
        let mode = Mode { stages: count, ..world.scheduler.memory.mode };
        world.scheduler = world.scheduler.with_mode(mode);
        Self {
            world,
            count,
            steps: Default::default(),
            named: Default::default(),
            logits: Default::default(),
            rows: Default::default(),
            discarded: 0,
        }
    }

    pub fn in_flight(&self) -> usize {
        self.steps.len()
    }

    /// One engine iteration: starts a step if possible, else finishes the oldest.
    pub fn turn(&mut self, rate: f64) {
        self.world.steps += 1;
        self.lose_at_random(rate);
        if self.steps.len() == self.count || !self.start(rate) {
            self.finish_oldest();
        }
        self.world.answer();
        self.observe_pool();
        while self.world.rng.random_bool(0.3) {
            self.compute_next();
        }
        self.world.check();
    }

    pub fn detach(&mut self, seq: SeqId) {
        let mut sequence = self.world.scheduler.detach(seq).unwrap();
        match self.steps.back_mut() {
            Some(step) => step.detached.push(sequence),
            None => self.world.scheduler.release(&mut sequence),
        }
        assert!(self.world.done.insert(seq));
    }

    /// Runs until `count` sequences have ended, and checks that nothing has leaked.
    pub fn finish(&mut self, count: usize, rate: f64) {
        while self.world.done.len() + self.world.failed.len() < count || !self.steps.is_empty() {
            assert!(self.world.steps < 40_000, "not all came to an end: {:?}", self.world.scheduler);
            self.turn(if self.world.steps < 600 { rate } else { 0.0 });
        }
        self.world.finish(count, 0.0);
    }

    fn start(&mut self, rate: f64) -> bool {
        self.world.direct_at_random();
        self.world.bring_home();
        let mut moves = Vec::new();
        let mut batch = Batch::default();
        self.world.scheduler.poll_spills(&mut moves);
        moves.iter().for_each(|spill| self.world.write(spill));
        self.lose_at_random(rate / 4.0);
        self.world.scheduler.written(&mut moves);
        self.world.place(&moves);
        self.world.propose();
        self.world.finish_masks();
        self.world.scheduler.poll_batch(Duration::ZERO, &mut batch);
        if batch.is_empty() {
            return false;
        }
        self.rows.push(batch.tokens.len());
        batch.writes.iter().for_each(|write| self.world.write(write));
        let contexts = self.world.contexts(&batch);
        let runs = batch.runs.iter().chain(batch.local_groups.iter().flat_map(|group| &group.runs));
        let blocks = runs.map(|run| current(&self.world.pool, run.block)).collect();
        self.steps.push_back(Step { batch, contexts, blocks, is_computed: false, detached: Vec::new() });
        self.lose_at_random(rate);
        let step = self.steps.back_mut().unwrap();
        self.world.delay_masks(&step.batch);
        self.world.scheduler.complete(&mut step.batch);
        assert_eq!(step.batch.items.len(), step.contexts.len(), "later stages compute all items");
        self.world.place(&step.batch.writes);
        true
    }

    fn lose_at_random(&mut self, rate: f64) {
        let Some((creditor, loan)) = self.world.lose_at_random(rate) else { return };
        let mut spoiled = Vec::new();
        for step in self.steps.iter_mut().filter(|step| !step.is_computed) {
            for (item, context) in step.batch.items.iter().zip(&mut step.contexts) {
                let mut keys = context.loans.iter().map(|(key, _)| key);
                context.lost |= spoiled.contains(&item.seq)
                    || keys.any(|key| key.0 == creditor && loan.is_none_or(|loan| loan == key.1));
                spoiled.extend(context.lost.then_some(item.seq));
            }
        }
    }

    fn compute_next(&mut self) {
        let Some(step) = self.steps.iter_mut().find(|step| !step.is_computed) else { return };
        let table = self.world.pool.table();
        for &block in &step.blocks {
            let is_held = matches!(table.entry(block.index).unwrap().state, State::Held { .. });
            assert!(is_held && table.is_unchanged(block), "block {} was released before its step", block.index);
        }
        self.world.compute(&step.batch, &step.contexts);
        for (item, _) in step.batch.items.iter().zip(&step.contexts).filter(|(_, context)| context.lost) {
            self.world.spoil(&step.batch, item);
        }
        step.is_computed = true;
    }

    fn finish_oldest(&mut self) {
        if self.steps.front().is_some_and(|step| !step.is_computed) {
            self.compute_next();
        }
        let Some(Step { batch, contexts, detached, .. }) = self.steps.pop_front() else { return };
        let mut items = batch.items.clone();
        self.discarded += items.len();
        self.world.scheduler.discard_invalid(&mut items);
        self.discarded -= items.len();
        self.world.scheduler.commit(&items);
        for (item, context) in batch.items.iter().zip(&contexts).filter(|(item, _)| items.contains(item)) {
            let Some(s) = self.world.scheduler.get(item.seq) else { continue };
            assert!(!context.lost, "a step of sequence {} was committed without its remote KV", s.id);
            let end = item.end();
            if s.params.prompt_logprobs.is_some() && !item.logits.is_empty() {
                let known = self.logits.entry(s.id).or_default();
                let first = end + item.proposal.len() - item.logits.len();
                assert!(first.min(s.params.prompt_len - 1) <= *known, "sequence {} skipped logits", s.id);
                *known = end.max(*known);
            }
            if !item.proposal.is_empty() {
                if self.world.verify(item) {
                    self.detach(item.seq);
                }
            } else if item.ends {
                assert_eq!(end, s.tokens.len(), "sequence {} got a token twice", s.id);
                match end + 1 >= s.params.limit {
                    true => self.detach(item.seq),
                    false => self.world.scheduler.handle(Event::Token(item.seq, answer(&s.tokens.to_vec()))),
                }
            }
        }
        detached.into_iter().for_each(|mut sequence| self.world.scheduler.release(&mut sequence));
    }

    /// Reads the named blocks, as write-back and peers may, and overwrites the free ones, as debtors may.
    fn observe_pool(&mut self) {
        let pool = &self.world.pool;
        let memory = &mut self.world.local;
        let mut cache = pool.cache();
        for index in 0..pool.blocks() {
            let block = current(pool, index);
            let Some(now) = cache.name_of(block).map(|name| (name, memory[index as usize])) else { continue };
            let before = self.named.insert(block, now).filter(|before| before.0 == now.0);
            assert!(before.is_none_or(|before| before == now), "block {index} changed after it was named");
        }
        // Sometimes the debtor evicts cached blocks too.
        let wanted = pool.table().counts().free + if self.world.rng.random_bool(0.05) { 2 } else { 0 };
        for block in (0..wanted).map_while(|_| cache.allocate()).collect::<Vec<_>>() {
            memory[block.index as usize] = [RUBBISH; SIZE];
            cache.release(block);
        }
    }
}

fn current(pool: &KvPool, index: u32) -> BlockRef {
    BlockRef { index, generation: pool.table().entry(index).unwrap().generation }
}

/// Random requests and cancellations in little memory, with losses. Returns the counters, the discarded items and the
/// blocks that migrated home.
pub fn one_seed(seed: u64, groups: LocalGroups, local_only: bool) -> (Counters, usize, u64) {
    let mut chance = ChaCha8Rng::seed_from_u64(seed ^ 0x5eed);
    let blocks = chance.random_range(12..60);
    let pool = blocks + super::local_blocks(groups) * chance.random_range(1..4);
    let lenders: Vec<usize> = (0..chance.random_range(1..5)).map(|_| chance.random_range(4..40)).collect();
    let mut world = World::with_groups(seed, pool as u32, &lenders, chance.random_range(1..3), groups);
    world.slow = chance.random_bool(0.5);
    world.planned = [0.0, 0.1, 0.5][chance.random_range(0..3)];
    world.late_masks = if seed % 7 == 6 { 0.2 } else { 0.0 };
    world.speculates = seed % 5 > 2;
    if local_only {
        let mode = Mode { local_only, ..world.scheduler.memory.mode };
        world.scheduler = world.scheduler.with_mode(mode);
    }
    let mut stages = Stages::new(world, chance.random_range(2..6));
    let rate = [0.0, 0.02, 0.1][chance.random_range(0..3)];
    let count = chance.random_range(1..14);
    let mut whole = BTreeMap::new();
    for id in 1..=count {
        let longest = [100, 600][chance.random_range(0..2)];
        let prompt = World::prompt(if chance.random_bool(0.4) { 0 } else { id }, chance.random_range(1..longest));
        let limit = prompt.len() + chance.random_range(1..60);
        let prompt_logprobs = chance.random_bool(0.1).then_some(0);
        let flow = Flow { priority: -chance.random_range(0..=id as i64 / 9), ..Flow::default() };
        whole.insert(id, limit.div_ceil(SIZE) + 1);
        stages.world.scheduler.add(NewSequence {
            id,
            prompt: prompt.into(),
            limit,
            prompt_logprobs,
            flow,
            ..NewSequence::default()
        });
        (0..chance.random_range(0..8)).for_each(|_| stages.turn(rate));
        let cancelled = stages.world.scheduler.admitted().last().map(|s| s.id).filter(|_| chance.random_bool(0.1));
        cancelled.into_iter().for_each(|seq| stages.detach(seq));
    }
    stages.finish(count as usize, rate);
    let World { scheduler, failed, loans, .. } = &stages.world;
    failed.iter().for_each(|(id, message)| assert!(whole[id] > blocks, "seed {seed}, request {id}: {message}"));
    assert!(!local_only || loans.is_empty(), "seed {seed}: a local scheduler borrowed");
    (scheduler.stats().counters, stages.discarded, scheduler.stats().planned_moves.1)
}
