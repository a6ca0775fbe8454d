use std::time::Duration;

use distkv_workload::{Job, Synthetic};

use super::*;

const SPAN: Duration = Duration::from_secs(100);
const OBJECTIVES: Objectives = Objectives { inter_token: Duration::from_millis(50), ..Objectives::INTERACTIVE };

fn jobs(rate: f64, seed: u64) -> Vec<Job> {
    let requests = (150.0 * rate) as usize + 2;
    let prompt = (2000, 6000);
    let all = Synthetic { requests, rate, prompt, output: (50, 150), long_share: 0.0, long: prompt }.jobs(seed);
    all.into_iter().filter(|job| job.at < SPAN).collect()
}

fn model(preset: &str, jobs: Vec<Job>) -> ModelProfile {
    let one = CostModel::preset(preset).unwrap();
    let variants = [1, 2, 4].map(|tensor| Variant { cost: one.tensor_parallel(tensor), token_ranks: 1 }).into();
    let overheads = Overheads { context: 512 << 20, working: 1 << 30, lanes_alone: 0, lanes_in_group: 234 << 20 };
    ModelProfile { variants, overheads, load: Load::new(jobs, SPAN) }
}

fn run(trials: &[Trial<'_>]) -> Result<Vec<Option<f64>>, Violation> {
    trials.iter().map(Trial::run).collect()
}

/// Every layout of the `models` that are left, with at most `gpus` GPUs.
fn all_layouts(models: &[usize], gpus: usize) -> Vec<Layout> {
    let Some((&model, rest)) = models.split_first() else { return vec![Vec::new()] };
    let sizes = (0..3).flat_map(|variant| (1..=gpus >> variant).map(move |instances| (variant, instances)));
    let alone = sizes.map(|(variant, instances)| (Cell::Replicas { model, variant, instances }, instances << variant));
    let subset = |bits: usize| rest.iter().enumerate().filter(move |(at, _)| bits >> at & 1 == 1).map(|(_, it)| *it);
    let groups = (1..1 << rest.len()).map(|bits| (Cell::Group([model].into_iter().chain(subset(bits)).collect()), 1));
    let with = |(cell, used): (Cell, usize)| {
        let left = Vec::from_iter(rest.iter().copied().filter(|other| !cell.models().contains(other)));
        all_layouts(&left, gpus - used).into_iter().map(move |others| [vec![cell.clone()], others].concat())
    };
    alone.chain(groups).filter(|(_, used)| *used <= gpus).flat_map(with).collect()
}

#[test]
fn the_search_finds_the_best_of_all_layouts() {
    let loads = [("h100-32b", 1.0), ("h100-8b", 2.0), ("h100-8b", 0.6), ("h100-8b", 0.3), ("h100-8b", 0.2)];
    let models = Vec::from_iter(loads.into_iter().zip(1..).map(|((name, rate), seed)| model(name, jobs(rate, seed))));
    let mut planner = Planner::new(&models, OBJECTIVES);
    for gpus in 2..=7 {
        let [found, all] = [planner.search(gpus), all_layouts(&[0, 1, 2, 3, 4], gpus)];
        for layout in &found {
            let mut placed = Vec::from_iter(layout.iter().flat_map(Cell::models).copied());
            placed.sort_unstable();
            assert!(placed == [0, 1, 2, 3, 4] && layout.iter().map(|cell| planner.gpus(cell)).sum::<usize>() <= gpus);
        }
        let [found, best] =
            [found, all].map(|it| it.iter().map(|layout| planner.capacity_of(layout)).fold(0.0, f64::max));
        assert!(found >= 0.98 * best, "{gpus} GPUs: {found} of {best}");
    }
}

#[test]
fn a_group_that_the_simulator_finds_weak_is_relieved() {
    let models = Vec::from_iter((1..=4).map(|seed| model("h100-8b", jobs(0.3, seed))));
    let mut planner = Planner::new(&models, OBJECTIVES);
    let layout = vec![Cell::Group(vec![0, 1]), Cell::Group(vec![2, 3])];
    planner.corrections.extend(layout.iter().cloned().zip([Some(0.5), Some(1.0)]));
    let rebalanced = planner.rebalanced(&layout);
    assert!(planner.capacity_of(&rebalanced) > 1.2 * planner.capacity_of(&layout), "{rebalanced:?}");
    assert_eq!(rebalanced.iter().flat_map(Cell::models).count(), 4);
}

#[test]
fn a_load_that_varies_needs_more_gpus() {
    let steady = jobs(9.0, 1);
    let varying =
        steady.iter().map(|job| Job { at: SPAN.mul_f64(job.at.div_duration_f64(SPAN).powi(2)), ..job.clone() });
    let [varying, steady] = [varying.collect(), steady].map(|jobs| [model("h100-32b", jobs)]);
    assert!(load::headroom(steady.iter().map(|it| &it.load)) < 1.15);
    assert_eq!(load::headroom(varying.iter().map(|it| &it.load)), 1.5);
    let fewest = |models| [1, 32].map(|guess| Planner::new(models, OBJECTIVES).fewest_gpus(guess).unwrap());
    let [few, same] = fewest(&steady);
    let [more, _] = fewest(&varying);
    assert!(few == same && few < more, "{few} {same} {more}");
}

#[test]
fn a_short_run_of_small_requests_hides_no_overload() {
    let lengths = (100, 300);
    let jobs =
        Synthetic { requests: 5000, rate: 60.0, prompt: lengths, output: (2, 4), long_share: 0.0, long: lengths };
    let models = [model("h100-8b", jobs.jobs(1))];
    let mut planner = Planner::new(&models, OBJECTIVES);
    let plan = planner.best(1, run).unwrap().remove(0);
    let share = planner.capacity_of(&plan) / estimate::ceiling(&models, &plan[0]);
    assert!((0.6..=1.0).contains(&share), "{share}");
}

#[test]
fn a_trial_without_a_result_leaves_its_cell_marked_as_estimated() {
    let models = [model("h100-8b", jobs(1.0, 1))];
    let mut planner = Planner::new(&models, OBJECTIVES);
    let cell = planner.best(1, |trials| Ok(vec![None; trials.len()])).unwrap().remove(0).remove(0);
    let prediction = planner.predict(&cell);
    assert!(!prediction.is_simulated && prediction.capacity == planner.estimate(&cell));
}

#[test]
fn objectives_that_no_step_can_meet_give_no_layout() {
    let models = [model("h100-8b", jobs(1.0, 1))];
    let mut planner = Planner::new(&models, Objectives { inter_token: Duration::from_micros(100), ..OBJECTIVES });
    assert_eq!((planner.best(8, run).unwrap(), planner.fewest_gpus(8)), (Vec::new(), None));
}

#[test]
fn a_group_gives_its_memory_to_the_model_that_needs_it() {
    let lengths = (20_000, 40_000);
    let long =
        Synthetic { requests: 20, rate: 0.3, prompt: lengths, output: (500, 900), long_share: 0.0, long: lengths };
    let loads = [jobs(0.1, 1), long.jobs(2).into_iter().filter(|job| job.at < SPAN).collect(), jobs(0.1, 3)];
    let models = loads.map(|jobs| model("h100-8b", jobs));
    let cell = Cell::Group(vec![0, 1, 2]);
    let sized = Planner::new(&models, OBJECTIVES).sized(&cell).unwrap();
    let equal = SizedCell { pools: vec![sized.pools.iter().sum::<u64>() / 3; 3], ..sized.clone() };
    assert!(matches!(sized.given_pools()[..], [Some(_), None, Some(_)]));
    let [own, of_equal] = [sized, equal].map(|sized| estimate::capacity(&sized, None, OBJECTIVES));
    assert!(own > 1.2 * of_equal, "{own} {of_equal}");
}

#[test]
fn only_loans_let_models_with_rare_long_contexts_share_a_gpu() {
    let load = |seed| {
        let mut jobs = jobs(0.5, seed);
        jobs[10 * seed as usize].prompt = 100_000;
        model("h100-8b", jobs)
    };
    let models = [1, 2, 3].map(load);
    let layout = [Cell::Group(vec![0, 1, 2])];
    let planner = Planner::new(&models, OBJECTIVES);
    let fits = |sharing| planner.restricted_to(sharing).sized(&layout[0]).is_some();
    assert_eq!([Sharing::WholeGpus, Sharing::FixedParts, Sharing::Pooled].map(fits), [false, false, true]);
    let config = planner.sized(&layout[0]).unwrap().cluster(|model| &models[model].load, &(0.0..100.0), 0.2);
    let [apart, pooled] = [config.clone().without_loans(), config].map(|config| config.run_within(None));
    assert_eq!([apart, pooled].map(|it| (it.too_long, it.unfinished, it.violation)), [(3, 0, None), (0, 0, None)]);
}

/// For `scripts/test --long`.
mod long {
    use super::*;

    #[test]
    fn the_plan_is_near_the_best_layout_by_the_simulator() {
        let models = [model("h100-32b", jobs(1.0, 1)), model("h100-8b", jobs(1.0, 2)), model("h100-8b", jobs(0.3, 3))];
        let mut planner = Planner::new(&models, OBJECTIVES);
        let plan = planner.best(3, run).unwrap().remove(0);
        let predicted = planner.capacity_of(&plan);
        let mut replay = Replay::new(models.iter().map(|model| &model.load).collect(), true);
        let all = planner.rank(all_layouts(&[0, 1, 2], 3));
        let mut best_of = |layouts| replay.best(&mut planner, layouts, (0, 3)).unwrap().unwrap().capacity;
        let own = best_of(vec![plan.clone()]);
        let best = best_of(all);
        assert!(
            own >= 0.95 * best && (0.85..1.15).contains(&(predicted / own)),
            "{plan:?}: {own}, {predicted}, {best}"
        );
    }
}
