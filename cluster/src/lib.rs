//! Cluster logic as state machines without clocks or sockets: the control plane, the scheduler, both ends of a lane,
//! transfers and updates. `distkv-engine` drives them in a node, and `distkv-sim` in virtual time.

pub mod codec;
pub mod control;
pub mod failure;
pub mod lane;
pub mod lendable;
pub mod market;
pub mod planted;
pub mod prefix;
pub mod schedule;
pub mod step_loop;
pub mod transfer;
pub mod updates;
