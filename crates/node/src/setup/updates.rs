//! What the options for adapters and trainers mean for a model.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use distkv_command::args::options::KvDtypeArg;
use distkv_command::serve::{LoraModule, ServeOptions, UpdateOptions};
use distkv_compute::device::adapters::AdapterLimits;
use distkv_engine::node::Updates;
use distkv_engine::node::device::DeviceName;
use distkv_engine::updates::{Checkpoint, InitialAdapter, UpdateConfig};
use distkv_hub::{self as hub, HubModel};
use distkv_model::adapter::AdapterReader;
use distkv_model::config::ModelConfig;
use distkv_model::load::ModelFiles;
use distkv_model::routing::RoutingShape;
use distkv_model::sampler::MAX_LOGPROBS;

use crate::{LocateAdapter, MIN_CHOICES, RequestPolicy, UpdateApi, UpdateRoutes};

/// What requests may ask of a model with this `config`.
pub fn policy(args: &ServeOptions, config: &ModelConfig) -> RequestPolicy {
    let options = &args.updates;
    RequestPolicy {
        max_logprobs: options.max_logprobs.try_into().unwrap_or(MAX_LOGPROBS),
        max_choices: args.engine.max_waiting.max(MIN_CHOICES),
        max_output_tokens: args.max_output_tokens(),
        is_for_training: options.enable_training_api,
        names_tokens_by_id: args.vllm.return_tokens_as_token_ids,
        forces_usage: args.vllm.enable_force_include_usage,
        fixes_json_whitespace: args.vllm.disable_any_whitespace,
        routing: RoutingShape::of(config).filter(|_| options.enable_return_routed_experts),
    }
}

/// Checks the options for a model whose `files` may have no weights.
pub fn check(args: &ServeOptions, files: &ModelFiles) -> Result<()> {
    for LoraModule { name, path } in &args.updates.lora_modules {
        if HubModel::parse(path, None)?.is_none() {
            path.metadata().with_context(|| format!("--lora-modules {name}={}", path.display()))?;
        }
    }
    check_routing(args, files)
}

fn check_routing(args: &ServeOptions, files: &ModelFiles) -> Result<()> {
    if args.updates.enable_return_routed_experts && files.encoder.is_none() {
        let option = "--enable-return-routed-experts";
        ensure!(files.config.mixture.is_some(), "{option}: the model is not a mixture of experts");
        ensure!(args.updates.are_taken(), "{option} needs --enable-training-api or --enable-lora");
        ensure!(args.parallel.layout().pipeline == 1, "{option}: pipeline stages do not report their experts");
    }
    Ok(())
}

/// `None` if the node takes no adapters.
pub fn adapter_limits(args: &ServeOptions) -> Option<AdapterLimits> {
    let options @ UpdateOptions { max_lora_rank: rank, .. } = &args.updates;
    // Slots for all experts can take more of a GPU than the KV cache.
    let expert_rank =
        options.max_expert_lora_rank.unwrap_or(if args.engine.device == DeviceName::Cpu { *rank } else { 0 });
    options.enable_lora.then_some(AdapterLimits { slots: options.max_loras, rank: *rank, expert_rank })
}

/// What every rank needs. `None` if the node takes no updates.
pub fn config(args: &ServeOptions, files: &ModelFiles) -> Result<Option<UpdateConfig>> {
    let options @ UpdateOptions { enable_lora, enable_training_api, .. } = &args.updates;
    let records_routing = options.enable_return_routed_experts;
    check_routing(args, files)?;
    if !enable_lora && !enable_training_api || files.encoder.is_some() {
        return Ok(None);
    }
    let name = args.served_model_name.first().cloned();
    let config = files.config.clone();
    let overrides = files.overrides.clone();
    let params = files.path.is_dir().then_some(files.params);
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
pub fn read_modules(args: &ServeOptions, files: &ModelFiles, config: &mut UpdateConfig) -> Result<()> {
    let Some(reader) = &config.adapters else { return Ok(()) };
    for LoraModule { name, path } in &args.updates.lora_modules {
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

pub fn routes(args: &ServeOptions) -> Result<UpdateRoutes> {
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

pub fn api(args: &ServeOptions, updates: &Updates) -> UpdateApi {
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
