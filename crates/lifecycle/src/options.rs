//! What the lifecycle needs to know of the program's options.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use distkv_cluster::residency::{Footprint, Grant, Room};
use distkv_command::args::options::FabricOptions;
use distkv_command::join::{Bootstrap, JoinOptions};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::parallel::RankParts;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::{ModelParts, NodeConfig, Updates};
use distkv_engine::parallel::Group;
use distkv_hub::HubModel;
use distkv_model::load::ModelFiles;
use distkv_model::share::Layout;
use distkv_server::{DescriptionParts, Listener, ServerState, UpdateApi};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Entry;

/// The options that are the same for all models of a node.
pub struct Settings<'a> {
    pub join: &'a JoinOptions,
    pub fabric: &'a FabricOptions,
    pub device: DeviceName,
    pub layout: Layout,
    pub has_model: bool,
    pub has_several_models: bool,
    /// The models come from a file, which SIGHUP reads again.
    pub has_list: bool,
    /// The node has at most one model, which stays loaded until the node ends.
    pub is_fixed: bool,
    pub can_sleep: bool,
    /// The requests for the node's own models run only here.
    pub places_locally: bool,
    pub is_batch_invariant: bool,
    /// The user has said where the HTTP server listens.
    pub has_http_address: bool,
    pub origins: &'a [String],
    pub min_members: Option<usize>,
    pub max_waiting: usize,
    pub drain_limit: Duration,
}

/// What a model needs of a device, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sizes {
    pub footprint: Footprint,
    pub weights: u64,
    /// All but its KV pool.
    pub fixed: u64,
    /// The part of that which it may allocate long after its load.
    pub later: u64,
    /// The KV memory that it keeps to itself.
    pub floor: u64,
}

/// An instance's part of a device that it shares.
#[derive(Clone, Copy, Debug)]
pub struct Allotment {
    pub grant: Grant,
    pub room: Room,
    pub sizes: Sizes,
    /// The sum of [`Sizes::later`] over the models that are resident already.
    pub later: u64,
}

/// The options of a node together with those of one of its models, if it has any.
pub trait Options: Clone + Send + Sync + 'static {
    /// The model's own options. Two entries with the same words have the same instances.
    type Words: Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync;

    fn settings(&self) -> Settings<'_>;

    /// Refuses the options that contradict each other, before anything is started or downloaded.
    fn check(&self) -> Result<()>;

    /// What to tell the user that the clients of a server at `http`, or else on a Unix socket, need. Fails if it can have none.
    fn access_notes(&self, http: Option<SocketAddr>) -> Result<Vec<String>>;

    /// Binds the HTTP server's socket, and returns it with its URL. With `any_port_of`, that replaces the user's address.
    fn listen(
        &self,
        rank: Option<&Rank>,
        any_port_of: Option<IpAddr>,
    ) -> impl Future<Output = Result<(Listener, String)>>;

    /// `http` is the server's bound address, and `url` its printed form.
    fn node_config(
        &self,
        rank: Option<&Rank>,
        bootstrap: &Bootstrap,
        http: Option<SocketAddr>,
        url: &str,
    ) -> Result<NodeConfig>;

    /// Adds the limits and the keys of the HTTP server.
    fn configure(&self, state: ServerState) -> Result<ServerState>;

    /// The memory of a node that has no model.
    fn lendable_bytes(&self, rank: Option<&Rank>) -> Result<usize>;

    /// What the device of a node with these `models` can hold.
    fn room(models: &[Self], rank: Option<&Rank>) -> Result<Room>;

    /// Describes the `models` that a node starts with, without their weights. It leaves out those that it cannot load.
    fn list(models: &[Self]) -> Result<Vec<Entry<Self>>>;

    /// The same for the list as its file has it now.
    fn list_again(before: &[Entry<Self>]) -> Result<Vec<Entry<Self>>>;

    /// Describes a node's only model, whose `files` are open. Its load finds the mistakes in its options.
    fn entry(&self, files: &ModelFiles) -> Result<Entry<Self>>;

    fn words(&self) -> &Self::Words;

    /// The options of the same node for another model.
    fn with_words(&self, words: Self::Words) -> Result<Self>;

    /// For an instance that only takes updates while a trainer holds the memory for KV.
    fn with_only_weights(&self) -> Self;

    /// For an instance that shares its device.
    fn with_allotment(self, allotment: Allotment) -> Self;

    /// Adds to an error where the model's options come from.
    fn blame(&self, error: anyhow::Error) -> anyhow::Error;

    /// The model and its companions, as far as they are on the Hub.
    fn downloads(&self) -> Result<Vec<HubModel>>;

    /// Downloads the draft model and the adapters, which the load would otherwise do.
    fn download_companions(&self) -> Result<()>;

    fn open(&self) -> Result<ModelFiles>;

    fn description(&self, files: &ModelFiles) -> Result<DescriptionParts>;

    /// What a rank loads, and its changes to the node's `config`. The node's host memory is divided among `host_tiers`
    /// models.
    fn model_parts(
        &self,
        rank: Option<&Rank>,
        files: &ModelFiles,
        host_tiers: usize,
        config: &mut NodeConfig,
    ) -> Result<ModelParts>;

    /// Adds the adapters that an instance starts with. Only its leader needs them.
    fn read_adapters(&self, files: &ModelFiles, parts: &mut ModelParts) -> Result<()>;

    fn rank_parts(&self, group: Group) -> RankParts;

    fn update_api(&self, updates: &Updates) -> UpdateApi;
}
