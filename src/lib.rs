//! DistKV: an LLM serving engine whose KV cache is one pool across all nodes.
//!
//! See docs/architecture.md for the whole and `kv`, `lane`, `attention` and `control` for
//! the parts this project exists for.

pub mod args;
pub mod attention;
pub mod bench;
pub mod cli;
pub mod engine;
pub mod ingress;
pub mod log;
pub mod model;
pub mod node;
pub mod server;

pub use distkv_cluster::{codec, control, lane, schedule, sim};
pub use distkv_compute::{device, e4m3, kv};
