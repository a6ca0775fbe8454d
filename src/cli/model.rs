//! `distkv model`: downloads and inspects models, and creates models with random weights.

pub mod costs;
mod encoder;
pub mod gpus;
mod out_dir;
pub mod plan;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::builder::PossibleValue;
use clap::{Subcommand, ValueEnum};
use distkv_command::args::model::{self as model_arg, Edition};
use distkv_compute::device::tensor::DType;
use distkv_engine::node::memory_plan;
use distkv_hub as hub;
use distkv_kv::rblock::KvDtype;
use distkv_model::config::{AttentionKind, Mixer};
use distkv_model::load::ModelFiles;
use distkv_model::rope::RopeScaling;
use distkv_model::share::Share;
use distkv_model::synth::{self, Scaling, Synthesized};
use distkv_model::weights::{LayerParam, Param};
use distkv_model::{hf, vision};
use distkv_support::Bytes;
use distkv_support::text_file;
use serde_json::{Value, json};

use super::output::outln;

/// Download or inspect models, or create models with random weights.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Download a model from the Hugging Face Hub into its cache, unless it is there, and print its path.
    Download {
        /// org/name, or org/name:Q4_K_M for GGUF.
        model: PathBuf,
        #[command(flatten)]
        edition: Edition,
    },
    /// Show a model's family, shape, weights, tokenizer, chat template and KV cache size per token.
    #[command(
        after_help = "Examples:\n  distkv model inspect SmolLM2-135M-Instruct.Q4_1.gguf\n  distkv model inspect ./Llama-3.2-1B --json\n  distkv model inspect Qwen/Qwen3-32B --gpu h100 --gpus 8"
    )]
    Inspect {
        /// A Hugging Face directory, a .gguf file or a directory containing one. Just a config.json, or org/name on the
        /// Hub, shows whether the model is supported without downloading its weights.
        path: PathBuf,
        #[command(flatten)]
        edition: Edition,
        /// Print one JSON object instead of text.
        #[arg(long, env = "DISTKV_JSON")]
        json: bool,
        #[command(flatten)]
        plan: plan::PlanOptions,
    },
    /// Write a model of any shape with random weights, for benchmarks and tests.
    #[command(
        after_help = "Examples:\n  distkv model synth --shape bench-125m --out /tmp/bench\n  distkv model synth --config config.json --seed 7 --dtype f32 --out /tmp/tiny\n  distkv model synth --shape llama-3-8b --dtype fp8-block --out /tmp/fp8"
    )]
    Synth {
        /// Hugging Face config.json that defines the model's shape.
        #[arg(long, conflicts_with = "shape", required_unless_present = "shape")]
        config: Option<PathBuf>,
        /// Use a built-in shape instead of --config.
        #[arg(long, value_parser = clap::builder::PossibleValuesParser::new(synth::SHAPES))]
        shape: Option<String>,
        /// Random seed; the same seed gives the same weights.
        #[arg(long, env = "DISTKV_SEED", default_value_t = 0)]
        seed: u64,
        /// Data type of the weights.
        #[arg(long, env = "DISTKV_DTYPE", value_enum, default_value_t = Dtype::Bf16)]
        dtype: Dtype,
        /// Output directory; created if missing. Only a model that this command has written is replaced.
        #[arg(long)]
        out: PathBuf,
        /// Copy the tokenizer from this directory instead of writing a toy one.
        #[arg(long)]
        tokenizer: Option<PathBuf>,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Dtype {
    F32,
    Bf16,
    F16,
    /// FP8 layers with per-tensor scales; other weights in bf16.
    Fp8,
    /// FP8 with per-channel scales.
    Fp8Channel,
    /// FP8 with one scale per 128 x 128 block.
    Fp8Block,
    /// 4-bit layers with one scale per 32 weights; other weights in bf16.
    Int4,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    match args.command {
        Command::Download { model, edition } => {
            let name = edition.hub_model(&model)?;
            let name = name.with_context(|| format!("{} is a local path, not org/name", model.display()))?;
            let path = hub::download(&name).with_context(|| name.to_string())?;
            if !path.is_dir() {
                hub::locate_mmproj(&name).with_context(|| name.to_string())?;
            }
            if let Some(assistant) = edition.hub_assistant() {
                hub::download(&assistant).with_context(|| format!("--assistant-model {assistant}"))?;
            }
            outln!("{}", path.display());
            Ok(())
        }
        Command::Inspect { path, edition, json, plan } => {
            let model = model_arg::preview(&path, &edition)?;
            distkv_command::args::speculation::warn_of_missing_head(&model);
            let mut report = inspect(&model);
            let plan = plan.plan(&model)?;
            if model.encoder.is_none() {
                let on_gpu = memory_plan::weight_bytes(&Share::whole(&model.config), &*model.expected_weights()?, 0);
                report["gpu_weight_bytes"] = json!(on_gpu);
            }
            if let (Value::Object(report), Value::Object(plan)) = (&mut report, json!(plan)) {
                report.extend(plan);
            }
            if json {
                outln!("{report}");
            } else if model.encoder.is_some() {
                encoder::print_report(&report);
            } else {
                print_report(&report);
                plan.iter().for_each(|plan| plan.print(line));
            }
            Ok(())
        }
        Command::Synth { config, shape, seed, dtype, out, tokenizer } => {
            let config = match (config, shape) {
                (Some(path), _) => read_config(&path)?,
                (None, Some(name)) => synth::shape(&name).with_context(|| format!("unknown shape {name}"))?,
                (None, None) => bail!("no model shape was given; pass --config FILE or --shape NAME"),
            };
            let copied = tokenizer.as_deref().map(read_tokenizer).transpose()?;
            let names = copied
                .as_ref()
                .map_or(distkv_text::toy::TOKENIZER_FILES.into(), |it| Vec::from_iter(it.keys().copied()));
            let written = out_dir::replace(&out, &names, || synthesize(&out, &config, seed, dtype, copied))?;
            let dtype = dtype.to_possible_value();
            let dtype = dtype.as_ref().map_or("", PossibleValue::get_name);
            outln!(
                "{}: {} parameters, {} of {dtype} in {} file(s), seed {seed}",
                out.display(),
                count(written.parameters),
                bytes(written.bytes),
                written.files
            );
            Ok(())
        }
    }
}

fn read_config(path: &Path) -> anyhow::Result<Value> {
    let text = text_file::read(path).with_context(|| path.display().to_string())?;
    serde_json::from_str(&text).with_context(|| format!("{} is not valid JSON", path.display()))
}

/// The contents of a tokenizer's files, by name.
type TokenizerFiles = BTreeMap<&'static str, Vec<u8>>;

fn read_tokenizer(dir: &Path) -> anyhow::Result<TokenizerFiles> {
    const NAMES: [&str; 4] = ["tokenizer.json", "tokenizer_config.json", "chat_template.jinja", "chat_template.json"];
    if !dir.join(NAMES[0]).exists() {
        bail!("{} has no tokenizer.json", dir.display());
    }
    let read = |name| {
        let path = dir.join(name);
        Ok((name, std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?))
    };
    NAMES.into_iter().filter(|name| dir.join(name).exists()).map(read).collect()
}

/// Without a `tokenizer`, the model gets a toy one.
fn synthesize(
    out: &Path,
    config: &Value,
    seed: u64,
    dtype: Dtype,
    tokenizer: Option<TokenizerFiles>,
) -> anyhow::Result<Synthesized> {
    let written = match dtype {
        Dtype::F32 => synth::synth_to(out, config, seed, DType::F32),
        Dtype::Bf16 => synth::synth_to(out, config, seed, DType::Bf16),
        Dtype::F16 => synth::synth_to(out, config, seed, DType::F16),
        Dtype::Fp8 => synth::synth_fp8_to(out, config, seed, Scaling::Tensor),
        Dtype::Fp8Channel => synth::synth_fp8_to(out, config, seed, Scaling::Channel),
        Dtype::Fp8Block => synth::synth_fp8_to(out, config, seed, Scaling::Block),
        Dtype::Int4 => synth::synth_int4_to(out, config, seed),
    }?;
    if tokenizer.is_none() && !distkv_model::load::is_assistant(out) {
        synth::write_tokenizer(out, hf::parse(config, None)?.model.input_vocab())?;
    }
    for (name, bytes) in tokenizer.into_iter().flatten() {
        std::fs::write(out.join(name), bytes).with_context(|| format!("cannot write {name} to {}", out.display()))?;
    }
    Ok(written)
}

/// The report of `inspect` as a JSON object.
pub fn inspect(model: &ModelFiles) -> Value {
    if let Some(found) = &model.encoder {
        return encoder::inspect(model, found);
    }
    let config = &model.config;
    let mut types: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let mut parameters = 0u64;
    for (param, (rows, cols)) in model.params.all(config) {
        if matches!(param, Param::Layer(layer, LayerParam::V) if config.values_are_keys(layer)) {
            continue; // this layer's V projection shares the K weights, which are already counted
        }
        let tensor = model.weights.get(param);
        if let Some(tensor) = &tensor {
            let entry = types.entry(tensor.dtype.to_string()).or_default();
            entry.0 += 1;
            entry.1 += tensor.bytes.len() as u64;
        }
        if tensor.is_some() || model.weights.total_bytes() == 0 {
            parameters += rows as u64 * cols as u64;
        }
    }
    let types: serde_json::Map<String, Value> =
        types.into_iter().map(|(name, (tensors, bytes))| (name, json!({"tensors": tensors, "bytes": bytes}))).collect();
    let windows = config.windows.iter().take(config.model_layers()).flatten().count();
    let groups = config.layer_groups();
    let token_bytes = config.kv_shape(1, KvDtype::Bf16).token_bytes();
    let lacks_rope =
        |mixer: &Mixer| matches!(mixer, Mixer::Recurrent(_) | Mixer::Attention(AttentionKind { rope: false, .. }));
    let rope = match &model.scaling {
        _ if config.mixers.iter().all(lacks_rope) => "none",
        RopeScaling::Default => "default",
        RopeScaling::Linear { .. } => "linear",
        RopeScaling::Proportional { .. } => "proportional",
        RopeScaling::Llama3 { .. } => "llama3",
        RopeScaling::Yarn { .. } => "yarn",
        RopeScaling::Factors(_) => "factors",
        RopeScaling::LongRope { .. } => "longrope",
    };
    json!({
        "name": model.name,
        "family": format!("{:?}", config.family).to_lowercase(),
        "parameters": parameters,
        "weight_bytes": model.weights.total_bytes(),
        "weights": types,
        "layers": config.model_layers(),
        "prediction_head": config.has_head(),
        "unused_head_bytes": model.weights.unused_head_bytes(),
        "hidden": config.hidden,
        "heads": config.attention.heads,
        "kv_heads": config.attention.kv_heads,
        "head_dim": config.attention.head_dim,
        "full_kv_heads": config.extras.full_heads.map(|heads| heads.kv_heads),
        "full_head_dim": config.extras.full_heads.map(|heads| heads.head_dim),
        "ffn": config.ffn,
        "experts": config.mixture.as_ref().map(|mixture| mixture.experts),
        "experts_chosen": config.mixture.as_ref().map(|mixture| mixture.routing.chosen),
        "expert_ffn": config.mixture.as_ref().map(|mixture| mixture.ffn),
        "vocab": config.vocab,
        "input_vocab": config.input_vocab(),
        "max_positions": config.max_positions,
        "tied_embeddings": config.tied_embeddings,
        "qkv_bias": model.params.qkv_bias,
        "o_bias": model.params.o_bias,
        "mlp_bias": model.params.mlp_bias,
        "qk_norm": model.params.qk_norm,
        "rope": rope,
        "sliding_layers": windows,
        "sliding_window": config.windows.iter().flatten().next(),
        "chunked_attention": config.extras.chunks_attention,
        "latent_rank": config.attention.latent,
        "recurrent_layers": (0..config.layers).filter(|&layer| !groups.state_rows(layer).is_empty()).count(),
        "state_bytes": groups.state_bytes(),
        "kv_bytes_per_token": token_bytes * (1 + groups.windows().groups),
        "kv_bytes_per_token_beyond_window": token_bytes,
        "vision_tower": match vision::read_size(model).map(|size| size.map(|it| it.config)) {
            Ok(tower) => json!(tower.map(|it| json!({"layers": it.layers, "hidden": it.hidden, "patch": it.patch, "merge": it.merge}))),
            Err(error) => json!({"error": error.to_string()}),
        },
        "tokenizer": model.tokenizer.as_ref().map(|t| t.vocab_size()),
        "chat_template": model.chat.is_some(),
        "bos": config.bos,
        "eos": config.eos,
    })
}

fn line(name: &str, text: String) {
    outln!("{name:<10} {text}");
}

fn print_report(report: &Value) {
    let number = |name: &str| report[name].as_u64().unwrap_or(0);
    let yes = |name: &str| report[name].as_bool() == Some(true);
    line("name", report["name"].as_str().unwrap_or_default().to_owned());
    line("family", report["family"].as_str().unwrap_or_default().to_owned());
    let weights = match number("weight_bytes") {
        0 => {
            format!("about {} on a GPU, computed from the config (no weight files)", bytes(number("gpu_weight_bytes")))
        }
        size => bytes(size),
    };
    line("weights", format!("{} parameters, {weights}", count(number("parameters"))));
    for (name, entry) in report["weights"].as_object().into_iter().flatten() {
        let size = bytes(entry["bytes"].as_u64().unwrap_or(0));
        line("", format!("{name}: {} tensors, {size}", entry["tensors"]));
    }
    line("shape", format!("{} layers, hidden {}, ffn {}", report["layers"], report["hidden"], report["ffn"]));
    if report["prediction_head"] == true {
        line("head", "a prediction head, which the sizes include".into());
    } else if number("unused_head_bytes") > 0 {
        line(
            "head",
            format!("a prediction head of {}, which --prediction-head adds", bytes(number("unused_head_bytes"))),
        );
    }
    if number("experts") > 0 {
        let text =
            format!("{} of {} per token, ffn {}", report["experts_chosen"], report["experts"], report["expert_ffn"]);
        line("experts", text);
    }
    let mut heads =
        format!("{} heads, {} KV heads, head dim {}", report["heads"], report["kv_heads"], report["head_dim"]);
    if number("full_head_dim") > 0 {
        heads +=
            &format!("; full attention: {} KV heads, head dim {}", report["full_kv_heads"], report["full_head_dim"]);
    }
    if number("latent_rank") > 0 {
        heads = format!("{} heads, one latent of rank {}", report["heads"], report["latent_rank"]);
    }
    line("attention", heads);
    if number("recurrent_layers") > 0 {
        line(
            "recurrent",
            format!("{} layers, {} per sequence", report["recurrent_layers"], bytes(number("state_bytes"))),
        );
    }
    let mut options = vec![format!("rope {}", report["rope"].as_str().unwrap_or_default())];
    for (name, text) in [
        ("tied_embeddings", "tied embeddings"),
        ("qkv_bias", "Q, K and V biases"),
        ("o_bias", "output bias"),
        ("mlp_bias", "feed-forward biases"),
        ("qk_norm", "Q and K norms"),
    ] {
        if yes(name) {
            options.push(text.to_owned());
        }
    }
    if number("sliding_layers") > 0 {
        let kind = if yes("chunked_attention") { "chunks of" } else { "window" };
        options.push(format!("{kind} {} in {} layers", report["sliding_window"], report["sliding_layers"]));
    }
    match (&report["vision_tower"], report["vision_tower"]["error"].as_str()) {
        (Value::Null, _) => {}
        (_, Some(error)) => line("images", format!("not supported: {error}")),
        (tower, None) => line("images", format!("a tower of {} layers, hidden {}", tower["layers"], tower["hidden"])),
    }
    line("options", options.join(", "));
    line("context", format!("{} tokens", report["max_positions"]));
    let within = number("kv_bytes_per_token");
    let beyond = number("kv_bytes_per_token_beyond_window");
    let beyond = if beyond < within { format!(", {} beyond the window", bytes(beyond)) } else { String::new() };
    line("KV", format!("{} per token in bf16{beyond}", bytes(within)));
    let tokens = match report["tokenizer"].as_u64() {
        Some(n) => format!("{n} tokens"),
        None => "none".to_owned(),
    };
    line("tokenizer", format!("{tokens}; model vocabulary {}; EOS {}", report["vocab"], report["eos"]));
    line("chat", if yes("chat_template") { "has a template" } else { "has no template" }.to_owned());
}

fn count(n: u64) -> String {
    match n {
        0..1_000_000 => n.to_string(),
        1_000_000..1_000_000_000 => format!("{:.1}M", n as f64 / 1e6),
        _ => format!("{:.2}B", n as f64 / 1e9),
    }
}

fn bytes(n: u64) -> String {
    Bytes(n as usize).to_string()
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};
    use distkv_model::load;

    use super::*;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    fn command(words: &[&str]) -> anyhow::Result<()> {
        run(Cli::try_parse_from([&["distkv"], words].concat())?.args)
    }

    #[test]
    fn synth_writes_what_inspect_reads() {
        Cli::command().debug_assert();
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name).display().to_string();
        let config = json!({
            "model_type": "mistral", "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2,
            "num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": 300, "max_position_embeddings": 64,
            "sliding_window": 16
        });
        std::fs::write(at("config.json"), config.to_string()).unwrap();
        command(&["synth", "--config", &at("config.json"), "--dtype", "f16", "--out", &at("a")]).unwrap();
        command(&["inspect", &at("a")]).unwrap();
        let report = inspect(&load::open(Path::new(&at("a"))).unwrap());
        assert_eq!(report["family"], "mistral");
        // The config alone gives the same report.
        std::fs::copy(at("config.json"), at("tiny.json")).unwrap();
        let renamed = load::open_config(Path::new(&at("tiny.json")), &Default::default()).unwrap().unwrap();
        let config = load::open_config(Path::new(&at("config.json")), &Default::default()).unwrap().unwrap();
        assert_eq!((renamed.name.as_str(), &renamed.config), ("tiny", &config.config));
        for field in ["family", "parameters", "layers", "kv_bytes_per_token", "sliding_layers"] {
            assert_eq!(inspect(&config)[field], report[field], "{field}");
        }
        assert!(
            load::open_config(Path::new(&at("a")), &Default::default()).unwrap().is_none(),
            "a directory with weights is not a bare config"
        );
        assert_eq!(report["sliding_layers"], 2);
        assert_eq!(report["kv_bytes_per_token"], 2 * 2 * 2 * 8 * 2);
        assert_eq!(report["weight_bytes"], report["weights"]["f16"]["bytes"]);
        assert_eq!(report["parameters"].as_u64().unwrap() * 2, report["weight_bytes"].as_u64().unwrap());
        assert_eq!((&report["tokenizer"], &report["chat_template"]), (&json!(300), &json!(true)));

        command(&["synth", "--config", &at("config.json"), "--out", &at("b"), "--tokenizer", &at("a")]).unwrap();
        assert_eq!(std::fs::read(at("a/tokenizer.json")).unwrap(), std::fs::read(at("b/tokenizer.json")).unwrap());
    }

    #[test]
    fn errors_name_the_bad_argument() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().display().to_string();
        let error_for = |words: &[&str]| command(words).unwrap_err().to_string();
        assert!(error_for(&["synth", "--shape", "gpt-9", "--out", &out]).contains("bench-125m"));
        assert!(error_for(&["synth", "--out", &out]).contains("--config"));
        assert!(error_for(&["synth", "--config", "no-such-file", "--out", &out]).contains("no-such-file"));
        assert!(error_for(&["inspect", "no-such-model"]).contains("no-such-model"));
    }

    #[test]
    fn numbers_are_human_readable() {
        assert_eq!([bytes(10), bytes(1536), bytes(5 << 30)], ["10 B", "1.5 KiB", "5.0 GiB"]);
        assert_eq!([count(999), count(134_515_008), count(8_030_261_248)], ["999", "134.5M", "8.03B"]);
    }
}
