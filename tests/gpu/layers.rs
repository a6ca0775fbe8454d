//! The layer-by-layer check: a model on the GPU against the f32 reference, teacher-forced, with every stage starting
//! from the reference's inputs (see `crates/engine/src/self_test/probe.rs`). It needs a host copy after each stage,
//! so it runs without CUDA graphs; the end-to-end checks (`reference.rs`) cover those.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::cpu::Math;
use distkv_cuda::{CudaDevice, CudaOptions, Element, Feature, Features};
use distkv_engine::self_test::exchange::{Creditor, run_steps};
use distkv_engine::self_test::probe::{Errors, Probe, Rules, Stage, Tape, encode};
use distkv_engine::self_test::step::{BLOCK_TOKENS, Step};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::ModelFiles;
use distkv_model::transformer::Transformer;

use crate::cases::each_model;
use crate::cluster::prompt;
use crate::faults::{Fault, FaultyWeights};
use crate::kernels::ordinal;
use crate::models::{Format, Model};
use crate::reference::cpu_device;
use crate::{Settings, text};

/// The largest relative error that a row of a stage may have. Over all models in bf16, the largest measured error is
/// 0.010; f16 has three more bits. FP8 activations give 0.084. `faults.rs` shows what these limits catch.
fn limit(stage: Stage, format: Format) -> f64 {
    match (stage, format.activations()) {
        (Stage::ForcedRouter, _) => 1e-5,
        (Stage::Fp8Gemm, _) => 0.1,
        (_, KvDtype::F16) => 0.0025,
        _ => 0.02,
    }
}

/// Runs go to their end whatever the errors, and a [`Report`] applies the limits.
fn rules(format: Format) -> Rules {
    let fp8_activations = format.math() == Math::Fast;
    Rules {
        kv: format.kv,
        fp8_activations,
        reduces_in_compute_dtype: false,
        per_kernel: false,
        near_tie: 0.0,
        limit: |_| f64::INFINITY,
    }
}

/// Rows of the first prefill chunk in the checks of small models: enough for the large-batch GEMM kernels.
pub const SMALL_PREFILL: usize = 48;
const SEQUENCES: usize = 3;
/// Tokens of the longest sequence after its first chunk, at most.
const LATER_TOKENS: usize = 48;

/// The steps of a check, each with whether creditors hold part of its KV. Their row counts cover the large-batch
/// GEMMs and each of the decode chain's kernels (up to 8, 16 and 32 rows).
fn steps(prefill: usize) -> Vec<(Step, bool)> {
    let sequences: Vec<_> = (0..SEQUENCES as u64).map(|seed| prompt(seed, prefill + LATER_TOKENS)).collect();
    let long = |positions: Range<usize>| (0, prefill + positions.start..prefill + positions.end);
    let step = |chunks: &[(usize, Range<usize>)]| Step::new(&sequences, chunks, false);
    vec![
        (Step::new(&sequences, &[(0, 0..prefill)], true), false),
        (step(&[long(0..13), (1, 0..18), (2, 0..3)]), false),
        (step(&[long(13..14), (2, 3..12)]), false),
        (step(&[long(14..15)]), false),
        (step(&[long(15..16), (1, 18..19), (2, 12..13)]), false),
        (step(&[(1, 19..20), long(16..35)]), true),
        (step(&[long(35..36), (1, 20..21), (2, 13..14)]), true),
    ]
}

/// A model, the steps to run, and the reference's results for them.
pub struct LayerCheck<'a> {
    files: &'a ModelFiles,
    format: Format,
    prefill: usize,
    tape: Tape,
    /// Index of the last step's first entry on the tape.
    last_step_start: usize,
    /// The reference's KV cache after all steps.
    pool: Arc<KvPool>,
}

impl<'a> LayerCheck<'a> {
    /// Runs the reference. `prefill` is the number of rows of the first and largest step.
    pub fn new(files: &'a ModelFiles, format: Format, prefill: usize) -> Result<Self, String> {
        let config = &files.config;
        // A recurrent state takes the most blocks if their elements are small.
        let groups = config.layer_groups().local(&config.kv_shape(BLOCK_TOKENS, format.kv));
        let blocks = groups.pool_blocks(SEQUENCES * (prefill + LATER_TOKENS).div_ceil(BLOCK_TOKENS), SEQUENCES);
        let pool = Arc::new(KvPool::new(config.kv_shape(BLOCK_TOKENS, KvDtype::F32), blocks as u32).map_err(text)?);
        let mut probe = Probe::new(cpu_device(config, prefill)?, rules(format), None);
        let mut model =
            Transformer::load(&mut probe, config, &*files.weights, prefill, prefill, |_| {}).map_err(text)?;
        run_steps(&mut probe, &mut model, steps(prefill), &pool, &mut []).map_err(text)?;
        Ok(Self { files, format, prefill, last_step_start: probe.step_start, tape: probe.finish().0, pool })
    }

    pub fn run(&self, settings: &Settings) -> Result<Report, String> {
        self.run_on_gpu(settings, false, None)
    }

    /// Runs only the last step, a decode step with creditors, on the reference's KV cache. That is enough to show a
    /// fault, and much faster on the software GPU.
    pub fn run_last_step(&self, settings: &Settings, fault: Option<Fault>) -> Result<Report, String> {
        self.run_on_gpu(settings, true, fault)
    }

    fn run_on_gpu(&self, settings: &Settings, last_step_only: bool, fault: Option<Fault>) -> Result<Report, String> {
        let format = self.format;
        let rows = self.prefill;
        let options = CudaOptions::new(ordinal(settings)?, Element::for_kv(format.kv).map_err(text)?, rows, rows);
        let device = CudaDevice::new(CudaOptions {
            features: Features::ALL.without(Feature::Graphs),
            math: format.math(),
            ..options
        })
        .map_err(text)?;
        let tape = &self.tape[if last_step_only { self.last_step_start } else { 0 }..];
        let mut probe = Probe::new(device, rules(format), Some(tape));
        let mut config = self.files.config.clone();
        fault.inspect(|fault| fault.plant_in_config(&mut config));
        let weights = FaultyWeights::new(&*self.files.weights, fault);
        let mut model = Transformer::load(&mut probe, &config, &weights, rows, rows, |_| {}).map_err(text)?;
        let device = probe.device();
        device.finish_loading().map_err(text)?;
        let pool = device.pool(config.kv_shape(BLOCK_TOKENS, format.kv), self.pool.blocks() as usize);
        let pool = Arc::new(pool.map_err(text)?);
        let mut steps = steps(rows);
        if last_step_only {
            steps.drain(..steps.len() - 1);
            self.copy_kv_to(&pool)?;
        }
        let mut creditors = Creditor::all(device, &config, rows).map_err(text)?;
        if let Some(fault) = fault {
            steps.iter_mut().for_each(|(step, _)| fault.plant_in_step(step));
            fault.plant_in_creditors(&mut creditors);
        }
        run_steps(&mut probe, &mut model, steps, &pool, &mut creditors).map_err(text)?;
        // A kernel that fails its self-test is replaced by a slower one, which would hide it from this check.
        crate::gemm::fp8_paths(probe.device())?;
        Ok(Report { format, errors: probe.finish().1 })
    }

    fn copy_kv_to(&self, pool: &KvPool) -> Result<(), String> {
        let mut values = vec![0f32; self.pool.shape().block_bytes() * self.pool.blocks() as usize / size_of::<f32>()];
        self.pool.memory().read(0, bytemuck::cast_slice_mut(&mut values)).map_err(text)?;
        let dtype = pool.shape().dtype;
        let bytes = values.iter().flat_map(|&value| encode(dtype, value).into_iter().take(dtype.size()));
        pool.write(0, &bytes.collect::<Vec<u8>>()).map_err(text)
    }
}

/// The errors of one or more runs in one format.
pub struct Report {
    format: Format,
    errors: Errors,
}

impl Report {
    /// The stage that is furthest over its limit, or closest to it, with its error and that limit.
    pub fn worst(&self) -> (Stage, f64, f64) {
        let stages = self.errors.iter().map(|(&stage, &error)| (stage, error, limit(stage, self.format)));
        stages.max_by(|a, b| (a.1 / a.2).total_cmp(&(b.1 / b.2))).expect("a run has stages")
    }

    pub fn passes(&self) -> bool {
        let (_, error, limit) = self.worst();
        error <= limit
    }

    /// The report as the outcome of a check.
    pub fn verdict(&self) -> Result<String, String> {
        if self.passes() { Ok(self.to_string()) } else { Err(format!("a limit is exceeded: {self}")) }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, error/limit by stage:", self.format)?;
        self.errors
            .iter()
            .try_for_each(|(&stage, error)| write!(f, " {stage:?} {error:.1e}/{}", limit(stage, self.format)))
    }
}

/// Checks each of `models` and prints the largest error of each stage.
pub fn check(settings: &Settings, models: &[Model], format: Format) -> Result<(), String> {
    let mut all = Report { format, errors: Errors::new() };
    let checked = each_model(models, |model| {
        let checkpoint = model.write(format)?;
        let report = LayerCheck::new(&checkpoint.files, format, SMALL_PREFILL)?.run(settings)?;
        for (&stage, &error) in &report.errors {
            let worst = all.errors.entry(stage).or_default();
            *worst = worst.max(error);
        }
        report.verdict()
    });
    println!("    layer by layer, {all}");
    checked.map(drop)
}
