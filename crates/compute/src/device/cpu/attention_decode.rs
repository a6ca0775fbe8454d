//! Decode MicroAttention: one row with a few query vectors per KV head, using online softmax. It is bound by memory
//! bandwidth, so keys and values are read once for all query vectors of a KV head.
#![allow(unsafe_code)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use distkv_kv::rblock::{KvDtype, KvRun};

use super::attention::{PAD, Partials};
use super::kv_view::{KvView, load, load_pair, paired, upcast, upcast_pairs};
use super::simd::{Kernel, Simd, lanes};
use crate::device::Window;

/// Attention of all query heads of one row over a list of KV runs.
pub(super) struct Decode<'a> {
    pub kv: KvView,
    /// The row's fused QKV, query heads first.
    pub q: *const f32,
    pub position: u32,
    /// Query heads per KV head (GQA group size).
    pub group: usize,
    /// Softmax scale times log2(e), so that the kernel can use `exp2`.
    pub scale: f32,
    pub window: Option<Window>,
    pub runs: &'a [KvRun],
    /// Scratch of [`Decode::scratch`] elements.
    pub scratch: *mut f32,
    pub partials: Partials,
    /// Index of head 0's partial.
    pub first: usize,
}

/// Tokens whose values are accumulated per pass.
const VALUES: usize = 16;
/// Bytes of query vectors and accumulators per pass: small enough to stay in L1 while keys and values stream through.
const L1_BUDGET: usize = 5 << 10;

impl Decode<'_> {
    /// Number of f32 scratch elements for up to `vectors` query vectors per KV head.
    pub fn scratch(kv_heads: usize, vectors: usize, padded: usize, block_tokens: usize) -> usize {
        let tokens = block_tokens.next_multiple_of(PAD);
        2 * kv_heads * vectors * padded + 2 * kv_heads * vectors + kv_heads * vectors * tokens + PAD * padded + 4 * PAD
    }
}

impl Kernel for Decode<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        // bf16 KV, the common case, gets a specialized kernel; the other KV dtypes share a generic one.
        // SAFETY: the caller guarantees that the pointer fields have their documented shapes.
        unsafe {
            if self.kv.dtype == KvDtype::Bf16 && self.kv.head_dim.is_multiple_of(2 * S::LANES) && !S::PLAIN {
                self.attend::<S, true>(KvDtype::Bf16);
            } else {
                self.attend::<S, false>(self.kv.dtype);
            }
        }
    }
}

impl Decode<'_> {
    /// Attends with all KV heads. With `PAIRED`, query and output vectors are stored in the order that a pairwise bf16
    /// upcast produces: in each `2 · LANES` elements, the even ones first.
    #[inline(always)]
    unsafe fn attend<S: Simd, const PAIRED: bool>(&self, dtype: KvDtype) {
        // Process only as many KV heads per pass as fit the L1 budget.
        let each = 2 * self.group * self.kv.head_dim.next_multiple_of(PAD) * size_of::<f32>();
        let passes = self.kv.kv_heads.div_ceil((L1_BUDGET / each).max(1));
        for pass in 0..passes {
            let cut = |pass: usize| self.kv.kv_heads * pass / passes;
            // SAFETY: the pointer fields and the scratch buffer are valid, as in `run`.
            unsafe { self.attend_heads::<S, PAIRED>(dtype, cut(pass), cut(pass + 1)) };
        }
    }

    /// Processes KV heads `from..to`.
    #[inline(always)]
    unsafe fn attend_heads<S: Simd, const PAIRED: bool>(&self, dtype: KvDtype, from: usize, to: usize) {
        let kv = &self.kv;
        let d = kv.head_dim;
        let padded = kv.head_dim.next_multiple_of(PAD);
        let vectors = self.group;
        let heads = to - from;
        let all = heads * vectors;
        let tokens = kv.block_tokens.next_multiple_of(PAD);
        // SAFETY: `Decode::scratch` sizes the scratch buffer for all of these arrays.
        unsafe {
            let q = self.scratch;
            let acc = q.add(all * padded);
            let stats = acc.add(all * padded);
            // Keys upcast to f32, `[padded / LANES][LANES tokens][LANES]`.
            let tile = stats.add((2 * all).next_multiple_of(PAD));
            let scores = tile.add(PAD * padded);
            // Load the scaled query vectors, grouped by KV head, and reset the accumulators.
            for v in 0..all {
                let row = self.q.add((from * vectors + v) * d);
                for i in 0..padded {
                    let x = if i < d { *row.add(i) * self.scale } else { 0.0 };
                    *q.add(v * padded + if PAIRED { paired::<S>(i) } else { i }) = x;
                }
                *stats.add(2 * v) = f32::NEG_INFINITY;
                *stats.add(2 * v + 1) = 0.0;
            }
            for i in 0..all * padded {
                *acc.add(i) = 0.0;
            }
            for (index, run) in self.runs.iter().enumerate() {
                let (low, high) = self.visible(run);
                if low >= high {
                    continue;
                }
                let keys = kv.block(run).wrapping_add(from * kv.head_bytes);
                let values = keys.wrapping_add(kv.kv_heads * kv.head_bytes);
                let next =
                    self.runs.get(index + 1).map_or(keys, |next| kv.block(next).wrapping_add(from * kv.head_bytes));
                // Prefetch this block's values while reading its keys, and the next block's keys while reading the
                // values: early enough to hide memory latency, late enough to stay in cache.
                let ahead = values as isize - keys as isize;
                // The rest of the run belongs to later rows of the step.
                let count = high;
                // Score all heads first, so that their exponentials overlap in the pipeline.
                for head in 0..heads {
                    let q = q.add(head * vectors * padded);
                    let scores = scores.add(head * vectors * tokens);
                    for first in (0..count).step_by(S::LANES) {
                        let keys = keys.wrapping_add(head * kv.head_bytes + first * kv.row_bytes());
                        let count = (count - first).min(S::LANES);
                        self.score::<S, PAIRED>(dtype, keys, ahead, count, q, tile, scores.add(first), tokens);
                    }
                }
                for head in 0..heads {
                    let acc = acc.add(head * vectors * padded);
                    let scores = scores.add(head * vectors * tokens);
                    self.online_softmax::<S>(run, scores, tokens, stats.add(2 * head * vectors), acc);
                }
                let ahead = (next as isize).wrapping_sub(values as isize);
                for head in 0..heads {
                    let acc = acc.add(head * vectors * padded);
                    let scores = scores.add(head * vectors * tokens);
                    for first in (0..count).step_by(VALUES) {
                        let values = values.wrapping_add(head * kv.head_bytes + first * kv.row_bytes());
                        let count = (count - first).min(VALUES);
                        let mut v = 0;
                        while v < vectors {
                            let acc = acc.add(v * padded);
                            let weights = scores.add(v * tokens + first);
                            v += match vectors - v {
                                1 => self.add_values::<S, 1, PAIRED>(dtype, values, ahead, count, weights, tokens, acc),
                                2 => self.add_values::<S, 2, PAIRED>(dtype, values, ahead, count, weights, tokens, acc),
                                3 => self.add_values::<S, 3, PAIRED>(dtype, values, ahead, count, weights, tokens, acc),
                                _ => self.add_values::<S, 4, PAIRED>(dtype, values, ahead, count, weights, tokens, acc),
                            };
                        }
                    }
                }
            }
            let first = self.first + from * vectors;
            for v in 0..all {
                let to = self.partials.o.add((first + v) * padded);
                for i in 0..d {
                    *to.add(i) = *acc.add(v * padded + if PAIRED { paired::<S>(i) } else { i });
                }
            }
            std::ptr::copy_nonoverlapping(stats, self.partials.stats.add(2 * first), 2 * all);
        }
    }

    /// The token range of a KV run that the causal mask and sliding window leave visible.
    #[inline(always)]
    fn visible(&self, run: &KvRun) -> (usize, usize) {
        let position = i64::from(self.position);
        let start = i64::from(run.position);
        let low = self.window.map_or(0, |window| window.start(self.position).saturating_sub(run.position));
        let high = (position + 1 - start).clamp(0, i64::from(run.tokens));
        (low as usize, high as usize)
    }

    /// Scores all query vectors of a KV head against up to LANES keys.
    #[inline(always)]
    #[allow(clippy::too_many_arguments)]
    unsafe fn score<S: Simd, const PAIRED: bool>(
        &self,
        dtype: KvDtype,
        keys: *const u8,
        ahead: isize,
        count: usize,
        q: *const f32,
        tile: *mut f32,
        scores: *mut f32,
        tokens: usize,
    ) {
        let d = self.kv.head_dim;
        let padded = self.kv.head_dim.next_multiple_of(PAD);
        let row = self.kv.row_bytes();
        let width = d.next_multiple_of(S::LANES);
        if PAIRED && S::LANES == 8 {
            // With 8-lane vectors, score a few query vectors at a time without upcasting the keys into a tile.
            let mut v = 0;
            while v < self.group {
                let q = q.wrapping_add(v * padded);
                let scores = scores.wrapping_add(v * tokens);
                // SAFETY: the callee has the same requirements as this function.
                v += unsafe {
                    match self.group - v {
                        1 => self.score_in_registers::<S, 1>(keys, ahead, count, q, tile, scores, tokens),
                        2 => self.score_in_registers::<S, 2>(keys, ahead, count, q, tile, scores, tokens),
                        3 => self.score_in_registers::<S, 3>(keys, ahead, count, q, tile, scores, tokens),
                        _ => self.score_in_registers::<S, 4>(keys, ahead, count, q, tile, scores, tokens),
                    }
                };
            }
            return;
        }
        // SAFETY: `keys` holds `count` keys; `tile` and `scores` are the scratch arrays of `attend_heads`. Tile rows
        // beyond `count` hold stale keys, whose scores are masked.
        unsafe {
            for t in 0..count {
                let key = keys.wrapping_add(t * row);
                let next = key.wrapping_offset(ahead);
                let out = tile.wrapping_add(t * S::LANES);
                if PAIRED {
                    upcast_pairs::<S>(key, d, next, out, S::LANES * S::LANES);
                } else {
                    upcast::<S>(key, d, dtype, next, out, S::LANES * S::LANES);
                }
            }
            for v in 0..self.group {
                let q = q.add(v * padded);
                let mut sums = [S::splat(0.0); 16];
                let mut at = tile.cast_const();
                for i in (0..width).step_by(S::LANES) {
                    let x = S::load(q.wrapping_add(i));
                    for t in 0..S::LANES {
                        sums[t] = S::fma(S::load(at.wrapping_add(t * S::LANES)), x, sums[t]);
                    }
                    at = at.wrapping_add(S::LANES * S::LANES);
                }
                S::store(scores.add(v * tokens), S::sums(&sums));
            }
        }
    }

    /// Like `score`, for `N` query vectors and paired bf16 keys. Two keys at a time stay in registers, and only the
    /// sums go through memory. Returns `N`.
    #[inline(always)]
    #[allow(clippy::too_many_arguments)]
    unsafe fn score_in_registers<S: Simd, const N: usize>(
        &self,
        keys: *const u8,
        ahead: isize,
        count: usize,
        q: *const f32,
        tile: *mut f32,
        scores: *mut f32,
        tokens: usize,
    ) -> usize {
        let d = self.kv.head_dim;
        let padded = self.kv.head_dim.next_multiple_of(PAD);
        let row = self.kv.row_bytes();
        // SAFETY: as in `score`; the tile holds LANES sums per query vector.
        unsafe {
            for t in (0..count).step_by(2) {
                // If `count` is odd, the last key is paired with itself.
                let first = keys.wrapping_add(t * row);
                let second = keys.wrapping_add((t + 1).min(count - 1) * row);
                let mut sums = [[S::splat(0.0); N]; 2];
                for i in (0..d).step_by(2 * S::LANES) {
                    S::prefetch(first.wrapping_offset(ahead).wrapping_add(2 * i));
                    S::prefetch(second.wrapping_offset(ahead).wrapping_add(2 * i));
                    let (even0, odd0) = load_pair::<S>(first, i);
                    let (even1, odd1) = load_pair::<S>(second, i);
                    for n in 0..N {
                        let x = S::load(q.wrapping_add(n * padded + i));
                        sums[0][n] = S::fma(even0, x, sums[0][n]);
                        sums[1][n] = S::fma(even1, x, sums[1][n]);
                        let x = S::load(q.wrapping_add(n * padded + i + S::LANES));
                        sums[0][n] = S::fma(odd0, x, sums[0][n]);
                        sums[1][n] = S::fma(odd1, x, sums[1][n]);
                    }
                }
                for n in 0..N {
                    S::store(tile.wrapping_add((n * S::LANES + t) * S::LANES), sums[0][n]);
                    S::store(tile.wrapping_add((n * S::LANES + t + 1) * S::LANES), sums[1][n]);
                }
            }
            for n in 0..N {
                let mut sums = [S::splat(0.0); 16];
                for t in 0..S::LANES {
                    sums[t] = S::load(tile.wrapping_add((n * S::LANES + t) * S::LANES));
                }
                S::store(scores.add(n * tokens), S::sums(&sums));
            }
        }
        N
    }

    /// Online softmax update: turns scores into weights relative to the running maxima, and rescales the accumulators
    /// whose maximum grew.
    #[inline(always)]
    unsafe fn online_softmax<S: Simd>(
        &self,
        run: &KvRun,
        scores: *mut f32,
        tokens: usize,
        stats: *mut f32,
        acc: *mut f32,
    ) {
        let padded = self.kv.head_dim.next_multiple_of(PAD);
        let (low, high) = self.visible(run);
        let width = high.next_multiple_of(S::LANES);
        // SAFETY: the pointers are the scratch arrays of `attend_heads`.
        unsafe {
            for v in 0..self.group {
                let scores = scores.add(v * tokens);
                for t in 0..low.min(width) {
                    *scores.add(t) = f32::NEG_INFINITY;
                }
                for t in high..width {
                    *scores.add(t) = f32::NEG_INFINITY;
                }
                let mut largest = S::load(scores);
                for t in (S::LANES..width).step_by(S::LANES) {
                    largest = S::max(largest, S::load(scores.add(t)));
                }
                let old = *stats.add(2 * v);
                let sum = *stats.add(2 * v + 1);
                let max = old.max(S::largest(largest));
                // If no key is visible yet, the maximum is −∞; any finite base avoids NaN.
                let base = S::splat(max.max(f32::MIN));
                let mut total = S::splat(0.0);
                for t in (0..width).step_by(S::LANES) {
                    let weight = S::exp2(S::sub(S::load(scores.add(t)), base));
                    total = S::add(total, weight);
                    S::store(scores.add(t), weight);
                }
                let mut kept = sum;
                if max > old {
                    let factor = (old - max).exp2();
                    kept *= factor;
                    if sum > 0.0 {
                        for i in (0..padded).step_by(S::LANES) {
                            let at = acc.add(v * padded + i);
                            S::store(at, S::mul(S::load(at), S::splat(factor)));
                        }
                    }
                }
                *stats.add(2 * v) = max;
                *stats.add(2 * v + 1) = kept + S::sum(total);
            }
        }
    }

    /// Adds one KV block's values, weighted by softmax, to the outputs of `N` query vectors. Returns `N`.
    #[inline(always)]
    #[allow(clippy::too_many_arguments)]
    unsafe fn add_values<S: Simd, const N: usize, const PAIRED: bool>(
        &self,
        dtype: KvDtype,
        values: *const u8,
        ahead: isize,
        count: usize,
        weights: *const f32,
        tokens: usize,
        acc: *mut f32,
    ) -> usize {
        let d = self.kv.head_dim;
        let padded = self.kv.head_dim.next_multiple_of(PAD);
        let row = self.kv.row_bytes();
        // SAFETY: `values` holds `count` rows; `weights` and `acc` are the scratch arrays of `attend_heads`.
        unsafe {
            let mut i = 0;
            while i + 4 * S::LANES <= d && S::LANES == 16 {
                self.add_columns::<S, N, 4, PAIRED>(dtype, values, ahead, count, weights, tokens, acc, i);
                i += 4 * S::LANES;
            }
            while i + 2 * S::LANES <= d {
                self.add_columns::<S, N, 2, PAIRED>(dtype, values, ahead, count, weights, tokens, acc, i);
                i += 2 * S::LANES;
            }
            while i + S::LANES <= d {
                self.add_columns::<S, N, 1, false>(dtype, values, ahead, count, weights, tokens, acc, i);
                i += S::LANES;
            }
            if i < d {
                // Tail of a head dimension that is not a multiple of LANES.
                let mut end = [0.0f32; 16];
                for t in 0..count {
                    let from = values.add(t * row + i * dtype.size());
                    upcast::<S>(from, d - i, dtype, from.wrapping_offset(ahead), end.as_mut_ptr(), S::LANES);
                    for n in 0..N {
                        for (j, x) in end.iter().enumerate().take(d - i) {
                            *acc.add(n * padded + i + j) += *weights.add(n * tokens + t) * x;
                        }
                    }
                }
            }
        }
        N
    }

    #[inline(always)]
    #[allow(clippy::too_many_arguments)]
    unsafe fn add_columns<S: Simd, const N: usize, const C: usize, const PAIRED: bool>(
        &self,
        dtype: KvDtype,
        values: *const u8,
        ahead: isize,
        count: usize,
        weights: *const f32,
        tokens: usize,
        acc: *mut f32,
        i: usize,
    ) {
        let padded = self.kv.head_dim.next_multiple_of(PAD);
        let row = self.kv.row_bytes();
        // SAFETY: as in `add_values`.
        unsafe {
            // If registers allow, use two sets of accumulators to hide FMA latency.
            let sets = if S::LANES == 8 && N * C <= 6 { 2 } else { 1 };
            let mut sums = [[[S::splat(0.0); C]; N]; 2];
            for n in 0..N {
                for c in 0..C {
                    sums[0][n][c] = S::load(acc.add(n * padded + i + c * S::LANES));
                }
            }
            let mut column = values.wrapping_add(i * dtype.size());
            // Prefetch in address order, although the values are read column by column.
            let part = C * S::LANES * dtype.size();
            let mut next = values.wrapping_offset(ahead).wrapping_add(i * dtype.size() * count);
            let mut weights: [*const f32; N] = lanes!([weights; N], n => weights.wrapping_add(n * tokens));
            let mut left = count;
            while left > 0 {
                for set in 0..sets {
                    if left == 0 {
                        break;
                    }
                    left -= 1;
                    for line in (0..part).step_by(64) {
                        S::prefetch(next.wrapping_add(line));
                    }
                    next = next.wrapping_add(part);
                    let mut x = [S::splat(0.0); C];
                    for c in (0..C).step_by(2) {
                        if PAIRED {
                            (x[c], x[c + 1]) = load_pair::<S>(column, c * S::LANES);
                        } else {
                            x[c] = load::<S>(column, c * S::LANES, dtype);
                            if c + 1 < C {
                                x[c + 1] = load::<S>(column, (c + 1) * S::LANES, dtype);
                            }
                        }
                    }
                    for n in 0..N {
                        let weight = S::splat(*weights[n]);
                        weights[n] = weights[n].wrapping_add(1);
                        for c in 0..C {
                            sums[set][n][c] = S::fma(x[c], weight, sums[set][n][c]);
                        }
                    }
                    column = column.wrapping_add(row);
                }
            }
            if sets == 2 {
                for n in 0..N {
                    for c in 0..C {
                        sums[0][n][c] = S::add(sums[0][n][c], sums[1][n][c]);
                    }
                }
            }
            for n in 0..N {
                for c in 0..C {
                    S::store(acc.add(n * padded + i + c * S::LANES), sums[0][n][c]);
                }
            }
        }
    }
}
