//! One node of DistKV without its HTTP server: the step loop, DistAttention, transfers of KV, the ranks of an
//! instance, and the checks of a GPU. It supplies the threads, devices and connections that drive the state machines of
//! `distkv-cluster`.

pub mod attention;
pub mod engine;
pub mod event;
pub mod node;
pub mod outputs;
pub mod parallel;
pub mod qualify;
pub mod self_test;
pub mod transfer;
mod unused;
pub mod updates;
pub mod watchdog;
