//! What decides, as values that neither read a clock nor touch a socket: the control
//! plane, the scheduler and both ends of a lane. And the simulation, which runs many of
//! them in virtual time.

pub mod codec;
pub mod control;
pub mod lane;
mod planted;
pub mod schedule;
pub mod sim;

pub use distkv_kv as kv;
