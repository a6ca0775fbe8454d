//! `distkv sim`: the control plane and the schedulers on a simulated cluster.

mod capacity;
mod never_worse;
mod sessions;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use clap::ValueEnum;
use distkv_cluster::control::row::Tier;
use distkv_command::args::requests::{Tokens, TraceFormat, read_trace, token_count};
use distkv_command::args::sessions::SessionArgs;
use distkv_schedule::interface::{DEFAULT_LEND, DEFAULT_MOVE_TOKENS, SchedulerConfig, SharePrompts, SplitSteps};
use distkv_sim::baseline;
use distkv_sim::ceiling::Ceiling;
use distkv_sim::config::{self, Ingress, MemoryNode, Paths, Setup};
use distkv_sim::cost::CostModel;
use distkv_sim::fault::{self, Timed};
use distkv_sim::report::Report;
use distkv_sim::router::Policy;
use distkv_sim::world::{Config, World};
use distkv_support::{OwnFile, progress_style, text_file};
use distkv_tools::bench::report::PLOT;
use distkv_workload::{self as workload, Job, Synthetic};
use indicatif::ProgressBar;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use super::model::costs::ModelCosts;
use super::output::outln;

/// Each line begins with a time, such as `1.5ms`.
const WORLD_LOG: OwnFile = OwnFile {
    what: "a simulation's event log",
    is_start: |text| {
        let unit = text.strip_prefix(|c: char| c.is_ascii_digit()).unwrap_or_default();
        let unit = unit.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        ["ns ", "µs ", "ms ", "s "].iter().any(|name| unit.starts_with(name))
    },
};
/// Random faults are injected within at most this span of virtual time.
const FAULT_SPAN: Duration = Duration::from_secs(120);

/// Baseline to compare the pooled cluster with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Baseline {
    /// The same instances without lending; each request goes to the one with the fewest assigned tokens.
    Isolated,
    /// The same instances without lending; they take turns.
    RoundRobin,
    /// The same instances without lending; one central queue feeds them.
    Central,
    /// All instances as one tensor-parallel group.
    Static,
    /// Isolated instances that cache only in GPU memory, behind a cache-aware router.
    Router,
    /// Like `router`, but the instances keep their host and disk tiers.
    RouterHost,
    /// Like `router`, but all host tiers form one store that every instance reads and writes.
    SharedStore,
    /// The cluster with routing alone; no KV leaves an instance.
    RoutingOnly,
    /// The cluster with routing and fetching of cached KV.
    NoLending,
    /// The cluster with everything but shared prompts.
    NoHelpers,
}

impl Baseline {
    /// The configurations to try: one per router, if the baseline has one.
    fn variants(self, routers: &[Policy]) -> Vec<baseline::Baseline> {
        use baseline::Baseline as Kind;
        let routed = |kind: fn(Policy) -> Kind| routers.iter().copied().map(kind).collect();
        match self {
            Self::Isolated => vec![Kind::Isolated],
            Self::RoundRobin => vec![Kind::RoundRobin],
            Self::Central => vec![Kind::Central],
            Self::Static => vec![Kind::Static],
            Self::Router => routed(Kind::Router),
            Self::RouterHost => routed(Kind::RouterHost),
            Self::SharedStore => routed(Kind::SharedStore),
            Self::RoutingOnly => vec![Kind::RoutingOnly],
            Self::NoLending => vec![Kind::NoLending],
            Self::NoHelpers => vec![Kind::NoHelpers],
        }
    }
}

fn routers(text: &str) -> Result<Vec<Policy>, String> {
    if text == "all" { Ok(Policy::grid()) } else { text.split(',').map(str::parse).collect() }
}

/// Simulate a cluster: run the real control plane and schedulers in virtual time, and verify every token.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  distkv sim --small --seeds 100\n  \
                        distkv sim --instances 8 --trace conversation.jsonl --cost a100 --baseline isolated\n  \
                        distkv sim --trace agents.jsonl --cost h200 --host-kv-tokens 1600K --capacity \\\n      \
                        --baseline router-host,shared-store --router all\n  \
                        distkv sim --sessions kv-cache-tester --users 16,32,48 --cost h200 --plot agents.svg\n  \
                        distkv sim --instances 32 --requests 500 --prompt 1K-60K --long 60K-2M --long-share 0.02 \\\n      \
                        --baseline static --json\n  \
                        distkv sim --model Qwen/Qwen3-32B --gpu h100 --tensor-parallel-size 2 --instances 4\n  \
                        distkv sim --instances 32 --cost a100 --longest")]
pub struct Args {
    /// Number of instances.
    #[arg(long, env = "DISTKV_SIM_INSTANCES", default_value_t = 8)]
    instances: usize,
    /// Pipeline stages per instance, each on its own device [default: the cost model's: 4 for a100-70b, else 1].
    #[arg(long, conflicts_with = "small")]
    stages: Option<u32>,
    /// Random seed.
    #[arg(long, env = "DISTKV_SIM_SEED", default_value_t = 1)]
    seed: u64,
    /// Number of simulations, with consecutive seeds starting at --seed.
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    seeds: u64,
    /// Simulate small clusters with many faults or too little memory; the seed determines the whole configuration.
    #[arg(long)]
    small: bool,
    /// Check that pooling never makes a cluster slower: each seed draws a cluster and a load, which must reach 0.97 of the
    /// throughput that they have with lending off. Every fifth seed also compares a burst of rollouts with round robin.
    #[arg(long, conflicts_with_all = ["small", "baseline", "capacity", "longest", "ceiling", "trace", "sessions"])]
    never_worse: bool,
    /// Faults to inject: `default` (random), `none`, or a JSON file such as [{"at_ms": 5000, "fault": {"crash":
    /// {"node": 1, "back_ms": 3000}}}].
    #[arg(long, value_name = "default|none|FILE", default_value = "none")]
    faults: String,
    /// Request trace to replay; without one, requests are generated from the seed.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Trace format [default: detected from the first line].
    #[arg(long)]
    format: Option<TraceFormat>,
    #[command(flatten)]
    agents: SessionArgs,
    /// Simulated time of each measurement of --sessions, of which the first fifth does not count [default: 1200].
    #[arg(long, requires = "sessions", value_parser = clap::value_parser!(u32).range(1..=86_400))]
    seconds: Option<u32>,
    /// Plot the throughput per GPU of --sessions against the tokens/s per user.
    #[arg(long, value_name = "FILE.svg", requires = "sessions", conflicts_with = "capacity", value_parser = PLOT.parser())]
    plot: Option<PathBuf>,
    /// Maximum number of requests [default: 200, or the whole trace].
    #[arg(long)]
    requests: Option<usize>,
    /// Arrival rate of generated requests, per second; a trace keeps its own times.
    #[arg(long, default_value_t = 1.0)]
    rate: f64,
    /// Speedup factor for the trace's arrival times; with --capacity, the first guess.
    #[arg(long, default_value_t = 1.0)]
    speed: f64,
    /// Input length of generated requests, in tokens.
    #[arg(long, value_name = "A-B", default_value = "1K-60K")]
    prompt: Tokens,
    /// Output length of generated requests, in tokens.
    #[arg(long, value_name = "A-B", default_value = "50-500")]
    answer: Tokens,
    /// Fraction of requests, generated or from a trace, that get a --long prompt instead.
    #[arg(long, default_value_t = 0.0)]
    long_share: f64,
    /// Length of long prompts, in tokens.
    #[arg(long, value_name = "A-B", default_value = "200K-1M")]
    long: Tokens,
    /// Fraction of requests, generated or from a trace, that get a --long-answer output instead.
    #[arg(long, default_value_t = 0.0)]
    long_answer_share: f64,
    /// Length of long outputs, in tokens.
    #[arg(long, value_name = "A-B", default_value = "30K-60K")]
    long_answer: Tokens,
    /// Reject requests with more prompt and output tokens [default: those that the memory cannot hold].
    #[arg(long, value_name = "TOKENS", value_parser = token_count)]
    max_model_len: Option<u32>,
    /// Number of leading requests that latencies and the steady-state throughput do not include.
    #[arg(long, value_name = "REQUESTS", default_value_t = 0)]
    warm_up: usize,
    /// Fraction of its SMs that a creditor leaves to its debtors' queries [default: the cost model's, or 0].
    #[arg(long, value_name = "FRACTION")]
    reserved_sms: Option<f64>,
    /// Cost model: a100 (7B), a100-13b, a100-70b, h200 (8B), h100-8b, h100-32b, h200-235b (eight GPUs per
    /// instance), h200-235b-dcp2 (the same, with KV divided by tokens), or a JSON file.
    #[arg(long, value_name = "NAME|FILE", default_value = "a100")]
    cost: String,
    #[command(flatten)]
    model: ModelCosts,
    /// Size of each instance's host tier, in tokens.
    #[arg(long, value_name = "TOKENS", default_value = "0", value_parser = token_count)]
    host_kv_tokens: u32,
    /// Add memory-only nodes with pools of these sizes, in tokens. They attend on CPUs.
    #[arg(long, value_name = "TOKENS", value_delimiter = ',', value_parser = token_count)]
    #[arg(conflicts_with_all = ["small", "longest"])]
    memory_nodes: Vec<u32>,
    /// Like --memory-nodes, but each attends on a GPU like those of the instances.
    #[arg(long, value_name = "TOKENS", value_delimiter = ',', value_parser = token_count)]
    #[arg(conflicts_with_all = ["small", "longest"])]
    gpu_memory_nodes: Vec<u32>,
    /// Size of each instance's disk tier, in tokens.
    #[arg(long, value_name = "TOKENS", default_value = "0", value_parser = token_count)]
    disk_kv_tokens: u32,
    /// Tokens per rBlock; larger blocks simulate faster [default: that of the cost model, or up to 512 for a large trace].
    #[arg(long, value_name = "TOKENS")]
    block_tokens: Option<u32>,
    /// Fraction of its KV cache memory that each instance may lend.
    #[arg(long, default_value_t = DEFAULT_LEND)]
    lend: f64,
    /// Maximum prompt tokens per step, as --chunk-tokens of `distkv serve`.
    #[arg(long)]
    chunk: Option<usize>,
    /// Also search each system's --capacity with these values of --chunk, and report its best.
    #[arg(long, value_name = "TOKENS,…", value_delimiter = ',', requires = "capacity")]
    try_chunks: Vec<usize>,
    /// Target inter-token latency in milliseconds, as in `distkv serve`.
    #[arg(long, value_name = "MS")]
    max_inter_token_ms: Option<u32>,
    /// Let idle instances compute prompts of at least this many tokens together; `auto`: wherever that is predicted to be
    /// faster; 0: never.
    #[arg(long, value_name = "TOKENS|auto", default_value = "auto")]
    share_prompts: SharePrompts,
    /// Split steps that wait for creditors in two; `auto`: wherever that is predicted to be faster.
    #[arg(long, value_name = "never|auto|always", default_value = "auto")]
    split_steps: SplitSteps,
    /// Maximum number of sequences per step [default: as in `distkv serve`, for a GPU or for CPUs].
    #[arg(long)]
    sequences: Option<usize>,
    /// Send all requests of the pooled cluster to its first node, instead of to all instances in turn.
    #[arg(long, conflicts_with = "small")]
    one_ingress: bool,
    /// Also run the same requests on these baselines, and compare throughput with the first.
    #[arg(long, value_delimiter = ',')]
    baseline: Vec<Baseline>,
    /// Routers of the baselines, each as NAME or NAME:PARAMETER, or `all` for a range of each; --capacity reports the
    /// best. The names and their parameters: dynamo (weight of prefill), llm-d (weight of the prefix), llm-d-affinity
    /// (seconds of backlog that end the affinity), vllm-router (difference in requests that ends it).
    #[arg(long, value_name = "ROUTERS", default_value = "dynamo:4", value_parser = routers)]
    router: std::vec::Vec<Policy>,
    /// Run only the baselines.
    #[arg(long, requires = "baseline")]
    no_pooled: bool,
    /// Find the highest --speed, or the most --users, that meet the three limits below.
    #[arg(long, conflicts_with_all = ["longest", "small", "seeds", "world_log"])]
    capacity: bool,
    #[command(flatten)]
    limits: capacity::LatencyLimits,
    /// Instead of running a workload, find the longest context that one instance and the whole cluster can serve.
    #[arg(long)]
    longest: bool,
    /// Instead of running the workload, print the request rate that an infinite cache and free exchanges would allow.
    #[arg(long, conflicts_with_all = ["longest", "small", "capacity"])]
    ceiling: bool,
    /// Write the event log of the first simulation to FILE.
    #[arg(long, value_name = "FILE", value_parser = WORLD_LOG.parser())]
    world_log: Option<PathBuf>,
    /// Print the results as JSON; the same seed gives byte-identical output.
    #[arg(long)]
    json: bool,
}

/// Runs the simulations and prints the results. Returns an error if an invariant was violated.
pub fn run(args: Args) -> anyhow::Result<()> {
    ensure!(args.instances > 0 && args.instances <= 256, "--instances must be from 1 to 256");
    ensure!(
        (0.0..=1.0).contains(&args.lend) && (0.0..=1.0).contains(&args.long_share),
        "--lend and --long-share must be from 0 to 1"
    );
    ensure!((0.0..=1.0).contains(&args.long_answer_share), "--long-answer-share must be from 0 to 1");
    ensure!(args.speed > 0.0 && args.rate > 0.0, "--speed and --rate must be greater than 0");
    ensure!(args.chunk != Some(0) && args.sequences != Some(0), "--chunk and --sequences must be greater than 0");
    ensure!(!args.try_chunks.contains(&0), "--try-chunks must be greater than 0");
    let divides_model = args.model.is_given() && args.baseline.contains(&Baseline::Static);
    ensure!(!divides_model, "with --model, give --tensor-parallel-size instead of --baseline static");
    let has_store = args.host_kv_tokens > 0 || !args.baseline.contains(&Baseline::SharedStore);
    ensure!(has_store, "--baseline shared-store needs --host-kv-tokens, from which the store gets its memory");
    let has_memory_nodes = !args.memory_nodes.is_empty() || !args.gpu_memory_nodes.is_empty();
    let is_cluster =
        |baseline: &Baseline| matches!(baseline, Baseline::RoutingOnly | Baseline::NoLending | Baseline::NoHelpers);
    ensure!(
        !has_memory_nodes || args.baseline.iter().all(is_cluster),
        "memory-only nodes need a cluster, so --baseline must be routing-only, no-lending or no-helpers"
    );
    if args.never_worse {
        return never_worse::run(&args);
    }
    let mut cost = args.model.of_instance(|| cost(&args.cost))?;
    if let Some(stages) = args.stages {
        cost = cost.with_stages(stages).map_err(|error| anyhow!("--stages {stages}: {error}"))?;
    }
    cost.reserved_sms = args.reserved_sms.unwrap_or(cost.reserved_sms);
    cost.check().map_err(|error| anyhow!("--reserved-sms: {error}"))?;
    let limit = args.requests.unwrap_or(usize::MAX);
    let read = |path| read_trace(path, args.format, limit, args.speed);
    let trace = args.trace.as_deref().filter(|_| !args.longest).map(read).transpose()?;
    if let Some(recordings) = args.agents.recordings(args.max_model_len)? {
        return sessions::run(&args, &cost, recordings);
    }
    let block_tokens =
        args.block_tokens.unwrap_or_else(|| config::block_tokens_for(&cost, trace.as_deref().unwrap_or_default()));
    let cost = cost.with_block_tokens(block_tokens);
    cost.check().map_err(|error| anyhow!("--block-tokens {block_tokens}: {error}"))?;
    if args.longest {
        return longest(&args, &cost);
    }
    if args.ceiling {
        let config = config(&args, &cost, args.seed, trace.as_deref())?;
        let ceiling = Ceiling::of(&config);
        let speed = ceiling.speed() * if trace.is_some() { args.speed } else { 1.0 };
        let rate = ceiling.requests_s();
        let cached = ceiling.cached_share();
        match args.json {
            true => outln!("{:#}", json!({ "cost": cost, "ceiling_s": rate, "speed": speed, "cached": cached })),
            false => outln!("ceiling: {rate:.3} requests/s, speed {speed:.3}, {:.1}% cached", 100.0 * cached),
        }
        return Ok(());
    }
    if args.capacity {
        // Generated requests ignore --speed, so their speed 1 is --rate.
        let first = if trace.is_some() { args.speed } else { 1.0 };
        let probe = |speed: f64, config: Config| {
            let label = format!("{} at speed {speed:.3}", label(&config.mode, config.router().as_ref()));
            run_with_progress(label, config).report
        };
        let pooled = config(&args, &cost, args.seed, trace.as_deref())?;
        return capacity::find(&args, pooled, first, probe);
    }
    let mut reports = Vec::new();
    let mut log = args.world_log.clone();
    for seed in args.seed..args.seed.saturating_add(args.seeds) {
        let config = match args.small {
            true => Config::small(seed),
            false => config(&args, &cost, seed, trace.as_deref())?,
        };
        for config in systems(&args, config).into_iter().flatten() {
            let config = Config { keep_log: log.is_some(), ..config };
            let outcome = run_with_progress(format!("seed {seed} {}", config.mode), config);
            if let Some(path) = log.take() {
                WORLD_LOG.write(&path, &outcome.log).context("--world-log")?;
            }
            reports.push(outcome.report);
        }
    }
    let compares = !args.baseline.is_empty() && !args.no_pooled && !reports.is_empty();
    let ratio = compares.then(|| compare(&reports, reports.len() / args.seeds as usize));
    if args.json {
        let cost = if args.small { None } else { Some(&cost) };
        outln!("{:#}", json!({ "cost": cost, "runs": reports, "throughput_ratio": ratio }));
    } else if reports.len() <= 4 || args.seeds == 1 {
        reports.iter().for_each(print);
        if let Some(ratio) = ratio {
            outln!("throughput ratio, pooled to baseline: {ratio:.3}");
        }
    } else {
        summary(&reports);
    }
    check_invariants(&reports)
}

/// The pooled cluster and then the baselines, each in all its variants.
fn systems(args: &Args, pooled: Config) -> Vec<Vec<Config>> {
    let variants = |kind: &Baseline| kind.variants(&args.router).into_iter().map(|it| pooled.baseline(it)).collect();
    let baselines: Vec<_> = args.baseline.iter().map(variants).collect();
    (!args.no_pooled).then(|| vec![pooled]).into_iter().chain(baselines).collect()
}

fn label(mode: &str, router: Option<&String>) -> String {
    router.map_or(mode.into(), |router| format!("{mode} ({router})"))
}

fn check_invariants(reports: &[Report]) -> anyhow::Result<()> {
    let violations = Vec::from_iter(reports.iter().filter_map(|report| report.violation.as_ref()).map(|v| {
        let ms = v.at_ns as f64 / 1e6;
        format!("seed {}, event {} at {ms:.3} ms ({}): {}", v.seed, v.event, v.what, v.broken)
    }));
    ensure!(violations.is_empty(), "invariant violated: {}", violations.join("; "));
    Ok(())
}

fn cost(name: &str) -> anyhow::Result<CostModel> {
    if let Some(cost) = CostModel::preset(name) {
        return Ok(cost);
    }
    let text = text_file::read(Path::new(name)).with_context(|| {
        format!("--cost {name} is not a100, a100-13b, a100-70b, h200, h100-8b, h100-32b, h200-235b, h200-235b-dcp2 or a readable file")
    })?;
    let cost: CostModel = serde_json::from_str(&text).with_context(|| format!("--cost {name}"))?;
    cost.check().map_err(|error| anyhow!("--cost {name}: {error}"))?;
    Ok(cost)
}

fn config(args: &Args, cost: &CostModel, seed: u64, trace: Option<&[Job]>) -> anyhow::Result<Config> {
    let synthetic = Synthetic {
        requests: args.requests.unwrap_or(200),
        rate: args.rate,
        prompt: (args.prompt.0, args.prompt.1),
        output: (args.answer.0, args.answer.1),
        long_share: args.long_share,
        long: (args.long.0, args.long.1),
    };
    let mut jobs = match trace {
        None => synthetic.jobs(seed),
        Some(trace) => {
            let mut jobs = trace.to_vec();
            synthetic.lengthen(&mut jobs, seed);
            jobs
        }
    };
    workload::lengthen_outputs(&mut jobs, args.long_answer_share, (args.long_answer.0, args.long_answer.1), seed);
    ensure!(args.warm_up < jobs.len().max(1), "--warm-up must be less than the {} requests", jobs.len());
    let span = jobs.last().map_or(Duration::ZERO, |job| job.at).min(FAULT_SPAN);
    let stages = cost.stages as usize;
    let node = |tier| move |tokens: &u32| MemoryNode { blocks: tokens / cost.block_tokens, tier };
    let on_gpus = args.gpu_memory_nodes.iter().map(node(Tier::Device));
    let memory_nodes: Vec<_> = args.memory_nodes.iter().map(node(Tier::Host)).chain(on_gpus).collect();
    let nodes = args.instances + memory_nodes.len();
    ensure!(
        nodes <= 256 && memory_nodes.iter().all(|node| node.blocks > 0),
        "--memory-nodes need at least one rBlock each, and at most 256 nodes in all"
    );
    let faults: Vec<Timed> = match args.faults.as_str() {
        "none" => Vec::new(),
        "default" => fault::random_faults(&mut ChaCha8Rng::seed_from_u64(seed ^ 0xfa17), args.instances, stages, span),
        file => {
            let text = text_file::read(Path::new(file))
                .with_context(|| format!("--faults {file} is not `default`, `none` or a readable file"))?;
            fault::read(&text, nodes, stages).map_err(|error| anyhow!("--faults {file}: {error}"))?
        }
    };
    let defaults = if cost.tier == Tier::Host { SchedulerConfig::CPU } else { SchedulerConfig::GPU };
    let defaults = if cost.experts.is_some() { defaults.with_experts(cost.tier != Tier::Host) } else { defaults };
    let limit = args.max_inter_token_ms.map(|ms| Duration::from_millis(ms.into()));
    let schedule = SchedulerConfig {
        move_blocks: DEFAULT_MOVE_TOKENS.div_ceil(cost.block_tokens) as usize,
        share_prompts: args.share_prompts,
        split_steps: args.split_steps,
        step_time: defaults.step_time.overridden(limit, args.chunk.is_some()),
        ..defaults.sized(args.chunk.unwrap_or(defaults.chunk_rows), args.sequences.unwrap_or(defaults.max_sequences))
    };
    let host_blocks = args.host_kv_tokens / cost.block_tokens;
    let disk_blocks = args.disk_kv_tokens / cost.block_tokens;
    let setup = Setup {
        cost: cost.clone(),
        lend: args.lend,
        lease: Duration::from_secs(10),
        schedule,
        host_blocks,
        disk_blocks,
        local_groups: cost.local_groups(),
        features: Default::default(),
    };
    let max_model_len = args.max_model_len.map_or(u64::MAX, u64::from);
    let paths = Paths { ingress: if args.one_ingress { Ingress::First } else { Ingress::OfModel }, ..Paths::default() };
    let config = Config::new(seed, nodes, setup, jobs);
    Ok(Config { faults, memory_nodes, paths, max_model_len, warm_up: args.warm_up, ..config })
}

/// Ratio of the pooled throughput to the first baseline's, averaged over the seeds.
fn compare(reports: &[Report], per_seed: usize) -> f64 {
    let ratios: Vec<_> = reports.chunks_exact(per_seed).map(|runs| runs[0].tokens_s / runs[1].tokens_s).collect();
    ratios.iter().sum::<f64>() / ratios.len().max(1) as f64
}

fn run_with_progress(label: String, config: Config) -> distkv_sim::world::Outcome {
    let count = config.jobs.len();
    let bar = ProgressBar::new(count as u64);
    bar.set_style(progress_style("{prefix} {bar:30} {pos}/{len} requests, {elapsed}"));
    bar.set_prefix(label);
    let outcome = World::new(config).run_with(|open| bar.set_position((count - open) as u64));
    bar.finish_and_clear();
    outcome
}

/// Finds the longest context that one instance and the whole cluster can serve.
fn longest(args: &Args, cost: &CostModel) -> anyhow::Result<()> {
    let block = cost.block_tokens;
    let alone = cost.blocks * block;
    let can_serve = |instances: usize, tokens: u32| -> anyhow::Result<bool> {
        let job = Job { at: Duration::ZERO, prompt: tokens - 16, output: 16, ..Job::default() };
        let args = Args {
            instances,
            faults: "none".into(),
            long_share: 0.0,
            long_answer_share: 0.0,
            warm_up: 0,
            ..args.clone()
        };
        let config = config(&args, cost, args.seed, Some(&[job]))?;
        let report = run_with_progress(format!("{tokens} tokens"), Config { give_up: true, ..config }).report;
        check_invariants(std::slice::from_ref(&report))?;
        Ok(report.finished == 1)
    };
    let find = |instances: usize| -> anyhow::Result<u32> {
        let mut good = 32;
        let mut bad = alone.saturating_add(args.host_kv_tokens).saturating_mul(instances as u32) + 1;
        // Each probe is a full simulation, and slow for long contexts, so search downward from the memory capacity.
        let fine = block.max(alone / 512);
        let mut below = 2 * fine;
        while bad - good > below {
            let guess = bad - below;
            if can_serve(instances, guess)? {
                good = guess;
                break;
            }
            bad = guess;
            below *= 4;
        }
        while bad - good > fine {
            let middle = good + (bad - good) / 2;
            if can_serve(instances, middle)? { good = middle } else { bad = middle }
        }
        Ok(good)
    };
    let one = find(1)?;
    let all = find(args.instances)?;
    let ratio = f64::from(all) / f64::from(one);
    if args.json {
        outln!("{:#}", json!({ "instances": args.instances, "alone": one, "pooled": all, "ratio": ratio }));
    } else {
        let n = args.instances;
        outln!("one instance {one} tokens, {n} pooled {all}: {ratio:.2} times ({:.3} of {n})", ratio / n as f64);
    }
    Ok(())
}

fn print(r: &Report) {
    outln!("{} of {} instances, seed {}", label(&r.mode, r.router.as_ref()), r.instances, r.seed);
    outln!("  requests     {} completed, {} too long, {} retried", r.finished, r.too_long, r.retries);
    outln!("  dispatch     {} forwarded, {} moved before their start, {} resumed", r.forwarded, r.moved, r.resumed);
    outln!("  throughput   {:.1} tokens/s ({:.1} generated) over {:.1} s", r.tokens_s, r.generated_s, r.seconds);
    outln!("  steady state {:.3} requests/s; the ceiling is {:.3}", r.steady.requests_s, r.steady.ceiling_s);
    outln!("  context      up to {} tokens", r.longest);
    outln!("  decode       up to {} requests in a step of {:.1} ms", r.largest_batch.requests, r.largest_batch.step_ms);
    for (name, t) in [("TTFT", r.first_token_ms), ("end to end", r.whole_ms), ("TPOT", r.between_ms)] {
        outln!("  {name:<12} p50 {:.1}  p90 {:.1}  p99 {:.1}  max {:.1} ms", t.p50, t.p90, t.p99, t.max);
    }
    let share = 100.0 * r.cached_tokens as f64 / r.prompt_tokens.max(1) as f64;
    outln!("  cached       {} of {} prompt tokens ({share:.1}%)", r.cached_tokens, r.prompt_tokens);
    let [local, host, disk, peer, pinned] =
        [r.hits.local, r.hits.host, r.hits.disk, r.hits.peer, r.hits.pinned].map(|hits| hits.tokens);
    outln!("  hits         {local} local, {host} host, {disk} disk, {peer} fetched, {pinned} pinned");
    outln!("  loans        {} granted, {} refused, {} expired, {} lost", r.loans, r.refused, r.lapsed, r.lost);
    outln!("  data         {} rBlocks moved, {} exchanges, {} bytes", r.moves, r.exchanges, r.lane_bytes);
    outln!("  control      {} messages, {} bytes", r.control_messages, r.control_bytes);
    outln!(
        "  recovery     {} sequences, {} tokens recomputed, {} preempted",
        r.recoveries,
        r.recomputed,
        r.preemptions
    );
    outln!("  simulation   {} events, {} faults, log hash {}", r.events, r.faults, r.log_hash);
}

fn summary(reports: &[Report]) {
    let sum = |of: fn(&Report) -> u64| reports.iter().map(of).sum::<u64>();
    let broken = reports.iter().filter(|r| r.violation.is_some()).count();
    outln!("{} simulations, {broken} with a violated invariant, {} events", reports.len(), sum(|r| r.events));
    outln!("  requests     {} completed, {} too long", sum(|r| r.finished as u64), sum(|r| r.too_long as u64));
    outln!("  cached       {} of {} prompt tokens", sum(|r| r.cached_tokens), sum(|r| r.prompt_tokens));
    outln!("  loans        {} granted, {} expired, {} lost", sum(|r| r.loans), sum(|r| r.lapsed), sum(|r| r.lost));
    outln!("  data         {} rBlocks moved, {} exchanges", sum(|r| r.moves), sum(|r| r.exchanges));
    outln!("  failures     {} rejected operations, {} recoveries", sum(|r| r.failed_closed), sum(|r| r.recoveries));
}
