//! The CPU backend of [`Device`]: SIMD kernels for GEMM/GEMV (`matmul`), attention, RoPE and norms (`rows`) and mixture
//! of experts, run on a thread pool (`threads`).

// The int8 kernels are instantiated only for x86-64; elsewhere quantized weights are multiplied in f32.
#![cfg_attr(not(target_arch = "x86_64"), allow(dead_code, unused_variables))]

mod activations;
pub mod affine;
mod amx;
mod attention;
mod attention_decode;
mod attention_prefill;
#[cfg(test)]
mod attention_tests;
pub mod bandwidth;
mod buffer;
mod codebooks;
mod dot;
#[cfg(test)]
mod dot_tests;
mod experts;
#[cfg(test)]
mod experts_tests;
mod format;
mod format_blocks;
mod format_int8;
mod gemm;
mod gemm_int8;
mod gemv;
mod gemv_int8;
mod kv_view;
mod lanes;
mod layout;
mod matmul;
#[cfg(test)]
mod matmul_tests;
mod matrix;
pub mod quant;
pub mod reference;
mod row_kernels;
mod rows;
#[cfg(test)]
mod rows_tests;
mod simd;
mod step;
mod ternary;
pub mod threads;

use std::sync::Arc;

pub use buffer::{Buffer, Vector};
pub use matrix::Matrix;
pub use simd::Isa;

use attention::{Attend, Attention};
use buffer::Arena;
use experts::Mixture;
use lanes::{Lanes, Partials};
use matmul::{GEMV_ROWS, Matmul};
use step::Step;
use threads::ThreadPool;

use super::experts::{Experts, Gating};
use super::mailbox::LanePort;
use super::tensor::RawTensor;
use super::{
    AttentionShape, Device, DeviceError, HeadNorms, HeldStep, HolderKernel, KvLayer, LaneRows, LayerAttention, Norm,
    Pass, QueryScaling, Result, Rope, SlotBody, StepInput,
};
use crate::kv::exchange::QueryDtype;
use crate::kv::pool::KvPool;
use crate::kv::rblock::InstanceId;

/// Precision of activations in matmuls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Math {
    /// f32 throughout; weights are dequantized in registers.
    #[default]
    Exact,
    /// int8 activations in blocks of 32 for quantized weights, if the CPU has int8 kernels; bf16 activations and
    /// weights in GEMMs, if it has AMX. Otherwise the same as `Exact`.
    Fast,
}

#[derive(Clone, Debug)]
pub struct CpuOptions {
    /// Thread count, including the calling thread.
    pub threads: usize,
    /// Pin each worker thread to one core.
    pub pin: bool,
    pub math: Math,
    /// Make each row's result bitwise independent of the rest of the batch by running all rows through the prefill
    /// kernels.
    pub batch_invariant: bool,
    /// Maximum rows (tokens) per step.
    pub max_rows: usize,
    /// Instruction set of the kernels. `None` uses `DISTKV_CPU_ISA` (`avx512`, `avx2`, `portable`) if set, otherwise
    /// the best available.
    pub isa: Option<Isa>,
}

impl Default for CpuOptions {
    fn default() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, |n| n.get());
        Self { threads, pin: true, math: Math::Exact, batch_invariant: false, max_rows: 512, isa: None }
    }
}

pub struct CpuDevice {
    threads: ThreadPool,
    options: CpuOptions,
    isa: Isa,
    weights: Arena,
    step: Step,
    matmul: Matmul,
    mixture: Mixture,
    attention: Attention,
    lanes: Lanes,
}

impl CpuDevice {
    /// Starts the thread pool.
    pub fn new(options: CpuOptions) -> Result<Self> {
        let isa = options.isa.map_or_else(Isa::detect, Isa::checked)?;
        let threads = ThreadPool::new(options.threads, options.pin)?;
        let mut step = Step::default();
        step.reserve(options.max_rows);
        let matmul = Matmul::new(isa, options.math, threads.threads())?;
        let attention = Attention::new(isa, threads.threads());
        let mixture = Mixture::new()?;
        Ok(Self {
            threads,
            options,
            isa,
            weights: Arena::default(),
            step,
            matmul,
            mixture,
            attention,
            lanes: Lanes::default(),
        })
    }
}

impl Device for CpuDevice {
    type Matrix = Matrix;
    type Vector = Vector;
    type Buffer = Buffer;

    fn describe(&self) -> String {
        let math = match self.options.math {
            Math::Exact => "exact f32 activations",
            Math::Fast => match (self.matmul.dots.is_some(), self.matmul.amx) {
                (true, true) => "int8 activations with quantised weights, bf16 prefill on AMX",
                (true, false) => "int8 activations with quantised weights",
                (false, _) => "exact f32 activations, as nothing else is faster here",
            },
        };
        format!("cpu ({:?}, {math}, {} threads)", self.isa, self.threads.threads())
    }

    fn load_matrix(&mut self, parts: &[RawTensor<'_>]) -> Result<Matrix> {
        let matrix = Matrix::new(parts, &mut self.weights, &mut self.threads)?;
        let max_rows = self.options.max_rows;
        self.matmul.reserve(max_rows, max_rows.min(GEMV_ROWS), 1, &matrix)?;
        Ok(matrix)
    }

    fn load_vector(&mut self, parts: &[RawTensor<'_>]) -> Result<Vector> {
        let mut data = Vec::new();
        for part in parts {
            matrix::check(part, part.cols)?;
            data.extend(reference::dequantize(part));
        }
        Ok(Vector::new(data))
    }

    fn buffer(&mut self, rows: usize, cols: usize) -> Result<Buffer> {
        Buffer::new(rows, cols)
    }

    fn begin_step(&mut self, rope: &Rope, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<Pass> {
        self.lanes.begin(None, lanes)?;
        if pool.on_host().is_none() {
            return Err(DeviceError::Unsupported("the CPU device needs the KV cache in host memory".into()));
        }
        let decoding = if self.options.batch_invariant { 0 } else { step.decoding };
        self.step.begin(rope, &StepInput { decoding, ..*step }, self.options.max_rows)?;
        self.matmul.decoding = self.step.decoding;
        Ok(Pass::Run { rows: step.tokens.len(), logits: step.logit_rows.len() })
    }

    fn switch_half(
        &mut self,
        half: u8,
        rope: &Rope,
        step: &StepInput<'_>,
        pool: &KvPool,
        lanes: &[LaneRows<'_>],
    ) -> Result<()> {
        self.begin_step(rope, step, pool, &[])?;
        self.lanes.begin(Some(half), lanes)
    }

    fn join_halves(&mut self, step: &StepInput<'_>, pool: &KvPool, second: &Buffer, first: &mut Buffer) -> Result<()> {
        let (len, end) = (self.step.rows() * first.cols(), step.tokens.len() * first.cols());
        first.as_mut_slice()[end - len..end].copy_from_slice(&second.as_slice()[..len]);
        let no_rope = Rope { inv_freq: Vec::new(), magnitude: 1.0, interleaved: false };
        self.begin_step(&no_rope, step, pool, &[]).map(drop)
    }

    fn embed(&mut self, table: &Matrix, out: &mut Buffer) {
        let (stride, cols) = (out.cols(), table.cols());
        for (row, &token) in out.as_mut_slice().chunks_exact_mut(stride).zip(&self.step.tokens) {
            assert!((token as usize) < table.outs(), "token {token} is outside a vocabulary of {}", table.outs());
            table.read_row(token as usize, &mut row[..cols]);
        }
    }

    fn rms_norm(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        rows::rms_norm(&mut self.threads, self.isa, x, rows, norm, false, out);
    }

    fn linear(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        self.matmul.run(&mut self.threads, x, rows, (weight, bias), false, out);
    }

    fn linear_add(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        self.matmul.run(&mut self.threads, x, rows, (weight, bias), true, out);
    }

    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Buffer,
    ) {
        rows::rope_append(&mut self.threads, self.isa, &self.step, shape, norms, layer, pool, qkv);
    }

    fn scale_queries(&mut self, shape: &AttentionShape, growth: QueryScaling, qkv: &mut Buffer) {
        let stride = qkv.cols();
        for (row, slot) in qkv.as_mut_slice().chunks_exact_mut(stride).zip(self.step.slots()) {
            let factor = growth.factor(slot.position);
            if factor != 1.0 {
                row[..shape.q_width()].iter_mut().for_each(|x| *x *= factor);
            }
        }
    }

    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<u32>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let (o_stride, lse_stride) = (o.cols(), lse.cols());
        let job = Attend {
            shape,
            window,
            layer: layer.index,
            pool,
            q: qkv.as_slice(),
            q_stride: qkv.cols(),
            seqs: &self.step.groups[layer.group].seqs,
            runs: &self.step.groups[layer.group].runs,
            prefill_from: self.step.decoding,
            o: o.as_mut_slice(),
            o_stride,
            lse: lse.as_mut_slice(),
            lse_stride,
        };
        self.attention.run(&mut self.threads, job);
    }

    fn open_lane(&mut self, creditor: InstanceId, port: LanePort) -> Result<()> {
        self.lanes.open(creditor, port);
        Ok(())
    }

    fn close_lane(&mut self, creditor: InstanceId) {
        self.lanes.close(creditor);
    }

    fn send_queries(&mut self, shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Buffer) {
        self.lanes.send(shape, creditor, layer, qkv);
    }

    fn merge_partials(
        &mut self,
        shape: &AttentionShape,
        creditor: InstanceId,
        layer: usize,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let Some(Partials { rows, o: remote_o, lse: remote_lse }) = self.lanes.partials(shape, creditor, layer) else {
            return;
        };
        rows::merge(&mut self.threads, self.isa, shape, rows, remote_o, remote_lse, o, lse);
    }

    fn glu(&mut self, gate_up: &Buffer, rows: usize, gating: Gating, out: &mut Buffer) {
        rows::glu(&mut self.threads, self.isa, gate_up, rows, gating, out);
    }

    fn copy(&mut self, x: &Buffer, rows: usize, out: &mut Buffer) {
        assert!(x.cols() == out.cols(), "source and destination differ in row width");
        let len = rows * x.cols();
        out.as_mut_slice()[..len].copy_from_slice(&x.as_slice()[..len]);
    }

    fn gelu_mul(&mut self, gate: &Buffer, rows: usize, up: &Buffer, part: usize, out: &mut Buffer) {
        rows::gate_by(&mut self.threads, self.isa, gate, rows, up, part, out);
    }

    fn scale(&mut self, x: &mut Buffer, rows: usize, factor: f32) {
        let len = rows * x.cols();
        match factor {
            0.0 => x.as_mut_slice()[..len].fill(0.0),
            _ => x.as_mut_slice()[..len].iter_mut().for_each(|x| *x *= factor),
        }
    }

    fn softcap(&mut self, x: &mut Buffer, rows: usize, limit: f32) {
        let cols = x.cols();
        x.as_mut_slice()[..rows * cols].iter_mut().for_each(|x| *x = limit * (*x / limit).tanh());
    }

    fn add_normed(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        rows::rms_norm(&mut self.threads, self.isa, x, rows, norm, true, out);
    }

    fn experts(&mut self, x: &Buffer, routed: &Buffer, rows: usize, layer: &Experts<Matrix, Vector>, out: &mut Buffer) {
        self.mixture.run(&mut self.threads, (self.isa, &mut self.matmul), (x, routed), rows, layer, out);
    }

    fn reserve_experts(&mut self, rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()> {
        self.mixture.reserve(&mut self.matmul, rows, layer)
    }

    fn apply_sinks(&mut self, rows: usize, sinks: &Vector, lse: &Buffer, o: &mut Buffer) {
        let (sinks, stride) = (sinks.as_slice(), o.cols());
        let head_dim = stride / sinks.len();
        for (r, o) in o.as_mut_slice().chunks_exact_mut(stride).enumerate().take(rows) {
            for ((o, lse), sink) in o.chunks_exact_mut(head_dim).zip(lse.row(r)).zip(sinks) {
                let share = 1.0 / (1.0 + (sink - lse).exp());
                o.iter_mut().for_each(|o| *o *= share);
            }
        }
    }

    fn select_rope(&mut self, rope: &Rope) {
        self.step.set_rope(rope);
    }

    fn gather(&mut self, x: &Buffer, rows: &[u32], out: &mut Buffer) {
        let (cols, stride) = (x.cols(), out.cols());
        // Later matmuls run on the gathered rows, so count the decode rows among them.
        self.matmul.decoding = rows.partition_point(|&row| (row as usize) < self.step.decoding);
        for (&row, out) in rows.iter().zip(out.as_mut_slice().chunks_exact_mut(stride)) {
            out[..cols].copy_from_slice(x.row(row as usize));
        }
    }

    fn download(&mut self, x: &Buffer, rows: usize, dst: &mut [f32]) -> Result<()> {
        let len = rows * x.cols();
        dst[..len].copy_from_slice(&x.as_slice()[..len]);
        Ok(())
    }
}

/// A creditor's MicroAttention kernel on the CPU. It has its own thread pool, so it can serve debtors while the local
/// engine runs a step.
pub struct CpuHolder {
    threads: ThreadPool,
    attention: Attention,
    /// f32 staging buffers for the queries and partials of debtors that send 16-bit values.
    staging: (Vec<f32>, Vec<f32>),
}

impl CpuHolder {
    /// Starts the thread pool.
    pub fn new(options: CpuOptions) -> Result<Self> {
        Self::with_spin(options, threads::SPIN)
    }

    /// Like [`new`](Self::new), but idle workers spin for `spin` before they sleep.
    pub fn with_spin(options: CpuOptions, spin: std::time::Duration) -> Result<Self> {
        let isa = options.isa.map_or_else(Isa::detect, Isa::checked)?;
        let threads = ThreadPool::with_spin(options.threads, options.pin, spin)?;
        let attention = Attention::new(isa, threads.threads());
        Ok(Self { threads, attention, staging: Default::default() })
    }
}

impl HolderKernel for CpuHolder {
    fn micro_attention(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        body: SlotBody<'_>,
    ) -> Result<()> {
        let LayerAttention { heads: shape, window, kv: layer } = layer;
        let (window, layer) = (*window, *layer);
        let Self { threads, attention, staging: (q_f32, o_f32) } = self;
        let (width, heads, dtype) = (shape.q_width(), shape.heads, body.dtype);
        let elements = body.queries.len() / dtype.size();
        let (o_bytes, lse) = body.partials.split_at_mut(elements * dtype.size());
        let lse: &mut [f32] = bytemuck::cast_slice_mut(lse);
        let is_f32 = dtype == QueryDtype::F32;
        if !is_f32 {
            q_f32.resize(elements, 0.0);
            o_f32.resize(elements, 0.0);
            dtype.each(body.queries, |i, value| q_f32[i] = value);
        }
        let (q, o) = match is_f32 {
            true => (bytemuck::cast_slice(body.queries), bytemuck::cast_slice_mut(&mut *o_bytes)),
            false => (&**q_f32, &mut **o_f32),
        };
        let (seqs, runs) = (step.seqs, step.runs);
        let job = Attend {
            shape,
            window,
            layer,
            pool,
            q,
            q_stride: width,
            seqs,
            runs,
            prefill_from: usize::MAX,
            o,
            o_stride: width,
            lse,
            lse_stride: heads,
        };
        attention.run(threads, job);
        if !is_f32 {
            dtype.put(o_bytes, o_f32.iter().copied());
        }
        Ok(())
    }
}
