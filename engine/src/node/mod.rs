//! A node: the engine, creditors and control plane of one process.
//!
//! Threads: *engine* (the step loop, plus the device's workers), *fabric* (the I/O loop around the sans-IO controller),
//! one *creditor* per pool and transport, *paths* (measures the connections to other nodes), and those of the
//! [transfers](crate::transfer). They share only the pools, the published loans, the directory and queues.

mod assembly;
mod cache;
mod cache_status;
mod clear;
mod config;
mod control_loop;
mod datagrams;
pub mod device;
mod draft;
mod features;
mod gpudirect;
pub mod host;
mod host_tier;
mod identity;
mod listen;
mod measure;
pub mod memory_plan;
mod model_parts;
pub mod numa;
pub mod parallel;
pub mod parent;
pub mod rank;
mod running;
mod sockets;
mod start;
mod status;
mod tower;
pub mod transports;
mod updates;
mod warm_up;
pub mod weights;

pub use cache::Cache;
pub use cache_status::CacheMetrics;
pub use clear::ClearReport;
pub use config::{ApiKeys, HostTierConfig, Job, NodeConfig, Trust, Tuning};
pub use control_loop::ClusterView;
pub use model_parts::{GpuSettings, MemorySettings, ModelParts};
pub use running::{ModelIdentity, Node};
pub use start::NodeError;
pub use status::{ControlMetrics, RankMetrics, cluster_json};
pub use updates::{Snapshot, Updates};
