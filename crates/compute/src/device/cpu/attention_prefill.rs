//! Prefill MicroAttention: many query vectors per KV head, tiled with online softmax as in FlashAttention. It is
//! compute-bound. Each query vector is a SIMD lane, and a panel of 32 is multiplied by one key element at a time, so
//! scores need no horizontal sum, softmax is element-wise, and the weights feed the second GEMM directly.
#![allow(unsafe_code)]
// Index loops instead of iterators: closures do not inherit the kernel's target features.
#![allow(clippy::needless_range_loop)]

use distkv_kv::rblock::KvRun;

use super::attention::{Partials, Stats};
use super::gemm::micro;
use super::kv_view::{KvView, upcast};
use super::simd::{Kernel, PANEL, Simd};
use crate::device::Window;

/// Query vectors per work item.
pub(super) const LANES: usize = 2 * PANEL;
const PANELS: usize = LANES / PANEL;
/// Tokens per KV tile.
const TOKENS: usize = 32;
/// Token positions per KV span. Attention over each span is computed separately, then merged with [`Stats::add`].
pub(super) const SPAN: u32 = 1024;

/// Attention of up to `LANES` query vectors of one KV head over a list of KV runs.
pub(super) struct Prefill<'a> {
    pub kv: KvView,
    /// Queries of the sequence, with row stride `q_stride`.
    pub q: *const f32,
    pub q_stride: usize,
    /// KV head.
    pub head: usize,
    /// First query vector: `row · group + head in group`.
    pub lane: usize,
    /// Number of query vectors (one per SIMD lane), 1 ..= LANES.
    pub lanes: usize,
    /// Position of the sequence's first row.
    pub position: u32,
    /// Query heads per KV head (GQA group size).
    pub group: usize,
    /// Softmax scale times log2(e), so that the kernel can use `exp2`.
    pub scale: f32,
    pub window: Option<Window>,
    pub runs: &'a [KvRun],
    /// Scratch of [`Prefill::scratch`] elements.
    pub scratch: *mut f32,
    pub partials: Partials,
    /// Index of the partial for row 0 and head 0; partials are row-major.
    pub first: usize,
    /// Merge into the partials of earlier KV spans instead of overwriting them.
    pub add: bool,
    /// Query heads.
    pub heads: usize,
}

/// Pointers to the arrays in the scratch buffer.
struct Scratch {
    /// Query vectors, `[PANELS][padded][PANEL]`.
    q: *mut f32,
    /// Output accumulators, `[PANELS][padded][PANEL]`.
    acc: *mut f32,
    /// `[TOKENS][padded]`.
    keys: *mut f32,
    /// `[TOKENS][padded]`.
    values: *mut f32,
    /// `[TOKENS][PANEL]`.
    scores: *mut f32,
    /// Running softmax maxima, `[LANES]`.
    max: *mut f32,
    /// Running softmax sums, `[LANES]`.
    sum: *mut f32,
    /// Token position of each query vector, `[LANES]`.
    rows: *mut u32,
    /// The number of positions that each query vector sees, `[LANES]`.
    spans: *mut u32,
}

impl Prefill<'_> {
    /// Number of f32 scratch elements.
    pub fn scratch(padded: usize) -> usize {
        2 * LANES * padded + 2 * TOKENS * padded + TOKENS * PANEL + 4 * LANES
    }

    fn buffers(&self, padded: usize) -> Scratch {
        let q = self.scratch;
        let acc = q.wrapping_add(LANES * padded);
        let keys = acc.wrapping_add(LANES * padded);
        let values = keys.wrapping_add(TOKENS * padded);
        let scores = values.wrapping_add(TOKENS * padded);
        let max = scores.wrapping_add(TOKENS * PANEL);
        let sum = max.wrapping_add(LANES);
        let rows = sum.wrapping_add(LANES).cast::<u32>();
        Scratch { q, acc, keys, values, scores, max, sum, rows, spans: rows.wrapping_add(LANES) }
    }

    #[inline(always)]
    fn window_start(&self, position: u32) -> u32 {
        self.window.map_or(0, |window| window.start(position))
    }
}

impl Kernel for Prefill<'_> {
    type Out = ();

    #[inline(always)]
    unsafe fn run<S: Simd, const V: usize>(self) {
        let kv = &self.kv;
        let d = kv.head_dim;
        let padded = kv.head_dim.next_multiple_of(super::attention::PAD);
        let buffers = self.buffers(padded);
        let first_row = self.position + (self.lane / self.group) as u32;
        let last_row = self.position + ((self.lane + self.lanes - 1) / self.group) as u32;
        // Skip positions that no row can see. Tile boundaries depend only on positions, which keeps each row's result
        // bitwise reproducible.
        let start = self.window_start(first_row) / TOKENS as u32 * TOKENS as u32;
        // SAFETY: the pointer fields have their documented shapes, and scratch is sized by `scratch`.
        unsafe {
            self.begin(&buffers, padded);
            let mut positions = [0u32; TOKENS];
            let mut count = 0;
            for (index, run) in self.runs.iter().enumerate() {
                let low = start.saturating_sub(run.position).min(run.tokens);
                let high = run.tokens.min((last_row + 1).saturating_sub(run.position));
                let block = kv.block(run);
                let next = self.runs.get(index + 1).map_or(block, |next| kv.block(next));
                let ahead = (next as isize).wrapping_sub(block as isize);
                for token in low..high {
                    let position = run.position + token;
                    // Positions may have gaps (KV on other instances), so the next key can be in any later tile.
                    let tile = |position| position / TOKENS as u32;
                    if count == TOKENS || count > 0 && tile(position) != tile(positions[count - 1]) {
                        self.attend_tile::<S, V>(&buffers, padded, &positions, count);
                        count = 0;
                    }
                    let key = block.add(self.head * kv.head_bytes + token as usize * kv.row_bytes());
                    upcast::<S>(
                        key,
                        d,
                        kv.dtype,
                        key.wrapping_offset(ahead),
                        buffers.keys.add(count * padded),
                        S::LANES,
                    );
                    if kv.latent.is_none() {
                        let value = key.add(kv.kv_heads * kv.head_bytes);
                        let to = buffers.values.add(count * padded);
                        upcast::<S>(value, d, kv.dtype, value.wrapping_offset(ahead), to, S::LANES);
                    }
                    positions[count] = position;
                    count += 1;
                }
            }
            if count > 0 {
                self.attend_tile::<S, V>(&buffers, padded, &positions, count);
            }
            self.end(&buffers, padded);
        }
    }
}

impl Prefill<'_> {
    /// Row and query head of the query vector in SIMD lane `lane`.
    #[inline(always)]
    fn row_and_head(&self, lane: usize) -> (usize, usize) {
        let vector = self.lane + lane;
        (vector / self.group, self.head * self.group + vector % self.group)
    }

    #[inline(always)]
    unsafe fn begin(&self, buffers: &Scratch, padded: usize) {
        let d = self.kv.head_dim;
        // SAFETY: the pointer fields and the scratch buffer are valid, as in `run`.
        unsafe {
            for i in 0..LANES * padded {
                *buffers.q.add(i) = 0.0;
                *buffers.acc.add(i) = 0.0;
            }
            for lane in 0..LANES {
                // Unused SIMD lanes repeat the last query vector; their results are never read.
                let (row, head) = self.row_and_head(lane.min(self.lanes - 1));
                let from = self.q.add(row * self.q_stride + head * d);
                let to = buffers.q.add(lane / PANEL * padded * PANEL + lane % PANEL);
                for i in 0..d {
                    *to.add(i * PANEL) = *from.add(i) * self.scale;
                }
                *buffers.max.add(lane) = f32::NEG_INFINITY;
                *buffers.sum.add(lane) = 0.0;
                let position = self.position + row as u32;
                *buffers.rows.add(lane) = position;
                *buffers.spans.add(lane) = position + 1 - self.window_start(position);
            }
        }
    }

    /// Online softmax update of all query vectors with one KV tile.
    #[inline(always)]
    unsafe fn attend_tile<S: Simd, const V: usize>(
        &self,
        buffers: &Scratch,
        padded: usize,
        positions: &[u32; TOKENS],
        count: usize,
    ) {
        let d = self.kv.head_dim;
        let (values, value_dim) = match self.kv.latent {
            Some(rank) => (buffers.keys, rank),
            None => (buffers.values, d),
        };
        let mut newest = 0;
        let mut oldest = u32::MAX;
        for &position in &positions[..count] {
            newest = newest.max(position);
            oldest = oldest.min(position);
        }
        for panel in 0..PANELS.min(self.lanes.div_ceil(PANEL)) {
            // SAFETY: the pointer fields and the scratch buffer are valid, as in `run`.
            unsafe {
                let q = buffers.q.add(panel * padded * PANEL);
                let acc = buffers.acc.add(panel * padded * PANEL);
                // Scores `[token][lane]`.
                gemm::<S, V>(buffers.keys, padded, 1, q, d, count, buffers.scores, false);
                let rows = buffers.rows.add(panel * PANEL);
                let first = *rows;
                let last = *rows.add(PANEL - 1);
                let masked = newest > first || oldest < self.window_start(last);
                for v in 0..V {
                    let lane = panel * PANEL + v * S::LANES;
                    let scores = buffers.scores.add(v * S::LANES);
                    if masked {
                        let rows = S::load_i(buffers.rows.add(lane));
                        let span = S::load_i(buffers.spans.add(lane));
                        for t in 0..count {
                            let at = scores.add(t * PANEL);
                            let position = S::splat_i(positions[t]);
                            let none = S::splat(f32::NEG_INFINITY);
                            S::store(at, S::select_within(position, rows, span, S::load(at), none));
                        }
                    }
                    let old = S::load(buffers.max.add(lane));
                    let mut max = old;
                    for t in 0..count {
                        max = S::max(max, S::load(scores.add(t * PANEL)));
                    }
                    // If no key is visible yet, the maximum is −∞; any finite base avoids NaN.
                    let base = S::max(max, S::splat(f32::MIN));
                    let factor = S::exp2(S::sub(old, base));
                    let mut sum = S::mul(S::load(buffers.sum.add(lane)), factor);
                    for t in 0..count {
                        let at = scores.add(t * PANEL);
                        let weight = S::exp2(S::sub(S::load(at), base));
                        sum = S::add(sum, weight);
                        S::store(at, weight);
                    }
                    S::store(buffers.max.add(lane), max);
                    S::store(buffers.sum.add(lane), sum);
                    if S::largest(S::sub(max, S::max(old, S::splat(f32::MIN)))) > 0.0 {
                        for i in 0..value_dim {
                            let at = acc.add(i * PANEL + v * S::LANES);
                            S::store(at, S::mul(S::load(at), factor));
                        }
                    }
                }
                // Output `[element][lane]`.
                gemm::<S, V>(values, 1, padded, buffers.scores, count, value_dim, acc, true);
            }
        }
    }

    #[inline(always)]
    unsafe fn end(&self, buffers: &Scratch, padded: usize) {
        // SAFETY: as in `run`; only this work item writes the partials of these query vectors.
        unsafe {
            for lane in 0..self.lanes {
                let (row, head) = self.row_and_head(lane);
                let partial = self.first + row * self.heads + head;
                let from = buffers.acc.add(lane / PANEL * padded * PANEL + lane % PANEL);
                let to = self.partials.o.add(partial * padded);
                let stats = self.partials.stats.add(2 * partial).cast::<Stats>();
                let own = Stats { max: *buffers.max.add(lane), sum: *buffers.sum.add(lane) };
                if self.add {
                    let (old, new) = (*stats).add(own);
                    for i in 0..self.kv.head_dim {
                        *to.add(i) = *to.add(i) * old + *from.add(i * PANEL) * new;
                    }
                } else {
                    for i in 0..self.kv.head_dim {
                        *to.add(i) = *from.add(i * PANEL);
                    }
                    *stats = own;
                }
            }
        }
    }
}

/// `c[rows][PANEL] (+)= x · w[k][PANEL]`, with element (row, k) of `x` at `row · xr + k · xk`.
#[inline(always)]
#[allow(clippy::too_many_arguments)]
unsafe fn gemm<S: Simd, const V: usize>(
    x: *const f32,
    xr: usize,
    xk: usize,
    w: *const f32,
    k: usize,
    rows: usize,
    c: *mut f32,
    load: bool,
) {
    // SAFETY: the callers pass valid operands. A partial row tile reads past `rows` only into scratch (the tail of the
    // key tile or of a padded head), and only `rows` rows are stored.
    unsafe {
        if V == 2 {
            let mut row = 0;
            while rows - row >= 8 {
                micro::<S, 8, 2>(x.add(row * xr), xr, xk, w, k, 8, c.add(row * PANEL), PANEL, load, None);
                row += 8;
            }
            while row < rows {
                let left = (rows - row).min(4);
                micro::<S, 4, 2>(x.add(row * xr), xr, xk, w, k, left, c.add(row * PANEL), PANEL, load, None);
                row += left;
            }
        } else {
            // Eight accumulators saturate two FMA units only if FMA latency is 4 cycles. Zen 2's is 5, so use twelve.
            let by_six = rows / 12 * 12;
            for row in (0..by_six).step_by(6) {
                for half in 0..V / 2 {
                    let at = half * 2 * S::LANES;
                    let x = x.add(row * xr);
                    micro::<S, 6, 2>(x, xr, xk, w.add(at), k, 6, c.add(row * PANEL + at), PANEL, load, None);
                }
            }
            for row in (by_six..rows).step_by(4) {
                for half in 0..V / 2 {
                    let at = half * 2 * S::LANES;
                    let left = (rows - row).min(4);
                    micro::<S, 4, 2>(
                        x.add(row * xr),
                        xr,
                        xk,
                        w.add(at),
                        k,
                        left,
                        c.add(row * PANEL + at),
                        PANEL,
                        load,
                        None,
                    );
                }
            }
        }
    }
}
