//! The kernels of a model, compared with the CPU one by one.
//!
//! A rank's share of a miniature runs a few prefill and decode steps on both devices, some with KV on creditors. A
//! [`Probe`] compares the result of every kernel, each computed from the same inputs as on the CPU. Sampling is compared
//! at the real vocabulary size.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Result;
use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_compute::device::prelude::*;
use distkv_cuda::driver::launch_log::LaunchLog;
use distkv_cuda::{CudaOptions, Feature, Features};
use distkv_kv::groups::LocalGroups;
use distkv_kv::plan::SplitRule;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;
use distkv_model::config::ModelConfig;
use distkv_model::share::{Layout, Partition};
use distkv_model::transformer::Transformer;

use super::exchange::{Creditor, run_steps};
use super::miniature::Size;
use super::probe::{Errors, Probe, Rules, Stage};
use super::speed::{decode, prefill};
use super::step::{BLOCK_TOKENS, Step, sequences};
use super::{Rig, adapters, load_failed, loading, sampling, slices, speed};
use crate::qualify::{DECODE_TILE, Verdict};

/// Rows of the first step: enough for the large-batch GEMMs, and to fill rBlocks for both creditors.
const PREFILL: usize = 40;
/// The same for the grouped GEMM of experts, which takes over from 129 rows, and for several chunks of a delta net.
const LONG_PREFILL: usize = 130;
/// No sequence is longer than the first step plus this.
const LATER_TOKENS: usize = 24;
pub(super) const SEQUENCES: usize = 3;
/// A context that attention splits among thread blocks.
const LONG_CONTEXT: usize = 40 * BLOCK_TOKENS;
/// See [`Rules::near_tie`]. The scores of a correct router differ from the CPU's by a hundredth of this at most.
const NEAR_TIE: f32 = 1e-3;
/// More CPU threads would not speed up matrices of this size.
const MAX_THREADS: usize = 8;

/// The largest relative error of a row. It is several times what rounding causes, because a false alarm would stop a
/// healthy node, and a broken kernel is off by far more.
pub fn limit(stage: Stage) -> f64 {
    if stage == Stage::Fp8Gemm { 0.25 } else { 0.05 }
}

/// What a comparison with the CPU has seen.
pub struct Comparison {
    pub errors: Errors,
    launched: BTreeSet<&'static str>,
}

impl Comparison {
    /// The largest error, as a fraction of its limit.
    pub fn closest(&self) -> f64 {
        self.errors.iter().map(|(&stage, error)| error / limit(stage)).fold(0.0, f64::max)
    }

    pub(super) fn describe(&self) -> String {
        format!("{} kernels match the CPU within {:.0}% of the limit", self.launched.len(), 100.0 * self.closest())
    }
}

/// The check of [`Feature::Kernels`].
pub(super) fn required(rig: &Rig) -> Result<Verdict> {
    if rig.is_rehearsal {
        return loading::check(rig).map(|()| Verdict::Passed("a large matrix was loaded".into()));
    }
    let comparison = compare(rig, Features::NONE.with(Feature::Kernels))?;
    loading::check(rig)?;
    if rig.subject.layout.tensor > 1 {
        slices::check(rig)?;
    }
    Ok(Verdict::Passed(comparison.describe()))
}

/// The check of a feature that brings kernels of its own.
pub(super) fn optional(rig: &Rig, feature: Feature, base: Features) -> Result<Verdict> {
    // The beginning of the names of its kernels, and the steps in which they must be faster.
    let (kernels, loads) = match feature {
        Feature::GpuRepack => ("repack_", vec![]),
        Feature::Fp8Experts => ("", vec![]),
        Feature::QuantizedGemm => ("linear_many_packed", vec![decode(40), decode(128), prefill(2048)]),
        Feature::TiledExperts => ("experts_tiled_packed", vec![decode(16), decode(32), decode(128)]),
        Feature::Fp8ExpertGemm => ("experts_fp8_gather", vec![decode(160), decode(256), prefill(rows_of_a_chunk(rig))]),
        Feature::ChunkedDelta => ("delta_chunk_", vec![prefill(LONG_PREFILL), prefill(512), prefill(4096)]),
        _ => unreachable!("{feature} has no kernels of its own"),
    };
    if rig.is_rehearsal {
        return speed::compare(rig, feature, base, &loads);
    }
    let comparison = compare(rig, base.with(feature))?;
    if !comparison.launched.iter().any(|name| name.starts_with(kernels)) {
        return Ok(Verdict::Unused);
    }
    if loads.is_empty() {
        return Ok(Verdict::Passed(comparison.describe()));
    }
    speed::compare(rig, feature, base, &loads)
}

/// The check of [`Feature::SplitKv`].
pub(super) fn split_kv(rig: &Rig, features: Features) -> Result<Verdict> {
    if rig.is_rehearsal {
        return Ok(Verdict::Passed("it has no full-size part".into()));
    }
    Ok(Verdict::Passed(compare_steps(rig, features, false, chunks_of_a_long_prompt)?.describe()))
}

/// The rows that give each of the full-size miniature's experts as many as a full chunk gives the model's.
fn rows_of_a_chunk(rig: &Rig) -> usize {
    let experts = |config: &ModelConfig| config.mixture.as_ref().map_or(1, |mixture| mixture.experts);
    let rows = rig.subject.max_rows * experts(&rig.miniature(Size::Full).config) / experts(&rig.subject.config);
    rows.max(LONG_PREFILL)
}

/// Runs the steps with `features`, except graphs. A mismatch is an error that names the kernels.
pub fn compare(rig: &Rig, features: Features) -> Result<Comparison> {
    compare_steps(rig, features, false, steps)
}

/// `steps` takes the arguments of the function of that name.
pub(super) fn compare_steps(
    rig: &Rig,
    features: Features,
    has_adapters: bool,
    steps: fn(&ModelConfig, usize, bool) -> Vec<(Step, bool)>,
) -> Result<Comparison> {
    let subject = &rig.subject;
    let miniature = &**rig.miniature(Size::Probed);
    let layout = Layout { pipeline: 1, ..subject.layout };
    // Only later ranks begin in the middle of the vocabulary and the experts.
    let partition = Partition::new(&miniature.config, miniature, layout, &[1])?.divide(miniature, subject.division)?;
    let share = partition.share(layout.tensor - 1);
    let config = &share.config;
    let has_chunks = config.delta_shape().is_some() && features.has(Feature::ChunkedDelta);
    let is_long = (config.mixture.is_some() || has_chunks) && subject.max_rows >= LONG_PREFILL - 1;
    let rows = if has_adapters { adapters::ROWS } else { [PREFILL, LONG_PREFILL][usize::from(is_long)] };
    let full = SEQUENCES * (rows + LATER_TOKENS).div_ceil(BLOCK_TOKENS);
    let shape = |dtype| config.kv_shape(BLOCK_TOKENS, dtype);
    // The long context repeats rBlocks, so its index keys depend on the span, which depends on the type.
    let groups = |dtype| match [dtype, subject.kv_dtype].map(|dtype| partition.local_groups(BLOCK_TOKENS, dtype)) {
        [LocalGroups::StateAndIndex { blocks, .. }, LocalGroups::StateAndIndex { span, .. }] => {
            LocalGroups::StateAndIndex { blocks, span }
        }
        [_, of_gpu @ LocalGroups::Index { .. }] => of_gpu,
        [own, _] => own,
    };
    let blocks = |dtype| groups(dtype).pool_blocks(full, SEQUENCES);
    let is_hopper = rig.gpu.kernel_code().is_hopper();
    let rules = Rules {
        kv: subject.kv_dtype,
        fp8_activations: miniature.has_fp8() && subject.math == Math::Fast,
        reduces_in_compute_dtype: rig.gpu.reduces_in_compute_dtype(),
        per_kernel: !is_hopper,
        near_tie: NEAR_TIE,
        limit,
    };

    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
    let options = CpuOptions { threads, pin: false, math: Math::Exact, max_rows: rows, ..CpuOptions::default() };
    let mut reference = Probe::new(CpuDevice::new(options)?, rules, None);
    let mut model =
        Transformer::load_share(&mut reference, &share, miniature, groups(KvDtype::F32), rows, rows, |_| {})
            .map_err(load_failed)?;
    if has_adapters {
        adapters::load(subject, (&mut reference, &mut model), miniature)?;
    }
    let pool = Arc::new(KvPool::new(shape(KvDtype::F32), blocks(KvDtype::F32) as u32)?);
    model.run_alone_with(&mut reference, Some(groups(KvDtype::F32)), |probe, model| {
        run_steps(probe, model, steps(config, rows, is_hopper), &pool, &mut [])
    })??;
    let (tape, _) = reference.finish();

    let _log = LaunchLog::start();
    let host_experts = miniature.host_experts;
    let options = CudaOptions {
        host_experts,
        math: subject.math,
        fp8_expert_rows: 1,
        split_rule: SplitRule::FINEST,
        ..rig.options(features.without(Feature::Graphs), rows)
    };
    let mut probe = Probe::new(rig.gpu.sibling(options)?, rules, Some(&tape));
    let mut model =
        Transformer::load_share(&mut probe, &share, miniature, groups(subject.kv_dtype), rows, rows, |_| {})
            .map_err(load_failed)?;
    if has_adapters {
        adapters::load(subject, (&mut probe, &mut model), miniature)?;
    }
    let device = probe.device();
    device.finish_loading()?;
    let pool = Arc::new(device.pool(shape(subject.kv_dtype), blocks(subject.kv_dtype))?);
    if groups(subject.kv_dtype).index().is_some() {
        clear_index_blocks(&pool, full)?;
    }
    let mut creditors = Creditor::all(device, config, rows)?;
    model.run_alone(&mut probe, |probe, model| {
        run_steps(probe, model, steps(config, rows, is_hopper), &pool, &mut creditors)
    })??;
    if features.has(Feature::Kernels) {
        sampling::check(probe.device(), &pool, subject.config.vocab)?;
    }
    let launched = std::mem::take(&mut probe.launched);
    Ok(Comparison { errors: probe.finish().1, launched })
}

/// The long context reads parts of index blocks that no step has written. The reference's pool has zeros there.
fn clear_index_blocks(pool: &KvPool, count: usize) -> Result<()> {
    let zeros = vec![0; count * pool.shape().layer_bytes()];
    let mut layers = 0..pool.shape().layers as usize;
    Ok(layers.try_for_each(|layer| pool.write(pool.offset(layer, pool.blocks() / 2), &zeros))?)
}

/// The steps, each with whether creditors hold part of its KV. The first has `first` rows.
fn steps(config: &ModelConfig, first: usize, is_hopper: bool) -> Vec<(Step, bool)> {
    let sequences = sequences(config, SEQUENCES, LONG_CONTEXT + 1);
    let step = |chunks: &[_]| Step::new(&sequences, chunks, true);
    let tile = (DECODE_TILE * config.attention.kv_heads / config.attention.heads).max(1);
    let long = step(&[(0, LONG_CONTEXT..LONG_CONTEXT + 1)]).with_blocks(block_of_long_context);
    let mut steps = vec![
        (step(&[(0, 0..first)]), false),
        // The decode kernel for full tiles, and GEMVs for several rows.
        (step(&[(1, 0..tile)]), false),
        // The kernel for short contexts.
        (step(&[(1, tile..tile + 1)]), false),
        // Prefill and decode with partials to merge.
        (step(&[(1, tile + 1..tile + 2), (0, first..first + DECODE_TILE + 1)]), true),
        (step(&[(0, first + DECODE_TILE + 1..first + DECODE_TILE + 2), (2, 0..1)]), true),
        // Split-KV decode, also of latents.
        (long, false),
    ];
    if is_hopper {
        // Its GEMVs for up to 16 and up to 32 rows.
        steps.extend([1..10, 10..27].map(|positions| (step(&[(2, positions)]), false)));
    }
    steps
}

/// Like [`steps`]: a chunk after a long context, beside a decode row and then with creditors.
fn chunks_of_a_long_prompt(config: &ModelConfig, first: usize, _: bool) -> Vec<(Step, bool)> {
    let chunk = (0, LONG_CONTEXT..LONG_CONTEXT + DECODE_TILE + 1);
    let sequences = sequences(config, SEQUENCES, chunk.1.end);
    let step = |chunks: &[_]| Step::new(&sequences, chunks, true);
    vec![
        (step(&[(0, 0..first)]), false),
        (step(&[(1, 0..1), chunk.clone()]).with_blocks(block_of_long_context), false),
        (step(&[chunk]).with_blocks(block_of_long_context), true),
    ]
}

/// The first sequence's two full rBlocks stand for a long context, in unequal parts so that a lost part shows.
fn block_of_long_context(sequence: usize, position: usize) -> usize {
    let index = match position.checked_sub(LONG_CONTEXT) {
        Some(later) => 2 + later / BLOCK_TOKENS,
        None => usize::from(position >= LONG_CONTEXT / 3),
    };
    index * SEQUENCES + sequence
}
