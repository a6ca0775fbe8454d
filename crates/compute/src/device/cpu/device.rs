//! The device traits of the CPU. Most methods hand their work to the module that has the kernel.

use std::ops::Range;

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvShape};
use distkv_kv::step::TokenPart;

use super::attention::Attend;
use super::lanes::Partials;
use super::step::{SMALL_BATCH, decode_sequences};
use super::{Buffer, CpuDevice, Math, Matrix, Vector, matrix, reference, rows};
use crate::device::experts::{Experts, Gating};
use crate::device::mailbox::LanePort;
use crate::device::prelude::*;
use crate::device::tensor::RawTensor;
use crate::device::{
    AttentionShape, DeviceError, HeadNorms, KvLayer, LaneRows, Norm, PartOrder, Pass, PositionEncoding, Result,
    StepInput, Window,
};

impl CpuDevice {
    fn set_rows(&mut self, step: &StepInput<'_>, pool: &KvPool) -> Result<()> {
        if pool.on_host().is_none() {
            return Err(DeviceError::Unsupported("the CPU device needs the KV cache in host memory".into()));
        }
        let decoding = if self.options.batch_invariant { 0 } else { step.decoding };
        self.step.begin(&StepInput { decoding, ..*step }, self.options.max_rows)?;
        self.adapters.begin(step.adapters, step.tokens.len())?;
        self.matmul.decoding = self.step.decoding;
        self.matmul.is_small_batch = decode_sequences(step.seqs, self.step.decoding) <= SMALL_BATCH;
        Ok(())
    }
}

impl Storage for CpuDevice {
    type Matrix = Matrix;
    type Vector = Vector;
    type Buffer = Buffer;
    type HeadMatrices = Vec<Matrix>;

    fn unload(&mut self, drop_weights: impl FnOnce()) -> Result<()> {
        drop_weights();
        self.weights = Default::default();
        Ok(())
    }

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
        self.matmul.reserve(self.options.max_rows, 1, &matrix)?;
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

    fn row_bytes(x: &Buffer) -> usize {
        x.cols() * size_of::<f32>()
    }

    fn download_rows(&mut self, x: &Buffer, rows: Range<usize>, dst: &mut [f32]) -> Result<()> {
        let len = rows.len() * x.cols();
        dst[..len].copy_from_slice(&x.as_slice()[rows.start * x.cols()..][..len]);
        Ok(())
    }

    fn upload(&mut self, src: &[f32], rows: usize, x: &mut Buffer) -> Result<()> {
        let len = rows * x.cols();
        x.as_mut_slice()[..len].copy_from_slice(&src[..len]);
        Ok(())
    }
}

impl Steps for CpuDevice {
    /// The prefill kernel computes whole panels of query vectors.
    fn attention_rows(&self, shape: &AttentionShape, _: &KvShape) -> usize {
        (super::simd::PANEL * shape.kv_heads / shape.heads).max(1)
    }

    fn begin_step(
        &mut self,
        positions: &PositionEncoding,
        step: &StepInput<'_>,
        pool: &KvPool,
        lanes: &[LaneRows<'_>],
    ) -> Result<Pass> {
        self.lanes.begin(None, lanes)?;
        self.step.set_encoding(positions);
        self.set_rows(step, pool)?;
        self.threads.begin_step();
        Ok(Pass::Run { rows: step.tokens.len(), logits: step.logit_rows.len() })
    }

    fn end_step(&mut self) -> Result<()> {
        self.threads.end_step();
        Ok(())
    }

    fn has_busy_neighbor(&self) -> bool {
        self.threads.has_busy_neighbor()
    }

    fn switch_half(&mut self, half: u8, step: &StepInput<'_>, pool: &KvPool, lanes: &[LaneRows<'_>]) -> Result<()> {
        self.set_rows(step, pool)?;
        self.lanes.begin(Some(half), lanes)
    }

    fn join_halves(&mut self, step: &StepInput<'_>, pool: &KvPool, second: &Buffer, first: &mut Buffer) -> Result<()> {
        let len = self.step.rows() * first.cols();
        let end = step.tokens.len() * first.cols();
        first.as_mut_slice()[end - len..end].copy_from_slice(&second.as_slice()[..len]);
        self.set_rows(step, pool)
    }
}

impl LayerKernels for CpuDevice {
    fn embed(&mut self, table: &Matrix, out: &mut Buffer) {
        rows::embed(table, None, &self.step.tokens, out);
    }

    fn embed_part(&mut self, table: &Matrix, first: usize, out: &mut Buffer) {
        rows::embed(table, Some(first), &self.step.tokens, out);
    }

    fn gather(&mut self, x: &Buffer, rows: &[u32], out: &mut Buffer) {
        let cols = x.cols();
        let stride = out.cols();
        // Later matmuls run on the gathered rows, so count the decode rows among them.
        self.matmul.decoding = rows.partition_point(|&row| (row as usize) < self.step.decoding);
        self.adapters.gather(rows);
        for (&row, out) in rows.iter().zip(out.as_mut_slice().chunks_exact_mut(stride)) {
            out[..cols].copy_from_slice(x.row(row as usize));
        }
    }

    fn rms_norm(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        rows::rms_norm(&mut self.threads, self.isa, x, rows, norm, false, out);
    }

    fn add_normed(&mut self, x: &Buffer, rows: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        rows::rms_norm(&mut self.threads, self.isa, x, rows, norm, true, out);
    }

    fn linear(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        self.matmul.run(&mut self.threads, x, rows, (weight, bias), false, out);
    }

    fn linear_add(&mut self, x: &Buffer, rows: usize, weight: &Matrix, bias: Option<&Vector>, out: &mut Buffer) {
        self.matmul.run(&mut self.threads, x, rows, (weight, bias), true, out);
    }

    fn glu(&mut self, gate_up: &Buffer, rows: usize, gating: Gating, out: &mut Buffer) {
        rows::glu(&mut self.threads, self.isa, gate_up, rows, gating, out);
    }

    fn gelu_mul(&mut self, gate: &Buffer, rows: usize, up: &Buffer, part: usize, out: &mut Buffer) {
        rows::gate_by(&mut self.threads, self.isa, gate, rows, up, part, out);
    }

    fn sigmoid_gate(&mut self, gate: &Buffer, rows: usize, x: &mut Buffer) {
        rows::sigmoid_gate(&mut self.threads, gate, rows, x);
    }

    fn copy(&mut self, x: &Buffer, rows: usize, out: &mut Buffer) {
        assert!(x.cols() == out.cols(), "source and destination differ in row width");
        let len = rows * x.cols();
        out.as_mut_slice()[..len].copy_from_slice(&x.as_slice()[..len]);
    }

    fn copy_slice(&mut self, x: &Buffer, rows: usize, first: usize, out: &mut Buffer) {
        let cols = out.cols();
        let width = x.cols().min(out.cols());
        let slice = first..first + width;
        for (row, to) in out.as_mut_slice().chunks_exact_mut(cols).take(rows).enumerate() {
            if cols == width {
                to.copy_from_slice(&x.row(row)[slice.clone()]);
            } else {
                to.fill(0.0);
                to[slice.clone()].copy_from_slice(x.row(row));
            }
        }
    }

    fn place_columns(&mut self, x: &Buffer, rows: usize, first: usize, out: &mut Buffer) {
        let cols = out.cols();
        for (row, to) in out.as_mut_slice().chunks_exact_mut(cols).take(rows).enumerate() {
            to[first..first + x.cols()].copy_from_slice(x.row(row));
        }
    }

    fn reorder_parts(&mut self, x: &Buffer, rows: usize, parts: usize, order: PartOrder, out: &mut Buffer) {
        assert!(x.cols() == out.cols() && x.cols().is_multiple_of(parts), "reordering parts: shape mismatch");
        let width = x.cols() / parts;
        let [outer, inner] = if order == PartOrder::ByRow { [rows, parts] } else { [parts, rows] };
        for (index, to) in out.as_mut_slice()[..rows * x.cols()].chunks_exact_mut(width).enumerate() {
            to.copy_from_slice(&x.as_slice()[(index % inner * outer + index / inner) * width..][..width]);
        }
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
}

impl BlockKernels for CpuDevice {
    crate::provide_kernels! {
        find_mixture: ExpertKernels,
        find_latent: LatentKernels,
        find_recurrent: DeltaKernels,
        find_sparse: SparseKernels,
        find_compressed: CompressedKernels,
        find_streams: StreamKernels,
        find_ngrams: NgramKernels,
    }
}

impl ExpertKernels for CpuDevice {
    fn reserve_experts(&mut self, rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()> {
        self.mixture.reserve(&mut self.matmul, rows, layer)
    }

    fn weigh_by_best(&mut self, scores: &Buffer, x: &Buffer, rows: usize, out: &mut Buffer) {
        rows::weigh_by_best(scores, x, rows, out);
    }

    fn experts(&mut self, x: &Buffer, routed: &Buffer, rows: usize, layer: &Experts<Matrix, Vector>, out: &mut Buffer) {
        self.mixture.run(
            &mut self.threads,
            (self.isa, &mut self.matmul, &mut self.adapters),
            (x, routed, &self.step.tokens),
            rows,
            layer,
            out,
        );
    }

    fn keep_picks(&mut self) -> Result<()> {
        Ok(())
    }

    fn copy_picks(&mut self, _: usize, out: &mut Buffer) {
        out.as_mut_slice().iter_mut().zip(self.mixture.picks()).for_each(|(to, expert)| *to = f32::from_bits(expert));
    }
}

impl MixerKernels for CpuDevice {
    fn qk_mean_squares(&mut self, shape: &AttentionShape, qkv: &Buffer, rows: usize, factor: f32, out: &mut Buffer) {
        rows::qk_mean_squares(shape, qkv, rows, factor, out);
    }

    fn qk_norm(
        &mut self,
        shape: &AttentionShape,
        rows: usize,
        norms: [Norm<'_, Vector>; 2],
        mean_squares: Option<&Buffer>,
        qkv: &mut Buffer,
    ) {
        rows::qk_norm(&mut self.threads, self.isa, shape, rows, norms, mean_squares, qkv);
    }

    fn rope_append(
        &mut self,
        shape: &AttentionShape,
        rope: usize,
        norms: Option<HeadNorms<'_, Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Buffer,
    ) {
        rows::rope_append(&mut self.threads, self.isa, &self.step, shape, rope, norms, layer, (pool, false), qkv);
    }

    fn attention(
        &mut self,
        shape: &AttentionShape,
        window: Option<Window>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let o_stride = o.cols();
        let lse_stride = lse.cols();
        let job = Attend {
            shape,
            window,
            layer: layer.index,
            pool,
            q: qkv.as_slice(),
            q_stride: qkv.cols(),
            seqs: &self.step.groups[layer.group].seqs,
            runs: &self.step.groups[layer.group].runs,
            decoding: Some(self.step.decoding),
            o: o.as_mut_slice(),
            o_stride,
            lse: lse.as_mut_slice(),
            lse_stride,
        };
        self.attention.run(&mut self.threads, job);
    }

    fn apply_sinks(&mut self, rows: usize, sinks: &Vector, lse: &Buffer, o: &mut Buffer) {
        let sinks = sinks.as_slice();
        let stride = o.cols();
        let head_dim = stride / sinks.len();
        for (r, o) in o.as_mut_slice().chunks_exact_mut(stride).enumerate().take(rows) {
            for ((o, lse), sink) in o.chunks_exact_mut(head_dim).zip(lse.row(r)).zip(sinks) {
                let share = 1.0 / (1.0 + (sink - lse).exp());
                o.iter_mut().for_each(|o| *o *= share);
            }
        }
    }

    fn weigh_partial(&mut self, lse: &Buffer, rows: usize, part: TokenPart, sinks: Option<&Vector>, o: &mut Buffer) {
        let heads = lse.cols() / part.count as usize;
        let cols = o.cols();
        for (row, o) in o.as_mut_slice().chunks_exact_mut(cols).take(rows).enumerate() {
            for (head, o) in o.chunks_exact_mut(cols / heads).enumerate() {
                let own = lse.row(row)[part.index as usize * heads + head];
                if own == f32::NEG_INFINITY {
                    o.fill(0.0);
                    continue;
                }
                let all = lse.row(row)[head..].iter().step_by(heads).chain(sinks.map(|sinks| &sinks.as_slice()[head]));
                let weight = 1.0 / all.map(|lse| (lse - own).exp()).sum::<f32>();
                o.iter_mut().for_each(|o| *o *= weight);
            }
        }
    }
}

impl Exchange for CpuDevice {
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
}

impl Sampling for CpuDevice {}
