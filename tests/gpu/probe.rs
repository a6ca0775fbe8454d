//! A `Device` wrapper that compares a forward pass with the f32 reference, stage by stage.
//!
//! The real `Transformer` runs twice over the same steps. On the CPU, the probe records the result of each stage on a
//! tape. On the GPU, it measures each result against the tape. Both runs then continue from the reference's result,
//! rounded to the type that the GPU stores it in, so every stage starts from identical inputs and rounding errors do
//! not compound.
//!
//! Stages end only where the GPU launches its queued GEMMs anyway, so the fused decode chain stays in one piece.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use distkv::device::cpu::Math;
use distkv::device::experts::{Experts, Gating};
use distkv::device::mailbox::LanePort;
use distkv::device::tensor::RawTensor;
use distkv::device::{AttentionShape, Device, HeadNorms, KvLayer, LaneRows, Norm, Pass, QueryScaling, Result, Rope};
use distkv::device::{RowSlot, StepInput};
use distkv::e4m3;
use distkv::kv::exchange::QueryDtype;
use distkv::kv::pool::KvPool;
use distkv::kv::rblock::{InstanceId, KvDtype};
use half::{bf16, f16};

use crate::kernels::TestDevice;
use crate::models::Format;

/// In steps of more rows, `Math::Fast` quantizes the activations of GEMMs with FP8 weights.
const FP8_ACTIVATIONS_ABOVE: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The QKV projection. In a decode chain this includes the previous layer's output projection and MLP.
    Qkv,
    /// Queries after the head norm and RoPE.
    Queries,
    /// The keys and values that were appended to the KV cache.
    Kv,
    /// The attention output, after all partials are merged.
    Attention,
    /// The router's scores, from the GPU's own input.
    Router,
    /// The router's scores from the reference's input. These select the experts.
    ForcedRouter,
    /// What was added to the residual stream since the previous stage.
    Residual,
    Logits,
    /// `Qkv`, `Router` or `Residual` in a step whose GEMMs quantize their activations to FP8.
    Fp8Gemm,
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
}

impl<B> Shared<B> {
    fn new(buffer: B, cols: usize) -> Self {
        Self { buffer: Arc::new(Mutex::new(buffer)), cols }
    }

    fn lock(&self) -> MutexGuard<'_, B> {
        self.buffer.try_lock().expect("a kernel's buffers are distinct")
    }

    fn share(&self) -> Self {
        Self { buffer: self.buffer.clone(), cols: self.cols }
    }

    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.buffer, &other.buffer)
    }
}

pub struct Probe<D: Device> {
    device: D,
    format: Format,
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
}

impl<D: TestDevice> Probe<D> {
    /// Compares with `reference`, or records a tape if there is none.
    pub fn new(device: D, format: Format, reference: Option<&[Arc<Expected>]>) -> Self {
        Self {
            device,
            format,
            tape: reference.unwrap_or_default().to_vec(),
            cursor: reference.map(|_| 0),
            errors: Errors::new(),
            step_start: 0,
            slots: Vec::new(),
            rows: 0,
            residual: None,
            residual_before: Vec::new(),
            pending_append: None,
        }
    }

    pub fn device(&mut self) -> &mut D {
        &mut self.device
    }

    pub fn finish(self) -> (Tape, Errors) {
        assert!(self.cursor.is_none_or(|cursor| cursor == self.tape.len()), "both runs have the same stages");
        (self.tape, self.errors)
    }

    /// Ends the attention stage. The caller has merged all partials into `o`.
    pub fn check_attention(&mut self, o: &Shared<D::Buffer>) {
        self.check_and_force(Stage::Attention, o, o.cols);
    }

    pub fn read(&mut self, x: &Shared<D::Buffer>) -> Vec<f32> {
        self.device.get(&x.lock(), self.rows, x.cols)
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

    /// Measures the first `compared` columns of each row of `got`, relative to the row's norm. The error that
    /// rounding the exact result would cause is not counted: it would dominate in FP8.
    fn measure(&mut self, stage: Stage, got: &[f32], want: &Expected, cols: usize, compared: usize) {
        if self.cursor.is_none() {
            return;
        }
        assert_eq!(got.len(), want.exact.len(), "{stage:?} has the same shape in both runs");
        let before: &[f32] = if stage == Stage::Residual { &self.residual_before } else { &[] };
        let quantizes = self.format.math() == Math::Fast;
        let is_fp8_gemm = quantizes
            && self.slots[0].len() > FP8_ACTIVATIONS_ABOVE
            && matches!(stage, Stage::Qkv | Stage::Router | Stage::Residual);
        let worst = self.errors.entry(if is_fp8_gemm { Stage::Fp8Gemm } else { stage }).or_default();
        for first in (0..got.len()).step_by(cols) {
            let (mut error, mut norm) = (0f64, 0f64);
            for i in first..first + compared {
                let exact = want.exact[i];
                let excess = f64::from((got[i] - exact).abs() - (want.rounded[i] - exact).abs());
                let size = f64::from(exact - before.get(i).unwrap_or(&0.0));
                error += excess * excess;
                norm += size * size;
            }
            *worst = worst.max(if error.is_nan() { f64::INFINITY } else { (error / norm.max(1e-30)).sqrt() });
        }
    }

    fn check_and_force(&mut self, stage: Stage, x: &Shared<D::Buffer>, compared: usize) {
        let got = self.read(x);
        let want = self.expected(&got, self.format.activations());
        self.measure(stage, &got, &want, x.cols, compared);
        self.device.put(&mut x.lock(), &want.rounded);
    }

    fn check_residual(&mut self) {
        let residual = self.residual.as_ref().expect("a step begins with the embedding").share();
        let got = self.read(&residual);
        let want = self.expected(&got, KvDtype::F32);
        self.measure(Stage::Residual, &got, &want, residual.cols, residual.cols);
        self.device.put(&mut residual.lock(), &want.exact);
        self.residual_before.clone_from(&want.exact);
    }

    /// Checks and forces the keys and values that the step appended to `layer` of the pool.
    fn check_kv(&mut self, heads: &AttentionShape, KvLayer { group, index }: KvLayer, pool: &KvPool) {
        if heads.kv_heads == 0 {
            return;
        }
        let (dtype, block_tokens) = (pool.shape().dtype, pool.shape().block_tokens as usize);
        let (layer, part) = pool.shape().locate(heads, index).expect("the pool has the layer");
        let (start, mut bytes) = (pool.offset(layer, 0), vec![0; pool.layer_stride()]);
        match pool.on_accelerator() {
            Some(memory) => memory.read(start, &mut bytes).expect("the layer is inside the pool"),
            None => pool.memory().read(start, &mut bytes).expect("the layer is inside the pool"),
        }
        let mut offsets = Vec::new();
        for slot in &self.slots[group] {
            for head in 0..2 * heads.kv_heads {
                let first = (head * block_tokens + slot.offset as usize) * heads.head_dim;
                let block = pool.offset(layer, slot.block) + part - start;
                offsets.extend((first..first + heads.head_dim).map(|element| block + element * dtype.size()));
            }
        }
        let got: Vec<f32> = offsets.iter().map(|&at| decode(dtype, &bytes[at..])).collect();
        let want = self.expected(&got, self.format.kv);
        self.measure(Stage::Kv, &got, &want, 2 * heads.kv_width(), 2 * heads.kv_width());
        for (&at, &value) in offsets.iter().zip(&want.rounded) {
            bytes[at..at + dtype.size()].copy_from_slice(&encode(dtype, value)[..dtype.size()]);
        }
        pool.write(start, &bytes).expect("the layer is inside the pool");
    }

    fn check_router(&mut self, stage: Stage, input: &D::Buffer, layer: &Experts<D::Matrix, D::Vector>) {
        let (rows, experts) = (self.rows, layer.experts.len());
        let mut scores = self.device.buffer_f32(rows, experts).expect("memory for router scores");
        self.device.linear(input, rows, &layer.router, None, &mut scores);
        let got = self.device.get(&scores, rows, experts);
        let want = self.expected(&got, KvDtype::F32);
        self.measure(stage, &got, &want, experts, experts);
    }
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

/// Implements `Device` methods by calling the wrapped device. An argument's `[...]` says how to unwrap it.
macro_rules! forward {
    ($(fn $name:ident($($arg:ident: $type:ty $([$access:ident])?),*) $(-> $result:ty)?;)*) => {$(
        fn $name(&mut self, $($arg: $type),*) $(-> $result)? {
            self.device.$name($(forward!(@ $arg $($access)?)),*)
        }
    )*};
    (@ $arg:ident) => { $arg };
    (@ $arg:ident read) => { &$arg.lock() };
    (@ $arg:ident write) => { &mut $arg.lock() };
}

impl<D: TestDevice> Device for Probe<D> {
    type Matrix = D::Matrix;
    type Vector = D::Vector;
    type Buffer = Shared<D::Buffer>;

    forward! {
        fn load_matrix(parts: &[RawTensor<'_>]) -> Result<D::Matrix>;
        fn begin_experts(layer: usize);
        fn load_expert(parts: &[RawTensor<'_>]) -> Result<D::Matrix>;
        fn load_vector(parts: &[RawTensor<'_>]) -> Result<D::Vector>;
        fn reserve_experts(rows: usize, layer: &Experts<D::Matrix, D::Vector>) -> Result<()>;
        fn reserve_rope(rope: &Rope) -> Result<()>;
        fn enable_query_scaling(growth: QueryScaling);
        fn end_step() -> Result<()>;
        fn select_rope(rope: &Rope);
        fn open_lane(creditor: InstanceId, port: LanePort) -> Result<()>;
        fn close_lane(creditor: InstanceId);
        fn linear(x: &Self::Buffer [read], rows: usize, weight: &D::Matrix, bias: Option<&D::Vector>,
            out: &mut Self::Buffer [write]);
        fn linear_add(x: &Self::Buffer [read], rows: usize, weight: &D::Matrix, bias: Option<&D::Vector>,
            out: &mut Self::Buffer [write]);
        fn linear_swiglu(x: &Self::Buffer [read], rows: usize, weight: &D::Matrix, bias: Option<&D::Vector>,
            gate_up: &mut Self::Buffer [write], out: &mut Self::Buffer [write]);
        fn linear_add_norm(x: &Self::Buffer [read], rows: usize, weight: &D::Matrix, bias: Option<&D::Vector>,
            out: &mut Self::Buffer [write], norm: Norm<'_, D::Vector>, normed: &mut Self::Buffer [write]);
        fn scale_queries(shape: &AttentionShape, growth: QueryScaling, qkv: &mut Self::Buffer [write]);
        fn send_queries(shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Self::Buffer [read]);
        fn merge_partials(shape: &AttentionShape, creditor: InstanceId, layer: usize, o: &mut Self::Buffer [write],
            lse: &mut Self::Buffer [write]);
        fn apply_sinks(rows: usize, sinks: &D::Vector, lse: &Self::Buffer [read], o: &mut Self::Buffer [write]);
        fn glu(gate_up: &Self::Buffer [read], rows: usize, gating: Gating, out: &mut Self::Buffer [write]);
        fn copy(x: &Self::Buffer [read], rows: usize, out: &mut Self::Buffer [write]);
        fn gelu_mul(gate: &Self::Buffer [read], rows: usize, up: &Self::Buffer [read], part: usize,
            out: &mut Self::Buffer [write]);
        fn scale(x: &mut Self::Buffer [write], rows: usize, factor: f32);
        fn softcap(x: &mut Self::Buffer [write], rows: usize, limit: f32);
        fn add_normed(x: &Self::Buffer [read], rows: usize, norm: Norm<'_, D::Vector>, out: &mut Self::Buffer [write]);
    }

    fn describe(&self) -> String {
        self.device.describe()
    }

    fn query_dtype(&self) -> QueryDtype {
        self.device.query_dtype()
    }

    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer> {
        Ok(Shared::new(self.device.buffer(rows, cols)?, cols))
    }

    fn buffer_f32(&mut self, rows: usize, cols: usize) -> Result<Self::Buffer> {
        Ok(Shared::new(self.device.buffer_f32(rows, cols)?, cols))
    }

    fn begin_step(&mut self, rope: &Rope, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<Pass> {
        self.slots = step.groups().map(|group| group.slots.to_vec()).collect();
        (self.rows, self.residual) = (step.slots.len(), None);
        self.residual_before.clear();
        self.step_start = self.tape.len();
        self.device.begin_step(rope, step, pool, lanes)
    }

    fn embed(&mut self, table: &D::Matrix, out: &mut Self::Buffer) {
        // A later lookup in the same step is for Gemma's per-layer inputs.
        self.residual.get_or_insert_with(|| out.share());
        self.device.embed(table, &mut out.lock());
    }

    fn rms_norm(&mut self, x: &Self::Buffer, rows: usize, norm: Norm<'_, D::Vector>, out: &mut Self::Buffer) {
        self.check_residual();
        self.device.rms_norm(&x.lock(), rows, norm, &mut out.lock());
    }

    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, D::Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Self::Buffer,
    ) {
        self.check_residual();
        self.check_and_force(Stage::Qkv, qkv, qkv.cols);
        self.device.rope_append(shape, norms, layer, pool, &mut qkv.lock());
        if self.device.fuses_rope_into_attention() {
            // The rotated queries never reach memory: skip their entry on the tape.
            self.expected(&[], KvDtype::F32);
            self.pending_append = Some(*shape);
        } else {
            self.check_and_force(Stage::Queries, qkv, shape.q_width());
            self.check_kv(shape, layer, pool);
        }
    }

    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<u32>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Self::Buffer,
        o: &mut Self::Buffer,
        lse: &mut Self::Buffer,
    ) {
        self.device.attention(shape, window, layer, pool, &qkv.lock(), &mut o.lock(), &mut lse.lock());
        if let Some(heads) = self.pending_append.take() {
            self.check_kv(&heads, layer, pool);
        }
        // Only group 0 has partials to merge first.
        if layer.group > 0 {
            self.check_attention(o);
        }
    }

    /// Compares the router's scores, then forces the reference's routing by giving the router the reference's input.
    /// The experts themselves still read the device's own activations.
    fn experts(
        &mut self,
        x: &Self::Buffer,
        routed: &Self::Buffer,
        rows: usize,
        layer: &Experts<D::Matrix, D::Vector>,
        out: &mut Self::Buffer,
    ) {
        self.check_router(Stage::Router, &routed.lock(), layer);
        let input = self.read(routed);
        let input = self.expected(&input, self.format.activations());
        let mut forced = self.device.buffer(rows, routed.cols).expect("memory for the router's input");
        self.device.put(&mut forced, &input.rounded);
        self.check_router(Stage::ForcedRouter, &forced, layer);
        self.device.experts(&x.lock(), &forced, rows, layer, &mut out.lock());
        // Waits for the kernels before `forced` is freed.
        self.read(out);
    }

    fn gather(&mut self, x: &Self::Buffer, rows: &[u32], out: &mut Self::Buffer) {
        assert!(self.residual.as_ref().is_some_and(|residual| residual.is(x)), "only the residual stream is gathered");
        self.check_residual();
        self.device.gather(&x.lock(), rows, &mut out.lock());
        let row = |&row: &u32| &self.residual_before[row as usize * x.cols..][..x.cols];
        self.residual_before = rows.iter().flat_map(row).copied().collect();
        (self.rows, self.residual) = (rows.len(), Some(out.share()));
    }

    /// The `Transformer` downloads only its logits.
    fn download(&mut self, x: &Self::Buffer, rows: usize, dst: &mut [f32]) -> Result<()> {
        self.device.download(&x.lock(), rows, dst)?;
        let want = self.expected(dst, KvDtype::F32);
        self.measure(Stage::Logits, dst, &want, x.cols, x.cols);
        Ok(())
    }
}
