//! The accounting of GPU idle time.

use std::time::{Duration, Instant};

use distkv_compute::device::prelude::*;
use distkv_compute::device::{self, AttnSeq, HeadRows, RowSlot, StepImages, StepInput, StepTime};
use distkv_cuda::{CudaDevice, Element};
use distkv_kv::rblock::{KvDtype, KvShape};
use distkv_model::sampler::{Sampler, SamplingParams};

use crate::Settings;
use crate::kernels::{ROPE, gpu};

const VOCAB: usize = 32000;

/// A GPU that has computed its logits and waits for sampling parameters counts as idle. The compared intervals are
/// nested, so the check holds on a machine of any speed.
pub fn idle(settings: &Settings) -> Result<String, String> {
    let (time, late, total) = delayed_sampling(&mut gpu(settings, Element::Bf16)?).map_err(|e| e.to_string())?;
    let summary = format!("{time:?} of {total:?}, with sampling parameters that came {late:?} late");
    // Allow for drift between the two clocks.
    let right = time.idle >= late.mul_f64(0.9) && time.computed + time.idle <= total.mul_f64(1.1);
    if right { Ok(summary) } else { Err(summary) }
}

/// Returns a step's time by the GPU's clock, then the delay of its sampling and its total time by the host's.
fn delayed_sampling(device: &mut CudaDevice) -> device::Result<(StepTime, Duration, Duration)> {
    let kv = KvShape { layers: 1, kv_heads: 1, head_dim: 64, block_tokens: 16, dtype: KvDtype::Bf16 };
    let pool = device.pool(kv, 1)?;
    let mut logits = device.buffer_f32(1, VOCAB)?;
    device.upload(&mut logits, &vec![1.0; VOCAB])?;
    let slots = [RowSlot { position: 0, block: 0, offset: 0 }];
    let seqs = [AttnSeq { row: 0, rows: 1, position: 0, run: 0, runs: 0 }];
    let step = StepInput {
        tokens: &[0],
        slots: &slots,
        seqs: &seqs,
        runs: &[],
        decoding: 0,
        eager: false,
        logit_rows: &[0],
        local_groups: &[],
        images: StepImages::NONE,
        adapters: &[],
        head: HeadRows::NONE,
    };

    let started = Instant::now();
    device.begin_step(&ROPE(32).into(), &step, &pool, &[])?;
    device.end_step()?;
    device.stream().synchronize()?;
    let waiting = Instant::now();
    let prompt: Vec<u32> = (0..VOCAB as u32).cycle().take(1 << 20).collect();
    let sampler = Sampler::new(&SamplingParams { repetition_penalty: 1.1, ..Default::default() }, &prompt, 0);
    let choice = sampler.device_params(0, VOCAB);
    let late = waiting.elapsed();
    device.sample(&mut logits, &[choice])?;
    device.read_sampled(&mut Vec::new())?;
    Ok((device.step_time()?.unwrap_or_default(), late, started.elapsed()))
}
