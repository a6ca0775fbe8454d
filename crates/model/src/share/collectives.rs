//! The communication between the ranks of an instance during a forward pass.

use std::ops::Range;

use distkv_compute::device::{Device, Result};
use distkv_kv::step::TokenPart;

use super::Share;
use crate::allocator::Allocator;

/// Failures are recorded by the implementation and reported after the step, so these methods return nothing.
pub trait Collectives<D: Device> {
    /// Called before the device begins a step that all ranks of the stage run.
    fn announce_step(&mut self, device: &mut D) {
        let _ = device;
    }

    /// Sums `x`, `[rows, cols]`, over the ranks of the stage. All ranks must get the same bits, or they could route a
    /// row to different experts. `rows` includes the device's padding, and the call may be captured in a CUDA graph.
    /// Without `cols`, `x` is as wide as the residual stream.
    fn all_reduce(&mut self, device: &mut D, x: &mut D::Buffer, rows: usize, cols: Option<usize>);

    /// Fills `parts.all` with the `parts.own` of the ranks that divide the tokens. Otherwise like
    /// [`all_reduce`](Self::all_reduce).
    fn all_gather(&mut self, device: &mut D, parts: Parts<'_, D>, rows: usize);

    /// Sets `parts.own` to the sum of this rank's part of their `parts.all`.
    fn reduce_scatter(&mut self, device: &mut D, parts: Parts<'_, D>, rows: usize);

    /// Fills `gathered.all` with the logits of all ranks of the stage, given this rank's `own`. Otherwise like
    /// [`all_reduce`](Self::all_reduce), on which this default implementation is built.
    fn gather_logits(&mut self, device: &mut D, own: &D::Buffer, rows: usize, gathered: &mut GatheredLogits<D>) {
        let GatheredLogits { columns, tensor_rank, all, .. } = gathered;
        device.copy_slice(own, rows, columns[*tensor_rank].start, all);
        self.all_reduce(device, all, rows, columns.last().map(|last| last.end));
    }

    /// Copies the tokens that the stage's first rank has sampled last to the others, before a step that embeds
    /// [them](distkv_kv::step::CHOSEN). A device that leaves sampling to the host has none.
    fn share_sampled(&mut self, device: &mut D) {
        let _ = device;
    }

    /// Receives the f32 residual stream from the previous stage, before the device begins the step.
    fn receive_hidden(&mut self, device: &mut D, x: &mut D::Buffer, rows: usize);

    /// Sends the f32 residual stream to the next stage, after the device has ended the step. All ranks of a stage have
    /// the same one.
    fn send_hidden(&mut self, device: &mut D, x: &D::Buffer, rows: usize);
}

/// The buffers of a collective among the ranks that [divide the tokens](Share::token_part). They have one dtype.
pub struct Parts<'a, D: Device> {
    /// This rank among them.
    pub place: TokenPart,
    /// The width of `own`.
    pub cols: usize,
    pub own: &'a mut D::Buffer,
    /// Each row has one part for each rank.
    pub all: &'a mut D::Buffer,
    /// Scratch space with the shape of `all`.
    pub staging: &'a mut D::Buffer,
}

/// One rank's index in its tensor-parallel stage, and its collectives with the other ranks.
pub struct StageRanks<'a, D: Device> {
    pub collectives: &'a mut dyn Collectives<D>,
    pub tensor_rank: usize,
}

/// The logits of all ranks of a stage, for a device that samples from them.
pub struct GatheredLogits<D: Allocator> {
    /// `[rows, vocab]`.
    pub all: D::Buffer,
    /// Staging buffer for an all-gather, with one slot per rank, each the size of the widest part.
    pub parts: D::Buffer,
    /// Each rank's columns of `all`.
    pub columns: Vec<Range<usize>>,
    pub tensor_rank: usize,
}

impl<D: Allocator> GatheredLogits<D> {
    pub(crate) fn new(device: &mut D, share: &Share, rows: usize) -> Result<Self> {
        let columns: Vec<_> = (0..share.split.ranks).map(|rank| share.split.vocab(share.model.vocab, rank)).collect();
        let widest = columns.iter().map(Range::len).max().unwrap_or(0);
        let all = device.buffer_f32(rows, share.model.vocab)?;
        let parts = device.buffer_f32(rows, columns.len() * widest)?;
        Ok(Self { all, parts, columns, tensor_rank: share.tensor_rank })
    }
}
