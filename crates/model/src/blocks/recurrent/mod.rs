//! The recurrent mixers, the gated delta net and Mamba-2; see [`DeltaNet`].

pub(super) mod buffers;
pub(super) mod tensors;

use std::ops::Range;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::nvtx::range;
use distkv_compute::device::{DeltaBuffers, DeltaNet, DeltaShape, Device, StateLayer, UpdateRule};

use crate::blocks::mixer::MixerPass;
use crate::buffers::{Buffers, Slot};
use crate::hook::LayerHook;
use crate::linear::Linear;
use crate::loader::{LoadError, Loader};
use crate::owned::OwnedTensor;
use crate::weights::{LayerParam as P, Param};

pub struct Recurrent<D: Device> {
    /// See [`StateLayer::first_row`].
    first_row: usize,
    qkvz: Linear<D>,
    /// Separate from `qkvz`, because checkpoints leave it unquantized and its output needs f32.
    gates: Linear<D>,
    /// With a decay by channel: the projections to `a` and to `z`.
    by_channel: Option<[LowRank<D>; 2]>,
    net: DeltaNet<D::Vector>,
    /// The outputs of `qkvz`, of `gates` and of the convolution.
    slots: [Slot; 3],
    pub(crate) out: Slot,
}

impl<D: Device> Recurrent<D> {
    pub(crate) fn load(loader: &mut Loader<'_, D>, layer: usize, shape: DeltaShape) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(layer, param);
        let (qkvz, gates) = match shape.rule {
            UpdateRule::Delta => delta_projections(loader, layer, &shape)?,
            UpdateRule::DeltaByChannel => {
                (loader.linear(&[P::DeltaQ, P::DeltaK, P::DeltaV].map(at))?, loader.linear(&[at(P::DeltaB)])?)
            }
            UpdateRule::Mamba2 => (
                loader.linear(&[P::MambaC, P::MambaB, P::MambaX, P::DeltaZ].map(at))?,
                loader.linear(&[at(P::DeltaA)])?,
            ),
        };
        let channels = stored_channels(&shape);
        let by_tap = |taps: usize, weights: Vec<f32>| {
            let weights = &weights;
            (0..taps).flat_map(|tap| channels.iter().map(move |channel| weights[channel * taps + tap])).collect()
        };
        let mut conv: &[P] = &[P::DeltaConv];
        let mut by_channel = None;
        let slots = buffers::declare(&mut loader.buffers, shape);
        if let Some([a, z]) = slots.by_channel {
            let a = LowRank::load(loader, [P::DeltaADown, P::DeltaA].map(at), a)?;
            let z = LowRank::load(loader, [P::DeltaZDown, P::DeltaZ].map(at), z)?;
            conv = &[P::DeltaQConv, P::DeltaKConv, P::DeltaVConv];
            by_channel = Some([a, z]);
        }
        let conv_bias = loader.has(at(P::MambaConvBias));
        let net = DeltaNet {
            shape,
            conv: loader.load(&Vec::from_iter(conv.iter().copied().map(at)), |device, parts| {
                let weights: Vec<f32> = by_tap(shape.taps, parts.iter().flat_map(dequantize).collect());
                device.load_vector(&[OwnedTensor::vector(&weights).view()])
            })?,
            conv_bias: conv_bias.then(|| loader.derived(at(P::MambaConvBias), |bias| by_tap(1, bias))).transpose()?,
            skip: loader.optional(&[at(P::MambaSkip)])?,
            rate: match loader.optional(&[at(P::DeltaRate)])? {
                Some(rate) => rate,
                None => loader.derived(at(P::DeltaLogRate), |logs| logs.iter().map(|log| -log.exp()).collect())?,
            },
            time_bias: loader.vector(&[at(P::DeltaTimeBias)])?,
            least_log_decay: loader.config.extras.least_log_decay,
            norm: loader.vector(&[at(P::DeltaNorm)])?,
            eps: loader.config.extras.recurrent_norm_eps.unwrap_or(loader.config.norm_eps),
            sigmoid_gate: loader.config.extras.sigmoid_recurrent_gate,
        };
        loader.device.find_recurrent()?.reserve_delta(loader.rows, &shape)?;
        Ok(Self {
            first_row: loader.groups.state_rows(layer).start,
            qkvz,
            gates,
            by_channel,
            net,
            slots: slots.inputs,
            out: slots.out,
        })
    }

    pub(crate) fn run(
        &self,
        pass: &mut MixerPass<'_, D, impl LayerHook<D>>,
        x: &D::Buffer,
        scratch: &mut Buffers<D>,
        kept: &mut Buffers<D>,
    ) {
        let [qkvz, gates, convolved] = self.slots;
        let [out] = kept.get([self.out]);
        let ([qkvz, gates, convolved], by_channel) = match &self.by_channel {
            None => (scratch.get(self.slots), None),
            Some(projections) => {
                let [a, z] = projections.each_ref().map(|it| it.apply(pass.device, x, pass.rows, scratch));
                let [qkvz, gates, convolved, a, z] = scratch.get([qkvz, gates, convolved, a, z]);
                ([qkvz, gates, convolved], Some([&*a, &*z]))
            }
        };
        self.qkvz.apply(pass.device, x, pass.rows, None, qkvz);
        self.gates.apply(pass.device, x, pass.rows, None, gates);
        let _recurrence = range(c"recurrence");
        let blocks = pass.local_groups.state_blocks().expect("a hybrid model has a state");
        let layer = StateLayer { first_row: self.first_row, blocks };
        pass.device.recurrent().gated_delta(
            &self.net,
            layer,
            pass.pool,
            DeltaBuffers { qkvz, gates, by_channel, convolved, out },
        );
    }
}

/// A projection through a bottleneck.
struct LowRank<D: Device> {
    down: Linear<D>,
    up: Linear<D>,
    /// The outputs of both.
    slots: [Slot; 2],
}

impl<D: Device> LowRank<D> {
    fn load(loader: &mut Loader<'_, D>, [down, up]: [Param; 2], slots: [Slot; 2]) -> Result<Self, LoadError> {
        Ok(Self { down: loader.linear(&[down])?, up: loader.linear(&[up])?, slots })
    }

    /// Returns the buffer with the result.
    fn apply(&self, device: &mut D, x: &D::Buffer, rows: usize, scratch: &mut Buffers<D>) -> Slot {
        let [bottleneck, out] = scratch.get(self.slots);
        self.down.apply(device, x, rows, None, bottleneck);
        self.up.apply(device, bottleneck, rows, None, out);
        self.slots[1]
    }
}

/// Loads the projections to `qkvz` and to `gates`.
fn delta_projections<D: Device>(
    loader: &mut Loader<'_, D>,
    layer: usize,
    shape: &DeltaShape,
) -> Result<(Linear<D>, Linear<D>), LoadError> {
    let at = |param| Param::Layer(layer, param);
    let DeltaShape { key_heads, key_dim, .. } = *shape;
    let ratio = shape.value_heads / shape.key_heads;
    let mut projection = |grouped, sizes: &[usize], separate: [P; 2]| {
        if !loader.has(at(grouped)) {
            return loader.linear(&separate.map(at));
        }
        loader.gathered(at(grouped), ungroup(key_heads, sizes))
    };
    let values = ratio * shape.value_dim;
    let qkvz = projection(P::DeltaQkvz, &[key_dim, key_dim, values, values], [P::DeltaQkv, P::DeltaZ])?;
    Ok((qkvz, projection(P::DeltaBa, &[ratio, ratio], [P::DeltaB, P::DeltaA])?))
}

/// For each channel of the queries, keys and values, its index in the checkpoint's convolution.
fn stored_channels(shape: &DeltaShape) -> Vec<usize> {
    let keys = shape.value_width();
    let queries = shape.value_width() + shape.key_width();
    let end = shape.channels();
    match shape.rule {
        UpdateRule::Delta | UpdateRule::DeltaByChannel => (0..end).collect(),
        UpdateRule::Mamba2 => (queries..end).chain(keys..queries).chain(0..keys).collect(),
    }
}

/// For a matrix of `groups` groups, each with parts of these `sizes`: its rows in the order of the parts.
fn ungroup(groups: usize, sizes: &[usize]) -> Vec<Range<usize>> {
    let rows = |part: usize, group: usize| {
        let first = group * sizes.iter().sum::<usize>() + sizes[..part].iter().sum::<usize>();
        first..first + sizes[part]
    };
    (0..sizes.len()).flat_map(|part| (0..groups).map(move |group| rows(part, group))).collect()
}
