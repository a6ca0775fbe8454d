//! The protocol of DistAttention, as state machines without I/O.
//!
//! A *lane* is the connection from one debtor's engine to one creditor. For each step the debtor sends a *plan*, which
//! lists the lent blocks to attend to. For each layer it then writes queries into the creditor's mailbox, and the
//! creditor writes back partials. The lane also carries the KV that the debtor stores at the creditor.
//!
//! | module | job |
//! |---|---|
//! | [`debtor`], [`exchange`] | the debtor's end of all its lanes, and of one lane during a step |
//! | [`creditor`] | the creditor's end, which validates every plan, query and write against its loans |
//! | [`hello`], [`wire`] | the messages |
//! | [`iteration`] | the part of an engine's loop that needs no device |
//!
//! The time, the received bytes and the connections are arguments, so a node and the simulator run the same code.

pub mod creditor;
pub mod debtor;
pub mod error;
pub mod exchange;
pub mod hello;
pub mod iteration;
mod moves;
mod paths;
pub mod selection;
mod staging;
pub mod wire;

#[cfg(test)]
mod tests;
