//! A share that runs without the other ranks, for benchmarks and checks. Its results are meaningless.

use distkv_compute::device::{Device, DeviceError, PartOrder};

use super::{Collectives, GatheredLogits, Parts};

/// The bytes that a rank sends in a step's collectives, with the algorithms that send the least. Among `n` ranks, that is
/// `(n − 1) / n` of the whole array for an all-gather or a reduce-scatter, and twice as much for an all-reduce.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub all_reduce: usize,
    pub all_gather: usize,
    pub reduce_scatter: usize,
}

impl Traffic {
    pub fn total(&self) -> usize {
        self.all_reduce + self.all_gather + self.reduce_scatter
    }
}

pub struct Alone {
    /// Of the stage.
    ranks: usize,
    pub traffic: Traffic,
    pub failure: Option<DeviceError>,
}

impl Alone {
    pub fn new(ranks: usize) -> Self {
        Self { ranks, traffic: Traffic::default(), failure: None }
    }
}

/// What a rank sends in an all-gather or a reduce-scatter.
fn sent<D: Device>(parts: &Parts<'_, D>, rows: usize) -> usize {
    rows * D::row_bytes(parts.own) * (parts.place.count as usize - 1)
}

/// The other ranks' parts are zeros. Parts are reordered as if they travelled, so that the checks cover that kernel.
impl<D: Device> Collectives<D> for Alone {
    fn all_reduce(&mut self, _: &mut D, x: &mut D::Buffer, rows: usize, _: Option<usize>) {
        self.traffic.all_reduce += 2 * rows * D::row_bytes(x) * (self.ranks - 1) / self.ranks;
    }

    fn all_gather(&mut self, device: &mut D, parts: Parts<'_, D>, rows: usize) {
        self.traffic.all_gather += sent(&parts, rows);
        let Parts { place, cols, own, all, staging } = parts;
        device.copy_slice(own, rows, place.index as usize * cols, all);
        device.reorder_parts(all, rows, place.count as usize, PartOrder::ByPart, staging);
        device.reorder_parts(staging, rows, place.count as usize, PartOrder::ByRow, all);
    }

    fn reduce_scatter(&mut self, device: &mut D, parts: Parts<'_, D>, rows: usize) {
        self.traffic.reduce_scatter += sent(&parts, rows);
        let Parts { place, cols, own, all, staging } = parts;
        device.reorder_parts(all, rows, place.count as usize, PartOrder::ByPart, staging);
        device.copy_slice(all, rows, place.index as usize * cols, own);
    }

    fn gather_logits(&mut self, device: &mut D, own: &D::Buffer, rows: usize, gathered: &mut GatheredLogits<D>) {
        let GatheredLogits { columns, tensor_rank, all, parts } = gathered;
        self.traffic.all_gather += rows * D::row_bytes(parts) * (self.ranks - 1) / self.ranks;
        device.copy_slice(own, rows, columns[*tensor_rank].start, all);
    }

    /// The values vary, because a GPU validates its FP8 kernels on their first input.
    fn receive_hidden(&mut self, device: &mut D, x: &mut D::Buffer, rows: usize) {
        let values: Vec<f32> =
            (0..rows * D::row_bytes(x) / size_of::<f32>()).map(|i| (i * 7919 % 509) as f32 / 254.0 - 1.0).collect();
        self.failure = device.upload(&values, rows, x).err();
    }

    fn send_hidden(&mut self, _: &mut D, _: &D::Buffer, _: usize) {}
}
