//! `distkv bench swaps`: compares ways to serve more models than there are GPUs, in virtual time.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use distkv_cluster::control::residency_row::MAX_MODELS;
use distkv_sim::cost::CostModel;
use distkv_sim::many_models::{Policy, Scenario};
use distkv_tools::bench::report::{Output, Report};

/// Arguments of `distkv bench swaps`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  distkv bench swaps --seeds 1,2,3\n  distkv bench swaps --models 8 --skew 1.5")]
pub struct Args {
    /// Number of models, all of the same size.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u8).range(1..=MAX_MODELS as i64))]
    models: u8,
    /// Number of nodes, each with one GPU.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..))]
    nodes: u8,
    /// The model of rank k gets a share of the requests that is proportional to k to the power of minus this.
    #[arg(long, default_value_t = 2.0)]
    skew: f64,
    /// Time that a load takes, in seconds.
    #[arg(long, default_value_t = 13, value_parser = clap::value_parser!(u64).range(1..=3600))]
    load_seconds: u64,
    /// Device and model: a100-7b, a100-13b, h200 or h100-32b.
    #[arg(long, default_value = "h200")]
    cost: String,
    /// Time in which requests arrive, in minutes.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u16).range(1..=1440))]
    minutes: u16,
    /// Random seeds, comma-separated; each draws other requests.
    #[arg(long, value_delimiter = ',', default_value = "1")]
    seeds: Vec<u64>,
    #[command(flatten)]
    output: Output,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    ensure!((0.0..=8.0).contains(&args.skew), "--skew {}: must be from 0 to 8", args.skew);
    let cost =
        CostModel::preset(&args.cost).with_context(|| format!("--cost {}: there is no such device", args.cost))?;
    let models = args.models.into();
    let nodes = args.nodes.into();
    let load = Duration::from_secs(args.load_seconds);
    let mut report = Report::new(format!(
        "swaps: the highest rate with a p90 of 10 s to the first token and of 100 ms between tokens; {models} models on \
         {nodes} nodes; virtual time"
    ));
    let policies = [("cluster", Policy::Priced), ("gateway", Policy::Gateway), ("fixed", Policy::Fixed)];
    for seed in args.seeds {
        for (name, policy) in policies.into_iter().filter(|(_, policy)| *policy != Policy::Fixed || models <= nodes) {
            let skew = args.skew;
            let cost = cost.clone();
            let seconds = 60.0 * f64::from(args.minutes);
            let found = Scenario { models, nodes, skew, load, cost, seed, policy, seconds }.capacity();
            let (rate, outcome) =
                found.map_err(|it| anyhow!("invariant violated: seed {seed}, {name}: {}", it.broken))?;
            report.figure(format!("seed {seed}, {name}: capacity"), rate, "requests/s");
            report.figure(
                format!("seed {seed}, {name}: p99 to the first token"),
                outcome.first_token_ms.p99 / 1e3,
                "s",
            );
            report.figure(format!("seed {seed}, {name}: swaps"), outcome.swaps as f64, "");
        }
    }
    report.emit(&args.output)
}
