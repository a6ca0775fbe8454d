//! A `Device` wrapper that compares a forward pass with the f32 reference, stage by stage.
//!
//! The real `Transformer` runs twice over the same steps. On the CPU, the probe records the result of each stage on a
//! tape. On the GPU, it measures each result against the tape. Both runs then continue from the reference's result,
//! rounded to the type that the GPU stores it in, so every stage starts from identical inputs and rounding errors do
//! not compound.
//!
//! Stages end only where the GPU launches its queued GEMMs anyway, so the fused decode chain stays in one piece. With
//! [`Rules::per_kernel`], every call of the device ends a stage.

mod compressed;
mod device;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use distkv_compute::device::cpu::CpuDevice;
use distkv_compute::device::experts::Experts;
use distkv_compute::device::prelude::*;
use distkv_compute::device::{AttentionShape, Device, DeviceError, KvLayer, Norm, Result, RowSlot, selected_positions};
use distkv_compute::e4m3;
use distkv_cuda::CudaDevice;
use distkv_cuda::driver::launch_log;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};
use half::{bf16, f16};

use super::{blame, system};

/// In steps of more rows, `Math::Fast` quantizes the activations of GEMMs with FP8 weights.
const FP8_ACTIVATIONS_ABOVE: usize = 32;
/// The fraction of the reference's selected keys that rounding may replace with others.
const MAX_MISSED_KEYS: f64 = 0.125;
/// The norm of a narrower row is too often near zero by chance.
const MIN_ROW_WIDTH: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The QKV projection. In a decode chain this includes the previous layer's output projection and MLP.
    Qkv,
    /// Queries after the head norm and RoPE.
    Queries,
    /// The keys and values that were appended to the KV cache.
    Kv,
    /// The scores of the keys that an indexer has selected. The index keys are not forced, and are checked through these.
    Selection,
    /// The attention output, after all partials are merged.
    Attention,
    /// The output of a recurrent layer. Its state is not forced, and is checked through later steps.
    Recurrence,
    /// The router's scores, from the GPU's own input.
    Router,
    /// The router's scores from the reference's input. These select the experts.
    ForcedRouter,
    /// What was added to the residual stream since the previous stage.
    Residual,
    Logits,
    /// `Qkv`, `Router`, `Residual`, `Linear` or `Experts` in a step whose GEMMs quantize their activations to FP8.
    Fp8Gemm,
    /// This and the following stages exist only with [`Rules::per_kernel`], or for several residual streams.
    Embedding,
    Norm,
    /// A linear layer, with the activation or norm that may be fused with it.
    Linear,
    Elementwise,
    Experts,
}

/// How a probe compares. Both runs need the same rules.
#[derive(Clone, Copy)]
pub struct Rules {
    /// The type of the GPU's KV cache, which also selects the type of its activations.
    pub kv: KvDtype,
    /// GEMMs of many rows may quantize their activations to FP8.
    pub fp8_activations: bool,
    /// See [`LayerKernels::reduces_in_compute_dtype`]. The reference then takes the same path.
    pub reduces_in_compute_dtype: bool,
    /// Compare after every call of the device. Not for Hopper, whose GEMM chain leaves norms unfinished between calls.
    pub per_kernel: bool,
    /// A row's expert outputs are not compared if its last selected and first rejected router scores are closer than
    /// this, relative to the RMS of its scores. The router's bias and correction are not taken into account.
    pub near_tie: f32,
    /// The step fails at the first stage whose error exceeds this.
    pub limit: fn(Stage) -> f64,
}

impl Rules {
    fn activations(&self) -> KvDtype {
        if self.kv == KvDtype::F16 { KvDtype::F16 } else { KvDtype::Bf16 }
    }
}

/// A device whose activations a probe can overwrite.
pub trait Probed:
    Device + ExpertKernels + LatentKernels + DeltaKernels + SparseKernels + CompressedKernels + StreamKernels + NgramKernels
{
    /// Copies rows from the host to the beginning of `x`.
    fn write(&mut self, x: &mut Self::Buffer, values: &[f32]) -> Result<()>;

    /// Whether `rope_append` leaves its work to the attention kernel in the current step.
    fn fuses_rope_into_attention(&self) -> bool {
        false
    }
}

impl Probed for CpuDevice {
    fn write(&mut self, x: &mut Self::Buffer, values: &[f32]) -> Result<()> {
        x.as_mut_slice()[..values.len()].copy_from_slice(values);
        Ok(())
    }
}

impl Probed for CudaDevice {
    fn write(&mut self, x: &mut Self::Buffer, values: &[f32]) -> Result<()> {
        self.upload(x, values)
    }

    fn fuses_rope_into_attention(&self) -> bool {
        self.is_short()
    }
}

/// The largest relative error of any row, by stage.
pub type Errors = BTreeMap<Stage, f64>;

/// The reference's result of one stage.
pub struct Expected {
    exact: Vec<f32>,
    /// Rounded to the type that the GPU stores it in.
    rounded: Vec<f32>,
}

pub type Tape = Vec<Arc<Expected>>;

/// A buffer that the probe can still reach after the call that it was passed to.
pub struct Shared<B> {
    buffer: Arc<Mutex<B>>,
    cols: usize,
    /// The type that the GPU stores it in.
    dtype: KvDtype,
}

impl<B> Shared<B> {
    fn new(buffer: B, cols: usize, dtype: KvDtype) -> Self {
        Self { buffer: Arc::new(Mutex::new(buffer)), cols, dtype }
    }

    fn lock(&self) -> MutexGuard<'_, B> {
        self.buffer.try_lock().expect("a kernel's buffers are distinct")
    }

    fn share(&self) -> Self {
        Self { buffer: self.buffer.clone(), ..*self }
    }

    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.buffer, &other.buffer)
    }
}

pub struct Probe<D: Device> {
    device: D,
    rules: Rules,
    tape: Tape,
    /// The next entry of the tape to compare with; `None` while recording.
    cursor: Option<usize>,
    errors: Errors,
    /// The length of the tape when the current step began, while recording.
    pub step_start: usize,
    slots: Vec<Vec<RowSlot>>,
    /// Rows of the step, or its logit rows once they are gathered.
    rows: usize,
    residual: Option<Shared<D::Buffer>>,
    /// The residual stream at the end of the previous stage.
    residual_before: Vec<f32>,
    /// Heads of a layer whose KV the attention kernel has yet to append.
    pending_append: Option<AttentionShape>,
    /// The kernels that computed the current stage, if the thread has a [`launch_log::LaunchLog`].
    kernels: Vec<&'static str>,
    /// Kernels that convert weights or fill RoPE tables. They are checked only through later kernels' output.
    setup_kernels: Vec<&'static str>,
    /// All kernels that the steps have launched.
    pub launched: BTreeSet<&'static str>,
    /// The first mismatch or device error. Nothing is compared after it, and the step returns it.
    failure: Option<DeviceError>,
}

impl<D: Probed> Probe<D> {
    /// Compares with `reference`, or records a tape if there is none.
    pub fn new(device: D, rules: Rules, reference: Option<&[Arc<Expected>]>) -> Self {
        Self {
            device,
            rules,
            tape: reference.unwrap_or_default().to_vec(),
            cursor: reference.map(|_| 0),
            errors: Errors::new(),
            step_start: 0,
            slots: Vec::new(),
            rows: 0,
            residual: None,
            residual_before: Vec::new(),
            pending_append: None,
            kernels: Vec::new(),
            setup_kernels: Vec::new(),
            launched: BTreeSet::new(),
            failure: None,
        }
    }

    pub fn device(&mut self) -> &mut D {
        &mut self.device
    }

    /// Call it once all steps have succeeded.
    pub fn finish(self) -> (Tape, Errors) {
        assert!(self.cursor.is_none_or(|cursor| cursor == self.tape.len()), "both runs have the same stages");
        (self.tape, self.errors)
    }

    /// Runs `action` unless the step has failed. An error fails the step, and is attributed to the last kernels.
    pub(super) fn attempt(&mut self, action: impl FnOnce(&mut Self) -> Result<()>) {
        if self.failure.is_some() {
            return;
        }
        let Err(error) = action(self) else { return };
        self.note_kernels();
        // After a failed launch the device skips its kernels, and reports the cause only here.
        let error = self.device.end_step().err().unwrap_or(error);
        let mut message = blame(&self.kernels, error);
        if !self.setup_kernels.is_empty() {
            message += &format!(" (weights and RoPE tables came from {})", self.setup_kernels.join(", "));
        }
        self.failure = Some(DeviceError::System(message));
    }

    /// A stage without launches of its own compares another output of the previous stage's kernels.
    fn note_kernels(&mut self) {
        let launched = launch_log::take();
        self.launched.extend(&launched);
        if !launched.is_empty() {
            self.kernels = launched;
        }
    }

    /// Ends the attention stage. The caller has merged all partials into `o`.
    pub(super) fn check_attention(&mut self, o: &Shared<D::Buffer>) {
        self.attempt(|probe| probe.check_and_force(Stage::Attention, o, o.cols));
    }

    pub(super) fn read(&mut self, x: &Shared<D::Buffer>) -> Result<Vec<f32>> {
        let mut values = vec![0.0; self.rows * x.cols];
        self.device.download(&x.lock(), self.rows, &mut values)?;
        Ok(values)
    }

    /// The reference's result of the current stage. While recording, that is `result` itself.
    fn expected(&mut self, result: &[f32], stored_as: KvDtype) -> Arc<Expected> {
        let Some(cursor) = &mut self.cursor else {
            let rounded = result.iter().map(|&x| decode(stored_as, &encode(stored_as, x))).collect();
            self.tape.push(Arc::new(Expected { exact: result.to_vec(), rounded }));
            return self.tape[self.tape.len() - 1].clone();
        };
        *cursor += 1;
        self.tape[*cursor - 1].clone()
    }

    /// Compares `got` with the reference's result, which it returns, in the first `compared` columns of each row. The
    /// error is relative to the norm of the row, or of what was added to `before`. The error that rounding the exact
    /// result would cause is not counted: it would dominate in FP8.
    fn measure(
        &mut self,
        stage: Stage,
        (got, stored_as): (&[f32], KvDtype),
        before: &[f32],
        cols: usize,
        compared: usize,
    ) -> Result<Arc<Expected>> {
        let want = self.expected(got, stored_as);
        if self.cursor.is_none() {
            return Ok(want);
        }
        assert_eq!(got.len(), want.exact.len(), "{stage:?} has the same shape in both runs");
        // A delta net's first output is proportional to q . k. If that nearly cancels, the rounding of q and k is a large
        // part of it, so such a row is measured against the step's mean row. So is a row of only a few dot products.
        let squares = want.exact.iter().filter(|x| x.is_finite()).map(|&x| f64::from(x).powi(2));
        let may_cancel = stage == Stage::Recurrence || cols < MIN_ROW_WIDTH;
        let min_norm = if may_cancel { (squares.sum::<f64>() / (got.len() / cols) as f64).max(1e-30) } else { 1e-30 };
        let mut worst = 0f64;
        for first in (0..got.len()).step_by(cols) {
            let mut error = 0f64;
            let mut norm = 0f64;
            // A rank that has none of a row's selected keys has a log-sum-exp of minus infinity.
            for i in (first..first + compared).filter(|&i| !(got[i].is_infinite() && got[i] == want.exact[i])) {
                let exact = want.exact[i];
                let excess = f64::from((got[i] - exact).abs() - (want.rounded[i] - exact).abs());
                let size = f64::from(exact - before.get(i).unwrap_or(&0.0));
                error += excess * excess;
                norm += size * size;
            }
            worst = worst.max(if error.is_nan() { f64::INFINITY } else { (error / norm.max(min_norm)).sqrt() });
        }
        let rows = self.slots[0].len();
        let is_fp8_gemm = self.rules.fp8_activations
            && rows > FP8_ACTIVATIONS_ABOVE
            && matches!(stage, Stage::Qkv | Stage::Router | Stage::Residual | Stage::Linear | Stage::Experts);
        let stage = if is_fp8_gemm { Stage::Fp8Gemm } else { stage };
        let known = self.errors.entry(stage).or_default();
        let limit = (self.rules.limit)(stage);
        *known = known.max(worst);
        self.note_kernels();
        if worst > limit {
            return Err(DeviceError::System(format!(
                "stage {stage:?} with batch size {rows} has a relative error of {worst:.3}; the limit is {limit}"
            )));
        }
        Ok(want)
    }

    fn check_and_force(&mut self, stage: Stage, x: &Shared<D::Buffer>, compared: usize) -> Result<()> {
        let got = self.read(x)?;
        let want = self.measure(stage, (&got, x.dtype), &[], x.cols, compared)?;
        self.device.write(&mut x.lock(), &want.rounded)
    }

    fn check_residual(&mut self, stage: Stage) -> Result<()> {
        let residual = self.residual.as_ref().expect("a step begins with the embedding").share();
        let got = self.read(&residual)?;
        let before = std::mem::take(&mut self.residual_before);
        let want = self.measure(stage, (&got, KvDtype::F32), &before, residual.cols, residual.cols)?;
        self.residual_before.clone_from(&want.exact);
        self.device.write(&mut residual.lock(), &want.exact)
    }

    /// With [`Rules::per_kernel`], checks and forces what the last call wrote.
    fn check_output(&mut self, stage: Stage, out: &Shared<D::Buffer>) {
        if self.rules.per_kernel {
            self.attempt(|probe| match probe.residual.as_ref().is_some_and(|residual| residual.is(out)) {
                true => probe.check_residual(stage),
                false => probe.check_and_force(stage, out, out.cols),
            });
        }
    }

    /// Checks and forces the keys and values that the step appended to `layer` of the pool.
    fn check_kv(
        &mut self,
        heads: &AttentionShape,
        KvLayer { group, index }: KvLayer,
        (pool, is_by_token): (&KvPool, bool),
    ) -> Result<()> {
        if heads.kv_heads == 0 {
            return Ok(());
        }
        let dtype = pool.shape().dtype;
        let block_tokens = pool.shape().block_tokens as usize;
        let (layer, part) = pool.shape().locate(heads, index).expect("the pool has the layer");
        let start = pool.offset(layer, 0);
        let mut bytes = vec![0; pool.layer_stride()];
        match pool.on_accelerator() {
            Some(memory) => memory.read(start, &mut bytes).map_err(system)?,
            None => pool.memory().read(start, &mut bytes).map_err(system)?,
        }
        let mut offsets = Vec::new();
        for slot in &self.slots[group] {
            let count = 2 * heads.kv_width() / heads.head_dim;
            let token = slot.offset as usize;
            for head in 0..count {
                let first =
                    heads.head_dim * if is_by_token { token * count + head } else { head * block_tokens + token };
                let block = pool.offset(layer, slot.block) + part - start;
                offsets.extend((first..first + heads.head_dim).map(|element| block + element * dtype.size()));
            }
        }
        let got: Vec<f32> = offsets.iter().map(|&at| decode(dtype, &bytes[at..])).collect();
        let want = self.measure(Stage::Kv, (&got, self.rules.kv), &[], 2 * heads.kv_width(), 2 * heads.kv_width())?;
        for (&at, &value) in offsets.iter().zip(&want.rounded) {
            bytes[at..at + dtype.size()].copy_from_slice(&encode(dtype, value)[..dtype.size()]);
        }
        pool.write(start, &bytes).map_err(system)
    }

    /// The pool as the indexer's kernels see it. Index keys are not forced, so the reference stores them in the GPU's type
    /// too, where they fill only the beginning of each plane.
    fn index_view(&self, pool: &KvPool) -> KvPool {
        let shape = *pool.shape();
        let dtype = self.rules.kv;
        pool.reshaped(KvShape { dtype, head_dim: shape.head_dim * (shape.dtype.size() / dtype.size()) as u32, ..shape })
    }

    /// Checks and forces a selection. Near-ties may fall differently, which changes few positions and hardly any of the
    /// scores in their sorted order.
    fn check_selection(&mut self, selection: &Shared<D::Buffer>) -> Result<()> {
        let got = self.read(selection)?;
        let width = selection.cols;
        let mut scores: Vec<f32> = got.chunks_exact(width).flat_map(|row| &row[..width / 2]).copied().collect();
        scores.chunks_exact_mut(width / 2).for_each(|row| row.sort_by(f32::total_cmp));
        // A row's scores may nearly cancel, so the whole step is measured as one.
        self.measure(Stage::Selection, (&scores, KvDtype::F32), &[], scores.len(), scores.len())?;
        let want = self.expected(&got, KvDtype::F32);
        let mut wanted = 0;
        let mut missed = 0;
        for (got, want) in got.chunks_exact(width).zip(want.exact.chunks_exact(width)) {
            let got: BTreeSet<_> = selected_positions(got).collect();
            wanted += selected_positions(want).count();
            missed += selected_positions(want).filter(|position| !got.contains(position)).count();
        }
        if missed as f64 > MAX_MISSED_KEYS * wanted as f64 {
            return Err(DeviceError::System(format!("the indexer has missed {missed} of {wanted} keys")));
        }
        self.device.write(&mut selection.lock(), &want.exact)
    }

    /// The reference adds on the host, because a CPU has no such kernel.
    fn run_add_reduced(
        &mut self,
        x: &Shared<D::Buffer>,
        residual: &Shared<D::Buffer>,
        norm: Option<Norm<'_, D::Vector>>,
    ) -> Result<()> {
        self.check_and_force(Stage::Residual, x, x.cols)?;
        if self.cursor.is_some() {
            self.device.add_reduced(&mut x.lock(), self.rows, &mut residual.lock(), norm);
        } else {
            let sum: Vec<_> = self.read(residual)?.into_iter().zip(self.read(x)?).map(|(a, b)| a + b).collect();
            self.device.write(&mut residual.lock(), &sum)?;
            if let Some(norm) = norm {
                self.device.rms_norm(&residual.lock(), self.rows, norm, &mut x.lock());
            }
        }
        self.check_residual(Stage::Residual)?;
        self.check_and_force(Stage::Norm, x, x.cols)
    }

    fn check_router(
        &mut self,
        stage: Stage,
        input: &Shared<D::Buffer>,
        layer: &Experts<D::Matrix, D::Vector>,
    ) -> Result<Arc<Expected>> {
        let experts = layer.total;
        let scores = self.buffer_f32(self.rows, experts)?;
        self.device.linear(&input.lock(), self.rows, &layer.router, None, &mut scores.lock());
        let got = self.read(&scores)?;
        self.measure(stage, (&got, KvDtype::F32), &[], experts, experts)
    }

    /// Compares the router's scores, then forces the reference's routing by giving the router the reference's input.
    /// The experts themselves still read the device's own activations.
    fn run_experts(
        &mut self,
        x: &Shared<D::Buffer>,
        routed: &Shared<D::Buffer>,
        layer: &Experts<D::Matrix, D::Vector>,
        out: &Shared<D::Buffer>,
    ) -> Result<()> {
        self.check_router(Stage::Router, routed, layer)?;
        let input = self.read(routed)?;
        let input = self.expected(&input, routed.dtype);
        let forced = self.buffer(self.rows, routed.cols)?;
        self.device.write(&mut forced.lock(), &input.rounded)?;
        let scores = self.check_router(Stage::ForcedRouter, &forced, layer)?;
        self.device.experts(&x.lock(), &forced.lock(), self.rows, layer, &mut out.lock());
        // This also waits for the kernels before `forced` is freed.
        let mut got = self.read(out)?;
        let want = self.expected(&got, KvDtype::F32);
        for (row, scores) in scores.exact.chunks_exact(layer.total).enumerate() {
            if routing_margin(scores, layer.routing.chosen) < self.rules.near_tie {
                got[row * out.cols..][..out.cols].copy_from_slice(&want.exact[row * out.cols..][..out.cols]);
            }
        }
        self.device.write(&mut out.lock(), &got)
    }
}

/// The gap between the `top_k` highest scores and the others, relative to the RMS of all.
fn routing_margin(scores: &[f32], top_k: usize) -> f32 {
    let mut sorted = scores.to_vec();
    sorted.sort_by(|a, b| b.total_cmp(a));
    let rms = (scores.iter().map(|score| score * score).sum::<f32>() / scores.len() as f32).sqrt();
    sorted.get(top_k).map_or(f32::INFINITY, |rejected| (sorted[top_k - 1] - rejected) / rms)
}

/// The little-endian bytes of `value` in `dtype`, padded to four.
pub fn encode(dtype: KvDtype, value: f32) -> [u8; 4] {
    let bits = match dtype {
        KvDtype::F32 => value.to_bits(),
        KvDtype::Bf16 => bf16::from_f32(value).to_bits().into(),
        KvDtype::F16 => f16::from_f32(value).to_bits().into(),
        KvDtype::Fp8 => e4m3::from_f32(value).into(),
    };
    bits.to_le_bytes()
}

fn decode(dtype: KvDtype, bytes: &[u8]) -> f32 {
    match dtype {
        KvDtype::F32 => f32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]),
        KvDtype::Bf16 => bf16::from_le_bytes([bytes[0], bytes[1]]).to_f32(),
        KvDtype::F16 => f16::from_le_bytes([bytes[0], bytes[1]]).to_f32(),
        KvDtype::Fp8 => e4m3::to_f32(bytes[0]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routing_margin_is_the_gap_below_the_last_selected_expert() {
        assert_eq!(routing_margin(&[2.0, -2.0, 2.0, -2.0], 2), 2.0);
        assert_eq!(routing_margin(&[2.0, -2.0, 2.0, -2.0], 1), 0.0);
        assert_eq!(routing_margin(&[2.0, -2.0], 2), f32::INFINITY);
    }
}
