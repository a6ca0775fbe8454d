//! Prompt logprobs that take many steps, alongside speculation and across stages, preemptions and moves.

use distkv_workload::Job;

use super::{plain_setup, run, seeds};
use crate::config::Setup;
use crate::cost::CostModel;
use crate::features::ImageAttention;
use crate::report::Report;
use crate::world::{Config, World};

/// Scores every second prompt, with the few rows of logits that `--max-sequences` and `--speculative-tokens` then give.
fn score_with_few_rows(setup: &mut Setup, sequences: usize, proposed_tokens: u64) {
    setup.features.scores_prompts = true;
    setup.features.proposed_tokens = proposed_tokens;
    setup.features.images.take_if(|attention| *attention == ImageAttention::Bidirectional);
    setup.schedule.max_sequences = sequences;
    setup.schedule.max_logits = sequences.max(1 + proposed_tokens as usize);
}

/// The seed's small cluster. In a third of the seeds, its instances have two tensor ranks.
fn scoring(seed: u64) -> Config {
    let mut config = Config::small(seed);
    score_with_few_rows(&mut config.setup, 2 + seed as usize / 2 % 3, [2, 3, 7][seed as usize / 5 % 3]);
    if seed % 3 == 1 && !config.truncates {
        config.tensor = 2;
    }
    config
}

/// Instances with one stage and with several take turns.
fn scoring_clusters(usual: u64, long: u64) -> impl Iterator<Item = Config> {
    let with_stages = |wanted| (0..).map(scoring).filter(move |config| (config.setup.cost.stages > 1) == wanted);
    with_stages(false).zip(with_stages(true)).flat_map(<[_; 2]>::from).take(seeds(usual, long).count())
}

#[test]
fn prompt_logprobs_are_correct_with_few_logit_rows_under_faults() {
    let mut reports = Vec::new();
    for config in scoring_clusters(24, 96) {
        let requests = config.jobs.len();
        let report = World::new(config).run().report;
        assert_eq!(report.violation, None, "seed {}", report.seed);
        assert_eq!(report.finished + report.too_long, requests, "seed {}", report.seed);
        reports.push(report);
    }
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let seen = [
        ("scored", sum(|r| r.scored)),
        ("rescored", sum(|r| r.rescored)),
        ("preemptions", sum(|r| r.preemptions)),
        ("recoveries", sum(|r| r.recoveries)),
        ("discarded", sum(|r| r.discarded)),
        ("migrated blocks", sum(|r| r.moves)),
        ("moved", sum(|r| r.moved)),
        ("resumed", sum(|r| r.resumed)),
    ];
    println!("{seen:?}");
    assert!(seen.iter().all(|(_, count)| *count > 0), "{seen:?}");
}

#[test]
fn without_preemptions_each_position_is_scored_once() {
    for (stages, scores_on_device) in [(1, false), (1, true), (2, false), (3, true)] {
        let mut setup = Setup { cost: CostModel { stages, ..CostModel::small(256) }, ..plain_setup() };
        score_with_few_rows(&mut setup, 3, 3);
        setup.schedule.scores_on_device = scores_on_device;
        let jobs = Vec::from_iter((1..=40).map(|prompt| Job { prompt, output: 12, ..Job::default() }));
        let positions = jobs.iter().step_by(2).map(|job| u64::from(job.prompt) - 1).sum();
        let report = run(Config::new(1, 1, setup, jobs));
        assert_eq!([report.preemptions, report.scored, report.rescored], [0, positions, 0], "{stages} stages");
    }
}
