//! How blocks read and write several residual streams; see [`StreamKernels`](distkv_compute::device::StreamKernels).

use distkv_compute::device::{Device, StreamWrite};

use super::buffers::{Buffers, Slot};
use super::config::Streams;
use super::layer::Stream;
use super::loader::{LoadError, Loader, NormWeights};
use super::weights::Param;

/// Mixes the streams into one input. Each element has its own gate, which comes from a bottleneck.
pub(super) struct StreamReader<D: Device> {
    count: usize,
    down: D::Matrix,
    up: D::Matrix,
    /// The normalized streams, the bottleneck, and the gates.
    slots: [Slot; 3],
}

impl<D: Device> StreamReader<D> {
    /// `None` if the model has one stream.
    pub fn load(loader: &mut Loader<'_, D>, [down, up]: [Param; 2]) -> Result<Option<Self>, LoadError> {
        let Some(Streams { count, rank }) = loader.config.extras.streams else { return Ok(None) };
        let width = loader.config.stream_width();
        let slots = [("normalized streams", width), ("stream bottleneck", rank), ("stream gates", width)]
            .map(|(role, cols)| loader.scratch.buffer(role, cols));
        Ok(Some(Self { count, down: loader.matrix(&[down])?, up: loader.matrix(&[up])?, slots }))
    }

    pub fn read(&self, device: &mut D, norm: &NormWeights<D>, streams: &mut Stream<'_, D>, scratch: &mut Buffers<D>) {
        let ([normed, bottleneck, gates], rows) = (scratch.get(self.slots), streams.rows);
        device.norm_streams(streams.residual, rows, self.count, norm.view(), normed);
        device.linear(normed, rows, &self.down, None, bottleneck);
        device.scaled_silu(bottleneck, rows, (self.count as f32).recip());
        device.linear(bottleneck, rows, &self.up, None, gates);
        device.mix_streams(gates, normed, rows, streams.normed);
    }
}

/// Connects one block to the streams.
pub(super) struct Connection<D: Device> {
    norm: NormWeights<D>,
    reader: StreamReader<D>,
    /// Gives the gates of the block's output, which wait in `gates` while it runs.
    writer: D::Matrix,
    gates: Slot,
}

impl<D: Device> Connection<D> {
    /// `None` if the model has one stream.
    pub fn load(loader: &mut Loader<'_, D>, [norm, down, up, write]: [Param; 4]) -> Result<Option<Self>, LoadError> {
        let Some(reader) = StreamReader::load(loader, [down, up])? else { return Ok(None) };
        let gates = loader.kept.buffer_f32("output gates", reader.count);
        Ok(Some(Self { norm: loader.norm(norm, 1.0)?, reader, writer: loader.matrix(&[write])?, gates }))
    }

    pub fn read(&self, device: &mut D, streams: &mut Stream<'_, D>, scratch: &mut Buffers<D>, kept: &mut Buffers<D>) {
        self.reader.read(device, &self.norm, streams, scratch);
        let ([normed], [gates]) = (scratch.get([self.reader.slots[0]]), kept.get([self.gates]));
        device.linear(normed, streams.rows, &self.writer, None, gates);
    }

    /// Adds the block's `output` to the streams.
    pub fn write(&self, device: &mut D, output: &D::Buffer, streams: &mut Stream<'_, D>, kept: &mut Buffers<D>) {
        let [gates] = kept.get([self.gates]);
        device.write_streams(output, streams.rows, StreamWrite::Gated(gates), streams.residual);
    }
}
