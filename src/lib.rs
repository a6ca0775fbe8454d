//! DistKV: an LLM serving engine whose KV cache is one pool across all nodes.
//!
//! See docs/internals/architecture.md for an overview. The distributed KV cache is in `kv`, `lane`, `attention` and
//! `control`.

pub mod args;
pub mod attention;
pub mod bench;
pub mod cache;
pub mod cli;
pub mod engine;
pub mod ingress;
pub mod log;
pub mod model;
pub mod node;
pub mod parallel;
pub mod qualify;
pub mod self_test;
pub mod server;

pub use distkv_cluster::{codec, control, lane, prefix, schedule, sim};
pub use distkv_compute::{device, e4m3, kv};
