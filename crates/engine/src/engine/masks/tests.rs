//! The tests take the place of the pool's threads, and so decide when a mask is ready.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel, sync_channel};

use distkv_kv::name::Salt;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};
use distkv_kv::tiers::Tiers;
use distkv_model::synth::write_tokenizer;
use distkv_schedule::batch::Batch;
use distkv_schedule::interface::{SchedulerConfig, SharePrompts, StepTime};
use distkv_schedule::locate::{Locations, Locator, Query};
use distkv_schedule::sequence::NewSequence;
use distkv_text::structured_output::{GrammarCompiler, GrammarSource};
use distkv_text::tokenizer::Tokenizer;

use super::pool::Work;
use super::*;
use crate::engine::command::Command;

const CONSTRAINED: SeqId = 1;
const PLAIN: SeqId = 2;

struct NoCache;

impl Locator for NoCache {
    fn locate(&mut self, _: &Query<'_>) -> Locations {
        Locations::default()
    }
}

/// Two sequences. The grammar of one of them allows only "abc".
struct Rig {
    scheduler: Scheduler,
    pool: Masks,
    masks: SequenceMasks,
    /// For fast and for slow sequences.
    queues: [Receiver<Work>; 2],
    inbox: Receiver<Command>,
    abc: Vec<u32>,
}

impl Rig {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        write_tokenizer(dir.path(), 320).unwrap();
        let tokenizer = Tokenizer::open(dir.path()).unwrap().unwrap();
        let abc = ["a", "b", "c"].map(|letter| tokenizer.encode(letter, false).unwrap()[0]).into();
        let compiler = GrammarCompiler::new(tokenizer, 320, vec![257]);
        let constraint = compiler.compile(GrammarSource::Text("start: \"abc\""), Salt::NONE).unwrap();
        let (engine, inbox) = sync_channel(8);
        let (fast, fast_queue) = channel();
        let (slow, slow_queue) = channel();
        let mut pool = Masks::new(engine);
        pool.queues = [Some(fast), Some(slow)];
        let masks = SequenceMasks::begin(constraint, Vec::new(), &mut pool);

        let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 2, block_tokens: 16, dtype: KvDtype::F32 };
        let config = SchedulerConfig {
            max_rows: 64,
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
        let tiers = Tiers::single(Arc::new(KvPool::new(shape, 16).unwrap()));
        let mut scheduler = Scheduler::new(config, tiers, b"test", Box::new(NoCache));
        for id in [CONSTRAINED, PLAIN] {
            let prompt = vec![id as u32; 3].into();
            scheduler.add(NewSequence { id, prompt, limit: 30, ..NewSequence::default() });
        }
        Self { scheduler, pool, masks, queues: [fast_queue, slow_queue], inbox, abc }
    }

    /// Returns the number of jobs in each queue.
    fn compute_masks(&self) -> [usize; 2] {
        self.queues.each_ref().map(|queue| queue.try_iter().map(|work| work()).count())
    }

    /// Returns the sequences that had rows in the step, and those that get a token.
    fn step(&mut self, token: u32) -> [Vec<SeqId>; 2] {
        let Self { scheduler, pool, masks, .. } = self;
        let mut batch = Batch::default();
        before_step([(CONSTRAINED, &mut *masks)].into_iter(), false, scheduler);
        scheduler.poll_batch(Duration::ZERO, &mut batch);
        let scheduled = batch.items.iter().map(|item| item.seq).collect();
        let item = batch.items.iter().find(|item| item.seq == CONSTRAINED);
        before_sampling(Vec::from_iter(item.zip(Some(&mut *masks))), false, pool, scheduler);
        scheduler.complete(&mut batch);
        scheduler.commit(&batch.items);
        for item in &batch.items {
            scheduler.handle(Event::Token(item.seq, token));
            if item.seq == CONSTRAINED {
                assert!(masks.allowed(0).unwrap().allows(token));
                masks.accept(token, pool);
            }
        }
        [scheduled, batch.items.iter().map(|item| item.seq).collect()]
    }
}

#[test]
fn a_sequence_whose_mask_is_late_sits_out_the_steps_until_it_is_ready() {
    let mut rig = Rig::new();
    let both = vec![CONSTRAINED, PLAIN];
    let plain = vec![PLAIN];
    let abc = rig.abc.clone();
    assert_eq!(rig.compute_masks(), [1, 0]);
    assert_eq!(rig.step(abc[0]), [both.clone(), both.clone()]);
    assert!(rig.inbox.try_recv().is_err(), "a mask that nobody awaits does not wake the engine");

    assert_eq!(rig.step(0), [both.clone(), plain.clone()], "its rows are discarded");
    assert_eq!(rig.step(0), [plain.clone(), plain.clone()], "the engine does not wait again");
    rig.compute_masks();
    assert!(matches!(rig.inbox.try_recv(), Ok(Command::Wake)));
    assert_eq!(rig.step(abc[1]), [both.clone(), both]);

    assert_eq!(rig.step(0), [plain.clone(), plain], "nor for its next mask");
    assert_eq!(rig.compute_masks(), [0, 1]);
    assert_eq!(rig.scheduler.get(CONSTRAINED).unwrap().tokens.generated, abc[..2]);
}

#[test]
fn the_masks_for_a_proposal_end_where_the_grammar_rejects_it() {
    let mut rig = Rig::new();
    let abc = rig.abc.clone();
    for proposal in [&[][..], &[abc[0], abc[1], abc[0], abc[1]]] {
        rig.masks.look_ahead(proposal, &mut rig.pool);
        rig.compute_masks();
        assert!(rig.masks.receive(Instant::now()));
    }
    let allowed = [0, 1, 2, 3].map(|index| rig.masks.allowed(index).map(|mask| mask.allows(abc[index])));
    assert_eq!(allowed, [Some(true), Some(true), Some(true), None]);
    let jobs = abc.iter().map(|token| {
        rig.masks.accept(*token, &mut rig.pool);
        rig.compute_masks().iter().sum::<usize>()
    });
    assert_eq!(jobs.collect::<Vec<_>>(), [0, 0, 1]);
}

#[test]
fn a_sequence_is_slow_for_a_few_masks_after_a_slow_one() {
    let mut cost = RecentCost::default();
    let slow = [1, 30, 1, 1, 1, 1].map(|milliseconds| {
        cost.observe(Duration::from_millis(milliseconds));
        cost.is_slow(false)
    });
    assert_eq!(slow, [false, true, true, true, true, false]);
}
