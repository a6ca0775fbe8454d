//! Deterministic cluster simulator. It runs a node's real controller, scheduler, lanes, prefix cache and rBlock table
//! in virtual time, on an in-memory network with fault injection. The same seed gives an identical log.
//!
//! - [`world`]: the event loop
//! - [`instance`]: one simulated instance, with [`control`] as the adapter to its controller
//! - [`debtor`], [`lender`], [`packet`]: drivers for both ends of a lane, and the traffic between them
//! - [`network`], [`fault`], [`cost`]: the network, fault and timing models
//! - [`workload`], [`trace`]: synthetic and recorded requests
//! - [`toy`], [`checker`]: a hash-based attention that makes every token verifiable, and the invariants
//! - [`report`]: the results
//! - [`gossip`]: a separate simulation of only membership and the ledger, for large clusters

pub mod checker;
pub mod control;
pub mod cost;
pub mod debtor;
pub mod fault;
pub mod gossip;
pub mod instance;
pub mod lender;
pub mod network;
pub mod packet;
pub mod report;
pub mod toy;
pub mod trace;
pub mod workload;
pub mod world;

#[cfg(test)]
mod serving_tests;
#[cfg(test)]
mod tests;
