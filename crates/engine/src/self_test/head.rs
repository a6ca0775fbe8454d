//! The check of [`Feature::PredictionHead`](distkv_cuda::Feature::PredictionHead): a head's drafts are
//! compared with a CPU's, and its steps are timed against the model's.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_compute::device::prelude::*;
use distkv_compute::device::{Device, HeadRows, StepKind};
use distkv_cuda::driver::launch_log::{self, LaunchLog};
use distkv_cuda::{CudaOptions, Feature, Features};
use distkv_kv::pool::KvPool;
use distkv_kv::step::{CHOSEN, NOT_SAVED};
use distkv_model::config::ModelConfig;
use distkv_model::hook::LocalOnly;
use distkv_model::sampler::greedy;
use distkv_model::transformer::Transformer;

use super::miniature::{Miniature, Size};
use super::run::{Run, STEPS_TO_REPLAY};
use super::step::{BLOCK_TOKENS, Step, sequences};
use super::{Rig, compare, load_failed};
use crate::qualify::Verdict;

const SEQUENCES: usize = 3;
/// The first sequence crosses the end of an rBlock.
const PROMPTS: [usize; SEQUENCES] = [11, 3, 2];
/// The rows of each sequence in the steps that follow the prompts, and whether a draft precedes the step.
const ROUNDS: [(usize, bool); 7] = [(1, false), (1, false), (1, false), (2, true), (2, true), (2, true), (1, true)];
const MAX_LEN: usize = 2 * BLOCK_TOKENS;
const MAX_ROWS: usize = 16;
/// A head that is always right must make decoding at least this much faster.
const MIN_GAIN: f64 = 1.1;

pub fn check(rig: &Rig, features: Features) -> Result<Verdict> {
    let worst = compare_drafts(rig, features)?;
    let gain = best_gain(rig, features)?;
    let summary = format!(
        "draft logits differ by {worst:.4} (limit {}); a head that is always right gives {gain:.2} times the speed",
        rig.logits_limit()
    );
    // The software GPU takes twice as long for two rows, so its times say nothing.
    Ok(if gain >= MIN_GAIN || rig.is_slow() { Verdict::Passed(summary) } else { Verdict::Slower(summary) })
}

/// A step of the model in which all next tokens are known but the last, whose row each sequence saves.
fn model_step(tokens: &[Vec<u32>], chunks: &[(usize, Range<usize>)], all_logits: bool) -> Step {
    let mut step = Step::new(tokens, chunks, all_logits);
    for (seq, positions) in chunks {
        step.head.next_tokens.extend(&tokens[*seq][positions.start + 1..positions.end]);
        step.head.next_tokens.push(0);
        step.head.saved.extend(std::iter::repeat_n(NOT_SAVED, positions.len() - 1).chain([*seq as u32]));
    }
    if step.tokens.len() == chunks.len() {
        step.head.next_tokens.clear();
    }
    step
}

/// A step of the head that follows `depth` draft steps, for sequences of which the model has computed up to `ends`.
fn head_step(model: &ModelConfig, tokens: &[Vec<u32>], (ends, depth): (&[usize], usize), kind: StepKind) -> Step {
    let is_assistant = model.assistant().is_some();
    let keys = ends.iter().map(|end| if is_assistant { *end } else { end + depth });
    let mut step = Step::new(tokens, &Vec::from_iter(keys.map(|end| end - 1..end).enumerate()), true);
    if is_assistant {
        step.slots.iter_mut().for_each(|slot| slot.position += 1);
        step.seqs.iter_mut().for_each(|seq| seq.position += 1);
    }
    step.tokens = tokens.iter().zip(ends).map(|(tokens, end)| tokens[*end]).collect();
    step.logit_rows.retain(|_| kind == StepKind::Draft);
    step.head = HeadRows { kind, next_tokens: Vec::new(), saved: (0..ends.len() as u32).collect() };
    step
}

/// The rows of logits of `step`.
fn run<D: Device>(device: &mut D, model: &mut Transformer<D>, pool: &KvPool, step: &Step) -> Result<Vec<Vec<f32>>> {
    let step = step.clone().with_local_groups(model.config(), pool);
    let vocab = model.config().vocab;
    model.forward(device, pool, &step.input(), &mut LocalOnly)?;
    let mut logits = vec![0.0; step.logit_rows.len() * vocab];
    model.logits(device, step.logit_rows.len(), &mut logits)?;
    Ok(logits.chunks(vocab).map(<[f32]>::to_vec).collect())
}

/// Returns the largest error of a row of logits.
fn compare_drafts(rig: &Rig, features: Features) -> Result<f64> {
    let miniature = Miniature::with_head(&rig.subject, Size::Small);
    let blocks = SEQUENCES * MAX_LEN / BLOCK_TOKENS;
    let mut gpu = Run::of(rig, &miniature, rig.options(features, MAX_ROWS), blocks, SEQUENCES)?;
    let mut cpu =
        CpuDevice::new(CpuOptions { pin: false, math: Math::Exact, max_rows: MAX_ROWS, ..CpuOptions::default() })?;
    let model = Transformer::load(&mut cpu, &miniature.config, &miniature, MAX_ROWS, MAX_ROWS, |_| {});
    let mut model = model.map_err(load_failed)?;
    let pool = KvPool::new(*gpu.pool.shape(), gpu.pool.blocks())?;
    model.reserve_head(&mut cpu, SEQUENCES)?;
    let tokens = sequences(&miniature.config, SEQUENCES, MAX_LEN);
    let mut worst = 0f64;
    let _log = LaunchLog::start();
    // Returns the GPU's logits, and whether it has replayed a graph.
    let mut on_both = |gpu: &mut Run, [own, of_cpu]: [&Step; 2]| -> Result<_> {
        let expected = run(&mut cpu, &mut model, &pool, of_cpu)?;
        launch_log::take();
        let found = run(&mut gpu.device, &mut gpu.model, &gpu.pool, own)?;
        let what = if own.head.kind == StepKind::Draft { "the head's logits" } else { "the logits next to a head" };
        worst = worst.max(compare(what, &found, &expected, rig.logits_limit())?);
        Ok((found, launch_log::take().is_empty()))
    };
    let mut ends = PROMPTS;
    let mut is_replay = false;
    on_both(
        &mut gpu,
        [&model_step(&tokens, &Vec::from_iter(ends.map(|end| 0..end).into_iter().enumerate()), false); 2],
    )?;
    for (rows, drafts) in ROUNDS {
        let kind = if drafts || miniature.config.assistant().is_some() { StepKind::Draft } else { StepKind::HeadKv };
        let (logits, _) = on_both(&mut gpu, [&head_step(&miniature.config, &tokens, (&ends, 0), kind); 2])?;
        if drafts {
            gpu.model.choose_drafts(&mut gpu.device, 0)?;
            let mut second = [0, 1].map(|_| head_step(&miniature.config, &tokens, (&ends, 1), kind));
            second[0].tokens = (0..SEQUENCES as u32).map(|row| CHOSEN | row).collect();
            second[1].tokens = logits.iter().map(|row| greedy(row).unwrap_or(0)).collect();
            is_replay = on_both(&mut gpu, second.each_ref())?.1;
            let chosen = gpu.device.read_drafts(&[SEQUENCES])?;
            ensure!(chosen == second[1].tokens, "a draft is not the likeliest token");
        }
        let chunks = Vec::from_iter(ends.map(|end| end..end + rows).into_iter().enumerate());
        on_both(&mut gpu, [&model_step(&tokens, &chunks, true); 2])?;
        ends = ends.map(|end| end + rows);
    }
    ensure!(is_replay || !features.has(Feature::Graphs), "a step of the head did not replay its CUDA graph");
    Ok(worst)
}

/// The speed of one sequence with one draft that is always accepted, relative to plain decoding. The model's steps are
/// extrapolated from a few layers of the real size.
fn best_gain(rig: &Rig, features: Features) -> Result<f64> {
    let miniature = Miniature::with_head(&rig.subject, if rig.is_slow() { Size::Small } else { Size::Full });
    let mut run = Run::of(rig, &miniature, CudaOptions { math: rig.subject.math, ..rig.options(features, 8) }, 1, 1)?;
    let tokens = sequences(&miniature.config, 1, BLOCK_TOKENS);
    let mut time = |step: Step| -> Result<f64> {
        run.time(&step, STEPS_TO_REPLAY - 1)?;
        let (rounds, steps) = if rig.is_slow() { (1, 1) } else { (3, 4) };
        let times = (0..rounds).map(|_| run.time(&step, steps)).collect::<Result<Vec<_>>>()?;
        Ok(times.into_iter().min().unwrap_or(Duration::MAX).as_secs_f64())
    };
    let plain = time(model_step(&tokens, &[(0, 0..1)], true))?;
    let verification = time(model_step(&tokens, &[(0, 0..2)], true))?;
    let draft = time(head_step(&miniature.config, &tokens, (&[2], 0), StepKind::Draft))?;
    let scale = rig.subject.config.model_layers() as f64 / miniature.config.model_layers() as f64;
    Ok(2.0 * scale * plain / (scale * verification + draft))
}
