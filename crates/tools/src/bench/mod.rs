//! The benchmarks of `distkv bench`, which report HDR histograms.

pub mod attention;
pub mod cache;
pub mod curves;
pub mod fabric;
pub mod kv;
pub mod model;
pub mod report;
pub mod serve;
