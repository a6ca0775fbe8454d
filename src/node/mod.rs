//! A node: the engine, creditors and control plane of one process.
//!
//! Threads: *engine* (the step loop, plus the device's workers), *fabric* (the I/O loop around the sans-IO controller),
//! one *creditor* per pool and transport, and *paths* (measures the connections to other nodes). They share
//! only the rBlock table, the published loans and queues.

mod assembly;
mod clear;
mod control_loop;
mod datagrams;
pub mod device;
pub mod host;
mod identity;
mod lifecycle;
mod listen;
mod measure;
pub mod rank;
mod running;
mod sockets;
mod start;
mod status;
pub mod transports;

pub use clear::ClearReport;
pub use control_loop::ClusterView;
pub use running::Node;
pub use start::{HostTierConfig, Job, ModelParts, NodeConfig, NodeError, Tuning};
pub use status::ControlMetrics;
