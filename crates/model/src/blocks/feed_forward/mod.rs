//! The feed-forward block of a layer: a dense MLP or a mixture of experts (MoE).

pub(super) mod buffers;
pub(super) mod tensors;

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::experts::{Expert, Experts, Gating};
use distkv_compute::device::tensor::RawTensor;
use distkv_compute::device::{Device, DeviceError};

use self::buffers::Slots;
use crate::buffers::{Buffers, Slot};
use crate::config::{Mixture, Ungated};
use crate::linear::Linear;
use crate::loader::{LoadError, Loader, NormWeights};
use crate::owned::OwnedTensor;
use crate::residual::{Input, Projection, Stream, all_reduce};
use crate::weights::{LayerParam as P, Param};

pub(crate) enum FeedForward<D: Device> {
    /// The next layer's mixer follows directly.
    Absent,
    Dense(DenseMlp<D>),
    Experts(Box<Moe<D>>),
    /// A dense MLP in parallel with routed experts (Gemma 4).
    Parallel(Box<ParallelMoe<D>>),
}

impl<D: Device> FeedForward<D> {
    pub fn load(loader: &mut Loader<'_, D>, layer: usize) -> Result<Self, LoadError> {
        let slots = buffers::declare(&mut loader.buffers, layer);
        Ok(match (loader.config.experts(layer), slots.parallel) {
            (None, _) if !loader.config.has_feed_forward(layer) => Self::Absent,
            (None, _) => Self::Dense(DenseMlp::load(loader, layer, Some(P::MlpPostNorm), slots)?),
            (Some(mixture), Some(own)) => {
                Self::Parallel(Box::new(ParallelMoe::load(loader, layer, mixture, (slots, own))?))
            }
            (Some(mixture), None) => Self::Experts(Box::new(Moe::load(loader, layer, mixture, slots)?)),
        })
    }

    /// Returns true if the preceding RMSNorm can be fused into the linear layer before it: the block's input must go
    /// only to linear layers that the small-batch kernels support (a MoE router needs a multiple of 4 experts).
    pub fn accepts_fused_norm(&self) -> bool {
        match self {
            Self::Dense(_) => true,
            Self::Experts(moe) => {
                moe.shared.is_none() && moe.experts.gating.has_gate() && moe.experts.total.is_multiple_of(4)
            }
            Self::Absent | Self::Parallel(_) => false,
        }
    }

    /// Adds the block's output to the residual stream, and reads that for the `next` block.
    pub fn run(
        &self,
        device: &mut D,
        stream: &mut Stream<'_, D>,
        scratch: &mut Buffers<D>,
        kept: &mut Buffers<D>,
        next: Option<Input<'_, D>>,
    ) {
        match self {
            Self::Absent => {}
            Self::Dense(dense) => {
                let activated = dense.activate(device, stream.normed, stream.rows, scratch);
                return dense.down.add(device, activated, stream, next);
            }
            Self::Experts(moe) => {
                if let Some(slot) = moe.sum {
                    let [sum] = kept.get([slot]);
                    let rows = stream.rows;
                    device.scale(sum, rows, 0.0);
                    moe.add(device, stream.normed, rows, scratch, sum);
                    device.copy(sum, rows, stream.normed);
                    return stream.add_reduced(device, next);
                }
                stream.add_partial(device, |device, stream| {
                    moe.add(device, stream.normed, stream.rows, scratch, stream.residual);
                });
            }
            Self::Parallel(parallel) => parallel.run(device, stream, scratch),
        }
        next.into_iter().for_each(|next| next.read(device, stream));
    }
}

/// Routed experts, and optionally a shared one.
pub(crate) struct Moe<D: Device> {
    experts: Experts<D::Matrix, D::Vector>,
    /// The projections to and from the experts' latent space, and the experts' input and output.
    latent: Option<([Linear<D>; 2], [Slot; 2])>,
    /// The router's scores and the experts' input, if the routing weight [applies to that](Mixture::weighs_inputs).
    weighed: Option<[Slot; 2]>,
    shared: Option<DenseMlp<D>>,
    /// A buffer for the block's output, if ranks reduce it in the compute dtype.
    sum: Option<Slot>,
}

impl<D: Device> Moe<D> {
    fn load(loader: &mut Loader<'_, D>, layer: usize, mixture: &Mixture, slots: Slots) -> Result<Self, LoadError> {
        let shared = (mixture.shared > 0).then(|| DenseMlp::load(loader, layer, None, slots)).transpose()?;
        let Slots { latent, weighed, sum, .. } = slots;
        let latent = latent.map(|slots| {
            let [down, up] = [P::ExpertsIn, P::ExpertsOut].map(|param| loader.linear(&[Param::Layer(layer, param)]));
            Ok::<_, LoadError>(([down?, up?], slots))
        });
        Ok(Self { latent: latent.transpose()?, weighed, experts: load_experts(loader, layer, mixture)?, shared, sum })
    }

    fn add(&self, device: &mut D, x: &D::Buffer, rows: usize, scratch: &mut Buffers<D>, out: &mut D::Buffer) {
        if let Some(([down, up], slots)) = &self.latent {
            let [latent, sum] = scratch.get(*slots);
            down.apply(device, x, rows, None, latent);
            device.scale(sum, rows, 0.0);
            device.mixture().experts(latent, x, rows, &self.experts, sum);
            device.copy(sum, rows, latent);
            up.add(device, latent, rows, None, out);
        } else if let Some(slots) = self.weighed {
            let [scores, weighed] = scratch.get(slots);
            device.linear(x, rows, &self.experts.router, None, scores);
            device.mixture().weigh_by_best(scores, x, rows, weighed);
            device.mixture().experts(weighed, x, rows, &self.experts, out);
        } else {
            device.mixture().experts(x, x, rows, &self.experts, out);
        }
        if let Some(shared) = &self.shared {
            let activated = shared.activate(device, x, rows, scratch);
            shared.down.linear.add(device, activated, rows, shared.down.bias.as_ref(), out);
        }
    }
}

pub(crate) struct DenseMlp<D: Device> {
    gate_up: Linear<D>,
    gate_up_bias: Option<D::Vector>,
    gating: Gating,
    /// The gate and up projections, and their activation.
    slots: [Slot; 2],
    /// A sigmoid gate on the output, and its buffer.
    output_gate: Option<(Linear<D>, Slot)>,
    down: Projection<D>,
}

impl<D: Device> DenseMlp<D> {
    fn load(loader: &mut Loader<'_, D>, layer: usize, post_norm: Option<P>, slots: Slots) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(layer, param);
        let output_gate = slots.output_gate.map(|(slot, copies)| {
            let rows = vec![std::ops::Range { start: 0, end: 1 }; copies];
            loader.gathered(at(P::SharedGate), rows).map(|gate| (gate, slot))
        });
        let gating = dense_gating(loader, layer)?;
        Ok(Self {
            gate_up: loader.linear(inputs(gating, &[at(P::Gate), at(P::Up)]))?,
            gate_up_bias: loader.optional(&[at(P::GateBias), at(P::UpBias)])?,
            gating,
            slots: slots.dense.expect("the layer has a dense MLP"),
            output_gate: output_gate.transpose()?,
            down: Projection::load(loader, [P::Down, P::DownBias].map(at), post_norm.map(at))?,
        })
    }

    /// Returns the input of the down projection.
    fn activate<'a>(&self, device: &mut D, x: &D::Buffer, rows: usize, scratch: &'a mut Buffers<D>) -> &'a D::Buffer {
        let bias = self.gate_up_bias.as_ref();
        let [gate_up, activated] = scratch.get(self.slots);
        if self.gating == Gating::Silu && !device.has_adapters() {
            device.linear_swiglu(x, rows, &self.gate_up.weight, bias, gate_up, activated);
        } else {
            self.gate_up.apply(device, x, rows, bias, gate_up);
            device.glu(gate_up, rows, self.gating, activated);
        }
        if let Some((linear, slot)) = &self.output_gate {
            let [gate, activated] = scratch.get([*slot, self.slots[1]]);
            linear.apply(device, x, rows, None, gate);
            device.sigmoid_gate(gate, rows, activated);
        }
        let [activated] = scratch.get([self.slots[1]]);
        activated
    }
}

/// The projections that an activation reads.
fn inputs(gating: Gating, gate_and_up: &[Param; 2]) -> &[Param] {
    &gate_and_up[2 - gating.inputs()..]
}

fn dense_gating<D: Device>(loader: &mut Loader<'_, D>, layer: usize) -> Result<Gating, LoadError> {
    Ok(match loader.config.extras.ungated {
        None if loader.config.extras.gelu => Gating::Gelu,
        // The experts' limit applies to the dense MLPs too.
        None => match loader.config.mixture {
            Some(Mixture { gating: limited @ Gating::Limited(_), .. }) => limited,
            _ => Gating::Silu,
        },
        Some(Ungated::SquaredRelu) => Gating::SquaredRelu,
        Some(Ungated::Xielu) => {
            let params = [P::XieluPositive, P::XieluNegative, P::XieluBeta, P::XieluEps];
            let [positive, negative, beta, eps] = params.map(|param| loader.scalar(Param::Layer(layer, param)));
            let softplus = |x: f32| x.max(0.0) + (-x.abs()).exp().ln_1p();
            let beta = beta?;
            Gating::Xielu { positive: softplus(positive?), negative: beta + softplus(negative?), beta, eps: eps? }
        }
    })
}

fn load_experts<D: Device>(
    loader: &mut Loader<'_, D>,
    layer: usize,
    mixture: &Mixture,
) -> Result<Experts<D::Matrix, D::Vector>, LoadError> {
    let at = |param| Param::Layer(layer, param);
    let held = loader.share.experts();
    let mut experts = Vec::with_capacity(held.len());
    let load = |device: &mut D, parts: &[RawTensor<'_>]| device.find_mixture()?.load_expert(layer, held.len(), parts);
    let first_site = loader.sites.next_index();
    for e in held.start as u32..held.end as u32 {
        let gate_up = [at(P::ExpertGate(e)), at(P::ExpertUp(e))];
        let down = [at(P::ExpertDown(e))];
        let gate_up = inputs(mixture.gating, &gate_up);
        experts.push(Expert {
            gate_up: loader.load(gate_up, load)?,
            down: loader.load(&down, load)?,
            gate_up_bias: loader.optional(&[at(P::ExpertGateBias(e)), at(P::ExpertUpBias(e))])?,
            down_bias: loader.optional(&[at(P::ExpertDownBias(e))])?,
        });
        loader.site(gate_up, None);
        loader.site(&down, None);
    }
    let experts = Experts {
        router: loader.matrix(&[at(P::Router)])?,
        router_bias: loader.optional(&[at(P::RouterBias)])?,
        correction: loader.optional(&[at(P::RouterCorrection)])?,
        table: (layer < mixture.hashed_layers).then(|| load_table(loader, layer, mixture.experts)).transpose()?,
        scales: loader.optional(&[at(P::ExpertScales)])?,
        experts,
        first: held.start,
        total: mixture.experts,
        gating: mixture.gating,
        routing: mixture.routing,
        first_site,
    };
    loader.device.find_mixture()?.reserve_experts(loader.rows, &experts)?;
    Ok(experts)
}

fn load_table<D: Device>(loader: &mut Loader<'_, D>, layer: usize, experts: usize) -> Result<D::Vector, LoadError> {
    loader.load(&[Param::Layer(layer, P::ExpertTable)], |device, parts| {
        let table = dequantize(&parts[0]);
        if let Some(wrong) = table.iter().find(|expert| !(0.0..experts as f32).contains(expert)) {
            return Err(DeviceError::Unsupported(format!("the table names expert {wrong}, but there are {experts}")));
        }
        device.load_vector(&[OwnedTensor::vector(&table).view()])
    })
}

/// A dense MLP in parallel with routed experts; each branch has its own norms.
pub(crate) struct ParallelMoe<D: Device> {
    dense: DenseMlp<D>,
    dense_post_norm: NormWeights<D>,
    experts: Experts<D::Matrix, D::Vector>,
    router_norm: NormWeights<D>,
    experts_norm: NormWeights<D>,
    experts_post_norm: NormWeights<D>,
    /// Applied to the sum of both branches.
    post_norm: NormWeights<D>,
    /// The router's input, the experts' output, and the sum.
    slots: [Slot; 3],
}

impl<D: Device> ParallelMoe<D> {
    fn load(
        loader: &mut Loader<'_, D>,
        layer: usize,
        mixture: &Mixture,
        (of_dense, slots): (Slots, [Slot; 3]),
    ) -> Result<Self, LoadError> {
        let at = |param| Param::Layer(layer, param);
        let hidden = loader.config.hidden;
        Ok(Self {
            slots,
            dense: DenseMlp::load(loader, layer, None, of_dense)?,
            dense_post_norm: loader.norm(at(P::PlainPostNorm), 1.0)?,
            experts: load_experts(loader, layer, mixture)?,
            router_norm: loader.norm(at(P::RouterNorm), (hidden as f32).sqrt().recip())?,
            experts_norm: loader.norm(at(P::ExpertsNorm), 1.0)?,
            experts_post_norm: loader.norm(at(P::ExpertsPostNorm), 1.0)?,
            post_norm: loader.norm(at(P::MlpPostNorm), 1.0)?,
        })
    }

    fn run(&self, device: &mut D, stream: &mut Stream<'_, D>, scratch: &mut Buffers<D>) {
        let activated = self.dense.activate(device, stream.normed, stream.rows, scratch);
        let rows = stream.rows;
        let Stream { residual, normed, ranks, .. } = stream;
        self.dense.down.linear.apply(device, activated, rows, self.dense.down.bias.as_ref(), normed);
        all_reduce(ranks, device, normed, rows);
        let [router_input, experts, sum] = scratch.get(self.slots);
        device.scale(sum, rows, 0.0);
        device.add_normed(normed, rows, self.dense_post_norm.view(), sum);
        device.rms_norm(residual, rows, self.router_norm.view(), router_input);
        device.rms_norm(residual, rows, self.experts_norm.view(), normed);
        device.scale(experts, rows, 0.0);
        device.mixture().experts(normed, router_input, rows, &self.experts, experts);
        let experts = if ranks.is_some() && device.reduces_in_compute_dtype() {
            device.copy(experts, rows, normed);
            &mut **normed
        } else {
            experts
        };
        all_reduce(ranks, device, experts, rows);
        device.add_normed(experts, rows, self.experts_post_norm.view(), sum);
        device.add_normed(sum, rows, self.post_norm.view(), residual);
    }
}
