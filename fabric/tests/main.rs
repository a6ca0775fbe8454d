//! The integration tests of the fabric, in one binary.
//!
//! Run them with cargo-nextest, which gives each test its own process: the software HCA has global state.

mod common;
mod handshake;
mod hca_conformance;
mod huge_pages;
mod layout;
mod loom_bell;
mod ofi_providers;
mod suite;
mod verbs_device;
mod verbs_faults;
mod verbs_hot_path;
