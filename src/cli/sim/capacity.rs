//! `distkv sim --capacity`: the highest load at which each system meets the latency limits.

use std::time::Duration;

use distkv_command::args::sessions::MAX_USERS;
use distkv_sim::capacity::{self, Capacity, Objectives};
use distkv_sim::report::Report;
use distkv_sim::world::Config;
use serde_json::json;

use super::{Args, check_invariants, label, print, systems};
use crate::cli::output::outln;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct LatencyLimits {
    /// Limit of --capacity on the p90 of a request's mean time per output token.
    #[arg(long, value_name = "MS", default_value_t = 20, requires = "capacity")]
    limit_tpot_ms: u32,
    /// Limit of --capacity on the p90 time to first token.
    #[arg(long, value_name = "MS", default_value_t = 10_000, requires = "capacity")]
    limit_ttft_ms: u32,
    /// Limit of --capacity on the p99 time to first token.
    #[arg(long, value_name = "MS", default_value_t = 30_000, requires = "capacity")]
    limit_ttft_p99_ms: u32,
}

/// Finds the capacity of the pooled cluster and of each baseline, starting at the load `first`. `probe` simulates one
/// load, which is a speed or a number of users.
pub(super) fn find(
    args: &Args,
    pooled: Config,
    first: f64,
    mut probe: impl FnMut(f64, Config) -> Report,
) -> anyhow::Result<()> {
    let cost = pooled.setup.cost.clone();
    let LatencyLimits { limit_tpot_ms, limit_ttft_ms, limit_ttft_p99_ms } = args.limits;
    let [inter_token, ttft, ttft_p99] =
        [limit_tpot_ms, limit_ttft_ms, limit_ttft_p99_ms].map(|ms| Duration::from_millis(ms.into()));
    let search = |configs: Vec<Config>| {
        capacity::best(&configs, &args.try_chunks, first, Objectives { ttft, ttft_p99, inter_token }, &mut probe)
    };
    let mut found: Vec<Capacity> = systems(args, pooled).into_iter().map(search).collect();
    let has_users = args.agents.sessions.is_some();
    for capacity in found.iter_mut().filter(|_| has_users) {
        capacity.speed = capacity.speed.floor().min(MAX_USERS.into());
        capacity.failed_at = capacity.failed_at.map(f64::floor);
    }
    let name = |load: f64| if has_users { format!("{load} users") } else { format!("speed {load:.3}") };
    let reports: Vec<_> = found.iter().map(|capacity| capacity.report.clone()).collect();
    if args.json {
        outln!("{:#}", json!({ "cost": cost, "runs": reports, "capacity": found }));
        return check_invariants(&reports);
    }
    reports.iter().for_each(print);
    for (index, Capacity { mode, router, chunk, speed, failed_at, .. }) in found.iter().enumerate() {
        let mode = label(mode, router.as_ref());
        let load = name(*speed);
        let load = chunk.map_or(load.clone(), |chunk| format!("{load} with --chunk {chunk}"));
        match failed_at {
            _ if *speed == 0.0 => outln!("capacity, {mode}: no load meets the objectives"),
            None => outln!("capacity, {mode}: {load} or more"),
            Some(_) if args.no_pooled || index == 0 => outln!("capacity, {mode}: {load}"),
            Some(_) => outln!("capacity, {mode}: {load}; pooled has {:.2} times that", found[0].speed / speed),
        }
    }
    check_invariants(&reports)
}
