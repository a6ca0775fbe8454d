//! Helpers that several test modules share.

pub mod hca_path;
pub mod node;
pub mod proxy;
pub mod rig;
