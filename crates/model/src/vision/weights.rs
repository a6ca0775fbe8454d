//! A vision tower's weights on a device, and the kernels that apply each of them.

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::DType;
use distkv_compute::device::{self, AttentionShape, Device, HeadNorms, Result};

use super::config::{self, LIMITS, Merge, TowerConfig};
use crate::buffers::{BufferPlan, Buffers, Slot};
use crate::owned::{CowTensor, OwnedTensor};

/// Returns the tensor with a name, if the tower has it.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<CowTensor<'a>>;

pub(super) struct Loader<'a, 'd, D: Device> {
    pub device: &'d mut D,
    pub config: &'a TowerConfig,
    pub tensors: Lookup<'a>,
    /// The heads as the device computes them, which may be padded.
    pub heads: AttentionShape,
    /// The buffers of [clipped](Linear::Clipped) matrices.
    pub clipping: BufferPlan,
}

/// The elements of a matrix that belong to attention heads.
#[derive(Clone, Copy)]
enum Heads {
    None,
    RotatedRows,
    Rows,
    Columns,
}

impl<'a, D: Device> Loader<'a, '_, D> {
    fn tensor(&self, name: &str) -> CowTensor<'a> {
        (self.tensors)(name).expect("the tower's tensors were located when it was opened")
    }

    pub fn values(&self, name: &str) -> Vec<f32> {
        dequantize(&self.tensor(name).view())
    }

    fn vector(&mut self, values: &[f32]) -> Result<D::Vector> {
        self.device.load_vector(&[OwnedTensor::vector(values).view()])
    }

    /// The norm of the module `name`, which is a LayerNorm if it has a bias.
    pub fn norm(&mut self, name: &str, eps: f32) -> Result<Norm<D>> {
        let bias = (self.tensors)(&format!("{name}.bias")).map(|bias| self.device.load_vector(&[bias.view()]));
        Ok(Norm { weight: self.vector(&self.values(&format!("{name}.weight")))?, bias: bias.transpose()?, eps })
    }

    /// The patch embedding, whose input is padded with zeros to `cols` columns.
    pub fn patch_embedding(&mut self, cols: usize) -> Result<Linear<D>> {
        let mut kernel = self.values("v.patch_embd.weight");
        if self.config.has_two_frames {
            kernel.iter_mut().zip(self.values("v.patch_embd.weight.1")).for_each(|(first, second)| *first += second);
        }
        let rows = kernel.chunks_exact(kernel.len() / self.config.hidden);
        let padded: Vec<f32> =
            rows.flat_map(|row| row.iter().copied().chain([0.0].into_iter().cycle()).take(cols)).collect();
        let bias = self.config.has_biases.then(|| self.vector(&self.values("v.patch_embd.bias"))).transpose()?;
        Ok(Linear::Plain(self.device.load_matrix(&[OwnedTensor::dense(DType::F32, cols, &padded).view()])?, bias))
    }

    /// Lays out `values`, which are heads of elements of `unit` values, as the device's heads: padded with zeros and, if
    /// they are rotated, with each element half a head away from its partner.
    fn arranged(&self, values: &[f32], unit: usize, is_rotated: bool) -> Vec<f32> {
        let dim = self.config.heads.head_dim;
        let quarter = self.config.heads.head_dim / 4;
        let order = if is_rotated && self.config.rotates_halves { [0, 2, 1, 3] } else { [0, 1, 2, 3] };
        let mut arranged = Vec::new();
        for head in values.chunks_exact(dim * unit) {
            order.iter().for_each(|part| arranged.extend(&head[part * quarter * unit..][..quarter * unit]));
            arranged.resize(arranged.len() + (self.heads.head_dim - dim) * unit, 0.0);
        }
        arranged
    }

    /// The weight and the bias of a module.
    fn matrix(&self, module: &str, heads: Heads) -> (CowTensor<'a>, Option<Vec<f32>>) {
        let weight = self.tensor(&format!("{module}.weight"));
        let bias = (self.tensors)(&format!("{module}.bias")).map(|bias| dequantize(&bias.view()));
        let is_rotated = matches!(heads, Heads::RotatedRows);
        let is_padded = self.heads != self.config.heads;
        let dense = |cols, unit| {
            OwnedTensor::dense(weight.dtype, cols, &self.arranged(&dequantize(&weight.view()), unit, is_rotated))
        };
        match heads {
            Heads::Columns if is_padded => (dense(self.heads.q_width(), 1), bias),
            Heads::Rows | Heads::RotatedRows if is_padded || is_rotated && self.config.rotates_halves => {
                (dense(weight.cols, weight.cols), bias.map(|bias| self.arranged(&bias, 1, is_rotated)))
            }
            _ => (weight, bias),
        }
    }

    /// One linear layer that concatenates the outputs of `modules`.
    fn linear(&mut self, modules: &[(String, Heads)]) -> Result<Linear<D>> {
        let (weights, biases): (Vec<_>, Vec<_>) =
            modules.iter().map(|(module, heads)| self.matrix(module, *heads)).unzip();
        let weights: Vec<_> = weights.iter().map(CowTensor::view).collect();
        if (self.tensors)(&format!("{}.{}", modules[0].0, LIMITS[0])).is_none() {
            let bias = biases.into_iter().collect::<Option<Vec<_>>>().map(|biases| self.vector(&biases.concat()));
            return Ok(Linear::Plain(self.device.load_matrix(&weights)?, bias.transpose()?));
        }
        let mut parts = Vec::new();
        for (index, ((module, _), weight)) in modules.iter().zip(&weights).enumerate() {
            parts.push(Clipped {
                limits: LIMITS.map(|limit| self.values(&format!("{module}.{limit}"))[0]),
                first: index * weight.rows,
                slots: [self.clipping.buffer("input", weight.cols), self.clipping.buffer("output", weight.rows)],
                weight: self.device.load_matrix(&[*weight])?,
            });
        }
        Ok(Linear::Clipped(parts))
    }

    pub fn layer(&mut self, index: usize) -> Result<Layer<D>> {
        let config = self.config;
        let at = |module: &str| format!("v.blk.{index}.{module}");
        let modules =
            |all: &[(&str, Heads)]| all.iter().map(|(module, heads)| (at(module), *heads)).collect::<Vec<_>>();
        let qkv: &[_] = match config.is_qkv_fused {
            true => &[("attn_qkv", Heads::Rows)],
            false => &[("attn_q", Heads::RotatedRows), ("attn_k", Heads::RotatedRows), ("attn_v", Heads::Rows)],
        };
        let up = &[("ffn_gate", Heads::None), ("ffn_up", Heads::None)][usize::from(config.gating.is_none())..];
        let mut block = |norm, input, output, post_norm| {
            Ok::<_, device::DeviceError>(Block {
                norm: self.norm(&at(norm), config.eps)?,
                input: self.linear(&modules(input))?,
                output: self.linear(&modules(&[output]))?,
                post_norm: config.has_extra_norms.then(|| self.norm(&at(post_norm), config.eps)).transpose()?,
            })
        };
        Ok(Layer {
            attention: block("ln1", qkv, ("attn_out", Heads::Columns), "attn_post_norm")?,
            mlp: block("ln2", up, ("ffn_down", Heads::None), "ffn_post_norm")?,
            head_norms: config.has_extra_norms.then(|| self.head_norms(&at("attn"))).transpose()?,
        })
    }

    /// The RMSNorms of Q, K and V. Padding lowers the mean square of a head, which weights and epsilon make up for.
    fn head_norms(&mut self, prefix: &str) -> Result<([D::Vector; 3], f32)> {
        let share = self.config.heads.head_dim as f32 / self.heads.head_dim as f32;
        let [q, k] = ["q", "k"].map(|part| self.values(&format!("{prefix}_{part}_norm.weight")));
        let [q, k, v] = [q, k, vec![1.0; self.config.heads.head_dim]].map(|weights| {
            self.vector(
                &self.arranged(&weights, 1, true).iter().map(|weight| weight * share.sqrt()).collect::<Vec<_>>(),
            )
        });
        Ok(([q?, k?, v?], self.config.eps * share))
    }

    pub fn projector(&mut self, stages: &[config::Stage]) -> Result<Vec<Stage<D>>> {
        let mut loaded = Vec::new();
        let mut cols = self.config.hidden;
        for stage in stages {
            let on_device = match stage {
                config::Stage::Norm { name: Some(name), eps, .. } => Stage::Norm(self.norm(name, *eps)?),
                config::Stage::Norm { name: None, eps, .. } => {
                    Stage::Norm(Norm { weight: self.vector(&vec![1.0; cols])?, bias: None, eps: *eps })
                }
                config::Stage::Linear { name, has_gelu, .. } => {
                    Stage::Linear(self.linear(&[(name.clone(), Heads::None)])?, *has_gelu)
                }
                config::Stage::Merge(merge) => {
                    let names = ["v.std_bias", "v.std_scale"];
                    Stage::Merge(*merge, (*merge == Merge::StandardizedMean).then(|| names.map(|it| self.values(it))))
                }
            };
            cols = self.config.width_after(stage, cols);
            loaded.push(on_device);
        }
        Ok(loaded)
    }
}

pub(super) struct Norm<D: Device> {
    weight: D::Vector,
    bias: Option<D::Vector>,
    eps: f32,
}

impl<D: Device> Norm<D> {
    pub fn view(&self) -> device::Norm<'_, D::Vector> {
        device::Norm { weight: &self.weight, eps: self.eps }
    }

    pub fn run(&self, device: &mut D, x: &D::Buffer, rows: usize, out: &mut D::Buffer) {
        match &self.bias {
            Some(bias) => device.layer_norm(x, rows, self.view(), bias, out),
            None => device.rms_norm(x, rows, self.view(), out),
        }
    }
}

pub(super) enum Linear<D: Device> {
    Plain(D::Matrix, Option<D::Vector>),
    /// Each matrix has its own limits, so they cannot be fused.
    Clipped(Vec<Clipped<D>>),
}

pub(super) struct Clipped<D: Device> {
    weight: D::Matrix,
    /// See [`LIMITS`].
    limits: [f32; 4],
    /// Its first column in the output.
    first: usize,
    slots: [Slot; 2],
}

impl<D: Device> Linear<D> {
    pub fn run(&self, device: &mut D, x: &D::Buffer, rows: usize, clipping: &mut Buffers<D>, out: &mut D::Buffer) {
        match self {
            Self::Plain(weight, bias) => device.linear(x, rows, weight, bias.as_ref(), out),
            Self::Clipped(parts) => {
                for Clipped { weight, limits: [input_min, input_max, min, max], first, slots } in parts {
                    let [input, output] = clipping.get(*slots);
                    device.clamp(x, rows, [*input_min, *input_max], 0, input);
                    device.linear(input, rows, weight, None, output);
                    device.clamp(output, rows, [*min, *max], *first, out);
                }
            }
        }
    }

    /// Adds the layer's output, after a `norm` if there is one, to the `residual` stream. `spare` is as wide as that.
    pub fn add(
        &self,
        device: &mut D,
        (x, rows): (&D::Buffer, usize),
        norm: Option<&Norm<D>>,
        (clipping, spare): (&mut Buffers<D>, &mut D::Buffer),
        residual: &mut D::Buffer,
    ) {
        match (self, norm) {
            (Self::Plain(weight, bias), None) => device.linear_add(x, rows, weight, bias.as_ref(), residual),
            (_, norm) => {
                self.run(device, x, rows, clipping, spare);
                device.add_normed(spare, rows, norm.expect("a norm follows a clipped matrix").view(), residual);
            }
        }
    }
}

/// The weights of attention or of an MLP.
pub(super) struct Block<D: Device> {
    pub norm: Norm<D>,
    pub input: Linear<D>,
    pub output: Linear<D>,
    pub post_norm: Option<Norm<D>>,
}

pub(super) struct Layer<D: Device> {
    pub attention: Block<D>,
    pub mlp: Block<D>,
    head_norms: Option<([D::Vector; 3], f32)>,
}

impl<D: Device> Layer<D> {
    pub fn head_norms(&self) -> Option<HeadNorms<'_, D::Vector>> {
        self.head_norms.as_ref().map(|([q, k, v], eps)| HeadNorms { q, k, v: Some(v), eps: *eps })
    }
}

/// See [`config::Stage`].
pub(super) enum Stage<D: Device> {
    Norm(Norm<D>),
    /// With the bias and the scale of [`Merge::StandardizedMean`].
    Merge(Merge, Option<[Vec<f32>; 2]>),
    /// With GELU, if true.
    Linear(Linear<D>, bool),
}
