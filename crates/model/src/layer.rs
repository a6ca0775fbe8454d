//! A layer on a device: a mixer and a feed-forward block, each of which is added to the residual stream.

use distkv_compute::device::Device;

use super::buffers::{Buffers, Slot};
use super::loader::{LoadError, Loader, NormWeights};
use super::residual::{Input, Projection, Stream};
use super::weights::{LayerParam as P, Param};
use crate::blocks::feed_forward::FeedForward;
use crate::blocks::mixer::Mixer;
use crate::blocks::per_layer_inputs::PerLayerInputBlock;
use crate::blocks::streams::ngrams::NgramBlock;
use crate::blocks::streams::{Connection, ConnectionParams};

pub(super) struct Layer<D: Device> {
    pub residual: Residual<D>,
    pub mixer: Mixer<D>,
    /// Projects the mixer's output to the residual stream.
    pub output: Projection<D>,
    pub feed_forward: FeedForward<D>,
    pub per_layer_input: Option<PerLayerInputBlock<D>>,
    /// Multiplier of the layer's output.
    pub scale: Option<f32>,
    pub ngrams: Option<NgramBlock<D>>,
}

/// How the mixer and the feed-forward block read the residual stream and write to it.
pub(super) enum Residual<D: Device> {
    /// Each reads it through its norm, if it has one, and adds its output.
    Single([Option<NormWeights<D>>; 2]),
    Streams([Connection<D>; 2]),
}

impl<D: Device> Residual<D> {
    fn norm(&self, block: usize) -> Option<&NormWeights<D>> {
        if let Self::Single(norms) = self { norms[block].as_ref() } else { None }
    }
}

impl<D: Device> Layer<D> {
    /// `rope` is the layer's index into the model's position encoding.
    pub fn load(loader: &mut Loader<'_, D>, index: usize, rope: usize) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(index, param);
        let output = loader.config.mixers[index].spec().output();
        let of_mixer = Connection::load(loader, index, ConnectionParams::MIXER)?;
        let of_mlp = Connection::load(loader, index, ConnectionParams::MLP)?;
        let connections = of_mixer.zip(of_mlp).map(<[_; 2]>::from);
        let norm = |loader: &mut Loader<'_, D>, param| match connections {
            Some(_) => Ok(None),
            None => loader.optional_norm(at(param)),
        };
        let mixer_norm = norm(loader, P::AttentionNorm)?;
        let mixer = Mixer::load(loader, index, rope)?;
        let output = Projection::load(loader, [output, P::OBias].map(at), Some(at(P::AttentionPostNorm)))?;
        let norms = [mixer_norm, norm(loader, P::MlpNorm)?];
        Ok(Self {
            residual: connections.map_or(Residual::Single(norms), Residual::Streams),
            mixer,
            output,
            feed_forward: FeedForward::load(loader, index)?,
            per_layer_input: PerLayerInputBlock::load(loader, index)?,
            scale: loader.has(at(P::Scale)).then(|| loader.scalar(at(P::Scale))).transpose()?,
            ngrams: NgramBlock::load(loader, index)?,
        })
    }

    /// With several residual streams: runs the layer from the output projection of its mixer on. `mixed` is that
    /// projection's input among the `kept` buffers, and `output` takes each block's output.
    pub fn finish_on_streams(
        &self,
        device: &mut D,
        mixed: Slot,
        (streams, output): (&mut Stream<'_, D>, &mut D::Buffer),
        [scratch, kept]: [&mut Buffers<D>; 2],
    ) {
        let Residual::Streams([of_mixer, of_mlp]) = &self.residual else { unreachable!("the layer has one stream") };
        streams.run_block(device, output, |device, block| self.output.add(device, kept.get([mixed])[0], block, None));
        of_mixer.write(device, output, streams, kept);
        of_mlp.read(device, streams, scratch, kept);
        streams.run_block(device, output, |device, block| self.feed_forward.run(device, block, scratch, kept, None));
        of_mlp.write(device, output, streams, kept);
    }

    pub fn has_streams(&self) -> bool {
        matches!(self.residual, Residual::Streams(_))
    }

    pub fn mixer_input(&self) -> Input<'_, D> {
        Input { norm: self.residual.norm(0), may_fuse: self.mixer.accepts_fused_norm() }
    }

    /// `None` if the layer has no feed-forward block.
    pub fn feed_forward_input(&self) -> Option<Input<'_, D>> {
        let input = Input { norm: self.residual.norm(1), may_fuse: self.feed_forward.accepts_fused_norm() };
        (!matches!(self.feed_forward, FeedForward::Absent)).then_some(input)
    }
}
