//! Decisions about the cluster-wide prefix cache: the cost model, request routing and resumption, and
//! write-back to slower tiers and peers.

pub mod cost;
pub mod resumption;
pub mod routing;
pub(crate) mod split;
mod team;
#[cfg(test)]
mod tests;
pub mod write_back;
