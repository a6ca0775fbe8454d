//! What the GPU's clock counts as idle.

use std::time::{Duration, Instant};

use distkv::device::cuda::{CudaDevice, Element};
use distkv::device::{self, AttnSeq, Device, RowSlot, StepInput, StepTime};
use distkv::kv::rblock::{KvDtype, KvShape};
use distkv::model::sampler::{Sampler, SamplingParams};

use crate::Settings;
use crate::kernels::{ROPE, gpu};

const VOCAB: usize = 32000;

/// A GPU that has its logits and waits to be told how to choose from them is idle. The spans that are compared lie
/// within each other, however slow the machine is.
pub fn idle(settings: &Settings) -> Result<String, String> {
    let (time, late, whole) = late_choice(&mut gpu(settings, Element::Bf16)?).map_err(|e| e.to_string())?;
    let said = format!("{time:?} of {whole:?}, with a choice that came {late:?} late");
    // The two clocks need not tick quite alike.
    let right = time.idle >= late.mul_f64(0.9) && time.computed + time.idle <= whole.mul_f64(1.1);
    if right { Ok(said) } else { Err(said) }
}

/// A step by the GPU's clock; by the host's, how long its choice was held back and the whole.
fn late_choice(device: &mut CudaDevice) -> device::Result<(StepTime, Duration, Duration)> {
    let kv = KvShape { layers: 1, kv_heads: 1, head_dim: 64, block_tokens: 16, dtype: KvDtype::Bf16 };
    let pool = device.pool(kv, 1)?;
    let mut logits = device.buffer_f32(1, VOCAB)?;
    device.upload(&mut logits, &vec![1.0; VOCAB])?;
    let slots = [RowSlot { position: 0, block: 0, offset: 0 }];
    let seqs = [AttnSeq { row: 0, rows: 1, position: 0, run: 0, runs: 0 }];
    let step = StepInput { tokens: &[0], slots: &slots, seqs: &seqs, runs: &[], decoding: 0, logit_rows: &[0] };

    let begun = Instant::now();
    device.begin_step(&ROPE(32), &step, &pool, &[])?;
    device.end_step()?;
    device.stream().synchronize()?;
    let waiting = Instant::now();
    let prompt: Vec<u32> = (0..VOCAB as u32).cycle().take(1 << 20).collect();
    let sampler = Sampler::new(&SamplingParams { repetition_penalty: 1.1, ..Default::default() }, &prompt, 0);
    let choice = sampler.device_params(0, VOCAB);
    let late = waiting.elapsed();
    device.sample(&mut logits, &[choice])?;
    device.read_sampled(&mut Vec::new())?;
    Ok((device.step_time()?.unwrap_or_default(), late, begun.elapsed()))
}
