//! Decode steps that read nested prefixes once, compared with steps that read them for each sequence.

use anyhow::Result;
use distkv_compute::device::prelude::*;
use distkv_compute::device::{HeldStep, HolderKernel, LayerAttention};
use distkv_cuda::driver::launch_log::{self, LaunchLog};
use distkv_cuda::{CudaOptions, Feature, Features};

use super::miniature::Size;
use super::run::{Run, STEPS_TO_REPLAY};
use super::step::{BLOCK_TOKENS, Step, sequences};
use super::{Rig, compare, speed};
use crate::qualify::Verdict;

const SEQUENCES: usize = 8;
/// All sequences share the first of these lengths, and all but the last two the second.
const PREFIXES: [usize; 2] = [272, 528];
/// The first step only prepares the kernels.
const STEPS: usize = 1 + STEPS_TO_REPLAY;

/// The check of [`Feature::SharedPrefixes`]: eagerly, in a CUDA graph and at a creditor.
pub fn check(rig: &Rig, features: Features) -> Result<Verdict> {
    let options = |features| CudaOptions { min_shared_bytes: 0, ..rig.options(features, SEQUENCES) };
    let start =
        |features| Run::new(rig, Size::Small, options(features), PREFIXES[1] / BLOCK_TOKENS + SEQUENCES, SEQUENCES);
    let mut plain = start(Features::NONE)?;
    let mut sharing = start(features)?;
    let _log = LaunchLog::start();
    let has_shared = || launch_log::take().iter().any(|kernel| kernel.starts_with("attention_prefill"));
    for token in 0..STEPS {
        let step = step(&plain, token);
        compare("the logits with shared prefixes", &sharing.logits(&step)?, &plain.logits(&step)?, rig.logits_limit())?;
    }
    let full_layer = sharing.model.groups().pooled().find(|layer| layer.window.is_none());
    let Some(layer) = full_layer.filter(|_| has_shared()) else { return Ok(Verdict::Unused) };
    compare("a creditor's partials", &partials(&sharing, &layer)?, &partials(&plain, &layer)?, rig.logits_limit())?;
    anyhow::ensure!(has_shared(), "a creditor did not share prefixes");
    drop((plain, sharing));
    let loads = [speed::decode(SEQUENCES).after_prefix(PREFIXES[0]), speed::decode(64).after_prefix(4096)];
    speed::compare_with(rig, options(features), Feature::SharedPrefixes, &loads)
}

/// Decodes each sequence's token after its prefix with this index. The last step has fewer sequences.
fn step(run: &Run, token: usize) -> Step {
    let prefix = |seq: usize| PREFIXES[usize::from(seq < SEQUENCES - 2)];
    let chunk = |seq: usize| (seq, prefix(seq) + token..prefix(seq) + token + 1);
    let chunks: Vec<_> = (usize::from(token == STEPS - 1)..SEQUENCES).map(chunk).collect();
    let block =
        |seq, position| if position < prefix(seq) { position / BLOCK_TOKENS } else { PREFIXES[1] / BLOCK_TOKENS + seq };
    Step::new(&sequences(run.model.config(), SEQUENCES, PREFIXES[1] + STEPS), &chunks, false).with_blocks(block)
}

/// A creditor's partials for the last step, by row, and then all log-sum-exps.
fn partials(run: &Run, layer: &LayerAttention) -> Result<Vec<Vec<f32>>> {
    let step = step(run, STEPS - 1);
    let mut holder = run.device.holder()?;
    let dtype = run.device.query_dtype();
    let rows = step.seqs.len();
    let width = layer.heads.q_width();
    let bytes = rows * width * dtype.size();
    let memory = distkv_fabric::Memory::new(2 * bytes + rows * layer.heads.heads * size_of::<f32>())?;
    let mut contents = vec![0; memory.len()];
    dtype.put(&mut contents[..bytes], (0..rows * width).map(|i| (i * 37 % 101) as f32 / 50.0 - 1.0));
    memory.write(0, &contents)?;
    holder.register_memory(&memory)?;
    let queries = memory.as_ptr() as u64;
    // Shared prefixes are found only once the kernels are known.
    for id in [1, 2] {
        let held = HeldStep { id, seqs: &step.seqs, runs: &step.runs };
        holder.attend_in_place(layer, &run.pool, &held, (queries, queries + bytes as u64))?;
    }
    memory.read(0, &mut contents)?;
    let mut o = vec![0.0; rows * width];
    dtype.each(&contents[bytes..2 * bytes], |i, value| o[i] = value);
    let lse =
        contents[2 * bytes..].as_chunks().0.iter().take(rows * layer.heads.heads).copied().map(f32::from_le_bytes);
    Ok(o.chunks(width).map(<[f32]>::to_vec).chain([lse.collect()]).collect())
}
