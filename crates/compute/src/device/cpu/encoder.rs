//! The kernels of [`EncoderKernels`] on the CPU.
#![allow(unsafe_code)]

use distkv_kv::rblock::KvDtype;

use super::buffer::{Aligned, Shared};
use super::encoder_attention::{self, HeadAttention};
use super::encoder_rows::{Activate, LayerNorm};
use super::images::for_each_row;
use super::quant::dequantize_row;
use super::row_kernels::{Blend, RopeAppend, Rotation};
use super::rows::{grain, norm_in_place};
use super::simd::{Isa, dispatch};
use super::{Buffer, CpuDevice, Matrix, Vector, matrix};
#[cfg(target_arch = "x86_64")]
use super::{row_groups, winograd};
use crate::device::tensor::{DType, RawTensor};
use crate::device::{
    Activation, AttentionShape, EmbeddingTables, EncoderKernels, HeadNorms, Mlp, Norm, PackedBatch, PackedInput,
    PoolingMode, Projection, Result, Storage, Visibility,
};

/// The queries of one input and head are divided into work items of this many rows.
const ITEM_QUERIES: usize = 256;

/// Row-major embeddings, in the dtype of the checkpoint.
pub struct Table {
    dtype: DType,
    rows: usize,
    cols: usize,
    data: Aligned,
}

impl Table {
    fn read_row(&self, index: u32, out: &mut [f32]) {
        assert!((index as usize) < self.rows && out.len() == self.cols, "embedding {index} is outside its table");
        let len = self.cols * self.dtype.block_bytes() / self.dtype.block_len();
        dequantize_row(self.dtype, &self.data.bytes()[index as usize * len..][..len], out);
    }
}

pub enum Weights {
    /// The layout of all other matmuls.
    Panels(Matrix),
    #[cfg(target_arch = "x86_64")]
    Groups(row_groups::GroupMatrix),
}

#[derive(Default)]
pub(super) struct EncoderState {
    batch: PackedBatch,
    /// The work items of attention, longest input first: an input, and the first of its queries.
    items: Vec<(PackedInput, usize)>,
    /// One for each thread.
    scratch: Vec<Aligned>,
    #[cfg(target_arch = "x86_64")]
    groups: row_groups::Scratch,
}

impl EncoderKernels for CpuDevice {
    type Table = Table;
    type Weights = Weights;

    fn load_weights(&mut self, parts: &[RawTensor<'_>]) -> Result<Weights> {
        parts.iter().try_for_each(|part| matrix::check(part, parts[0].cols))?;
        #[cfg(target_arch = "x86_64")]
        if let Some(method) = self.group_method()
            && let Some(matrix) = row_groups::GroupMatrix::new(method, parts, &mut self.weights, &mut self.threads)?
        {
            return Ok(Weights::Groups(matrix));
        }
        self.load_matrix(parts).map(Weights::Panels)
    }

    fn load_table(&mut self, tensor: RawTensor<'_>) -> Result<Table> {
        matrix::check(&tensor, tensor.cols)?;
        let mut data = Aligned::zeroed(tensor.bytes.len())?;
        data.bytes_mut()[..tensor.bytes.len()].copy_from_slice(tensor.bytes);
        Ok(Table { dtype: tensor.dtype, rows: tensor.rows, cols: tensor.cols, data })
    }

    fn reserve_encoder(&mut self, rows: usize, heads: &AttentionShape) -> Result<()> {
        let bytes = encoder_attention::scratch_len(rows, heads.head_dim) * size_of::<f32>();
        self.encoder.scratch.resize_with(self.threads.threads(), Aligned::default);
        self.encoder.scratch.iter_mut().try_for_each(|scratch| scratch.grow(bytes))
    }

    fn begin_batch(&mut self, batch: &PackedBatch) -> Result<()> {
        batch.check(self.options.max_rows)?;
        self.threads.begin_step();
        let EncoderState { batch: own, items, .. } = &mut self.encoder;
        own.rows.clone_from(&batch.rows);
        own.inputs.clone_from(&batch.inputs);
        let of_input = |&input: &PackedInput| (0..input.rows as usize).step_by(ITEM_QUERIES).map(move |at| (input, at));
        items.clear();
        items.extend(batch.inputs.iter().flat_map(of_input));
        items.sort_by_key(|(input, _)| std::cmp::Reverse(input.rows));
        // All rows count as prefill, so that an input's result does not depend on the rest of its batch.
        self.matmul.decoding = 0;
        Ok(())
    }

    fn embed_batch(&mut self, tables: &EmbeddingTables<Table>, out: &mut Buffer) {
        let rows = &self.encoder.batch.rows;
        let isa = self.isa;
        for_each_row(&mut self.threads, rows.len(), out, &|index, out| {
            let row = rows[index];
            let mut term = vec![0.0; out.len()];
            tables.words.read_row(row.token, out);
            out.iter_mut().for_each(|x| *x *= tables.scale);
            for (table, index) in [(&tables.types, row.token_type), (&tables.positions, row.position)] {
                if let Some(table) = table {
                    table.read_row(index, &mut term);
                    add_scaled(isa, out, &term, 1.0);
                }
            }
        });
    }

    fn norm_in_place(&mut self, x: &mut Buffer, norm: Norm<'_, Vector>, bias: Option<&Vector>, copy: &mut Buffer) {
        let rows = self.encoder.batch.rows.len();
        let cols = x.cols();
        let isa = self.isa;
        assert!(copy.cols() == cols && rows <= copy.rows(), "norm: shape mismatch");
        let copy = Shared::new(copy.as_mut_slice());
        for_each_row(&mut self.threads, rows, x, &|row, x| {
            match bias {
                Some(bias) => layer_norm(isa, x, norm, bias),
                None => norm_in_place(isa, x, norm),
            }
            // SAFETY: only this call accesses the row.
            unsafe { copy.range(row * cols..(row + 1) * cols) }.copy_from_slice(x);
        });
    }

    fn project(&mut self, x: &Buffer, layer: &Projection<Weights, Vector>, add: bool, out: &mut Buffer) {
        let rows = self.encoder.batch.rows.len();
        let bias = layer.bias.as_ref();
        match &layer.weight {
            Weights::Panels(matrix) => self.matmul.run(&mut self.threads, x, rows, (matrix, bias), add, out),
            #[cfg(target_arch = "x86_64")]
            Weights::Groups(matrix) => {
                let workers = (&mut self.threads, &mut self.encoder.groups);
                matrix.multiply(workers, (x, rows), None, bias.map(Vector::as_slice), add, out);
            }
        }
    }

    fn add_mlp(&mut self, x: &Buffer, mlp: &Mlp<Weights, Vector>, [up, hidden]: &mut [Buffer; 2], out: &mut Buffer) {
        let rows = self.encoder.batch.rows.len();
        let isa = self.isa;
        let cols = hidden.cols();
        self.project(x, &mlp.up, false, up);
        let activate_part = |row: usize, first: usize, part: &mut [f32]| {
            activate(isa, mlp.activation, part, mlp.is_gated.then(|| &up.row(row)[cols + first..][..part.len()]));
        };
        match &mlp.down.weight {
            Weights::Panels(_) => {
                for_each_row(&mut self.threads, rows, hidden, &|row, hidden| {
                    hidden.copy_from_slice(&up.row(row)[..cols]);
                    activate_part(row, 0, hidden);
                });
                self.project(hidden, &mlp.down, true, out);
            }
            #[cfg(target_arch = "x86_64")]
            Weights::Groups(matrix) => {
                let workers = (&mut self.threads, &mut self.encoder.groups);
                let bias = mlp.down.bias.as_ref();
                matrix.multiply(workers, (up, rows), Some(&activate_part), bias.map(Vector::as_slice), true, out);
            }
        }
    }

    fn rotate(
        &mut self,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Vector>>,
        table: &Vector,
        qkv: &mut Buffer,
    ) {
        let rows = &self.encoder.batch.rows;
        let isa = self.isa;
        let AttentionShape { heads, kv_heads, head_dim, .. } = *shape;
        let is_normed =
            |norms: HeadNorms<'_, Vector>| [norms.q, norms.k].iter().all(|it| it.as_slice().len() == head_dim);
        assert!(qkv.cols() == shape.qkv_width() && norms.is_none_or(is_normed), "RoPE: shape mismatch");
        for_each_row(&mut self.threads, rows.len(), qkv, &|row, qkv| {
            let angles = &table.as_slice()[rows[row].position as usize * head_dim..][..head_dim];
            let (cos, sin) = angles.split_at(head_dim / 2);
            let none = std::ptr::null();
            let weights = norms.map_or([none; 3], |it| [it.q.as_slice().as_ptr(), it.k.as_slice().as_ptr(), none]);
            let kernel = RopeAppend {
                qkv: qkv.as_mut_ptr(),
                heads,
                kv_heads,
                head_dim,
                norms: (weights, norms.map_or(0.0, |norms| norms.eps)),
                rotation: Rotation { cos, sin, interleaved: false },
                kv: None,
                head_stride: 0,
                dtype: KvDtype::F32,
            };
            // SAFETY: the sizes of the row and of the norms were checked.
            unsafe { dispatch(isa, kernel) };
        });
    }

    fn attend_within(
        &mut self,
        shape: &AttentionShape,
        visibility: Visibility<'_, Vector>,
        qkv: &Buffer,
        out: &mut Buffer,
    ) {
        let EncoderState { batch, items, scratch, .. } = &mut self.encoder;
        let isa = self.isa;
        let d = shape.head_dim;
        let rows = batch.rows.len();
        let longest = batch.longest();
        let out_stride = out.cols();
        let is_shaped = qkv.cols() == shape.qkv_width() && out_stride == shape.q_width();
        let is_reserved =
            scratch.first().is_some_and(|it| it.f32s().len() >= encoder_attention::scratch_len(longest, d));
        assert!(is_shaped && is_reserved && rows <= qkv.rows().min(out.rows()), "attention: shape mismatch");
        let target = Shared::new(out.as_mut_slice());
        let scratch = Shared::new(scratch);
        let grain = grain(longest * longest * d / 16);
        self.threads.run(items.len() * shape.heads, grain, &|thread, range| {
            // SAFETY: concurrent threads have distinct indices, so their scratch buffers are disjoint.
            let scratch = unsafe { &mut scratch.range(thread..thread + 1)[0] }.f32s_mut();
            for index in range {
                let (input, query) = items[index / shape.heads];
                let head = index % shape.heads;
                let first = input.first as usize;
                let len = input.rows as usize;
                let key = shape.q_width() + head / (shape.heads / shape.kv_heads) * d;
                let of_head = |bias: &'_ Vector| {
                    let all = bias.as_slice().len() / shape.heads;
                    head * all + all / 2 + 1 - len..head * all + all / 2 + len
                };
                let kernel = HeadAttention {
                    qkv: &qkv.as_slice()[first * qkv.cols()..(first + len) * qkv.cols()],
                    stride: qkv.cols(),
                    columns: [head * d, key, key + shape.kv_width()],
                    head_dim: d,
                    scale: shape.scale,
                    queries: query..len.min(query + ITEM_QUERIES),
                    window: visibility.window.map_or(len, |window| len.min(window as usize)),
                    bias: visibility.relative_bias.map(|bias| &bias.as_slice()[of_head(bias)]),
                    out: target.as_ptr().wrapping_add(first * out_stride + head * d),
                    out_stride,
                    scratch,
                };
                // SAFETY: sizes were checked, and only this item writes its queries' columns of this head.
                unsafe { dispatch(isa, kernel) };
            }
        });
    }

    fn pool_inputs(&mut self, x: &Buffer, mode: PoolingMode, first: usize, out: &mut Buffer) {
        let inputs = &self.encoder.batch.inputs;
        let isa = self.isa;
        for_each_row(&mut self.threads, inputs.len(), out, &|index, out| {
            let input = inputs[index];
            let out = &mut out[first..first + x.cols()];
            let pooled = input.skipped..input.rows;
            let row = |index: u32| x.row((input.first + index) as usize);
            let weight = |index: u32| if mode == PoolingMode::WeightedMean { (index + 1) as f32 } else { 1.0 };
            match mode {
                PoolingMode::Cls => out.copy_from_slice(row(input.skipped)),
                PoolingMode::LastToken => out.copy_from_slice(row(input.rows - 1)),
                PoolingMode::Max => {
                    out.fill(f32::NEG_INFINITY);
                    pooled.for_each(|index| out.iter_mut().zip(row(index)).for_each(|(max, x)| *max = max.max(*x)));
                }
                PoolingMode::Mean | PoolingMode::MeanSqrtLen | PoolingMode::WeightedMean => {
                    let total: f32 = pooled.clone().map(weight).sum();
                    let divisor = if mode == PoolingMode::MeanSqrtLen { total.sqrt() } else { total };
                    out.fill(0.0);
                    pooled.for_each(|index| add_scaled(isa, out, row(index), weight(index) / divisor));
                }
            }
        });
    }
}

/// `into += from · factor`.
fn add_scaled(isa: Isa, into: &mut [f32], from: &[f32], factor: f32) {
    assert!(into.len() == from.len(), "rows differ in length");
    // SAFETY: each pointer is valid for `len` elements.
    unsafe {
        dispatch(isa, Blend { into: into.as_mut_ptr(), from: from.as_ptr(), len: from.len(), a: 1.0, b: factor })
    };
}

pub(super) fn layer_norm(isa: Isa, x: &mut [f32], norm: Norm<'_, Vector>, bias: &Vector) {
    let weight = norm.weight.as_slice();
    let bias = bias.as_slice();
    assert!(weight.len() == x.len() && bias.len() == x.len(), "norm length differs from its input");
    // SAFETY: the lengths were checked, and `isa` is the device's.
    unsafe { dispatch(isa, LayerNorm { x, weight, bias, eps: norm.eps }) };
}

/// `x = activation(x) (· factors)`.
pub(super) fn activate(isa: Isa, activation: Activation, x: &mut [f32], factors: Option<&[f32]>) {
    assert!(factors.is_none_or(|factors| factors.len() == x.len()), "a gate differs in length from its input");
    // SAFETY: the lengths were checked, and `isa` is the device's.
    unsafe { dispatch(isa, Activate { x, factors, activation }) };
}

impl CpuDevice {
    /// The kernel that multiplies f32 weights faster than the GEMM of decoders does, if there is one.
    #[cfg(target_arch = "x86_64")]
    fn group_method(&self) -> Option<row_groups::Method> {
        match self.isa {
            Isa::Avx512 => (!self.matmul.amx).then_some(row_groups::Method::Wide),
            Isa::Avx2 => winograd::is_faster().then_some(row_groups::Method::Winograd),
            Isa::Portable => None,
        }
    }

    /// Applies an activation to values on the host.
    pub fn activate(&self, activation: Activation, x: &mut [f32]) {
        activate(self.isa, activation, x, None);
    }
}
