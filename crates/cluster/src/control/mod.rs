//! The control plane: membership, the ledger, lending and borrowing. It is sans-IO (no sockets, clocks, threads or
//! unseeded randomness), so the same code runs in a node and in the simulator.
//!
//! - [`controller`]: the state machine that ties the other modules together. Its parts are `peers`, `own_row`, `lending`,
//!   `creditors`, `borrowing`, `planning` and `caching`; each owns its state, and none imports the controller
//! - [`swim`], [`members`]: membership and failure detection
//! - [`ledger`], [`row`], [`gossip`]: the state of every instance, and how it is replicated
//! - [`hints`], [`directory`]: who has cached which prefix
//! - [`rmanager`], [`debts`]: the memory that this instance lends, and the memory that it borrows
//! - [`guests`], `hosting`: the parts of the pool that other KV shapes use, and how large they are
//! - [`message`], [`seal`]: the protocol, and datagram encryption
//! - [`perf`], [`cost`]: measured step times, and the cost model that all placement decisions use
//! - [`offers`], `standing`: the terms of each creditor, from the ledger and from this instance's own experience
//! - [`plan`]: KV migration planning
//! - [`slack`], [`view`]: summaries of the ledger for the scheduler and for users

pub mod authority;
mod borrowing;
mod caching;
mod config;
pub mod controller;
pub mod cost;
mod creditors;
pub mod debts;
pub mod directory;
mod event;
pub mod gossip;
pub mod guests;
pub mod hints;
mod hosting;
pub mod ledger;
mod lending;
mod lent_pool;
mod links;
pub mod members;
pub mod message;
pub mod offers;
mod own_row;
mod peers;
pub mod perf;
mod pinning;
pub mod plan;
mod planning;
pub mod residency_row;
pub mod rmanager;
pub mod row;
mod row_wire;
pub mod seal;
mod slack;
mod standing;
pub mod swim;
pub mod view;

#[cfg(test)]
mod tests;
