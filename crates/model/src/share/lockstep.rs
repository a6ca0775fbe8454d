//! During warm-up, all ranks run the same code in lockstep, without a leader that schedules their steps.

use distkv_compute::device::{Device, Result};

use super::Collectives;

/// Host-side communication with the instance's other ranks.
pub trait Peers: Send {
    /// Returns the minimum of `value` over all ranks. Blocks until they have all called this.
    fn min_over_ranks(&mut self, value: usize) -> Result<usize>;

    /// Called before each step. Fails if the instance has ended.
    fn begin_step(&mut self) -> Result<()>;
}

/// See [`Transformer::run_in_lockstep`](crate::transformer::Transformer::run_in_lockstep).
pub struct Lockstep<D: Device> {
    pub peers: Box<dyn Peers>,
    /// If this is `None`, the ranks cannot run a step in lockstep.
    pub collectives: Option<Box<dyn Collectives<D> + Send>>,
}
