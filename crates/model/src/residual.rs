//! How a block reads the residual stream, and adds its output to it.

use distkv_compute::device::Device;

use super::linear::Linear;
use super::loader::{LoadError, Loader, NormWeights};
use super::share::StageRanks;
use super::weights::Param;

/// The rows of the residual stream that a block works on.
pub(super) struct Stream<'a, D: Device> {
    pub rows: usize,
    pub residual: &'a mut D::Buffer,
    /// The current block's input, and scratch space once that has been read.
    pub normed: &'a mut D::Buffer,
    /// Under tensor parallelism a block computes a partial sum, which is all-reduced over these ranks.
    pub ranks: Option<StageRanks<'a, D>>,
}

impl<D: Device> Stream<'_, D> {
    /// Calls `run` with a stream of zeros in `output`, in place of the residual streams.
    pub fn run_block(&mut self, device: &mut D, output: &mut D::Buffer, run: impl FnOnce(&mut D, &mut Stream<'_, D>)) {
        device.scale(output, self.rows, 0.0);
        let ranks =
            self.ranks.as_mut().map(|it| StageRanks { collectives: &mut *it.collectives, tensor_rank: it.tensor_rank });
        run(device, &mut Stream { rows: self.rows, residual: output, normed: self.normed, ranks });
    }

    /// Calls `add`, which adds this rank's partial sum to the residual stream, and then all-reduces the stream.
    pub fn add_partial(&mut self, device: &mut D, add: impl FnOnce(&mut D, &mut Self)) {
        if discards_residual(&self.ranks) {
            device.scale(self.residual, self.rows, 0.0);
        }
        add(device, self);
        all_reduce(&mut self.ranks, device, self.residual, self.rows);
    }

    /// Adds the partial sums that the ranks have in `normed` to the residual stream, and reads that for the `next` block.
    /// For a device that [reduces in its compute
    /// dtype](distkv_compute::device::LayerKernels::reduces_in_compute_dtype).
    pub fn add_reduced(&mut self, device: &mut D, next: Option<Input<'_, D>>) {
        all_reduce(&mut self.ranks, device, self.normed, self.rows);
        let norm = next.as_ref().and_then(|next| next.norm);
        device.add_reduced(self.normed, self.rows, self.residual, norm.map(NormWeights::view));
        next.into_iter().filter(|_| norm.is_none()).for_each(|next| next.read(device, self));
    }
}

/// Only the first rank of a stage contributes the previous residual stream to an all-reduce.
fn discards_residual<D: Device>(ranks: &Option<StageRanks<'_, D>>) -> bool {
    ranks.as_ref().is_some_and(|ranks| ranks.tensor_rank > 0)
}

/// Sums `x` over the `ranks`, if there are several.
pub(super) fn all_reduce<D: Device>(
    ranks: &mut Option<StageRanks<'_, D>>,
    device: &mut D,
    x: &mut D::Buffer,
    rows: usize,
) {
    if let Some(ranks) = ranks {
        ranks.collectives.all_reduce(device, x, rows, None);
    }
}

/// How a block reads the residual stream.
pub(super) struct Input<'a, D: Device> {
    pub norm: Option<&'a NormWeights<D>>,
    /// See [`linear_add_norm`](distkv_compute::device::LayerKernels::linear_add_norm).
    pub may_fuse: bool,
}

impl<D: Device> Input<'_, D> {
    pub fn read(&self, device: &mut D, stream: &mut Stream<'_, D>) {
        match self.norm {
            Some(norm) => device.rms_norm(stream.residual, stream.rows, norm.view(), stream.normed),
            None => device.copy(stream.residual, stream.rows, stream.normed),
        }
    }
}

/// The linear layer that ends a block.
pub(super) struct Projection<D: Device> {
    pub linear: Linear<D>,
    pub bias: Option<D::Vector>,
    post_norm: Option<NormWeights<D>>,
}

impl<D: Device> Projection<D> {
    pub fn load(
        loader: &mut Loader<'_, D>,
        [weight, bias]: [Param; 2],
        post_norm: Option<Param>,
    ) -> Result<Self, LoadError> {
        let linear = loader.linear(&[weight])?;
        let bias = loader.optional(&[bias])?;
        Ok(Self { linear, bias, post_norm: post_norm.map_or(Ok(None), |norm| loader.optional_norm(norm))? })
    }

    /// Adds the projection of `x` to the residual stream, and reads that for the `next` block.
    pub fn add(&self, device: &mut D, x: &D::Buffer, stream: &mut Stream<'_, D>, next: Option<Input<'_, D>>) {
        let Stream { rows, residual, normed, ranks } = &mut *stream;
        let bias = self.bias.as_ref();
        match (&self.post_norm, &next) {
            (None, Some(Input { norm: Some(norm), may_fuse: true })) if ranks.is_none() && !device.has_adapters() => {
                return device.linear_add_norm(x, *rows, &self.linear.weight, bias, residual, norm.view(), normed);
            }
            (None, _) if ranks.is_some() && device.reduces_in_compute_dtype() => {
                self.linear.apply(device, x, *rows, bias, normed);
                return stream.add_reduced(device, next);
            }
            (None, _) => {
                match discards_residual(ranks) {
                    true => self.linear.apply(device, x, *rows, bias, residual),
                    false => self.linear.add(device, x, *rows, bias, residual),
                }
                all_reduce(ranks, device, residual, *rows);
            }
            (Some(post), _) => {
                self.linear.apply(device, x, *rows, bias, normed);
                all_reduce(ranks, device, normed, *rows);
                device.add_normed(normed, *rows, post.view(), residual);
            }
        }
        next.into_iter().for_each(|next| next.read(device, stream));
    }
}
