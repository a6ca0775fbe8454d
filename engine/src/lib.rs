//! One node of DistKV without its HTTP server: the step loop, DistAttention, transfers of KV, and the ranks of an
//! instance. It supplies the threads, devices and connections that drive the state machines of `distkv-cluster`.

pub mod attention;
pub mod engine;
pub mod event;
pub mod log;
pub mod node;
pub mod parallel;
pub mod qualify;
pub mod transfer;
pub mod updates;

pub use distkv_cluster::{codec, control, lane, prefix, schedule};
pub use distkv_compute::{device, kv};
pub use distkv_model as model;
