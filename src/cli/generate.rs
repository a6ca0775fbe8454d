//! `distkv generate`: prints one completion, computed by a single node or a small in-process cluster.

use std::io::{IsTerminal, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use clap::ArgGroup;
use distkv_command::args::model::ModelArg;
use distkv_command::args::options::{EngineOptions, FabricOptions};
use distkv_command::args::tower::TowerOptions;
use distkv_engine::attention::stats::Stage;
use distkv_engine::engine::{FinishReason, Output, Request};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::{Instance, NodeConfig};
use distkv_model::load::ModelFiles;
use distkv_model::sampler::SamplingParams;
use distkv_model::vision::{ImageFile, PromptImage, image_mark};
use distkv_support::text_file;
use distkv_text::chat::Chat;
use distkv_text::tokenizer::{Purpose, Tokenizer};
use distkv_tools::bench::report::Report;
use hdrhistogram::Histogram;
use serde_json::json;

use super::output::outln;

/// How long the nodes of an in-process cluster wait for each other. Only a hang reaches it.
const NODE_TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments of `distkv generate`.
#[derive(clap::Args)]
#[command(group = ArgGroup::new("what").args(["MODEL", "model"]).required(true).multiple(true))]
#[command(after_help = "Examples:
  distkv generate smollm2.gguf -p 'The capital of France is'
  distkv generate DIR --chat --prompt-file book.txt --nodes 4 --kv-tokens-per-node 2048")]
pub struct Args {
    #[command(flatten)]
    model: ModelArg,
    /// Prompt text.
    #[arg(short, long, conflicts_with = "prompt_file", display_order = 2)]
    prompt: Option<String>,
    /// Read the prompt from a file. Without this or --prompt, it is read from stdin.
    #[arg(long, display_order = 2)]
    prompt_file: Option<PathBuf>,
    /// Apply the model's chat template to the prompt.
    #[arg(long, display_order = 2)]
    chat: bool,
    /// An image file that precedes the prompt; may be repeated. Implies --chat.
    #[arg(long, value_name = "FILE", display_order = 2)]
    image: Vec<PathBuf>,
    /// Maximum number of tokens to generate.
    #[arg(long, display_order = 3, default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..))]
    max_tokens: u32,
    /// Sampling temperature; 0 is greedy.
    #[arg(long, display_order = 3, default_value_t = 0.0)]
    temperature: f32,
    /// Top-p (nucleus) sampling threshold.
    #[arg(long, display_order = 3, default_value_t = 1.0)]
    top_p: f32,
    /// Sampling seed; the same seed gives the same text.
    #[arg(long, help_heading = "Requests")]
    seed: Option<u64>,
    /// Keep generating after the EOS token.
    #[arg(long, help_heading = "Requests")]
    ignore_eos: bool,
    /// Add BIAS, from -100 to 100, to the logit of the token with this id; may be repeated.
    #[arg(long, value_name = "TOKEN=BIAS", value_parser = logit_bias, help_heading = "Requests")]
    logit_bias: Vec<(u32, f32)>,
    /// Number of in-process nodes: one runs the model and the others lend KV cache memory, on the same --device.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64), help_heading = "Cluster")]
    nodes: u32,
    /// KV cache size of each node, in tokens [default: the model's maximum context length].
    #[arg(long, help_heading = "Memory")]
    kv_tokens_per_node: Option<usize>,
    /// Print the latency of remote attention exchanges by stage.
    #[arg(long, help_heading = "Cluster")]
    stages: bool,
    /// Print one JSON object instead of text.
    #[arg(long, display_order = 4)]
    json: bool,
    #[command(flatten)]
    engine: EngineOptions,
    #[command(flatten)]
    tower: TowerOptions,
    #[command(flatten)]
    fabric: FabricOptions,
}

fn logit_bias(text: &str) -> Result<(u32, f32), &'static str> {
    let parsed = text.split_once('=').and_then(|(token, bias)| token.parse().ok().zip(bias.parse().ok()));
    parsed.ok_or("must be a token id and a number, such as 42=-1.5")
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let files = if args.image.is_empty() { args.model.open() } else { args.tower.open(&args.model) }?;
    files.check_generates()?;
    distkv_command::args::speculation::warn_of_missing_head(&files);
    let tokenizer = files.tokenizer.as_ref().ok_or_else(|| anyhow!("the model has no tokenizer"))?;
    let (prompt, images) = prompt(&args, &files, tokenizer)?;
    let sampling = SamplingParams {
        temperature: args.temperature,
        top_p: args.top_p,
        seed: args.seed,
        logit_bias: args.logit_bias.clone(),
        ..SamplingParams::default()
    };
    sampling.validate()?;

    let cluster = Cluster::start(&args, &files)?;
    let load_time = cluster.load_time;
    let prompt_len = prompt.len();
    let request = Request {
        adapter: None,
        inputs: Vec::new(),
        prompt: prompt.into(),
        images,
        sampling,
        max_tokens: args.max_tokens as usize,
        stop_tokens: if args.ignore_eos { Vec::new() } else { files.config.eos.clone() },
        prompt_logprobs: false,
        resume: Vec::new(),
        salt: Default::default(),
        flow: Default::default(),
    };
    let completion = complete(&args, &cluster.node, tokenizer, request)?;
    let (engine, exchange) = (cluster.node.handle().cloned(), cluster.node.exchange().histograms());
    cluster.stop();
    // The engine publishes the last step's counters after its tokens.
    let stats = engine.map(|engine| engine.stats()).unwrap_or_default();

    let Completion { ttft, total, .. } = completion;
    let prefill = prompt_len as f64 / ttft.as_secs_f64();
    let decode = completion.ids.len().saturating_sub(1) as f64 / (total - ttft).as_secs_f64().max(1e-9);
    if args.json {
        let finish = match completion.finish {
            FinishReason::Stop => "stop",
            FinishReason::Length => "length",
            FinishReason::Abort => "abort",
        };
        let timings = json!({
            "load_s": load_time.as_secs_f64(),
            "prefill_s": ttft.as_secs_f64(),
            "prefill_tokens_per_s": prefill,
            "decode_tokens_per_s": decode,
            "total_s": total.as_secs_f64(),
        });
        let object = json!({
            "prompt_tokens": prompt_len,
            "tokens": completion.ids,
            "text": completion.text,
            "finish_reason": finish,
            "timings": timings,
            "exchange": stages_json(&exchange),
            "speculation": {
                "proposed_tokens": stats.speculation.proposed_tokens,
                "accepted_tokens": stats.speculation.accepted.iter().sum::<u64>(),
            },
        });
        outln!("{object}");
        return Ok(());
    }
    outln!("");
    eprintln!(
        "{prompt_len} prompt tokens in {:.2} s ({prefill:.0}/s), {} generated ({decode:.1}/s), {} local rBlocks of {} tokens, {} node(s)",
        ttft.as_secs_f64(),
        completion.ids.len(),
        stats.blocks.total,
        args.engine.block_tokens,
        args.nodes,
    );
    if args.stages {
        let mut report = Report::new("remote attention latency by stage, per layer and creditor");
        exchange.into_iter().for_each(|(stage, times)| report.latency(stage.name(), times));
        eprint!("{}", report.table());
    }
    Ok(())
}

/// Reads and tokenizes the prompt.
fn prompt(args: &Args, files: &ModelFiles, tokenizer: &Tokenizer) -> anyhow::Result<(Vec<u32>, Vec<PromptImage>)> {
    let text = prompt_text(args)?;
    if !args.image.is_empty() {
        let vision =
            files.vision.as_ref().context("--image: the model has no vision tower; for GGUF, pass --mmproj")?;
        let read = |path: &PathBuf| anyhow::Ok(Some(ImageFile::new(&std::fs::read(path)?)?));
        let images = args.image.iter().map(|path| read(path).with_context(|| format!("--image {}", path.display())));
        let content: String = (0..args.image.len()).map(image_mark).chain([text]).collect();
        let chat = Chat { messages: vec![json!({"role": "user", "content": content})], ..Chat::default() };
        let images = images.collect::<anyhow::Result<Vec<_>>>()?;
        let (prompt, images) = vision.prompt((files.chat()?, tokenizer), &chat, &images, false, Purpose::Local)?;
        return Ok((prompt.tokens, images));
    }
    let prompt = if args.chat {
        let messages = vec![json!({"role": "user", "content": text})];
        files.chat()?.prompt(tokenizer, &Chat { messages, ..Chat::default() }, false, Purpose::Local)?.tokens
    } else {
        tokenizer.encode(&text, true)?
    };
    if prompt.is_empty() {
        bail!("the prompt is empty: pass --prompt, --prompt-file or text on stdin");
    }
    Ok((prompt, Vec::new()))
}

/// An in-process cluster.
struct Cluster {
    /// The node that runs the model.
    node: Instance,
    load_time: Duration,
    lenders: Vec<Instance>,
}

impl Cluster {
    /// Starts the nodes and waits until they have joined.
    fn start(args: &Args, files: &ModelFiles) -> anyhow::Result<Self> {
        let tokens = args.kv_tokens_per_node.unwrap_or(files.config.max_positions);
        let kv_bytes = args.engine.kv_bytes(&files.config, tokens);
        let threads = args.engine.threads();
        let mut config = private_cluster(&args.fabric)?;
        let engine = |config: &NodeConfig| {
            let mut parts = args.engine.model_parts(files, Some(kv_bytes), threads)?;
            if args.nodes == 1 {
                parts.gpu.request.limit_to(distkv_engine::qualify::SOLO_FEATURES);
            }
            anyhow::Ok(Instance::engine(config, parts)?)
        };
        let mut lenders = Vec::new();
        for _ in 1..args.nodes {
            lenders.push(match args.engine.device {
                DeviceName::Cpu => Instance::lender(&config, kv_bytes)?,
                // Only a node that runs the model can lend GPU memory, because it must compute attention on that GPU.
                DeviceName::Cuda(_) => engine(&config)?,
            });
        }
        config.join = lenders.iter().map(|n| n.control_address().to_string()).collect();
        config.lend = 0.0;
        let loading = Instant::now();
        let node = engine(&config)?;
        let load_time = loading.elapsed();
        await_members(&node, lenders.len())?;
        Ok(Self { node, load_time, lenders })
    }

    fn stop(self) {
        self.node.stop();
        self.lenders.into_iter().for_each(Instance::stop);
    }
}

/// The generated output and its timing.
struct Completion {
    ids: Vec<u32>,
    text: String,
    finish: FinishReason,
    /// Time to first token.
    ttft: Duration,
    total: Duration,
}

/// Runs the request and prints the text as it streams.
fn complete(args: &Args, node: &Instance, tokenizer: &Tokenizer, request: Request) -> anyhow::Result<Completion> {
    let handle = node.handle().ok_or_else(|| anyhow!("the node runs no model"))?;
    let started = Instant::now();
    let mut stream = handle.submit(request).map_err(|e| anyhow!(e))?;
    let mut decoder = tokenizer.stream();
    let (mut ids, mut text, mut ttft) = (Vec::new(), String::new(), None);
    let finish = loop {
        match stream.blocking_next() {
            Some(Output::Token { id, .. }) => {
                ttft.get_or_insert_with(|| started.elapsed());
                ids.push(id);
                if let Some(piece) = decoder.push(id)? {
                    emit(args, &piece)?;
                    text.push_str(&piece);
                }
            }
            Some(Output::Finished { reason }) => break reason,
            Some(Output::Failed(error)) => bail!("generation failed: {error}"),
            Some(_) => {}
            None => bail!("generation failed: the engine stopped"),
        }
    };
    let total = started.elapsed();
    let rest = decoder.finish();
    emit(args, &rest)?;
    text.push_str(&rest);
    Ok(Completion { ids, text, finish, ttft: ttft.unwrap_or(total), total })
}

/// Configuration for an in-process cluster, which no other node can join.
pub fn private_cluster(fabric: &FabricOptions) -> anyhow::Result<NodeConfig> {
    let anywhere = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
    let mut config = FabricOptions { is_private: true, ..fabric.clone() }.node(anywhere, 1.0, 1, false)?;
    // The nodes of one process cannot die separately, so a silent one is only waiting for a core.
    config.tuning.suspicion = config.tuning.suspicion.max(NODE_TIMEOUT);
    config.tuning.lost_after = config.tuning.lost_after.max(NODE_TIMEOUT);
    Ok(config)
}

fn stages_json(stages: &[(Stage, Histogram<u64>)]) -> serde_json::Value {
    let us = |ns: u64| ns as f64 / 1e3;
    stages
        .iter()
        .filter(|(_, h)| !h.is_empty())
        .map(|(stage, h)| {
            let figures = json!({
                "count": h.len(),
                "p50_us": us(h.value_at_quantile(0.5)),
                "p99_us": us(h.value_at_quantile(0.99)),
                "min_us": us(h.min()),
            });
            (stage.name().to_string(), figures)
        })
        .collect::<serde_json::Map<_, _>>()
        .into()
}

fn prompt_text(args: &Args) -> anyhow::Result<String> {
    if let Some(prompt) = &args.prompt {
        return Ok(prompt.clone());
    }
    if let Some(path) = &args.prompt_file {
        return text_file::read(path).with_context(|| format!("--prompt-file {}", path.display()));
    }
    if std::io::stdin().is_terminal() {
        eprintln!("reading the prompt from the terminal; end it with Ctrl-D");
    }
    let mut text = Vec::new();
    std::io::stdin().read_to_end(&mut text).context("cannot read the prompt from stdin")?;
    text_file::decode(&text).context("cannot read the prompt from stdin")
}

fn emit(args: &Args, piece: &str) -> anyhow::Result<()> {
    if !args.json {
        distkv_support::write_stdout(piece)?;
    }
    Ok(())
}

/// Waits until `count` other members are up and the engine knows what they lend. Until then it would reject a long prompt.
fn await_members(node: &Instance, count: usize) -> anyhow::Result<()> {
    let (view, deadline) = (node.view(), Instant::now() + NODE_TIMEOUT);
    while view.members() < count || !view.covers_lendable_memory(&node.stats()) {
        if Instant::now() > deadline {
            bail!("the memory of the cluster's {count} other node(s) was not available within {NODE_TIMEOUT:?}");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}
