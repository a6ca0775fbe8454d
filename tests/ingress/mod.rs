//! Request forwarding and failover, tested against scripted peers and against real processes that are killed, stopped
//! and drained.

pub mod cluster;
mod crashes;
mod failover;
mod peers;
mod placement;
mod relay;
mod scripted;
mod swaps;
