//! `distkv generate`: prints one completion, computed by a single node or a small in-process cluster.

use std::io::{IsTerminal, Read};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::ArgGroup;
use distkv_command::args::model::ModelArg;
use distkv_command::args::options::{EngineOptions, FabricOptions};
use distkv_command::args::tower::TowerOptions;
use distkv_command::serve::ServeOptions;
use distkv_engine::attention::stats::Stage;
use distkv_model::load::ModelFiles;
use distkv_model::sampler::SamplingParams;
use distkv_model::vision::ImageFile;
use distkv_node::lifecycle::PrivateCluster;
use distkv_server::{LocalApi, LocalReply};
use distkv_support::text_file;
use distkv_tools::bench::report::Report;
use hdrhistogram::Histogram;
use serde_json::{Value, json};

use super::output::outln;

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
    let body = request(&args, &files)?;
    let mut options = ServeOptions {
        fabric: args.fabric.clone(),
        ..ServeOptions::of_command(args.model.clone(), args.engine.clone())
    };
    // The model's own sampling defaults do not apply.
    options.vllm.generation_config = "vllm".into();
    let kv_bytes = args.engine.kv_bytes(&files.config, args.kv_tokens_per_node.unwrap_or(files.config.max_positions));
    let (cluster, node) = PrivateCluster::start(&options, &files, args.nodes as usize, Some(kv_bytes))?;
    let load_time = cluster.load_time;
    let mut text = String::new();
    let print = |piece: String| {
        text += &piece;
        Ok(if args.json { Ok(()) } else { distkv_support::write_stdout(&piece) }?)
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let LocalReply { prompt_tokens: prompt_len, tokens, finish_reason, ttft, total } =
        runtime.block_on(async { LocalApi::start(node).complete(body, print).await })?;
    drop(runtime);
    let engine = cluster.instance.handle().cloned();
    let exchange = cluster.instance.exchange().histograms();
    cluster.stop();
    // The engine publishes the last step's counters after its tokens.
    let stats = engine.map(|engine| engine.stats()).unwrap_or_default();

    let prefill = prompt_len as f64 / ttft.as_secs_f64();
    let decode = tokens.len().saturating_sub(1) as f64 / (total - ttft).as_secs_f64().max(1e-9);
    if args.json {
        let timings = json!({
            "load_s": load_time.as_secs_f64(),
            "prefill_s": ttft.as_secs_f64(),
            "prefill_tokens_per_s": prefill,
            "decode_tokens_per_s": decode,
            "total_s": total.as_secs_f64(),
        });
        let object = json!({
            "prompt_tokens": prompt_len,
            "tokens": tokens,
            "text": text,
            "finish_reason": finish_reason,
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
        tokens.len(),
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

/// The body of the completion or the chat. The most usual mistakes are found here, before the model loads.
fn request(args: &Args, files: &ModelFiles) -> anyhow::Result<Value> {
    let Args { temperature, top_p, seed, ref logit_bias, max_tokens, ignore_eos, .. } = *args;
    let tokenizer = files.tokenizer.as_ref().context("the model has no tokenizer")?;
    SamplingParams { temperature, top_p, logit_bias: logit_bias.clone(), ..Default::default() }.validate()?;
    let text = prompt_text(args)?;
    let bias = Value::from_iter(logit_bias.iter().map(|(id, bias)| (id.to_string(), *bias)));
    let mut body = json!({
        "temperature": temperature, "top_p": top_p, "seed": seed, "logit_bias": bias, "max_tokens": max_tokens,
        "ignore_eos": ignore_eos,
    });
    if !args.chat && args.image.is_empty() {
        let is_empty = text.is_empty() && tokenizer.encode("", true)?.is_empty();
        ensure!(!is_empty, "the prompt is empty: pass --prompt, --prompt-file or text on stdin");
        body["prompt"] = text.into();
        return Ok(body);
    }
    files.chat()?;
    ensure!(
        args.image.is_empty() || files.vision.is_some(),
        "--image: the model has no vision tower; for GGUF, pass --mmproj"
    );
    let read = |path: &PathBuf| {
        let file = ImageFile::new(&std::fs::read(path)?)?;
        anyhow::Ok(json!({"type": "image", "base64": STANDARD.encode(file.bytes())}))
    };
    let images = args.image.iter().map(|path| read(path).with_context(|| format!("--image {}", path.display())));
    let content = images.chain([Ok(json!({"type": "text", "text": text}))]).collect::<anyhow::Result<Value>>()?;
    body["messages"] = json!([{"role": "user", "content": content}]);
    Ok(body)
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
