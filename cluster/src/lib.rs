//! Cluster logic as sans-IO state machines (no clocks, no sockets): the control plane, the scheduler, both ends of a
//! lane, and transfers. Also the simulator, which runs many instances of them in virtual time.

pub mod codec;
pub mod control;
pub mod lane;
pub mod lendable;
mod planted;
pub mod prefix;
pub mod schedule;
pub mod sim;
pub mod transfer;

pub use distkv_kv as kv;
