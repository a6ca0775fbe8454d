//! Model checking of the lock-free rBlock table.

// Each checker compiles the table against its own atomics.
#![allow(clippy::duplicate_mod)]

mod loom_table;
mod shuttle_table;
