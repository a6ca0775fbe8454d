//! Cluster logic as state machines without clocks or sockets: the control plane, the dispatcher, both ends of a
//! lane, transfers, updates, swaps and the step loop. A node drives them, and so does `distkv-sim` in virtual time.

pub mod control;
pub mod dispatch;
pub mod lane;
pub mod policy;
pub mod residency;
pub mod step_loop;
pub mod transfer;
pub mod updates;
