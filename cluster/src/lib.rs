//! Cluster logic as state machines without clocks or sockets: the control plane, both ends of a lane, transfers,
//! updates, swaps and the step loop. `distkv-engine` drives them in a node, and `distkv-sim` in virtual time.

pub mod control;
pub mod lane;
pub mod policy;
pub mod residency;
pub mod step_loop;
pub mod transfer;
pub mod updates;
