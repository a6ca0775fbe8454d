//! Multi-head latent attention on the CPU: the append of latents, the per-head products of the absorbed form, and the
//! expanded form for large prefill chunks. Both forms attend with the kernels of `attention`.
#![allow(unsafe_code)]

use std::ops::Range;

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};
use distkv_kv::step::NOT_STORED;

use super::attention::{Attend, Attention, PAD};
use super::attention_plan::runs_of;
use super::buffer::{Buffer, Shared};
use super::kv_view::{KvView, upcast};
use super::matmul::{Group, Grouped, Matmul};
use super::row_kernels::{Rotation, store_kv};
use super::simd::{Isa, Kernel, Simd, dispatch};
use super::step::Step;
use super::threads::ThreadPool;
use super::{CpuDevice, Matrix, Vector, rows};
use crate::device::tensor::RawTensor;
use crate::device::{AttnSeq, DeviceError, KvLayer, LatentBuffers, LatentKernels, LatentOf, LatentShape, Norm, Result};

/// Latents are expanded in up to this many pieces at a time, each of up to [`PIECE_TOKENS`] consecutive tokens.
const PIECES: usize = 16;
const PIECE_TOKENS: usize = 16;

pub(super) struct LatentScratch {
    shape: LatentShape,
    rows: usize,
    /// The input and output of the per-head products, with each head's rows contiguous.
    by_head: [Buffer; 2],
    /// Stored rows in f32, and their product with [`Latent::expand`](crate::device::Latent::expand).
    latents: Buffer,
    expanded: Buffer,
    /// The expanded keys and values, one block per piece.
    pool: KvPool,
    /// The log-sum-exp of the attention to `pool`.
    lse: Buffer,
}

impl LatentScratch {
    pub fn reserve(
        known: &mut Option<Self>,
        matmul: &mut Matmul,
        rows: usize,
        layer: &LatentOf<CpuDevice>,
    ) -> Result<()> {
        let shape @ LatentShape { heads, rank, .. } = layer.shape;
        let tokens = PIECES * PIECE_TOKENS;
        for weights in [&layer.absorb, &layer.project] {
            matmul.reserve(heads * rows, heads, &weights[0])?;
        }
        matmul.reserve(tokens, 1, &layer.expand)?;
        if known.as_ref().is_some_and(|known| known.shape == shape && known.rows >= rows) {
            return Ok(());
        }
        let by_head = || Buffer::new(heads * rows, shape.absorbed().head_dim.max(shape.qk_dim()).max(shape.value_dim));
        let kv_heads = heads as u32;
        let head_dim = shape.qk_dim() as u32;
        let block_tokens = PIECE_TOKENS as u32;
        let pool =
            KvPool::new(KvShape { layers: 1, kv_heads, head_dim, block_tokens, dtype: KvDtype::F32 }, PIECES as u32);
        *known = Some(Self {
            shape,
            rows,
            by_head: [by_head()?, by_head()?],
            latents: Buffer::new(tokens, (rank + shape.rope_dim).next_multiple_of(PAD))?,
            expanded: Buffer::new(tokens, layer.expand.outs())?,
            pool: pool.map_err(|error| DeviceError::OutOfMemory(error.to_string()))?,
            lse: Buffer::new(rows, heads)?,
        });
        Ok(())
    }
}

/// See [`LatentKernels::latent_append`].
pub(super) fn append(
    threads: &mut ThreadPool,
    isa: Isa,
    step: &Step,
    latent: &LatentOf<CpuDevice>,
    rope: usize,
    layer: KvLayer,
    pool: &KvPool,
    q: &mut Buffer,
    kv: &mut Buffer,
) {
    let shape = &latent.shape;
    let slots = &step.groups[layer.group].slots;
    let view = KvView::new(pool, layer.index, &shape.absorbed());
    let q_width = q.cols();
    let kv_width = kv.cols();
    assert!(q_width == shape.heads * shape.qk_dim() && kv_width + shape.padding == view.head_dim);
    let q = Shared::new(q.as_mut_slice());
    let kv = Shared::new(kv.as_mut_slice());
    threads.run(step.rows(), rows::grain(q_width), &|_, range| {
        for r in range {
            let run = KvRun { block: slots[r].block, position: 0, tokens: slots[r].offset + 1 };
            let is_stored = run.block != NOT_STORED;
            assert!(!is_stored || view.contains(&run), "KV slot is outside the pool");
            // SAFETY: only this chunk of the parallel loop accesses row `r`.
            let (q, kv) =
                unsafe { (q.range(r * q_width..(r + 1) * q_width), kv.range(r * kv_width..(r + 1) * kv_width)) };
            rows::norm_in_place(isa, &mut kv[..shape.rank], Norm { weight: &latent.norm, eps: latent.eps });
            step.scale_queries(rope, r, q);
            let to = is_stored
                .then(|| view.block(&run).cast_mut().wrapping_add(slots[r].offset as usize * view.row_bytes()));
            // SAFETY: the slot was checked above, and belongs to this step.
            unsafe {
                dispatch(isa, RotateAndStore { shape, rotation: step.rotation(rope, r), q, kv, to, dtype: view.dtype })
            };
        }
    });
}

struct RotateAndStore<'a> {
    shape: &'a LatentShape,
    rotation: Rotation<'a>,
    q: &'a mut [f32],
    kv: &'a mut [f32],
    /// Holds the elements of `kv` and the padding.
    to: Option<*mut u8>,
    dtype: KvDtype,
}

impl Kernel for RotateAndStore<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let LatentShape { rank, nope_dim, rope_dim, padding, .. } = *self.shape;
        // SAFETY: each rotated slice has `rope_dim` elements; the caller guarantees `to`.
        unsafe {
            for head in self.q.chunks_exact_mut(nope_dim + rope_dim) {
                self.rotation.apply::<S>(head[nope_dim..].as_mut_ptr(), rope_dim);
            }
            self.rotation.apply::<S>(self.kv[rank..rank + rope_dim].as_mut_ptr(), rope_dim);
            if let Some(to) = self.to {
                store_kv::<S>(self.kv.as_ptr(), self.kv.len(), to, self.dtype);
                to.add(self.kv.len() * self.dtype.size()).write_bytes(0, padding * self.dtype.size());
            }
        }
    }
}

/// Consecutive tokens of a block.
#[derive(Clone, Copy)]
struct Piece {
    /// The address of the first token's row.
    stored: *const u8,
    position: u32,
    tokens: u32,
}

/// Upcasts the rows of `pieces` into consecutive rows of `out`.
struct Upcast<'a> {
    view: &'a KvView,
    pieces: &'a [Piece],
    out: &'a mut Buffer,
}

impl Kernel for Upcast<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let cols = self.out.cols();
        let mut row = 0;
        for piece in self.pieces {
            for token in 0..piece.tokens as usize {
                let from = piece.stored.wrapping_add(token * self.view.row_bytes());
                let to = self.out.as_mut_slice()[row * cols..][..cols].as_mut_ptr();
                // SAFETY: the caller guarantees that the pieces are in the pool; the output rows are padded.
                unsafe { upcast::<S>(from, self.view.head_dim, self.view.dtype, from, to, S::LANES) };
                row += 1;
            }
        }
    }
}

/// One layer's latent attention in the current step.
pub(super) struct LatentPass<'a> {
    pub threads: &'a mut ThreadPool,
    pub isa: Isa,
    pub step: &'a Step,
    pub matmul: &'a mut Matmul,
    pub attention: &'a mut Attention,
    pub scratch: &'a mut LatentScratch,
    pub weights: &'a LatentOf<CpuDevice>,
}

impl LatentPass<'_> {
    pub fn absorb(&mut self, q: &Buffer, rows: Range<usize>, absorbed: &mut Buffer) {
        let shape = self.weights.shape;
        let cols = absorbed.cols();
        self.multiply_heads(&self.weights.absorb, q, rows.clone(), absorbed);
        for row in rows {
            let to = absorbed.as_mut_slice()[row * cols..][..cols].chunks_exact_mut(cols / shape.heads);
            for (to, from) in to.zip(q.row(row).chunks_exact(shape.qk_dim())) {
                to[shape.rank..][..shape.rope_dim].copy_from_slice(&from[shape.nope_dim..]);
            }
        }
    }

    pub fn project(&mut self, o: &Buffer, rows: Range<usize>, values: &mut Buffer) {
        self.multiply_heads(&self.weights.project, o, rows, values);
    }

    /// Multiplies the start of each head of `x` by that head's matrix, into the start of the same head of `out`.
    fn multiply_heads(&mut self, weights: &[Matrix], x: &Buffer, rows: Range<usize>, out: &mut Buffer) {
        let heads = weights.len();
        let ins = weights[0].cols();
        let outs = weights[0].outs();
        let out_cols = out.cols();
        let cut = self.matmul.decoding.clamp(rows.start, rows.end);
        let [input, product] = &mut self.scratch.by_head;
        for (rows, is_decode) in [(rows.start..cut, true), (cut..rows.end, false)] {
            let count = rows.len();
            let cols = input.cols();
            if count == 0 {
                continue;
            }
            for (index, to) in input.as_mut_slice().chunks_exact_mut(cols).take(heads * count).enumerate() {
                to[..ins]
                    .copy_from_slice(&x.row(rows.start + index % count)[index / count * (x.cols() / heads)..][..ins]);
            }
            let tiles = self.matmul.tiles(count);
            let uses_gemv = self.matmul.uses_gemv(count, is_decode, &weights[0]);
            let group = |head: usize| Group {
                first: head * count,
                rows: count,
                tiles: head * tiles,
                weight: &weights[head],
                bias: None,
            };
            let job = Grouped { x: input, groups: heads, group: &group, add: false, out: product };
            self.matmul.grouped(self.threads, job, uses_gemv);
            for index in 0..heads * count {
                let at = (rows.start + index % count) * out_cols + index / count * (out_cols / heads);
                out.as_mut_slice()[at..at + outs].copy_from_slice(&product.row(index)[..outs]);
            }
        }
    }

    /// See [`LatentKernels::latent_attention`].
    pub fn attend(
        &mut self,
        layer: KvLayer,
        pool: &KvPool,
        q: &Buffer,
        may_expand: bool,
        buffers: LatentBuffers<'_, Buffer>,
    ) {
        let LatentBuffers { absorbed, o, lse, values } = buffers;
        let shape = self.weights.shape;
        let input = &self.step.groups[layer.group];
        let decoding = self.step.decoding;
        let expands = |seq: &AttnSeq| {
            may_expand && seq.row as usize >= decoding && shape.prefers_expanded(seq.position, seq.rows)
        };
        for seqs in input.seqs.chunk_by(|a, b| !expands(a) && !expands(b)) {
            let first = &seqs[0];
            let last = &seqs[seqs.len() - 1];
            let rows = first.row as usize..(last.row + last.rows) as usize;
            if expands(first) {
                let view = KvView::new(pool, layer.index, &shape.absorbed());
                self.attend_expanded(first, runs_of(first, &input.runs), &view, q, [absorbed, o, lse]);
                for row in rows {
                    let to =
                        values.as_mut_slice()[row * shape.heads * shape.value_dim..].chunks_exact_mut(shape.value_dim);
                    let heads = o.row(row).chunks_exact(shape.qk_dim()).take(shape.heads);
                    heads.zip(to).for_each(|(from, to)| to.copy_from_slice(&from[..shape.value_dim]));
                }
                continue;
            }
            self.absorb(q, rows.clone(), absorbed);
            let o_stride = o.cols();
            let lse_stride = lse.cols();
            let job = Attend {
                shape: &shape.absorbed(),
                window: None,
                layer: layer.index,
                pool,
                q: absorbed.as_slice(),
                q_stride: absorbed.cols(),
                seqs,
                runs: &input.runs,
                decoding: Some(self.step.decoding),
                o: o.as_mut_slice(),
                o_stride,
                lse: lse.as_mut_slice(),
                lse_stride,
            };
            self.attention.run(self.threads, job);
            self.project(o, rows, values);
        }
    }

    /// Leaves the output of `seq` in its rows of `o`, with heads of the expanded shape.
    fn attend_expanded(&mut self, seq: &AttnSeq, runs: &[KvRun], view: &KvView, q: &Buffer, buffers: [&mut Buffer; 3]) {
        let [partial, o, lse] = buffers;
        let shape = self.weights.shape.expanded();
        let rows = seq.row..seq.row + seq.rows;
        assert!(runs.iter().all(|run| view.contains(run)), "KV run is outside the pool");
        lse.as_mut_slice()[rows.start as usize * shape.heads..rows.end as usize * shape.heads].fill(f32::NEG_INFINITY);
        let mut remaining = runs.iter().flat_map(|run| {
            (0..run.tokens).step_by(PIECE_TOKENS).map(|first| Piece {
                stored: view.block(run).wrapping_add(first as usize * view.row_bytes()),
                position: run.position + first,
                tokens: (run.tokens - first).min(PIECE_TOKENS as u32),
            })
        });
        let mut pieces = [Piece { stored: std::ptr::null(), position: 0, tokens: 0 }; PIECES];
        while let count @ 1.. = pieces.iter_mut().zip(&mut remaining).map(|(slot, piece)| *slot = piece).count() {
            self.expand(view, &pieces[..count]);
            let run = |block: usize| KvRun {
                block: block as u32,
                position: pieces[block].position,
                tokens: pieces[block].tokens,
            };
            let job = Attend {
                shape: &shape,
                window: None,
                layer: 0,
                pool: &self.scratch.pool,
                q: &q.as_slice()[seq.row as usize * q.cols()..],
                q_stride: q.cols(),
                seqs: &[AttnSeq { row: 0, run: 0, runs: count as u32, ..*seq }],
                runs: &std::array::from_fn::<_, PIECES, _>(run),
                decoding: Some(0),
                o: partial.as_mut_slice(),
                o_stride: shape.q_width(),
                lse: self.scratch.lse.as_mut_slice(),
                lse_stride: shape.heads,
            };
            self.attention.run(self.threads, job);
            let partial = partial.as_slice();
            let partial_lse = self.scratch.lse.as_slice();
            rows::merge(self.threads, self.isa, &shape, std::slice::from_ref(&rows), partial, partial_lse, o, lse);
        }
    }

    /// Fills one block of the scratch pool with the keys and values of each of `pieces`, which lie in `view`.
    fn expand(&mut self, view: &KvView, pieces: &[Piece]) {
        let LatentScratch { latents, expanded, pool, .. } = &mut *self.scratch;
        let LatentShape { heads, rank, nope_dim, rope_dim, value_dim, .. } = self.weights.shape;
        // SAFETY: the pieces are parts of runs that were checked against the pool.
        unsafe { dispatch(self.isa, Upcast { view, pieces, out: latents }) };
        let weight = &self.weights.expand;
        let tokens = |pieces: &[Piece]| pieces.iter().map(|p| p.tokens as usize).sum();
        let rows = tokens(pieces);
        let group = |_| Group { first: 0, rows, tiles: 0, weight, bias: None };
        let job = Grouped { x: latents, groups: 1, group: &group, add: false, out: expanded };
        let uses_gemv = self.matmul.uses_gemv(rows, false, weight);
        self.matmul.grouped(self.threads, job, uses_gemv);

        let first_rows: [usize; PIECES] = std::array::from_fn(|piece| tokens(&pieces[..piece.min(pieces.len())]));
        let counts: [usize; PIECES] = std::array::from_fn(|piece| pieces.get(piece).map_or(0, |p| p.tokens as usize));
        let latents = &*latents;
        let expanded = &*expanded;
        let pool = &*pool;
        let dim = nope_dim + rope_dim;
        self.threads.run(pieces.len(), 1, &|_, range| {
            for piece in range {
                let block = pool.memory().as_ptr().wrapping_add(pool.offset(0, piece as u32)).cast::<f32>();
                // SAFETY: the scratch pool is ours, and only this chunk of the parallel loop accesses this block.
                let block = unsafe { std::slice::from_raw_parts_mut(block, 2 * heads * PIECE_TOKENS * dim) };
                let (keys, values) = block.split_at_mut(heads * PIECE_TOKENS * dim);
                for token in 0..counts[piece] {
                    let row = first_rows[piece] + token;
                    for (head, from) in expanded.row(row).chunks_exact(nope_dim + value_dim).enumerate() {
                        let at = (head * PIECE_TOKENS + token) * dim;
                        keys[at..at + nope_dim].copy_from_slice(&from[..nope_dim]);
                        keys[at + nope_dim..at + dim].copy_from_slice(&latents.row(row)[rank..rank + rope_dim]);
                        values[at..at + value_dim].copy_from_slice(&from[nope_dim..]);
                    }
                }
            }
        });
    }
}

impl CpuDevice {
    fn latent_pass<'a>(&'a mut self, weights: &'a LatentOf<Self>) -> LatentPass<'a> {
        let Self { threads, isa, step, matmul, attention, latent, .. } = self;
        let scratch = latent.as_mut().expect("the scratch space of latent attention is reserved");
        LatentPass { threads, isa: *isa, step, matmul, attention, scratch, weights }
    }
}

impl LatentKernels for CpuDevice {
    fn load_heads(&mut self, heads: usize, tensor: RawTensor<'_>) -> Result<Vec<Matrix>> {
        let head = |bytes| RawTensor { rows: tensor.rows / heads, bytes, stored: None, ..tensor };
        let heads = tensor.bytes.chunks_exact(tensor.bytes.len() / heads).map(head);
        heads.map(|head| Matrix::new(&[head], &mut self.weights, &mut self.threads)).collect()
    }

    fn reserve_latent(&mut self, rows: usize, layer: &LatentOf<Self>) -> Result<()> {
        LatentScratch::reserve(&mut self.latent, &mut self.matmul, rows, layer)
    }

    fn latent_append(
        &mut self,
        latent: &LatentOf<Self>,
        rope: usize,
        layer: KvLayer,
        pool: &KvPool,
        q: &mut Buffer,
        kv: &mut Buffer,
    ) {
        append(&mut self.threads, self.isa, &self.step, latent, rope, layer, pool, q, kv);
    }

    fn scale_heads(&mut self, slope: &Vector, bias: &Vector, q: &mut Buffer) {
        let slots = self.step.slots();
        let dim = q.cols() / slope.as_slice().len();
        rows::for_each_row(&mut self.threads, slots.len(), q, |row, q| {
            let log = (slots[row].position as f32 + 1.0).ln();
            for ((head, slope), bias) in q.chunks_exact_mut(dim).zip(slope.as_slice()).zip(bias.as_slice()) {
                head.iter_mut().for_each(|x| *x *= slope * log + bias);
            }
        });
    }

    fn absorb_queries(&mut self, latent: &LatentOf<Self>, q: &Buffer, rows: usize, absorbed: &mut Buffer) {
        self.latent_pass(latent).absorb(q, 0..rows, absorbed);
    }

    fn project_values(&mut self, latent: &LatentOf<Self>, o: &Buffer, rows: usize, values: &mut Buffer) {
        self.latent_pass(latent).project(o, 0..rows, values);
    }

    fn latent_attention(
        &mut self,
        latent: &LatentOf<Self>,
        layer: KvLayer,
        pool: &KvPool,
        q: &Buffer,
        _: usize,
        buffers: LatentBuffers<'_, Buffer>,
    ) {
        // The two forms round differently.
        let may_expand = !self.options.batch_invariant;
        self.latent_pass(latent).attend(layer, pool, q, may_expand, buffers);
    }
}
