//! `distkv sim --never-worse`: compares each seed's cluster with a simpler one.

use anyhow::{Context, ensure};
use distkv_sim::drawn::{DrawnLoad, NEVER_WORSE};
use distkv_sim::report::Report;
use distkv_sim::world::Config;
use serde_json::json;

use super::{Args, WORLD_LOG, check_invariants, compare, run_with_progress};
use crate::cli::output::outln;

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let mut reports = Vec::new();
    let mut slower = Vec::new();
    let mut log = args.world_log.as_ref();
    for seed in args.seed..args.seed.saturating_add(args.seeds) {
        for &load in DrawnLoad::of_seed(seed) {
            let first = reports.len();
            let mut device = String::new();
            for [pooled, simpler] in load.variants(seed) {
                device.clone_from(&pooled.setup.cost.name);
                let [pooled, simpler] = [Config { keep_log: log.is_some(), ..pooled }, simpler]
                    .map(|config| run_with_progress(format!("seed {seed} {}", config.mode), config));
                if let Some(path) = log.take() {
                    WORLD_LOG.write(path, &pooled.log).context("--world-log")?;
                }
                // Where lending has changed nothing, there is no noise to average out.
                let course = |it: &Report| (it.loans, it.steps, it.seconds, it.whole_ms.mean);
                let is_settled = reports.len() == first && course(&pooled.report) == course(&simpler.report);
                reports.extend([pooled.report, simpler.report]);
                if is_settled {
                    break;
                }
            }
            let runs = &reports[first..];
            let sum = |side: usize, of: fn(&Report) -> f64| runs[side..].iter().step_by(2).map(of).sum::<f64>();
            let figures: [fn(&Report) -> f64; 2] = [|report| report.tokens_s, |report| report.whole_ms.mean];
            let [ratio, latency] = figures.map(|figure| sum(0, figure) / sum(1, figure));
            let baseline = &runs[1].mode;
            let loans = sum(0, |it| it.loans as f64) / (runs.len() / 2) as f64;
            if !args.json {
                let ratios = format!("throughput {ratio:.3}  mean latency {latency:.3}");
                outln!("seed {seed:<5} {device:<9} {loans:>6.0} loans  {ratios}  against {baseline}");
            }
            slower.extend((ratio < NEVER_WORSE).then(|| format!("{seed} ({baseline})")));
        }
    }
    let mean = compare(&reports, 2);
    match args.json {
        true => outln!("{:#}", json!({ "runs": reports, "throughput_ratio": mean })),
        false => outln!("throughput ratio, pooled to baseline: {mean:.3} on average"),
    }
    check_invariants(&reports)?;
    let seeds = slower.join(", ");
    ensure!(slower.is_empty(), "these seeds reach less than {NEVER_WORSE} of their baseline's throughput: {seeds}");
    Ok(())
}
