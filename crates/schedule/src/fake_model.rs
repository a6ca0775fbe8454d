//! A scheduler with a fake model and fake creditors, for tests. Each KV slot holds a hash of its prefix, and every row
//! of every step must find exactly the KV that it attends to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::groups::{LocalGroups, Windows};
use distkv_kv::migration::Migration;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvDtype, KvShape, LoanId};
use distkv_kv::step::NOT_STORED;
use distkv_kv::tiers::Tiers;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::batch::{Batch, BatchItem, BlockWrite};
use super::block_table::{HeldLoan, LoanKey, Role};
use super::fairness::Flow;
use super::interface::{Action, Event, Lendable, Mode, SchedulerConfig, SharePrompts, StepTime};
use super::migration::Fetch;
use super::scheduler::Scheduler;
use super::sequence::{NewSequence, SeqId};
use super::tests::OwnTiers;
use crate::market::Market;
use crate::market::fixtures::{late, market, offer};

mod images;
mod local_groups;
mod masks;
mod proposals;
pub mod stages;

const SIZE: usize = 16;
pub const CHUNK: usize = 64;
/// The contents of a slot whose step was undone.
const RUBBISH: u64 = 1;

/// The KV of 16 tokens, each a hash of its prefix.
type Bytes = [u64; SIZE];

/// The KV of the last of `tokens`.
fn name(before: u64, token: u32) -> u64 {
    (before ^ u64::from(token)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23).wrapping_add(12_345) | 2
}

fn names(tokens: &[u32]) -> Vec<u64> {
    let mut last = 0;
    let next = |&token: &u32| {
        last = name(last, token);
        last
    };
    tokens.iter().map(next).collect()
}

/// The blocks to add to a pool for the local groups of one sequence. No request has more than 50 blocks.
fn local_blocks(groups: LocalGroups) -> usize {
    groups.min_blocks(if groups.index().is_some() { 50 } else { usize::MAX }, SIZE)
}

/// The fake model's next token after `tokens`.
pub fn answer(tokens: &[u32]) -> u32 {
    (names(tokens)[tokens.len() - 1] >> 40) as u32
}

struct Lent {
    seq: SeqId,
    bytes: BTreeMap<BlockIndex, Bytes>,
    /// Blocks and their positions, in the order in which they were placed.
    placed: Vec<(BlockIndex, usize)>,
    /// The creditor still holds the loan.
    alive: bool,
    repaid: bool,
}

/// What a batch item attends to, as of when it was scheduled.
struct Context {
    names: Vec<u64>,
    /// Each loan with its number of visible blocks.
    loans: Vec<(LoanKey, usize)>,
    /// A loan was lost before the stage computed the item.
    lost: bool,
}

pub struct World {
    pub scheduler: Scheduler,
    pub pool: Arc<KvPool>,
    rng: ChaCha8Rng,
    pub batch: Batch,
    local: Vec<Bytes>,
    /// Free blocks of each live creditor.
    lenders: BTreeMap<InstanceId, usize>,
    loans: BTreeMap<(InstanceId, LoanId), Lent>,
    next: u32,
    /// Actions that await a reply.
    asked: Vec<Action>,
    fetching: Vec<Fetch>,
    /// Probability of a migration plan per step.
    pub planned: f64,
    slow: bool,
    /// Steps overlap: the next is scheduled before the last one's tokens are known.
    ahead: bool,
    chosen: Vec<(SeqId, u32)>,
    /// The step that the device is still computing.
    uncommitted: Vec<BatchItem>,
    groups: LocalGroups,
    pub failed: BTreeMap<SeqId, String>,
    pub done: BTreeSet<SeqId>,
    /// Tokens whose KV was lost so far. Steps that were rolled back do not count.
    pub lost: usize,
    pub steps: usize,
    pub computed: usize,
    /// Decoding sequences get proposals, which are right up to a random token.
    pub speculates: bool,
    /// Proposed tokens that were accepted, and rejected.
    pub verified: [usize; 2],
    /// Prompts have images, which are bidirectional if true.
    images: Option<bool>,
    /// The probability that a sequence's mask is late for a step, and again for each further step.
    pub late_masks: f64,
    awaited_masks: Vec<SeqId>,
}

impl World {
    pub fn new(seed: u64, blocks: u32, lenders: &[usize], replicas: usize) -> Self {
        Self::with_groups(seed, blocks, lenders, replicas, Windows::default())
    }

    pub fn with_groups(
        seed: u64,
        blocks: u32,
        lenders: &[usize],
        replicas: usize,
        groups: impl Into<LocalGroups>,
    ) -> Self {
        let groups = groups.into();
        let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 2, block_tokens: 16, dtype: KvDtype::F32 };
        let pool = Arc::new(KvPool::new(shape, blocks).unwrap());
        let config = SchedulerConfig {
            max_rows: CHUNK + 8,
            chunk_rows: CHUNK,
            step_time: StepTime::Unlimited,
            free_rows: 0,
            light_rows: None,
            max_logits: 8,
            scores_on_device: false,
            max_sequences: 8,
            replicas,
            move_blocks: 4,
            share_prompts: SharePrompts::Off,
            split_steps: Default::default(),
        };
        let mut world = Self {
            scheduler: Scheduler::new(config, Tiers::single(pool.clone()), b"test", Box::new(OwnTiers))
                .with_mode(Mode { local_groups: groups, ..Mode::default() }),
            pool,
            rng: ChaCha8Rng::seed_from_u64(seed),
            batch: Batch::default(),
            local: vec![[0; SIZE]; blocks as usize],
            lenders: (100..).map(InstanceId).zip(lenders.iter().copied()).collect(),
            loans: BTreeMap::new(),
            next: 0,
            asked: Vec::new(),
            fetching: Vec::new(),
            planned: 0.0,
            slow: false,
            ahead: false,
            chosen: Vec::new(),
            uncommitted: Vec::new(),
            groups,
            failed: BTreeMap::new(),
            done: BTreeSet::new(),
            lost: 0,
            steps: 0,
            computed: 0,
            speculates: false,
            verified: [0; 2],
            images: None,
            late_masks: 0.0,
            awaited_masks: Vec::new(),
        };
        world.tell();
        world
    }

    pub fn tell(&mut self) {
        let lendable: usize = self.lenders.values().sum();
        let lent: usize = self.loans.values().filter(|l| l.alive).map(|l| l.bytes.len()).sum();
        let free = lendable;
        let cap = lendable + lent;
        // Loans cost next to nothing, so that sequences take them wherever they can.
        let free_of_charge = |(pool, blocks): (&InstanceId, &usize)| late(offer(*pool, *blocks, 0.0), 0.0);
        let market = Market { prefill_row_ns: 0.0, ..market(self.lenders.iter().map(free_of_charge)) };
        self.scheduler.handle(Event::Lendable(Lendable { free, market, cap, ..Lendable::default() }));
    }

    pub fn add(&mut self, id: SeqId, prompt: Vec<u32>, generate: usize) {
        let limit = prompt.len() + generate;
        let prompt_logprobs = (self.slow && id.is_multiple_of(4) && self.images != Some(true)).then_some(0);
        let images = self.images_in(prompt.len());
        self.scheduler.add(NewSequence {
            id,
            prompt: prompt.into(),
            images,
            limit,
            prompt_logprobs,
            ..NewSequence::default()
        });
    }

    pub fn prompt(id: u64, len: usize) -> Vec<u32> {
        (0..len as u32).map(|i| i * 31 + id as u32 * 7).collect()
    }

    /// Drains the scheduler's actions and replies to those that are due.
    fn answer(&mut self) {
        let asks: Vec<_> = self.scheduler.poll_actions().collect();
        for ask in asks {
            match ask {
                Action::Borrow { .. } => self.asked.push(ask),
                // These creditors cache nothing; the simulator tests pins under faults.
                Action::Pin { seq, .. } => self.scheduler.handle(Event::Granted(seq, Vec::new())),
                Action::Claim(_) | Action::RequestReport => {}
                Action::Load(_) | Action::Ring(_) | Action::Scores { .. } => {
                    unreachable!("there are no other tiers or engines")
                }
                Action::Repay { creditor, loan } => {
                    let loan = self.loans.get_mut(&(creditor, loan)).unwrap();
                    assert!(!std::mem::replace(&mut loan.repaid, true), "repaid twice");
                    if std::mem::replace(&mut loan.alive, false) {
                        *self.lenders.get_mut(&creditor).unwrap() += loan.bytes.len();
                    }
                }
                Action::Shrink { creditor, loan, keep } => self.shrink(creditor, loan, keep),
                Action::Fail { seq, error } => {
                    self.failed.insert(seq, error.to_string());
                }
            }
        }
        for ask in std::mem::take(&mut self.asked) {
            if self.slow && self.rng.random_bool(0.6) {
                self.asked.push(ask);
                continue;
            }
            let Action::Borrow { seq, blocks, avoid, only, .. } = ask else { unreachable!() };
            match self.lend(seq, blocks, &avoid, only) {
                Some(loans) => self.scheduler.handle(Event::Granted(seq, loans)),
                None => self.scheduler.handle(Event::Refused(seq, "nobody has that much")),
            }
        }
        if !self.slow || self.rng.random_bool(0.5) {
            self.tell();
        }
    }

    /// Borrows from the creditor with most free blocks first, and from several if necessary.
    fn lend(
        &mut self,
        seq: SeqId,
        blocks: usize,
        avoid: &[InstanceId],
        only: Option<InstanceId>,
    ) -> Option<Vec<HeldLoan>> {
        let suits = |l: &InstanceId| !avoid.contains(l) && only.is_none_or(|only| *l == only);
        let mut lenders: Vec<_> =
            self.lenders.iter().filter(|(l, n)| **n > 0 && suits(l)).map(|(l, n)| (*n, *l)).collect();
        lenders.sort_unstable();
        if lenders.iter().map(|(n, _)| n).sum::<usize>() < blocks {
            return None;
        }
        let mut left = blocks;
        let mut loans = Vec::new();
        while left > 0 {
            let (free, lender) = lenders.pop().unwrap();
            let count = free.min(left);
            left -= count;
            *self.lenders.get_mut(&lender).unwrap() -= count;
            self.next += 1;
            let loan = LoanId(self.next);
            let blocks: Vec<BlockIndex> = (0..count as u32).map(|b| b + self.next * 1000).collect();
            let bytes = blocks.iter().map(|&b| (b, [0; SIZE])).collect();
            self.loans.insert((lender, loan), Lent { seq, bytes, placed: Vec::new(), alive: true, repaid: false });
            loans.push(HeldLoan::new(lender, loan, 1, blocks, Vec::new()));
        }
        Some(loans)
    }

    /// The debtor needs only a loan's first blocks.
    fn shrink(&mut self, creditor: InstanceId, loan: LoanId, keep: usize) {
        let lent = self.loans.get_mut(&(creditor, loan)).unwrap();
        let gone: Vec<_> = lent.bytes.keys().copied().skip(keep).collect();
        assert!(keep > 0 && !lent.repaid);
        lent.placed.retain(|(block, _)| !gone.contains(block));
        lent.bytes.retain(|block, _| !gone.contains(block));
        if lent.alive {
            *self.lenders.get_mut(&creditor).unwrap() += gone.len();
        }
    }

    /// Plans random migrations: to creditors, home, and between creditors.
    fn direct_at_random(&mut self) {
        if !self.rng.random_bool(self.planned) {
            return;
        }
        let places: Vec<_> = self.lenders.keys().copied().map(Some).chain([None]).collect();
        let mut migrations = Vec::new();
        for held in self.scheduler.demand().running {
            let from: Vec<_> = held.remote.keys().copied().map(Some).chain([None]).collect();
            let from = from[self.rng.random_range(0..from.len())];
            let to = places[self.rng.random_range(0..places.len())];
            migrations.push(Migration { request: held.request, blocks: self.rng.random_range(1..8), from, to });
        }
        self.scheduler.handle(Event::Plan(migrations));
        if self.rng.random_bool(0.2)
            && let Some(creditor) = places[self.rng.random_range(0..places.len())]
        {
            self.scheduler.handle(Event::CreditorLeaves(creditor));
        }
    }

    /// Completes fetches in order per creditor. A live creditor rejects a fetch if its loan was lost.
    fn bring_home(&mut self) {
        let mut waiting = Vec::new();
        for fetch in std::mem::take(&mut self.fetching) {
            let behind = waiting.iter().any(|w: &Fetch| w.creditor == fetch.creditor);
            if self.slow && (behind || self.rng.random_bool(0.5)) {
                waiting.push(fetch);
                continue;
            }
            let lent = &self.loans[&(fetch.creditor, fetch.loan)];
            let here = lent.alive && lent.bytes.contains_key(&fetch.block);
            if here && let Some(local) = self.scheduler.fetch_destination(fetch.ticket) {
                self.local[local as usize] = lent.bytes[&fetch.block];
            }
            if here || self.lenders.contains_key(&fetch.creditor) {
                self.scheduler.handle(Event::Fetched(fetch.ticket, here));
            }
        }
        self.fetching = waiting;
        let under_way = &self.fetching;
        let slots = |creditor| 4 - under_way.iter().filter(|f| f.creditor == creditor).count();
        let fetches = self.scheduler.poll_fetches(slots);
        self.fetching.extend(fetches);
        // These creditors cache nothing, so blocks go by way of home. The simulator tests relays under faults.
        for relay in self.scheduler.poll_relays() {
            self.scheduler.handle(Event::Relayed(relay.ticket, &[]));
        }
        self.answer();
    }

    fn write(&mut self, spill: &BlockWrite) {
        let bytes = self.local[spill.local.index as usize];
        if let Some(loan) = self.loans.get_mut(&(spill.creditor, spill.loan)).filter(|l| l.alive) {
            assert!(loan.placed.iter().all(|p| p.0 != spill.block), "what is placed is not written again");
            *loan.bytes.get_mut(&spill.block).expect("a block of the loan") = bytes;
        }
    }

    fn place(&mut self, spills: &[BlockWrite]) {
        for spill in spills {
            let loan = self.loans.get_mut(&(spill.creditor, spill.loan)).unwrap();
            assert!(loan.alive, "nothing is placed under a lost loan");
            loan.placed.push((spill.block, spill.position as usize));
        }
    }

    /// Loses a creditor, or only one of its loans, whose memory then becomes lendable again.
    pub fn lose(&mut self, creditor: InstanceId, loan: Option<LoanId>) {
        for (_, lent) in
            self.loans.iter_mut().filter(|(k, l)| k.0 == creditor && l.alive && loan.is_none_or(|x| x == k.1))
        {
            lent.alive = false;
            if loan.is_some() {
                *self.lenders.get_mut(&creditor).unwrap() += lent.bytes.len();
            }
        }
        if loan.is_none() {
            self.lenders.remove(&creditor);
        }
        let before: usize = self.gaps();
        self.scheduler.handle(Event::Lost(creditor, loan));
        self.lost += self.gaps() - before;
        let asks = self.scheduler.memory.actions.len();
        self.scheduler.handle(Event::Lost(creditor, loan));
        assert_eq!(self.scheduler.memory.actions.len(), asks, "lost twice");
    }

    fn gaps(&self) -> usize {
        self.scheduler.admitted().iter().map(|s| s.progress.gaps.tokens()).sum()
    }

    fn lose_at_random(&mut self, rate: f64) -> Option<(InstanceId, Option<LoanId>)> {
        if !self.rng.random_bool(rate) {
            return None;
        }
        let alive: Vec<_> = self.loans.iter().filter(|(_, l)| l.alive).map(|(k, _)| *k).collect();
        if alive.is_empty() {
            return None;
        }
        let (creditor, loan) = alive[self.rng.random_range(0..alive.len())];
        let kind = self.rng.random_range(0..3);
        match kind {
            0 => self.lose(creditor, Some(loan)),
            1 => {
                let total = self.lenders[&creditor];
                self.lose(creditor, None);
                if self.rng.random_bool(0.7) {
                    self.next += 1;
                    self.lenders.insert(InstanceId(1000 + u64::from(self.next)), total + 10);
                }
            }
            _ => {
                // The lane fails; the creditor frees what is repaid.
                self.scheduler.handle(Event::Lost(creditor, None));
            }
        }
        Some((creditor, (kind == 0).then_some(loan)))
    }

    /// Schedules the next step, then delivers the previous step's tokens.
    fn poll_batch(&mut self, batch: &mut Batch) {
        self.propose();
        self.encode_images();
        self.finish_masks();
        self.scheduler.poll_batch(Duration::ZERO, batch);
        let chosen = std::mem::take(&mut self.chosen);
        let previous = std::mem::take(&mut self.uncommitted);
        self.scheduler.commit(&previous);
        chosen.iter().for_each(|&(seq, token)| self.scheduler.handle(Event::Token(seq, token)));
        if batch.is_empty() && !previous.is_empty() {
            self.scheduler.poll_batch(Duration::ZERO, batch);
        }
    }

    fn contexts(&self, batch: &Batch) -> Vec<Context> {
        let context = |item: &BatchItem| {
            let seq = self.scheduler.get(item.seq).unwrap();
            let loans =
                seq.blocks.full.loans().iter().filter(|loan| loan.attends()).map(|loan| (loan.key(), loan.placed));
            Context {
                names: names(&[&*seq.tokens.range(0..seq.tokens.len()), &item.proposal].concat()),
                loans: loans.collect(),
                lost: false,
            }
        };
        batch.items.iter().map(context).collect()
    }

    fn compute(&mut self, batch: &Batch, contexts: &[Context]) {
        assert!(batch.is_empty() || batch.local_groups.len() == self.groups.inputs());
        if let LocalGroups::Windows(windows) = self.groups {
            self.attend_in_windows(batch, contexts, windows);
        }
        if let Some(size) = self.groups.state_blocks() {
            self.advance_states(batch, contexts, size);
        }
        if let Some(group) = self.groups.index() {
            self.score_index_keys(batch, contexts, group);
        }
        self.attend(batch, contexts);
    }

    /// Overwrites the KV of an item whose step was undone.
    fn spoil(&mut self, batch: &Batch, item: &BatchItem) {
        for row in item.rows.clone() {
            for slot in batch.input().groups().map(|group| group.slots[row as usize]) {
                if slot.block != NOT_STORED {
                    self.local[slot.block as usize][slot.offset as usize] = RUBBISH;
                }
            }
        }
    }

    /// Writes and checks the KV of group 0.
    fn attend(&mut self, batch: &Batch, contexts: &[Context]) {
        for (item, Context { names, loans, .. }) in batch.items.iter().zip(contexts).filter(|(_, c)| !c.lost) {
            for row in item.rows.clone() {
                let slot = batch.slots[row as usize];
                self.local[slot.block as usize][slot.offset as usize] = names[slot.position as usize];
            }
            // Each token's KV must be attended to exactly once.
            let end = item.position as usize + item.rows.len();
            let mut found = vec![0u64; end];
            let mut see = |position: usize, bytes: &[u64]| {
                for (p, &name) in (position..end).zip(bytes) {
                    assert_eq!(std::mem::replace(&mut found[p], name), 0, "token {p} of {} is there twice", item.seq);
                }
            };
            let attn = batch.seqs[batch.items.iter().position(|i| i == item).unwrap()];
            for run in &batch.runs[attn.run as usize..(attn.run + attn.runs) as usize] {
                see(run.position as usize, &self.local[run.block as usize][..run.tokens as usize]);
            }
            for (key, visible) in loans {
                let loan = &self.loans[key];
                assert!(loan.alive && loan.seq == item.seq);
                for (block, position) in &loan.placed[..*visible] {
                    see(*position, &loan.bytes[block]);
                }
            }
            assert!(found == names[..end], "sequence {} attends to wrong KV", item.seq);
        }
    }

    /// One engine iteration.
    pub fn step(&mut self, rate: f64) {
        self.steps += 1;
        self.lose_at_random(rate);
        self.direct_at_random();
        self.bring_home();
        let mut moves = Vec::new();
        self.scheduler.poll_spills(&mut moves);
        moves.iter().for_each(|m| self.write(m));
        self.lose_at_random(rate / 4.0);
        self.scheduler.written(&mut moves);
        self.place(&moves);
        let mut batch = std::mem::take(&mut self.batch);
        self.poll_batch(&mut batch);
        self.answer();

        self.check_images(&batch);
        let contexts = self.contexts(&batch);
        self.compute(&batch, &contexts);
        let spills = batch.writes.clone();
        spills.iter().for_each(|s| self.write(s));

        let unrepaid: BTreeSet<_> = self.loans.iter().filter(|(_, l)| !l.repaid).map(|(k, _)| *k).collect();
        self.lose_at_random(rate);
        self.lose_at_random(rate / 4.0);
        // Loans that were just lost are still being repaid.
        let gone: BTreeSet<_> = (self.scheduler.memory.actions.iter())
            .filter_map(|ask| match ask {
                Action::Repay { creditor, loan } => Some((*creditor, *loan)),
                _ => None,
            })
            .filter(|key| unrepaid.contains(key))
            .collect();
        let mut undone = self.delay_masks(&batch);
        for (item, context) in batch.items.iter().zip(&contexts) {
            if undone.contains(&item.seq) || context.loans.iter().any(|(key, _)| gone.contains(key)) {
                undone.insert(item.seq);
                self.spoil(&batch, item);
            }
        }
        spills.iter().filter(|s| undone.contains(&s.seq)).for_each(|s| self.write(s));

        self.scheduler.complete(&mut batch);
        // A GPU is still reading the outgoing blocks, while other threads copy into free ones.
        for BlockWrite { seq, local, .. } in &batch.writes {
            let owner = self.scheduler.admitted.iter().find(|s| s.id == *seq).unwrap();
            assert!(owner.references().any(|block| block.index == local.index), "a block was released during its step");
        }
        match self.ahead {
            true => self.uncommitted.clone_from(&batch.items),
            false => self.scheduler.commit(&batch.items),
        }
        self.place(&batch.writes);
        for item in &batch.items {
            assert!(!undone.contains(&item.seq), "a step that was undone was completed");
            self.computed += item.rows.len();
            assert!(!item.fills_gap || item.logits.is_empty());
            if !item.proposal.is_empty() {
                if self.verify(item) {
                    self.scheduler.remove(item.seq);
                    assert!(self.done.insert(item.seq));
                }
                continue;
            }
            let seq = self.scheduler.get(item.seq).unwrap();
            if seq.progress.scheduled() < seq.tokens.len() {
                continue;
            }
            assert!(seq.progress.gaps.is_empty() && !item.logits.is_empty());
            let token = answer(&seq.tokens.to_vec());
            let limit = seq.params.limit;
            if seq.tokens.len() + 1 >= limit {
                let seq = self.scheduler.remove(item.seq).unwrap();
                for i in seq.params.prompt_len..seq.tokens.len() {
                    assert_eq!(seq.tokens[i], answer(&seq.tokens.range(0..i)), "token {i} of {}", seq.id);
                }
                assert!(self.done.insert(item.seq));
            } else if self.ahead {
                self.scheduler.handle(Event::Sampling(item.seq, item.logits.end - 1));
                self.chosen.push((item.seq, token));
            } else {
                self.scheduler.handle(Event::Token(item.seq, token));
            }
        }
        self.batch = batch;
        self.answer();
        self.check();
    }

    fn check(&self) {
        self.pool.table().check_invariants().unwrap();
        for s in self.scheduler.admitted() {
            s.blocks.full.check_invariants().unwrap();
            assert_eq!(
                s.blocks.full.remote(),
                s.blocks.full.with_role(Role::Primary).map(|loan| loan.placed).sum::<usize>()
            );
            assert!(s.blocks.full.loans().iter().all(|loan| loan.placed == loan.indices.len()));
        }
        self.pool.cache().check_invariants().unwrap();
    }

    pub fn finish(&mut self, count: usize, rate: f64) {
        while self.done.len() + self.failed.len() < count {
            assert!(self.steps < 20_000, "not all came to an end: {:?}", self.scheduler);
            // Losses stop eventually, so that all sequences can finish.
            self.step(if self.steps < 600 { rate } else { 0.0 });
        }
        self.slow = false;
        self.answer();
        self.answer();
        self.pool.cache().clear();
        assert_eq!(self.pool.table().counts().free, self.pool.blocks(), "blocks were lost");
        assert!(self.loans.values().all(|l| l.repaid), "a loan was not repaid");
    }

    pub fn run_until(&mut self, what: impl Fn(&Scheduler) -> bool) {
        while !what(&self.scheduler) {
            assert!(self.steps < 1000 && self.failed.is_empty());
            self.step(0.0);
        }
    }

    pub fn creditor_of(&self, seq: SeqId, block: usize) -> InstanceId {
        let mut loans = self.scheduler.get(seq).unwrap().blocks.full.with_role(Role::Primary);
        loans.find(|loan| loan.indices.contains(&(block as u32))).unwrap().creditor
    }
}

/// Random requests in little memory, with losses at random points of an iteration.
pub fn one_seed(seed: u64, groups: impl Into<LocalGroups>) -> (u64, u64, (u64, u64)) {
    one_seed_with_images(seed, groups.into(), None)
}

/// `images` is as in [`World`].
pub fn one_seed_with_images(seed: u64, groups: LocalGroups, images: Option<bool>) -> (u64, u64, (u64, u64)) {
    let mut chance = ChaCha8Rng::seed_from_u64(seed ^ 0x5eed);
    let blocks = chance.random_range(12..60);
    let pool = blocks + local_blocks(groups) as u32;
    let lenders: Vec<usize> = (0..chance.random_range(1..5)).map(|_| chance.random_range(4..40)).collect();
    let mut world = World::with_groups(seed, pool, &lenders, 1 + usize::from(seed.is_multiple_of(3)), groups);
    let mode = Mode { batch_invariant: groups.count() > 0 && seed.is_multiple_of(11), ..world.scheduler.memory.mode };
    world.scheduler = world.scheduler.with_mode(mode);
    world.slow = chance.random_bool(0.5);
    world.images = images;
    world.ahead = seed % 4 > 1;
    world.speculates = seed % 5 > 2;
    world.late_masks = if seed % 7 == 6 { 0.2 } else { 0.0 };
    world.planned = [0.0, 0.1, 0.5][(seed % 3) as usize];
    let rate = [0.0, 0.02, 0.1, 0.3][chance.random_range(0..4)];
    let count = chance.random_range(1..9);
    let mut whole = BTreeMap::new();
    for id in 1..=count {
        let prompt: usize = chance.random_range(1..700);
        let generate: usize = chance.random_range(2..80);
        // Some prompts share a prefix.
        let start = if chance.random_bool(0.3) { 0 } else { id };
        whole.insert(id, (prompt + generate).div_ceil(SIZE) + 1);
        world.add(id, World::prompt(start, prompt), generate);
        for _ in 0..chance.random_range(0..4) {
            world.step(rate);
        }
    }
    let mut cancelled = 0;
    if chance.random_bool(0.3) && !world.done.contains(&count) && !world.failed.contains_key(&count) {
        cancelled = usize::from(world.scheduler.remove(count).is_some());
    }
    world.finish(count as usize - cancelled, rate);
    for (id, message) in &world.failed {
        assert!(whole[id] > blocks as usize, "request {id} of {} rBlocks: {message}", whole[id]);
    }
    (
        world.scheduler.stats().counters.recoveries,
        world.scheduler.stats().counters.recomputed_tokens,
        world.scheduler.stats().planned_moves,
    )
}

/// More sequences than places, of several tenants, requests and priorities. Returns the number of preemptions.
pub fn competing_flows(seed: u64, groups: impl Into<LocalGroups>) -> u64 {
    let groups = groups.into();
    let mut chance = ChaCha8Rng::seed_from_u64(seed ^ 0x5eed);
    let blocks = [40, 200][chance.random_range(0..2)] + 8 * local_blocks(groups);
    let mut world = World::with_groups(seed, blocks as u32, &[30, 30], 1, groups);
    world.slow = chance.random_bool(0.3);
    world.ahead = seed.is_multiple_of(2);
    world.planned = 0.1;
    let rate = [0.0, 0.05][chance.random_range(0..2)];
    for id in 1..=24 {
        // Later arrivals tend to have the better claim.
        let tenant = chance.random_range(0..=id / 12);
        let request = chance.random_range(0..=id / 8);
        let flow = Flow { tenant, priority: -chance.random_range(0..=id as i64 / 16), request, arrived_us: 0 };
        let prompt = World::prompt(if chance.random_bool(0.3) { 0 } else { id }, chance.random_range(1..100));
        let limit = prompt.len() + chance.random_range(10..40);
        world.scheduler.add(NewSequence { id, prompt: prompt.into(), limit, flow, ..NewSequence::default() });
        world.step(rate);
    }
    world.finish(24, rate);
    assert!(world.failed.is_empty(), "seed {seed}: {:?}", world.failed);
    world.scheduler.stats().counters.preemptions
}
