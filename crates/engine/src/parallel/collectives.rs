//! The collectives of a device that has none of its own. Activations pass through host memory.
//!
//! Sums are added in the order of the ranks. All ranks therefore get the same bits, and route rows to the same experts.

use std::ops::Range;

use distkv_compute::device::{Device, PartOrder};
use distkv_kv::step::TokenPart;
use distkv_model::share::{Collectives, Parts};

use super::group::Group;
use super::links::Queue;
use super::watch::Ending;

impl Group {
    /// Runs `operation` on buffers of these lengths, unless the instance has ended. Its failure ends the instance.
    fn with_values(
        &mut self,
        lengths: [usize; 2],
        operation: impl FnOnce(&mut Self, [&mut Vec<f32>; 2]) -> anyhow::Result<()>,
    ) {
        if self.watch().ending().is_none() {
            let mut values = std::mem::take(&mut self.values);
            values.iter_mut().zip(lengths).for_each(|(values, len)| values.resize(len, 0.0));
            let _ = operation(self, values.each_mut()).map_err(|error| self.watch().fail(error));
            self.values = values;
        }
    }

    /// The ranks that divide the tokens with this one, which has this `place` among them.
    fn token_ranks(&self, place: TokenPart) -> Range<usize> {
        let first = self.index - place.index as usize;
        first..first + place.count as usize
    }

    /// Sets `sum` to the sum of what `ranks` have for this one. This one has `to(rank)` for each.
    fn add_up<'a>(
        &mut self,
        ranks: Range<usize>,
        to: impl Fn(usize) -> &'a [f32],
        sum: &mut [f32],
    ) -> Result<(), Ending> {
        let first = ranks.start;
        self.exchange(ranks, to, |rank, offset, term| match rank == first {
            true => sum[offset..][..term.len()].copy_from_slice(term),
            false => sum[offset..].iter_mut().zip(term).for_each(|(sum, x)| *sum += x),
        })
    }
}

/// After a step, [`Watch::ending`](super::Watch::ending) tells whether its results are valid.
impl<D: Device> Collectives<D> for Group {
    fn all_reduce(&mut self, device: &mut D, x: &mut D::Buffer, rows: usize, cols: Option<usize>) {
        let first = self.index - self.layout.tensor_rank(self.index);
        self.with_values([rows * cols.unwrap_or(self.hidden); 2], |group, [own, sum]| {
            device.download(x, rows, own)?;
            group.add_up(first..first + group.layout.tensor, |_| own, sum)?;
            Ok(device.upload(sum, rows, x)?)
        });
    }

    fn all_gather(&mut self, device: &mut D, Parts { place, cols, own, all, staging }: Parts<'_, D>, rows: usize) {
        let ranks = self.token_ranks(place);
        let len = rows * cols;
        self.with_values([len, ranks.len() * len], |group, [sent, parts]| {
            device.download(own, rows, sent)?;
            group.exchange(
                ranks.clone(),
                |_| sent,
                |rank, offset, values| {
                    parts[(rank - ranks.start) * len + offset..][..values.len()].copy_from_slice(values);
                },
            )?;
            device.upload(parts, rows, staging)?;
            device.reorder_parts(staging, rows, ranks.len(), PartOrder::ByRow, all);
            Ok(())
        });
    }

    fn reduce_scatter(&mut self, device: &mut D, Parts { place, cols, own, all, staging }: Parts<'_, D>, rows: usize) {
        let ranks = self.token_ranks(place);
        let len = rows * cols;
        self.with_values([ranks.len() * len, len], |group, [parts, sum]| {
            device.reorder_parts(all, rows, ranks.len(), PartOrder::ByPart, staging);
            device.download(staging, rows, parts)?;
            group.add_up(ranks.clone(), |rank| &parts[(rank - ranks.start) * len..][..len], sum)?;
            Ok(device.upload(sum, rows, own)?)
        });
    }

    fn receive_hidden(&mut self, device: &mut D, x: &mut D::Buffer, rows: usize) {
        self.with_values([rows * D::row_bytes(x) / size_of::<f32>(), 0], |group, [values, _]| {
            group.receive_values(group.index - group.layout.tensor, Queue::Data, values.len(), values)?;
            Ok(device.upload(values, rows, x)?)
        });
    }

    fn send_hidden(&mut self, device: &mut D, x: &D::Buffer, rows: usize) {
        self.with_values([rows * D::row_bytes(x) / size_of::<f32>(), 0], |group, [values, _]| {
            device.download(x, rows, values)?;
            group.send_values(group.index + group.layout.tensor, Queue::Data, values);
            Ok(())
        });
    }
}
