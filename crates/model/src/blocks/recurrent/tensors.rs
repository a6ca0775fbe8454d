//! The [declaration](MixerSpec) of the gated delta nets and of Mamba-2.

use distkv_compute::device::{DeltaShape, UpdateRule};
use distkv_error::Problem;

use crate::config::ModelConfig;
use crate::spec::{Axis, MixerSpec, MixerWork, State, TensorSpec, Work, convolution, divides, projection, vector};
use crate::weights::LayerParam as P;

const Z: &str = "linear_attn.in_proj_z.weight";
const A: &str = "linear_attn.in_proj_a.weight";
const B: &str = "linear_attn.in_proj_b.weight";
const CONVOLUTION: &str = "linear_attn.conv1d.weight";

impl MixerSpec for DeltaShape {
    fn tensor(&self, config: &ModelConfig, _: usize, param: P) -> Option<TensorSpec> {
        let hidden = config.hidden;
        let shape = *self;
        let values = value_heads(&shape, [0; 2]);
        let by_channel = shape.rule == UpdateRule::DeltaByChannel;
        let rates = || vector("linear_attn.A_log", shape.value_heads).gguf("ssm_a").columns(values);
        Some(match param {
            P::DeltaLogRate if by_channel => rates(),
            P::DeltaLogRate => rates().when(|has| !has.delta_rates),
            P::DeltaRate if !by_channel => rates().when(|has| has.delta_rates),
            P::DeltaTimeBias => {
                let len = if by_channel { shape.decays() } else { shape.value_heads };
                vector("linear_attn.dt_bias", len).gguf("ssm_dt.bias").columns(values)
            }
            P::DeltaNorm => {
                let norm = vector("linear_attn.norm.weight", shape.norm_len()).gguf("ssm_norm.weight");
                if shape.rule == UpdateRule::Mamba2 { norm.columns(Axis::HEADS) } else { norm }
            }
            P::DeltaOut => projection("linear_attn.out_proj.weight", hidden, shape.value_width())
                .gguf("ssm_out.weight")
                .columns(values),
            _ => match shape.rule {
                UpdateRule::Delta => of_delta_net(hidden, &shape, param)?,
                UpdateRule::DeltaByChannel => with_decay_by_channel(hidden, &shape, param)?,
                UpdateRule::Mamba2 => of_mamba(hidden, &shape, param)?,
            },
        })
    }

    /// A step reads the state and writes it again. A row decays it, reads it twice and updates it.
    fn work(&self, _: &ModelConfig, _: usize) -> MixerWork {
        let sequence = Work::new(2 * size_of::<f32>() * self.state_len(), 7 * self.key_dim * self.value_width());
        MixerWork { sequence, ..MixerWork::default() }
    }

    fn output(&self) -> P {
        P::DeltaOut
    }

    fn state(&self, _: &ModelConfig) -> Option<State> {
        let row_len = self.row_bytes() / size_of::<f32>();
        Some(State { rows: self.state_len() / row_len, row_len })
    }

    fn check_ranks(&self, _: &ModelConfig, _: usize, ranks: usize) -> Result<(), Problem> {
        let what = if self.rule == UpdateRule::Mamba2 { "Mamba groups" } else { "delta net key heads" };
        divides(self.key_heads, what, ranks)
    }

    fn narrow(&mut self, ranks: usize) {
        self.key_heads /= ranks;
        self.value_heads /= ranks;
    }
}

/// After the `leading` sections, the value heads in sections that each follow the order of the key heads.
fn value_heads(shape: &DeltaShape, leading: [usize; 2]) -> Axis {
    Axis::Sections { leading, tiles: if shape.tiled_heads { shape.value_heads / shape.key_heads } else { 1 } }
}

fn of_delta_net(hidden: usize, shape: &DeltaShape, param: P) -> Option<TensorSpec> {
    let values = value_heads(shape, [0; 2]);
    let channels = value_heads(shape, [shape.key_width(); 2]);
    let input =
        |name, outputs, axis| projection(name, outputs, hidden).rows(axis).when(|has| !has.grouped_delta_inputs);
    let gate = |name| {
        projection(name, shape.value_heads, hidden)
            .rows(values)
            .when(|has| !has.grouped_delta_inputs && !has.grouped_delta_gates)
    };
    Some(match param {
        P::DeltaQkv => input("linear_attn.in_proj_qkv.weight", shape.channels(), channels).gguf("attn_qkv.weight"),
        P::DeltaZ => input(Z, shape.value_width(), values).gguf("attn_gate.weight"),
        P::DeltaB => gate(B).gguf("ssm_beta.weight"),
        P::DeltaA => gate(A).gguf("ssm_alpha.weight"),
        P::DeltaQkvz => projection("linear_attn.in_proj_qkvz.weight", shape.channels() + shape.value_width(), hidden)
            .gguf("ssm_in.weight")
            .rows(Axis::HEADS)
            .when(|has| has.grouped_delta_inputs),
        P::DeltaBa => projection("linear_attn.in_proj_ba.weight", 2 * shape.value_heads, hidden)
            .gguf("ssm_ba.weight")
            .rows(Axis::HEADS)
            .when(|has| has.grouped_delta_inputs || has.grouped_delta_gates),
        P::DeltaConv => convolution(CONVOLUTION, shape.channels(), shape.taps).gguf("ssm_conv1d.weight").rows(channels),
        _ => return None,
    })
}

fn with_decay_by_channel(hidden: usize, shape: &DeltaShape, param: P) -> Option<TensorSpec> {
    let key_width = shape.key_width();
    let value_width = shape.value_width();
    let values = value_heads(shape, [0; 2]);
    Some(match param {
        P::DeltaQ => projection("linear_attn.q_proj.weight", key_width, hidden).rows(Axis::HEADS),
        P::DeltaK => projection("linear_attn.k_proj.weight", key_width, hidden).rows(Axis::HEADS),
        P::DeltaV => projection("linear_attn.v_proj.weight", value_width, hidden).rows(Axis::HEADS),
        P::DeltaQConv => convolution("linear_attn.q_conv1d.weight", key_width, shape.taps).rows(Axis::HEADS),
        P::DeltaKConv => convolution("linear_attn.k_conv1d.weight", key_width, shape.taps).rows(Axis::HEADS),
        P::DeltaVConv => convolution("linear_attn.v_conv1d.weight", value_width, shape.taps).rows(Axis::HEADS),
        P::DeltaADown => projection("linear_attn.f_a_proj.weight", shape.key_dim, hidden),
        P::DeltaZDown => projection("linear_attn.g_a_proj.weight", shape.key_dim, hidden),
        P::DeltaA => projection(A, shape.decays(), shape.key_dim).rows(values),
        P::DeltaZ => projection(Z, value_width, shape.key_dim).rows(values),
        P::DeltaB => projection(B, shape.value_heads, hidden).rows(values),
        _ => return None,
    })
}

fn of_mamba(hidden: usize, shape: &DeltaShape, param: P) -> Option<TensorSpec> {
    let values = value_heads(shape, [0; 2]);
    let channels = Axis::Sections { leading: [shape.value_width(), shape.key_width()], tiles: 1 };
    let input =
        |outputs| projection("linear_attn.in_proj.weight", outputs, hidden).gguf("ssm_in.weight").rows(Axis::HEADS);
    Some(match param {
        P::MambaC | P::MambaB => input(shape.key_width()),
        P::MambaX => input(shape.value_width()),
        P::DeltaZ => input(shape.value_width()).rows(values),
        P::DeltaA => input(shape.value_heads).rows(values),
        P::DeltaConv => convolution(CONVOLUTION, shape.channels(), shape.taps).gguf("ssm_conv1d.weight").rows(channels),
        P::MambaConvBias => vector("linear_attn.conv1d.bias", shape.channels())
            .gguf("ssm_conv1d.bias")
            .columns(channels)
            .when(|has| has.conv_bias),
        P::MambaSkip => vector("linear_attn.D", shape.value_heads).gguf("ssm_d").columns(Axis::HEADS),
        _ => return None,
    })
}
