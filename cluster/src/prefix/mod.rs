//! Decisions about the cluster-wide prefix cache: the cost model, and write-back to slower tiers and peers.

pub mod cost;
pub mod write_back;
