//! What goes wrong with the verbs transport, over the software HCA: devices and
//! wires that fail, peers that break the protocol, strangers at the control
//! channel. Each ends as designed, and the transport goes on.

mod bootstrap;
mod credits;
mod devices;
mod gpu;
mod guest;
mod hand;
mod hostile;
mod ports;
mod reconnects;
mod world;
