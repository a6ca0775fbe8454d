//! Ranks that run the same code at the same time, without a leader that orders their steps: their warm-up.

use super::Collectives;
use crate::device::{Device, Result};

/// The instance's other ranks, as far as their hosts are concerned.
pub trait Peers: Send {
    /// Returns the least `own` of all ranks, once they have all called this.
    fn least(&mut self, own: usize) -> Result<usize>;

    /// Called before each step. Fails if the instance has ended.
    fn begin_step(&mut self) -> Result<()>;
}

/// See [`Transformer::together`](crate::transformer::Transformer::together).
pub struct Lockstep<D: Device> {
    pub peers: Box<dyn Peers>,
    /// Without them, no step can run.
    pub collectives: Option<Box<dyn Collectives<D> + Send>>,
}
