//! The `distkv` program: its command line, benchmarks and GPU checks, on top of the other crates.
//!
//! See docs/internals/architecture.md for an overview.

pub mod args;
pub mod bench;
pub mod cli;
pub mod self_test;

pub use distkv_cluster::{codec, control, lane, prefix, schedule, sim};
pub use distkv_compute::{device, e4m3, kv};
pub use distkv_engine::{attention, engine, event, log, node, parallel, qualify, transfer, updates};
pub use distkv_model as model;
pub use distkv_server::{self as server, ingress};
