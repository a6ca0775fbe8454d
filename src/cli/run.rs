//! `distkv run`: interactive chat in the terminal.

use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use clap::ArgGroup;
use distkv_command::args::model::ModelArg;
use distkv_command::args::options::EngineOptions;
use distkv_command::serve::ServeOptions;
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::host;
use distkv_model::load::ModelFiles;
use distkv_model::sampler::SamplingParams;
use distkv_node::Node;
use distkv_node::lifecycle::PrivateCluster;
use distkv_server::LocalApi;
use distkv_support::log::status_line;
use distkv_support::text_file;
use distkv_support::web::Trust;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;

use super::chat_backend::{ChatBackend, LocalModel, Piece, Server};

/// Arguments of `distkv run`.
#[derive(clap::Args)]
#[command(group = ArgGroup::new("what").args(["MODEL", "model", "url"]).required(true).multiple(true))]
#[command(after_help = "Ctrl-C stops a response, Ctrl-D ends the chat, and /clear starts a new one.

Examples:
  distkv run smollm2.gguf
  distkv run --url http://127.0.0.1:8000")]
pub struct Args {
    #[command(flatten)]
    model: ModelArg,
    /// Chat with the OpenAI-compatible server at this URL; MODEL is then a served model name [default: its first].
    #[arg(long, display_order = 2)]
    url: Option<String>,
    /// API key for --url.
    #[arg(long, env = "DISTKV_API_KEY", hide_env_values = true, display_order = 3)]
    api_key: Option<String>,
    #[command(flatten)]
    trust: Trust,
    /// System prompt.
    #[arg(long, value_name = "TEXT", display_order = 3)]
    system: Option<String>,
    /// Maximum tokens per response [default: the rest of the context].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), display_order = 3)]
    max_tokens: Option<u32>,
    /// Sampling temperature; 0 is greedy [default: from the model's generation config, else 0].
    #[arg(long, display_order = 3)]
    temperature: Option<f32>,
    /// Top-p (nucleus) sampling threshold.
    #[arg(long, display_order = 3)]
    top_p: Option<f32>,
    /// Sampling seed; the same seed gives the same text.
    #[arg(long, display_order = 3)]
    seed: Option<u64>,
    #[command(flatten)]
    engine: EngineOptions,
}

/// Runs the chat until end of input.
pub fn run(args: Args) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("chat")
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let mut request = json!({});
    for (name, value) in [
        ("max_tokens", args.max_tokens.map(Value::from)),
        ("temperature", args.temperature.map(Value::from)),
        ("top_p", args.top_p.map(Value::from)),
        ("seed", args.seed.map(Value::from)),
    ] {
        value.into_iter().for_each(|value| request[name] = value);
    }
    if let Some(url) = &args.url {
        let model = args.model.explicit_path().map(|name| name.to_string_lossy());
        let server = Server::at(url, (args.api_key.clone(), &args.trust), model.as_deref(), request)?;
        return chat(&runtime, &server, args.system.as_deref());
    }
    let files = args.model.open()?;
    let (cluster, node) = load(&args, &files)?;
    // Default to greedy: at the API's default temperature of 1, small models become incoherent.
    if args.temperature.or(files.generation.temperature).is_none() {
        request["temperature"] = 0.into();
    }
    drop(files);
    let api = runtime.block_on(async { LocalApi::start(node) });
    let result = chat(&runtime, &LocalModel { api, request }, args.system.as_deref());
    drop(runtime);
    cluster.stop();
    result
}

fn load(args: &Args, files: &ModelFiles) -> anyhow::Result<(PrivateCluster, Node)> {
    files.check_generates()?;
    files.chat()?;
    let temperature = args.temperature.unwrap_or(0.0);
    let top_p = args.top_p.unwrap_or(1.0);
    SamplingParams { temperature, top_p, ..Default::default() }.validate()?;
    let max_len = args.engine.max_model_len(&files.config);
    // On a GPU the KV cache takes all free memory. On the CPU it holds one full context, up to 1/4 of free memory.
    let kv_bytes = (args.engine.device == DeviceName::Cpu).then(|| {
        let context = args.engine.kv_bytes(&files.config, max_len);
        context.min(host::free_memory().map_or(usize::MAX, |free| free / 4))
    });
    PrivateCluster::start(&ServeOptions::of_command(args.model.clone(), args.engine.clone()), files, 1, kv_bytes)
}

/// The chat loop. If stdin is not a terminal, the first error ends it.
fn chat(runtime: &tokio::runtime::Runtime, model: &dyn ChatBackend, system: Option<&str>) -> anyhow::Result<()> {
    let terminal = std::io::stdin().is_terminal();
    let prompt = if terminal { "> " } else { "" };
    let stop = Arc::new(Notify::new());
    let responding = Arc::new(AtomicBool::new(false));
    let mut interrupts = {
        let _context = runtime.enter();
        signal(SignalKind::interrupt()).context("cannot install the Ctrl-C handler")?
    };
    let stopped = stop.clone();
    let busy = responding.clone();
    runtime.spawn(async move {
        while interrupts.recv().await.is_some() {
            match busy.load(Ordering::Acquire) {
                true => stopped.notify_waiters(),
                false => eprint!("\nCtrl-D ends the chat\n{prompt}"),
            }
        }
    });
    let begin = || system.map(|text| json!({"role": "system", "content": text})).into_iter().collect::<Vec<_>>();
    let mut messages = begin();
    let mut lines = text_file::lines(std::io::stdin().lock());
    loop {
        eprint!("{prompt}");
        let input = match lines.next() {
            Some(Err(error)) if terminal && error.kind() == std::io::ErrorKind::InvalidData => {
                status_line(format_args!("the line is not UTF-8 text; check the terminal's encoding"));
                continue;
            }
            Some(line) => line.context("cannot read stdin")?,
            None => {
                if terminal {
                    eprintln!();
                }
                return Ok(());
            }
        };
        match input.trim() {
            "" => continue,
            "/clear" => {
                messages = begin();
                continue;
            }
            input => messages.push(json!({"role": "user", "content": input})),
        }
        let mut text = String::new();
        let result = runtime.block_on(async {
            let stop = stop.notified();
            tokio::pin!(stop);
            stop.as_mut().enable();
            responding.store(true, Ordering::Release);
            let mut response = model.respond(&messages)?;
            let mut truncated = false;
            loop {
                let piece = tokio::select! {
                    piece = response.recv() => piece.transpose()?,
                    () = &mut stop => None,
                };
                match piece {
                    Some(Piece::Text(piece)) => {
                        print(&piece)?;
                        text.push_str(&piece);
                    }
                    Some(Piece::Truncated) => truncated = true,
                    None => break,
                }
            }
            print("\n")?;
            if truncated {
                status_line(format_args!("the response was truncated at the token limit"));
            }
            anyhow::Ok(())
        });
        responding.store(false, Ordering::Release);
        match result {
            Err(error) if !terminal => return Err(error),
            Err(error) => status_line(format_args!("{}", distkv_support::error_line(&error))),
            Ok(()) => {}
        }
        // Chat templates require user and assistant messages to alternate.
        match text.is_empty() {
            true => drop(messages.pop()),
            false => messages.push(json!({"role": "assistant", "content": text})),
        }
    }
}

fn print(text: &str) -> anyhow::Result<()> {
    distkv_support::write_stdout(text).context("cannot write the response")
}
