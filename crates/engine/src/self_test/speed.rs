//! Times layers of the model's real size, to tell whether a feature is faster than its fallback.

use std::time::Duration;

use anyhow::Result;
use distkv_cuda::{CudaOptions, Feature, Features};
use distkv_model::config::ModelConfig;
use distkv_model::weights::WeightSource;

use super::Rig;
use super::miniature::Size;
use super::run::Run;
use super::step::{BLOCK_TOKENS, Step, sequences};
use crate::qualify::Verdict;

/// A measurement takes the fastest of this many rounds, because other work on the host only ever adds time.
const ROUNDS: usize = 3;
/// Steps per round, enqueued back to back. The first round also warms up.
const STEPS: usize = 4;

/// A step to time.
#[derive(Clone, Copy)]
pub struct Load {
    sequences: usize,
    /// Of each sequence.
    rows: usize,
    /// Tokens of context that all sequences share.
    prefix: usize,
}

pub const fn decode(sequences: usize) -> Load {
    Load { sequences, rows: 1, prefix: 0 }
}

pub const fn prefill(rows: usize) -> Load {
    Load { sequences: 1, rows, prefix: 0 }
}

impl Load {
    /// `tokens` must be whole rBlocks.
    pub const fn after_prefix(self, tokens: usize) -> Self {
        Self { prefix: tokens, ..self }
    }

    fn total_rows(self) -> usize {
        self.sequences * self.rows
    }

    fn blocks(self) -> usize {
        self.prefix / BLOCK_TOKENS + self.sequences * self.rows.div_ceil(BLOCK_TOKENS)
    }

    fn step(self, config: &ModelConfig) -> Step {
        let Self { sequences: count, rows, prefix } = self;
        let chunks: Vec<_> = (0..count).map(|seq| (seq, prefix..prefix + rows)).collect();
        let block = |seq, position: usize| match position.checked_sub(prefix) {
            None => position / BLOCK_TOKENS,
            Some(own) => (prefix + own * count) / BLOCK_TOKENS + seq,
        };
        Step::new(&sequences(config, count, prefix + rows), &chunks, false).with_blocks(block)
    }
}

/// The time and the logits of each of `loads`.
fn measure(rig: &Rig, size: Size, options: CudaOptions, loads: &[Load]) -> Result<Vec<(Duration, Vec<Vec<f32>>)>> {
    let most = |of: fn(Load) -> usize| loads.iter().copied().map(of).max().unwrap_or(1);
    // A decode step may be padded.
    let max_rows = most(Load::total_rows).next_multiple_of(8);
    let sequences = most(|load| load.sequences);
    let options = CudaOptions { max_rows, max_seqs: sequences.next_multiple_of(8), math: rig.subject.math, ..options };
    let mut run = Run::new(rig, size, options, most(Load::blocks), sequences)?;
    let steps = if rig.is_slow() { 1 } else { STEPS };
    let measure = |load: &Load| {
        let step = load.step(run.model.config());
        let logits = run.settled_logits(&step)?;
        let rounds = (0..ROUNDS.min(steps)).map(|_| run.time(&step, steps)).collect::<Result<Vec<_>>>()?;
        Ok((rounds.into_iter().min().expect("there is a round"), logits))
    };
    loads.iter().map(measure).collect()
}

/// Times `loads` with `feature` and without, and compares their logits. The first load is the smallest at which the
/// feature acts. It is the only one on a slow GPU, and is left out on any other.
pub fn compare(rig: &Rig, feature: Feature, base: Features, loads: &[Load]) -> Result<Verdict> {
    compare_with(rig, rig.options(base.with(feature), 1), feature, loads)
}

/// As [`compare`], for `options` that have the feature.
pub fn compare_with(rig: &Rig, options: CudaOptions, feature: Feature, loads: &[Load]) -> Result<Verdict> {
    let fit = |load: &Load| Load { rows: load.rows.min(rig.subject.max_rows), ..*load };
    let loads: Vec<_> = if rig.is_slow() { &loads[..1] } else { &loads[1..] }.iter().map(fit).collect();
    let without =
        measure(rig, Size::Full, CudaOptions { features: options.features.without(feature), ..options }, &loads)?;
    let with = measure(rig, Size::Full, options, &loads)?;
    let mut speedups = Vec::new();
    for ((time, logits), (plain_time, expected)) in with.iter().zip(&without) {
        super::compare("the logits of full-size layers", logits, expected, rig.fast_math_limit())?;
        speedups.push(plain_time.div_duration_f64(*time));
    }
    let described =
        loads.iter().zip(&speedups).map(|(load, speedup)| format!("{speedup:.2} at {} rows", load.total_rows()));
    let summary = format!("speed relative to the fallback: {}", described.collect::<Vec<_>>().join(", "));
    Ok(if speedups.iter().product::<f64>() > 1.0 { Verdict::Passed(summary) } else { Verdict::Slower(summary) })
}

/// Measures decode and prefill steps of a few full-size layers.
pub fn benchmark(rig: &Rig, features: Features) -> Result<Verdict> {
    let loads = if rig.is_slow() { &[decode(1), prefill(40)][..] } else { &[decode(1), decode(32), prefill(2048)] };
    let miniature = rig.miniature(Size::Full);
    let times = measure(rig, Size::Full, rig.options(features, 1), loads)?;
    let describe = |(load, (time, _)): (&Load, &(Duration, _))| match load.rows {
        1 => format!("decode at batch {} {time:.1?}", load.sequences),
        rows => format!("prefill of {rows} tokens {time:.1?}"),
    };
    let steps = loads.iter().zip(&times).map(describe).collect::<Vec<_>>().join(", ");
    let layers = miniature.config.layers;
    let megabytes = miniature.total_bytes() as f64 / 1e6;
    let bandwidth = rig.gpu.properties().memory_bandwidth as f64 / 1e9;
    Ok(Verdict::Passed(format!(
        "{layers} layers of {megabytes:.0} MB in all, on memory rated at {bandwidth:.0} GB/s: {steps}"
    )))
}
