//! Fault injection for the verbs transport, mostly over the software HCA: device and link failures, protocol violations
//! by peers, and invalid clients on the control channel. Each fault must be reported, and the transport must keep
//! working.

mod bootstrap;
mod credits;
mod devices;
mod fixture;
mod gpu;
mod guest;
mod hostile;
mod ports;
mod rails;
mod raw_peer;
mod reconnects;
