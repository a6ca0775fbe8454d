//! Matmul for linear layers: picks a GEMV or GEMM kernel and splits the work across the thread pool.
//!
//! A row's result is bitwise independent of the batch size and of how much of its prompt was cached. Where GEMV and
//! GEMM round differently, prefill rows always use GEMM, and decode rows use GEMV as long as few sequences decode.
#![allow(unsafe_code)]

use std::ops::Range;

use super::Math;
use super::activations::{Block, quantize};
use super::amx::{self, AmxGemm};
use super::buffer::{Aligned, Buffer, Shared, Vector};
use super::dot::DotIsa;
use super::format::SUM;
use super::gemm::{DEPTH, Gemm, PackTile, SCRATCH, TILE, packed_len};
use super::gemv::Gemv;
use super::gemv_int8::Int8Gemv;
use super::layout::BLOCK;
use super::matrix::{Matrix, Segment};
use super::simd::{Isa, dispatch};
use super::threads::ThreadPool;
use crate::device::Result;

/// Maximum rows for GEMV, which dequantizes weights in registers. With more rows it pays to dequantize once into
/// scratch and reuse the result across row tiles (GEMM).
pub(super) const GEMV_ROWS: usize = 16;
/// Replaces [`GEMV_ROWS`] with only 16 vector registers (AVX2), with quantized weights, or with AMX.
const GEMV_ROWS_LOW: usize = 8;
/// Maximum rows for which threads claim long ranges of weights, which stream faster. With more rows the work is
/// compute-bound, and a slow core with a long range would keep the others waiting.
const STREAMING_ROWS: usize = 8;

/// Consecutive rows that are multiplied by the same weights.
#[derive(Clone, Copy)]
pub(super) struct Group<'a> {
    pub first: usize,
    pub rows: usize,
    /// Number of row tiles in the preceding row groups, as counted by [`Matmul::tiles`].
    pub tiles: usize,
    pub weight: &'a Matrix,
    pub bias: Option<&'a Vector>,
}

/// Returns the row group of a grouped matmul with the given index.
pub(super) type GroupAt<'a> = dyn Fn(usize) -> Group<'a> + Sync + 'a;

/// A grouped matmul: `out (+)= x · Wᵀ (+ bias)` for adjacent groups of rows. The weights of all groups have the same
/// shape and dtype.
pub(super) struct Grouped<'a> {
    pub x: &'a Buffer,
    /// Number of groups, at least one.
    pub groups: usize,
    pub group: &'a GroupAt<'a>,
    pub add: bool,
    pub out: &'a mut Buffer,
}

impl<'a> Grouped<'a> {
    /// The rows covered by all groups.
    fn rows(&self) -> Range<usize> {
        let last = (self.group)(self.groups - 1);
        (self.group)(0).first..last.first + last.rows
    }

    /// The output buffer and its row stride.
    fn target(&mut self) -> (Shared<'_, f32>, usize) {
        let stride = self.out.cols();
        (Shared::new(self.out.as_mut_slice()), stride)
    }
}

/// Splits a range of weight panels, numbered across a grouped matmul, into one range per row group.
fn each_group(range: Range<usize>, panels: usize, mut visit: impl FnMut(usize, Range<usize>)) {
    let mut at = range.start;
    while at < range.end {
        let group = at / panels;
        let end = range.end.min((group + 1) * panels);
        visit(group, at - group * panels..end - group * panels);
        at = end;
    }
}

/// Kernel selection and scratch buffers for matmuls.
pub(super) struct Matmul {
    isa: Isa,
    /// GEMMs run on AMX.
    pub amx: bool,
    /// Instruction set for int8 matmuls with quantized weights; `None` computes them in f32.
    pub dots: Option<DotIsa>,
    /// Number of leading decode rows; the remaining rows are prefill.
    pub decoding: usize,
    /// The decode rows belong to at most [`SMALL_BATCH`](super::step::SMALL_BATCH) sequences.
    pub is_small_batch: bool,
    /// Activations packed for GEMM, or zero-padded for GEMV.
    packed: Aligned,
    /// Activations quantized to int8, `[rows, cols / BLOCK]`.
    quantized: Aligned,
    sums: Aligned,
    scratch: Vec<Aligned>,
}

impl Matmul {
    pub fn new(isa: Isa, math: Math, threads: usize) -> Result<Self> {
        let scratch = (0..threads).map(|_| Aligned::zeroed(SCRATCH)).collect::<Result<_>>()?;
        let amx = math == Math::Fast && isa == Isa::Avx512 && amx::available();
        let dots = if math == Math::Fast { DotIsa::of(isa) } else { None };
        let [packed, quantized, sums] = [(); 3].map(|()| Aligned::default());
        Ok(Self { isa, amx, dots, decoding: usize::MAX, is_small_batch: false, packed, quantized, sums, scratch })
    }

    /// Whether all of `weight` runs on the int8 kernels.
    fn all_int8(&self, weight: &Matrix) -> bool {
        self.dots.is_some() && weight.segments().iter().all(Segment::is_quantized)
    }

    /// Rows per tile of packed GEMM activations.
    fn tile(&self) -> usize {
        if self.amx { amx::TILE } else { TILE }
    }

    /// Number of tiles needed for `rows` rows.
    pub fn tiles(&self, rows: usize) -> usize {
        rows.div_ceil(self.tile())
    }

    /// Preallocates scratch so that steps do not allocate: for up to `rows` rows in up to `groups` groups, with weights
    /// shaped like `weight`.
    pub fn reserve(&mut self, rows: usize, groups: usize, weight: &Matrix) -> Result<()> {
        let cols = weight.cols();
        let padded = rows * cols.next_multiple_of(DEPTH);
        // Each row group may end in a partial tile.
        let tiled = packed_len(rows + (groups - 1) * (self.tile() - 1), cols);
        self.sums.grow(padded / SUM * 4)?;
        if self.dots.is_some() && weight.segments().iter().any(Segment::is_quantized) {
            self.quantized.grow(rows * (cols / BLOCK) * size_of::<Block>())?;
        }
        if self.amx {
            for scratch in &mut self.scratch {
                scratch.grow(amx::scratch(cols))?;
            }
        }
        self.packed.grow(padded.max(tiled) * 4)
    }

    /// Whether `rows` rows (all decode if `decoding`, otherwise all prefill) take the GEMV path, which includes the
    /// int8 kernels at any batch size.
    pub fn uses_gemv(&self, rows: usize, decoding: bool, weight: &Matrix) -> bool {
        let all_int8 = self.all_int8(weight) && !self.amx;
        let limit = if self.isa == Isa::Avx512 { GEMV_ROWS } else { GEMV_ROWS_LOW };
        let small = match self.gemv_matches_gemm(weight) {
            true => rows <= limit,
            false => decoding && (self.is_small_batch || rows <= GEMV_ROWS_LOW),
        };
        all_int8 || small && self.isa != Isa::Portable
    }

    /// Whether the f32 GEMV and GEMM kernels give bitwise identical results for `weight`.
    pub fn gemv_matches_gemm(&self, weight: &Matrix) -> bool {
        !self.amx && !weight.segments().iter().any(Segment::is_quantized)
    }

    /// Applies a linear layer to the first `rows` rows.
    pub fn run(
        &mut self,
        threads: &mut ThreadPool,
        x: &Buffer,
        rows: usize,
        (weight, bias): (&Matrix, Option<&Vector>),
        add: bool,
        out: &mut Buffer,
    ) {
        let decoding = self.decoding.min(rows);
        let gemv_rows = if self.uses_gemv(rows, false, weight) {
            rows
        } else if !self.gemv_matches_gemm(weight) && self.uses_gemv(decoding, true, weight) {
            decoding
        } else {
            0
        };
        for (first, rows, uses_gemv) in [(0, gemv_rows, true), (gemv_rows, rows - gemv_rows, false)] {
            if rows > 0 {
                let group = |_| Group { first, rows, tiles: 0, weight, bias };
                self.grouped(threads, Grouped { x, groups: 1, group: &group, add, out: &mut *out }, uses_gemv);
            }
        }
    }

    /// Runs a grouped matmul. `gemv` must match [`uses_gemv`](Self::uses_gemv) for all groups.
    pub fn grouped(&mut self, threads: &mut ThreadPool, job: Grouped<'_>, gemv: bool) {
        let x = job.x;
        let out = &*job.out;
        let rows = job.rows();
        let Group { weight, bias, .. } = (job.group)(0);
        assert!(
            x.cols() >= weight.cols() && out.cols() >= weight.outs() && rows.end <= x.rows() && rows.end <= out.rows(),
            "matmul shape mismatch for rows {rows:?}: input {}x{}, weight {}x{}, output {}x{}",
            x.rows(),
            x.cols(),
            weight.outs(),
            weight.cols(),
            out.rows(),
            out.cols()
        );
        assert!(bias.is_none_or(|b| b.as_slice().len() == weight.outs()), "bias length differs from the output width");
        if gemv {
            self.gemv(threads, job);
        } else if self.amx {
            self.gemm_amx(threads, job);
        } else {
            self.gemm(threads, job);
        }
    }

    fn gemv(&mut self, threads: &mut ThreadPool, mut job: Grouped<'_>) {
        let all = job.rows();
        let x = job.x;
        let groups = job.groups;
        let group = job.group;
        let add = job.add;
        let weight = group(0).weight;
        let cols = weight.cols();
        let dots = self.dots.filter(|_| weight.segments().iter().any(Segment::is_quantized));
        let blocks = cols / BLOCK;
        if let Some(dots) = dots {
            self.quantize(threads, dots, x, all.clone(), blocks);
        }
        let quantized = SendPtr(self.quantized.bytes().as_ptr().cast::<Block>());
        let mut base = x.row(all.start).as_ptr();
        let mut stride = x.cols();
        if weight.segments().iter().any(|s| !cols.is_multiple_of(s.group_len())) {
            // The packed weights are padded past the last column, so use a zero-padded copy of the input.
            stride = cols.next_multiple_of(DEPTH);
            let padded = &mut self.packed.f32s_mut()[..all.len() * stride];
            for (r, padded) in all.clone().zip(padded.chunks_exact_mut(stride)) {
                padded[..cols].copy_from_slice(&x.row(r)[..cols]);
                padded[cols..].fill(0.0);
            }
            base = padded.as_ptr();
        }
        let sums_stride = cols / SUM;
        if dots.is_none() && weight.segments().iter().any(Segment::is_quantized) {
            for (r, sums) in all.clone().zip(self.sums.f32s_mut().chunks_exact_mut(sums_stride)) {
                for (sum, x) in sums.iter_mut().zip(x.row(r).as_chunks::<SUM>().0) {
                    *sum = x.iter().sum();
                }
            }
        }
        let sums = SendPtr(self.sums.f32s().as_ptr());
        let base = SendPtr(base);
        let (target, out_stride) = job.target();
        let isa = self.isa;
        let scratch = Shared::new(&mut self.scratch);
        let panels = weight.panels();
        let multiply = |thread: usize, range: Range<usize>| {
            // SAFETY: concurrent threads have distinct indices, so their scratch buffers are disjoint.
            let scratch = unsafe { &mut scratch.range(thread..thread + 1)[0] }.f32s_mut().as_mut_ptr();
            each_group(range, panels, |index, range| {
                let Group { first, rows, weight, bias, .. } = group(index);
                let bias = bias.map(Vector::as_slice);
                let row = first - all.start;
                let out = target.as_ptr().wrapping_add(first * out_stride);
                weight.for_panels(range, |segment, panels| {
                    if let Some(dots) = dots.filter(|_| segment.is_quantized()) {
                        let x = quantized.get().wrapping_add(row * blocks);
                        let kernel = Int8Gemv {
                            segment,
                            panels,
                            x,
                            x_stride: blocks,
                            rows,
                            out,
                            out_stride,
                            bias,
                            add,
                            scratch,
                        };
                        // SAFETY: as for the f32 kernel below.
                        unsafe { kernel.run(dots) };
                        return;
                    }
                    let kernel = Gemv {
                        segment,
                        panels,
                        x: base.get().wrapping_add(row * stride),
                        x_stride: stride,
                        sums: sums.get().wrapping_add(row * sums_stride),
                        sums_stride,
                        rows,
                        out,
                        out_stride,
                        bias,
                        add,
                    };
                    // SAFETY: sizes were checked in `grouped`; different chunks write different output features or
                    // rows.
                    unsafe { kernel.run(isa) };
                });
            });
        };
        let all_panels = groups * panels;
        let min_grain = min_grain(weight);
        if all.len() <= STREAMING_ROWS {
            threads.run_guided(all_panels, min_grain, &multiply);
        } else {
            let grain = grain(weight, groups, threads.threads(), usize::MAX);
            threads.run(all_panels, grain.max(min_grain), &multiply);
        }
    }

    /// Quantizes the first `blocks` blocks of each row in `rows` to int8.
    fn quantize(&mut self, threads: &mut ThreadPool, dots: DotIsa, x: &Buffer, rows: Range<usize>, blocks: usize) {
        let bytes = &mut self.quantized.bytes_mut()[..rows.len() * blocks * size_of::<Block>()];
        let quantized = Shared::new(bytemuck::cast_slice_mut::<u8, Block>(bytes));
        threads.run(rows.len(), (1 << 14) / (blocks * BLOCK) + 1, &|_, range| {
            for r in range {
                // SAFETY: only this chunk of the parallel loop accesses row `r`.
                let out = unsafe { quantized.range(r * blocks..(r + 1) * blocks) };
                quantize(dots, x.row(rows.start + r), out);
            }
        });
    }

    fn gemm(&mut self, threads: &mut ThreadPool, mut job: Grouped<'_>) {
        let x = job.x;
        let groups = job.groups;
        let group = job.group;
        let add = job.add;
        let weight = group(0).weight;
        let cols = weight.cols();
        let isa = self.isa;
        let tiles = total_tiles(&job, TILE);
        let depths = cols.div_ceil(DEPTH);
        // Each row group's activations are packed as `[depths][tiles][DEPTH][TILE]`.
        let packed = Shared::new(&mut self.packed.f32s_mut()[..tiles * depths * TILE * DEPTH]);
        threads.run(tiles * depths, 4, &|_, range| {
            for i in range {
                let Group { first, rows, tiles: before, .. } = group(group_of(groups, group, i / depths));
                let own = rows.div_ceil(TILE);
                let depth = (i - before * depths) / own;
                let tile = (i - before * depths) % own;
                let kernel = PackTile {
                    x: x.as_slice()[(first + tile * TILE) * x.cols() + depth * DEPTH..].as_ptr(),
                    x_stride: x.cols(),
                    rows: TILE.min(rows - tile * TILE),
                    cols: DEPTH.min(cols - depth * DEPTH),
                    // SAFETY: only this chunk writes tile `i`.
                    out: unsafe { packed.range(i * TILE * DEPTH..(i + 1) * TILE * DEPTH) }.as_mut_ptr(),
                };
                // SAFETY: `grouped` checked that the rows and columns are in bounds.
                unsafe { dispatch(isa, kernel) };
            }
        });
        let (target, out_stride) = job.target();
        let scratch = Shared::new(&mut self.scratch);
        let panels = weight.panels();
        threads.run(groups * panels, grain(weight, groups, threads.threads(), 8), &|thread, range| {
            // SAFETY: concurrent threads have distinct indices, so their scratch buffers are disjoint.
            let scratch = unsafe { &mut scratch.range(thread..thread + 1)[0] };
            each_group(range, panels, |index, range| {
                let Group { first, rows, tiles, weight, bias } = group(index);
                weight.for_panels(range, |segment, panels| {
                    let kernel = Gemm {
                        segment,
                        panels,
                        x: packed.as_ptr().wrapping_add(tiles * depths * TILE * DEPTH),
                        rows,
                        cols,
                        out: target.as_ptr().wrapping_add(first * out_stride),
                        out_stride,
                        bias: bias.map(Vector::as_slice),
                        add,
                        scratch: scratch.f32s_mut().as_mut_ptr(),
                    };
                    // SAFETY: sizes were checked in `grouped` and the activations were packed above; different chunks
                    // write different output features or rows.
                    unsafe { dispatch(isa, kernel) };
                });
            });
        });
    }

    /// Like `gemm`, but in bf16 on AMX.
    fn gemm_amx(&mut self, threads: &mut ThreadPool, mut job: Grouped<'_>) {
        let x = job.x;
        let groups = job.groups;
        let group = job.group;
        let add = job.add;
        let weight = group(0).weight;
        let cols = weight.cols();
        let isa = self.isa;
        let tiles = total_tiles(&job, amx::TILE);
        let size = amx::packed_len(amx::TILE, cols);
        let packed: &mut [u16] = bytemuck::cast_slice_mut(&mut self.packed.bytes_mut()[..tiles * size * 2]);
        let packed = Shared::new(packed);
        threads.run(tiles, 1, &|_, range| {
            for i in range {
                let Group { first, rows, tiles: before, .. } = group(group_of(groups, group, i));
                let tile = i - before;
                let kernel = amx::PackTile {
                    x: x.as_slice()[(first + tile * amx::TILE) * x.cols()..].as_ptr(),
                    x_stride: x.cols(),
                    rows: amx::TILE.min(rows - tile * amx::TILE),
                    cols,
                    // SAFETY: only this chunk writes tile `i`.
                    out: unsafe { packed.range(size * i..size * (i + 1)) }.as_mut_ptr(),
                };
                // SAFETY: `grouped` checked that the rows and columns are in bounds.
                unsafe { dispatch(isa, kernel) };
            }
        });
        let (target, out_stride) = job.target();
        let scratch = Shared::new(&mut self.scratch);
        let panels = weight.panels();
        threads.run(groups * panels, grain(weight, groups, threads.threads(), 8), &|thread, range| {
            // SAFETY: concurrent threads have distinct indices, so their scratch buffers are disjoint.
            let scratch = unsafe { &mut scratch.range(thread..thread + 1)[0] };
            each_group(range, panels, |index, range| {
                let Group { first, rows, tiles, weight, bias } = group(index);
                weight.for_panels(range, |segment, panels| {
                    let kernel = AmxGemm {
                        segment,
                        panels,
                        x: packed.as_ptr().wrapping_add(tiles * size),
                        rows,
                        cols,
                        out: target.as_ptr().wrapping_add(first * out_stride),
                        out_stride,
                        bias: bias.map(Vector::as_slice),
                        add,
                        scratch: scratch.bytes_mut().as_mut_ptr(),
                    };
                    // SAFETY: sizes were checked in `grouped`, scratch was sized in `reserve`, the activations were
                    // packed above, and AMX was enabled in `new`; different chunks write different output features or
                    // rows.
                    unsafe { dispatch(isa, kernel) };
                });
            });
        });
    }
}

fn total_tiles(job: &Grouped<'_>, tile: usize) -> usize {
    let last = (job.group)(job.groups - 1);
    last.tiles + last.rows.div_ceil(tile)
}

/// Finds the row group that contains row tile `tile` by binary search.
fn group_of(groups: usize, group: &GroupAt<'_>, tile: usize) -> usize {
    let mut low = 0;
    let mut high = groups;
    while high - low > 1 {
        let middle = (low + high) / 2;
        if group(middle).tiles <= tile {
            low = middle;
        } else {
            high = middle;
        }
    }
    low
}

/// Weight panels that a thread claims at a time: at most `limit`, and few enough that all threads finish together.
fn grain(weight: &Matrix, groups: usize, threads: usize, limit: usize) -> usize {
    (groups * weight.panels() / (threads * 8)).clamp(1, limit)
}

/// Minimum weight panels that a thread claims (about 16 KiB), so that reading them takes longer than claiming them.
fn min_grain(weight: &Matrix) -> usize {
    ((16 << 10) / (weight.bytes() / weight.panels()).max(1)).max(1)
}

/// A read-only pointer shared by the threads of a parallel loop.
#[derive(Clone, Copy)]
pub(super) struct SendPtr<T>(pub *const T);

impl<T> SendPtr<T> {
    /// A method rather than field access, so that closures capture the whole `SendPtr`.
    pub fn get(self) -> *const T {
        self.0
    }
}

// SAFETY: the pointee is only read, and the caller of the parallel loop keeps it alive.
unsafe impl<T: Sync> Send for SendPtr<T> {}
// SAFETY: as above.
unsafe impl<T: Sync> Sync for SendPtr<T> {}
