//! `distkv serve`: runs one node of a cluster.

mod assemble;
mod lifecycle;
mod state;

use anyhow::{Context, anyhow, bail};
use clap::ArgGroup;

use super::clients::ClientOptions;
use super::http::{self, HttpOptions};
use super::join::JoinOptions;
use super::vllm::VllmOptions;
use crate::args::model::ModelArg;
use crate::args::options::{Bytes, EngineOptions, FabricOptions};
use crate::node::{device::DeviceName, host, rank};

/// Arguments of `distkv serve`.
#[derive(clap::Args)]
#[command(group = ArgGroup::new("what").args(["MODEL", "model", "no_model"]).required(true).multiple(true))]
#[command(after_help = "Examples:
  distkv serve smollm2.gguf --port 8000 --fabric-listen 127.0.0.1:7946
  distkv serve --no-model --kv-memory 64GiB --port 8001 --join 127.0.0.1:7946
  mpirun -np 3 distkv serve DIR      # rank 0 on the fabric port, the others join it

What nodes say to each other is sealed under the cluster's key. Without --cluster-key-file whoever
knows the cluster's name can join.")]
pub struct Args {
    #[command(flatten)]
    model: ModelArg,
    /// Names under which the model is served, the first for answers; by default its file's or org/name.
    #[arg(long, env = "DISTKV_SERVED_MODEL_NAME", num_args = 1.., value_name = "NAME", display_order = 4)]
    served_model_name: Vec<String>,
    #[command(flatten)]
    http: HttpOptions,
    /// Run no model: lend memory to the others.
    #[arg(long, env = "DISTKV_NO_MODEL", conflicts_with_all = ["MODEL", "model"], help_heading = "Cluster")]
    no_model: bool,
    #[command(flatten)]
    join: JoinOptions,
    /// KV memory, e.g. 8GiB; by default all that the model leaves of a GPU's memory, else a quarter of what the system
    /// has free, shared by the ranks of a host.
    #[arg(long, env = "DISTKV_KV_MEMORY", display_order = 9)]
    kv_memory: Option<Bytes>,
    /// Host memory beside a GPU's, e.g. 64GiB: what a request has no room for on the GPU lies there, and is attended to
    /// there by the host's cores (--creditor-threads). Other nodes may borrow it too.
    #[arg(long, env = "DISTKV_HOST_KV_MEMORY", help_heading = "Memory")]
    host_kv_memory: Option<Bytes>,
    /// KV memory in tokens of the model, instead of --kv-memory.
    #[arg(long, env = "DISTKV_KV_TOKENS", conflicts_with = "kv_memory", help_heading = "Memory")]
    kv_tokens: Option<usize>,
    /// Share of the KV memory that may be lent; a node without a model lends all.
    #[arg(long, env = "DISTKV_LEND", value_parser = share, help_heading = "Memory")]
    lend: Option<f64>,
    /// Threads that answer queries over lent memory [default: 1; for --host-kv-memory half of --threads].
    #[arg(long, env = "DISTKV_CREDITOR_THREADS", value_parser = clap::value_parser!(u16).range(1..=1024))]
    #[arg(help_heading = "Computing")]
    creditor_threads: Option<u16>,
    /// Key that clients must send as a bearer token.
    #[arg(long, env = "DISTKV_API_KEY", hide_env_values = true, display_order = 5)]
    api_key: Option<String>,
    #[command(flatten)]
    clients: ClientOptions,
    /// Where requests run: on the instance that the ledger says has room, or always here. With `local` none is taken in
    /// for other nodes either.
    #[arg(long, env = "DISTKV_PLACE", value_enum, default_value_t, help_heading = "Requests")]
    place: Placing,
    /// Other members to wait for before the node is ready; by default all ranks of a launched job, and one where the
    /// node is told to join.
    #[arg(long, env = "DISTKV_MIN_MEMBERS", help_heading = "Cluster")]
    min_members: Option<usize>,
    /// SIGTERM and SIGINT end the node after this time at the latest, whatever still runs; a second one ends it at
    /// once.
    #[arg(long, env = "DISTKV_DRAIN_SECONDS", default_value_t = 25, help_heading = "Requests")]
    drain_seconds: u32,
    #[command(flatten)]
    engine: EngineOptions,
    #[command(flatten)]
    fabric: FabricOptions,
    #[command(flatten)]
    vllm: VllmOptions,
}

/// Where requests run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
enum Placing {
    /// Where the ledger says that there is room, here if it is all the same.
    #[default]
    Ledger,
    /// On the node that they were sent to.
    Local,
}

fn share(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|v| (0.0..=1.0).contains(v)).ok_or_else(|| format!("`{text}` is not a number from 0 to 1"))
}

/// Serves until SIGTERM or SIGINT. Returns an error if the device is lost.
pub fn run(args: Args) -> anyhow::Result<()> {
    if args.host_kv_memory.is_some() && (args.no_model || args.engine.device == DeviceName::Cpu) {
        bail!("--host-kv-memory is for a model on a GPU (--device cuda:0); here all memory is the host's: --kv-memory");
    }
    let spare_bytes = args.vllm.spare(args.engine.device)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("server")
        .enable_all()
        .build()
        .context("starting the server's threads")?;
    host::raise_file_limit();
    let rank = rank::discover(|name| std::env::var(name).ok()).map_err(|e| anyhow!("rank environment: {e}"))?;
    // Bind before loading the model: a port in use fails at once, and requests queue while the weights load.
    let (listener, http) = runtime.block_on(http::listen(args.http.address.as_ref(), rank.as_ref()))?;
    let (listener, http) = args.clients.secure(listener, http)?;
    let parts = assemble::start(&args, rank.as_ref(), listener.address(), &http, spare_bytes)?;
    lifecycle::serve(&args, &runtime, listener, &http, parts)
}
