//! Compares a GPU's results for an encoder with the CPU's, before the GPU serves it.

use distkv_compute::device::cpu::{CpuDevice, CpuOptions};
use distkv_compute::device::{DeviceError, Result};
use distkv_cuda::CudaDevice;

use super::{Encoder, EncoderModel, Input, Limits, Pooling, PoolingMode};

/// The first layers include every kind that a family has, or at least every kernel.
const LAYERS: usize = 2;
/// The inputs use only the first tokens, so that the CPU need not load the whole table.
const VOCAB: usize = 1024;
/// The lengths of the inputs of each batch. A few rows take the GEMV kernels, and many the GEMM kernels.
const BATCHES: [&[usize]; 2] = [&[3, 8], &[1, 139, 21]];
const WINDOW: u32 = 20;
/// The largest relative error of a pooled vector: 2% for each layer, as for a decoder's layers.
const TOLERANCE: f32 = 0.02 * LAYERS as f32;

/// Like [`Encoder::load`], but first runs the model's first layers on both the GPU and the CPU, and fails if their
/// results differ.
pub fn check_gpu(device: CudaDevice, model: &EncoderModel, limits: Limits) -> Result<Encoder<CudaDevice>> {
    use PoolingMode::*;
    let mut part = model.clone();
    let config = &mut part.config;
    config.model.layers = config.model.layers.min(LAYERS);
    config.model.vocab = config.model.vocab.min(VOCAB);
    config.pooling =
        Pooling { modes: vec![Cls, Max, Mean, MeanSqrtLen, WeightedMean, LastToken], include_prompt: true };
    config.head.clear();
    if !config.model.windows.is_empty() {
        // The model's own window may be wider than these inputs.
        config.model.windows = vec![Some(WINDOW), None];
    }
    let small = Limits { rows: limits.rows.min(BATCHES[1].iter().sum()), inputs: BATCHES[1].len() };
    let cpu = CpuDevice::new(CpuOptions { threads: 1, pin: false, max_rows: small.rows, ..CpuOptions::default() })?;
    let mut reference = Encoder::load(cpu, &part, small)?;
    let mut gpu = Encoder::load(device, &part, small)?;
    let hidden = part.config.model.hidden;
    for lengths in BATCHES {
        let inputs = inputs(&part, lengths, small);
        let [expected, actual] = [reference.encode(&inputs)?.concat(), gpu.encode(&inputs)?.concat()];
        let mut errors =
            expected.chunks(hidden).zip(actual.chunks(hidden)).map(|(want, got)| relative_error(want, got));
        if let Some(error) = errors.find(|error| error.is_nan() || *error > TOLERANCE) {
            return Err(DeviceError::Unsupported(format!(
                "the encoder's results on this GPU differ from the CPU's: the relative error is {error:.3}, and the \
                 limit is {TOLERANCE}; serve the model with --device cpu"
            )));
        }
    }
    Encoder::load(gpu.unload()?, model, limits)
}

/// Inputs of varied tokens, with these `lengths` as far as they fit.
fn inputs(model: &EncoderModel, lengths: &[usize], limits: Limits) -> Vec<Input> {
    let vocab = model.config.model.vocab;
    let mut free = limits.rows;
    let input = |&len: &usize| {
        let len = len.min(free).min(model.longest_input(limits));
        free -= len;
        let tokens = (0..len).map(|index| ((free + index).pow(2) * 7 + index) % vocab).map(|token| token as u32);
        (len > 0).then(|| Input { tokens: tokens.collect(), second_segment: Some(len / 2), prompt_tokens: 0 })
    };
    lengths.iter().filter_map(input).collect()
}

fn relative_error(expected: &[f32], actual: &[f32]) -> f32 {
    let difference: f32 = expected.iter().zip(actual).map(|(a, b)| (a - b).powi(2)).sum();
    (difference / expected.iter().map(|x| x * x).sum::<f32>().max(f32::MIN_POSITIVE)).sqrt()
}
