//! The cluster under virtual time: the same controller, rManager, debts,
//! scheduler, lanes, prefix cache and rBlock table as in a node, joined by a
//! network that exists in memory, with faults, and with a toy attention by which
//! every token is checked.
//!
//! [`world`] runs it: one queue of events, one seed, so the same seed gives the
//! same log, byte for byte. [`instance`] is one simulated instance, with
//! [`debtor`] and [`lender`] as drivers of its lanes, on which [`packet`]s travel;
//! [`control`] is all it knows
//! of the controller's interface. [`network`] carries messages, [`fault`] breaks
//! things, [`workload`] brings requests, [`cost`] says how long things take,
//! [`toy`] what is computed, [`checker`] what must hold, [`report`] what was
//! seen. [`gossip`] runs membership and the ledger alone, at large sizes.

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
