//! Scheduler tests with overlapping steps: a step is launched before the previous one's tokens are known. The fake
//! device computes as late as it may, while debtors borrow and return memory. Each completion must equal that of its
//! prompt run alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::entry::BlockRef;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};
use distkv_kv::step::CHOSEN;
use distkv_kv::tiers::Tiers;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::batch::{Batch, BatchItem};
use super::interface::{Action, Event, Mode, SchedulerConfig, SharePrompts, StepTime};
use super::scheduler::Scheduler;
use super::sequence::{NewSequence, SeqId, Sequence};
use super::tests::OwnTiers;

const SIZE: usize = 16;
/// The contents of a block that a debtor wrote to.
const THEIRS: u64 = 1;

/// A token's KV.
fn value(token: u32, position: usize) -> u64 {
    (u64::from(token) << 20 | position as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 2
}

/// The token after a context whose KV has this sum; one in 41 tokens ends the completion.
fn answer(sum: u64) -> u32 {
    (sum.wrapping_mul(0xd6e8_feb8_6659_fd93) >> 40) as u32
}

fn is_end(token: u32) -> bool {
    token.is_multiple_of(41)
}

/// The expected completion of a prompt: up to `most` tokens, without the end token.
fn reference(prompt: &[u32], most: usize) -> Vec<u32> {
    let mut tokens = prompt.to_vec();
    while tokens.len() < prompt.len() + most {
        let sum = tokens.iter().enumerate().fold(0u64, |sum, (p, &t)| sum.wrapping_add(value(t, p)));
        match answer(sum) {
            end if is_end(end) => break,
            token => tokens.push(token),
        }
    }
    tokens.split_off(prompt.len())
}

struct Client {
    prompt: Vec<u32>,
    most: usize,
    answer: Vec<u32>,
}

struct World {
    scheduler: Scheduler,
    pool: Arc<KvPool>,
    rng: ChaCha8Rng,
    cells: Vec<[u64; SIZE]>,
    /// The tokens that the device sampled last.
    chosen: Vec<u32>,
    /// The step in flight.
    step: Option<Batch>,
    left: Vec<Sequence>,
    clients: BTreeMap<SeqId, Client>,
    /// Blocks lent to debtors.
    lent: Vec<BlockRef>,
    wasted: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let blocks = rng.random_range(8..40);
        let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 2, block_tokens: SIZE as u32, dtype: KvDtype::F32 };
        let pool = Arc::new(KvPool::new(shape, blocks).unwrap());
        let config = SchedulerConfig {
            max_rows: 40,
            chunk_rows: 32,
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
        };
        Self {
            scheduler: Scheduler::new(config, Tiers::single(pool.clone()), b"test", Box::new(OwnTiers)),
            cells: vec![[0; SIZE]; blocks as usize],
            pool,
            rng,
            chosen: Vec::new(),
            step: None,
            left: Vec::new(),
            clients: BTreeMap::new(),
            lent: Vec::new(),
            wasted: 0,
        }
    }

    /// A debtor borrows a block and overwrites it, or returns one.
    fn others(&mut self) {
        if self.rng.random_bool(0.5) {
            let block = self.pool.cache().allocate();
            if let Some(block) = block {
                self.cells[block.index as usize] = [THEIRS; SIZE];
                self.lent.push(block);
            }
        } else if !self.lent.is_empty() {
            let block = self.lent.swap_remove(self.rng.random_range(0..self.lent.len()));
            assert_eq!(self.cells[block.index as usize], [THEIRS; SIZE], "a step wrote into others' memory");
            self.pool.cache().release(block);
        }
    }

    /// The device computes the step in flight.
    fn compute(&mut self, batch: &Batch) -> Vec<u32> {
        let chosen = std::mem::take(&mut self.chosen);
        let token = |token: u32| if token & CHOSEN == 0 { token } else { chosen[(token & !CHOSEN) as usize] };
        for (slot, &of) in batch.slots.iter().zip(&batch.tokens) {
            self.cells[slot.block as usize][slot.offset as usize] = value(token(of), slot.position as usize);
        }
        let mut next = vec![0; batch.logit_rows.len()];
        for (item, seq) in batch.items.iter().zip(&batch.seqs).filter(|(item, _)| item.ends) {
            let runs = &batch.runs[seq.run as usize..(seq.run + seq.runs) as usize];
            let cells = runs.iter().flat_map(|run| &self.cells[run.block as usize][..run.tokens as usize]);
            next[item.logits.end as usize - 1] = answer(cells.fold(0u64, |sum, cell| sum.wrapping_add(*cell)));
        }
        self.chosen.clone_from(&next);
        next
    }

    /// Delivers the tokens of the step in flight.
    fn deliver(&mut self) {
        let Some(batch) = self.step.take() else { return };
        let tokens = self.compute(&batch);
        self.left.drain(..).for_each(|mut sequence| self.scheduler.release(&mut sequence));
        self.scheduler.commit(&batch.items);
        for BatchItem { seq, logits, .. } in batch.items.iter().filter(|item| item.ends) {
            let Some(client) = self.clients.get_mut(seq) else { continue };
            if self.scheduler.get(*seq).is_none() {
                continue;
            }
            let token = tokens[logits.end as usize - 1];
            if !is_end(token) {
                client.answer.push(token);
            }
            if !is_end(token) && client.answer.len() < client.most {
                self.scheduler.handle(Event::Token(*seq, token));
                continue;
            }
            self.wasted += usize::from(client.answer.len() < client.most);
            self.left.extend(self.scheduler.detach(*seq));
            let Client { prompt, most, answer } = self.clients.remove(seq).unwrap();
            assert_eq!(answer, reference(&prompt, most), "sequence {seq}");
        }
    }

    fn turn(&mut self) {
        let mut batch = Batch::default();
        let mut moves = Vec::new();
        if self.step.is_none() {
            self.left.drain(..).for_each(|mut sequence| self.scheduler.release(&mut sequence));
        }
        self.scheduler.poll_spills(&mut moves);
        self.scheduler.poll_batch(Duration::ZERO, &mut batch);
        if batch.is_empty() && self.step.is_some() {
            self.deliver();
            self.left.drain(..).for_each(|mut sequence| self.scheduler.release(&mut sequence));
            self.scheduler.poll_batch(Duration::ZERO, &mut batch);
        }
        assert!(moves.is_empty() && self.scheduler.is_local(), "nobody lends");
        assert!(self.scheduler.poll_actions().all(|action| matches!(action, Action::Claim(_))));
        self.others();
        self.deliver();
        self.others();
        if batch.is_empty() {
            return;
        }
        let given = Batch { items: batch.items.clone(), ..copy(&batch) };
        self.scheduler.complete(&mut batch);
        for item in batch.items.iter().filter(|item| item.ends) {
            let client = &self.clients[&item.seq];
            if client.answer.len() + 1 < client.most {
                self.scheduler.handle(Event::Sampling(item.seq, item.logits.end - 1));
            }
        }
        self.step = Some(given);
        self.pool.table().check_invariants().unwrap();
    }
}

fn copy(batch: &Batch) -> Batch {
    Batch {
        tokens: batch.tokens.clone(),
        slots: batch.slots.clone(),
        seqs: batch.seqs.clone(),
        runs: batch.runs.clone(),
        logit_rows: batch.logit_rows.clone(),
        ..Batch::default()
    }
}

/// Returns the number of discarded rows and of preemptions.
fn one_seed(seed: u64) -> (usize, u64) {
    let mut world = World::new(seed);
    let most_tokens = (world.pool.blocks() as usize - 4) * SIZE / 2;
    let shared: Vec<u32> = (0..most_tokens as u32).map(|i| i * 7 + seed as u32 % 1000).collect();
    for id in 1..=30 {
        let common = world.rng.random_range(0..most_tokens / 2);
        let own = world.rng.random_range(1..=most_tokens / 2);
        let own = (0..own as u32).map(|i| i * 31 + id * 1000);
        let prompt: Vec<u32> = shared[..common].iter().copied().chain(own).collect();
        let most = world.rng.random_range(1..60usize).min(most_tokens * 2 - prompt.len() - 1);
        let new = NewSequence {
            id: id.into(),
            prompt: prompt.clone().into(),
            limit: prompt.len() + most,
            ..NewSequence::default()
        };
        world.scheduler.add(new);
        world.clients.insert(u64::from(id), Client { prompt, most, answer: Vec::new() });
        for _ in 0..world.rng.random_range(0..20) {
            world.turn();
        }
        if world.rng.random_bool(0.1) {
            // A client disconnects at an arbitrary point.
            if let Some(seq) = world.clients.keys().next().copied() {
                world.clients.remove(&seq);
                world.left.extend(world.scheduler.detach(seq));
            }
        }
    }
    // Debtors return everything, or the remaining sequences may never fit.
    for _ in 0..20_000 {
        if world.clients.is_empty() {
            break;
        }
        world.turn();
    }
    assert!(world.clients.is_empty(), "seed {seed}: {} sequences do not end", world.clients.len());
    world.deliver();
    world.left.drain(..).for_each(|mut sequence| world.scheduler.release(&mut sequence));
    for block in world.lent.drain(..) {
        assert_eq!(world.cells[block.index as usize], [THEIRS; SIZE], "a step wrote into others' memory");
        world.pool.cache().release(block);
    }
    world.pool.cache().clear();
    assert_eq!(world.pool.table().counts().free, world.pool.blocks(), "seed {seed}: blocks were lost");
    (world.wasted, world.scheduler.stats().counters.preemptions)
}

#[test]
fn overlapping_steps_give_the_same_completions() {
    let (wasted, preemptions) = (0..300).map(one_seed).fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    assert!(wasted > 100 && preemptions > 10, "{wasted} wasted, {preemptions} preempted: too few to tell");
}

/// A draft is asked for while no token is being sampled, but its sequence may not be scheduled until one is.
#[test]
fn a_head_does_not_draft_while_another_sequence_awaits_its_token() {
    for (event, draft_steps) in [(Event::Token(1, 7), 2), (Event::Sampling(1, 1), 0)] {
        let mut scheduler =
            World::new(0).scheduler.with_mode(Mode { head: Some(distkv_kv::step::HeadKind::OwnKv), ..Mode::default() });
        (0..2).for_each(|id| {
            scheduler.add(NewSequence { id, prompt: vec![3; 5].into(), limit: 30, ..NewSequence::default() })
        });
        let mut batch = Batch::default();
        scheduler.poll_batch(Duration::ZERO, &mut batch);
        scheduler.complete(&mut batch);
        scheduler.commit(&batch.items);
        [Event::Token(0, 7), Event::Draft(0, 2), event].into_iter().for_each(|event| scheduler.handle(event));
        scheduler.poll_batch(Duration::ZERO, &mut batch);
        assert_eq!((batch.items.len(), batch.draft_steps().len()), (2, draft_steps));
    }
}
