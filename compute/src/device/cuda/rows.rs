//! The kernels that go over rows: embedding, norms, rotary embedding and the way
//! of K and V into the pool, and rows on their way to and from the host.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::api;
use super::buffer::{Buffer, Matrix, Vector};
use super::driver::kernels::{Grid, Kernel, Kernels};
use super::driver::memory::{GpuMemory, Pinned};
use super::driver::{Context, Stream};
use super::element::Element;
use super::step::Addresses;
use crate::device::{AttentionShape, DeviceError, Growth, HeadNorms, Norm, Result, Rope};
use crate::kv::rblock::{KvDtype, KvShape};

/// Rotary embeddings that are kept: a model has one or two.
const MOST_ROPES: usize = 4;

/// A step's cos and sin, and what they are made from.
struct Angles {
    rope: Rope,
    inv_freq: GpuMemory,
    table: GpuMemory,
}

/// Where a kernel finds how far to turn the step's rows.
#[derive(Clone, Copy, Debug)]
pub struct Turned {
    /// f32 `[rows, pairs, 2 (cos, sin)]`.
    pub table: u64,
    /// Pairs of a head that are rotated.
    pub pairs: u32,
    /// Pairs are neighbours.
    pub interleaved: bool,
}

/// The kernels and their memory.
pub struct Rows {
    context: Arc<Context>,
    element: Element,
    embed: Kernel,
    gather: Kernel,
    rms_norm: Kernel,
    add_normed: Kernel,
    /// The same of f32.
    add_normed_single: Kernel,
    narrow: Kernel,
    gate_by: Kernel,
    scale: Kernel,
    grow: Kernel,
    cap: Kernel,
    sink: Kernel,
    rope_table: Kernel,
    rope_append: Kernel,
    /// Of each rotary embedding that the model's layers turn by.
    angles: Vec<Angles>,
    /// That of the layer at hand, and of the first layer.
    current: usize,
    first: usize,
    max_rows: usize,
    /// Squares are added in one order, however many rows there are.
    batch_invariant: bool,
    /// Between the device and the host.
    staging: Option<(GpuMemory, Pinned)>,
}

impl Rows {
    /// For steps of up to so many rows.
    pub fn new(
        context: &Arc<Context>,
        kernels: &Kernels,
        element: Element,
        max_rows: usize,
        batch_invariant: bool,
    ) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            element,
            embed: kernels.typed("embed", 0)?,
            gather: kernels.plain("gather", 0)?,
            rms_norm: kernels.typed("rms_norm", 0)?,
            add_normed: kernels.typed("add_normed", 0)?,
            add_normed_single: kernels.plain("add_normed_single", 0)?,
            narrow: kernels.typed("narrow", 0)?,
            gate_by: kernels.typed("gate_by", 0)?,
            scale: kernels.plain("scale", 0)?,
            grow: kernels.typed("grow", 0)?,
            cap: kernels.plain("cap", 0)?,
            sink: kernels.typed("sink", 0)?,
            rope_table: kernels.plain("rope_table", 0)?,
            rope_append: kernels.typed("rope_append", 0)?,
            angles: Vec::new(),
            current: 0,
            first: 0,
            max_rows,
            batch_invariant,
            staging: None,
        })
    }

    /// A step begins, whose first layer turns by this; true where that is another than
    /// before, so that recorded launches are of no use.
    pub fn fit(&mut self, stream: &Stream, rope: &Rope) -> Result<bool> {
        let known = self.angles.len();
        self.reserve(stream, rope)?;
        self.turn_by(rope)?;
        let other = self.current != self.first || self.angles.len() != known;
        self.first = self.current;
        Ok(other)
    }

    /// The layers from here on turn by this, for which room was made before the step.
    pub fn turn_by(&mut self, rope: &Rope) -> Result<()> {
        self.current = self.angles.iter().position(|angles| angles.rope == *rope).ok_or_else(unfit)?;
        Ok(())
    }

    /// Makes room for the angles of a rotary embedding.
    pub fn reserve(&mut self, stream: &Stream, rope: &Rope) -> Result<()> {
        if self.angles.iter().any(|angles| angles.rope == *rope) {
            return Ok(());
        }
        if self.angles.len() == MOST_ROPES {
            // Of other models.
            stream.synchronize()?;
            self.angles.clear();
        }
        let bytes: &[u8] = bytemuck::cast_slice(&rope.inv_freq);
        let mut staging = Pinned::new(&self.context, bytes.len())?;
        staging.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
        let inv_freq = GpuMemory::new(&self.context, bytes.len(), "the rotary embedding")?;
        inv_freq.upload(stream, 0, &staging, 0..bytes.len())?;
        stream.synchronize()?;
        let table = GpuMemory::new(&self.context, self.max_rows * rope.inv_freq.len() * 8, "the rotary embedding")?;
        self.angles.push(Angles { rope: rope.clone(), inv_freq, table });
        Ok(())
    }

    /// cos and sin of the step's positions, for all layers.
    pub fn turn(&self, stream: &Stream, at: &Addresses, rows: usize) -> Result<()> {
        assert!(rows <= self.max_rows, "rows of a step");
        for Angles { rope, inv_freq, table } in &self.angles {
            let pairs = rope.inv_freq.len();
            let arguments = api::RopeTable {
                inv_freq: inv_freq.address(),
                table: table.address(),
                slots: at.slots,
                rows: at.step,
                pairs: pairs as u32,
                magnitude: rope.magnitude,
            };
            // SAFETY: the table has room for `rows` rows of `pairs`.
            unsafe { self.rope_table.overlap(stream, Grid::new((rows * pairs).div_ceil(256), 256), &arguments)? };
        }
        Ok(())
    }

    /// What [`turn`](Self::turn) wrote.
    pub fn turned(&self) -> Result<Turned> {
        let Some(Angles { rope, table, .. }) = self.angles.get(self.current) else { return Err(unfit()) };
        let (pairs, interleaved) = (rope.inv_freq.len() as u32, rope.interleaved);
        Ok(Turned { table: table.address(), pairs, interleaved })
    }

    /// `out[r] = table[tokens[r]]`. Those that the device chose last are at `chosen`.
    pub fn embed(
        &self,
        stream: &Stream,
        at: &Addresses,
        chosen: u64,
        rows: usize,
        table: &Matrix,
        out: &Buffer,
    ) -> Result<()> {
        assert!(out.is_single() && out.cols() == table.ins() && rows <= out.rows(), "an embedding's rows");
        if table.fp8().is_some() {
            return Err(DeviceError::Unsupported("CUDA: an embedding in FP8; its rows are read as they are".into()));
        }
        let arguments = api::Embed {
            table: table.address(),
            tokens: at.tokens,
            chosen,
            out: out.address(),
            rows: at.step,
            cols: out.cols() as u32,
            vocab: table.outs() as u32,
        };
        // SAFETY: sizes were checked; a token outside the table makes NaN.
        unsafe { self.embed.overlap(stream, sweep(rows, out.cols()), &arguments) }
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
        assert!(x.is_single() && out.is_single() && x.cols() == out.cols() && rows <= out.rows(), "rows to gather");
        let arguments = api::Gather {
            x: x.address(),
            index: at.logit_rows,
            out: out.address(),
            rows: counts,
            cols: out.cols() as u32,
            reserved: 0,
        };
        // SAFETY: sizes were checked, and the rows named when the step was taken.
        unsafe { self.gather.overlap(stream, sweep(rows, out.cols()), &arguments) }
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
        let cols = x.cols();
        assert!(x.is_single() && !out.is_single() && out.cols() == cols && norm.weight.len() == cols, "a norm");
        assert!(rows <= x.rows() && rows <= out.rows(), "rows of a norm");
        let arguments = api::RmsNorm {
            x: x.address(),
            delta: 0,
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
        unsafe { self.rms_norm.overlap(stream, grid, &arguments) }
    }

    /// `out[r] += x[r] / rms(x[r]) · weight`, for each part of a row that is as long as
    /// the weights.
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
        assert!(out.is_single() && out.cols() == x.cols() && x.cols() == parts * cols, "a norm");
        assert!(rows <= x.rows() && rows <= out.rows() && x.unscaled.is_none(), "rows of a norm");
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
        let kernel = if x.is_single() { &self.add_normed_single } else { &self.add_normed };
        // SAFETY: sizes were checked.
        unsafe { kernel.overlap(stream, grid, &arguments) }
    }

    /// `out[r] = x[r]`, rounded.
    pub fn narrow(&self, stream: &Stream, counts: u64, rows: usize, x: &Buffer, out: &Buffer) -> Result<()> {
        assert!(x.is_single() && !out.is_single() && x.cols() == out.cols(), "rows to round");
        assert!(rows <= x.rows() && rows <= out.rows(), "rows to round");
        let (cols, x, out) = (x.cols(), x.address(), out.address());
        let arguments = api::Narrow { x, out, rows: counts, cols: cols as u32, reserved: 0 };
        // SAFETY: sizes were checked.
        unsafe { self.narrow.overlap(stream, sweep(rows, cols), &arguments) }
    }

    /// `out[r] = gelu(gate[r]) · up[r]`, of whose parts one is taken.
    pub fn gate_by(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        gate: &Buffer,
        (up, part): (&Buffer, usize),
        out: &Buffer,
    ) -> Result<()> {
        let cols = gate.cols();
        assert!(!gate.is_single() && !out.is_single() && out.cols() == cols, "a gate");
        assert!(up.is_single() && (part + 1) * cols <= up.cols(), "a part of what is gated");
        assert!(rows <= gate.rows() && rows <= up.rows() && rows <= out.rows(), "rows to gate");
        let arguments = api::GateBy {
            gate: gate.address(),
            up: up.address() + (part * cols * 4) as u64,
            out: out.address(),
            rows: counts,
            cols: cols as u32,
            stride: up.cols() as u32,
        };
        // SAFETY: sizes were checked.
        unsafe { self.gate_by.overlap(stream, sweep(rows, cols), &arguments) }
    }

    /// `x[r] *= factor`.
    pub fn scale(&self, stream: &Stream, counts: u64, rows: usize, x: &Buffer, factor: f32) -> Result<()> {
        assert!(x.is_single() && rows <= x.rows(), "rows to scale");
        let arguments = api::Scale { x: x.address(), rows: counts, cols: x.cols() as u32, factor };
        // SAFETY: sizes were checked.
        unsafe { self.scale.overlap(stream, sweep(rows, x.cols()), &arguments) }
    }

    /// `x[r]` = `limit` · tanh(`x[r]` / `limit`).
    pub fn cap(&self, stream: &Stream, counts: u64, rows: usize, x: &Buffer, limit: f32) -> Result<()> {
        assert!(x.is_single() && rows <= x.rows(), "rows to cap");
        let arguments = api::Cap { x: x.address(), rows: counts, cols: x.cols() as u32, limit };
        // SAFETY: sizes were checked.
        unsafe { self.cap.overlap(stream, sweep(rows, x.cols()), &arguments) }
    }

    /// The first `width` elements of each row, its queries, as long as `growth` has them.
    pub fn grow(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        width: usize,
        growth: Growth,
        qkv: &Buffer,
    ) -> Result<()> {
        assert!(!qkv.is_single() && width <= qkv.cols() && rows <= qkv.rows(), "queries");
        let arguments = api::Grow {
            x: qkv.address(),
            slots: at.slots,
            rows: at.step,
            stride: qkv.cols() as u32,
            cols: width as u32,
            every: growth.every,
            by: growth.by,
        };
        // SAFETY: sizes were checked.
        unsafe { self.grow.overlap(stream, sweep(rows, width), &arguments) }
    }

    /// As if each head had seen one key more: see [`Device::sink`](crate::device::Device::sink).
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
        assert!(lse.is_single() && lse.cols() == heads && o.cols().is_multiple_of(heads) && !o.is_single(), "sinks");
        assert!(rows <= o.rows() && rows <= lse.rows(), "rows with sinks");
        let arguments = api::Sink {
            o: o.address(),
            lse: lse.address(),
            sinks: sinks.address(),
            rows: counts,
            heads: heads as u32,
            head_dim: (o.cols() / heads) as u32,
        };
        // SAFETY: sizes were checked.
        unsafe { self.sink.overlap(stream, sweep(rows, o.cols()), &arguments) }
    }

    /// Norms of the heads, rotary embedding, K and V into the pool's layer at
    /// `kv`.
    pub fn rope_append(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        shape: &AttentionShape,
        norms: Option<HeadNorms<'_, Vector>>,
        kv: u64,
        pool: &KvShape,
        qkv: &Buffer,
    ) -> Result<()> {
        let turned = self.turned()?;
        let d = shape.head_dim;
        assert!(qkv.cols() == shape.qkv_width() && rows <= qkv.rows() && !qkv.is_single(), "fused QKV rows");
        // Those beyond 256 go through the kernel in pieces of 16.
        if d > 512 || !d.is_multiple_of(2) || d > 256 && !(d.is_multiple_of(16) && turned.pairs.is_multiple_of(8)) {
            let known = "an even number up to 256, and 512";
            return Err(DeviceError::Unsupported(format!("CUDA: heads of {d} elements; {known}")));
        }
        let Some((pool, spread)) = pool.with_heads(shape.kv_heads, d) else { return Err(others(shape)) };
        let norm = |weight: Option<&Vector>| {
            assert!(weight.is_none_or(|weight| weight.len() == d), "norms of heads");
            weight.map_or(0, Vector::address)
        };
        let arguments = api::RopeAppend {
            qkv: qkv.address(),
            pool: kv,
            table: turned.table,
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
            pairs: turned.pairs,
            interleaved: turned.interleaved.into(),
            eps: norms.map_or(0.0, |norms| norms.eps),
            fp8: u32::from(pool.dtype == KvDtype::Fp8),
            spread,
            reserved: 0,
        };
        let lanes = d.div_ceil(16).next_power_of_two();
        let shares = if rows >= 1024 { 1 } else { ((shape.heads + 2 * shape.kv_heads) * lanes).div_ceil(128) };
        let grid = Grid { blocks: (rows.clamp(1, 2112) as u32, shares as u32, 1), threads: 128, cluster: 1 };
        // SAFETY: sizes were checked; slots lie in the pool, which was checked when
        // the step was taken.
        unsafe { self.rope_append.overlap(stream, grid, &arguments) }
    }

    /// The first `rows` rows of `x`, to the host, as f32.
    pub fn download(&mut self, stream: &Stream, x: &Buffer, rows: usize, dst: &mut [f32]) -> Result<()> {
        let count = rows * x.cols();
        assert!(rows <= x.rows() && dst.len() >= count, "rows to the host");
        let (element, size) = (self.element, if x.is_single() { 4 } else { self.element.size() });
        let (_, host) = self.staging(count * size)?;
        x.memory().download(stream, 0, host, 0..count * size)?;
        stream.synchronize()?;
        let bytes = &host.bytes()[..count * size];
        if x.is_single() {
            dst[..count].copy_from_slice(bytemuck::cast_slice(bytes));
        } else {
            let values: &[u16] = bytemuck::cast_slice(bytes);
            dst.iter_mut().zip(values).for_each(|(to, &bits)| *to = element.widen(bits));
        }
        Ok(())
    }

    /// Rows from the host to the beginning of `x`, rounded to nearest even where
    /// it is of the working precision.
    pub fn upload(&mut self, stream: &Stream, x: &Buffer, values: &[f32]) -> Result<()> {
        assert!(values.len() <= x.rows() * x.cols(), "rows from the host");
        let element = self.element;
        let bytes = values.len() * if x.is_single() { 4 } else { element.size() };
        stream.synchronize()?;
        let (_, host) = self.staging(bytes)?;
        if x.is_single() {
            host.bytes_mut()[..bytes].copy_from_slice(bytemuck::cast_slice(values));
        } else {
            for (to, &value) in host.bytes_mut()[..bytes].chunks_exact_mut(2).zip(values) {
                to.copy_from_slice(&element.narrow(value).to_ne_bytes());
            }
        }
        x.memory().upload(stream, 0, host, 0..bytes)?;
        stream.synchronize()
    }

    fn staging(&mut self, bytes: usize) -> Result<&mut (GpuMemory, Pinned)> {
        if self.staging.as_ref().is_none_or(|(device, _)| device.len() < bytes) {
            let bytes = bytes.next_power_of_two();
            let made = (GpuMemory::new(&self.context, bytes, "rows for the host")?, Pinned::new(&self.context, bytes)?);
            self.staging = Some(made);
        }
        Ok(self.staging.as_mut().expect("made above"))
    }
}

fn sweep(rows: usize, cols: usize) -> Grid {
    Grid::new((rows * cols).div_ceil(2048), 256)
}

/// Heads that a pool was not made for.
pub fn others(shape: &AttentionShape) -> DeviceError {
    let AttentionShape { kv_heads, head_dim, .. } = shape;
    DeviceError::System(format!("CUDA: a pool for other heads than {kv_heads} of {head_dim}"))
}

fn unfit() -> DeviceError {
    DeviceError::System("a step before its rotary embedding was made known".into())
}
