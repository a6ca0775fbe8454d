//! Turns a node's options into its configuration, its list of models and the parts of its instances. `memory` divides
//! the device among the instances.

pub(crate) mod description;
pub(crate) mod entries;
pub(crate) mod memory;
pub(crate) mod parts;
mod pooling;
pub(crate) mod updates;

use anyhow::{Context, Result, bail};
use distkv_command::serve::{ServeOptions, refuse_unsupported};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::{Access, host};
use distkv_hub::{self as hub, HubModel};
use distkv_model::load::ModelFiles;
use distkv_model::vision::ImageLayout;
use distkv_support::Bytes;

use crate::{CacheSeparation, Node};

/// The bodies and images of requests may take the free memory divided by this. So may the descriptions of models.
const REQUEST_MEMORY_DIVISOR: usize = 16;
/// An instance needs a KV pool to start, even if it will run no request.
const FEWEST_KV_TOKENS: usize = 1024;

/// Refuses the options that contradict each other, before anything is started or downloaded.
pub(crate) fn check(options: &ServeOptions) -> Result<()> {
    options.access.check()?;
    options.parallel.check()?;
    if options.parallel.has_several_ranks() {
        refuse_unsupported(options)?;
    }
    memory::check(options)?;
    let on_host = options.no_model || options.engine.device == DeviceName::Cpu;
    if on_host && options.host_kv_memory.is_some_and(|bytes| bytes.0 > 0) {
        bail!("--host-kv-memory requires a model on a GPU (--device cuda:0); otherwise use --kv-memory");
    }
    options.vllm.spare(options.engine.device).map(drop)
}

/// Gives the node its keys, and its limits on the memory of requests.
pub(crate) fn admission(options: &ServeOptions, mut node: Node) -> Result<Node> {
    let access = &options.access;
    let memory = host::allocatable_memory().unwrap_or(0) / REQUEST_MEMORY_DIVISOR;
    let separation = match (access.cache_per_api_key, access.share_cache_between_keys) {
        (true, _) => CacheSeparation::AllKeys,
        (_, true) => CacheSeparation::None,
        _ => CacheSeparation::ClientKeys,
    };
    node.stores_responses = options.clients.response_store.0 > 0;
    node.api_keys.limits = access.key_limits.unwrap_or_default();
    node.max_output_tokens = options.max_output_tokens().filter(|_| options.no_model);
    let node = node
        .with_request_memory(memory)
        .with_description_memory(memory)
        .with_seed(options.vllm.seed)
        .with_cache_separation(separation);
    let node = match (access.access(), access.given_key()) {
        (Access::Open, _) => node.without_authentication(),
        (Access::Operator(_), given) => node.with_api_key(given),
        (_, Some(given)) => node.with_default_api_key(given).without_owner(),
        (Access::Account, None) => node.with_default_api_key(&options.fabric.key()?.default_api_key()),
        (Access::OnlyFile, None) => node,
    };
    let Some(path) = &access.api_key_file else { return Ok(node) };
    node.with_api_key_file(path.clone()).with_context(|| format!("--api-key-file {}", path.display()))
}

/// For an instance that only takes updates while a trainer holds the memory for KV.
pub(crate) fn with_only_weights(options: &ServeOptions) -> ServeOptions {
    let kv_tokens = Some(options.kv_tokens.map_or(FEWEST_KV_TOKENS, |tokens| tokens.min(FEWEST_KV_TOKENS)));
    ServeOptions { kv_tokens, host_kv_memory: Some(Bytes(0)), lend: Some(0.0), ..options.clone() }
}

/// The model and its companions, as far as they are on the Hub.
pub(crate) fn downloads(options: &ServeOptions) -> Result<Vec<HubModel>> {
    let model = options.converted_model();
    let draft = options.engine.speculation.hub_draft();
    let models = [model.hub_model()?, model.hub_assistant(), draft].into_iter().flatten();
    Ok(models.chain(options.updates.hub_modules()).collect())
}

/// Downloads the draft model and the adapters, which the load would otherwise do.
pub(crate) fn download_companions(options: &ServeOptions) -> Result<()> {
    let draft = options.engine.speculation.hub_draft();
    let adapters = options.updates.hub_modules();
    draft.iter().try_for_each(|draft| hub::locate(draft).map(drop)).context("--draft-model")?;
    adapters.iter().try_for_each(|adapter| hub::locate_adapter(adapter).map(drop)).context("--lora-modules")
}

pub(crate) fn open(options: &ServeOptions) -> Result<ModelFiles> {
    options.tower.open(&options.converted_model())
}

pub(crate) fn images(files: &ModelFiles) -> Option<ImageLayout> {
    files.vision.as_ref().map(|vision| ImageLayout::clone(vision))
}
