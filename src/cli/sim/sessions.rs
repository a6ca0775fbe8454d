//! `distkv sim --sessions`: closed-loop users who replay recorded conversations of agents.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use distkv_command::args::sessions::{MAX_USERS, Recordings, SESSION_TIME};
use distkv_schedule::interface::StepTime;
use distkv_sim::config::block_tokens_for;
use distkv_sim::cost::CostModel;
use distkv_sim::report::Report;
use distkv_sim::world::Config;
use distkv_tools::bench::curves::{self, CurvePoint};
use distkv_tools::bench::report::Report as Plot;
use distkv_workload::sessions::ClosedLoop;
use serde_json::json;

use super::{Args, capacity, check_invariants, config, label, run_with_progress, systems};
use crate::cli::output::outln;

pub(super) fn run(args: &Args, cost: &CostModel, mut recordings: Recordings) -> anyhow::Result<()> {
    let is_other = args.small || args.longest || args.ceiling || args.world_log.is_some() || args.speed != 1.0;
    ensure!(!is_other, "--sessions takes none of --small, --longest, --ceiling, --speed and --world-log");
    let time = args.seconds.map_or(SESSION_TIME, |seconds| Duration::from_secs(seconds.into()));
    let load = |users: u32, seed| ClosedLoop { users: users as usize, time, seed };
    let most = load(args.agents.users.iter().copied().max().unwrap_or(1), args.seed);
    let jobs = recordings.jobs(most)?;
    let block_tokens = args.block_tokens.unwrap_or_else(|| block_tokens_for(cost, &jobs));
    let cost = cost.with_block_tokens(block_tokens);
    cost.check().map_err(|error| anyhow!("--block-tokens {block_tokens}: {error}"))?;
    let mut pooled = |load: ClosedLoop| {
        let config = config(args, &cost, load.seed, Some(&recordings.jobs(load)?))?;
        anyhow::Ok(Config { window: Some(load.window()), ..config })
    };
    if args.capacity {
        let first = pooled(most)?;
        let mut known = BTreeMap::new();
        let mut failure = Ok(());
        let probe = |users: f64, config: Config| {
            let users = whole(users);
            let name = label(&config.mode, config.router().as_ref());
            let key = (
                name.clone(),
                users,
                config.setup.schedule.chunk_rows,
                config.setup.schedule.step_time == StepTime::Unlimited,
            );
            let simulate = || match pooled(load(users, args.seed)) {
                Ok(Config { jobs, .. }) => {
                    run_with_progress(format!("{name}, {users} users"), Config { jobs, ..config }).report
                }
                Err(error) => {
                    failure = Err(error);
                    Report::default()
                }
            };
            known.entry(key).or_insert_with(simulate).clone()
        };
        let found = capacity::find(args, first, most.users as f64, probe);
        return failure.and(found);
    }
    let mut reports = Vec::new();
    let mut points = Vec::new();
    for seed in args.seed..args.seed.saturating_add(args.seeds) {
        for &users in &args.agents.users {
            for config in systems(args, pooled(load(users, seed))?).into_iter().flatten() {
                let name = label(&config.mode, config.router().as_ref());
                let gpus = config.gpus();
                let system = if args.seeds > 1 { format!("{name}, seed {seed}") } else { name };
                let report = run_with_progress(format!("{system}, {users} users"), config).report;
                points.push(CurvePoint {
                    system,
                    users: users as usize,
                    requests: report.measured,
                    user_tokens_s: CurvePoint::speed(report.between_ms.p90),
                    gpu_tokens_s: report.generated_s / gpus as f64,
                    ttft_p90_ms: report.first_token_ms.p90,
                    ttft_p99_ms: report.first_token_ms.p99,
                });
                reports.push(report);
            }
        }
    }
    match args.json {
        true => outln!("{:#}", json!({ "cost": cost, "runs": reports, "points": points })),
        false => outln!("{}", curves::table(&points).trim_end()),
    }
    for (point, report) in points.iter().zip(&reports).filter(|(_, report)| !args.json && report.too_long > 0) {
        outln!("{}, {} users: {} requests were too long, and do not count", point.system, point.users, report.too_long);
    }
    if let Some(path) = &args.plot {
        let mut plot = Plot::new(format!("sessions of agents on {}, simulated", cost.name));
        points.into_iter().for_each(|point| plot.point(point));
        plot.plot(path)?;
    }
    check_invariants(&reports)
}

/// The search for a capacity has fractions of users.
fn whole(users: f64) -> u32 {
    (users as u32).clamp(1, MAX_USERS)
}
