//! The layer-by-layer check: a model on the GPU against the f32 reference, teacher-forced, with every stage starting
//! from the reference's inputs (see `probe.rs`). It needs a host copy after each stage, so it runs without CUDA
//! graphs; the end-to-end checks (`reference.rs`) cover those.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use distkv::attention::LayerHook;
use distkv::device::cuda::{CudaDevice, CudaOptions, Element};
use distkv::device::mailbox::{Geometry, HEADER, LanePort, LaneWords, Mailbox};
use distkv::device::{self, AttnSeq, Device, HeldStep, HolderKernel, LaneRows, LayerAttention, SlotBody};
use distkv::kv::exchange::SLOTS;
use distkv::kv::pool::KvPool;
use distkv::kv::rblock::{InstanceId, KvDtype, KvRun};
use distkv::model::config::ModelConfig;
use distkv::model::load::ModelFiles;
use distkv::model::transformer::Transformer;

use crate::cluster::prompt;
use crate::faults::{Fault, FaultyWeights};
use crate::kernels::{TestDevice, ordinal};
use crate::models::{Format, Model};
use crate::probe::{Errors, Probe, Shared, Stage, Tape, encode};
use crate::reference::cpu_device;
use crate::step::{BLOCK_TOKENS, Step};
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

/// Rows of the first prefill chunk in the checks of small models: enough for the large-batch GEMM kernels.
pub const SMALL_PREFILL: usize = 48;
const SEQUENCES: usize = 3;
/// Tokens of the longest sequence after its first chunk, at most.
const LATER_TOKENS: usize = 48;
const CREDITORS: usize = 2;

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

/// The creditor that holds an rBlock, if any: two of every three rBlocks that were full before the step.
fn creditor_of(seq: &AttnSeq, run: &KvRun) -> Option<usize> {
    let index = run.position as usize / BLOCK_TOKENS % (CREDITORS + 1);
    (run.position + BLOCK_TOKENS as u32 <= seq.position && index < CREDITORS).then_some(index)
}

/// A creditor on the same GPU. The test carries its queries and partials by hand.
struct Creditor {
    id: InstanceId,
    kernel: Box<dyn HolderKernel>,
    port: LanePort,
    queries: Mailbox,
    partials: Mailbox,
}

impl Creditor {
    fn new(device: &mut CudaDevice, index: usize, config: &ModelConfig, max_rows: usize) -> Result<Self, String> {
        let head_dim = config.layer_groups().pooled().map(|layer| layer.heads.head_dim).max();
        let (heads, head_dim) = (config.attention.heads, head_dim.expect("a model has layers"));
        let geometry = Geometry { heads, head_dim, max_rows, dtype: device.query_dtype() };
        let mailbox = || Mailbox::new(geometry).map_err(text);
        let words = Arc::new(LaneWords::new(config.layers).map_err(text)?);
        let port = LanePort { outbox: Arc::new(mailbox()?), inbox: Arc::new(mailbox()?), words, gpudirect: None };
        let id = InstanceId(1 + index as u64);
        device.open_lane(id, port.clone()).map_err(text)?;
        let (mut kernel, queries, partials) = (device.holder().map_err(text)?, mailbox()?, mailbox()?);
        kernel
            .register_memory(queries.memory())
            .and_then(|()| kernel.register_memory(partials.memory()))
            .map_err(text)?;
        Ok(Self { id, kernel: Box::new(kernel), port, queries, partials })
    }

    /// Attends to the rBlocks of `step` with the queries in the lane's outbox, and puts the partials into its inbox.
    fn attend(&mut self, layers: &[LayerAttention], layer: usize, pool: &Arc<KvPool>, id: u64, step: &Step) {
        let (attention, geometry, rows) = (layers[layer], *self.queries.geometry(), step.slots.len());
        let query_bytes = rows * attention.heads.q_width() * geometry.dtype.size();
        let partial_bytes = query_bytes + rows * geometry.heads * size_of::<f32>();
        let slot = (layer % SLOTS) as u8;
        self.queries.body_mut(slot, query_bytes).copy_from_slice(self.port.outbox.body(slot, query_bytes));
        let (queries, partials) = (self.queries.body(slot, query_bytes), self.partials.body_mut(slot, partial_bytes));
        let held = HeldStep { id, seqs: &step.seqs, runs: &step.runs };
        let body = SlotBody { dtype: geometry.dtype, queries, partials };
        self.kernel.micro_attention(&attention, pool, &held, body).expect("the creditor's kernel runs");
        let (inbox, partials) = (self.port.inbox.memory(), self.partials.body(slot, partial_bytes));
        inbox.write(geometry.offset(slot) + HEADER, partials).expect("the mailboxes have the same geometry");
        self.port.words.open(layer);
    }
}

/// Exchanges one step's queries and partials with the creditors, then ends the attention stage.
struct Exchange<'a> {
    layers: &'a [LayerAttention],
    pool: &'a Arc<KvPool>,
    step_id: u64,
    rows: Range<u32>,
    /// Each with its part of the step's KV. Empty in a local step.
    creditors: Vec<(&'a mut Creditor, Step)>,
    fault: Option<Fault>,
}

impl<D: TestDevice> LayerHook<Probe<D>> for Exchange<'_> {
    fn begin(&mut self, _: &mut Probe<D>) -> device::Result<Vec<LaneRows<'_>>> {
        let rows = std::slice::from_ref(&self.rows);
        Ok(self
            .creditors
            .iter()
            .map(|(creditor, _)| LaneRows { creditor: creditor.id, rows, peer_mapped: false })
            .collect())
    }

    fn queries_ready(&mut self, layer: usize, probe: &mut Probe<D>, qkv: &Shared<D::Buffer>) {
        for (creditor, _) in &self.creditors {
            probe.send_queries(&self.layers[layer].heads, creditor.id, layer, qkv);
        }
    }

    fn local_done(
        &mut self,
        layer: usize,
        probe: &mut Probe<D>,
        o: &mut Shared<D::Buffer>,
        lse: &mut Shared<D::Buffer>,
    ) {
        // Waits until the queries are in the outboxes.
        probe.read(lse);
        for (index, (creditor, step)) in self.creditors.iter_mut().enumerate() {
            creditor.attend(self.layers, layer, self.pool, self.step_id, step);
            if !self.fault.is_some_and(|fault| fault.drops_partial(layer, index)) {
                probe.merge_partials(&self.layers[layer].heads, creditor.id, layer, o, lse);
            }
        }
        probe.check_attention(o);
    }

    fn given(&mut self, _: bool) {}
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
        let blocks = config.layer_groups().count() * SEQUENCES * (prefill + LATER_TOKENS).div_ceil(BLOCK_TOKENS);
        let pool = Arc::new(KvPool::new(config.kv_shape(BLOCK_TOKENS, KvDtype::F32), blocks as u32).map_err(text)?);
        let mut probe = Probe::new(cpu_device(config, prefill)?, format, None);
        let model = Transformer::load(&mut probe, config, &*files.weights, prefill, prefill, |_| {}).map_err(text)?;
        run_steps(&mut probe, model, steps(prefill), &pool, &mut [], None)?;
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
        let (format, rows) = (self.format, self.prefill);
        let options = CudaOptions::new(ordinal(settings)?, Element::for_kv(format.kv).map_err(text)?, rows, rows);
        let device = CudaDevice::new(CudaOptions { graphs: false, math: format.math(), ..options }).map_err(text)?;
        let tape = &self.tape[if last_step_only { self.last_step_start } else { 0 }..];
        let mut probe = Probe::new(device, format, Some(tape));
        let mut config = self.files.config.clone();
        fault.inspect(|fault| fault.plant_in_config(&mut config));
        let weights = FaultyWeights::new(&*self.files.weights, fault);
        let model = Transformer::load(&mut probe, &config, &weights, rows, rows, |_| {}).map_err(text)?;
        let device = probe.device();
        device.finish_loading().map_err(text)?;
        let pool = device.pool(config.kv_shape(BLOCK_TOKENS, format.kv), self.pool.blocks() as usize);
        let (pool, mut steps) = (Arc::new(pool.map_err(text)?), steps(rows));
        if last_step_only {
            steps.drain(..steps.len() - 1);
            self.copy_kv_to(&pool)?;
        }
        let creditors = (0..CREDITORS).map(|index| Creditor::new(device, index, &config, rows));
        let mut creditors = creditors.collect::<Result<Vec<_>, _>>()?;
        run_steps(&mut probe, model, steps, &pool, &mut creditors, fault)?;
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

fn run_steps<D: TestDevice>(
    probe: &mut Probe<D>,
    mut model: Transformer<Probe<D>>,
    steps: Vec<(Step, bool)>,
    pool: &Arc<KvPool>,
    creditors: &mut [Creditor],
    fault: Option<Fault>,
) -> Result<(), String> {
    let config = &model.config().clone();
    let layers = &config.layer_groups().pooled().collect::<Vec<_>>();
    for (step_id, (mut step, borrows)) in (1..).zip(steps) {
        fault.inspect(|fault| fault.plant_in_step(&mut step));
        let step = step.with_windows(config, pool);
        let borrows = borrows && !creditors.is_empty();
        let held_by = |holder| step.with_runs(|seq, run| creditor_of(seq, run).filter(|_| borrows) == holder);
        let creditors = creditors.iter_mut().enumerate().filter(|_| borrows);
        let creditors = creditors.map(|(index, creditor)| (creditor, held_by(Some(index)))).collect();
        let mut exchange = Exchange { layers, pool, step_id, rows: 0..step.slots.len() as u32, creditors, fault };
        model.forward(probe, pool, &held_by(None).input(), &mut exchange).map_err(text)?;
        let rows = step.logit_rows.len();
        model.logits(probe, rows, &mut vec![0.0; rows * config.vocab]).map_err(text)?;
    }
    Ok(())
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
    pub fn verdict(&self, model: &str) -> Result<String, String> {
        if self.passes() { Ok(self.to_string()) } else { Err(format!("{model} exceeds a limit: {self}")) }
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
    let mut failures = Vec::new();
    for model in models {
        let checkpoint = model.write(format)?;
        let report = LayerCheck::new(&checkpoint.files, format, SMALL_PREFILL)?.run(settings)?;
        failures.extend(report.verdict(&model.name).err());
        for (stage, error) in report.errors {
            let worst = all.errors.entry(stage).or_default();
            *worst = worst.max(error);
        }
    }
    println!("    layer by layer, {all}");
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}
