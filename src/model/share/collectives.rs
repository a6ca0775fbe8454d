//! The communication between the ranks of an instance during a forward pass.

use crate::device::Device;

/// Failures are recorded by the implementation and reported after the step, so these methods return nothing.
pub trait Collectives<D: Device> {
    /// Sums `x`, `[rows, cols]`, over the ranks of the stage. All ranks must get the same bits, or they could route a
    /// row to different experts. `rows` includes the device's padding, and the call may be captured in a CUDA graph.
    /// Without `cols`, `x` is as wide as the residual stream.
    fn all_reduce(&mut self, device: &mut D, x: &mut D::Buffer, rows: usize, cols: Option<usize>);

    /// Receives the f32 residual stream from the previous stage, before the device begins the step.
    fn receive_hidden(&mut self, device: &mut D, x: &mut D::Buffer, rows: usize);

    /// Sends the f32 residual stream to the next stage, after the device has ended the step. All ranks of a stage have
    /// the same one.
    fn send_hidden(&mut self, device: &mut D, x: &D::Buffer, rows: usize);
}

/// The ranks of a tensor-parallel stage, as one of them sees them.
pub struct StageRanks<'a, D: Device> {
    pub collectives: &'a mut dyn Collectives<D>,
    pub tensor_rank: usize,
}
