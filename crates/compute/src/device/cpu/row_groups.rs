//! An encoder's f32 weights in the layout of a [`Microkernel`], and their matmul on the thread pool.
//!
//! A thread takes a group of rows through all weights, so its activations stay in L2 and the weights stream by in memory
//! order. A row's result does not depend on the other rows or on the number of threads.
#![allow(unsafe_code)]

use super::buffer::{Arena, ArenaSlice, Buffer, Shared};
use super::threads::ThreadPool;
use super::wide_gemm::Wide;
use super::winograd::Winograd;
use crate::device::Result;
use crate::device::tensor::{DType, RawTensor};

/// The most rows of a group.
const GROUP_ROWS: usize = 120;
/// With fewer rows for each thread, reading the weights would take longer than multiplying, so the threads divide the
/// output features instead.
const MIN_GROUP_ROWS: usize = 40;
/// The largest [`Microkernel::DEPTH`].
const MAX_DEPTH: usize = 384;
/// The numbers of input features must be multiples of this.
const COLS: usize = 8;

/// Multiplies tiles of activations with a strip of weights, for one block of input features.
pub(super) trait Microkernel {
    /// Rows of a register tile.
    const TILE: usize;
    /// Output features of a register tile.
    const STRIP: usize;
    /// Input features of a block.
    const DEPTH: usize;
    /// One block of the activations of [`TILE`](Self::TILE) rows.
    type Tile: bytemuck::Pod;

    /// True if this CPU can run the kernel.
    fn is_supported() -> bool;

    /// The f32 elements of a packed strip with `cols` input features.
    fn strip_len(cols: usize) -> usize;

    /// Packs one output feature's `weights` into `lane` of a strip.
    fn pack_weights(weights: &[f32], lane: usize, strip: &mut [f32]);

    /// Packs a block of activations into `row` of a tile, and prefetches as many from `next` on.
    ///
    /// # Safety
    /// The CPU must be [supported](Self::is_supported).
    unsafe fn pack(tile: &mut Self::Tile, row: usize, x: &[f32], next: *const f32);

    /// `out (+)= tiles · strip (+ bias)`. Meanwhile it prefetches the strip that follows in memory.
    ///
    /// # Safety
    /// The CPU must be [supported](Self::is_supported), and `out` must be valid for its rows.
    unsafe fn multiply(tiles: &[Self::Tile], strip: &[f32], out: Output<'_>);
}

/// The result of one strip of weights for some rows.
pub(super) struct Output<'a> {
    /// The first row's features.
    pub at: *mut f32,
    pub stride: usize,
    pub rows: usize,
    /// One value for each feature of the strip.
    pub bias: Option<&'a [f32]>,
    /// Accumulate instead of overwriting.
    pub add: bool,
}

/// Changes a copy of the input features of a row, given that row and the first feature's index, before they are used.
pub(super) type Prologue<'a> = dyn Fn(usize, usize, &mut [f32]) + Sync + 'a;

#[derive(Clone, Copy, Debug)]
pub(super) enum Method {
    Winograd,
    Wide,
}

pub struct GroupMatrix {
    method: Method,
    /// For each block of input features, all strips of output features.
    data: ArenaSlice,
    outs: usize,
    cols: usize,
}

/// Each thread's packed activations.
#[derive(Default)]
pub(super) struct Scratch(Vec<Vec<CacheLine>>);

#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C, align(64))]
struct CacheLine([f32; 16]);

impl GroupMatrix {
    /// Stacks `parts`, which [`check`](super::matrix::check) has accepted. Returns `None` if the kernels do not support
    /// this CPU, or their dtype or shape.
    pub(super) fn new(
        method: Method,
        parts: &[RawTensor<'_>],
        arena: &mut Arena,
        threads: &mut ThreadPool,
    ) -> Result<Option<Self>> {
        match method {
            Method::Winograd => Self::pack::<Winograd>(method, parts, arena, threads),
            Method::Wide => Self::pack::<Wide>(method, parts, arena, threads),
        }
    }

    fn pack<K: Microkernel>(
        method: Method,
        parts: &[RawTensor<'_>],
        arena: &mut Arena,
        threads: &mut ThreadPool,
    ) -> Result<Option<Self>> {
        let outs = parts.iter().map(|part| part.rows).sum::<usize>();
        let cols = parts.first().map_or(0, |part| part.cols);
        let is_shaped = outs > 0 && outs.is_multiple_of(K::STRIP) && cols.is_multiple_of(COLS);
        if !is_shaped || parts.iter().any(|part| part.dtype != DType::F32) || !K::is_supported() {
            return Ok(None);
        }
        let rows: Vec<&[u8]> = parts.iter().flat_map(|part| part.bytes.chunks_exact(4 * cols)).collect();
        let strips = outs / K::STRIP;
        let mut data = arena.alloc(4 * blocks::<K>(cols).map(|(_, len)| strips * K::strip_len(len)).sum::<usize>())?;
        let target = Shared::new(bytemuck::cast_slice_mut::<u8, f32>(data.bytes_mut()));
        threads.run(strips, 1, &|_, range| {
            let mut weights = vec![0.0; cols];
            for out in range.start * K::STRIP..range.end * K::STRIP {
                bytemuck::cast_slice_mut(&mut weights).copy_from_slice(rows[out]);
                for (first, len) in blocks::<K>(cols) {
                    let at = offset::<K>(strips, (first, len), out / K::STRIP);
                    // SAFETY: each strip is packed by one thread.
                    let strip = unsafe { target.range(at..at + K::strip_len(len)) };
                    K::pack_weights(&weights[first..first + len], out % K::STRIP, strip);
                }
            }
        });
        Ok(Some(Self { method, data, outs, cols }))
    }

    /// `out[r] (+)= prologue(x[r]) · Wᵀ (+ bias)`. Further columns of `x` are ignored.
    pub(super) fn multiply(
        &self,
        workers: (&mut ThreadPool, &mut Scratch),
        input: (&Buffer, usize),
        prologue: Option<&Prologue<'_>>,
        bias: Option<&[f32]>,
        add: bool,
        out: &mut Buffer,
    ) {
        match self.method {
            Method::Winograd => self.multiply_by::<Winograd>(workers, input, prologue, bias, add, out),
            Method::Wide => self.multiply_by::<Wide>(workers, input, prologue, bias, add, out),
        }
    }

    fn multiply_by<K: Microkernel>(
        &self,
        (threads, scratch): (&mut ThreadPool, &mut Scratch),
        (x, rows): (&Buffer, usize),
        prologue: Option<&Prologue<'_>>,
        bias: Option<&[f32]>,
        add: bool,
        out: &mut Buffer,
    ) {
        let is_shaped =
            x.cols() >= self.cols && out.cols() == self.outs && bias.is_none_or(|bias| bias.len() == self.outs);
        assert!(is_shaped && (1..=x.rows().min(out.rows())).contains(&rows), "matmul: shape mismatch");
        let count = threads.threads();
        let tiles = rows.div_ceil(K::TILE);
        let strips = self.outs / K::STRIP;
        let groups = rows.div_ceil(GROUP_ROWS).next_multiple_of(count).min((rows / MIN_GROUP_ROWS).max(1));
        let parts = count.div_ceil(groups).min(strips);
        let lines = GROUP_ROWS / K::TILE * size_of::<K::Tile>() / size_of::<CacheLine>();
        scratch.0.resize_with(count, Vec::new);
        scratch.0.iter_mut().for_each(|scratch| scratch.resize(lines, CacheLine([0.0; 16])));
        let scratch = Shared::new(&mut scratch.0);
        let target = Shared::new(out.as_mut_slice());
        let weights: &[f32] = bytemuck::cast_slice(self.data.bytes());
        threads.run(groups * parts, 1, &|thread, tasks| {
            // SAFETY: concurrent threads have distinct indices, so their scratch buffers are disjoint.
            let packed: &mut [K::Tile] = bytemuck::cast_slice_mut(unsafe { &mut scratch.range(thread..thread + 1)[0] });
            for (group, part) in tasks.map(|task| (task / parts, task % parts)) {
                let rows = tiles * group / groups * K::TILE..rows.min(tiles * (group + 1) / groups * K::TILE);
                let packed = &mut packed[..rows.len().div_ceil(K::TILE)];
                let mut changed = [0.0; MAX_DEPTH];
                for (first, len) in blocks::<K>(self.cols) {
                    for (index, row) in rows.clone().enumerate() {
                        let mut features = &x.row(row)[first..first + len];
                        let next = features.as_ptr().wrapping_add(2 * x.cols());
                        if let Some(prologue) = prologue {
                            changed[..len].copy_from_slice(features);
                            prologue(row, first, &mut changed[..len]);
                            features = &changed[..len];
                        }
                        // SAFETY: `new` checked the CPU.
                        unsafe { K::pack(&mut packed[index / K::TILE], index % K::TILE, features, next) };
                    }
                    for strip in strips * part / parts..strips * (part + 1) / parts {
                        let output = Output {
                            at: target.as_ptr().wrapping_add(rows.start * self.outs + strip * K::STRIP),
                            stride: self.outs,
                            rows: rows.len(),
                            bias: bias.filter(|_| first == 0).map(|bias| &bias[strip * K::STRIP..][..K::STRIP]),
                            add: add || first > 0,
                        };
                        let strip = &weights[offset::<K>(strips, (first, len), strip)..][..K::strip_len(len)];
                        // SAFETY: the CPU and the sizes were checked, and only this task writes these rows of the strip.
                        unsafe { K::multiply(packed, strip, output) };
                    }
                }
            }
        });
    }
}

/// The first input feature and the length of each block.
fn blocks<K: Microkernel>(cols: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..cols).step_by(K::DEPTH).map(move |first| (first, K::DEPTH.min(cols - first)))
}

/// Where `strip`, one of `strips`, begins for this block.
fn offset<K: Microkernel>(strips: usize, (first, len): (usize, usize), strip: usize) -> usize {
    first / K::DEPTH * strips * K::strip_len(K::DEPTH) + strip * K::strip_len(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows of very different sizes, some with outliers, with only positive numbers, or with only zeros.
    fn matrix(rows: usize, cols: usize, mut seed: u64) -> Vec<f32> {
        let mut element = |row: usize, col: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let value = ((seed >> 40) as f32 / (1 << 23) as f32 - 1.0) * 10f32.powi(row as i32 % 7 * 2 - 6);
            match row % 5 {
                1 if col % 100 < 2 => 1000.0 * value,
                2 => value.abs(),
                3 if col < Winograd::DEPTH => 0.0,
                _ => value,
            }
        };
        (0..rows * cols).map(|index| element(index / cols, index % cols)).collect()
    }

    #[test]
    fn the_error_is_a_few_roundings_of_the_lengths_of_the_operands() {
        assert_small_error::<Winograd>(Method::Winograd);
        assert_small_error::<Wide>(Method::Wide);
    }

    fn assert_small_error<K: Microkernel>(method: Method) {
        let mut threads = ThreadPool::new(3, false).unwrap();
        for (rows, strips, cols) in [(1, 1, 8), (7, 3, 200), (83, 2, 384), (401, 1, 1000)] {
            let outs = strips * K::STRIP;
            let weights = matrix(outs, cols, 1);
            let bias = matrix(1, outs, 2);
            let mut x = Buffer::new(rows, cols).unwrap();
            x.as_mut_slice().copy_from_slice(&matrix(rows, cols, 3));
            let bytes = bytemuck::cast_slice(&weights);
            let tensor = RawTensor { dtype: DType::F32, rows: outs, cols, bytes, stored: None, scales: None };
            let packed = GroupMatrix::new(method, &[tensor], &mut Arena::default(), &mut threads).unwrap();
            assert_eq!(packed.is_some(), K::is_supported());
            let (Some(packed), mut out) = (packed, Buffer::new(rows + 1, outs).unwrap()) else { continue };
            // The second pass adds twice as much.
            let double = |_: usize, _: usize, x: &mut [f32]| x.iter_mut().for_each(|x| *x *= 2.0);
            packed.multiply((&mut threads, &mut Scratch::default()), (&x, rows), None, Some(&bias), false, &mut out);
            packed.multiply((&mut threads, &mut Scratch::default()), (&x, rows), Some(&double), None, true, &mut out);
            let dot = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| f64::from(*a) * f64::from(*b)).sum::<f64>();
            for (row, (col, w)) in (0..rows).flat_map(|row| weights.chunks(cols).enumerate().map(move |it| (row, it))) {
                let x = x.row(row);
                let bias = f64::from(bias[col]);
                let error = (f64::from(out.row(row)[col]) - 3.0 * dot(x, w) - bias).abs();
                let size = 3.0 * (dot(x, x) * dot(w, w)).sqrt() + bias.abs();
                assert!(error <= 8.0 * f64::from(f32::EPSILON) * size, "{cols}: {row}, {col}: {}", error / size);
            }
            assert!(out.row(rows).iter().all(|x| *x == 0.0), "a row beyond the last was written");
        }
    }
}
