//! Gives the [lifecycle](distkv_lifecycle) of a node the arguments of `distkv serve`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use distkv_cluster::control::residency_row::Room;
use distkv_command::cluster_key::Origin;
use distkv_command::join::{Bootstrap, Endpoint};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::parallel::RankParts;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::{ModelParts, NodeConfig, Updates, host};
use distkv_engine::parallel::Group;
use distkv_hub::{self as hub, HubModel};
use distkv_lifecycle::{Allotment, Options, Settings};
use distkv_model::load::ModelFiles;
use distkv_model::vision::ImageLayout;
use distkv_server::{DescriptionParts, ImageReader, Listener, ServerState, UpdateApi};
use distkv_support::Bytes;

use super::catalog::{self, Entry};
use super::{Args, Placement, assemble, description, group, parallel, updates};
use crate::cli::http::{self, HttpAddress};
use crate::cli::vllm::ModelWords;

/// Fraction of `--drain-seconds` for in-flight requests to finish; the rest is for migrating lent rBlocks.
const REQUEST_DRAIN_FRACTION: f64 = 0.8;
/// The bodies and images of requests may take the free memory divided by this. So may the descriptions of models.
const REQUEST_MEMORY_DIVISOR: usize = 16;
/// The same for decoding one image.
const DECODING_MEMORY_DIVISOR: usize = 4;
/// An instance needs a KV pool to start, even if it will run no request.
const FEWEST_KV_TOKENS: usize = 1024;

fn images(files: &ModelFiles) -> Option<ImageLayout> {
    files.vision.as_ref().map(|vision| ImageLayout::clone(vision))
}

impl Options for Args {
    type Words = ModelWords;

    fn settings(&self) -> Settings<'_> {
        Settings {
            join: &self.join,
            fabric: &self.fabric,
            device: self.engine.device,
            layout: self.parallel.layout(),
            has_model: !self.no_model,
            has_several_models: self.is_one_of_several,
            has_list: self.source.origin.is_some(),
            is_fixed: !self.can_unload(),
            can_sleep: self.residency.enable_sleep_mode,
            places_locally: self.place == Placement::Local,
            is_batch_invariant: self.engine.batch_invariant,
            has_http_address: self.http.address.is_some(),
            origins: &self.access.allow_origin,
            min_members: self.min_members,
            max_waiting: self.engine.max_waiting,
            drain_limit: Duration::from_secs(self.drain_seconds.into()),
        }
    }

    fn check(&self) -> Result<()> {
        self.access.check()?;
        self.parallel.check()?;
        if self.parallel.has_several_ranks() {
            parallel::refuse_unsupported(self)?;
        }
        group::check(self)?;
        let on_host = self.no_model || self.engine.device == DeviceName::Cpu;
        if on_host && self.host_kv_memory.is_some_and(|bytes| bytes.0 > 0) {
            bail!("--host-kv-memory requires a model on a GPU (--device cuda:0); otherwise use --kv-memory");
        }
        self.vllm.spare(self.engine.device).map(drop)
    }

    fn access_notes(&self, http: Option<SocketAddr>) -> Result<Vec<String>> {
        let key = self.fabric.key()?;
        let is_cut_off = self.join.fabric_listen.is_some() && matches!(key.origin, Origin::NoHome(_));
        let on_peers = is_cut_off.then(|| format!("no node can join this one: {}", key.advice()));
        Ok(on_peers.into_iter().chain(self.access.note(&key, http)?).collect())
    }

    async fn listen(&self, rank: Option<&Rank>, any_port_of: Option<IpAddr>) -> Result<(Listener, String)> {
        let any = any_port_of.map(|ip| HttpAddress::Tcp(Endpoint { host: Some(ip.to_string()), port: 0 }));
        let (listener, url) = http::listen(any.as_ref().or(self.http.address.as_ref()), rank).await?;
        self.clients.apply_tls(listener, url)
    }

    fn node_config(
        &self,
        rank: Option<&Rank>,
        bootstrap: &Bootstrap,
        http: Option<SocketAddr>,
        url: &str,
    ) -> Result<NodeConfig> {
        assemble::node_config(self, rank, bootstrap, (http, url))
    }

    fn configure(&self, state: ServerState) -> Result<ServerState> {
        let (media, memory) = (self.media.clone(), host::allocatable_memory());
        let fetch = Arc::new(move |url: &str, deadline| media.fetch(url, deadline));
        let state = state
            .with_response_store(self.clients.response_store.0)
            .with_request_memory(memory.unwrap_or(0) / REQUEST_MEMORY_DIVISOR)
            .with_description_memory(memory.unwrap_or(0) / REQUEST_MEMORY_DIVISOR)
            .with_image_reader(ImageReader::new(fetch, memory.map_or(usize::MAX, |it| it / DECODING_MEMORY_DIVISOR)))
            .with_seed(self.vllm.seed)
            .with_drain_limit(self.settings().drain_limit.mul_f64(REQUEST_DRAIN_FRACTION));
        self.access.apply(state, &self.fabric.key()?)
    }

    fn lendable_bytes(&self, rank: Option<&Rank>) -> Result<usize> {
        Ok(assemble::kv_bytes(self, None, rank)?.unwrap_or(0))
    }

    fn room(models: &[Self], rank: Option<&Rank>) -> Result<Room> {
        group::room(models, rank)
    }

    fn list(models: &[Self]) -> Result<Vec<Entry>> {
        catalog::check(models, &[])
    }

    fn list_again(before: &[Entry]) -> Result<Vec<Entry>> {
        catalog::read_again(before)
    }

    fn entry(&self, files: &ModelFiles) -> Result<Entry> {
        catalog::entry(self, files, images(files))
    }

    fn words(&self) -> &ModelWords {
        &self.source.model
    }

    fn with_words(&self, words: ModelWords) -> Result<Self> {
        crate::cli::parse_entry(self.source.line_for(words))
    }

    fn with_only_weights(&self) -> Self {
        let kv_tokens = Some(self.kv_tokens.map_or(FEWEST_KV_TOKENS, |tokens| tokens.min(FEWEST_KV_TOKENS)));
        Self { kv_tokens, host_kv_memory: Some(Bytes(0)), lend: Some(0.0), ..self.clone() }
    }

    fn with_allotment(self, allotment: Allotment) -> Self {
        Self { allotment: Some(allotment), ..self }
    }

    fn blame(&self, error: anyhow::Error) -> anyhow::Error {
        self.source.origin.iter().fold(error, |error, origin| error.context(origin.clone()))
    }

    fn downloads(&self) -> Result<Vec<HubModel>> {
        let (model, draft) = (self.converted_model(), self.engine.speculation.hub_draft());
        let models = [model.hub_model()?, model.hub_assistant(), draft].into_iter().flatten();
        Ok(models.chain(self.updates.hub_modules()).collect())
    }

    fn open(&self) -> Result<ModelFiles> {
        self.tower.open(&self.converted_model())
    }

    fn download_companions(&self) -> Result<()> {
        let (draft, adapters) = (self.engine.speculation.hub_draft(), self.updates.hub_modules());
        draft.iter().try_for_each(|draft| hub::locate(draft).map(drop)).context("--draft-model")?;
        adapters.iter().try_for_each(|adapter| hub::locate_adapter(adapter).map(drop)).context("--lora-modules")
    }

    fn description(&self, files: &ModelFiles) -> Result<DescriptionParts> {
        description::parts(self, files, images(files))
    }

    fn model_parts(
        &self,
        rank: Option<&Rank>,
        files: &ModelFiles,
        host_tiers: usize,
        config: &mut NodeConfig,
    ) -> Result<ModelParts> {
        let mut parts = assemble::model_parts(self, rank, (files, host_tiers))?;
        config.lend = self.lend.unwrap_or(config.lend);
        config.host_tier = assemble::host_tier_config(self, parts.threads);
        self.allotment.iter().try_for_each(|allotment| group::apply(self, allotment, &mut parts, config))?;
        Ok(parts)
    }

    fn read_adapters(&self, files: &ModelFiles, parts: &mut ModelParts) -> Result<()> {
        parts.updates.as_mut().map_or(Ok(()), |config| updates::read_modules(self, files, config))
    }

    fn rank_parts(&self, group: Group) -> RankParts {
        parallel::rank_parts(self, group)
    }

    fn update_api(&self, updates: &Updates) -> UpdateApi {
        updates::api(self, updates)
    }
}
