//! A node: one process's engine, creditors and control plane, put together.
//!
//! Threads: *engine* (the step loop, with the device's own workers), *fabric*
//! (the one impure loop around the sans-IO controller), one *creditor* a data
//! transport, and *paths*, which measures the ways to other nodes' creditors. They share the rBlock table, the published loans and
//! bounded queues, nothing else.

mod control_loop;
mod datagrams;
pub mod device;
pub mod host;
mod identity;
mod lifecycle;
mod listen;
mod measure;
pub mod rank;
mod sockets;
mod start;
mod status;
pub mod transports;

pub use control_loop::ClusterView;
pub use start::{Job, ModelParts, Node, NodeConfig, NodeError, Tuning};
pub use status::ControlMetrics;
