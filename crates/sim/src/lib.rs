//! Deterministic cluster simulator. It runs a node's real controller, scheduler, lanes, transfers and prefix cache
//! in virtual time, on an in-memory network with fault injection. The same seed gives an identical log.
//!
//! - [`config`], [`world`]: what to simulate, and the event loop
//! - [`instance`]: one simulated instance, with [`control`] as the adapter to its controller
//! - [`path`]: a node's dispatcher and runners, and its lifecycle
//! - `updates`: a node's part in the updates of its model
//! - [`debtor`], [`lender`], [`packet`]: drivers for both ends of a lane, and the traffic between them
//! - [`transfers`], [`disk`]: the driver of transfers between tiers and instances, and the disk
//! - [`network`], [`fault`], [`cost`], [`launches`]: the network, fault and timing models
//! - [`workload`], [`clients`]: requests that provoke conflicts, and the latencies that clients see
//! - [`toy`], [`oracle`], [`checker`]: a hash-based attention that makes every token verifiable, the correct outputs,
//!   and the invariants
//! - `liveness`: the checks that requests do not hang
//! - [`baseline`], [`router`], [`ceiling`]: what the cluster is compared with
//! - [`drawn`]: random clusters, none of which may be slower than a simpler one
//! - `mixed`, [`quiet_models`]: clusters with several models, and what a busy model gains from quiet ones
//! - `drawn_paths`: the request paths, swaps, sleep and updates that a seed draws
//! - [`many_models`]: more models than nodes
//! - [`plan`]: the best division of GPUs among models; [`nodes`]: the clusters that it and the benchmarks run
//! - [`report`], [`capacity`]: the results, and the search for the highest sustainable load
//! - [`gossip`]: a separate simulation of only membership and the ledger, for large clusters

pub mod baseline;
mod bracket;
pub mod capacity;
pub mod ceiling;
pub mod checker;
pub mod clients;
pub mod config;
pub mod control;
pub mod cost;
pub mod debtor;
pub mod disk;
pub mod drawn;
mod drawn_paths;
pub mod fault;
pub mod features;
pub mod gossip;
pub mod groups;
pub mod instance;
pub mod launches;
pub mod lender;
mod liveness;
mod local_groups;
pub mod many_models;
mod mixed;
pub mod network;
pub mod nodes;
pub mod oracle;
pub mod packet;
pub mod path;
pub mod plan;
pub mod quiet_models;
pub mod report;
pub mod router;
pub mod toy;
pub mod transfers;
mod updates;
pub mod workload;
pub mod world;

#[cfg(test)]
mod tests;

/// The program's allocator. The system's would add a tenth to the time of a simulation.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
