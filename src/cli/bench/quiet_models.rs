//! `distkv bench quiet-models`: what a busy model gains from the GPUs of quiet ones, in virtual time.

use std::time::Duration;

use anyhow::{anyhow, ensure};
use distkv_sim::quiet_models::{GPUS, Host, Policy};
use distkv_sim::report::{self, Violation};
use distkv_tools::bench::report::{Output, Report};

/// Arguments of `distkv bench quiet-models`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  distkv bench quiet-models --quiet 6 --seeds 1,2,3\n  \
                        distkv bench quiet-models --rare-contexts")]
pub struct Args {
    /// Numbers of quiet models on the host's eight GPUs, comma-separated.
    #[arg(long, value_delimiter = ',', default_value = "2,4,6")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..GPUS as i64))]
    quiet: Vec<u8>,
    /// Shortest answer of the busy model, in tokens.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=16_000))]
    min_answer: u32,
    /// Longest answer of the busy model, in tokens.
    #[arg(long, default_value_t = 3000, value_parser = clap::value_parser!(u32).range(1..=16_000))]
    max_answer: u32,
    /// Times that loading a quiet model takes if it is swapped, in seconds, comma-separated.
    #[arg(long, value_delimiter = ',', default_value = "13,4", value_parser = clap::value_parser!(u64).range(1..=3600))]
    load_seconds: Vec<u64>,
    /// Instead of the capacity, simulate seven quiet models and a few prompts that are too long for one GPU.
    #[arg(long, conflicts_with = "quiet")]
    rare_contexts: bool,
    /// Simulate only these policies, comma-separated.
    #[arg(long, value_delimiter = ',', value_parser = ["fixed", "lending", "swapping", "packed", "resident", "arranged"])]
    policies: Vec<String>,
    /// Random seeds, comma-separated.
    #[arg(long, value_delimiter = ',', default_value = "1")]
    seeds: Vec<u64>,
    #[command(flatten)]
    output: Output,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    ensure!(args.min_answer <= args.max_answer, "--min-answer must not exceed --max-answer");
    let mut report = Report::new(format!(
        "quiet models: a 32B model and quiet 8B models on {GPUS} H100s; the limits are a p90 of 10 s to the first token and \
         of 100 ms between tokens; virtual time"
    ));
    let swapping =
        |seconds: &u64| (format!("swapping in {seconds} s"), Policy::Swapping(Duration::from_secs(*seconds)));
    let mut policies = vec![("fixed".into(), Policy::Fixed), ("lending".into(), Policy::Lending)];
    policies.extend(args.load_seconds.iter().map(swapping).chain([("packed".into(), Policy::Packed)]));
    policies.push(("resident".into(), Policy::Resident));
    let fastest = args.load_seconds.iter().min().filter(|_| !args.rare_contexts);
    policies.extend(fastest.map(|seconds| ("arranged".into(), Policy::Arranged(Duration::from_secs(*seconds)))));
    policies.retain(|(name, _)| args.policies.is_empty() || args.policies.iter().any(|it| name.starts_with(it)));
    let broken = |violation: Violation| anyhow!("the simulation broke an invariant: {violation:?}");
    let mut host = Host::new(0, (args.min_answer, args.max_answer));
    for &seed in &args.seeds {
        host.set_seed(seed);
        for (name, policy) in policies.iter().filter(|_| args.rare_contexts) {
            let (gpus, run) = host.rare_contexts(*policy);
            run.violation.clone().map_or(Ok(()), Err).map_err(broken)?;
            let name = format!("seed {seed}, {name}, {gpus} GPUs");
            report.figure(format!("{name}: rejected"), run.too_long as f64, "requests");
            report.figure(format!("{name}: longest time to the first token"), run.first_token_ms.max / 1e3, "s");
            latencies(&mut report, &name, &run);
        }
        for &quiet in args.quiet.iter().filter(|_| !args.rare_contexts) {
            for (name, policy) in &policies {
                let outcome = host.capacity(quiet.into(), *policy).map_err(broken)?;
                let layout = outcome.layout.iter().map(|(instances, tensor)| format!("{instances} x tp{tensor}"));
                let layout = if outcome.layout.is_empty() {
                    format!("{GPUS} nodes")
                } else {
                    Vec::from_iter(layout).join(" + ")
                };
                let name = format!("seed {seed}, {quiet} quiet, {name} ({layout})");
                // Each search takes up to minutes.
                eprintln!("{name}: {:.2} requests/s", outcome.requests_s);
                report.figure(format!("{name}: capacity"), outcome.requests_s, "requests/s");
                if matches!(policy, Policy::Lending | Policy::Resident | Policy::Arranged(_)) {
                    latencies(&mut report, &name, &outcome.report);
                }
            }
        }
    }
    report.emit(&args.output)
}

/// Adds the p90 latencies of the busy model, and of the quiet model that has the worst.
fn latencies(report: &mut Report, name: &str, run: &report::Report) {
    report.figure(format!("{name}: p90 to the first token"), run.first_token_ms.p90 / 1e3, "s");
    report.figure(format!("{name}: p90 between tokens"), run.between_ms.p90, "ms");
    let worst = run.other_models.iter().map(|it| [it.first_token_ms.p90, it.between_ms.p90]);
    if let Some([first, between]) = worst.reduce(|a, b| [a[0].max(b[0]), a[1].max(b[1])]) {
        report.figure(format!("{name}: quiet p90 to the first token"), first / 1e3, "s");
        report.figure(format!("{name}: quiet p90 between tokens"), between, "ms");
    }
}
