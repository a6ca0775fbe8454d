//! How blocks read and write several residual streams; see [`StreamKernels`](distkv_compute::device::StreamKernels).

pub(super) mod buffers;
pub(crate) mod ngrams;
pub(super) mod tensors;

use distkv_compute::device::{Balancing, Device, StreamWrite, stream_weights};

use self::buffers::ReaderSlots;
use crate::buffers::{Buffers, Slot};
use crate::config::{Mixing, Streams};
use crate::loader::{LoadError, Loader, NormWeights};
use crate::owned::OwnedTensor;
use crate::residual::Stream;
use crate::weights::{LayerParam as P, Param};

/// Turns the streams into one normalized input.
pub(crate) enum StreamReader<D: Device> {
    /// See [`Mixing::Gated`]. The slots are for the normalized streams, the bottleneck, and the gates.
    Gated { count: usize, down: D::Matrix, up: D::Matrix, slots: [Slot; 3] },
    /// Their sum, which is the mean unless they have weights, and its buffer.
    Summed(Slot),
    /// Their sum, with weights that only this reader uses. The slots are for the sum and the weights.
    Weighed(Box<Scorer<D>>, [Slot; 2]),
}

/// The parameters through which an LM head reads gated streams, or balanced ones.
pub(crate) struct ReaderParams {
    pub gated: [Param; 2],
    pub balanced: [Param; 3],
}

impl ReaderParams {
    pub const FINAL: Self = Self {
        gated: [Param::FinalReadDown, Param::FinalReadUp],
        balanced: [Param::FinalScores, Param::FinalScoreBias, Param::FinalScoreFactor],
    };

    pub fn of_head(layer: usize) -> Self {
        let at = |param| Param::Layer(layer, param);
        Self {
            gated: [P::HeadReadDown, P::HeadReadUp].map(at),
            balanced: [P::HeadScores, P::HeadScoreBias, P::HeadScoreFactor].map(at),
        }
    }
}

/// Computes the weights of balanced streams.
pub(crate) struct Scorer<D: Device> {
    /// It spans all streams, and leaves them in `normed`.
    norm: NormWeights<D>,
    normed: Slot,
    projection: D::Matrix,
    balancing: Balancing<D::Vector>,
}

impl<D: Device> Scorer<D> {
    /// An LM head has parameters only for the weights of its input. They are repeated in place of the others.
    fn load(
        loader: &mut Loader<'_, D>,
        (count, iterations, eps): (usize, usize, f32),
        [scores, bias, factors]: [Param; 3],
        normed: Slot,
    ) -> Result<Self, LoadError> {
        let width = stream_weights(count);
        let by_kind = |kinds: Vec<f32>| (0..width).map(|i| kinds[(i / count).min(kinds.len() - 1)]).collect();
        let factors = loader.derived(factors, by_kind)?;
        let bias = loader.derived(bias, |bias| bias.into_iter().cycle().take(width).collect())?;
        Ok(Self {
            norm: loader.weightless_norm(scores, loader.config.stream_width())?,
            normed,
            projection: loader.load(&[scores], |device, parts| {
                let rows = vec![std::ops::Range { start: 0, end: parts[0].rows }; width / parts[0].rows];
                device.load_matrix(&[OwnedTensor::gather(&parts[0], &rows).view()])
            })?,
            balancing: Balancing { count, factors, bias, iterations, eps },
        })
    }

    fn weigh(&self, device: &mut D, streams: &Stream<'_, D>, normed: &mut D::Buffer, weights: &mut D::Buffer) {
        device.streams().norm_streams(streams.residual, streams.rows, 1, self.norm.view(), normed);
        device.linear(normed, streams.rows, &self.projection, None, weights);
        device.streams().balance_streams(&self.balancing, streams.rows, weights);
    }
}

impl<D: Device> StreamReader<D> {
    /// For an LM head.
    pub fn load(loader: &mut Loader<'_, D>, streams: Streams, params: ReaderParams) -> Result<Self, LoadError> {
        match (buffers::of_last_reader(&mut loader.buffers, streams), streams.mixing) {
            (ReaderSlots::Weighed([normed, slots @ ..]), Mixing::Balanced { iterations, eps, .. }) => {
                let scorer = Scorer::load(loader, (streams.count, iterations, eps), params.balanced, normed)?;
                Ok(Self::Weighed(Box::new(scorer), slots))
            }
            (slots, _) => Self::of_block(loader, streams.count, params.gated, slots),
        }
    }

    /// Only gated streams have the parameters.
    fn of_block(
        loader: &mut Loader<'_, D>,
        count: usize,
        [down, up]: [Param; 2],
        slots: ReaderSlots,
    ) -> Result<Self, LoadError> {
        Ok(match slots {
            ReaderSlots::Gated(slots) => {
                Self::Gated { count, down: loader.matrix(&[down])?, up: loader.matrix(&[up])?, slots }
            }
            ReaderSlots::Summed(sum) | ReaderSlots::Weighed([_, sum, _]) => Self::Summed(sum),
        })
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
                device.streams().norm_streams(streams.residual, rows, *count, norm.view(), normed);
                device.linear(normed, rows, down, None, bottleneck);
                device.streams().scaled_silu(bottleneck, rows, (*count as f32).recip());
                device.linear(bottleneck, rows, up, None, gates);
                device.streams().mix_streams(gates, normed, rows, streams.normed);
            }
            Self::Summed(slot) => {
                let [sum] = scratch.get([*slot]);
                device.streams().sum_streams(streams.residual, rows, weights, sum);
                device.rms_norm(sum, rows, norm.view(), streams.normed);
            }
            Self::Weighed(scorer, [sum, weights]) => {
                let [normed, weights, sum] = scratch.get([scorer.normed, *weights, *sum]);
                scorer.weigh(device, streams, normed, weights);
                device.streams().sum_streams(streams.residual, rows, Some(weights), sum);
                device.rms_norm(sum, rows, norm.view(), streams.normed);
            }
        }
    }
}

/// The parameters that connect a block.
pub(crate) struct ConnectionParams {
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
pub(crate) struct Connection<D: Device> {
    norm: NormWeights<D>,
    reader: StreamReader<D>,
    source: Weighing<D>,
    /// The gates or the weights, which wait while the block runs.
    weights: Slot,
}

enum Weighing<D: Device> {
    /// A projection of the streams that the reader has normalized into this buffer.
    Gates(D::Matrix, Slot),
    Scores(Scorer<D>),
}

impl<D: Device> Connection<D> {
    /// `None` if the layer has one stream.
    pub fn load(loader: &mut Loader<'_, D>, layer: usize, params: ConnectionParams) -> Result<Option<Self>, LoadError> {
        let streams = loader.config.streams_at(layer).zip(buffers::of_connection(&mut loader.buffers, layer));
        let Some((Streams { count, mixing }, (slots, [normed, weights]))) = streams else { return Ok(None) };
        loader.device.find_streams()?;
        let at = |param| Param::Layer(layer, param);
        let [down, up, write] = params.gated.map(at);
        let reader = StreamReader::of_block(loader, count, [down, up], slots)?;
        let norm = loader.norm(at(params.norm), 1.0)?;
        let source = match mixing {
            Mixing::Gated { .. } => Weighing::Gates(loader.matrix(&[write])?, normed),
            Mixing::Balanced { iterations, eps, .. } => {
                Weighing::Scores(Scorer::load(loader, (count, iterations, eps), params.balanced.map(at), normed)?)
            }
        };
        Ok(Some(Self { norm, reader, source, weights }))
    }

    pub fn read(&self, device: &mut D, streams: &mut Stream<'_, D>, scratch: &mut Buffers<D>, kept: &mut Buffers<D>) {
        let [weights] = kept.get([self.weights]);
        match &self.source {
            Weighing::Gates(projection, normed) => {
                self.reader.read(device, &self.norm, streams, scratch);
                device.linear(scratch.get([*normed])[0], streams.rows, projection, None, weights);
            }
            Weighing::Scores(scorer) => {
                scorer.weigh(device, streams, scratch.get([scorer.normed])[0], weights);
                self.reader.read_with(device, &self.norm, streams, Some(weights), scratch);
            }
        }
    }

    /// Adds the block's `output` to the streams.
    pub fn write(&self, device: &mut D, output: &D::Buffer, streams: &mut Stream<'_, D>, kept: &mut Buffers<D>) {
        let weights = &*kept.get([self.weights])[0];
        let how = match self.source {
            Weighing::Gates(..) => StreamWrite::Gated(weights),
            Weighing::Scores(_) => StreamWrite::Weighted(weights),
        };
        device.streams().write_streams(output, streams.rows, how, streams.residual);
    }
}
