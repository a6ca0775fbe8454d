//! Which tokens are computed next, and where their KV goes: continuous
//! batching, chunked prefill mixed with decode, admission, borrowing and
//! preemption, recovery of lost KV. Pure bookkeeping: no device, clock or
//! thread.

mod admission;
pub mod batch;
mod borrowing;
mod chunk;
pub mod errands;
pub mod gaps;
mod help;
#[cfg(test)]
mod help_tests;
pub mod locate;
mod memory;
pub mod pace;
mod recovery;
pub mod scheduler;
pub mod sequence;
#[cfg(test)]
pub(crate) mod tests;
