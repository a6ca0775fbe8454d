//! What follows the pooling: a classifier's head, or the `Dense` modules of sentence-transformers. It has only one row
//! for each input, so the calling thread computes it, in f32 whatever the encoder's device is.

use distkv_compute::device::Result;
use distkv_compute::device::cpu::{Buffer, CpuDevice, CpuOptions, Matrix, Vector};
use distkv_compute::device::prelude::*;

use super::EncoderModel;
use super::tensors::Upload;
use super::weights::{Builder, HeadStage, Source, Spec};
use crate::config::encoder::Function;

/// The pooled vectors pass through the head in groups of this many.
const ROWS: usize = 64;

pub(super) struct Head {
    /// The pooled vectors, and then the output of each stage.
    buffers: Vec<Buffer>,
    stages: Vec<HeadStage<Matrix, Vector>>,
    device: CpuDevice,
}

impl Head {
    pub fn load(model: &EncoderModel) -> Result<Self> {
        let mut device =
            CpuDevice::new(CpuOptions { threads: 1, pin: false, max_rows: ROWS, ..CpuOptions::default() })?;
        let source = &mut HeadUpload(Upload { device: &mut device, tensors: &model.tensors });
        let stages = Builder { source, config: &model.config }.head()?;
        let mut cols = model.config.pooled_len();
        let mut buffers = vec![device.buffer(ROWS, cols)?];
        for stage in &stages {
            if let HeadStage::Linear { layer, .. } = stage {
                cols = layer.weight.outs();
            }
            buffers.push(device.buffer(ROWS, cols)?);
        }
        Ok(Self { buffers, stages, device })
    }

    /// `pooled` has one vector after another.
    pub fn apply(&mut self, pooled: &[f32]) -> Vec<Vec<f32>> {
        let cols = self.buffers[0].cols();
        let mut outputs = Vec::new();
        for group in pooled.chunks(ROWS * cols) {
            let rows = group.len() / cols;
            self.buffers[0].as_mut_slice()[..group.len()].copy_from_slice(group);
            for (index, stage) in self.stages.iter().enumerate() {
                let (before, after) = self.buffers.split_at_mut(index + 1);
                run(&mut self.device, stage, &before[index], rows, &mut after[0]);
            }
            outputs.extend((0..rows).map(|row| self.buffers[self.stages.len()].row(row).to_vec()));
        }
        outputs
    }
}

/// Loads matrices for [`LayerKernels::linear`], which needs no batch.
struct HeadUpload<'a>(Upload<'a, CpuDevice>);

impl Source for HeadUpload<'_> {
    type Table = Matrix;
    type Matrix = Matrix;
    type Vector = Vector;

    fn table(&mut self, tensor: Spec) -> Result<Matrix> {
        self.matrix(vec![tensor])
    }

    fn matrix(&mut self, parts: Vec<Spec>) -> Result<Matrix> {
        self.0.device.load_matrix(&self.0.find(&parts)?)
    }

    fn vector(&mut self, parts: Vec<Spec>, len: usize, derive: &dyn Fn(Vec<f32>) -> Vec<f32>) -> Result<Vector> {
        self.0.vector(parts, len, derive)
    }
}

fn run(device: &mut CpuDevice, stage: &HeadStage<Matrix, Vector>, x: &Buffer, rows: usize, out: &mut Buffer) {
    let cols = out.cols();
    match stage {
        HeadStage::Linear { layer, function, residual } => {
            device.linear(x, rows, &layer.weight, layer.bias.as_ref(), out);
            let values = &mut out.as_mut_slice()[..rows * cols];
            match function {
                Function::Identity => {}
                Function::Tanh => values.iter_mut().for_each(|value| *value = value.tanh()),
                Function::Sigmoid => values.iter_mut().for_each(|value| *value = 1.0 / (1.0 + (-*value).exp())),
                Function::Of(activation) => device.activate(*activation, values),
            }
            match residual {
                None => {}
                Some(None) => values.iter_mut().zip(x.as_slice()).for_each(|(value, x)| *value += x),
                Some(Some(weight)) => device.linear_add(x, rows, weight, None, out),
            }
        }
        HeadStage::LayerNorm(norm) => norm.apply(device, x, rows, out),
        HeadStage::Normalize => {
            for (row, out) in out.as_mut_slice().chunks_exact_mut(cols).take(rows).enumerate() {
                let length = x.row(row).iter().map(|x| x * x).sum::<f32>().sqrt().max(1e-12);
                out.iter_mut().zip(x.row(row)).for_each(|(out, x)| *out = x / length);
            }
        }
    }
}
