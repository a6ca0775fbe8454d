//! `distkv bench`: the choice of a benchmark.

mod gossip;
mod quiet_models;
mod swaps;

use clap::Subcommand;
use distkv_tools::bench::{attention, cache, fabric, model, serve};

/// Arguments of `distkv bench`.
#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Benchmark paged attention (MicroAttention) against the memory read bandwidth.
    Attention(attention::Args),
    /// Benchmark loads of cached KV from a peer and from disk against the bare transport and plain reads.
    Cache(cache::Args),
    /// Benchmark the latency, bandwidth and message rate of the transports between nodes.
    Fabric(fabric::Args),
    /// Simulate gossip: ledger propagation time, traffic and failure detection time.
    Gossip(gossip::Args),
    /// Benchmark a model's prefill and decode by batch size and context length.
    Model(Box<model::Args>),
    /// Simulate a busy model beside quiet ones: lending between them, fixed assignments, swapping and packing.
    QuietModels(quiet_models::Args),
    /// Load-test any OpenAI-compatible server: latency, throughput and goodput.
    Serve(Box<serve::Args>),
    /// Simulate more models than GPUs: the capacity of the cluster, of a gateway and of a fixed assignment.
    Swaps(swaps::Args),
}

pub fn run(args: Args) -> anyhow::Result<()> {
    match args.what {
        Benchmark::Attention(args) => attention::run(args),
        Benchmark::Cache(args) => cache::run(args),
        Benchmark::Fabric(args) => fabric::run(args),
        Benchmark::Gossip(args) => gossip::run(args),
        Benchmark::Model(args) => model::run(*args),
        Benchmark::QuietModels(args) => quiet_models::run(args),
        Benchmark::Serve(args) => serve::run(*args),
        Benchmark::Swaps(args) => swaps::run(args),
    }
}
