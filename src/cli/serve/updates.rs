//! The options for adapters and trainers.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use clap::builder::RangedU64ValueParser;
use distkv_command::args::options::KvDtypeArg;
use distkv_compute::device::adapters::{AdapterLimits, MAX_RANK};
use distkv_engine::node::Updates;
use distkv_engine::node::device::DeviceName;
use distkv_engine::updates::{Checkpoint, InitialAdapter, UpdateConfig};
use distkv_hub::{self as hub, HubModel};
use distkv_model::adapter::AdapterReader;
use distkv_model::config::ModelConfig;
use distkv_model::load::ModelFiles;
use distkv_model::routing::RoutingShape;
use distkv_model::sampler::MAX_LOGPROBS;
use distkv_server::{DEFAULT_MAX_LOGPROBS, LocateAdapter, MIN_CHOICES, Policy, UpdateApi, UpdateRoutes};
use serde::Deserialize;

use super::Args;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Adapters and training")]
pub struct UpdateOptions {
    /// Serve LoRA adapters, and add the routes that load and unload them.
    #[arg(long, env = "DISTKV_ENABLE_LORA", conflicts_with = "no_model")]
    enable_lora: bool,
    /// Adapters to load at startup. PATH is a PEFT directory, a GGUF file, or org/name on the Hub.
    #[arg(long, env = "DISTKV_LORA_MODULES", num_args = 1.., value_name = "NAME=PATH", value_parser = module)]
    #[arg(requires = "enable_lora")]
    lora_modules: Vec<Module>,
    /// Most adapters in one batch. More can be loaded; their requests take turns.
    #[arg(long, env = "DISTKV_MAX_LORAS", default_value_t = 8, value_name = "N", value_parser = within(1, 1024))]
    max_loras: usize,
    /// Highest rank of an adapter. A GPU reserves memory for --max-loras adapters of this rank.
    #[arg(long, env = "DISTKV_MAX_LORA_RANK", default_value_t = 16, value_name = "N", value_parser = within(1, MAX_RANK))]
    max_lora_rank: usize,
    /// The same for an adapter's updates of routed experts [default: 0 on GPUs, otherwise --max-lora-rank].
    #[arg(long, env = "DISTKV_MAX_EXPERT_LORA_RANK", value_name = "N", value_parser = within(0, MAX_RANK))]
    max_expert_lora_rank: Option<usize>,
    /// Add the routes that pause the cluster and replace its weights. Outputs then include their stop token.
    #[arg(long, env = "DISTKV_ENABLE_TRAINING_API", conflicts_with = "no_model")]
    enable_training_api: bool,
    /// Those routes read adapters and checkpoints only below this directory, and none from the Hub.
    #[arg(long, env = "DISTKV_ALLOWED_UPDATE_PATH", value_name = "DIR")]
    allowed_update_path: Option<PathBuf>,
    /// Whether the logprobs of output tokens are taken before or after temperature, penalties and truncation.
    #[arg(long, env = "DISTKV_LOGPROBS_MODE", value_parser = ["raw_logprobs", "processed_logprobs"])]
    #[arg(default_value = "raw_logprobs", value_name = "MODE")]
    logprobs_mode: String,
    /// Most alternatives that a request may ask for at a position; -1 is the highest limit, 1024.
    #[arg(long, env = "DISTKV_MAX_LOGPROBS", default_value_t = DEFAULT_MAX_LOGPROBS.into(), value_name = "N")]
    #[arg(allow_negative_numbers = true, value_parser = clap::value_parser!(i64).range(-1..=MAX_LOGPROBS.into()))]
    max_logprobs: i64,
    /// Add to replies the experts that a mixture has selected for each token, as `routed_experts`.
    #[arg(long, env = "DISTKV_ENABLE_RETURN_ROUTED_EXPERTS", conflicts_with = "no_model")]
    enable_return_routed_experts: bool,
}

fn within(least: usize, most: usize) -> RangedU64ValueParser<usize> {
    (least as u64..=most as u64).into()
}

#[derive(Clone, Debug, Deserialize)]
struct Module {
    name: String,
    path: PathBuf,
}

/// vLLM also takes a JSON object.
fn module(text: &str) -> Result<Module, String> {
    let module = match text.split_once('=') {
        Some((name, path)) if !text.starts_with('{') => Some(Module { name: name.into(), path: path.into() }),
        _ => serde_json::from_str(text).ok(),
    };
    let is_whole = |module: &Module| !module.name.is_empty() && !module.path.as_os_str().is_empty();
    module.filter(is_whole).ok_or_else(|| "expected NAME=PATH, or a JSON object with `name` and `path`".into())
}

impl UpdateOptions {
    pub fn processes_logprobs(&self) -> bool {
        self.logprobs_mode == "processed_logprobs"
    }

    pub fn is_for_training(&self) -> bool {
        self.enable_training_api
    }

    pub fn are_taken(&self) -> bool {
        self.enable_lora || self.enable_training_api
    }

    fn root(&self) -> Result<Option<PathBuf>> {
        let canonical =
            |dir: &PathBuf| dir.canonicalize().with_context(|| format!("--allowed-update-path {}", dir.display()));
        self.allowed_update_path.as_ref().map(canonical).transpose()
    }

    /// The `--lora-modules` entries that name a repository on the Hub.
    pub fn hub_modules(&self) -> Vec<HubModel> {
        self.lora_modules.iter().filter_map(|module| HubModel::parse(&module.path, None).ok()?).collect()
    }

    /// The names and paths of `--lora-modules`.
    pub fn modules(&self) -> impl Iterator<Item = (String, String)> {
        self.lora_modules.iter().map(|module| (module.name.clone(), module.path.display().to_string()))
    }
}

/// What requests may ask of a model with this `config`.
pub fn policy(args: &Args, config: &ModelConfig) -> Policy {
    let options = &args.updates;
    Policy {
        max_logprobs: options.max_logprobs.try_into().unwrap_or(MAX_LOGPROBS),
        max_choices: args.engine.max_waiting.max(MIN_CHOICES),
        is_for_training: options.enable_training_api,
        routing: RoutingShape::of(config).filter(|_| options.enable_return_routed_experts),
    }
}

/// Checks the options for a model whose `files` may have no weights.
pub fn check(args: &Args, files: &ModelFiles) -> Result<()> {
    for Module { name, path } in &args.updates.lora_modules {
        if HubModel::parse(path, None)?.is_none() {
            path.metadata().with_context(|| format!("--lora-modules {name}={}", path.display()))?;
        }
    }
    check_routing(args, files)
}

fn check_routing(args: &Args, files: &ModelFiles) -> Result<()> {
    if args.updates.enable_return_routed_experts && files.encoder.is_none() {
        let option = "--enable-return-routed-experts";
        ensure!(files.config.mixture.is_some(), "{option}: the model is not a mixture of experts");
        ensure!(args.updates.are_taken(), "{option} needs --enable-training-api or --enable-lora");
        ensure!(args.parallel.layout().pipeline == 1, "{option}: pipeline stages do not report their experts");
    }
    Ok(())
}

/// `None` if the node takes no adapters.
pub fn adapter_limits(args: &Args) -> Option<AdapterLimits> {
    let options @ UpdateOptions { max_lora_rank: rank, .. } = &args.updates;
    // Slots for all experts can take more of a GPU than the KV cache.
    let expert_rank =
        options.max_expert_lora_rank.unwrap_or(if args.engine.device == DeviceName::Cpu { *rank } else { 0 });
    options.enable_lora.then_some(AdapterLimits { slots: options.max_loras, rank: *rank, expert_rank })
}

/// What every rank needs. `None` if the node takes no updates.
pub fn config(args: &Args, files: &ModelFiles) -> Result<Option<UpdateConfig>> {
    let options @ UpdateOptions { enable_lora, enable_training_api, .. } = &args.updates;
    let records_routing = options.enable_return_routed_experts;
    check_routing(args, files)?;
    if !enable_lora && !enable_training_api || files.encoder.is_some() {
        return Ok(None);
    }
    let name = args.served_model_name.first().cloned();
    let (config, overrides, params) =
        (files.config.clone(), files.overrides.clone(), files.path.is_dir().then_some(files.params));
    let checkpoint = || files.path.canonicalize().map(|path| Checkpoint { path, config, name, overrides, params });
    Ok(Some(UpdateConfig {
        adapters: adapter_limits(args).map(|limits| Arc::new(AdapterReader::new(files, limits))),
        initial_adapters: Vec::new(),
        checkpoint: enable_training_api.then(checkpoint).transpose()?,
        records_routing,
        root: options.root()?,
    }))
}

/// Reads the adapters of `--lora-modules`.
pub fn read_modules(args: &Args, files: &ModelFiles, config: &mut UpdateConfig) -> Result<()> {
    let Some(reader) = &config.adapters else { return Ok(()) };
    for Module { name, path } in &args.updates.lora_modules {
        let is_base =
            *name == files.name || args.served_model_name.contains(name) || args.model.path() == Some(Path::new(name));
        let is_taken = is_base || config.initial_adapters.iter().any(|other| other.name == *name);
        ensure!(!is_taken, "--lora-modules: `{name}` is the name of the model or of another adapter");
        let read = || {
            let located = locate(path)?.unwrap_or_else(|| path.clone());
            let adapter = Arc::new(reader.read(&located)?);
            anyhow::Ok(InitialAdapter { name: name.clone(), path: path.display().to_string(), adapter })
        };
        config.initial_adapters.push(read().with_context(|| format!("--lora-modules {name}={}", path.display()))?);
    }
    Ok(())
}

/// Downloads an adapter that is given by its name on the Hub. Returns `None` for a path.
fn locate(given: &Path) -> Result<Option<PathBuf>> {
    HubModel::parse(given, None)?.map(|adapter| hub::locate_adapter(&adapter)).transpose()
}

pub fn routes(args: &Args) -> Result<UpdateRoutes> {
    let is_off = |value: String| ["0", "false"].contains(&value.to_ascii_lowercase().as_str());
    let is_fixed = std::env::var("VLLM_ALLOW_RUNTIME_LORA_UPDATING").is_ok_and(is_off);
    let locate: LocateAdapter =
        Arc::new(|given| locate(given).map_err(|error| error.context(given.display().to_string())));
    Ok(UpdateRoutes {
        takes_adapters: args.updates.enable_lora,
        locate_adapter: (args.updates.enable_lora && !is_fixed).then_some(locate),
        is_for_training: args.updates.enable_training_api,
        root: if args.updates.are_taken() { args.updates.root()? } else { None },
    })
}

pub fn api(args: &Args, updates: &Updates) -> UpdateApi {
    UpdateApi {
        updates: updates.clone(),
        ranks: args.parallel.layout().ranks() as u32,
        dtype: match (args.engine.device, args.engine.kv_dtype) {
            (DeviceName::Cpu, _) => "torch.float32",
            (_, KvDtypeArg::F16) => "torch.float16",
            _ => "torch.bfloat16",
        },
    }
}
