//! `distkv batch`: runs a file of requests in OpenAI's batch format, and exits.
//!
//! [`distkv_tools::batch`] reads the input and writes the output. The requests go to a remote server, or to the `local`
//! node. Under a launcher that is rank 0's node, which forwards requests to the other `ranks`, unless each rank has
//! files of its own.

mod local;
mod ranks;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use distkv_command::job::batch_files;
use distkv_command::serve::ServeOptions;
use distkv_engine::node::host;
use distkv_node::lifecycle::{JobPurpose, ProcessRole};
use distkv_support::web::Trust;
use distkv_tools::batch::plan::{self, BatchPlan};
use distkv_tools::batch::{Ending, remote};

/// Arguments of `distkv batch`.
#[derive(clap::Args)]
#[group(skip)]
#[command(mut_group("what", |group| group.arg("url")))]
#[command(after_help = "Examples:
  distkv batch smollm2.gguf -i in.jsonl -o out.jsonl
  srun distkv batch DIR --device cuda -i in.jsonl -o out.jsonl
  srun sh -c 'distkv batch DIR --device cuda -i in$SLURM_PROCID.jsonl -o out$SLURM_PROCID.jsonl'
  distkv batch --url http://127.0.0.1:8000 -i in.jsonl -o out.jsonl

Run the same command again to resume. The exit code is 0 once every line has a record, unless all are errors.")]
pub struct Args {
    /// Requests, as JSON lines or an array, with `custom_id`, `method`, `url` and `body`, or only a body with `prompt` or
    /// `messages`; - is standard input.
    #[arg(short, long, alias = "input-file", value_name = "FILE", display_order = 0)]
    input: PathBuf,
    /// Results, one JSON object per line; - is standard output. Requests that have a result in the file are skipped.
    #[arg(short, long, alias = "output-file", value_name = "FILE", display_order = 0)]
    output: PathBuf,
    /// Send the requests to the OpenAI-compatible server at this URL; MODEL is then an optional served model name.
    #[arg(long, conflicts_with = "no_model", help_heading = "Batch")]
    url: Option<String>,
    /// With `flex`, the requests to --url run in what interactive requests leave.
    #[arg(long, requires = "url", value_name = "TIER", value_parser = ["default", "flex"], help_heading = "Batch")]
    service_tier: Option<String>,
    /// Requests in flight [default: twice --max-sequences per rank; 256 with --url].
    ///
    /// With --url, it is lowered to the limit `concurrent` of the API key.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), help_heading = "Batch")]
    concurrency: Option<u32>,
    /// Run again the lines whose records are errors, or responses that a token limit has cut off.
    #[arg(long, help_heading = "Batch")]
    retry_failed: bool,
    /// How long to wait for a server that is unavailable, or for ranks that have not joined.
    #[arg(long, value_name = "N", default_value_t = 600, help_heading = "Batch")]
    wait_seconds: u32,
    /// Time limit in seconds of one attempt at a request to --url.
    #[arg(long, value_name = "N", default_value_t = 3600, value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(help_heading = "Batch")]
    request_timeout: u32,
    #[command(flatten)]
    trust: Trust,
    #[command(flatten)]
    pub(super) node: ServeOptions,
}

impl Args {
    /// `None` if the requests go to a server.
    pub(super) fn local_node(&self) -> Option<&ServeOptions> {
        self.url.is_none().then_some(&self.node)
    }

    fn wait_limit(&self) -> Duration {
        Duration::from_secs(self.wait_seconds.into())
    }

    fn plan_options(&self) -> plan::Options {
        let input = self.input.clone();
        let output = self.output.clone();
        plan::Options { input, output, retry_failed: self.retry_failed, wait_limit: self.wait_limit() }
    }

    fn remote_options(&self, url: &str, clients: usize, is_launched: bool) -> remote::Options {
        remote::Options {
            url: url.into(),
            trust: self.trust.clone(),
            api_key: self.node.access.api_key.clone(),
            model: self.node.model.explicit_path().map(|name| name.to_string_lossy().into_owned()),
            service_tier: self.service_tier.clone(),
            concurrency: self.concurrency.map(|n| n as usize),
            request_timeout: Duration::from_secs(self.request_timeout.into()),
            wait_limit: self.wait_limit(),
            clients,
            is_launched,
        }
    }
}

pub fn run(mut args: Args) -> anyhow::Result<ExitCode> {
    host::raise_file_limit();
    ensure!(!args.node.can_unload(), "--enable-sleep-mode and --always-resident are only for `distkv serve`");
    ensure!(!args.node.check, "--check is only for `distkv serve`");
    // Nobody waits for a batch's single tokens, so its steps take large chunks.
    args.node.engine.max_inter_token_ms.get_or_insert(0);
    let has_sizes = args.url.is_some() && args.node.parallel.has_several_ranks();
    ensure!(!has_sizes, "--url takes no tensor- or pipeline-parallel size; give them to the server");
    let launched = distkv_command::rank()?;
    let tasks = launched.as_ref().map_or(1, |rank| rank.size as usize);
    if let Some(url) = args.url.as_ref().filter(|_| tasks == 1) {
        return with_plan(&args, |plan| remote::run(&args.remote_options(url, 1, launched.is_some()), plan));
    }
    if tasks == 1 {
        args.node.keep_to_itself();
    }
    let files = batch_files(&args.input, &args.output);
    let purpose = JobPurpose::Batch { files, wait_limit: args.wait_limit(), is_remote: args.url.is_some() };
    let mut role = ProcessRole::form(std::slice::from_ref(&args.node), purpose)?;
    let is_first = role.rank.as_ref().is_none_or(|rank| rank.rank == 0);
    if let Some(url) = &args.url {
        let clients = if role.agreement.is_apart { tasks } else { 1 };
        return match is_first {
            true => with_plan(&args, |plan| remote::run(&args.remote_options(url, clients, true), plan)),
            // The same files need only one client.
            false => Ok(ExitCode::SUCCESS),
        };
    }
    if role.agreement.is_apart {
        args.node.keep_to_itself();
    }
    if role.is_follower() {
        return role.follow([args.node].into());
    }
    let Some(rank) = role.rank.as_ref().filter(|_| role.nodes > 1).map(|rank| rank.rank) else {
        return with_plan(&args, |plan| local::run_alone(&args, &mut role, plan));
    };
    let joins = !args.node.join.join.is_empty();
    ensure!(!joins, "the ranks of a batch job form their own cluster; omit --join, or use --url");
    if rank == 0 { local::lead(&args, &mut role) } else { ranks::follow(&args, &mut role, rank) }
}

/// Calls `run` unless the output is known to be complete.
fn with_plan(args: &Args, run: impl FnOnce(BatchPlan) -> anyhow::Result<ExitCode>) -> anyhow::Result<ExitCode> {
    let plan = BatchPlan::new(&args.plan_options())?;
    if plan.needs_model() { run(plan) } else { plan.finish(Ok(Ending::Finished)) }
}
