use std::time::Duration;

use distkv_model::{hf, synth};

use super::*;

/// Takes at least this long to catch up, and always drafts token 1.
struct SlowDrafter(Duration);

impl Drafter for SlowDrafter {
    fn catch_up(&mut self, sequences: &[(SeqId, &SequenceTokens)]) -> device::Result<Vec<bool>> {
        std::thread::sleep(self.0);
        Ok(vec![true; sequences.len()])
    }

    fn draft(&mut self, sequences: &[(SeqId, &SequenceTokens)], count: usize) -> device::Result<Vec<Vec<u32>>> {
        Ok(vec![vec![1; count]; sequences.len()])
    }
}

/// A sequence whose prompt is its first token.
fn sequence(tokens: &[u32]) -> SequenceTokens {
    SequenceTokens { prompt: vec![tokens[0]].into(), generated: tokens[1..].into() }
}

fn speculation(fixed_costs: Option<FixedCosts>, catch_up: Option<Duration>) -> Speculation {
    let drafter = catch_up.map(|time| Source::Model(Box::new(SlowDrafter(time))));
    Speculation::new(SpeculationConfig { tokens: 3, drafts: None, always: false, fixed_costs }, drafter, 8, 8)
}

/// The drafts in 1,000 steps of `step_ns` whose rows are too expensive for any to pay.
fn probes(step_ns: f64) -> usize {
    let mut speculation = speculation(None, Some(Duration::from_millis(2)));
    let outlook = Outlook { tokens: 1.0, ns: step_ns, row_ns: step_ns };
    (0..1000)
        .map(|_| speculation.draft(&[(1, &sequence(&[0]))], &[0.7], &outlook, Some(0.0), None).unwrap().len())
        .sum()
}

#[test]
fn a_draft_model_that_does_not_pay_is_tried_less_often_the_longer_that_takes() {
    assert_eq!(probes(1e15), 1000 / PROBE_INTERVAL as usize);
    assert!((1..=3).contains(&probes(1e6)));
}

/// Without steps of two rows, the engine could not learn that a second row is cheap.
#[test]
fn a_slow_devices_head_drafts_until_steps_have_been_timed_unless_it_is_wrong() {
    for (accepted, expected) in [(1, 32..33), (0, 1..8)] {
        let config = SpeculationConfig { tokens: 1, ..SpeculationConfig::default() };
        let mut speculation = Speculation::new(config, Some(Source::Head), 8, 8);
        let text = Vec::from_iter(0..100);
        let drafts = |length: &usize| {
            let is_drafted =
                !speculation.proposals(&[(1, &sequence(&text[..2 * length]))], 1, None).unwrap().is_empty();
            if is_drafted {
                speculation.observe_draft_time(Duration::from_secs(1));
                speculation.observe(1, 1, accepted);
            }
            is_drafted
        };
        let count = (1..=32).filter(drafts).count();
        assert!(expected.contains(&count), "{count}");
    }
}

const COSTS: FixedCosts = FixedCosts { row: 0.1, draft: 0.2, key: 0.0, row_attention: 0.0 };
const CHEAP_ROWS: PerfModel = PerfModel { fixed_ns: 1e9, row_ns: 1.0, key_ns: 0.0 };
const DEAR_ROWS: PerfModel = PerfModel { fixed_ns: 1.0, row_ns: 1e6, key_ns: 0.0 };

/// Tokens that repeat in part, and in which token 1 is common at first and then rare.
fn text() -> Vec<u32> {
    (0..600u32).map(|at| if at < 60 && at % 9 > 1 { 1 } else { (at * at / 7 + at / 23) % 5 + 2 }).collect()
}

/// Decodes `text` as one of `admitted` sequences, and returns each step's proposal. With `overlaps`, the token of a plain
/// step is still being sampled when the next proposal is made.
fn decode(
    speculation: &mut Speculation,
    (seq, text): (SeqId, &[u32]),
    admitted: usize,
    model: PerfModel,
    overlaps: bool,
) -> Vec<Vec<u32>> {
    let mut length = 10;
    let mut steps = Vec::<Vec<u32>>::new();
    while length < text.len() {
        let mut tokens = text[..length].to_vec();
        if overlaps && steps.last().is_none_or(Vec::is_empty) {
            tokens[length - 1] = CHOSEN;
        }
        let proposal = match speculation.proposals(&[(seq, &sequence(&tokens))], admitted, Some(model)).unwrap().pop() {
            Some((_, Proposal::Tokens(tokens))) => tokens,
            // This head is always wrong.
            Some((_, Proposal::Drafts(count))) => vec![u32::MAX; count],
            None => Vec::new(),
        };
        let accepted = proposal.iter().zip(&text[length..]).take_while(|(a, b)| a == b).count();
        if !proposal.is_empty() {
            speculation.observe(seq, proposal.len(), accepted);
        }
        length += accepted + 1;
        steps.push(proposal);
    }
    steps
}

#[test]
fn with_fixed_costs_the_proposals_of_a_lone_sequence_depend_only_on_its_tokens() {
    for catch_up in [None, Some(Duration::ZERO)] {
        let expected = decode(&mut speculation(Some(COSTS), catch_up), (1, &text()), 1, CHEAP_ROWS, false);
        assert!([0, 1, 3].iter().all(|length| expected.iter().any(|it| it.len() == *length)), "{expected:?}");

        let mut used = speculation(Some(COSTS), catch_up.map(|_| Duration::from_micros(200)));
        decode(&mut used, (1, &[1; 900]), 2, CHEAP_ROWS, false);
        for seq in [2, 3] {
            // The engine waits for every token if it has a draft model.
            assert_eq!(decode(&mut used, (seq, &text()), 1, DEAR_ROWS, catch_up.is_none()), expected, "{catch_up:?}");
        }
    }
}

#[test]
fn measured_times_decide_among_other_sequences_and_without_fixed_costs() {
    for (costs, admitted) in [(Some(COSTS), 2), (None, 1)] {
        let proposed =
            |model| decode(&mut speculation(costs, None), (1, &text()), admitted, model, false).concat().len();
        assert!(proposed(CHEAP_ROWS) > 100 && proposed(DEAR_ROWS) == 0, "{costs:?}");
    }
}

#[test]
fn a_long_context_makes_a_proposed_token_cheaper_unless_it_fills_a_tile_of_attention() {
    let share_of_a_step = |shape: &str, keys: f64| {
        let model = hf::parse(&synth::shape(shape).unwrap(), None).unwrap().model;
        let outlook = FixedCosts::new(&model, None).outlook(keys);
        outlook.row_ns / outlook.ns
    };
    assert!(share_of_a_step("llama-3-8b", 1e6) < 0.8 * share_of_a_step("llama-3-8b", 0.0));
    assert!(share_of_a_step("deepseek-v3", 1e6) > 1.1 * share_of_a_step("deepseek-v3", 0.0));
}

#[test]
fn fixed_costs_grow_with_routed_experts_and_with_the_draft_model() {
    let [dense, small, moe] = ["llama-3-8b", "llama-3.2-1b", "qwen3-30b-a3b"]
        .map(|name| hf::parse(&synth::shape(name).unwrap(), None).unwrap().model);
    let with_small = FixedCosts::new(&dense, Some(&small));
    let with_itself = FixedCosts::new(&dense, Some(&dense));
    assert!(with_small.draft < 0.3 && with_itself.draft > 1.0, "{with_small:?} {with_itself:?}");
    let moe = FixedCosts::new(&moe, None);
    assert!(with_small.row < 0.1 && (0.3..0.8).contains(&moe.row), "{with_small:?} {moe:?}");
}
