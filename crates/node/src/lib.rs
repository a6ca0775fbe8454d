//! A node without its HTTP server. A [`Node`] owns the instances, the division of their memory and the updates, and drives
//! the state machines of its [`lifecycle`] and of its [`dispatch`]er. The server holds a handle to it.
//!
//! `setup` turns the options into a list of models. The `residence` says which of them are loaded, and the `host` has those.
//! The `catalog` adds the models of other nodes, which are reached through `peer`.

pub mod accounts;
pub mod budget;
pub mod catalog;
pub mod description;
pub mod dispatch;
pub mod error;
pub mod grammar;
pub mod host;
pub mod instance;
mod key_file;
pub mod keys;
pub mod lifecycle;
pub mod metrics;
pub mod model;
pub mod node;
pub mod offload;
pub mod peer;
pub mod policy;
mod progress;
pub mod provenance;
pub mod residence;
mod setup;
pub mod text;
pub mod timings;
pub mod updates;
mod vllm_metrics;

pub use catalog::ModelListing;
pub use description::{
    DescriptionError, DescriptionParts, ModelDescription, ModelSettings, Outline, PackedDescription,
};
pub use error::NodeError;
pub use host::OwnModel;
pub use instance::{Activity, LoadedModel, Monitor, StatsSource};
pub use keys::{CacheSeparation, Presented, Salts};
pub use metrics::{Latency, Metrics};
pub use node::Node;
pub(crate) use policy::MIN_CHOICES;
pub use policy::RequestPolicy;
pub use progress::LoadProgress;
pub use residence::{Opening, Residence, ResidenceConfig, ResidenceModel, ResidenceOrder, Seat};
pub use text::{ModelText, TextModel, TextStream};
pub use updates::{LocateAdapter, UpdateApi, UpdateRoutes};
