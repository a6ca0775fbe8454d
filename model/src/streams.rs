//! How blocks read and write several residual streams; see [`StreamKernels`](distkv_compute::device::StreamKernels).

use distkv_compute::device::{Balancing, Device, StreamWrite, stream_weights};

use super::buffers::{Buffers, Slot};
use super::config::{Mixing, Streams};
use super::layer::Stream;
use super::loader::{LoadError, Loader, NormWeights};
use super::weights::{LayerParam as P, Param};

/// Turns the streams into one normalized input.
pub(super) enum StreamReader<D: Device> {
    /// See [`Mixing::Gated`]. The slots are for the normalized streams, the bottleneck, and the gates.
    Gated { count: usize, down: D::Matrix, up: D::Matrix, slots: [Slot; 3] },
    /// Their sum, which is the mean unless they have weights, and its buffer.
    Summed(Slot),
}

fn normalized_streams<D: Device>(loader: &mut Loader<'_, D>) -> Slot {
    loader.scratch.buffer("normalized streams", loader.config.stream_width())
}

impl<D: Device> StreamReader<D> {
    /// Only gated streams have the parameters.
    pub fn load(loader: &mut Loader<'_, D>, streams: Streams, [down, up]: [Param; 2]) -> Result<Self, LoadError> {
        let Mixing::Gated { rank } = streams.mixing else {
            return Ok(Self::Summed(loader.scratch.buffer_f32("sum of streams", loader.config.hidden)));
        };
        let slots = [
            normalized_streams(loader),
            loader.scratch.buffer("stream bottleneck", rank),
            loader.scratch.buffer("stream gates", loader.config.stream_width()),
        ];
        Ok(Self::Gated { count: streams.count, down: loader.matrix(&[down])?, up: loader.matrix(&[up])?, slots })
    }

    pub fn read(&self, device: &mut D, norm: &NormWeights<D>, streams: &mut Stream<'_, D>, scratch: &mut Buffers<D>) {
        self.read_with(device, norm, streams, None, scratch);
    }

    fn read_with(
        &self,
        device: &mut D,
        norm: &NormWeights<D>,
        streams: &mut Stream<'_, D>,
        weights: Option<&D::Buffer>,
        scratch: &mut Buffers<D>,
    ) {
        let rows = streams.rows;
        match self {
            Self::Gated { count, down, up, slots } => {
                let [normed, bottleneck, gates] = scratch.get(*slots);
                device.norm_streams(streams.residual, rows, *count, norm.view(), normed);
                device.linear(normed, rows, down, None, bottleneck);
                device.scaled_silu(bottleneck, rows, (*count as f32).recip());
                device.linear(bottleneck, rows, up, None, gates);
                device.mix_streams(gates, normed, rows, streams.normed);
            }
            Self::Summed(slot) => {
                let [sum] = scratch.get([*slot]);
                device.sum_streams(streams.residual, rows, weights, sum);
                device.rms_norm(sum, rows, norm.view(), streams.normed);
            }
        }
    }
}

/// The parameters that connect a block.
pub(super) struct ConnectionParams {
    norm: P,
    /// Of gated streams: the bottleneck's projections, and that to the gates of the block's output.
    gated: [P; 3],
    /// Of balanced streams: the projection to the scores, their bias and their factors.
    balanced: [P; 3],
}

impl ConnectionParams {
    pub const MIXER: Self = Self {
        norm: P::AttentionNorm,
        gated: [P::MixerReadDown, P::MixerReadUp, P::MixerWrite],
        balanced: [P::MixerScores, P::MixerScoreBias, P::MixerScoreFactors],
    };
    pub const MLP: Self = Self {
        norm: P::MlpNorm,
        gated: [P::MlpReadDown, P::MlpReadUp, P::MlpWrite],
        balanced: [P::MlpScores, P::MlpScoreBias, P::MlpScoreFactors],
    };
}

/// Connects one block to the streams.
pub(super) struct Connection<D: Device> {
    norm: NormWeights<D>,
    reader: StreamReader<D>,
    /// Projects the streams in `normed` to the gates or the scores, which wait in `weights` while the block runs.
    projection: D::Matrix,
    normed: Slot,
    weights: Slot,
    /// Of balanced streams, with the norm that spans all of them.
    balancing: Option<(Balancing<D::Vector>, NormWeights<D>)>,
}

impl<D: Device> Connection<D> {
    /// `None` if the layer has one stream.
    pub fn load(loader: &mut Loader<'_, D>, layer: usize, params: ConnectionParams) -> Result<Option<Self>, LoadError> {
        let Some(streams @ Streams { count, mixing }) = loader.config.streams_at(layer) else { return Ok(None) };
        let at = |param| Param::Layer(layer, param);
        let ([down, up, write], [scores, bias, factors]) = (params.gated.map(at), params.balanced.map(at));
        let (reader, norm) = (StreamReader::load(loader, streams, [down, up])?, loader.norm(at(params.norm), 1.0)?);
        let (projection, width, balancing) = match mixing {
            Mixing::Gated { .. } => (write, count, None),
            Mixing::Balanced { iterations, eps } => {
                let width = stream_weights(count);
                let factors =
                    loader.derived(factors, |kinds| (0..width).map(|i| kinds[(i / count).min(2)]).collect())?;
                let balancing = Balancing { count, factors, bias: loader.vector(&[bias])?, iterations, eps };
                (scores, width, Some((balancing, loader.weightless_norm(scores, loader.config.stream_width())?)))
            }
        };
        let (normed, weights) = (normalized_streams(loader), loader.kept.buffer_f32("stream weights", width));
        Ok(Some(Self { norm, reader, projection: loader.matrix(&[projection])?, normed, weights, balancing }))
    }

    pub fn read(&self, device: &mut D, streams: &mut Stream<'_, D>, scratch: &mut Buffers<D>, kept: &mut Buffers<D>) {
        let ([weights], rows) = (kept.get([self.weights]), streams.rows);
        let Some((balancing, norm)) = &self.balancing else {
            self.reader.read(device, &self.norm, streams, scratch);
            return device.linear(scratch.get([self.normed])[0], rows, &self.projection, None, weights);
        };
        let [normed] = scratch.get([self.normed]);
        device.norm_streams(streams.residual, rows, 1, norm.view(), normed);
        device.linear(normed, rows, &self.projection, None, weights);
        device.balance_streams(balancing, rows, weights);
        self.reader.read_with(device, &self.norm, streams, Some(weights), scratch);
    }

    /// Adds the block's `output` to the streams.
    pub fn write(&self, device: &mut D, output: &D::Buffer, streams: &mut Stream<'_, D>, kept: &mut Buffers<D>) {
        let weights = &*kept.get([self.weights])[0];
        let how = if self.balancing.is_some() { StreamWrite::Weighted(weights) } else { StreamWrite::Gated(weights) };
        device.write_streams(output, streams.rows, how, streams.residual);
    }
}
