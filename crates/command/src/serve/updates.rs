//! The options for adapters and trainers.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::builder::RangedU64ValueParser;
use distkv_compute::device::adapters::MAX_RANK;
use distkv_hub::HubModel;
use distkv_model::sampler::{DEFAULT_MAX_LOGPROBS, MAX_LOGPROBS};
use serde::Deserialize;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Adapters and training")]
pub struct UpdateOptions {
    /// Serve LoRA adapters, and add the routes that load and unload them.
    #[arg(long, env = "DISTKV_ENABLE_LORA", conflicts_with = "no_model")]
    pub enable_lora: bool,
    /// Adapters to load at startup. PATH is a PEFT directory, a GGUF file, or org/name on the Hub.
    #[arg(long, env = "DISTKV_LORA_MODULES", num_args = 1.., value_name = "NAME=PATH", value_parser = module)]
    #[arg(requires = "enable_lora")]
    pub lora_modules: Vec<LoraModule>,
    /// Most adapters in one batch. More can be loaded; their requests take turns.
    #[arg(long, env = "DISTKV_MAX_LORAS", default_value_t = 8, value_name = "N", value_parser = within(1, 1024))]
    pub max_loras: usize,
    /// Highest rank of an adapter. A GPU reserves memory for --max-loras adapters of this rank.
    #[arg(long, env = "DISTKV_MAX_LORA_RANK", default_value_t = 16, value_name = "N", value_parser = within(1, MAX_RANK))]
    pub max_lora_rank: usize,
    /// Highest rank of an adapter's updates of routed experts [default: 0 on GPUs, otherwise --max-lora-rank].
    ///
    /// With 0, adapters that update experts are refused.
    #[arg(long, env = "DISTKV_MAX_EXPERT_LORA_RANK", value_name = "N", value_parser = within(0, MAX_RANK))]
    pub max_expert_lora_rank: Option<usize>,
    /// Add the routes that pause the cluster and replace its weights. Outputs then include their stop token.
    #[arg(long, env = "DISTKV_ENABLE_TRAINING_API", conflicts_with = "no_model")]
    pub enable_training_api: bool,
    /// The routes that load adapters and checkpoints read them only below this directory, and none from the Hub.
    #[arg(long, env = "DISTKV_ALLOWED_UPDATE_PATH", value_name = "DIR")]
    pub allowed_update_path: Option<PathBuf>,
    /// Whether the logprobs of output tokens are taken before (`raw_logprobs`) or after (`processed_logprobs`)
    /// temperature, penalties and truncation.
    #[arg(long, env = "DISTKV_LOGPROBS_MODE", value_parser = ["raw_logprobs", "processed_logprobs"])]
    #[arg(default_value = "raw_logprobs", value_name = "MODE")]
    pub logprobs_mode: String,
    /// Most alternatives that a request may ask for at a position; -1 is the highest limit, 1024.
    #[arg(long, env = "DISTKV_MAX_LOGPROBS", default_value_t = DEFAULT_MAX_LOGPROBS.into(), value_name = "N")]
    #[arg(allow_negative_numbers = true, value_parser = clap::value_parser!(i64).range(-1..=MAX_LOGPROBS.into()))]
    pub max_logprobs: i64,
    /// Add to replies the experts that a mixture has selected for each token, as `routed_experts`.
    ///
    /// It needs --enable-training-api or --enable-lora.
    #[arg(long, env = "DISTKV_ENABLE_RETURN_ROUTED_EXPERTS", conflicts_with = "no_model")]
    pub enable_return_routed_experts: bool,
}

fn within(least: usize, most: usize) -> RangedU64ValueParser<usize> {
    (least as u64..=most as u64).into()
}

#[derive(Clone, Debug, Deserialize)]
pub struct LoraModule {
    pub name: String,
    pub path: PathBuf,
}

/// vLLM also takes a JSON object.
fn module(text: &str) -> Result<LoraModule, String> {
    let module = match text.split_once('=') {
        Some((name, path)) if !text.starts_with('{') => Some(LoraModule { name: name.into(), path: path.into() }),
        _ => serde_json::from_str(text).ok(),
    };
    let is_whole = |module: &LoraModule| !module.name.is_empty() && !module.path.as_os_str().is_empty();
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

    pub fn root(&self) -> Result<Option<PathBuf>> {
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
