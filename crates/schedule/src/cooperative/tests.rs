//! Tests of plans, messages, a helper's checks and a runner's waits. The simulator's tests run whole rings.

use std::sync::Arc;
use std::time::Duration;

use distkv_kv::name::{BlockHash, Chain, ImageSpan, Salt};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use distkv_kv::tiers::Tiers;
use proptest::prelude::*;

use super::helper::Helper;
use super::plan::{RingPlan, Sizing};
use super::wire::{Body, Invitation, Message, Score};
use super::{RingAction, RingId};
use crate::batch::Batch;
use crate::images::Images;
use crate::interface::{Action, Event, SchedulerConfig, SharePrompts};
use crate::locate::{Locations, Locator, Query, Team, TeamQuery};
use crate::memory::Memory;
use crate::scheduler::Scheduler;
use crate::sequence::NewSequence;

const RING: RingId = RingId { runner: InstanceId(7), serial: 1 };
/// An 8B model on an H200.
const SIZING: Sizing =
    Sizing { row_ns: 29e3, pair_ns: 0.95, turn_time: Duration::from_millis(250), max_rows: 4096, block_tokens: 16 };

proptest! {
    #[test]
    fn a_turn_of_the_runner_ends_at_the_stop(members in 2..=16usize, before in 0..5000usize, after in 0..5000usize) {
        let stop = 7 + before;
        let plan = RingPlan::with_stop(members, 7..stop + after, stop, &SIZING);
        let mut ends = std::iter::successors(Some(plan.start as usize), |at| Some(plan.chunk(members - 1, *at)?.end));
        prop_assert!(ends.any(|end| end == stop) && stop + after - plan.end() < members);
    }

    #[test]
    fn the_members_chunks_tile_the_prompt(members in 2..=16usize, start in 1..5000usize, len in 0..50_000usize) {
        let plan = RingPlan::new(members, start..start + len, &SIZING);
        let (mut at, mut position) = (start, 0);
        let mut reached = vec![0; members];
        while let Some(chunk) = plan.chunk(position, at) {
            prop_assert!(chunk.start == at && (1..=256).contains(&chunk.len()));
            (at, reached[position]) = (chunk.end, chunk.end);
            position = (position + 1) % members;
        }
        prop_assert!(position == 0 && at == plan.end() && start + len - at < members);
        prop_assert!(plan.rounds.is_empty() || (0..members).all(|position| plan.share(position).end <= reached[position]));
    }
}

#[test]
fn chunks_shrink_so_that_turns_take_equally_long() {
    let plan = RingPlan::new(8, 1..50_000, &SIZING);
    let turn_ms =
        |keys: usize| plan.chunk(0, keys / 16).unwrap().len() as f64 * 16.0 * (29e3 + 0.95 * keys as f64) / 1e6;
    assert_eq!(plan.rounds[0], 256);
    assert!([100_000, 400_000, 790_000].map(turn_ms).iter().all(|ms| (220.0..=260.0).contains(ms)));
}

fn invitation() -> Invitation {
    Invitation {
        candidate: 3,
        fingerprint: b"model".to_vec(),
        salt: Salt([9; 16]),
        variant: Default::default(),
        tokens: 160,
        computed: 0,
        images: Vec::new(),
        prompt_logprobs: None,
    }
}

fn start(start: u32, rounds: &[u32], position: u32) -> Body {
    Body::Start { plan: RingPlan { members: 2, start, rounds: rounds.to_vec() }, position, predecessor: RING.runner }
}

#[test]
fn messages_round_trip_and_invalid_plans_do_not_decode() {
    let round_trip = |body: Body| {
        let message = Message { ring: RING, body };
        let decode = |bytes: &[u8]| distkv_codec::decode::<Message>(bytes).and_then(|it| it.check().map(|()| it));
        let bytes = distkv_codec::to_vec(&message);
        assert!((0..bytes.len()).all(|len| decode(&bytes[..len]).is_err()));
        decode(&bytes).map(|decoded| assert_eq!(decoded, message)).is_ok()
    };
    let reply = Body::Reply { candidate: 1, max_rows: 64 };
    let valid =
        [Body::Tokens(vec![1, 2]), Body::Invite(invitation()), reply, start(1, &[4], 0), Body::End { completed: true }];
    assert_eq!(valid.map(round_trip), [true; 5]);
    assert_eq!([start(1, &[4], 1), start(1, &[4, 0], 0)].map(round_trip), [false; 2]);
    let invite = |spans: &[(usize, usize, u32)]| {
        let span = |&(start, end, shift)| ImageSpan { tokens: start..end, content: [1; 32], shift };
        round_trip(Body::Invite(Invitation { computed: 40, images: spans.iter().map(span).collect(), ..invitation() }))
    };
    let scores = |alternatives| Body::Scores { first: 4, scores: vec![Score { logprob: 1, rank: 1, alternatives }] };
    assert_eq!([1024, 1025].map(|count| round_trip(scores(vec![(1, 2); count]))), [true, false]);
    let asks_for = |count| round_trip(Body::Invite(Invitation { prompt_logprobs: Some(count), ..invitation() }));
    assert_eq!([1024, 1025].map(asks_for), [true, false]);
    assert!(invite(&[(2, 9, 3), (9, 40, 20)]));
    assert!(
        !invite(&[(9, 41, 0)]) && !invite(&[(2, 9, 9)]) && !invite(&[(2, 9, 0), (8, 12, 0)]) && !invite(&[(5, 5, 0)])
    );
}

/// An idle helper with chunks of up to 64 tokens.
struct Rig {
    helper: Helper,
    memory: Memory,
}

impl Rig {
    /// Also returns whether the helper has accepted the invitation to a prompt of 10 blocks.
    fn invited(invitation: Invitation, blocks: u32, is_idle: bool) -> (Self, bool) {
        let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 2, block_tokens: 16, dtype: KvDtype::F32 };
        let memory = Memory::new(Arc::new(KvPool::new(shape, blocks).unwrap()), SchedulerConfig::GPU.sized(64, 8));
        let mut rig = Self { helper: Helper::new(b"model"), memory };
        let accepted = rig.invite(invitation, is_idle);
        (rig, accepted)
    }

    fn invite(&mut self, invitation: Invitation, is_idle: bool) -> bool {
        for body in [Body::Tokens(vec![5; 100]), Body::Tokens(vec![6; 60]), Body::Invite(invitation)] {
            self.tell(body);
        }
        self.helper.advance(Duration::ZERO, is_idle, &mut self.memory);
        let Some(Action::Ring(RingAction::Send { message, .. })) = self.memory.actions.pop() else {
            panic!("no reply")
        };
        message.body == Body::Reply { candidate: 3, max_rows: 64 }
    }

    fn tell(&mut self, body: Body) {
        self.helper.on_message(Message { ring: RING, body }, &mut self.memory);
    }

    fn chunk_at(&mut self, seconds: u64, is_idle: bool) -> Option<std::ops::Range<usize>> {
        self.helper.advance(Duration::from_secs(seconds), is_idle, &mut self.memory)?.progress.turn.clone()
    }

    fn has_left(&self) -> bool {
        let is_closed = self.memory.actions.last() == Some(&Action::Ring(RingAction::Close));
        is_closed && self.helper.sequence().is_none() && self.memory.pool.table().counts().used == 0
    }
}

#[test]
fn a_helper_declines_what_it_cannot_compute() {
    assert!(Rig::invited(invitation(), 10, true).1);
    assert!(!Rig::invited(invitation(), 9, true).1);
    assert!(!Rig::invited(invitation(), 10, false).1);
    assert!(!Rig::invited(Invitation { tokens: 176, ..invitation() }, 20, true).1);
    assert!(!Rig::invited(Invitation { fingerprint: b"other".to_vec(), ..invitation() }, 10, true).1);
}

#[test]
fn a_helper_declines_until_write_back_has_saved_what_it_would_evict() {
    let (mut rig, _) = Rig::invited(invitation(), 10, false);
    let pool = rig.memory.pool.clone();
    let mut chain = Chain::new(BlockHash::root(b"model", Salt::NONE), 16);
    chain.extend(&[1; 160]);
    for &name in chain.names() {
        let mut cache = pool.cache();
        let block = cache.allocate().unwrap();
        assert!(cache.insert(name, block));
        cache.release(block);
    }
    pool.cache().set_writes_back(true);
    let late = || Invitation { computed: 96, ..invitation() };
    assert_eq!((rig.invite(late(), true), rig.helper.demand()), (false, 10));
    assert_eq!((rig.chunk_at(19, true), rig.helper.demand()), (None, 10));
    assert_eq!((rig.chunk_at(20, true), rig.helper.demand()), (None, 0));

    let saved: Vec<_> = pool.cache().dirty().take(6).collect();
    saved.into_iter().for_each(|(_, block)| pool.cache().mark_clean(block));
    assert!(rig.invite(late(), true));
    rig.tell(start(6, &[1], 0));
    assert_eq!((rig.chunk_at(0, true), rig.helper.demand()), (Some(96..112), 3));
    assert_eq!((rig.chunk_at(0, false), rig.helper.demand()), (None, 0));
}

#[test]
fn a_helper_leaves_if_the_plan_exceeds_its_prompt_or_its_steps() {
    for plan in [start(3, &[4], 0), start(0, &[5], 0), start(u32::MAX, &[1], 0)] {
        let (mut rig, _) = Rig::invited(invitation(), 10, true);
        rig.tell(plan);
        assert!(rig.chunk_at(0, true).is_none() && rig.has_left());
    }
}

#[test]
fn a_helper_leaves_for_a_request_of_its_own_and_when_the_runner_is_silent() {
    let (mut rig, _) = Rig::invited(invitation(), 10, true);
    rig.tell(start(2, &[4], 0));
    assert_eq!(rig.chunk_at(0, true), Some(32..96));
    assert!(rig.chunk_at(0, false).is_none() && rig.has_left());

    let (mut rig, _) = Rig::invited(invitation(), 10, true);
    assert!(rig.chunk_at(9, true).is_none() && !rig.has_left());
    assert!(rig.chunk_at(10, true).is_none() && rig.has_left());
}

/// Offers one helper, unless it is to be avoided.
struct OneHelper;

impl Locator for OneHelper {
    fn locate(&mut self, _: &Query<'_>) -> Locations {
        Locations { pin: Vec::new(), load: Vec::new() }
    }

    fn team(&self, query: &TeamQuery<'_>) -> Option<Team> {
        let runner = RING.runner;
        let helpers = vec![InstanceId(8)];
        let team = Team { runner, helpers, row_ns: 1.0, pair_ns: 0.0, shares_decode: false };
        (query.avoid.is_empty() && !query.is_running).then_some(team)
    }
}

#[test]
fn a_runner_waits_for_each_rounds_logprobs_and_computes_those_that_do_not_arrive() {
    let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 2, block_tokens: 16, dtype: KvDtype::F32 };
    let config = SchedulerConfig { share_prompts: SharePrompts::From(100), ..SchedulerConfig::GPU.sized(64, 32) };
    let tiers = Tiers::single(Arc::new(KvPool::new(shape, 64).unwrap()));
    let mut scheduler = Scheduler::new(config, tiers, b"model", Box::new(OneHelper));
    let prompt = (0..400).collect();
    scheduler.add(NewSequence { id: 1, prompt, limit: 401, prompt_logprobs: Some(0), ..NewSequence::default() });
    // Returns the positions that the step scores.
    let mut step = |seconds, body: Option<Body>| {
        if let Some(body) = body {
            scheduler.handle(Event::Ring(Message { ring: RING, body }));
        }
        let mut batch = Batch::default();
        scheduler.poll_batch(Duration::from_secs(seconds), &mut batch);
        scheduler.complete(&mut batch);
        scheduler.commit(&batch.items);
        batch.items.first().map(|item| item.end() - item.logits.len()..item.end())
    };
    let scores = |first, rows| Body::Scores {
        first,
        scores: vec![Score { logprob: 0, rank: 1, alternatives: Vec::new() }; rows],
    };
    assert_eq!(step(0, None), None);
    assert_eq!(step(0, Some(Body::Reply { candidate: 0, max_rows: 64 })), Some(0..16));
    assert_eq!([step(0, None), step(0, None)], [Some(48..80), None]);
    assert_eq!(step(0, Some(scores(16, 400))), None, "these exceed the prompt");
    assert_eq!([step(0, Some(scores(16, 32))), step(0, None)], [Some(112..144), None]);
    assert_eq!([step(1, None), step(1, None)], [Some(80..144), Some(144..208)]);
}

/// Offers its helper once. Afterwards the ledger shows it busy, so it is offered only as a member of the last ring.
struct BusyAfterwards(std::sync::atomic::AtomicBool);

impl Locator for BusyAfterwards {
    fn locate(&mut self, query: &Query<'_>) -> Locations {
        OneHelper.locate(query)
    }

    fn team(&self, query: &TeamQuery<'_>) -> Option<Team> {
        let is_busy = self.0.swap(true, std::sync::atomic::Ordering::Relaxed);
        OneHelper.team(query).filter(|team| !is_busy || query.members == team.helpers)
    }
}

#[test]
fn after_an_image_the_runner_invites_the_same_helper_at_once_and_waits_for_it() {
    let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 2, block_tokens: 16, dtype: KvDtype::F32 };
    let config = SchedulerConfig { share_prompts: SharePrompts::From(100), ..SchedulerConfig::GPU.sized(64, 32) };
    let tiers = Tiers::single(Arc::new(KvPool::new(shape, 64).unwrap()));
    let mut scheduler = Scheduler::new(config, tiers, b"model", Box::new(BusyAfterwards(false.into())));
    let images = Images::new(vec![ImageSpan { tokens: 200..210, content: [1; 32], shift: 0 }], false);
    scheduler.add(NewSequence { id: 1, prompt: (0..900).collect(), limit: 901, images, ..NewSequence::default() });
    // Returns where the runner has to wait for a reply. The clock stands still.
    let mut run_after = |serial: Option<u64>| {
        let reply =
            |serial| Message { ring: RingId { serial, ..RING }, body: Body::Reply { candidate: 0, max_rows: 64 } };
        if let Some(serial) = serial {
            scheduler.handle(Event::Ring(reply(serial)));
        }
        let mut end = 0;
        for _ in 0..20 {
            let mut batch = Batch::default();
            scheduler.poll_batch(Duration::ZERO, &mut batch);
            scheduler.handle(Event::Image(1, Some(0)));
            scheduler.complete(&mut batch);
            scheduler.commit(&batch.items);
            end = batch.items.first().map_or(end, |item| item.end());
        }
        end
    };
    assert_eq!(run_after(None), 0);
    let after_image = run_after(Some(1));
    assert!((210..300).contains(&after_image), "{after_image}");
    assert_eq!(run_after(Some(2)), 900);
}
