//! Row-wise kernels (embedding, RMSNorm, RoPE with KV cache append, elementwise operations) and copies of activations
//! to and from the host.

#![allow(unsafe_code)]

use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::{AttentionShape, DeviceError, HeadNorms, Norm, PartOrder, QueryScaling, Result};
use distkv_kv::rblock::{KvDtype, KvShape};
use distkv_kv::step::TokenPart;

use super::api;
use super::buffer::{Buffer, Matrix, Vector};
use super::driver::kernels::{Grid, Kernel, Kernels};
use super::driver::memory::{GpuMemory, Pinned};
use super::driver::{Context, Stream};
use super::element::Element;
use super::ranks::Part;
use super::rope::RopeTable;
use super::step::Addresses;

/// The row-wise kernels and their buffers.
pub struct RowKernels {
    context: Arc<Context>,
    element: Element,
    embed: Kernel,
    embed_part: Kernel,
    gather: Kernel,
    scatter: Kernel,
    rms_norm: Kernel,
    add: Kernel,
    add_normed: Kernel,
    add_normed_f32: Kernel,
    downcast: Kernel,
    gelu_mul: Kernel,
    sigmoid_gate: Kernel,
    weigh_by_best: Kernel,
    copy_slice: Kernel,
    place_slice: Kernel,
    reorder_parts: Kernel,
    weigh_partial: Kernel,
    scale: Kernel,
    scale_queries: Kernel,
    softcap: Kernel,
    sink: Kernel,
    rope_append: Kernel,
    rope_append_by_token: Kernel,
    /// RMSNorm uses the same reduction order for every batch size.
    batch_invariant: bool,
    /// Staging buffer for `upload` and `download`.
    staging: Option<(GpuMemory, Pinned)>,
}

impl RowKernels {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, element: Element, batch_invariant: bool) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            element,
            embed: kernels.typed("embed", 0)?,
            embed_part: kernels.typed("embed_part", 0)?,
            gather: kernels.plain("gather", 0)?,
            scatter: kernels.plain("scatter", 0)?,
            rms_norm: kernels.typed("rms_norm", 0)?,
            add: kernels.typed("add", 0)?,
            add_normed: kernels.typed("add_normed", 0)?,
            add_normed_f32: kernels.plain("add_normed_single", 0)?,
            downcast: kernels.typed("narrow", 0)?,
            gelu_mul: kernels.typed("gate_by", 0)?,
            sigmoid_gate: kernels.typed("sigmoid_gate", 0)?,
            weigh_by_best: kernels.typed("weigh_by_best", 0)?,
            copy_slice: kernels.plain("copy_slice", 0)?,
            place_slice: kernels.plain("place_slice", 0)?,
            reorder_parts: kernels.plain("reorder_parts", 0)?,
            weigh_partial: kernels.typed("weigh_partial", 0)?,
            scale: kernels.plain("scale", 0)?,
            scale_queries: kernels.typed("grow", 0)?,
            softcap: kernels.plain("cap", 0)?,
            sink: kernels.typed("sink", 0)?,
            rope_append: kernels.typed("rope_append", 0)?,
            rope_append_by_token: kernels.typed("rope_append_by_token", 0)?,
            batch_invariant,
            staging: None,
        })
    }

    /// `out[r] = table[tokens[r]]`. Placeholder tokens are looked up at `sampled`, the output of the last sampling.
    /// With `first`, the table begins at that token, and tokens outside it get zeros.
    pub fn embed(
        &self,
        stream: &Stream,
        at: &Addresses,
        sampled: u64,
        rows: usize,
        (table, first): (&Matrix, Option<u32>),
        out: &Buffer,
    ) -> Result<()> {
        assert!(out.is_f32() && out.cols() == table.ins() && rows <= out.rows(), "embedding: shape or dtype mismatch");
        if table.fp8().is_some() {
            return Err(DeviceError::Unsupported("CUDA: the embedding table cannot be FP8".into()));
        }
        let arguments = api::Embed {
            table: table.address(),
            tokens: at.tokens,
            chosen: sampled,
            out: out.address(),
            rows: at.step,
            cols: out.cols() as u32,
            vocab: table.outs() as u32,
            first: first.unwrap_or(0),
            reserved: 0,
        };
        let kernel = if first.is_some() { &self.embed_part } else { &self.embed };
        // SAFETY: sizes were checked; a token outside the table is not looked up.
        unsafe { kernel.launch_pdl(stream, elementwise_grid(rows, out.cols()), &arguments) }
    }

    /// `out[i] = x[logit_rows[i]]`.
    pub fn gather(
        &self,
        stream: &Stream,
        at: &Addresses,
        counts: u64,
        rows: usize,
        x: &Buffer,
        out: &Buffer,
    ) -> Result<()> {
        assert!(
            x.is_f32() && out.is_f32() && x.cols() == out.cols() && rows <= out.rows(),
            "gather: shape or dtype mismatch"
        );
        let arguments = api::Gather {
            x: x.address(),
            index: at.logit_rows,
            out: out.address(),
            rows: counts,
            cols: out.cols() as u32,
            reserved: 0,
        };
        // SAFETY: sizes were checked, and the row indices were validated when the step was uploaded.
        unsafe { self.gather.launch_pdl(stream, elementwise_grid(rows, out.cols()), &arguments) }
    }

    /// `out[saved[r]] = x[r]`, for the rows that the step saves.
    pub fn scatter(&self, stream: &Stream, at: &Addresses, rows: usize, x: &Buffer, out: &Buffer) -> Result<()> {
        let is_alike = x.is_f32() && out.is_f32() && x.cols() == out.cols();
        assert!(is_alike && rows <= x.rows(), "scatter: shape or dtype mismatch");
        let cols = x.cols();
        let x = x.address();
        let out = out.address();
        let arguments = api::Gather { x, index: at.saved, out, rows: at.step, cols: cols as u32, reserved: 0 };
        // SAFETY: sizes were checked, and the row indices were validated when the step was uploaded.
        unsafe { self.scatter.launch_pdl(stream, elementwise_grid(rows, cols), &arguments) }
    }

    /// `out[r] = x[r] / rms(x[r]) · weight`.
    pub fn norm(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        x: &Buffer,
        norm: Norm<'_, Vector>,
        out: &Buffer,
    ) -> Result<()> {
        self.norm_of_sum(stream, counts, rows, (x, false), norm, out)
    }

    /// Like [`norm`](Self::norm). If `adds_out`, first `x[r] += out[r]`: a thread overwrites only elements that it has read.
    fn norm_of_sum(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        (x, adds_out): (&Buffer, bool),
        norm: Norm<'_, Vector>,
        out: &Buffer,
    ) -> Result<()> {
        let cols = x.cols();
        assert!(
            x.is_f32() && !out.is_f32() && out.cols() == cols && norm.weight.len() == cols,
            "RMSNorm: shape or dtype mismatch"
        );
        assert!(rows <= x.rows() && rows <= out.rows(), "RMSNorm: too many rows");
        let arguments = api::RmsNorm {
            x: x.address(),
            delta: if adds_out { out.address() } else { 0 },
            bias: 0,
            weight: norm.weight.address(),
            out: out.address(),
            index: 0,
            rows: counts,
            cols: cols as u32,
            eps: norm.eps,
        };
        let elements = if rows < 1024 && !self.batch_invariant { 256 } else { 1024 };
        let grid = Grid::new(rows, (32 * cols.div_ceil(elements)).min(1024) as u32);
        // SAFETY: sizes were checked.
        unsafe { self.rms_norm.launch_pdl(stream, grid, &arguments) }
    }

    /// See [`LayerKernels::add_reduced`](distkv_compute::device::LayerKernels::add_reduced).
    pub fn add_reduced(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        x: &Buffer,
        residual: &Buffer,
        norm: Option<Norm<'_, Vector>>,
    ) -> Result<()> {
        assert!(x.deferred_norm.is_none(), "residual add: a deferred norm");
        if let Some(norm) = norm {
            return self.norm_of_sum(stream, counts, rows, (residual, true), norm, x);
        }
        let cols = x.cols();
        assert!(residual.is_f32() && !x.is_f32() && residual.cols() == cols, "residual add: shape or dtype mismatch");
        assert!(rows <= x.rows() && rows <= residual.rows(), "residual add: too many rows");
        let delta = x.address();
        let x = residual.address();
        let arguments = api::Add { x, delta, bias: 0, rows: counts, cols: cols as u32, reserved: 0 };
        // SAFETY: sizes were checked.
        unsafe { self.add.launch_pdl(stream, elementwise_grid(rows, cols), &arguments) }
    }

    /// `out[r] += x[r] / rms(x[r]) · weight`, separately for each slice of a row that is as long as `weight`.
    pub fn add_normed(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        x: &Buffer,
        norm: Norm<'_, Vector>,
        out: &Buffer,
    ) -> Result<()> {
        let cols = norm.weight.len();
        let parts = x.cols() / cols;
        assert!(
            out.is_f32() && out.cols() == x.cols() && x.cols() == parts * cols,
            "add_normed: shape or dtype mismatch"
        );
        assert!(
            rows <= x.rows() && rows <= out.rows() && x.deferred_norm.is_none(),
            "add_normed: too many rows, or a deferred norm"
        );
        let arguments = api::AddNormed {
            x: x.address(),
            weight: norm.weight.address(),
            out: out.address(),
            rows: counts,
            cols: cols as u32,
            eps: norm.eps,
            parts: parts as u32,
            reserved: 0,
        };
        let grid = Grid::new(rows * parts, (32 * cols.div_ceil(256)).min(1024) as u32);
        let kernel = if x.is_f32() { &self.add_normed_f32 } else { &self.add_normed };
        // SAFETY: sizes were checked.
        unsafe { kernel.launch_pdl(stream, grid, &arguments) }
    }

    /// `out[r] = x[r]`, cast from f32 to the compute dtype.
    pub fn downcast(&self, stream: &Stream, counts: u64, rows: usize, x: &Buffer, out: &Buffer) -> Result<()> {
        assert!(x.is_f32() && !out.is_f32() && x.cols() == out.cols(), "downcast: shape or dtype mismatch");
        assert!(rows <= x.rows() && rows <= out.rows(), "downcast: too many rows");
        let cols = x.cols();
        let x = x.address();
        let out = out.address();
        let arguments = api::Downcast { x, out, rows: counts, cols: cols as u32, reserved: 0 };
        // SAFETY: sizes were checked.
        unsafe { self.downcast.launch_pdl(stream, elementwise_grid(rows, cols), &arguments) }
    }

    /// `out[r] = gelu(gate[r]) · up[r][part]`, where a row of `up` consists of slices as wide as `gate`.
    pub fn gelu_mul(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        gate: &Buffer,
        (up, part): (&Buffer, usize),
        out: &Buffer,
    ) -> Result<()> {
        let cols = gate.cols();
        assert!(!gate.is_f32() && !out.is_f32() && out.cols() == cols, "gelu_mul: shape or dtype mismatch");
        assert!(up.is_f32() && (part + 1) * cols <= up.cols(), "gelu_mul: `up` must be f32 and contain `part`");
        assert!(rows <= gate.rows() && rows <= up.rows() && rows <= out.rows(), "gelu_mul: too many rows");
        let arguments = api::GateBy {
            gate: gate.address(),
            up: up.address() + (part * cols * 4) as u64,
            out: out.address(),
            rows: counts,
            cols: cols as u32,
            stride: up.cols() as u32,
        };
        // SAFETY: sizes were checked.
        unsafe { self.gelu_mul.launch_pdl(stream, elementwise_grid(rows, cols), &arguments) }
    }

    /// See [`LayerKernels::sigmoid_gate`](distkv_compute::device::LayerKernels::sigmoid_gate).
    pub fn sigmoid_gate(&self, stream: &Stream, counts: u64, rows: usize, gate: &Buffer, x: &Buffer) -> Result<()> {
        let cols = x.cols();
        let gates = gate.cols();
        assert!(!gate.is_f32() && !x.is_f32() && cols.is_multiple_of(gates), "sigmoid gate: shape or dtype mismatch");
        assert!(rows <= gate.rows() && rows <= x.rows(), "sigmoid gate: too many rows");
        let x = x.address();
        let gate = gate.address();
        let arguments = api::SigmoidGate { x, gate, rows: counts, cols: cols as u32, gates: gates as u32 };
        // SAFETY: sizes were checked.
        unsafe { self.sigmoid_gate.launch_pdl(stream, elementwise_grid(rows, cols), &arguments) }
    }

    /// See [`ExpertKernels::weigh_by_best`](distkv_compute::device::ExpertKernels::weigh_by_best).
    pub fn weigh_by_best(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        scores: &Buffer,
        x: &Buffer,
        out: &Buffer,
    ) -> Result<()> {
        let is_typed = scores.is_f32() && !x.is_f32() && !out.is_f32() && x.deferred_norm.is_none();
        assert!(is_typed && x.cols() == out.cols(), "weighing by a score: shape or dtype mismatch");
        assert!([scores, x, out].iter().all(|it| rows <= it.rows()), "weighing by a score: too many rows");
        let arguments = api::WeighByBest {
            scores: scores.address(),
            x: x.address(),
            out: out.address(),
            rows: counts,
            cols: x.cols() as u32,
            experts: scores.cols() as u32,
        };
        // SAFETY: sizes were checked.
        unsafe { self.weigh_by_best.launch_pdl(stream, Grid::new(rows, 256), &arguments) }
    }

    /// See [`LayerKernels::copy_slice`](distkv_compute::device::LayerKernels::copy_slice).
    pub fn copy_slice(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        x: &Buffer,
        first: usize,
        out: &Buffer,
    ) -> Result<()> {
        let per_word = if x.is_f32() { 1 } else { 2 };
        let width = x.cols().min(out.cols());
        let is_sliced =
            (x.cols() | out.cols() | first).is_multiple_of(per_word) && first + width <= x.cols().max(out.cols());
        assert!(is_sliced && x.is_f32() == out.is_f32(), "copy of a slice: shape or dtype mismatch");
        assert!(rows <= x.rows() && rows <= out.rows(), "copy of a slice: too many rows");
        let [x_words, out_words, first] = [x.cols(), out.cols(), first].map(|cols| (cols / per_word) as u32);
        let arguments =
            api::CopySlice { x: x.address(), out: out.address(), rows: counts, x_words, out_words, first, reserved: 0 };
        // SAFETY: sizes were checked.
        unsafe { self.copy_slice.launch_pdl(stream, elementwise_grid(rows, 4 * out.cols()), &arguments) }
    }

    /// Copies `x` to the columns of `out` from `first` on, and leaves the others.
    pub fn place_slice(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        x: Part<'_>,
        first: usize,
        out: Part<'_>,
    ) -> Result<()> {
        assert!(first + x.cols <= out.cols, "placing a slice: too many columns");
        let [x_words, out_words, first] = [x.cols, out.cols, first].map(|cols| cols as u32);
        let grid = elementwise_grid(rows, 4 * x.cols);
        let x = x.address(rows);
        let out = out.address(rows);
        let arguments = api::CopySlice { x, out, rows: counts, x_words, out_words, first, reserved: 0 };
        // SAFETY: sizes were checked.
        unsafe { self.place_slice.launch_pdl(stream, grid, &arguments) }
    }

    /// See [`LayerKernels::place_columns`](distkv_compute::device::LayerKernels::place_columns).
    pub fn place_columns(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        x: &Buffer,
        first: usize,
        out: &Buffer,
    ) -> Result<()> {
        let is_sliced = (x.cols() | out.cols() | first).is_multiple_of(2) && first + x.cols() <= out.cols();
        assert!(is_sliced && !x.is_f32() && !out.is_f32(), "placing columns: shape or dtype mismatch");
        assert!(rows <= x.rows() && rows <= out.rows(), "placing columns: too many rows");
        let [x_words, out_words, first] = [x.cols(), out.cols(), first].map(|cols| (cols / 2) as u32);
        let arguments =
            api::CopySlice { x: x.address(), out: out.address(), rows: counts, x_words, out_words, first, reserved: 0 };
        // SAFETY: sizes were checked.
        unsafe { self.place_slice.launch_pdl(stream, elementwise_grid(rows, 2 * x.cols()), &arguments) }
    }

    /// See [`LayerKernels::reorder_parts`](distkv_compute::device::LayerKernels::reorder_parts).
    pub fn reorder_parts(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        x: &Buffer,
        (parts, order): (usize, PartOrder),
        out: &Buffer,
    ) -> Result<()> {
        let per_word = if x.is_f32() { 1 } else { 2 };
        let is_alike = x.cols() == out.cols() && x.is_f32() == out.is_f32();
        assert!(is_alike && x.cols().is_multiple_of(parts * per_word), "reordering parts: shape or dtype mismatch");
        assert!(rows <= x.rows() && rows <= out.rows(), "reordering parts: too many rows");
        let arguments = api::ReorderParts {
            x: x.address(),
            out: out.address(),
            rows: counts,
            padded_rows: rows as u32,
            parts: parts as u32,
            words: (x.cols() / parts / per_word) as u32,
            to_rows: (order == PartOrder::ByRow).into(),
        };
        // SAFETY: sizes were checked.
        unsafe { self.reorder_parts.launch_pdl(stream, elementwise_grid(rows, 4 * x.cols()), &arguments) }
    }

    /// See [`MixerKernels::weigh_partial`](distkv_compute::device::MixerKernels::weigh_partial).
    pub fn weigh_partial(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        (lse, sinks): (&Buffer, Option<&Vector>),
        part: TokenPart,
        o: &Buffer,
    ) -> Result<()> {
        let TokenPart { index, count } = part;
        let cols = o.cols() as u32;
        let heads = lse.cols() as u32 / count;
        let is_shaped = index < count && lse.cols() as u32 == count * heads && cols.is_multiple_of(8 * heads);
        assert!(is_shaped && lse.is_f32() && !o.is_f32(), "weighing a partial: shape or dtype mismatch");
        assert!(rows <= lse.rows() && rows <= o.rows(), "weighing a partial: too many rows");
        assert!(sinks.is_none_or(|sinks| sinks.len() == heads as usize), "weighing a partial: a head has one sink");
        let arguments = api::WeighPartial {
            sinks: sinks.map_or(0, Vector::address),
            o: o.address(),
            lse: lse.address(),
            rows: counts,
            cols,
            heads,
            part: index,
            parts: count,
        };
        // SAFETY: sizes were checked.
        unsafe { self.weigh_partial.launch_pdl(stream, elementwise_grid(rows, o.cols()), &arguments) }
    }

    /// `x[r] *= factor`.
    pub fn scale(&self, stream: &Stream, counts: u64, rows: usize, x: &Buffer, factor: f32) -> Result<()> {
        assert!(x.is_f32() && rows <= x.rows(), "scale: too many rows, or not f32");
        let arguments = api::Scale { x: x.address(), rows: counts, cols: x.cols() as u32, factor };
        // SAFETY: sizes were checked.
        unsafe { self.scale.launch_pdl(stream, elementwise_grid(rows, x.cols()), &arguments) }
    }

    /// Logit soft-capping: `x[r] = limit · tanh(x[r] / limit)`.
    pub fn softcap(&self, stream: &Stream, counts: u64, rows: usize, x: &Buffer, limit: f32) -> Result<()> {
        assert!(x.is_f32() && rows <= x.rows(), "softcap: too many rows, or not f32");
        let arguments = api::SoftCap { x: x.address(), rows: counts, cols: x.cols() as u32, limit };
        // SAFETY: sizes were checked.
        unsafe { self.softcap.launch_pdl(stream, elementwise_grid(rows, x.cols()), &arguments) }
    }

    /// Multiplies the queries, the first `width` elements of each row, by the position-dependent query scaling factor.
    pub fn scale_queries(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        width: usize,
        scaling: QueryScaling,
        qkv: &Buffer,
    ) -> Result<()> {
        assert!(!qkv.is_f32() && width <= qkv.cols() && rows <= qkv.rows(), "query scaling: shape or dtype mismatch");
        let arguments = api::ScaleQueries {
            x: qkv.address(),
            slots: at.slots,
            rows: at.step,
            stride: qkv.cols() as u32,
            cols: width as u32,
            every: scaling.interval,
            by: scaling.beta,
            origin: scaling.origin(),
            reserved: 0,
        };
        // SAFETY: sizes were checked.
        unsafe { self.scale_queries.launch_pdl(stream, elementwise_grid(rows, width), &arguments) }
    }

    /// See [`MixerKernels::apply_sinks`](distkv_compute::device::MixerKernels::apply_sinks).
    pub fn sink(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        sinks: &Vector,
        lse: &Buffer,
        o: &Buffer,
    ) -> Result<()> {
        let heads = sinks.len();
        assert!(
            lse.is_f32() && lse.cols() == heads && o.cols().is_multiple_of(heads) && !o.is_f32(),
            "attention sinks: shape or dtype mismatch"
        );
        assert!(rows <= o.rows() && rows <= lse.rows(), "attention sinks: too many rows");
        let arguments = api::Sink {
            o: o.address(),
            lse: lse.address(),
            sinks: sinks.address(),
            rows: counts,
            heads: heads as u32,
            head_dim: (o.cols() / heads) as u32,
        };
        // SAFETY: sizes were checked.
        unsafe { self.sink.launch_pdl(stream, elementwise_grid(rows, o.cols()), &arguments) }
    }

    /// Applies the per-head norms and RoPE, and appends K and V to the pool layer at address `kv`.
    pub fn rope_append(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        shape: &AttentionShape,
        rope: RopeTable,
        norms: Option<HeadNorms<'_, Vector>>,
        kv: u64,
        (pool, is_by_token): (&KvShape, bool),
        qkv: &Buffer,
    ) -> Result<()> {
        let d = shape.head_dim;
        assert!(
            qkv.cols() == shape.qkv_width() && rows <= qkv.rows() && !qkv.is_f32(),
            "RoPE: QKV shape or dtype mismatch"
        );
        // Above a head dimension of 256, the kernel works on 16 elements at a time.
        if d > 512 || !d.is_multiple_of(2) || d > 256 && !(d.is_multiple_of(16) && rope.pairs.is_multiple_of(8)) {
            let supported = "an even number up to 256, and 512";
            return Err(DeviceError::Unsupported(format!("CUDA: the head dimension is {d}; it must be {supported}")));
        }
        let Some((pool, spread)) = pool.with_heads(shape.kv_heads, d) else { return Err(head_shape_mismatch(shape)) };
        let norm = |weight: Option<&Vector>| {
            assert!(weight.is_none_or(|weight| weight.len() == d), "per-head norm weights must have head_dim elements");
            weight.map_or(0, Vector::address)
        };
        let arguments = api::RopeAppend {
            qkv: qkv.address(),
            pool: kv,
            table: rope.table,
            bias: 0,
            q_norm: norm(norms.map(|norms| norms.q)),
            k_norm: norm(norms.map(|norms| norms.k)),
            v_norm: norm(norms.and_then(|norms| norms.v)),
            slots: at.slots,
            rows: at.step,
            heads: shape.heads as u32,
            kv_heads: shape.kv_heads as u32,
            head_dim: d as u32,
            block_tokens: pool.block_tokens,
            pairs: rope.pairs,
            interleaved: rope.interleaved.into(),
            eps: norms.map_or(0.0, |norms| norms.eps),
            fp8: u32::from(pool.dtype == KvDtype::Fp8),
            block_stride: spread,
            reserved: 0,
        };
        let lanes = d.div_ceil(16).next_power_of_two();
        let splits = if rows >= 1024 { 1 } else { ((shape.heads + 2 * shape.kv_heads) * lanes).div_ceil(128) };
        let grid = Grid { blocks: (rows.clamp(1, 2112) as u32, splits as u32, 1), threads: 128, cluster: 1 };
        assert!(!is_by_token || spread == 1, "a layer that is stored by token fills its pool layer");
        let kernel = if is_by_token { self.rope_append_by_token } else { self.rope_append };
        // SAFETY: sizes were checked; the KV slots were checked against the pool when the step was uploaded.
        unsafe { kernel.launch_pdl(stream, grid, &arguments) }
    }

    /// Copies `rows` of `x` to the host as f32.
    pub fn download(&mut self, stream: &Stream, x: &Buffer, rows: Range<usize>, dst: &mut [f32]) -> Result<()> {
        let count = rows.len() * x.cols();
        assert!(rows.end <= x.rows() && dst.len() >= count, "download: too many rows");
        let element = self.element;
        let size = if x.is_f32() { 4 } else { self.element.size() };
        let (_, host) = self.staging(count * size)?;
        x.memory().download(stream, rows.start * x.cols() * size, host, 0..count * size)?;
        stream.synchronize()?;
        let bytes = &host.bytes()[..count * size];
        if x.is_f32() {
            dst[..count].copy_from_slice(bytemuck::cast_slice(bytes));
        } else {
            let values: &[u16] = bytemuck::cast_slice(bytes);
            dst.iter_mut().zip(values).for_each(|(to, &bits)| *to = element.upcast(bits));
        }
        Ok(())
    }

    /// Copies rows from the host to the start of `x`, rounding to nearest even unless `x` is f32.
    pub fn upload(&mut self, stream: &Stream, x: &Buffer, values: &[f32]) -> Result<()> {
        assert!(values.len() <= x.rows() * x.cols(), "upload: too many values");
        let element = self.element;
        let bytes = values.len() * if x.is_f32() { 4 } else { element.size() };
        stream.synchronize()?;
        let (_, host) = self.staging(bytes)?;
        if x.is_f32() {
            host.bytes_mut()[..bytes].copy_from_slice(bytemuck::cast_slice(values));
        } else {
            for (to, &value) in host.bytes_mut()[..bytes].as_chunks_mut::<2>().0.iter_mut().zip(values) {
                to.copy_from_slice(&element.downcast(value).to_ne_bytes());
            }
        }
        x.memory().upload(stream, 0, host, 0..bytes)?;
        stream.synchronize()
    }

    fn staging(&mut self, bytes: usize) -> Result<&mut (GpuMemory, Pinned)> {
        if self.staging.as_ref().is_none_or(|(device, _)| device.len() < bytes) {
            let bytes = bytes.next_power_of_two();
            let buffers =
                (GpuMemory::new(&self.context, bytes, "a staging buffer")?, Pinned::new(&self.context, bytes)?);
            self.staging = Some(buffers);
        }
        Ok(self.staging.as_mut().expect("allocated above"))
    }
}

pub fn elementwise_grid(rows: usize, cols: usize) -> Grid {
    Grid::new((rows * cols).div_ceil(2048), 256)
}

pub fn head_shape_mismatch(shape: &AttentionShape) -> DeviceError {
    let AttentionShape { kv_heads, head_dim, .. } = shape;
    DeviceError::System(format!("CUDA: the KV pool does not fit {kv_heads} KV heads of dimension {head_dim}"))
}
