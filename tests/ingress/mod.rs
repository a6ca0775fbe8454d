//! Request forwarding and failover, tested against scripted peers and against real processes that are killed, stopped
//! and drained.

mod cluster;
mod deaths;
mod losses;
mod peers;
mod placing;
mod scripted;
