//! The check of [`Feature::Adapters`]: steps that mix adapters and the base model, against the CPU and as CUDA graphs.

use anyhow::Result;
use distkv_compute::device::adapters::AdapterLimits;
use distkv_compute::device::{self, Device};
use distkv_cuda::{Feature, Features};
use distkv_kv::step::NO_ADAPTER;
use distkv_model::adapter::Targets;
use distkv_model::config::ModelConfig;
use distkv_model::transformer::Transformer;
use distkv_model::weights::WeightSource;

use super::step::{Step, sequences};
use super::{Rig, graphs, kernels};
use crate::qualify::{Subject, Verdict};

/// The ranks of the two adapters: one that is not a whole vector, and one that needs a second thread block.
const RANKS: [usize; 2] = [3, 9];
/// The rows of the longest step: enough for the kernels to take tiles of rows.
pub(super) const ROWS: usize = 70;

pub(super) fn check(rig: &Rig, features: Features) -> Result<Verdict> {
    let kernels = kernels::compare_steps(rig, features, true, |config, _, _| steps(config))?;
    if features.has(Feature::Graphs) {
        graphs::adapters(rig, features)?;
    }
    Ok(Verdict::Passed(kernels.describe()))
}

/// Fills two slots with random adapters. Only the first updates routed experts, and only if the subject allows it.
pub(super) fn load<D: Device>(
    subject: &Subject,
    (device, model): (&mut D, &mut Transformer<D>),
    weights: &dyn WeightSource,
) -> device::Result<()> {
    let has_experts = subject.adapters.is_none_or(|limits| limits.expert_rank > 0);
    let limits = AdapterLimits { slots: 2, rank: RANKS[1], expert_rank: if has_experts { RANKS[0] } else { 0 } };
    model.reserve_adapters(device, limits)?;
    let targets = Targets::new(model.share().model(), weights, limits);
    (0..2).try_for_each(|slot| model.load_adapter(device, slot, &targets.random(slot as u64, RANKS[slot])))
}

/// The slot of a check's sequence.
pub(super) fn slot_of(sequence: usize) -> u32 {
    [0, 1, NO_ADAPTER][sequence % 3]
}

/// A prefill whose tiles have several adapters, and decode steps with and without updates of experts.
fn steps(config: &ModelConfig) -> Vec<(Step, bool)> {
    let sequences = sequences(config, kernels::SEQUENCES, ROWS);
    let step = |chunks: &[_]| (Step::new(&sequences, chunks, true).with_adapters(slot_of), false);
    let last = ROWS - 29 - 21;
    vec![
        step(&[(0, 0..29), (2, 0..21), (1, 0..last)]),
        step(&[(0, 29..30), (1, last..last + 1), (2, 21..22)]),
        step(&[(1, last + 1..last + 2)]),
    ]
}
