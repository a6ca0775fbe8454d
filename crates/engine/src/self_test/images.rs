//! The check of [`Feature::Images`]: a miniature of the vision tower, and steps with image rows, against the CPU.

use anyhow::Result;
use distkv_compute::device::StepImages;
use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_cuda::{Feature, Features};
use distkv_model::config::ModelConfig;

use super::probe::Stage;
use super::step::{Step, sequences};
use super::{Rig, compare, kernels};
use crate::qualify::Verdict;

pub(super) fn check(rig: &Rig) -> Result<Verdict> {
    let Some(tower) = &rig.subject.tower else { return Ok(Verdict::Unused) };
    let max_rows = tower.miniature_rows();
    let cpu = CpuDevice::new(CpuOptions { pin: false, math: Math::Exact, max_rows, ..CpuOptions::default() })?;
    let gpu = rig.gpu.sibling(rig.options(Features::of(&[Feature::Kernels]), max_rows))?;
    let found = tower.encode_miniature(gpu)?;
    let expected = tower.encode_miniature(cpu)?;
    let error = compare("the vision tower's embeddings", &found, &expected, kernels::limit(Stage::Linear))?;
    let steps = kernels::compare_steps(rig, Features::NONE, false, |config, rows, _| image_steps(config, rows))?;
    Ok(Verdict::Passed(format!("the tower has a relative error of {error:.3}, and {}", steps.describe())))
}

/// A step of `rows` rows with an image of two levels in their middle, and a decode step after it.
fn image_steps(config: &ModelConfig, rows: usize) -> Vec<(Step, bool)> {
    let sequences = sequences(config, kernels::SEQUENCES, rows + 1);
    let span = 3..rows as u32 - 4;
    let images = StepImages {
        positions: (0..rows as u32).map(|row| [3, 3 + row / 5, 3 + row % 5]).collect(),
        rows: span.clone().collect(),
        embeddings: (0..2 * span.len() * config.hidden).map(|index| (index as f32 * 0.7).sin()).collect(),
        spans: vec![span],
    };
    let shifted = StepImages { positions: vec![[12; 3]], ..StepImages::default() };
    let step = |positions, images| (Step::new(&sequences, &[(0, positions)], true).with_images(images), false);
    vec![step(0..rows, images), step(rows..rows + 1, shifted)]
}
