//! The I/O side of the prefix cache: the disk tier, and copies between tiers and nodes.

pub mod disk;
