//! The request path between nodes, tested against scripted peers and against real processes that are killed, stopped
//! and drained.

pub mod cluster;
mod crashes;
mod failover;
mod groups;
mod lifecycle;
mod models;
mod moves;
mod names;
mod operating;
mod peers;
mod placement;
mod scripted;
pub mod swaps;
