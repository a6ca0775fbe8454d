//! The startup self-test of a GPU: the kernels that a model will use, compared with the CPU.
//!
//! A [`Miniature`] of the model runs a few prefill and decode steps on both devices, some with KV on
//! creditors. A [`Probe`] compares the result of every kernel, each computed from the same inputs as on the CPU.
//! Sampling is compared at the real vocabulary size. CUDA graphs and direct exchanges between GPUs are not covered.
//!
//! The checks of `tests/gpu` use the same parts, with whole models and tighter limits.

pub mod exchange;
mod miniature;
pub mod probe;
pub mod sampling;
pub mod step;
pub mod weights;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Instant;

use exchange::{Creditor, run_steps};
use miniature::Miniature;
use probe::{Errors, Probe, Probed, Rules, Stage};
use step::{BLOCK_TOKENS, Step};

use crate::device::cpu::{CpuDevice, CpuOptions, Math};
use crate::device::cuda::CudaDevice;
use crate::device::cuda::driver::KernelCode;
use crate::device::cuda::driver::launch_log::LaunchLog;
use crate::device::{DeviceError, Result};
use crate::kv::pool::KvPool;
use crate::kv::rblock::KvDtype;
use crate::model::config::ModelConfig;
use crate::model::transformer::{LoadError, Transformer};
use crate::model::weights::WeightSource;

/// Rows of the first step: enough for the large-batch GEMMs, and to fill rBlocks for both creditors.
const PREFILL: usize = 40;
/// The same for MoE models, whose grouped GEMM takes over from 129 rows.
const MOE_PREFILL: usize = 130;
/// No sequence is longer than the first step plus this.
const LATER_TOKENS: usize = 24;
const SEQUENCES: usize = 3;
/// Query rows times GQA group size that fill a tile of decode attention.
const DECODE_TILE: usize = 16;
/// See [`Rules::near_tie`]. The scores of a correct router differ from the CPU's by a hundredth of this at most.
const NEAR_TIE: f32 = 1e-3;
/// More CPU threads would not speed up matrices of this size.
const MAX_THREADS: usize = 8;

/// When the self-test runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// Unless the GPU runs only Hopper kernels (sm_90a) that are tested on real hardware.
    #[default]
    Auto,
    /// On every GPU.
    On,
    /// Never.
    Off,
}

impl Mode {
    /// `experimental` is true if kernels that have not run on a real GPU are allowed.
    pub fn applies_to(self, code: KernelCode, experimental: bool) -> bool {
        self == Self::On || (self == Self::Auto && (experimental || !code.is_hopper()))
    }
}

/// The model and the engine settings that select the kernels.
pub struct Subject<'a> {
    pub config: &'a ModelConfig,
    /// Only the formats of the weights are used.
    pub weights: &'a dyn WeightSource,
    pub kv_dtype: KvDtype,
    pub math: Math,
    /// Number of leading layers whose experts are in host memory.
    pub host_experts: usize,
    /// Maximum rows per step.
    pub max_rows: usize,
    /// CPU threads for the reference.
    pub threads: usize,
}

/// The largest relative error of a row. It is several times what rounding causes, because a false alarm would stop a
/// healthy node, and a broken kernel is off by far more.
pub fn limit(stage: Stage) -> f64 {
    if stage == Stage::Fp8Gemm { 0.25 } else { 0.05 }
}

/// Tests the kernels of `gpu`, whose state it leaves unchanged, and returns the largest error of each stage. A mismatch
/// is a [`DeviceError::System`] that names the kernels.
pub fn run(gpu: &CudaDevice, subject: &Subject<'_>) -> Result<Errors> {
    let (started, miniature) = (Instant::now(), Miniature::new(subject));
    let config = &miniature.config;
    let rows = if config.mixture.is_some() && subject.max_rows >= MOE_PREFILL - 1 { MOE_PREFILL } else { PREFILL };
    let full = SEQUENCES * (rows + LATER_TOKENS).div_ceil(BLOCK_TOKENS);
    let blocks =
        |dtype| config.layer_groups().local(&config.kv_shape(BLOCK_TOKENS, dtype)).pool_blocks(full, SEQUENCES);
    let rules = Rules {
        kv: subject.kv_dtype,
        fp8_activations: miniature.has_fp8() && subject.math == Math::Fast,
        per_kernel: !gpu.kernel_code().is_hopper(),
        near_tie: NEAR_TIE,
        limit,
    };

    let threads = subject.threads.min(MAX_THREADS);
    let options = CpuOptions { threads, pin: false, math: Math::Exact, max_rows: rows, ..CpuOptions::default() };
    let mut reference = Probe::new(CpuDevice::new(options)?, rules, None);
    let model = load(&mut reference, &miniature, rows)?;
    let pool = KvPool::new(config.kv_shape(BLOCK_TOKENS, KvDtype::F32), blocks(KvDtype::F32) as u32).map_err(system)?;
    run_steps(&mut reference, model, steps(config, rows), &Arc::new(pool), &mut [])?;
    let (tape, _) = reference.finish();

    let _log = LaunchLog::start();
    let mut probe = Probe::new(gpu.sibling(rows, miniature.host_experts)?, rules, Some(&tape));
    let model = load(&mut probe, &miniature, rows)?;
    let device = probe.device();
    device.finish_loading()?;
    let pool = Arc::new(device.pool(config.kv_shape(BLOCK_TOKENS, subject.kv_dtype), blocks(subject.kv_dtype))?);
    let mut creditors = Creditor::all(device, config, rows)?;
    run_steps(&mut probe, model, steps(config, rows), &pool, &mut creditors)?;
    sampling::check(probe.device(), &pool, subject.config.vocab)?;
    let (_, errors) = probe.finish();
    tracing::info!(took = ?started.elapsed(), ?errors, "the GPU self-test passed");
    Ok(errors)
}

fn load<D: Probed>(probe: &mut Probe<D>, miniature: &Miniature, rows: usize) -> Result<Transformer<Probe<D>>> {
    Transformer::load(probe, &miniature.config, miniature, rows, rows, |_| {}).map_err(|error| match error {
        LoadError::Device { source, .. } | LoadError::Activations(source) => source,
        missing @ LoadError::Missing(_) => DeviceError::Unsupported(missing.to_string()),
        unreadable @ (LoadError::Read { .. } | LoadError::Stream(_)) => DeviceError::System(unreadable.to_string()),
    })
}

/// The steps, each with whether creditors hold part of its KV. The first has `prefill` rows.
fn steps(config: &ModelConfig, prefill: usize) -> Vec<(Step, bool)> {
    let vocab = config.extras.token_inputs.map_or(config.vocab, |inputs| inputs.vocab.min(config.vocab));
    let len = prefill + LATER_TOKENS;
    let sequence = |index| (index * len..(index + 1) * len).map(|i| (i * 7919 % vocab) as u32).collect();
    let sequences: Vec<Vec<u32>> = (0..SEQUENCES).map(sequence).collect();
    let step = |chunks: &[_]| Step::new(&sequences, chunks, true);
    let tile = (DECODE_TILE * config.attention.kv_heads / config.attention.heads).max(1);
    vec![
        (step(&[(0, 0..prefill)]), false),
        // The decode kernel for full tiles, and GEMVs for several rows.
        (step(&[(1, 0..tile)]), false),
        // The kernel for short contexts.
        (step(&[(1, tile..tile + 1)]), false),
        // Prefill and decode with partials to merge.
        (step(&[(1, tile + 1..tile + 2), (0, prefill..prefill + DECODE_TILE + 1)]), true),
        (step(&[(0, prefill + DECODE_TILE + 1..prefill + DECODE_TILE + 2), (2, 0..1)]), true),
    ]
}

/// Attributes `problem` to `kernels`.
fn blame(kernels: &[&str], problem: impl Display) -> String {
    match kernels {
        [] => problem.to_string(),
        [kernel] => format!("kernel {kernel}: {problem}"),
        _ => format!("one of the kernels {}: {problem}", kernels.join(", ")),
    }
}

fn system(error: impl Display) -> DeviceError {
    DeviceError::System(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_default_only_the_hopper_kernels_are_trusted() {
        let codes = [KernelCode::Sm80, KernelCode::Ptx, KernelCode::Sm90a];
        assert_eq!(codes.map(|code| Mode::default().applies_to(code, false)), [true, true, false]);
        assert_eq!(codes.map(|code| Mode::default().applies_to(code, true)), [true; 3]);
        assert_eq!(codes.map(|code| Mode::On.applies_to(code, false)), [true; 3]);
        assert_eq!(codes.map(|code| Mode::Off.applies_to(code, true)), [false; 3]);
    }
}
