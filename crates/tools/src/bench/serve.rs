//! `distkv bench serve`: load generator for any OpenAI-compatible server, measuring client-side latency.
//!
//! `--clients` runs a closed loop: each client waits for its response before sending again. `--rate` and `--trace` run
//! an open loop and measure latency from the scheduled arrival time, which avoids coordinated omission. In a trace, a
//! turn of a session that has no timestamp is scheduled when the session's previous request ends, and so is every
//! later turn of `--sessions`.
//!
//! TTFT ends at the first event with text, and inter-token latency is the time between two such events. Time per output
//! token is a request's mean after its first token. Token counts come from the server's `usage`. Prompts are random
//! words, new in every run, so they miss a prefix cache. A load generator that falls behind needs its own core.

mod client;
mod events;
mod load;
mod metrics;
#[cfg(test)]
mod mock;
mod prompts;
mod template;
mod tls;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use distkv_command::args::json_object;
use distkv_command::args::requests::{Tokens, TraceFormat, read_trace, token_count};
use distkv_command::args::sessions::{SESSION_TIME, SessionArgs};
use distkv_support::progress_style;
use distkv_support::web::{api_base, openai_key};
use distkv_workload::sessions::ClosedLoop;
use distkv_workload::{Job, Synthetic, mix};
use indicatif::ProgressBar;
use serde_json::{Map, Value};

use super::report::{Output, Report};
use client::Client;
use load::{Pace, Requester, drive};
use metrics::{Limits, ServerMetrics};
use prompts::{PromptSource, Scale};
use template::{RequestTemplate, Route};

/// Arguments of `distkv bench serve`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  distkv bench serve http://127.0.0.1:8000 --clients 1,4,16 --prompt 1K --answer 128
  distkv bench serve http://127.0.0.1:8000 --rate 2 --limit-ttft-ms 500 --limit-itl-ms 50
  distkv bench serve http://127.0.0.1:8000 --trace conversation.jsonl --speed 2 --plot latency.svg
  distkv bench serve http://127.0.0.1:8000 --sessions kv-cache-tester --users 8,16,32 --gpus 8 --plot agents.svg")]
pub struct Args {
    /// Base URL of the server. Several servers of the same model get the requests round-robin.
    #[arg(env = "DISTKV_URL", default_value = "http://127.0.0.1:8000")]
    url: Vec<String>,
    /// Model name to request [default: the first that the server lists].
    #[arg(short, long, value_name = "NAME")]
    model: Option<String>,
    /// API key of the server [default: OPENAI_API_KEY, for the server of OPENAI_BASE_URL].
    #[arg(long, env = "DISTKV_API_KEY", hide_env_values = true)]
    api_key: Option<String>,
    /// CA certificates (PEM) to trust for https:// URLs [default: the system's].
    #[arg(long, env = "DISTKV_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// API endpoint to benchmark.
    #[arg(long, value_enum, default_value_t)]
    route: Route,
    /// Concurrency: each client sends its next request when the last one finishes. A list runs one measurement each.
    #[arg(long, value_delimiter = ',', default_value = "1", conflicts_with = "sessions", help_heading = "Load")]
    clients: Vec<usize>,
    /// Send requests at this rate per second (Poisson arrivals) instead, whether or not the server keeps up.
    #[arg(long, value_delimiter = ',', conflicts_with = "clients", help_heading = "Load")]
    rate: Vec<f64>,
    /// Replay the arrival times and lengths of a trace file instead. In Mooncake's format, a request without a
    /// `timestamp` follows the end of the previous one with its `session_id`, after `delay` ms.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["clients", "rate"], help_heading = "Load")]
    trace: Option<PathBuf>,
    /// Trace format [default: detected from the first line].
    #[arg(long, requires = "trace", help_heading = "Load")]
    format: Option<TraceFormat>,
    /// Speedup factor for the trace's arrival times.
    #[arg(long, requires = "trace", default_value_t = 1.0, help_heading = "Load")]
    speed: f64,
    /// Maximum number of requests per measurement.
    #[arg(long, help_heading = "Load")]
    requests: Option<usize>,
    /// Duration of each measurement, in seconds; requests in flight then finish. Defaults to 30 unless --requests or
    /// --trace sets the end, and to 1200 for --sessions, of which the first fifth does not count.
    #[arg(long, help_heading = "Load")]
    seconds: Option<f64>,
    /// Warmup requests before each measurement [default: one per client].
    #[arg(long, value_name = "COUNT", help_heading = "Load")]
    warm_up: Option<usize>,
    /// Request timeout, in seconds.
    #[arg(long, default_value_t = 600.0, help_heading = "Load")]
    timeout: f64,
    /// Input length in tokens, e.g. 1K or 1K-8K. Prompts are random words that differ in every run.
    #[arg(long, value_name = "A-B", default_value = "512", conflicts_with = "trace", help_heading = "Requests")]
    prompt: Tokens,
    /// Output length in tokens, e.g. 128 or 50-500.
    #[arg(long, value_name = "A-B", default_value = "128", conflicts_with = "trace", help_heading = "Requests")]
    answer: Tokens,
    /// Texts per request for embeddings or reranking, each as long as --prompt.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=2048), help_heading = "Requests")]
    texts: u16,
    /// Length in tokens of a prefix shared by all prompts, to exercise prefix caching.
    #[arg(long, value_name = "TOKENS", conflicts_with_all = ["trace", "sessions"], help_heading = "Requests")]
    shared_prefix: Option<u32>,
    /// Read prompts from a file, one per line: plain text, or JSON with `prompt` or `messages` and optional extra
    /// request `fields`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["prompt", "shared_prefix", "trace", "sessions"])]
    #[arg(help_heading = "Requests")]
    prompts: Option<PathBuf>,
    /// Let responses stop at EOS. By default `ignore_eos` and `min_tokens` force the length given by --answer, if the
    /// server accepts them.
    #[arg(long, help_heading = "Requests")]
    natural_end: bool,
    /// Extra fields for every request, as a JSON object, e.g. '{"temperature": 0}'.
    #[arg(long, value_name = "JSON", value_parser = json_object, help_heading = "Requests")]
    fields: Option<Map<String, Value>>,
    /// Random seed for arrival times and lengths.
    #[arg(long, default_value_t = 1, help_heading = "Requests")]
    seed: u64,
    #[command(flatten, next_help_heading = "Sessions")]
    agents: SessionArgs,
    /// End a conversation of --sessions before its first turn with more tokens, such as 128K.
    #[arg(long, value_name = "TOKENS", requires = "sessions", value_parser = token_count, help_heading = "Sessions")]
    max_model_len: Option<u32>,
    /// The server's GPUs, by which the throughput of --sessions is divided.
    #[arg(long, default_value_t = 1, requires = "sessions", help_heading = "Sessions")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    gpus: u32,
    #[command(flatten, next_help_heading = None)]
    limits: Limits,
    #[command(flatten)]
    output: Output,
}

/// Default duration of a measurement, in seconds.
const DEFAULT_SECONDS: f64 = 30.0;
/// Number of request lengths to sample for a time-bounded closed loop; they repeat after that.
const SAMPLED_LENGTHS: usize = 10_000;

/// The workload of one measurement: one client count, request rate or trace.
struct Load {
    /// Prefix of this measurement's rows in the report; empty if there is only one.
    name: String,
    pace: Pace,
    jobs: Vec<Job>,
    time: Option<Duration>,
    warm_up: usize,
    sessions: Option<ClosedLoop>,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let positive = |name: &str, value: f64| {
        ensure!(value > 0.0 && value <= 1e9, "{name} {value}: must be greater than 0 and at most 1e9");
        Ok(())
    };
    args.rate.iter().try_for_each(|rate| positive("--rate", *rate))?;
    [("--speed", args.speed), ("--timeout", args.timeout), ("--seconds", args.seconds.unwrap_or(1.0))]
        .into_iter()
        .try_for_each(|(name, value)| positive(name, value))?;
    ensure!(args.clients.iter().all(|clients| (1..=65_536).contains(clients)), "--clients must be 1 to 65536");
    ensure!(args.requests != Some(0), "--requests must be at least 1");
    let is_generated = args.trace.is_none() && args.agents.sessions.is_none();
    ensure!(args.route.generates() || is_generated, "embeddings and reranking take neither --trace nor --sessions");
    ensure!(!args.route.generates() || args.texts == 1, "--texts needs --route embeddings or --route rerank");
    let loads = loads(&args)?;
    // One thread is enough: the client mostly waits and takes timestamps.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start tokio")?;
    let (report, error) = runtime.block_on(measure(&args, loads))?;
    // Cancels requests still in flight after Ctrl-C.
    drop(runtime);
    report.emit(&args.output)?;
    match error {
        Some(error) => bail!("all requests failed: {error}"),
        None => Ok(()),
    }
}

fn loads(args: &Args) -> anyhow::Result<Vec<Load>> {
    let time = args.seconds.map(Duration::from_secs_f64);
    if let Some(mut recordings) = args.agents.recordings(args.max_model_len)? {
        let load = |(&users, level): (&u32, u64)| {
            let sessions = ClosedLoop { users: users as usize, time: time.unwrap_or(SESSION_TIME), seed: args.seed };
            let mut jobs = recordings.jobs(sessions)?;
            // Otherwise the conversations would be in the server's cache from the previous measurement.
            jobs.iter_mut().flat_map(|job| &mut job.shared).for_each(|id| *id = mix(*id, level));
            let name = if args.agents.users.len() > 1 { format!("{users} users: ") } else { String::new() };
            Ok(Load { name, pace: Pace::Timed, jobs, time: Some(sessions.time), warm_up: 0, sessions: Some(sessions) })
        };
        return args.agents.users.iter().zip(0..).map(load).collect();
    }
    if let Some(path) = &args.trace {
        let mut jobs = read_trace(path, args.format, args.requests.unwrap_or(usize::MAX), args.speed)?;
        jobs.retain(|job| time.is_none_or(|time| job.at < time));
        return Ok(vec![Load {
            name: String::new(),
            pace: Pace::Timed,
            jobs,
            time,
            warm_up: args.warm_up.unwrap_or(1),
            sessions: None,
        }]);
    }
    let time = time.or_else(|| args.requests.is_none().then(|| Duration::from_secs_f64(DEFAULT_SECONDS)));
    let jobs = |rate: f64, count: usize| {
        let prompt = (args.prompt.0, args.prompt.1);
        let answer = (args.answer.0, args.answer.1);
        let synthetic = Synthetic { requests: count, rate, prompt, output: answer, long_share: 0.0, long: prompt };
        let mut jobs = synthetic.jobs(args.seed);
        for job in jobs.iter_mut().filter(|_| !args.route.generates()) {
            job.prompt = job.prompt.saturating_mul(args.texts.into());
            job.output = 0;
        }
        if let Some(tokens) = args.shared_prefix {
            jobs.iter_mut().for_each(|job| (job.shared, job.shared_tokens) = (vec![0], tokens));
        }
        jobs
    };
    if !args.rate.is_empty() {
        let load = |rate: &f64| {
            // Generate five standard deviations more arrivals than expected; they run out about once in a million runs.
            let expected = time.map_or(f64::MAX, |time| rate * time.as_secs_f64());
            let enough = (expected + 5.0 * expected.sqrt() + 10.0) as usize;
            let mut jobs = jobs(*rate, args.requests.unwrap_or(usize::MAX).min(enough));
            jobs.retain(|job| time.is_none_or(|time| job.at < time));
            let name = if args.rate.len() > 1 { format!("{rate}/s: ") } else { String::new() };
            Load { name, pace: Pace::Timed, jobs, time: None, warm_up: args.warm_up.unwrap_or(1), sessions: None }
        };
        return Ok(args.rate.iter().map(load).collect());
    }
    let load = |clients: &usize| {
        let name = if args.clients.len() > 1 { format!("{}: ", client_count(*clients)) } else { String::new() };
        let jobs = jobs(1.0, args.requests.unwrap_or(SAMPLED_LENGTHS));
        Load {
            name,
            pace: Pace::Clients(*clients),
            jobs,
            time,
            warm_up: args.warm_up.unwrap_or(*clients),
            sessions: None,
        }
    };
    Ok(args.clients.iter().map(load).collect())
}

/// Probes the first server's supported fields and tokenizer. Also returns notes for the report.
async fn prepare(args: &Args, loads: &[Load]) -> anyhow::Result<(Requester, Vec<&'static str>)> {
    let given = args.api_key.clone().filter(|key| !key.is_empty());
    let timeout = Duration::from_secs_f64(args.timeout);
    let mut clients = Vec::new();
    for url in &args.url {
        let key = given.clone().or_else(|| openai_key(url, |name| std::env::var(name).ok()));
        clients.push(Client::new(&api_base(url), key.as_deref(), args.tls_ca.as_deref(), timeout).await?);
    }
    let extra = args.fields.clone().unwrap_or_default();
    let model = args.model.as_deref();
    let template =
        RequestTemplate::probe(&clients[0], (args.route, args.texts.into()), model, extra, args.natural_end).await?;
    for client in &clients[1..] {
        if let Err(error) = template.send(client, prompts::Prompt::Text("word".into()), 1).await {
            bail!("probe request to {} failed: {error}", client.url(args.route.path()));
        }
    }
    let mut notes = Vec::new();
    if args.route.generates() && !args.natural_end && !template.optional.ignore_eos {
        notes.push("the server accepts neither ignore_eos nor min_tokens: responses may end early");
    }
    if let Some(path) = &args.prompts {
        let source = PromptSource::File(prompts::from_file(path)?);
        return Ok((Requester { clients, template, source }, notes));
    }
    let mut lengths: Vec<_> = loads.iter().flat_map(|load| &load.jobs).map(|job| job.prompt).collect();
    lengths.sort_unstable();
    let median = lengths.get(lengths.len() / 2).copied().unwrap_or(1) / u32::from(args.texts);
    let scale = template.scale(&clients[0], median).await?;
    if scale.is_none() {
        notes.push("the server does not report prompt tokens: assuming one token per word");
    }
    let source = PromptSource::Random { scale: scale.unwrap_or(Scale { fixed: 0.0, each: 1.0 }), salt: rand::random() };
    Ok((Requester { clients, template, source }, notes))
}

/// Runs the measurements in order. Also returns an error if every request of the last one failed.
async fn measure(args: &Args, loads: Vec<Load>) -> anyhow::Result<(Report, Option<client::RequestError>)> {
    let (asker, notes) = prepare(args, &loads).await?;
    let urls = args.url.join(", ");
    let mut report = Report::new(format!("{} at {urls}: {}", asker.template.model, describe(args)));
    notes.into_iter().for_each(|note| report.note(note));
    let asker = Arc::new(asker);
    let mut interrupt = std::pin::pin!(async { drop(tokio::signal::ctrl_c().await) });
    let mut error = None;
    let mut number = 0;
    for Load { name, pace, jobs, time, warm_up, sessions } in loads {
        // Request numbers seed the prompts, so they must not repeat.
        let mut numbered = |jobs: Vec<Job>, count: usize| {
            let first = number;
            number += count as u64;
            (first..).zip(jobs.into_iter().cycle()).take(count)
        };
        if warm_up > 0 {
            let clients = match pace {
                Pace::Clients(clients) => clients,
                Pace::Timed => 1,
            };
            let jobs = numbered(jobs.clone(), warm_up);
            let pace = Pace::Clients(clients);
            let begin = Instant::now();
            let mut warm = ServerMetrics::new(args.limits, begin);
            let stopped = drive(&asker, jobs, pace, None, &mut warm, begin, &mut interrupt, |_| {}).await;
            if let Some(error) = warm.all_failed() {
                bail!("warmup requests to {urls} failed: {error}");
            }
            if stopped {
                report.note("stopped by Ctrl-C during the warm-up");
                break;
            }
        }
        let endless = pace != Pace::Timed && time.is_some() && args.requests.is_none();
        let count = if endless { 1 << 40 } else { jobs.len() };
        let bar = bar(&name, (!endless && sessions.is_none()).then_some(count as u64));
        let jobs = numbered(jobs, count);
        let begin = Instant::now();
        let mut metrics = match sessions.map(|sessions| sessions.window()) {
            Some(window) => ServerMetrics::within(args.limits, begin + window.start..begin + window.end),
            None => ServerMetrics::new(args.limits, begin),
        };
        let watch = |metrics: &ServerMetrics| {
            bar.set_position(metrics.ended());
            if metrics.failed() > 0 {
                bar.set_message(format!(", {} failed", metrics.failed()));
            }
        };
        let stopped = drive(&asker, jobs, pace, time, &mut metrics, begin, &mut interrupt, watch).await;
        bar.finish_and_clear();
        error = metrics.all_failed().cloned().filter(|_| !stopped);
        let point =
            sessions.filter(|_| !stopped).and_then(|it| metrics.point(&asker.template.model, it.users, args.gpus));
        point.into_iter().for_each(|point| report.point(point));
        metrics.add_to_report(&name, &mut report);
        if stopped {
            report.note("stopped by Ctrl-C: unfinished requests are not counted");
            break;
        }
    }
    Ok((report, error))
}

fn describe(args: &Args) -> String {
    let list = |numbers: Vec<String>| numbers.join(", ");
    match &args.trace {
        Some(path) => format!("{} at {}x speed", path.display(), args.speed),
        None if args.agents.sessions.is_some() => "sessions of agents".into(),
        None if args.rate.is_empty() => list(args.clients.iter().map(|clients| client_count(*clients)).collect()),
        None => format!("{} requests/s", list(args.rate.iter().map(f64::to_string).collect())),
    }
}

fn client_count(clients: usize) -> String {
    if clients == 1 { "1 client".into() } else { format!("{clients} clients") }
}

fn bar(name: &str, requests: Option<u64>) -> ProgressBar {
    let bar = requests.map_or_else(ProgressBar::no_length, ProgressBar::new);
    let of = if requests.is_some() { "/{len}" } else { "" };
    bar.set_style(progress_style(&format!("{{prefix}}{{pos}}{of} requests{{msg}}, {{elapsed}}")));
    bar.set_prefix(name.to_owned());
    bar
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    fn loads_of(args: &[&str]) -> Vec<Load> {
        loads(&Cli::try_parse_from([&["bench"], args].concat()).unwrap().args).unwrap()
    }

    #[test]
    fn arrivals_are_seeded_poisson_at_the_requested_rate() {
        let times = |args: &[&str]| loads_of(args)[0].jobs.iter().map(|job| job.at).collect::<Vec<_>>();
        let ten = times(&["--rate", "10", "--seconds", "100"]);
        // Allow five standard deviations of the Poisson arrival count.
        assert!(ten.len().abs_diff(1000) < 158, "{}", ten.len());
        assert!(ten.is_sorted() && ten.last().unwrap().as_secs_f64() > 95.0);
        // Exponential inter-arrival times: the standard deviation equals the mean.
        let gaps: Vec<f64> = ten.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64()).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let deviation = (gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64).sqrt();
        assert!((0.8..1.2).contains(&(deviation / mean)), "{deviation} {mean}");
        assert_eq!(ten, times(&["--rate", "10", "--seconds", "100"]));
        assert_ne!(ten, times(&["--rate", "10", "--seconds", "100", "--seed", "2"]));
        assert_eq!(times(&["--rate", "10", "--requests", "7"]).len(), 7);
    }

    #[test]
    fn every_measurement_is_bounded() {
        let ends = |args: &[&str]| loads_of(args).iter().map(|load| (load.pace, load.time)).collect::<Vec<_>>();
        let one = Pace::Clients(1);
        let four = Pace::Clients(4);
        assert_eq!(ends(&[]), [(one, Some(Duration::from_secs(30)))]);
        assert_eq!(ends(&["--clients", "1,4", "--requests", "9"]), [(one, None), (four, None)]);
        let trace = tempfile::NamedTempFile::new().unwrap();
        let text = "TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16 00:00:01,3,4\n2023-11-16 00:00:05,5,6\n";
        std::fs::write(trace.path(), text).unwrap();
        let path = trace.path().to_str().unwrap();
        let load = &loads_of(&["--trace", path, "--speed", "2"])[0];
        assert_eq!((load.pace, load.jobs.len(), load.jobs[1].at), (Pace::Timed, 2, Duration::from_secs(2)));
        assert_eq!(loads_of(&["--trace", path, "--seconds", "3"])[0].jobs.len(), 1);
    }

    #[test]
    fn conflicting_options_are_rejected() {
        for args in [
            &["--rate", "1", "--clients", "2"][..],
            &["--trace", "a", "--rate", "1"],
            &["--speed", "2"],
            &["--trace", "a", "--prompt", "1"],
        ] {
            assert!(Cli::try_parse_from([&["bench"], args].concat()).is_err(), "{args:?}");
        }
    }
}
