//! The data path of DistAttention as sans-IO state machines.
//!
//! A *lane* is the connection from one debtor's engine to one creditor. [`debtor`] is the borrowing end of all lanes,
//! [`exchange`] one lane during a step, [`creditor`] the lending end, and [`wire`] the protocol. [`iteration`] is the
//! part of an engine's loop that needs no device.
//!
//! Time, bytes and connections are arguments, so a node (`attention`, `engine`) and the simulator run the same code.

pub mod creditor;
pub mod debtor;
pub mod exchange;
pub mod fetches;
pub mod iteration;
mod paths;
mod ring;
mod suspects;
pub mod wire;

#[cfg(test)]
mod tests;
